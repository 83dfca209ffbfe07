//! The keyspace as the unit of recovery. `chaos::recovery` combines these cases with grants and kills.

use client::{KeyRange, Mutation};
use pd::jobs::{Job, Work};
use recovery::breaks::Holder;
use recovery::lease::{self, Lease};
use recovery::{Connections, Selection};

use super::follower::*;
use super::restore_checks::close_as;
use super::*;

/// Runs a command line, and returns its last row and its diagnostics.
#[track_caller]
fn ctl(cluster: &Cluster, line: &str, code: i32) -> (Value, String) {
    let output = run(cluster, &Vec::from_iter(line.split(' ')), code);
    (
        test_cluster::rows(&output).pop().unwrap_or_default(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[track_caller]
fn must_say(cluster: &Cluster, line: &str, code: i32, expected: &str) -> Value {
    let (row, said) = ctl(cluster, line, code);
    assert!(said.contains(expected), "{line}: expected {expected:?} in {said:?}");
    row
}

async fn create(cluster: &Cluster, name: &str) -> Clients {
    must_succeed(cluster, &["keyspace", "create", name]);
    Clients::of_keyspace(cluster, name).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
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
    must_succeed(&cluster, &["keyspace", "remove", "shop", "--yes", "--erase-now"]);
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
    must_succeed(&cluster, &["keyspace", "remove", "gone", "--yes", "--erase-now"]);
    must_fail(&cluster, &restore_into("gone"), 2, "was deleted");

    // The first keyspace of another cluster has the same ID as `shop`.
    let other = Cluster::one(&["--api-version", "v2"]);
    let trial = create(&other, "trial").await;
    must_succeed(&other, &restore_into("trial"));
    trial.must_both_be(&[("key", "kept")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_migration_from_api_v2_asks_for_the_source_keyspace() {
    let cluster = Cluster::one(&["--api-version", "v2"]);
    must_succeed(&cluster, &["keyspace", "create", "shop"]);
    let from = cluster.endpoints().join(",");
    for command in [["data", "migrate"], ["standby", "follow"]] {
        for kind in ["--raw", "--txn"] {
            let args = [&command[..], &["--from", &from, "--keyspace", "shop", kind]].concat();
            must_fail(&cluster, &args, 2, "name its keyspace with --from-keyspace");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn jobs_on_other_keyspaces_cost_a_tenant_nothing() {
    let (cluster, backups) = (Cluster::one_short(&["--api-version", "v2"]), Backups::new());
    let (url, shop) = (backups.at("all"), create(&cluster, "shop").await);
    shop.put_both("key", "old").await;
    let _follower = follow_log(&cluster, &url, &[]);
    must_catch_up(CONTINUOUS_BACKUP, &shop, &shop).await;
    let standby = follow_source(&cluster, &cluster, &["--txn", "--from-keyspace", "shop", "--keyspace", "8"]);
    must_catch_up(STANDBY, &shop, &shop).await;
    let moving = must_catch_up(CONTINUOUS_BACKUP, &shop, &shop).await;
    must_say(
        &cluster,
        &format!("restore --from {url} --to-time {moving} --keyspace 8"),
        2,
        "because of a standby",
    );
    must_stop(standby);
    forget(&cluster, STANDBY);
    ctl(&cluster, &format!("backup create --to {url}/whole"), 0);

    let trial = [Selection::client_span(Some(7), &KeyRange::default(), true)];
    close_as(Holder::Restore, &cluster, &trial).await;
    shop.put_both("key", "new").await;
    must_say(
        &cluster,
        &format!("backup create --to {url}/marked"),
        1,
        "cannot restore keyspace `7`",
    );
    must_say(
        &cluster,
        &format!("restore --from {url}/marked --yes"),
        2,
        "keyspace `7` is incomplete",
    );
    ctl(&cluster, &format!("restore --from {url}/marked --keyspace shop --dry-run"), 0);
    // `latest` chooses that backup until the log has passed it.
    let now = shop.txn.timestamp().await.unwrap().0;
    wait_until("the log", async || intervals(&cluster, &[&url], "window")[0].1 >= now).await;
    let latest = format!("restore --from {url} --to-time latest --yes");
    must_say(&cluster, &latest, 2, "would leave out the later changes");
    let summary = must_say(
        &cluster,
        &format!("{latest} --keyspace shop"),
        0,
        "DELETE all keys of keyspace 1024 (shop)",
    );
    assert_eq!(summary["range"], "all keys of keyspace 1024");
    shop.must_both_be(&[("key", "new")]).await;
    ctl(&cluster, &format!("backup prune {url} --keep 1ms --yes"), 0);
    ctl(&cluster, &format!("backup verify {url}/whole"), 0);
}

/// Backs up the keyspace `shop` with its snapshot at `ts`, by resuming a backup that seems to have started then. It has the
/// present raw keys.
async fn back_up_at(cluster: &Cluster, url: &str, ts: Ts) {
    use backup::directory::Directory;
    use backup::summary::{MANIFEST, STARTED};
    use proto::ferrite_backup::{BackupCheckpoint, Family, Manifest};

    let directory = Directory::open(backup::Location::parse(url).unwrap()).unwrap();
    ctl(cluster, &format!("backup create --to {url} --keyspace shop"), 0);
    let mut model: Manifest = directory.read_message(MANIFEST).await.unwrap().0;
    let mut pieces = std::mem::take(&mut model.pieces);
    pieces.retain(|piece| backup::span::of(piece).family() != Family::Txn);
    let name = format!("{}_{}_0.checkpoint", model.id, model.snapshot_ts);
    directory.create_message(&name, &BackupCheckpoint { pieces }).await.unwrap();
    let started = Manifest {
        snapshot_ts: ts.0,
        snapshot_time_ms: ts.physical_ms(),
        finished_ts: 0,
        ..model
    };
    directory.discard(MANIFEST).await;
    directory.create_message(STARTED, &started).await.unwrap();
    ctl(cluster, &format!("backup create --to {url} --keyspace shop"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_restore_counts_what_clients_can_read_and_revives_on_request() {
    let (cluster, backups) = (Cluster::one(&["--api-version", "v2"]), Backups::new());
    let shop = create(&cluster, "shop").await;
    let (ttl, url) = (Duration::from_secs(2), backups.at("carts"));
    let batch = vec![
        Mutation::put("cart", "old").with_ttl(ttl),
        Mutation::put("cart-gone", "old").with_ttl(std::time::UNIX_EPOCH + Duration::from_secs(1)),
        Mutation::put("z", ""),
    ];
    let client::Applied::Committed { commit_ts, .. } = shop.txn.try_apply(Vec::new(), batch).await.unwrap() else {
        panic!("the batch has no checks");
    };
    shop.raw.put_with_ttl("cart", "old", ttl).await.unwrap();
    // Both carts are live at this snapshot, however long the backup takes.
    back_up_at(&cluster, &url, commit_ts).await;
    shop.commit(&[("z", None)]).await;
    wait_until("the expiry", async || {
        shop.raw_pairs().await.is_empty() && shop.txn_pairs().await.is_empty()
    })
    .await;
    shop.put_both("cart-new", "live").await;
    let plan = must_say(
        &cluster,
        &format!("restore --from {url} --dry-run"),
        0,
        "selected pairs have expired",
    );
    assert_eq!(plan["selected_pairs"], 1);
    let carts = format!("restore --from {url} --prefix cart --yes");
    must_say(&cluster, &carts, 2, "--skip expiry");
    shop.must_both_be(&[("cart-new", "live")]).await;
    assert_eq!(ctl(&cluster, &format!("{carts} --skip expiry"), 0).0["verified_pairs"], 2);
    shop.must_both_be(&[("cart", "old")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_backup_offers_nothing_of_a_keyspace_that_was_removed_meanwhile() {
    let (cluster, backups) = (Cluster::one(&["--api-version", "v2"]), Backups::new());
    let (url, shop) = (backups.at("all"), create(&cluster, "shop").await);
    shop.put_both("key", "value").await;
    create(&cluster, "other").await.put_both("key", "value").await;
    ctl(&cluster, &format!("backup create --to {url}"), 0);
    // This is what an interrupted backup leaves if its checkpoints are lost.
    std::fs::rename(format!("{url}/MANIFEST"), format!("{url}/STARTED")).unwrap();
    ctl(&cluster, "keyspace disable shop", 0);
    ctl(&cluster, "keyspace remove shop --yes --erase-now", 0);
    let summary = must_say(
        &cluster,
        &format!("backup create --to {url}"),
        1,
        "`shop` was removed during the backup",
    );
    assert_eq!(summary["incomplete_keyspaces"], serde_json::json!(["shop"]));
    assert_eq!(summary["keyspaces"], serde_json::json!(["DEFAULT", "other"]));
    must_say(
        &cluster,
        &format!("restore --from {url} --keyspace shop --into-keyspace 9"),
        2,
        "was removed at",
    );
    let whole = format!("restore --from {url} --dry-run");
    must_say(&cluster, &whole, 2, "because it was removed meanwhile");
    assert_eq!(ctl(&cluster, &format!("{whole} --allow gaps"), 0).0["selected_pairs"], 2);
}

#[test]
#[ignore = "slow: a backup scenario on real clusters"]
fn a_stopped_node_does_not_fail_a_change_of_state() {
    let mut cluster = Cluster::start(&[test_cluster::Part::Pd, test_cluster::Part::Store], &["--api-version", "v2"]);
    ctl(&cluster, "keyspace create shop", 0);
    cluster.nodes[1].kill();
    for action in ["disable", "enable", "disable", "remove --yes"] {
        must_say(&cluster, &format!("keyspace {action} shop"), 0, "has not confirmed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_whole_cluster_switches_over_and_fails_back() {
    let [east, west] = [(); 2].map(|()| Cluster::one_short(&["--api-version", "v2"]));
    let [from_east, from_west] = [&east, &west].map(|cluster| format!("--from {}", cluster.endpoints().join(",")));
    create(&east, "closed").await.put_both("key", "kept").await;
    ctl(&east, "keyspace disable closed", 0);
    let mut follower = follow_source(&west, &east, &[]);
    let is_following = async |cluster: &Cluster| {
        column(cluster, &["job"], "phase")
            .iter()
            .filter(|phase| *phase == "follow")
            .count()
            == 2
    };
    wait_until("the standby", async || is_following(&west).await).await;
    let late = create(&east, "late").await;
    late.put_both("key", "last").await;
    let kinds = column(&west, &["job"], "data");
    assert!(kinds == ["txn", "raw"] || kinds == ["raw", "txn"], "{kinds:?}");
    assert_eq!(column(&west, &["standby"], "role"), ["standby"; 2]);
    must_say(&west, &format!("standby follow {from_east} --prefix a"), 2, "--txn or --raw");
    ctl(&west, &format!("standby switch-over {from_east} --yes"), 0);
    let repetition = format!("standby switch-over {from_east} --yes");
    must_say(&west, &repetition, 0, "already switched over");
    assert_eq!(column(&west, &["standby"], "role"), ["primary"]);
    assert_eq!(column(&east, &["standby"], "role"), ["fenced"; 2]);
    assert!(follower.0.wait().unwrap().success());
    must_say(&east, "put --keyspace late key stray", 2, "a switchover has fenced");
    must_say(&east, "keyspace disable late", 2, "is fenced after a switchover");
    let moved = Clients::of_keyspace(&west, "late").await;
    moved.must_both_be(&[("key", "last")]).await;
    must_say(&west, "get --keyspace closed key", 2, "is disabled");
    assert_eq!(ctl(&west, &format!("standby compare {from_east}"), 0).0["target_pairs"], 2);

    // The old primary has nothing to lose, so it follows without --yes.
    let follower = follow_source(&east, &west, &[]);
    wait_until("the reversed standby", async || is_following(&east).await).await;
    for line in [
        "grants remove app",
        "keyspace create stray",
        "keyspace enable closed",
        "put --keyspace late key stray",
        "standby promote --yes",
    ] {
        must_say(&east, line, 2, &format!(" at {}", west.endpoints()[0]));
    }
    ctl(&east, "keyspace enable closed --ignore-role", 0);
    must_say(&west, &repetition, 0, "already switched over");
    assert_eq!(stop(follower), Some(0));
    moved.put_both("lost", "1").await;
    moved.commit(&[("key", Some("lost"))]).await;
    must_say(
        &east,
        &format!("standby switch-over {from_west} --yes --wait 1ms"),
        2,
        "nothing was changed",
    );
    ctl(&east, "standby promote --yes --force", 0);
    // Both clusters accept writes now, so no switchover is in effect.
    must_say(&west, &repetition, 1, "no standby");
    must_say(&east, &format!("standby switch-over {from_west} --yes"), 1, "no standby");
    // The promotion bars only the old primary from a single keyspace. Another source gets the usual question.
    for (source, expected) in [(&from_west, "were promoted"), (&from_east, "deletes 1 ")] {
        let line = format!("standby follow {source} --from-keyspace 0 --keyspace late --txn --allow-empty");
        must_say(&east, &line, 2, expected);
    }
    let failback = format!("standby follow {from_east}");
    must_say(
        &west,
        &failback,
        2,
        "deletes 2 keys that only the target has, and overwrites 1 ",
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_disabled_keyspace_is_restored_as_disabled() {
    let ([old, new], backups) = ([(); 2].map(|()| Cluster::one(&["--api-version", "v2"])), Backups::new());
    create(&old, "shop").await.put_both("key", "kept").await;
    ctl(&old, "keyspace disable shop", 0);
    ctl(&old, &format!("backup create --to {}", backups.at("all")), 0);
    must_say(&new, &format!("restore --from {}", backups.at("all")), 0, "was disabled");
    assert_eq!(column(&new, &["keyspace"], "state"), ["enabled", "disabled"]);
    ctl(&new, "keyspace enable shop", 0);
    Clients::of_keyspace(&new, "shop")
        .await
        .must_both_be(&[("key", "kept")])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_keyspace_is_removed_only_after_its_unfinished_restore_is_given_up() {
    let (cluster, backups) = (Cluster::one_short(&["--api-version", "v2"]), Backups::new());
    ctl(&cluster, "keyspace create trial", 0);
    let trial = Clients::of_keyspace(&cluster, "trial").await;
    trial.put_both("a/1", "old").await;
    ctl(&cluster, &format!("backup create --to {}", backups.at("before")), 0);
    let connections = Connections::new(trial.txn.pd());
    let spans = backup::span::of_keyspace(trial.txn.pd().keyspace_id("trial").await.unwrap());
    let job = Job::new(Work::restore(Ts(1)), String::new(), spans.to_vec());
    let interrupted = Lease::hold(&connections, job, async |lease| {
        lease.begin().await?;
        close_as(Holder::Restore, &cluster, &spans).await;
        Err::<(), _>(backup::Error::LeaseLost)
    });
    interrupted.await.unwrap_err();
    let id = lease::list(&connections).await.unwrap().unfinished.remove(0).id;
    let narrower = format!("restore --from {} --keyspace trial --prefix a/ --yes", backups.at("before"));
    ctl(&cluster, &narrower, 0);

    ctl(&cluster, "keyspace disable trial", 0);
    must_say(&cluster, "keyspace remove trial --yes", 2, &format!("job remove {id}"));
    ctl(&cluster, &format!("job remove {id} --yes"), 0);
    ctl(&cluster, "keyspace remove trial --yes --erase-now", 0);
    ctl(
        &cluster,
        &format!("backup create --allow-empty --to {}", backups.at("after")),
        0,
    );
}
