//! Batched secondary commits.

use super::*;

/// TiKV would scan the whole region for each such request.
#[tokio::test(crate = "crate::virtual_time")]
async fn secondary_commits_are_batched_only_on_ferrite() {
    const COUNT: u64 = 40;
    for is_tikv in [false, true] {
        let (fake, client) = start_as(is_tikv, ClientOptions::default()).await;
        let write = |number| {
            let changes = ["a", "h"].map(|first| (format!("{first}{number}").into(), Some("1".into())));
            client.write(changes.into(), TxnOptions::default())
        };
        let commits = futures::future::try_join_all((0..COUNT).map(write)).await.expect("write");
        client.settled().await;
        assert!(fake.mvcc().locks().is_empty());
        let metrics = client.metrics();
        let sent = |name| metrics.command(name).map_or(0, |command| command.total());
        if is_tikv {
            assert_eq!((sent("kv_commit"), sent("kv_resolve_lock")), (2 * COUNT, 0))
        } else {
            assert!(sent("kv_commit") == 0 && sent("kv_resolve_lock") < COUNT, "{metrics:?}")
        }
        for (number, commit_ts) in commits.into_iter().flatten().enumerate() {
            for (ts, is_there) in [(Ts(commit_ts.0 - 1), false), (commit_ts, true)] {
                let found = client.snapshot(ts).get(format!("h{number}")).await.expect("get");
                assert_eq!(found.is_some(), is_there);
            }
        }
    }
}

/// The primary lock of an async commit does not show that it is committed, so the client would wait for it.
#[tokio::test(crate = "crate::virtual_time")]
async fn a_client_knows_the_outcome_of_its_own_large_commit() {
    let (_fake, client) = start_v1().await;
    let mut txn = client.begin(TxnOptions::default());
    let pairs = (0..40).map(|number| (format!("{}{number}", ["a", "h"][number % 2]), "1"));
    txn.batch_put(pairs).await.expect("put");
    let lock = proto::kvrpcpb::LockInfo {
        key: "h1".into(),
        primary_lock: "a0".into(),
        lock_version: txn.start_ts().await.expect("has a timestamp").0,
        use_async_commit: true,
        ..Default::default()
    };
    txn.commit().await.expect("commit");
    client.resolve_locks_for_read(vec![lock], Ts::MAX).await.expect("resolve");
    let metrics = client.metrics();
    assert_eq!(metrics.command("kv_check_txn_status").map_or(0, |command| command.total()), 0);
}
