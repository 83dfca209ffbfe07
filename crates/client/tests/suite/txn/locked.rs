//! Reads and constraints on locked keys.

use super::*;

#[tokio::test(crate = "crate::virtual_time")]
async fn a_scan_gives_the_latest_of_keys_that_are_locked() {
    let (_fake, client) = start_v1().await;
    let before = [("a", "1"), ("b", "1"), ("h", "1"), ("q", "1")];
    must_write(&client, TxnOptions::default(), &before).await;
    let mut txn = client.begin(TxnOptions::pessimistic());
    txn.start_ts().await.expect("begins");
    let changes = [("a", None), ("b", Some("2")), ("c", Some("2")), ("h", Some("2"))];
    let changes = changes.map(|(key, value)| (Bytes::from(key), value.map(Bytes::from)));
    client.write(changes.into(), TxnOptions::default()).await.expect("write");
    txn.lock_keys(["a", "b", "c", "q"]).await.expect("lock");
    txn.put("q", "own").await.expect("put");

    let scan = async |reverse, limit| {
        let options = ScanOptions {
            reverse,
            limit,
            keys_only: false,
        };
        txn.scan(.., options).try_collect::<Vec<_>>().await.expect("scan")
    };
    let mut seen = pairs(&[("b", "2"), ("c", "2"), ("h", "1"), ("q", "own")]);
    assert_eq!(scan(false, 9).await, seen);
    assert_eq!(scan(false, 3).await, seen[..3]);
    seen.reverse();
    assert_eq!(scan(true, 9).await, seen);
    assert!(txn.exists("c").await.expect("get") && !txn.exists("a").await.expect("get"));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_key_that_was_inserted_and_deleted_stays_locked_and_must_be_absent() {
    let (fake, client) = start_v1().await;
    must_write(&client, TxnOptions::default(), &[("there", "1")]).await;
    let commit = async |key: &'static str| {
        let mut txn = client.begin(TxnOptions::two_phase());
        txn.lock_keys([key]).await.expect("lock");
        txn.insert(key, "v").await.expect("is checked at commit");
        txn.delete(key).await.expect("delete");
        txn.commit().await
    };
    let there = commit("there").await;
    assert!(
        matches!(&there, Err(Error::AlreadyExists { key }) if key == "there"),
        "{there:?}"
    );
    commit("absent").await.expect("commit");
    let (committed, _) = fake
        .mvcc()
        .commits
        .last()
        .cloned()
        .expect("a lock is committed, a check is not");
    assert_eq!(committed, ["absent"]);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_snapshot_that_has_passed_many_transactions_passes_an_older_one() {
    let (fake, client) = start_with_short_deadline().await;
    let mut living = Vec::new();
    for number in 0..300 {
        let key: &'static str = format!("k{number:03}").leak();
        leave_locks(&fake, &[key], 60_000, false);
        living.push(key);
    }
    let snapshot = client.snapshot(now(&client).await);
    for key in living.into_iter().rev() {
        assert_eq!(snapshot.get(key).await.expect("get"), None);
    }
}

/// The pessimistic transaction never yields, so each would wait for the other until a lock expires.
#[tokio::test(crate = "crate::virtual_time")]
async fn an_optimistic_commit_yields_to_a_younger_pessimistic_transaction() {
    let (fake, client) = start_v1().await;
    let client = client.with_deadline(Duration::from_secs(60));
    let mut optimistic = client.begin(TxnOptions::default());
    optimistic.start_ts().await.expect("begins");
    optimistic.batch_put([("a", "1"), ("h", "1")]).await.expect("put");
    let mut pessimistic = client.begin(TxnOptions::pessimistic());
    pessimistic.put("h", "2").await.expect("lock");
    let rival = async {
        // The prewrite of "a" has succeeded when the commit asks for the status of the lock on "h".
        while client
            .metrics()
            .command("kv_check_txn_status")
            .is_none_or(|command| command.total() == 0)
        {
            tokio::task::yield_now().await;
        }
        pessimistic.put("a", "2").await.expect("lock");
        pessimistic.commit().await.expect("commit");
    };
    let (outcome, ()) = tokio::join!(optimistic.commit(), rival);
    assert!(matches!(outcome, Err(Error::Aborted { .. })), "{outcome:?}");
    assert!(outcome.is_err_and(|error| error.is_conflict()));
    client.settled().await;
    assert!(fake.mvcc().locks().is_empty());
}
