//! What `ferrite ctl` reports to a new user with one server.

use std::time::Duration;

use base::MonoTime;
use test_cluster::{Cluster, TIMEOUT, rows};
use tls::authority::{Authority, Files};

#[test]
fn one_default_server() {
    let cluster = Cluster::one(&[]);
    let deadline = MonoTime::now() + TIMEOUT;
    let has_statistics = || {
        rows(&cluster.ctl(&["store", "--json"]))
            .iter()
            .any(|store| store["regions"] != 0)
    };
    while !(cluster.ctl(&["placement", "rule", "check"]).status.success() && has_statistics()) {
        assert!(
            MonoTime::now() < deadline,
            "{:?}",
            cluster.ctl(&["placement", "rule", "check"])
        );
        std::thread::park_timeout(Duration::from_millis(100));
    }
    assert_eq!(
        cluster.ctl(&["placement", "rule", "check", "--strict"]).status.code(),
        Some(1)
    );

    let table = String::from_utf8(cluster.ctl(&["store"]).stdout).unwrap();
    assert!(table.contains("REGIONS  USED") && table.ends_with("iB\n"), "{table}");
    let id = cluster.nodes[0].store_id();
    assert_eq!(cluster.ctl_json(&["store"])[0]["id"], id);
    assert!(cluster.must_ctl(&["store", "--json"]).contains(&format!(r#""id":"{id}""#)));

    let output = cluster.ctl(&["keyspace", "create", "shop"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("--api-version v2"),
        "{output:?}"
    );
    assert!(
        cluster
            .ctl_json(&["keyspace"])
            .iter()
            .all(|keyspace| keyspace["name"] != "shop")
    );
    check_hints(&cluster);
}

fn check_hints(cluster: &Cluster) {
    for (line, code, stdout, has_hint) in [
        ("put --raw raw 0 --expect-absent", 0, "", false),
        ("put --raw raw 1 --expect 0", 0, "", false),
        ("put txn 2", 0, "", false),
        ("get raw", 2, "", true),
        ("put raw 2", 2, "", true),
        ("scan --prefix r", 2, "", true),
        ("del raw", 2, "", true),
        ("del --prefix r --yes", 2, "", true),
        ("get --txn raw", 1, "", false),
        ("get --raw txn", 1, "", false),
        ("del --txn raw", 0, "", false),
        ("del --raw raw --expect 0", 1, "1", false),
        ("get tx", 1, "", false),
        ("put --raw txn 3", 0, "", false),
        ("del --raw txn", 0, "", false),
        ("scan", 0, "txn\t2\n", false),
    ] {
        let output = cluster.ctl(&Vec::from_iter(line.split(' ')));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            (output.status.code(), &output.stdout[..]),
            (Some(code), stdout.as_bytes()),
            "{line}"
        );
        assert_eq!(stderr.contains("pass --raw"), has_hint, "{line}");
    }
}

#[test]
fn a_forgotten_ca_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let (authority, files) = (Authority::new("ours"), Files::new(dir.path(), "server"));
    files.write(&[&authority], &authority.issue_until("server", 2099)).unwrap();
    let [ca, cert, key] = [&files.ca, &files.cert, &files.key].map(|path| path.to_str().unwrap());
    let cluster = Cluster::one(&["--ca-path", ca, "--cert-path", cert, "--key-path", key]);
    let output = cluster.ctl_bare(&["get", "k"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("pass --ca-path"),
        "{output:?}"
    );
}

#[test]
fn a_server_that_only_does_not_respond_is_not_taken_for_one_with_tls() {
    // The kernel accepts its connections, as it does for a paused process.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    for command in ["store", "status"] {
        let mut ctl = std::process::Command::new(test_cluster::ferrite());
        let output = ctl
            .args(["ctl", "--pd-addr", &address, "--timeout", "200ms", command])
            .output()
            .unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.contains(&address) && !message.contains("TLS"), "{message}");
    }
}
