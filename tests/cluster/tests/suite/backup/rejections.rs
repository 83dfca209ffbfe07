//! Bad backups, bases and locations.

use std::fs;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_bad_file_is_named_and_nothing_is_changed() {
    let (mut cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, full, increment) = (Clients::of(&cluster).await, backups.at("full"), backups.at("increment"));
    clients.commit(&[("key", Some("1"))]).await;
    must_succeed(&cluster, &["backup", "create", "--to", &full]);
    must_fail(&cluster, &["backup", "create", "--to", &full], 2, "already contains a backup");
    clients.put_both("key", "2").await;
    let finished = files(&full, "");
    must_succeed(&cluster, &["backup", "create", "--to", &full, "--allow-existing"]);
    assert_eq!(files(&full, ""), finished);
    must_succeed(&cluster, &["backup", "create", "--to", &increment, "--base", &full]);
    clients.put_both("key", "3").await;

    let all = [files(&full, ""), files(&increment, "")].concat();
    let data = [files(&full, ".data"), files(&increment, ".data")].concat();
    assert_eq!((all.len(), data.len()), (5, 3));
    for path in &all {
        let good = fs::read(path).unwrap();
        let mut flipped = good.clone();
        flipped[good.len() / 2] ^= 1;
        let swapped = fs::read(data.iter().find(|other| *other != path).unwrap()).unwrap();
        for bad in [Some(&flipped[..]), Some(&good[..good.len() - 1]), Some(&swapped), None] {
            bad.map_or_else(|| fs::remove_file(path), |bad| fs::write(path, bad)).unwrap();
            let name = path.file_name().unwrap().to_str().unwrap();
            must_fail(&cluster, &["backup", "verify", &increment], 1, name);
            must_fail(&cluster, &["restore", "--from", &increment, "--yes"], 2, name);
        }
        fs::write(path, good).unwrap();
    }
    fs::create_dir(backups.at("tikv")).unwrap();
    fs::write(backups.at("tikv/backupmeta"), "").unwrap();
    must_fail(
        &cluster,
        &["restore", "--from", &backups.at("tikv")],
        2,
        "backupmeta: it is corrupt",
    );
    clients.must_both_be(&[("key", "3")]).await;

    cluster.nodes[0].kill();
    must_succeed(&cluster, &["backup", "verify", &increment]);
    let listed = test_cluster::rows(&run(&cluster, &["backup", "list", &backups.at("")], 0));
    assert_eq!(
        listed.iter().map(|row| &row["state"]).collect::<Vec<_>>(),
        ["complete", "complete", "unreadable"]
    );
    assert_eq!(listed[1]["base"], listed[0]["location"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn an_increment_is_rejected_if_it_would_miss_changes() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let clients = Clients::of(&cluster).await;
    let [collected, held, next, rejected] = ["collected", "held", "next", "rejected"].map(|name| backups.at(name));
    clients.commit(&[("a", Some("1"))]).await;
    must_succeed(&cluster, &["backup", "create", "--to", &collected]);
    clients.commit(&[("b", Some("1"))]).await;
    let summary = must_succeed(&cluster, &["backup", "create", "--to", &held, "--keep-history", "1h"]);
    let now = clients.txn.timestamp().await.unwrap();
    assert_eq!(clients.txn.gc(now).await.unwrap(), snapshot_ts(&summary));
    must_fail(
        &cluster,
        &["backup", "create", "--to", &rejected, "--base", &collected],
        2,
        "GC",
    );
    assert_eq!(
        must_succeed(&cluster, &["backup", "create", "--to", &next, "--base", &held])["pairs"],
        0
    );

    // This removes `b` without leaving a delete.
    must_succeed(&cluster, &["restore", "--from", &collected, "--yes"]);
    must_fail(
        &cluster,
        &["backup", "create", "--to", &rejected, "--base", &next],
        2,
        "because of a restore of all keys",
    );
    assert!(files(&rejected, "").is_empty());
    must_succeed(&cluster, &["backup", "create", "--to", &rejected]);
}

#[test]
fn local_paths_are_confined() {
    let (allowed, other) = (Backups::new(), Backups::new());
    let (inside, outside, config) = (allowed.at("one"), other.at("one"), other.at("ferrite.toml"));
    fs::write(&config, format!("[backup]\nlocal-dir = {:?}", allowed.at(""))).unwrap();
    let cluster = Cluster::one(&["--config", &config]);
    must_succeed(&cluster, &["put", "key", "1"]);
    must_fail(&cluster, &["backup", "create", "--to", &outside], 2, "backup.local-dir");
    must_succeed(&cluster, &["backup", "create", "--to", &inside]);
    fs::rename(&inside, &outside).unwrap();
    must_fail(&cluster, &["restore", "--from", &outside, "--yes"], 2, "backup.local-dir");
}
