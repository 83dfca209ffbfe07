//! Watches under grants, and under the states of keyspaces.

use client::{Api, Hint, TxnClient, TxnOptions, Watch, WatchError, WatchOptions};
use futures::StreamExt;
use proto::cdcpb::Follower;
use proto::kvrpcpb::{ApiVersion, PrewriteRequest};
use test_cluster::{Part, TIMEOUT};

use super::locks::{LONG_TTL_MS, Steps};
use super::{NAMES, OPEN, Secure, keyspace};

/// Writes `key`, and waits until `watch` delivers it.
async fn must_deliver(client: &TxnClient, key: &'static str, watch: &mut Watch) {
    let written = client.write(vec![(key.into(), Some("v".into()))], TxnOptions::default());
    written.await.expect("write");
    must_arrive(key, watch).await;
}

async fn must_arrive(key: &'static str, watch: &mut Watch) {
    let delivered = async {
        loop {
            let batch = watch.next().await.expect("a batch").expect("the watch continues");
            if batch.changes.iter().any(|change| change.key == key) {
                break;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, delivered).await.expect("the change arrives");
}

async fn must_end(mut watch: Watch, reason: &str) {
    let ended = async {
        loop {
            if let Err(error) = watch.next().await.expect("an error ends the watch") {
                break error;
            }
        }
    };
    assert_refused(tokio::time::timeout(TIMEOUT, ended).await.expect(reason), reason);
}

#[track_caller]
fn assert_refused(error: WatchError, reason: &str) {
    assert!(
        error.hint() == Hint::Refused && error.to_string().contains(reason),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_denial_ends_only_the_watch_that_it_concerns() {
    let secure = Secure::start(&[Part::Both], "v1", |_| NAMES.to_owned());
    secure.admin("grants add a write --prefix a/ --prefix c/");
    let client = secure.txn("a", Api::V1).await;
    let mut kept = client.watch("a/".."a0", WatchOptions::default()).await.expect("watch");
    let revoked = client.watch("c/".."c0", WatchOptions::default()).await.expect("watch");
    let denied = client.watch("a/".."b0", WatchOptions::default()).await;
    assert_refused(denied.expect_err("a denial"), "permission denied");
    must_deliver(&client, "a/1", &mut kept).await;

    secure.admin("grants remove a --prefix c/");
    must_end(revoked, "permission denied").await;
    must_deliver(&client, "a/2", &mut kept).await;
}

/// The keyspaces share a region, and therefore a resolved timestamp.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn the_locks_of_a_deleted_keyspace_do_not_stall_other_watches() {
    let secure = Secure::start(&[Part::Both], "v2", |_| OPEN.to_owned());
    secure.admin("keyspace create shop");
    secure.admin("keyspace create other");
    let (shop, other) = (secure.txn("a", keyspace(1024)).await, secure.txn("b", keyspace(1025)).await);
    let ended = shop.watch(.., WatchOptions::default()).await.expect("watch");
    let mut kept = other.watch(.., WatchOptions::default()).await.expect("watch");
    let all_keyspaces = WatchOptions {
        all_keyspaces: true,
        // The deletion of the keyspace comes while the lock holds this watch back.
        skip_erased: true,
        ..WatchOptions::default()
    };
    let mut of_all = other.watch(.., all_keyspaces).await.expect("watch");
    let start_ts = shop.timestamp().await.expect("a timestamp");
    let mut steps = Steps::of(&secure, "a", ApiVersion::V2).await;
    // Without a `min_commit_ts`, the transaction cannot be pushed.
    let adjust = |request: &mut PrewriteRequest| (request.lock_ttl, request.min_commit_ts) = (LONG_TTL_MS, 0);
    steps.prewrite_with(&["x\0\x04\0locked"], start_ts, adjust).await;

    secure.admin("keyspace disable shop");
    must_end(ended, "keyspace `shop` is disabled").await;
    secure.admin("keyspace remove shop --yes --erase-now");
    must_deliver(&other, "k", &mut kept).await;
    must_arrive("x\0\x04\x01k", &mut of_all).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn only_the_continuous_backup_of_an_admin_watches_a_disabled_keyspace() {
    let secure = Secure::start(&[Part::Both], "v2", |_| OPEN.to_owned());
    secure.admin("keyspace create shop");
    let (admin, other) = (secure.txn("ops", keyspace(1024)).await, secure.txn("a", keyspace(1024)).await);
    let ended = admin.watch(.., WatchOptions::default()).await.expect("watch");
    secure.admin("keyspace disable shop");
    must_end(ended, "keyspace `shop` is disabled").await;
    for (client, follower, name, is_served) in [
        (&admin, Follower::Backup, "", true),
        (&admin, Follower::None, "backup follow", false),
        (&admin, Follower::None, "", false),
        (&admin, Follower::Standby, "standby", false),
        (&other, Follower::Backup, "backup follow", false),
    ] {
        client.watch_as(follower);
        let options = WatchOptions {
            name: name.to_owned(),
            ..WatchOptions::default()
        };
        let watch = client.watch(.., options).await;
        assert_eq!(watch.is_ok(), is_served, "{follower:?} {name:?}: {watch:?}");
        if let Err(error) = watch {
            assert_refused(error, "keyspace `shop` is disabled");
        }
    }
}
