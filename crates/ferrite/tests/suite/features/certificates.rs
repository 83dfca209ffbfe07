//! Profiles, new tenants, and a node whose files go wrong while it runs.

use std::fs;
use std::process::Command;

use client::{Profile, RawClient};
use tempfile::TempDir;
use test_cluster::{Agent, Cluster};

/// Runs `ferrite` in `dir`, and returns all that it prints.
#[track_caller]
fn ferrite(dir: &TempDir, line: &str, exit_code: i32) -> String {
    let mut command = Command::new(test_cluster::ferrite());
    let output = command.current_dir(dir).args(line.split(' ')).output().unwrap();
    assert_eq!(output.status.code(), Some(exit_code), "`{line}`: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Starts a node with the certificates of a bundle, on free ports. `admin.profile` leads to it.
fn start(api_version: &str) -> (Cluster, TempDir) {
    let dir = TempDir::new().unwrap();
    ferrite(&dir, "bundle create node", 0);
    let [config, ca, cert, key, master, profile] = [
        "node.toml",
        "certificates/ca.pem",
        "certificates/node.pem",
        "certificates/node.key",
        "master.key",
        "admin.profile",
    ]
    .map(|name| dir.path().join(name).display().to_string());
    let entry = format!("server.entry-addr = '127.0.0.1:{}'", testkit::free_port());
    let backups = format!("backup.local-dir = {:?}", dir.path());
    let roles = "[security]\npeer-allowed-cn = ['node']\nadmin-allowed-cn = ['admin']";
    fs::write(
        &config,
        format!("{entry}\n{backups}\n{roles}\nencryption.master-key = {{ type = 'file', path = {master:?} }}"),
    )
    .unwrap();
    let tls = ["--ca-path", &ca, "--cert-path", &cert, "--key-path", &key];
    let cluster = Cluster::one_short(&[&["--api-version", api_version, "--config", &config][..], &tls].concat());
    fs::write(
        &profile,
        fs::read_to_string(&profile)
            .unwrap()
            .replace("node:2379", &cluster.endpoints()[0]),
    )
    .unwrap();
    (cluster, dir)
}

#[track_caller]
fn ctl_as(name: &str, dir: &TempDir, line: &str, exit_code: i32) -> String {
    ferrite(dir, &format!("ctl {line} --timeout 60s --profile {name}.profile"), exit_code)
}

#[tokio::test]
async fn a_new_tenant_connects_with_its_profile() {
    let (cluster, dir) = start("v2");
    ctl_as("admin", &dir, "tenant create shop", 0);
    ctl_as("shop", &dir, "put --txn greeting hello", 0);
    assert!(ctl_as("shop", &dir, "get greeting --keyspace 0", 2).contains("permission denied"));
    let profile = Profile::load(dir.path().join("shop.profile")).unwrap();
    let mut options = profile.options();
    options.deadline *= 12;
    let client = RawClient::connect(&profile.endpoints, options).await.unwrap();
    client.put("raw", "value").await.unwrap();
    assert_eq!(cluster.must_run("--keyspace shop get --raw raw"), "value");

    // A renewal keeps a grant that was reduced.
    let before = fs::read(&profile.path).unwrap();
    cluster.must_run("grants add shop read --keyspace shop");
    ctl_as("admin", &dir, "tenant create shop", 0);
    assert_ne!(fs::read(&profile.path).unwrap(), before);
    assert_eq!(ctl_as("shop", &dir, "get --txn greeting", 0), "hello");
    assert!(ctl_as("shop", &dir, "put greeting bye", 2).contains("permission denied"));

    ferrite(&dir, "ctl security certificates --dir other/certificates admin", 0);
    for (line, reason) in [("node", "choose another name"), ("bank --dir other", "another CA")] {
        assert!(ctl_as("admin", &dir, &format!("tenant create {line}"), 2).contains(reason));
    }
    assert_eq!(cluster.must_run("keyspace --json").lines().count(), 2);

    // A replacement locks out an open connection, keeps the grant, and reaches a running client through its file.
    fs::write(dir.path().join("leaked.profile"), before).unwrap();
    let leaked = Profile::load(dir.path().join("leaked.profile")).unwrap();
    let leaked = RawClient::connect(&leaked.endpoints, leaked.options()).await.unwrap();
    leaked.get("raw").await.unwrap();
    ctl_as("admin", &dir, "tenant replace shop", 0);
    let error = leaked.get("raw").await.unwrap_err();
    assert!(format!("{error:?}").contains("was revoked"), "{error:?}");
    for _ in 0..30 {
        leaked.get("raw").await.unwrap_err();
    }
    assert!(
        cluster.nodes[0].log().matches("was revoked").count() < 25,
        "each attempt is logged"
    );
    assert!(ctl_as("shop", &dir, "put greeting bye", 2).contains("permission denied"));
    let deadline = base::MonoTime::now() + test_cluster::TIMEOUT;
    while let Err(error) = client.get("raw").await {
        assert!(base::MonoTime::now() < deadline, "{error:?}");
    }
}

#[test]
fn a_node_keeps_its_certificate_and_must_not_stop_while_a_file_is_wrong() {
    const REFUSAL: &str = "would not start again";
    let (cluster, dir) = start("v1");
    ctl_as("admin", &dir, "tenant create shop", 0);
    // A single node is never safe to stop, so only the reasons differ.
    let reasons = || ctl_as("admin", &dir, "safe-to-stop pd-1", 1);
    for (name, wrong) in [("node.toml", "[security".to_owned()), ("master.key", "7".repeat(64))] {
        let path = dir.path().join(name);
        let right = fs::read(&path).unwrap();
        fs::write(&path, wrong).unwrap();
        let subject = name.replace(".key", " key");
        let is_refused = || {
            reasons()
                .lines()
                .any(|line| line.split_once(REFUSAL).is_some_and(|(_, why)| why.contains(&subject)))
        };
        cluster.wait_until("the wrong file is a reason", is_refused).unwrap();
        fs::write(&path, right).unwrap();
    }

    ferrite(&dir, "ctl security certificates --dir other node", 0);
    let status = || {
        let mut status = Command::new(test_cluster::ferrite());
        let output = status
            .args(["ctl", "status"])
            .env("FERRITE_PROFILE", dir.path().join("admin.profile"))
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    ferrite(&dir, "ctl security certificates stranger", 0);
    // The second certificate is from the right CA, but has no peer's name.
    for (source, reason) in [
        ("other/node", "signed by another CA"),
        ("certificates/stranger", "peer-allowed-cn"),
        ("certificates/shop", "cannot authenticate a server"),
    ] {
        for ending in ["pem", "key"] {
            let [from, to] = [source, "certificates/node"].map(|name| dir.path().join(name).with_extension(ending));
            fs::copy(from, to).unwrap();
        }
        let is_named = || {
            status()
                .lines()
                .any(|line| line.contains("node.pem") && line.contains(reason))
        };
        cluster.wait_until("the status names the file", is_named).unwrap();
        ctl_as("shop", &dir, "put --txn shop/a 1", 0);
    }
    assert!(
        !cluster.logs().contains("reloaded the TLS certificates"),
        "{}",
        cluster.logs()
    );
    ferrite(&dir, "ctl security certificates node", 0);
    cluster
        .wait_until("the file is no reason", || !reasons().contains("node.pem"))
        .unwrap();
}

#[test]
fn a_tenant_gets_no_access_by_accident() {
    let (cluster, dir) = start("v2");
    let path = |name: &str| dir.path().join(name).with_extension("profile");
    let admin = fs::read_to_string(path("admin")).unwrap();
    fs::write(path("admin"), format!("keyspace = shop\n{admin}")).unwrap();
    fs::write(path("quoted"), format!("keyspace = 'shop'\n{admin}")).unwrap();
    assert!(ctl_as("quoted", &dir, "debug tso", 2).contains("line 1 has quotes"));
    ctl_as("admin", &dir, "tenant create bank", 0);
    assert_eq!(Profile::load(path("bank")).unwrap().keyspace.unwrap(), "bank");

    ctl_as("admin", &dir, "tenant create teller --keyspace bank", 0);
    fs::remove_file(path("teller")).unwrap();
    cluster.must_run("grants remove bank");
    ferrite(&dir, "bundle create planned", 0);
    let grants = cluster.must_run("grants");
    for (name, reason) in [
        ("teller", "a grant for bank"),
        ("bank", "revoked"),
        ("planned", "name of a node"),
    ] {
        assert!(ctl_as("admin", &dir, &format!("tenant create {name}"), 2).contains(reason));
    }
    fs::rename(path("bank"), path("leaked")).unwrap();
    for (line, reason) in [
        ("tenant create bank", "tenant replace bank"),
        ("tenant replace bnak", "check the name"),
        ("security certificates revoke admin.profile", "own certificate"),
        ("security certificates revoke --name node --force", "would lock out"),
        (
            "security certificates revoke certificates/ca.pem",
            "not the certificate of a client",
        ),
        (
            "security certificates revoke --name bank --keep admin.profile",
            "not a certificate of",
        ),
    ] {
        let error = ctl_as("admin", &dir, line, 2);
        assert!(error.contains(reason), "{line}: {error}");
    }
    assert_eq!(cluster.must_run("grants"), grants);
    assert_eq!(cluster.must_run("security certificates revoked --json"), "");

    ctl_as("admin", &dir, "tenant replace bank", 0);
    ctl_as("bank", &dir, "put a 1", 0);
    assert!(ctl_as("leaked", &dir, "get a", 2).contains("was revoked"));
}

#[test]
fn no_output_has_a_key_that_was_given_in_place_of_a_path() {
    let dir = TempDir::new().unwrap();
    ferrite(&dir, "ctl security certificates a", 0);
    let key = fs::read_to_string(dir.path().join("certificates/a.key")).unwrap();
    for (file, option) in [
        ("path", "security.key-path"),
        ("type", "security.cert-allowed-cn"),
        ("agent", "agent.key-path"),
    ] {
        fs::write(dir.path().join(file), format!("{option} = {key:?}")).unwrap();
    }
    for (variable, line, code) in [
        ("FERRITE_PROFILE", "ctl get a", 2),
        ("FERRITE_KEY_PATH", "ctl get --help", 0),
        ("FERRITE_PD_ADDR", "ctl status", 2),
        ("FERRITE_CONFIG", "server --check-config", 2),
        ("UNUSED", "ctl --key-path KEY debug tso", 2),
        ("UNUSED", "server --print-config --key-path=KEY", 2),
        ("UNUSED", "server --print-config --config path", 2),
        ("UNUSED", "server --check-config --config type", 1),
        ("UNUSED", "agent --config agent", 2),
    ] {
        let (mut command, args) = (Command::new(test_cluster::ferrite()), line.split(' '));
        command
            .current_dir(&dir)
            .env(variable, &key)
            .args(args.map(|arg| arg.replace("KEY", &key)));
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        assert!(
            !format!("{output:?}").contains(key.lines().nth(2).unwrap()),
            "{line}: {output:?}"
        );
    }
}

#[test]
fn concurrent_commands_without_a_profile_give_a_tenant_the_entry_port() {
    let (cluster, dir) = start("v2");
    let create = || cluster.must_run(&format!("tenant create shop --dir {}", dir.path().display()));
    std::thread::scope(|scope| {
        scope.spawn(create);
        create();
    });
    let profile = Profile::load(dir.path().join("shop.profile")).unwrap();
    assert_eq!(profile.entry_endpoints.len(), 1);
    assert_ne!(profile.entry_endpoints, profile.endpoints);
    ctl_as("shop", &dir, &format!("put a 1 --pd-addr {}", profile.entry_endpoints[0]), 0);
}

#[test]
fn the_agent_takes_only_a_renewal_that_the_cluster_accepts() {
    let (cluster, dir) = start("v2");
    let file = dir.path().join("agent.profile");
    let renew_as = |name: &str| {
        let files = [format!("{name}.pem"), format!("{name}.key"), "ca.pem".to_owned()];
        let texts = files.map(|file| fs::read(dir.path().join("certificates").join(file)).unwrap());
        fs::write(file.with_extension("next"), texts.concat()).unwrap();
        fs::rename(file.with_extension("next"), &file).unwrap();
    };
    ferrite(&dir, "ctl security certificates stranger", 0);
    renew_as("admin");
    let config = format!(
        "ca-path = {file:?}\ncert-path = {file:?}\nkey-path = {file:?}\n[[destinations]]\nname = 'here'\nurl = {:?}",
        dir.path()
    );
    let agent = Agent::start("agent", dir.path(), &cluster.endpoints(), &config).unwrap();
    let await_log = |text: &str| cluster.wait_until(text, || agent.log().contains(text)).unwrap();
    await_log("registered with PD");

    // This certificate is valid, but lacks the admin role.
    renew_as("stranger");
    cluster.must_run("backup schedule create daily --to here --every 24h --keep 14d --allow-unencrypted");
    await_log("wrote and verified");
    await_log("keeping the previous ones");
    assert!(!agent.log().contains("reloaded"), "{}", agent.log());
    renew_as("node");
    await_log("reloaded the TLS certificates");
    assert!(!agent.log().contains("PRIVATE KEY"));
}
