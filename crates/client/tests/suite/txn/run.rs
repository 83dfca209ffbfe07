//! `run` commits its function at most once, `outcome` settles an unknown commit, and `delete_range` is part of a transaction.

use client::{CommitToken, Outcome, RunOptions, RunStep, Transaction};

use super::*;

/// A hung store would block every later request of a batch stream.
async fn start_unary() -> (Arc<Fake>, TxnClient) {
    start(ClientOptions {
        deadline: Duration::from_secs(2),
        batch_commands: false,
        ..Default::default()
    })
    .await
}

/// Increments a counter that is stored as the length of its value.
async fn increment(txn: &mut Transaction, key: &'static str) -> Result<usize, Error> {
    let count = txn.get(key).await?.map_or(0, |value| value.len()) + 1;
    txn.put(key, vec![0; count]).await?;
    Ok(count)
}

/// Lets the hung store respond to later requests, once it has executed a prewrite of `h`.
async fn recover_after_prewrite(fake: &Fake) {
    let is_prewritten = || {
        let mvcc = fake.mvcc();
        !mvcc.locks().is_empty() || !mvcc.records(b"h").is_empty()
    };
    while !is_prewritten() {
        base::runtime::sleep(Duration::from_millis(5)).await;
    }
    fake.hung_store.store(0, Ordering::SeqCst);
}

/// Increments `h` with `run`, and loses the response to the first prewrite. Returns the result and the number of attempts.
async fn run_with_lost_response(fake: &Fake, client: &TxnClient, txn: TxnOptions) -> (Result<usize, Error>, u32) {
    let mut attempts = 0;
    let options = RunOptions {
        txn,
        ..Default::default()
    };
    let run = client.run_with(options, async |txn| {
        let count = increment(txn, "h").await?;
        attempts += 1;
        if attempts == 1 {
            fake.hung_store.store(2, Ordering::SeqCst);
        }
        Ok::<_, Error>(count)
    });
    let (result, ()) = tokio::join!(run, recover_after_prewrite(fake));
    (result.map(|(count, _)| count), attempts)
}

