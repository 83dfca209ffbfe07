//! Keeping backups: chains, pruning, GC barriers, monitoring, and restoring next to the live data.

use std::os::unix::fs::PermissionsExt;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn broken_chains_are_reported_and_pruning_keeps_whole_ones() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, root) = (Clients::of(&cluster).await, backups.at(""));
    let [old, old_next, full, next, last] = ["1", "2", "3", "4", "5"].map(|name| backups.at(name));
    for (to, base) in [(&old, None), (&old_next, Some(&old)), (&full, None), (&next, Some(&full))] {
        clients.commit(&[(to, Some("1"))]).await;
        let mut args = vec!["backup", "create", "--to", to];
        args.extend(base.into_iter().flat_map(|base| ["--base", base]));
        must_succeed(&cluster, &args);
    }
    let prune = |keep, flag| column(&cluster, &["backup", "prune", &root, "--keep", keep, flag], "reason");
    assert_eq!(prune("14d", "--yes"), ["recent"; 4]);
    must_fail(&cluster, &["backup", "prune", &root, "--keep", "0"], 2, "--yes");

    // A prune that has marked a backup may have looked for its increments already.
    let data_name = files(&full, ".data").remove(0).file_name().unwrap().to_owned();
    let (id, _) = data_name.to_str().unwrap().split_once('_').unwrap();
    let marker = format!("{full}/PRUNING_{id}");
    std::fs::write(&marker, "").unwrap();
    let increment = ["backup", "create", "--to", &backups.at("late"), "--base", &full];
    must_fail(&cluster, &increment, 2, "is deleting it");
    must_fail(&cluster, &["restore", "--from", &next, "--yes"], 2, "a prune is deleting");
    std::fs::remove_file(marker).unwrap();

    // A broken chain is no reason to delete the last whole one, and may still be repaired.
    let data = files(&full, ".data").remove(0);
    let content = std::fs::read(&data).unwrap();
    std::fs::remove_file(&data).unwrap();
    let states = column(&cluster, &["backup", "list", &root], "state");
    assert_eq!(states, ["complete", "complete", "broken", "broken"]);
    must_fail(
        &cluster,
        &["backup", "create", "--to", &last, "--base", &next],
        2,
        "is missing",
    );
    assert_eq!(prune("0", "--dry-run"), ["base", "latest", "broken", "broken"]);

    std::fs::write(&data, content).unwrap();
    std::fs::write(backups.at("1/notes"), "").unwrap();
    assert_eq!(prune("0", "--yes"), ["old", "old", "base", "latest"]);
    assert_eq!(column(&cluster, &["backup", "list", &root], "location"), [full, next.clone()]);
    assert_eq!((files(&old, "").len(), Path::new(&old_next).exists()), (1, false));
    must_succeed(&cluster, &["backup", "verify", &next]);

    // An increment in another directory keeps its chain for as long as it exists.
    let (elsewhere, newer) = (Backups::new(), backups.at("6"));
    must_succeed(
        &cluster,
        &["backup", "create", "--to", &elsewhere.at("next"), "--base", &next],
    );
    must_succeed(&cluster, &["backup", "create", "--to", &newer]);
    assert_eq!(prune("0", "--yes"), ["base", "base", "latest"]);
    drop(elsewhere);
    assert_eq!(prune("0", "--yes"), ["old", "old", "latest"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_backup_is_private_monitored_and_never_silently_empty() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, url, node) = (Clients::of(&cluster).await, backups.at("full"), &cluster.nodes[0]);
    clients.put_both("user:1", "1").await;
    let mistyped = ["backup", "create", "--to", &url, "--prefix", "usr:", "--allow-empty"];
    must_fail(&cluster, &mistyped[..6], 2, "found no data in keys with prefix \"usr:\"");
    let summary = must_succeed(&cluster, &["backup", "create", "--to", &url, "--keep-history", "260d"]);
    assert_eq!(summary["range"], "all keys");

    let directories = [PathBuf::from(&url), node.data_dir().join("pd"), node.data_dir().join("store")];
    for path in files(&url, "").into_iter().chain(directories) {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{path:?}");
    }
    let seconds = (snapshot_ts(&summary).physical_ms() / 1000) as f64;
    wait_until("the metric", async || {
        node.metric("ferrite_pd_last_backup_timestamp_seconds") == seconds
    })
    .await;
    let is_logged = async || {
        ["job started", "job failed", "job succeeded"]
            .iter()
            .all(|line| node.log().contains(line))
    };
    wait_until("the log", is_logged).await;

    let barrier = must_succeed(&cluster, &["gc"]);
    assert_eq!(barrier["ts"], summary["snapshot_ts"]);
    let release = ["gc", "remove", barrier["name"].as_str().unwrap(), "--yes"];
    must_fail(&cluster, &release[..3], 2, "--yes");
    must_succeed(&cluster, &release);
    must_fail(&cluster, &release, 1, "no barrier");
    let now = clients.txn.timestamp().await.unwrap();
    assert_eq!(clients.txn.gc(now).await.unwrap(), now);

    let empty = backups.at("empty");
    must_succeed(&cluster, &mistyped.map(|arg| if arg == url { &empty } else { arg }));
    must_fail(&cluster, &["restore", "--from", &empty, "--yes"], 2, "--allow empty");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_chain_is_restored_under_another_prefix() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let (clients, full, next) = (Clients::of(&cluster).await, backups.at("full"), backups.at("next"));
    for key in ["a", "u:1", "u:2", "u:3", "z"] {
        clients.put_both(key, "full").await;
    }
    must_succeed(&cluster, &["backup", "create", "--to", &full]);
    clients.split("u:2").await;
    clients.put_both("u:1", "next").await;
    clients.commit(&[("u:2", None)]).await;
    clients.raw.delete("u:2").await.unwrap();
    must_succeed(&cluster, &["backup", "create", "--to", &next, "--base", &full]);
    clients.put_both("u:3", "live").await;

    let restore = ["restore", "--from", &next, "--prefix", "u:", "--into-prefix", "old:"];
    assert_eq!(must_succeed(&cluster, &restore)["verified_pairs"], 4);
    let (copies, live) = (
        [("old:1", "next"), ("old:3", "full")],
        [("u:1", "next"), ("u:3", "live"), ("z", "full")],
    );
    clients.must_both_be(&[&[("a", "full")][..], &copies, &live].concat()).await;
    must_fail(&cluster, &restore, 2, "keys with prefix \"old:\"");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_keyspace_is_restored_into_another_one() {
    let (cluster, backups) = (Cluster::one(&["--api-version", "v2"]), Backups::new());
    let url = backups.at("all");
    must_succeed(&cluster, &["keyspace", "create", "shop"]);
    let shop = Clients::of_keyspace(&cluster, "shop").await;
    shop.put_both("key", "old").await;
    assert_eq!(
        must_succeed(&cluster, &["backup", "create", "--to", &url])["keyspaces"][1],
        "shop"
    );
    shop.put_both("key", "live").await;

    let restore = ["restore", "--from", &url, "--into-keyspace", "copy", "--keyspace", "shop"];
    must_fail(&cluster, &restore, 2, "keyspace create");
    must_succeed(&cluster, &["keyspace", "create", "copy"]);
    must_fail(&cluster, &restore[..5], 2, "pass --keyspace");
    must_succeed(&cluster, &restore);
    Clients::of_keyspace(&cluster, "copy")
        .await
        .must_both_be(&[("key", "old")])
        .await;
    shop.must_both_be(&[("key", "live")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_backup_of_many_regions_has_sections_and_continues_a_small_one() {
    let (cluster, backups) = (Cluster::one(&[]), Backups::new());
    let clients = Clients::of(&cluster).await;
    let [root, small, large, last] = ["", "small", "large", "last"].map(|name| backups.at(name));
    clients.put_both("a", "1").await;
    must_succeed(&cluster, &["backup", "create", "--to", &small]);
    let borders = (0..64).map(|number| clients.txn.border(bytes(&format!("k{number:02}"))));
    assert_eq!(clients.txn.pd().split_regions(borders.collect()).await.unwrap().0, 100);
    clients.put_both("z", "2").await;
    must_succeed(&cluster, &["backup", "create", "--to", &large, "--base", &small]);
    assert_eq!(files(format!("{large}/SECTIONS"), "").len(), 1);
    must_succeed(&cluster, &["backup", "verify", &root]);
    let data = files(files(format!("{large}/SECTIONS"), "").remove(0), ".data").remove(0);
    let content = std::fs::read(&data).unwrap();
    std::fs::remove_file(&data).unwrap();
    assert_eq!(column(&cluster, &["backup", "list", &root], "state"), ["complete", "broken"]);
    std::fs::write(&data, content).unwrap();

    clients.put_both("z", "3").await;
    must_succeed(&cluster, &["restore", "--from", &large, "--yes"]);
    clients.must_both_be(&[("a", "1"), ("z", "2")]).await;
    must_succeed(&cluster, &["backup", "create", "--to", &last]);
    must_succeed(&cluster, &["backup", "prune", &root, "--keep", "0", "--yes"]);
    assert_eq!(files(&root, ""), [Path::new(&last)]);
}
