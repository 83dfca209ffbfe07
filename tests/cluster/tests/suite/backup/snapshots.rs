//! The snapshot of a backup: after a break in history, and on a standby.

use recovery::breaks::Holder;

use super::follower::{STANDBY, follow_source, forget, must_catch_up, must_stop};
use super::restore_checks::{close_as, spans};
use super::s3::{Fault, REGIONS, S3, SECRET, loaded_cluster};
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_backup_starts_over_if_its_snapshot_is_broken() {
    let Some(s3) = S3::start().await else { return };
    let (cluster, url) = (loaded_cluster().await, s3.url(SECRET));
    let (clients, create) = (Clients::of(&cluster).await, ["backup", "create", "--to", &url]);
    // The raw keys come first, and have a checkpoint of their own.
    s3.fail_data_requests_after(REGIONS + 1, Fault::Hold);
    let backup = Background::ctl(&cluster, &create);
    let is_saved = async || files(s3.root.at("bucket/one"), ".checkpoint").len() > 1;
    wait_until("a checkpoint", is_saved).await;
    drop(backup);
    s3.set_policy(|_| None);

    let before = clients.now().await;
    assert_eq!(clients.destroy_range("0", b"0", b"z").await, "");
    let summary = must_succeed(&cluster, &create);
    assert!(
        snapshot_ts(&summary) > before && summary["resumed_files"].is_null(),
        "{summary}"
    );
    assert_eq!(summary["pairs"], REGIONS, "only the raw pairs are left");
    assert!(files(s3.root.at("bucket/one"), ".checkpoint").is_empty());
    let now = clients.now().await;
    assert_eq!(clients.txn.gc(now).await.unwrap(), now, "no barrier is left");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_backup_reads_each_standby_at_its_recovery_point() {
    let (source, target, backups) = (Cluster::one(&[]), Cluster::one(&[]), Backups::new());
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    let [all, one, next] = ["all", "one", "next"].map(|name| backups.at(name));
    let follow = async |prefix: &str, value: &str| {
        primary.commit(&[(prefix, Some(value))]).await;
        let follower = follow_source(&target, &source, &["--txn", "--prefix", prefix]);
        must_catch_up(STANDBY, &standby, &primary).await;
        must_stop(follower);
    };
    // This leaves what a follower does that is killed in the middle of a transaction.
    let tear = async |prefix: &str| {
        let (_, follower) = close_as(Holder::Standby, &target, &spans(prefix)[..1]).await;
        follower.commit(&[(prefix, Some("half"))]).await;
    };
    let restored = async |url: &str| {
        must_succeed(&source, &["restore", "--from", url, "--into-prefix", "x/", "--yes"]);
        let mut found = primary.txn_pairs().await;
        found.retain(|(key, _)| key.starts_with(b"x/"));
        found
    };
    for prefix in ["a", "b"] {
        follow(prefix, "whole").await;
        tear(prefix).await;
    }
    standby.commit(&[("own", Some("1"))]).await;

    let said = String::from_utf8(run(&target, &["backup", "create", "--to", &all], 0).stderr).unwrap();
    assert_eq!(said.matches("the recovery point of the standby").count(), 2, "{said}");
    let expected = [("x/a", "whole"), ("x/b", "whole"), ("x/own", "1")];
    assert_eq!(restored(&all).await, pairs(&expected));

    must_succeed(&target, &["backup", "create", "--to", &one, "--prefix", "a"]);
    let increment = ["backup", "create", "--to", &next, "--base", &all];
    must_fail(&target, &increment, 2, "no newer recovery point");
    for prefix in ["a", "b"] {
        follow(prefix, "later").await;
    }
    must_succeed(&target, &increment);
    assert_eq!(
        restored(&next).await,
        pairs(&[("x/a", "later"), ("x/b", "later"), ("x/own", "1")])
    );
    assert_eq!(restored(&one).await[0], pairs(&expected)[0]);

    for _ in 0..2 {
        forget(&target, STANDBY);
    }
    standby.commit(&[("a", Some("unfenced")), ("b", Some("unfenced"))]).await;
}
