//! The way back to the previous release, and its end.

use super::load::{self, Load, ROUNDS_FOR_SNAPSHOT};
use super::*;
use crate::chaos::value;
use crate::compression::Compression;

/// Each kind of node. The PD members come first, so node `n` is the member `pd-{n + 1}`.
const PARTS: [Part; 5] = [Part::Both, Part::Pd, Part::Pd, Part::Store, Part::Store];
/// Rounds of requests that show that the cluster works.
const ROUNDS: usize = 10;

/// What the release says about a PD member's directory of a higher level.
const LOG_REJECTED: &str = "start a newer version";
/// What it says about a store's, which it checks first.
const STORE_REJECTED: &str = "has format";
/// What PD says about a new node of that release.
const NODE_REJECTED: &str = "does not support cluster level";

fn member_name(node: usize) -> String {
    format!("pd-{}", node + 1)
}

fn stop_safely(cluster: &mut Cluster, node: usize) {
    let name = match cluster.nodes[node].part {
        Part::Pd => member_name(node),
        Part::Both | Part::Store => cluster.nodes[node].store_id().to_string(),
    };
    ctl(ferrite(), cluster, &["safe-to-stop", &name, "--wait", "60s"], "");
    cluster.nodes[node].stop();
}

fn start(cluster: &mut Cluster, node: usize, binary: &str) {
    cluster.nodes[node].set_binary(binary);
    cluster.nodes[node].start();
    cluster.nodes[node].must_be_ready();
}

/// Restarts a node with `binary`. A store then catches up by snapshot, and a PD member becomes the leader.
async fn replace(cluster: &mut Cluster, load: &mut Load, node: usize, binary: &str) {
    let part = cluster.nodes[node].part;
    stop_safely(cluster, node);
    must_have_old_formats(&cluster.nodes[node]);
    load.run(if part == Part::Pd { ROUNDS } else { ROUNDS_FOR_SNAPSHOT }).await;
    start(cluster, node, binary);
    if part != Part::Store {
        ctl(binary, cluster, &["member", "transfer-leader", &member_name(node)], "");
    }
    load.run(ROUNDS).await;
}

/// Checks that the release rejects the directory of a stopped node, or else that it has the newest level.
fn must_have_no_way_back(node: &mut Node) {
    if has_release() {
        node.set_binary(&released());
        must_be_rejected(node, if node.part == Part::Pd { LOG_REJECTED } else { STORE_REJECTED });
    } else if !forms::is_encrypted(node.data_dir()) {
        let mut forms = forms::Forms::default();
        forms.add_directory(node.data_dir());
        let unreleased = forms.unreleased();
        assert!(
            unreleased.contains(&format!("level:{}", ClusterLevel::NEWEST)),
            "{unreleased:?}"
        );
    }
}

fn must_be_rejected(node: &mut Node, reason: &str) {
    node.start();
    assert_eq!(node.must_exit().code(), Some(2));
    let log = node.log();
    assert!(log.lines().rev().take(5).any(|line| line.contains(reason)), "{log}");
}

