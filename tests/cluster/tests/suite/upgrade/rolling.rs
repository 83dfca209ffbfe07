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
    let mut cluster = old_cluster(&[Part::Both; 3], "small.toml");
    let mut load = Load::start(&cluster).await;
    load.run(ROUNDS_FOR_SNAPSHOT).await;
    for node in 0..3 {
        must_wait_for_release(&cluster);
        let store = cluster.nodes[node].store_id().to_string();
        ctl(ferrite(), &cluster, &["safe-to-stop", &store, "--wait", "60s"], "");
        cluster.nodes[node].stop();
        must_have_old_formats(&cluster.nodes[node]);
        load.run(ROUNDS_FOR_SNAPSHOT).await;
        cluster.nodes[node].set_binary(ferrite());
        cluster.nodes[node].start();
        cluster.nodes[node].must_be_ready();
        load.run(ROUNDS_FOR_SNAPSHOT).await;
        use_released_client(&cluster, &node.to_string());
        let now = cluster.ctl_json(&["debug", "tso"])[0]["ts"].to_string();
        let flashback = ["flashback", "--prefix", "unused", "--to-time", &now, "--yes"];
        must_exit(&cluster, &flashback, 0, "");
    }
    assert_eq!(level(&cluster), old_level());
    must_finish_upgrade(&cluster);
    load.run(ROUNDS_FOR_SNAPSHOT).await;
    use_released_client(&cluster, "finished");
    load.finish(&cluster).await;
}
