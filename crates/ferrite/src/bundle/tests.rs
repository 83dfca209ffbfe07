//! Creates bundles and installs them below temporary roots. `cargo xtask deploy` runs the resulting clusters.

mod hosts;

use std::cell::{Cell, RefCell};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use clap::Parser;
use tempfile::TempDir;

use super::*;
use crate::config::{Config, Role};
use crate::encryption::Encryption;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    args: BundleArgs,
}

/// The operator's directory `ours` for three nodes, and the root `node` with the bundle of `db-1`.
struct Site(TempDir, FakeCluster);

/// Records the changes that `retire` asks for.
#[derive(Default)]
struct FakeCluster {
    calls: RefCell<Vec<String>>,
    cutoff_ms: Cell<u64>,
    failing: Cell<&'static str>,
}

impl FakeCluster {
    fn call(&self, verb: &str, profile: &Profile, host: &str) -> Result<()> {
        ensure!(verb != self.failing.get(), "cannot {verb}");
        self.calls
            .borrow_mut()
            .push(format!("{verb} {host} at {}", profile.endpoints[0]));
        Ok(())
    }
}

impl Admin for FakeCluster {
    fn remove_host(&self, profile: &Profile, host: &str) -> Result<()> {
        self.call("remove", profile, host)
    }

    fn revoke_host(&self, profile: &Profile, host: &str, cutoff: WallTime) -> Result<()> {
        self.cutoff_ms.set(cutoff.0);
        self.call("revoke", profile, host)
    }
}

const CONFIG: &str = "node/etc/ferrite/ferrite.toml";
const MASTER_KEY: &str = "node/etc/ferrite/master.key";

