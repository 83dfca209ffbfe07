//! A rolling upgrade under load: `cargo xtask cluster upgrade`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use client::TxnOptions;
use tokio::sync::watch;

use super::*;

/// Rounds of requests between two steps. Enough to truncate the Raft log, so that a stopped node catches up by snapshot.
const ROUNDS_PER_STEP: usize = 150;

/// One key in each region.
fn keys(round: usize) -> [Bytes; 2] {
    ["a", "z"].map(|prefix| format!("{prefix}{round}").into())
}

fn value(kind: &str, round: usize) -> Bytes {
    format!("{kind}{round}").repeat([1, 100][round % 2]).into()
}

async fn write(raw: &RawClient, txn: &TxnClient, round: usize) {
    raw.batch_put(keys(round).map(|key| (key, value("raw", round))))
        .await
        .unwrap();
    let options = TxnOptions {
        pessimistic: round.is_multiple_of(3),
        ..TxnOptions::default()
    };
    let mut transaction = txn.begin(options);
    transaction
        .batch_put(keys(round).map(|key| (key, value("txn", round))))
        .await
        .unwrap();
    transaction.commit().await.unwrap();
}

async fn verify(raw: &RawClient, txn: &TxnClient, round: usize) {
    let snapshot = txn.snapshot(txn.timestamp().await.unwrap());
    for key in keys(round) {
        assert_eq!(raw.get(key.clone()).await.unwrap(), Some(value("raw", round)));
        assert_eq!(snapshot.get(key).await.unwrap(), Some(value("txn", round)));
    }
}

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
    let mut cluster = released_cluster(3, "v1");
    cluster.must_be_replicated();
    ctl(&released(), &cluster, &["region", "--txn", "--split-at", "m"], "");
    let (raw, txn) = connect(&cluster, Api::V1).await;
    let ((progress, mut rounds), stop) = (watch::channel(0), Arc::new(AtomicBool::new(false)));
    let stopped = stop.clone();
    let load = tokio::spawn(async move {
        for round in (0..).take_while(|_| !stopped.load(Ordering::Relaxed)) {
            write(&raw, &txn, round).await;
            verify(&raw, &txn, round / 2).await;
            progress.send_replace(round + 1);
        }
        (raw, txn)
    });
    let mut run_load = async || {
        let target = *rounds.borrow() + ROUNDS_PER_STEP;
        rounds.wait_for(|done| *done >= target).await.expect("no request fails");
    };
    run_load().await;
    for node in 0..3 {
        let store = cluster.nodes[node].store_id().to_string();
        ctl(CURRENT, &cluster, &["safe-to-stop", &store, "--wait", "60s"], "");
        cluster.nodes[node].stop();
        run_load().await;
        cluster.nodes[node].set_binary(CURRENT);
        cluster.nodes[node].start();
        cluster.nodes[node].must_be_ready();
        run_load().await;
        use_released_client(&cluster, &node.to_string());
        let now = cluster.ctl_json(&["tso"])[0]["ts"].to_string();
        let flashback = cluster.ctl(&["flashback", "--prefix", "unused", "--to-time", &now, "--yes"]);
        let is_rejected = String::from_utf8_lossy(&flashback.stderr).contains("finish the upgrade");
        assert_eq!(
            (is_rejected, flashback.status.success()),
            (node < 2, node == 2),
            "{flashback:?}"
        );
    }
    stop.store(true, Ordering::Relaxed);
    let (raw, txn) = load.await.expect("no request fails");
    let rounds = *rounds.borrow();
    for round in 0..rounds {
        verify(&raw, &txn, round).await;
    }
    ctl(CURRENT, &cluster, &["region", "--compare"], "");
    println!("{rounds} rounds of raw and transactional requests, none failed; all replicas are equal");
}

/// The directory is the release's own, which this version has encrypted.
#[test]
#[ignore = "needs the released binary"]
fn a_release_rejects_an_encrypted_directory() {
    let (mut cluster, temp) = (released_cluster(1, "v1"), tempfile::tempdir().unwrap());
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
