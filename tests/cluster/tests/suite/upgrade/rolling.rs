//! A rolling upgrade under load: `cargo xtask cluster upgrade`.

use super::load::{Load, ROUNDS_FOR_SNAPSHOT};
use super::*;

/// The release's `ctl` is built on its Rust client, as are all its bindings.
fn use_released_client(cluster: &Cluster, value: &str) {
    let ctl = |args: &[&str], input: &str| ctl(&released(), cluster, args, input);
    ctl(&["put", "old", value], "");
    assert_eq!(ctl(&["get", "old"], "").trim(), value);
    assert!(ctl(&["scan", "--limit", "5"], "").contains("a0"));
    for mode in ["optimistic", "pessimistic"] {
        let script = format!("begin {mode}\nput b {mode}{value}\nput y 1\ncommit\nbegin\nscan b c\nrollback\n");
        assert!(ctl(&["txn"], &script).contains(&format!("{mode}{value}")));
    }
    for listing in ["store", "member"] {
        assert_eq!(ctl(&[listing, "--json"], "").lines().count(), 3);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the released binary"]
async fn rolling_upgrade_fails_no_request() {
    let version = Command::new(released()).arg("--version").output().unwrap().stdout;
    // Release 0.2.0 calls itself 0.1.0.
    let has_flashback = !String::from_utf8(version).unwrap().contains("0.1.0");
    let mut cluster = released_cluster(&[Part::Both; 3], "v1", "small.toml");
    let mut load = Load::start(&cluster).await;
    load.run(ROUNDS_FOR_SNAPSHOT).await;
    for node in 0..3 {
        must_exit(&cluster, &["upgrade", "finish", "--yes"], 2, "runs an older release");
        let store = cluster.nodes[node].store_id().to_string();
        ctl(CURRENT, &cluster, &["safe-to-stop", &store, "--wait", "60s"], "");
        cluster.nodes[node].stop();
        load.run(ROUNDS_FOR_SNAPSHOT).await;
        cluster.nodes[node].set_binary(CURRENT);
        cluster.nodes[node].start();
        cluster.nodes[node].must_be_ready();
        load.run(ROUNDS_FOR_SNAPSHOT).await;
        use_released_client(&cluster, &node.to_string());
        let now = cluster.ctl_json(&["tso"])[0]["ts"].to_string();
        let flashback = ["flashback", "--prefix", "unused", "--to-time", &now, "--yes"];
        if has_flashback || node == 2 {
            must_exit(&cluster, &flashback, 0, "");
        } else {
            must_exit(&cluster, &flashback, 2, "finish the upgrade");
        }
    }
    assert_eq!(level(&cluster), 3);
    must_finish_upgrade(&cluster);
    use_released_client(&cluster, "finished");
    load.finish(&cluster).await;
}

/// The directory is the release's own, which this version has encrypted.
#[test]
#[ignore = "needs the binary of release 0.1.0 or 0.2.0"]
fn a_release_rejects_an_encrypted_directory() {
    let (mut cluster, temp) = (
        released_cluster(&[Part::Both], "v1", "small.toml"),
        tempfile::tempdir().unwrap(),
    );
    ctl(&released(), &cluster, &["put", "key", "value"], "");
    cluster.nodes[0].stop();
    let (config, dir) = (temp.path().join("config"), cluster.nodes[0].data_dir().to_owned());
    let server = |config: &str| {
        format!(
            "server --pd-addr {} --status-addr {} {config}",
            cluster.nodes[0].pd_addr, cluster.nodes[0].status
        )
    };
    let [plain, keyed] = [
        server("--addr 127.0.0.1:0"),
        server(&format!("--addr 127.0.0.1:0 --config {}", config.display())),
    ];
    let key = format!("{{ type = 'command', command = ['echo', '{}'] }}", "7".repeat(64));
    let settings = format!("[security.encryption]\nmaster-key = {key}");
    std::fs::write(&config, settings).unwrap();
    cluster.nodes[0].set_command(CURRENT, &keyed);
    cluster.start_all();
    assert_eq!(ctl(CURRENT, &cluster, &["get", "key"], "").trim(), "value");
    cluster.nodes[0].kill();

    // The release writes its process ID to `LOCK` before it reads anything.
    let digest = "find . -type f ! -name LOCK ! -name lock -exec cksum {} + | sort";
    let digest = || {
        Command::new("sh")
            .args(["-c", digest])
            .current_dir(&dir)
            .output()
            .unwrap()
            .stdout
    };
    let before = digest();
    let store_only = format!(
        "server --role store --join {} --addr 127.0.0.1:0 --status-addr 127.0.0.1:0",
        cluster.nodes[0].pd_addr
    );
    for (line, reason) in [(&plain, "has format 3"), (&store_only, "ferrite engine 4 (encrypted)")] {
        cluster.nodes[0].set_command(&released(), line);
        cluster.nodes[0].start();
        assert_eq!(cluster.nodes[0].must_exit().code(), Some(2));
        assert!(cluster.nodes[0].log().contains(reason), "{}", cluster.nodes[0].log());
        assert!(!before.is_empty() && digest() == before, "{line}");
    }
}
