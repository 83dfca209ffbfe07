//! Hosts that leave, return, move, or belong to a standby.

use super::*;

const PLAN: &str = "ours/cluster.toml";

impl Site {
    fn retire(&self, host: &str) -> Result<(), String> {
        self.run(&format!("retire --dir @/ours {host} --yes"))
    }

    fn install(&self, bundle: &str) {
        self.run(&format!("install --root @/node @/ours/{bundle}.bundle")).unwrap();
    }

    fn endpoints(&self, name: &str) -> String {
        let profile = Profile::load(self.path(&format!("ours/{name}.profile"))).unwrap();
        [profile.endpoints, profile.entry_endpoints].concat().join(" ")
    }
}

#[test]
fn a_retired_host_leaves_every_file_and_members_keep_their_names() {
    let site = Site::new();
    site.write(
        "ours/shop.profile",
        "endpoints = lb:443, db-2:2379\nentry-endpoints = db-2:2370\n-----BEGIN",
    );
    site.renew("db-4 --pd-member db-4 --zone a=db-1 --zone b=db-2,db-4 --zone c=db-3");
    for _ in 0..2 {
        site.retire("db-2").unwrap();
        assert_eq!(site.1.calls.take(), ["remove db-2 at db-1:2379", "revoke db-2 at db-1:2379"]);
        site.install("db-1");
        assert!(!site.read(CONFIG).contains("db-2") && !site.read("node/etc/ferrite/agent.toml").contains("db-2"));
        assert_eq!(
            site.endpoints("admin"),
            "db-1:2379 db-3:2379 db-4:2379 db-1:2370 db-3:2370 db-4:2370"
        );
        assert_eq!(site.endpoints("shop"), "lb:443 db-1:2370 db-3:2370 db-4:2370");
        assert!(!site.read("ours/db-2.bundle").contains(".key") && !site.path("ours/certificates/db-2.key").exists());
    }
    site.renew("db-5 --pd-member db-5 --zone b=db-5");
    assert_eq!(
        site.config("node").pd.initial_cluster,
        [1, 3, 4, 5].map(|n| format!("pd-{n}=db-{n}:2379"))
    );
}

#[test]
fn a_rejected_retirement_changes_no_file() {
    let site = Site::new();
    let files = || [PLAN, "ours/db-3.bundle", "ours/admin.profile"].map(|name| site.read(name));
    let before = files();
    site.run("create --dir @/small a b").unwrap();
    site.1.failing.set("remove");
    for (args, reason) in [
        ("ours db-3", "pass --yes"),
        ("ours admin --yes", "not one of the hosts"),
        ("ours db-3 --yes", "cannot remove"),
        ("small a --yes", "only PD member"),
        ("node db-3 --yes", "does not exist"),
    ] {
        let error = site.run(&format!("retire --dir @/{args}")).unwrap_err();
        assert!(
            error.contains(reason) && files() == before && site.1.calls.take().is_empty(),
            "{error}"
        );
    }
    site.1.failing.set("revoke");
    assert!(site.retire("db-3").unwrap_err().contains("unfinished") && files() == before);
}

#[test]
fn a_certificate_from_a_clock_that_was_ahead_is_revoked_too() {
    let (site, ahead) = (Site::new(), WallTime(WallTime::now().0 + 3_600_000));
    let issuer = issuer::Issuer::open(&site.path("ours/certificates")).unwrap().unwrap();
    issuer.issue_after(&issuer::Subject::named("db-3"), 1, ahead).unwrap();
    site.retire("db-3").unwrap();
    assert!(site.1.cutoff_ms.get() > issuer.latest("db-3").unwrap().issued_at.0);
}

#[test]
fn only_the_retired_node_erases_its_secrets() {
    let site = Site::new();
    site.renew("--backup-to /mnt/backups");
    site.write("node/etc/ferrite/agent.env", "AWS_SECRET_ACCESS_KEY=1");
    site.write("before", &site.read("ours/db-1.bundle"));
    site.run("create --dir @/theirs db-1 db-2 db-3").unwrap();
    site.run("retire --dir @/theirs db-1 --yes").unwrap();
    site.must_reject("theirs/db-1.bundle", "another CA");
    site.retire("db-2").unwrap();
    site.must_reject("ours/db-2.bundle", "this node is db-1");

    let config = site.read("node/etc/ferrite/ferrite.toml");
    site.write("node/etc/ferrite/ferrite.toml", &config.replace("master.key", "master-2.key"));
    site.write("node/etc/ferrite/master-2.key", "rotated");
    site.retire("db-1").unwrap();
    for _ in 0..2 {
        site.install("db-1");
        let left = Vec::from_iter(site.installed().into_keys().map(|path| path.file_name().unwrap().to_owned()));
        assert_eq!(left, [AGENT_CONFIG, CA, "db-1.pem", SERVER_CONFIG, RECORD]);
    }
    site.write("node/etc/ferrite/ferrite.toml", &config);
    site.must_reject("before", "older");
    site.write("retirement", &site.read("ours/db-1.bundle"));
    site.renew("db-1");
    assert_eq!(site.config("node").server.role, Role::Store);
    site.must_reject("retirement", "older");
}