/// Returns 200 KB of JSON in key order.
fn documents(batch: usize) -> Vec<client::Pair> {
    let keys = (0..200).map(|number| format!("{number:03}-{batch}"));
    keys.map(|key| (key.clone().into(), value::json(&key, 1, 1000).into()))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn every_node_goes_there_and_back_until_the_upgrade_is_finished() {
    let (mut cluster, old) = (old_cluster(&PARTS, "small.toml"), old_binary());
    let mut load = Load::start(&cluster).await;
    for node in 0..PARTS.len() {
        replace(&mut cluster, &mut load, node, ferrite()).await;
    }
    // The old release must also read the directory and the region that this version has created.
    cluster.add_store().must_be_ready();
    ctl(ferrite(), &cluster, &["region", "--txn", "--split-at", "a5"], "");
    ctl(ferrite(), &cluster, &["data", "compact"], "");
    for node in (0..cluster.nodes.len()).rev() {
        replace(&mut cluster, &mut load, node, &old).await;
        must_wait_for_release(&cluster);
    }
    ctl(&old, &cluster, &["region", "--compare"], "");

    for node in 0..cluster.nodes.len() {
        stop_safely(&mut cluster, node);
        start(&mut cluster, node, ferrite());
    }
    assert_eq!(level(&cluster), old_level());
    must_finish_upgrade(&cluster);
    ctl(ferrite(), &cluster, &["data", "compact"], "");
    for node in [0, 1, 3] {
        stop_safely(&mut cluster, node);
        must_have_no_way_back(&mut cluster.nodes[node]);
        start(&mut cluster, node, ferrite());
        load.run(ROUNDS).await;
    }
    load.finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_release_opens_the_directory_of_a_killed_node_until_the_upgrade_is_finished() {
    for config in ["plain.toml", "encrypted.toml"] {
        let (mut cluster, old) = (old_cluster(&[Part::Both], config), old_binary());
        for (turn, binary) in [ferrite(), &old, ferrite()].into_iter().enumerate() {
            let (raw, txn) = connect(&cluster).await;
            for round in turn * ROUNDS..(turn + 1) * ROUNDS {
                load::write(&raw, &txn, round).await;
            }
            ctl(ferrite(), &cluster, &["data", "compact"], "");
            load::write(&raw, &txn, turn * ROUNDS).await;
            cluster.nodes[0].kill();
            must_have_old_formats(&cluster.nodes[0]);
            start(&mut cluster, 0, binary);
        }
        must_finish_upgrade(&cluster);
        cluster.nodes[0].kill();
        must_have_no_way_back(&mut cluster.nodes[0]);

        // The recovery replaces PD's log with a snapshot.
        let (dir, config) = (cluster.nodes[0].data_dir().to_owned(), fixture(config));
        let recover = ["unsafe-recover-pd", dir.to_str().unwrap(), "--yes"];
        let offline = ["offline", "--config", config.to_str().unwrap()];
        ctl(ferrite(), &cluster, &[&offline[..], &recover].concat(), "");
        let data = || {
            (
                read_all(&dir.join("store")),
                ["log", "snapshot"].map(|name| std::fs::read(dir.join("pd").join(name)).unwrap()),
            )
        };
        let before = data();
        must_have_no_way_back(&mut cluster.nodes[0]);
        assert!(data() == before);

        start(&mut cluster, 0, ferrite());
        let (raw, txn) = connect(&cluster).await;
        for round in 0..3 * ROUNDS {
            load::verify(&raw, &txn, round).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_json_goes_there_and_back() {
    let (mut cluster, old) = (old_cluster(&[Part::Both], "small.toml"), old_binary());
    // Each turn leaves one batch in the bottom level and one in the logs, for the next binary to read.
    for (turn, next) in [ferrite(), &old, ferrite(), ferrite()].into_iter().enumerate() {
        let is_finished = turn == 3;
        if is_finished {
            must_finish_upgrade(&cluster);
            // The metrics must not include entries that were applied again after the last kill.
            cluster.nodes[0].stop();
            start(&mut cluster, 0, ferrite());
        }
        let (raw, txn) = connect(&cluster).await;
        for batch in [2 * turn, 2 * turn + 1] {
            ctl(ferrite(), &cluster, &["data", "compact"], "");
            raw.batch_put(documents(batch)).await.unwrap();
            let changes = documents(batch).into_iter().map(|(key, value)| (key, Some(value)));
            txn.write(changes.collect(), Default::default()).await.unwrap();
        }
        let seen = Compression::of(cluster.nodes[0].status).unwrap();
        cluster.nodes[0].kill();
        if is_finished {
            assert!(seen.is_everywhere(), "{seen:?}");
        } else {
            // The Raft log's figure says nothing here, because a start applies entries again without writing them.
            assert!(seen.is_in_wal() && seen.dictionaries > 0.0, "{seen:?}");
            must_have_old_formats(&cluster.nodes[0]);
        }

        start(&mut cluster, 0, next);
        let (raw, txn) = connect(&cluster).await;
        let snapshot = txn.snapshot(txn.timestamp().await.unwrap());
        for expected in (0..2 * turn + 2).map(documents) {
            let keys: Vec<_> = expected.iter().map(|(key, _)| key.clone()).collect();
            assert!(raw.batch_get(keys.clone()).await.unwrap() == expected, "turn {turn}");
            assert!(snapshot.batch_get(keys).await.unwrap() == expected, "turn {turn}");
        }
    }
}

#[test]
#[ignore = "requires a binary that lacks the newest level; `cargo xtask cluster upgrade` runs it"]
fn new_nodes_of_the_release_cannot_join_a_new_cluster() {
    let (cluster, mut other) = (Cluster::one(&[]), stopped_cluster(&[Part::Both], "v1", "small.toml"));
    let node = &mut other.nodes[0];
    let server = format!("server --join {} --status-addr {}", cluster.endpoints()[0], node.status);
    node.set_command(&released(), &format!("{server} --role store --addr 127.0.0.1:0"));
    must_be_rejected(node, NODE_REJECTED);
    node.wipe();
    node.set_command(
        &released(),
        &format!("{server} --role pd --name old --pd-addr {}", node.pd_addr),
    );
    node.start();
    let rejection = format!("PD member old runs a release that {NODE_REJECTED}");
    wait_until("the member is rejected", || node.log().contains(&rejection));
    assert_eq!(["store", "member"].map(|list| cluster.ctl_json(&[list]).len()), [1, 1]);
}

#[test]
#[ignore = "requires a binary that lacks the newest level; `cargo xtask cluster upgrade` runs it"]
fn a_cluster_with_an_initial_member_of_the_release_starts_at_its_level() {
    // The first leader is random, and the case of interest is a leader of this version.
    for _founding in 0..5 {
        let mut cluster = stopped_cluster(&[Part::Both; 3], "v1", "small.toml");
        cluster.nodes[2].set_binary(&released());
        cluster.start_all();
        assert_eq!(level(&cluster), old_level());
    }
}