impl Site {
    fn new() -> Site {
        // Each command syncs a dozen files.
        let site = Site(
            TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap(),
            FakeCluster::default(),
        );
        for (name, text) in install::PACKAGED {
            site.write(&format!("node/etc/ferrite/{name}"), text);
        }
        site.renew("db-1=db.example db-2 db-3");
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    /// `@` stands for the site's directory.
    fn run(&self, line: &str) -> Result<(), String> {
        let words = ["bundle"].into_iter().chain(line.split_whitespace());
        let cli = Cli::try_parse_from(words.map(|word| word.replace('@', self.0.path().to_str().unwrap())));
        run(&cli.unwrap().args, &self.1).map_err(|error| format!("{error:#}"))
    }

    fn renew(&self, args: &str) {
        self.run(&format!("create --dir @/ours {args}")).unwrap();
        self.run("install --root @/node @/ours/db-1.bundle").unwrap();
    }

    fn config(&self, root: &str) -> Config {
        let dir = self.path(root).join("etc/ferrite");
        crate::agent::check_config(&dir.join(AGENT_CONFIG)).unwrap();
        let config = Config::load(&dir.join(SERVER_CONFIG), None).unwrap();
        assert_eq!(crate::node::start_errors(&config), [""; 0]);
        config
    }

    fn installed(&self) -> BTreeMap<PathBuf, String> {
        let paths = fs::read_dir(self.path("node/etc/ferrite"))
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
    }

    #[track_caller]
    fn must_reject(&self, bundle: &str, reason: &str) {
        let before = self.installed();
        let error = self.run(&format!("install --root @/node @/{bundle}")).unwrap_err();
        assert!(error.contains(reason), "{error}");
        assert!(self.installed() == before, "the files have changed");
    }
}

#[test]
fn a_node_gets_the_configuration_of_the_manual_with_an_entry_port_and_grants() {
    let site = Site::new();
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operate/deploy-by-hand.md")).unwrap();
    let by_hand = page
        .split("```")
        .find_map(|block| block.strip_prefix("toml file=ferrite.toml"))
        .unwrap();
    let by_hand = by_hand
        .replace("HOST", "db-1")
        .replace("\"/", &format!("\"{}/", site.path("node").display()));
    let by_hand = Config::parse("page", &by_hand, None).unwrap();
    assert_eq!(site.config("node").changed_options(&by_hand), ["server.entry-addr"]);

    let (ca_key, bundle) = (site.read("ours/certificates/ca.key"), site.read("ours/db-1.bundle"));
    assert!(!bundle.contains(ca_key.lines().nth(2).unwrap()));
    assert_eq!(bundle.matches("BEGIN PRIVATE KEY").count(), 1);
    for secret in ["ours/db-1.bundle", "ours/admin.profile", "ours/master.key", MASTER_KEY] {
        assert_eq!(
            site.path(secret).metadata().unwrap().permissions().mode() & 0o777,
            0o600,
            "{secret}"
        );
    }
    let profile = Profile::load(site.path("ours/admin.profile")).unwrap();
    assert_eq!(profile.endpoints, ["db-1:2379", "db-2:2379", "db-3:2379"]);
}

#[test]
fn a_repetition_renews_and_adds_but_keeps_keys_and_edits() {
    let site = Site::new();
    let (certificate, key) = (site.read("node/etc/ferrite/db-1.pem"), site.read("ours/master.key"));
    let edited = site
        .read(CONFIG)
        .replace("\"db-3\"]", "\"db-3\", \"tools\"] # ours")
        .replace(":2370", ":443");
    site.write(CONFIG, &edited);
    site.write(MASTER_KEY, &"7".repeat(64));
    site.renew("");
    assert_eq!((site.read(CONFIG), site.read("ours/master.key")), (edited, key));
    assert_ne!(site.read("node/etc/ferrite/db-1.pem"), certificate);
    assert!(
        tls::authority::hosts(&site.path("node/etc/ferrite/db-1.pem"))
            .unwrap()
            .contains(&"db.example".into())
    );

    site.renew("fd00::4 --backup-to /mnt/backups");
    let config = site.config("node");
    assert_eq!(config.security.peer_allowed_cn, ["db-1", "db-2", "db-3", "tools", "fd00::4"]);
    assert_eq!(
        [config.server.entry_addr, config.backup.local_dir],
        ["0.0.0.0:443", "/mnt/backups"]
    );
    assert_eq!(site.read(MASTER_KEY), "7".repeat(64));
    assert_eq!(site.read("node/etc/ferrite/backup.key"), site.read("ours/backup.key"));
    site.run("install --root @/fourth @/ours/fd00::4.bundle").unwrap();
    assert_eq!(site.config("fourth").server.role, Role::Store);
}

#[test]
fn an_installation_repairs_empty_files() {
    let site = Site::new();
    let before = site.installed();
    for name in [SERVER_CONFIG, AGENT_CONFIG, CA, "db-1.pem", "db-1.key"] {
        site.write(&format!("node/etc/ferrite/{name}"), "");
    }
    site.run("install --root @/node @/ours/db-1.bundle").unwrap();
    assert!(site.installed() == before, "the files differ");
}

#[test]
fn a_wrong_bundle_changes_nothing() {
    let site = Site::new();
    site.must_reject("ours/db-2.bundle", "this node is db-1");
    site.run("create --dir @/theirs db-1").unwrap();
    site.must_reject("theirs/db-1.bundle", "another CA");
    let text = site.read("ours/db-1.bundle");
    let old = Bundle {
        created_ms: 1,
        ..Bundle::parse(&text).unwrap()
    };
    for (bundle, reason) in [
        (old.to_text(), "older"),
        (text[..text.len() - 9].to_owned(), "incomplete"),
        (text.replace("\"host\": \"", "\"host\": \"../"), "not a host name"),
        (
            text.replace("PRIVATE KEY", "NOTHING"),
            "etc/ferrite/db-1.key contains no private key",
        ),
    ] {
        site.write("wrong", &bundle);
        site.must_reject("wrong", reason);
    }
}

#[test]
fn existing_data_must_fit_the_bundle() {
    let site = Site::new();
    site.write(MASTER_KEY, &"7".repeat(64));
    site.write("node/var/lib/ferrite/store/api-version", "v2");
    let encryption = Encryption::new(&site.config("node").security.encryption);
    encryption.open_store(&site.path("node/var/lib/ferrite/store")).unwrap();
    fs::remove_file(site.path(MASTER_KEY)).unwrap();
    site.must_reject("ours/db-1.bundle", "master key");

    site.write("tried/var/lib/ferrite/store/api-version", "v2");
    let error = site.run("install --root @/tried @/ours/db-2.bundle").unwrap_err();
    assert!(error.contains("started without a bundle"), "{error}");
}

#[test]
fn the_ca_changes_only_in_three_steps() {
    let site = Site::new();
    site.run("create --dir @/next db-1").unwrap();
    let [old, new] = ["ours", "next"].map(|dir| site.read(&format!("{dir}/certificates/ca.pem")));
    let trust = |authorities: &str| site.write("ours/certificates/ca.pem", authorities);
    trust(&format!("{old}{new}"));
    site.renew("");
    site.write("ours/certificates/ca.key", &site.read("next/certificates/ca.key"));
    trust(&new);
    site.run("create --dir @/ours").unwrap();
    site.must_reject("ours/db-1.bundle", "both CAs");
    let both = format!("{old}{new}");
    for authorities in [&both, &new, &new] {
        trust(authorities);
        site.renew("");
        assert_eq!(site.read("node/etc/ferrite/ca.pem"), *authorities);
    }

    // A copy of the directory from the second step.
    trust(&both);
    site.run("create --dir @/ours").unwrap();
    site.must_reject("ours/db-1.bundle", "bring back a CA");
    site.write("node/etc/ferrite/ca.pem", &both);
    site.renew("");
}

#[test]
fn create_replaces_nothing_that_was_lost() {
    let site = Site::new();
    for name in ["master.key", "backup.key", "certificates", "cluster.toml"] {
        let path = site.path("ours").join(name);
        fs::rename(&path, site.path("aside")).unwrap();
        let error = site.run("create --dir @/ours db-1").unwrap_err();
        assert!(error.contains(name) && !path.exists(), "{error}");
        fs::rename(site.path("aside"), path).unwrap();
    }
}

#[test]
fn invalid_arguments_leave_the_plan_as_it_was() {
    let site = Site::new();
    let plan = site.read("ours/cluster.toml");
    site.write("ours/shop.profile", "");
    site.write("ours/certificates/bank.pem", "");
    for (args, reason) in [
        ("db-4:2379", "without a port"),
        ("DB-1", "twice"),
        ("master", "reserved"),
        ("shop", "a tenant"),
        ("bank", "rights of a node"),
        ("--api-version v1", "cannot change"),
        ("--backup-to backups", "absolute"),
        ("--pd-member db-9", "of the hosts"),
        ("a b c d e --pd-member a,b,c,d,e", "1 to 7"),
        ("--rename db-9=db-4", "not one of the hosts"),
        ("--rename db-1=db-2", "already a host"),
        ("--rename db-1=../a", "not a host name"),
        ("--rename db-1=bank", "rights of a node"),
        ("--standby-of @/ours", "another cluster"),
        ("--standby-of @/nowhere", "does not exist"),
    ] {
        let error = site.run(&format!("create --dir @/ours {args}")).unwrap_err();
        assert!(error.contains(reason) && site.read("ours/cluster.toml") == plan, "{error}");
    }
}

#[test]
fn bundles_are_not_overwritten_when_they_have_the_last_copy_of_the_keys() {
    let site = Site::new();
    let bundle = site.read("ours/db-1.bundle");
    site.write("rest/db-1.bundle", &bundle);
    let error = site.run("create --dir @/rest db-1 db-2 db-3").unwrap_err();
    assert!(error.contains("cluster.toml is missing"), "{error}");
    assert!(site.read("rest/db-1.bundle") == bundle);
}

#[test]
fn a_repetition_finishes_the_ca() {
    let site = Site::new();
    let obstacle = site.path("failed/certificates/ca.key.next");
    fs::create_dir_all(&obstacle).unwrap();
    site.run("create --dir @/failed db-1").unwrap_err();
    fs::remove_dir(obstacle).unwrap();
    site.run("create --dir @/failed db-1").unwrap();

    // A kill between the two renames.
    site.write("killed/certificates/ca.key", &site.read("ours/certificates/ca.key"));
    site.write("killed/certificates/ca.pem.next", &site.read("ours/certificates/ca.pem"));
    site.write("killed/.master.key.next", "77");
    site.run("create --dir @/killed db-1").unwrap();
    assert!(!site.path("killed/.master.key.next").exists());
}

#[test]
fn a_lost_ca_can_be_replaced() {
    let site = Site::new();
    site.run("create --dir @/next db-1").unwrap();
    let new = site.read("next/certificates/ca.pem");
    let both = site.read("node/etc/ferrite/ca.pem") + &new;
    site.write("node/etc/ferrite/ca.pem", &both);
    site.write("ours/certificates/ca.key", &site.read("next/certificates/ca.key"));
    for authorities in [both, new] {
        site.write("ours/certificates/ca.pem", &authorities);
        site.renew("");
        assert_eq!(site.read("node/etc/ferrite/ca.pem"), authorities);
    }
}

#[test]
fn an_old_copy_of_the_plan_locks_no_node_out() {
    let site = Site::new();
    let copy = site.read("ours/cluster.toml");
    site.renew("db-4");
    let current = site.read("ours/cluster.toml");
    site.write("ours/cluster.toml", &copy);
    site.run("create --dir @/ours").unwrap();
    site.must_reject("ours/db-1.bundle", "does not know db-4");

    site.write("ours/cluster.toml", &current.replacen(", \"db-4\"", "", 1));
    site.renew("");
    assert_eq!(site.config("node").security.peer_allowed_cn, ["db-1", "db-2", "db-3"]);
}

#[test]
fn an_old_copy_of_the_plan_stops_no_backups() {
    let site = Site::new();
    let copy = site.read("ours/cluster.toml");
    site.renew("--backup-to /mnt/ours");
    site.write("ours/cluster.toml", &copy);
    site.renew("");
    assert_eq!(site.config("node").backup.local_dir, "/mnt/ours");
    assert!(site.read("node/etc/ferrite/agent.toml").contains("/mnt/ours"));
}

#[test]
fn a_clock_that_was_ahead_blocks_no_renewal() {
    let site = Site::new();
    let mut bundle = Bundle::parse(&site.read("ours/db-1.bundle")).unwrap();
    bundle.created_ms *= 2;
    site.write("ours/db-1.bundle", &bundle.to_text());
    site.run("install --root @/node @/ours/db-1.bundle").unwrap();
    site.renew("");
}

#[test]
fn a_node_without_a_record_rejects_the_bundle_of_another_host() {
    let site = Site::new();
    fs::remove_file(site.path("node/etc/ferrite/installed-bundle.json")).unwrap();
    site.must_reject("ours/db-2.bundle", "the bundle is for db-2");
    site.renew("");
}

#[test]
fn linked_settings_stay_linked() {
    let site = Site::new();
    fs::rename(site.path(CONFIG), site.path("managed.toml")).unwrap();
    std::os::unix::fs::symlink(site.path("managed.toml"), site.path(CONFIG)).unwrap();
    site.renew("db-4");
    assert!(site.path(CONFIG).is_symlink() && site.read("managed.toml").contains("db-4"));
}

#[test]
fn only_certificates_stay_readable_by_everyone() {
    let site = Site::new();
    let paths = [CA, "db-1.key"].map(|name| site.path("node/etc/ferrite").join(name));
    for path in &paths {
        fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
    }
    site.renew("");
    assert_eq!(
        paths.map(|path| path.metadata().unwrap().permissions().mode() & 0o777),
        [0o644, 0o600]
    );
}

#[test]
fn pd_and_replicas_are_spread_over_zones_and_every_host_needs_one() {
    let site = Site::new();
    let create = |args: &str| site.run(&format!("create --dir @/zoned {args}"));
    create("a1 a2 b1 c1 --zone a=a1,a2 --zone b=b1 --zone c=c1").unwrap();
    let plan = site.read("zoned/cluster.toml");
    assert!(plan.contains(r#"pd-members = ["a1", "b1", "c1"]"#), "{plan}");
    for (args, reason) in [
        ("b2", "add --zone ZONE=b2"),
        ("--zone b=b2", "not one of the hosts"),
        ("b2 --zone b=b2 --zone c=b2", "twice"),
        ("b2 --zone =b2", "must have 1 to"),
        ("b2 --zone b,c=b2", "must have 1 to"),
    ] {
        assert!(create(args).unwrap_err().contains(reason), "{args}");
        assert_eq!(site.read("zoned/cluster.toml"), plan);
    }
    create("b2 --zone b=b2").unwrap();
    let [member, added] = ["c1", "b2"].map(|host| {
        site.run(&format!("install --root @/{host} @/zoned/{host}.bundle")).unwrap();
        site.config(host)
    });
    assert_eq!(member.pd.location_labels, ["zone", "host"]);
    assert_eq!(added.server.labels, ["zone=b", "host=b2"]);
}

#[test]
fn a_cluster_that_gets_zones_later_keeps_its_pd_members() {
    let site = Site::new();
    assert!(!site.read("ours/cluster.toml").contains("zones"));
    site.renew("db-4 --zone a=db-1,db-2 --zone b=db-3 --zone c=db-4");
    assert!(
        site.read("ours/cluster.toml")
            .contains(r#"pd-members = ["db-1", "db-2", "db-3"]"#)
    );
    assert_eq!(site.config("node").server.labels, ["zone=a", "host=db-1"]);
}