#[test]
fn a_retired_host_returns_only_on_purpose() {
    let site = Site::new();
    for _ in 0..2 {
        let copy = site.read(PLAN);
        site.retire("db-3").unwrap();
        site.install("db-1");
        site.write(PLAN, &copy);
        site.run("create --dir @/ours").unwrap();
        site.must_reject("ours/db-1.bundle", "removed host db-3");
        site.retire("db-3").unwrap();
        site.renew("db-3");
        assert_eq!(site.config("node").security.peer_allowed_cn, ["db-1", "db-2", "db-3"]);
    }
}

#[test]
fn a_renamed_host_keeps_its_zone_its_member_and_its_further_names() {
    let site = Site::new();
    site.renew("--zone a=db-1 --zone b=db-2 --zone c=db-3");
    // The second is a repetition.
    for (old, new) in [("db-1", "10.0.0.5"), ("db-1", "10.0.0.5"), ("10.0.0.5", "db-1")] {
        site.run(&format!("create --dir @/ours --rename {old}={new}")).unwrap();
        site.install(new);
        let config = site.config("node");
        assert_eq!(config.server.labels[0], "zone=a");
        assert_eq!(config.pd.initial_cluster[0], format!("pd-1={new}:2379"));
        assert!(
            tls::authority::hosts(&config.security.cert_path)
                .unwrap()
                .contains(&"db.example".into())
        );
        assert!(!site.read(CONFIG).contains(old) && site.endpoints("admin").starts_with(new));
        assert!(!site.path(&format!("node/etc/ferrite/{old}.key")).exists());
        assert!(site.retire(old).unwrap_err().contains("was renamed"));
    }
    site.retire("db-1").unwrap();
    assert_eq!(
        site.1.calls.take()[..2],
        ["remove 10.0.0.5 at db-1:2379", "remove db-1 at db-1:2379"]
    );
}

#[test]
fn a_plan_of_the_previous_release_keeps_requiring_grants() {
    let site = Site::new();
    let released = site
        .read(PLAN)
        .replacen("api-version", "require-grants = true\napi-version", 1);
    site.write(PLAN, &released);
    site.renew("");
    assert!(site.config("node").server.require_grants && site.read(PLAN).contains("require-grants = true"));
    site.run("create --dir @/standby s1 --standby-of @/ours").unwrap();
    assert!(!site.read("standby/s1.bundle").contains("require-grants"));
}

#[test]
fn a_standby_shares_the_ca_and_its_hosts_are_admins_of_the_primary() {
    let site = Site::new();
    site.write(CONFIG, &site.read(CONFIG).replace("[\"admin\"]", "[\"admin\", \"ada\"]"));
    site.write("ours/certificates/bank.pem", "");
    site.run("create --dir @/theirs s1").unwrap();
    let create = |args: &str| site.run(&format!("create --standby-of @/ours --dir @/{args}"));
    for (args, reason) in [
        ("standby db-1", "named db-1"),
        ("standby bank", "named bank"),
        ("theirs", "another CA"),
    ] {
        assert!(
            create(args).unwrap_err().contains(reason) && !site.read(PLAN).contains("standby"),
            "{args}"
        );
    }
    create("standby s1 s2").unwrap();
    site.install("db-1");
    site.run("install --root @/s1 @/standby/s1.bundle").unwrap();
    assert_eq!(site.config("node").security.admin_allowed_cn, ["admin", "ada", "s1", "s2"]);
    assert_eq!(site.read("s1/etc/ferrite/ca.pem"), site.read("node/etc/ferrite/ca.pem"));
    assert!(
        site.read("s1/etc/ferrite/agent.toml")
            .contains("name = \"primary\"\npd-addr = [\"db-1:2379\"")
    );

    site.run("retire --dir @/standby s2 --yes").unwrap();
    assert_eq!(site.1.calls.take()[1..], ["revoke s2 at s1:2379", "revoke s2 at db-1:2379"]);
    site.renew("--standby-of @/standby");
    assert!(site.read("node/etc/ferrite/agent.toml").contains("pd-addr = [\"s1:2379\"]"));
}