#[tokio::test(crate = "crate::virtual_time")]
async fn run_retries_conflicts_and_then_locks_in_advance() {
    let (fake, client) = start_v1().await;
    let mut conflicts = 0;
    let run = client.run(async |txn| {
        let is_locked = fake.mvcc().locks().iter().any(|(key, _)| key == "h");
        let count = increment(txn, "h").await?;
        if !is_locked {
            conflicts += 1;
            let mut other = client.begin(TxnOptions::default());
            increment(&mut other, "h").await?;
            other.commit().await?;
        }
        Ok::<_, Error>(count)
    });
    let count = run.await.expect("the attempt with a lock has no conflict");
    assert_eq!((conflicts, count), (3, 4));
    assert_eq!(must_get(&client, "h").await.map(|value| value.len()), Some(4));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_key_that_is_not_locked_in_advance_still_conflicts() {
    let (_fake, client) = start_v1().await;
    let mut run = client.start_run(RunOptions {
        lock_after: 1,
        ..Default::default()
    });
    for key in ["h", "a"] {
        let mut txn = run.begin().await.expect("begin");
        txn.get(key).await.expect("get");
        must_write(&client, TxnOptions::default(), &[(key, "theirs")]).await;
        txn.put(key, "mine").await.expect("put");
        assert_eq!(run.commit(txn).await.expect("a conflict"), RunStep::Retry);
    }
    assert_eq!(must_get(&client, "a").await, Some("theirs".into()));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn an_error_of_the_function_rolls_back_and_is_not_retried() {
    let (fake, client) = start_v1().await;
    let options = RunOptions {
        txn: TxnOptions::pessimistic(),
        ..Default::default()
    };
    let mut attempts = 0;
    let run = client.run_with(options, async |txn| {
        attempts += 1;
        txn.put("a", "v").await?;
        Err::<(), Box<dyn std::error::Error>>("out of stock".into())
    });
    assert_eq!(run.await.expect_err("it fails").to_string(), "out of stock");
    assert_eq!(attempts, 1);
    assert!(fake.mvcc().locks().is_empty());
}

#[tokio::test(crate = "crate::virtual_time")]
async fn run_repeats_the_function_after_a_timeout_until_its_deadline() {
    let (fake, client) = start_unary().await;
    fake.busy.store(2, Ordering::SeqCst);
    let short = RunOptions {
        deadline: Duration::from_millis(100),
        ..Default::default()
    };
    let timed_out = client.run_with(short, async |txn| increment(txn, "h").await).await;
    assert_eq!(timed_out.expect_err("the store is busy").hint(), Hint::Retry);
    let run = client.run(async |txn| {
        let count = increment(txn, "h").await;
        fake.busy.store(0, Ordering::SeqCst);
        count
    });
    assert_eq!(run.await.expect("the second attempt commits"), 1);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn run_works_in_a_spawned_task() {
    let (_fake, client) = start_v1().await;
    let (key, other) = (String::from("a"), client.clone());
    let task = tokio::spawn(async move { other.run(async move |txn| txn.put(key.clone(), "v").await).await });
    task.await.expect("no panic").expect("run");
    assert_eq!(must_get(&client, "a").await, Some("v".into()));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_run_starts_no_attempt_beside_one_that_may_commit() {
    let (_fake, client) = start_v1().await;
    let mut run = client.start_run(RunOptions::default());
    let txn = run.begin().await.expect("begin");
    assert!(run.begin().await.is_err());
    assert_eq!(run.commit(txn).await.expect("commit"), RunStep::Committed(None));
    assert!(run.begin().await.is_err());
}

#[tokio::test(crate = "crate::virtual_time")]
async fn run_does_not_repeat_a_commit_whose_response_was_lost() {
    let check = async |one_phase| {
        let (fake, client) = start_unary().await;
        let options = TxnOptions {
            one_phase,
            ..TxnOptions::default()
        };
        let (result, attempts) = run_with_lost_response(&fake, &client, options).await;
        assert_eq!((result.expect("it is settled"), attempts), (1, 1));
        client.settled().await;
        assert!(fake.mvcc().locks().is_empty());
    };
    tokio::join!(check(true), check(false));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn run_rolls_an_unknown_commit_back_before_it_retries() {
    let (fake, client) = start_unary().await;
    fake.mvcc().falls_back = true;
    let (result, attempts) = run_with_lost_response(&fake, &client, TxnOptions::default()).await;
    assert_eq!((result.expect("the second attempt commits"), attempts), (1, 2));
    let records = fake.mvcc().records(b"h");
    assert!(
        matches!(records[..], [(_, Record::Put(..)), (_, Record::Rollback)]),
        "{records:?}"
    );
}

#[tokio::test(crate = "crate::virtual_time")]
async fn run_stops_below_the_safe_point_and_across_a_break() {
    let check = async |has_break: bool| {
        let (fake, client) = start_unary().await;
        fake.mvcc().falls_back = true;
        fake.mvcc().has_break = has_break;
        fake.safe_point.store(if has_break { 0 } else { u64::MAX }, Ordering::SeqCst);
        let (result, attempts) = run_with_lost_response(&fake, &client, TxnOptions::default()).await;
        let error = result.expect_err("the outcome is too old");
        assert_eq!((error.hint(), attempts), (Hint::Undetermined, 1), "{error:?}");
        let outcome = client.outcome(error.token().expect("a token")).await;
        assert_eq!(outcome.expect("outcome"), Outcome::TooOld);
    };
    tokio::join!(check(true), check(false));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn another_client_settles_an_async_commit_by_its_secondaries() {
    let (fake, client) = start_unary().await;
    fake.hung_store.store(2, Ordering::SeqCst);
    let mut txn = client.begin(TxnOptions::default());
    txn.batch_put([("a", "1"), ("h", "1")]).await.expect("put");
    let error = txn.commit().await.expect_err("a store is mute");
    let token: CommitToken = error.token().expect("a token").to_string().parse().expect("well-formed");
    fake.hung_store.store(0, Ordering::SeqCst);

    let other = TxnClient::connect(&[fake.endpoint()], ClientOptions::default())
        .await
        .expect("connect");
    let outcome = other.outcome(&token).await.expect("outcome");
    other.settled().await;
    assert_eq!(outcome, Outcome::Committed(Ts(fake.mvcc().records(b"h")[0].0)));
    assert_eq!(other.outcome(&token).await.expect("outcome"), outcome);

    let (_, in_keyspace) = start(setups()[2].clone()).await;
    let error = in_keyspace.outcome(&token).await.expect_err("its key is in no keyspace");
    assert_eq!(error.hint(), Hint::Refused);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_reader_does_not_wait_for_the_outcome_of_a_transaction_without_a_record() {
    let (fake, client) = start_v1().await;
    let (cluster_id, start_ts) = (client.pd().cluster_id(), client.timestamp().await.expect("a timestamp").0);
    let fields: [&[u8]; 3] = [&cluster_id.to_be_bytes(), &start_ts.to_be_bytes(), b"a"];
    let digest = ring::digest::digest(&ring::digest::SHA256, &fields.concat());
    let checksum = u32::from_be_bytes(std::array::from_fn(|at| digest.as_ref()[at]));
    let token = format!("t1-{cluster_id}-{start_ts}-61-{checksum:08x}");
    let token: CommitToken = token.parse().expect("well-formed");

    fake.mvcc().is_reader = true;
    let error = client.outcome(&token).await.expect_err("it may still commit");
    assert!(
        error.hint() == Hint::Refused && error.to_string().contains("write grant"),
        "{error:?}"
    );
    fake.safe_point.store(u64::MAX, Ordering::SeqCst);
    assert_eq!(client.outcome(&token).await.expect("outcome"), Outcome::TooOld);

    fake.safe_point.store(0, Ordering::SeqCst);
    for is_reader in [false, true] {
        fake.mvcc().is_reader = is_reader;
        assert_eq!(client.outcome(&token).await.expect("outcome"), Outcome::RolledBack);
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn delete_range_is_atomic_and_keeps_history() {
    for (setup, options) in setups()
        .into_iter()
        .zip([TxnOptions::default(), TxnOptions::pessimistic(), TxnOptions::default()])
    {
        let (_fake, client) = start(setup).await;
        let old = [("a", "1"), ("b", "1"), ("h", "1"), ("q", "1"), ("z", "1")];
        let before = must_write(&client, TxnOptions::default(), &old).await;
        let mut txn = client.begin(options);
        txn.put("c", "own").await.expect("put");
        assert_eq!(txn.delete_range("b".."z").await.expect("delete"), 4);
        txn.put("h", "later").await.expect("put");
        let after = txn.commit().await.expect("commit").expect("something was written");
        for (ts, expected) in [(before, &old[..]), (after, &[("a", "1"), ("h", "later"), ("z", "1")][..])] {
            let scan = client.snapshot(ts).scan("a".., ScanOptions::default());
            assert_eq!(scan.try_collect::<Vec<Pair>>().await.expect("scan"), pairs(expected));
        }
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn commit_fails_after_a_range_deletion_was_dropped() {
    let (_fake, client) = start_v1().await;
    let mut txn = client.begin(TxnOptions::default());
    drop(txn.delete_range("a".."z"));
    assert!(matches!(txn.commit().await, Err(Error::Aborted { .. })));
}
