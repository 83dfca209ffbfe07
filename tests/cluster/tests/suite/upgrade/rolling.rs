//! A rolling upgrade under load.

use super::load::{Load, ROUNDS_FOR_SNAPSHOT};
use super::*;

/// The release's `ctl` is built on its Rust client, as are all its bindings.
fn use_released_client(cluster: &Cluster, value: &str) {
    let ctl = |args: &[&str], input: &str| ctl(&old_binary(), cluster, args, input);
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
async fn rolling_upgrade_fails_no_request() {
    let is_before_0_3 = has_release() && matches!(released_version().as_str(), "0.1.0" | "0.2.0");
    let mut cluster = old_cluster(&[Part::Both; 3], "small.toml");
    let mut load = Load::start(&cluster).await;
    load.run(ROUNDS_FOR_SNAPSHOT).await;
    for node in 0..3 {
        must_wait_for_release(&cluster);
        // Those releases do not identify their processes, so all their nodes on this host count as stopping together.
        if !is_before_0_3 || node == 2 {
            let store = cluster.nodes[node].store_id().to_string();
            ctl(ferrite(), &cluster, &["safe-to-stop", &store, "--wait", "60s"], "");
        }
        cluster.nodes[node].stop();
        must_have_old_formats(&cluster.nodes[node]);
        load.run(ROUNDS_FOR_SNAPSHOT).await;
        cluster.nodes[node].set_binary(ferrite());
        cluster.nodes[node].start();
        cluster.nodes[node].must_be_ready();
        load.run(ROUNDS_FOR_SNAPSHOT).await;
        use_released_client(&cluster, &node.to_string());
        let now = cluster.ctl_json(&["tso"])[0]["ts"].to_string();
        let flashback = ["flashback", "--prefix", "unused", "--to-time", &now, "--yes"];
        if !is_before_0_3 || node == 2 {
            must_exit(&cluster, &flashback, 0, "");
        } else {
            must_exit(&cluster, &flashback, 2, "finish the upgrade");
        }
    }
    assert_eq!(level(&cluster), old_level());
    must_finish_upgrade(&cluster);
    load.run(ROUNDS_FOR_SNAPSHOT).await;
    use_released_client(&cluster, "finished");
    load.finish(&cluster).await;
}

/// The directory is the release's own, which this version has encrypted.
#[test]
#[ignore = "tests the checks of release 0.1.0 or 0.2.0 itself; `cargo xtask cluster upgrade` runs it"]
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
    cluster.nodes[0].set_command(ferrite(), &keyed);
    cluster.start_all();
    assert_eq!(ctl(ferrite(), &cluster, &["get", "key"], "").trim(), "value");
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
