//! Mutual TLS, roles, grants, the audit log and encryption at rest.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use test_cluster::Cluster;
use tls::authority::{Authority, Files};

fn flags(files: &Files) -> [&str; 6] {
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|path| path.to_str().unwrap());
    ["--ca-path", ca, "--cert-path", cert, "--key-path", key]
}

fn any_file_contains(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| any_file_contains(&entry.unwrap().path(), text)),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap()).contains(text),
    }
}

#[test]
fn a_tenant_reaches_only_its_keyspace_and_denials_are_audited() {
    let (dir, issuer) = (tempfile::tempdir().unwrap(), Authority::new("test"));
    let [node, tenant] = ["node", "tenant"].map(|name| {
        let files = Files::new(dir.path(), name);
        files.write(&[&issuer], &issuer.issue(name)).unwrap();
        files
    });
    let [config, audit] = ["ferrite.toml", "audit.log"].map(|name| dir.path().join(name));
    let roles = "[security]\npeer-allowed-cn = ['node']\nadmin-allowed-cn = ['node']";
    fs::write(&config, format!("{roles}\n[log]\naudit-file = {audit:?}")).unwrap();
    let args = ["--api-version", "v2", "--config", config.to_str().unwrap()];
    let cluster = Cluster::one(&[&args[..], &flags(&node)].concat());
    cluster.must_run("keyspace create shop");
    cluster.must_run("keyspace create bank");
    cluster.must_run("--keyspace shop grants add tenant write");
    cluster.must_run("grants on");

    let as_tenant = |line: &str| cluster.ctl_bare(&Vec::from_iter(flags(&tenant).into_iter().chain(line.split(' '))));
    assert!(as_tenant("--keyspace shop put a 1").status.success());
    for denied in ["--keyspace bank put a 1", "keyspace create mine"] {
        assert_eq!(as_tenant(denied).status.code(), Some(2), "{denied}");
    }
    let without_tls = cluster.ctl_bare(&["--keyspace", "shop", "put", "a", "2", "--timeout", "1s"]);
    assert_eq!(without_tls.status.code(), Some(2));
    assert_eq!(cluster.must_run("--keyspace shop scan"), "a\t1\n");
    assert_eq!(cluster.must_run("--keyspace bank scan"), "");

    let is_denial = |line: &str| line.contains("tenant") && line.contains("denied");
    let is_audited = || fs::read_to_string(&audit).unwrap().lines().any(is_denial);
    cluster.wait_until("the denial is audited", is_audited).unwrap();
}

#[test]
fn a_master_key_keeps_values_out_of_all_files() {
    const VALUE: &str = "4111-confidential";
    let dir = tempfile::tempdir().unwrap();
    let [config, key] = ["ferrite.toml", "master.key"].map(|name| dir.path().join(name));
    fs::write(&key, "0123456789abcdef".repeat(4)).unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let encryption = format!("[security.encryption]\nmaster-key = {{ type = 'file', path = {key:?} }}");
    for (section, is_readable) in [("", true), (&encryption, false)] {
        fs::write(&config, format!("[server]\ndisk-reserve = '1MiB'\n{section}")).unwrap();
        let mut cluster = Cluster::one(&["--config", config.to_str().unwrap()]);
        cluster.must_run(&format!("put card {VALUE}"));
        cluster.must_run("data compact");
        cluster.nodes[0].kill();
        assert_eq!(any_file_contains(cluster.nodes[0].data_dir(), VALUE), is_readable);
        cluster.start_all();
        assert_eq!(cluster.must_run("get card").trim(), VALUE);
    }
}
