//! Backups of keyspaces that are disabled or deleted.

use super::follower::*;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_continuous_backup_outlives_a_keyspace_and_brings_it_back() {
    let (cluster, backups) = (Cluster::one(&["--api-version", "v2"]), Backups::new());
    let url = backups.at("all");
    for name in ["shop", "copy"] {
        must_succeed(&cluster, &["keyspace", "create", name]);
    }
    let shop = Clients::of_keyspace(&cluster, "shop").await;
    let copy = Clients::of_keyspace(&cluster, "copy").await;
    let follower = follow_log(&cluster, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &copy, &copy).await;
    shop.put_both("key", "kept").await;
    must_succeed(&cluster, &["keyspace", "disable", "shop"]);
    let before = must_catch_up(CONTINUOUS_BACKUP, &copy, &copy).await.0.to_string();
    must_succeed(&cluster, &["keyspace", "delete", "shop", "--yes"]);
    wait_until("the keyspace is destroyed", async || {
        cluster.logs().contains("destroyed the data of a deleted keyspace")
    })
    .await;
    must_catch_up(CONTINUOUS_BACKUP, &copy, &copy).await;
    must_stop(follower);

    let restore_into = |keyspace| {
        let selection = ["--keyspace", "shop", "--into-keyspace", keyspace, "--yes"];
        [&["restore", "--from", &url, "--to-time", &before][..], &selection].concat()
    };
    must_succeed(&cluster, &restore_into("copy"));
    copy.must_both_be(&[("key", "kept")]).await;
    // The stores would destroy the restored data.
    must_succeed(&cluster, &["keyspace", "create", "gone"]);
    must_succeed(&cluster, &["keyspace", "disable", "gone"]);
    must_succeed(&cluster, &["keyspace", "delete", "gone", "--yes"]);
    must_fail(&cluster, &restore_into("gone"), 2, "was deleted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_migration_from_api_v2_asks_for_the_source_keyspace() {
    let cluster = Cluster::one(&["--api-version", "v2"]);
    must_succeed(&cluster, &["keyspace", "create", "shop"]);
    let from = cluster.endpoints().join(",");
    let args = ["migrate", "--from", &from, "--keyspace", "shop", "--txn", "--follow"];
    for count in 5..=args.len() {
        must_fail(&cluster, &args[..count], 2, "name its keyspace with --from-keyspace");
    }
}
