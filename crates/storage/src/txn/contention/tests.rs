//! The tests poll requests themselves, and no wait times out unless they shorten it.

use std::task::Poll;

use base::Ts;
use futures::poll;
use txn::Output;
use txn::command::Prewrite;
use txn::mvcc::ReadOptions;

use super::*;
use crate::txn::fixture::{Store, commit, put};
use crate::txn::tests::call;
use crate::txn::{Error, Result};

const FOREVER: Duration = Duration::from_secs(3600);
const MOMENT: Duration = Duration::from_millis(5);

fn patient() -> Config {
    Config {
        commit_wait_max: FOREVER,
        conflict_delay_max: FOREVER,
        conflict_pause: FOREVER,
        ..Config::default()
    }
}

async fn run(store: &Store, command: Command) -> Result<Output> {
    store.txn.run(&call(FOREVER), command).await
}

async fn prewrite(store: &Store, key: &'static str, start_ts: u64) -> Result<Output> {
    run(store, Command::Prewrite(put(key, "new", Ts(start_ts)))).await
}

async fn get(store: &Store, ts: u64) -> Result<Option<bytes::Bytes>> {
    let found = store
        .txn
        .get(&call(FOREVER), "k".into(), ReadOptions::snapshot(Ts(ts)))
        .await?;
    Ok(found.map(|found| found.value))
}

/// Returns a store in which the transaction 10 has prewritten `k`.
async fn locked(config: Config) -> Store {
    let store = Store::start(config).await;
    prewrite(&store, "k", 10).await.unwrap();
    store
}

/// Returns a store in which `k` was committed at 50.
async fn committed(config: Config) -> Store {
    let store = locked(config).await;
    run(&store, commit("k", Ts(10), Ts(50))).await.unwrap();
    store
}

fn is_conflict(outcome: Result<Output>) -> bool {
    matches!(outcome, Err(Error::Txn(txn::Error::WriteConflict { .. })))
}

fn is_locked<T>(outcome: Result<T>) -> bool {
    matches!(outcome, Err(Error::Txn(txn::Error::Locked(_))))
}

#[tokio::test]
async fn reads_and_prewrites_wait_for_a_commit() {
    let store = locked(patient()).await;
    let (call, keys) = (call(FOREVER), vec!["a".into(), "k".into()]);
    let mut get = pin!(get(&store, 30));
    let mut batch_get = pin!(store.txn.batch_get(&call, keys, ReadOptions::snapshot(Ts(30)), false));
    let mut prewrite = pin!(prewrite(&store, "k", 30));
    assert!(poll!(&mut get).is_pending() && poll!(&mut batch_get).is_pending() && poll!(&mut prewrite).is_pending());
    run(&store, commit("k", Ts(10), Ts(20))).await.unwrap();
    assert_eq!(get.await.unwrap().unwrap(), "new");
    assert_eq!(batch_get.await.unwrap()[0].value, "new");
    assert!(matches!(prewrite.await, Ok(Output::Prewritten(done)) if done.locked.is_empty()));
}

#[tokio::test]
async fn a_read_waits_for_a_one_phase_commit_in_flight() {
    let store = Store::start(patient()).await;
    let one_phase = |value, start_ts| {
        Command::Prewrite(Prewrite {
            one_phase: true,
            ..put("k", value, Ts(start_ts))
        })
    };
    run(&store, one_phase("old", 10)).await.unwrap();
    store.kv.hold_writes();
    let (mut write, mut get) = (pin!(run(&store, one_phase("new", 20))), pin!(get(&store, 30)));
    assert!(poll!(&mut write).is_pending() && poll!(&mut get).is_pending());
    store.kv.release_write();
    assert_eq!(get.await.unwrap().unwrap(), "new");
}

#[tokio::test]
async fn a_lock_that_stays_is_reported() {
    let store = locked(Config {
        commit_wait_max: MOMENT,
        ..patient()
    })
    .await;
    assert!(is_locked(get(&store, 30).await));
    assert!(matches!(prewrite(&store, "k", 30).await, Ok(Output::Prewritten(done)) if done.locked.len() == 1));
}

#[tokio::test]
async fn the_lock_of_a_large_or_expired_transaction_is_reported_immediately() {
    let small = put("k", "new", Ts(10));
    let large = Prewrite {
        txn_size: TXN_KEYS_MAX + 1,
        ..small.clone()
    };
    for (holder, read_ts) in [(large, Ts(30)), (small, Ts::compose(4000, 0))] {
        let store = Store::start(patient()).await;
        store.txn.concurrency.raise_max_ts_limit(read_ts);
        run(&store, Command::Prewrite(holder)).await.unwrap();
        assert_eq!(poll!(pin!(get(&store, read_ts.0))).map(is_locked), Poll::Ready(true));
    }
}

#[tokio::test]
async fn a_prewrite_does_not_wait_for_a_newer_transaction() {
    let store = locked(patient()).await;
    assert!(poll!(pin!(prewrite(&store, "k", 5))).is_ready());
}

#[tokio::test]
async fn each_commit_lets_one_loser_retry() {
    let store = committed(patient()).await;
    assert!(is_conflict(prewrite(&store, "k", 20).await), "the first loser does not wait");
    let (mut second, mut third) = (pin!(prewrite(&store, "k", 30)), pin!(prewrite(&store, "k", 40)));
    prewrite(&store, "k", 60).await.unwrap();
    assert!(poll!(&mut second).is_pending() && poll!(&mut third).is_pending());
    store.kv.hold_writes();
    let mut retry = pin!(run(&store, commit("k", Ts(60), Ts(70))));
    assert!(poll!(&mut retry).is_pending());
    assert!(is_conflict(second.await), "it gets its turn while the commit is replicated");
    store.kv.release_write();
    assert!(poll!(&mut third).is_pending());
}

#[tokio::test]
async fn losers_get_their_responses_if_no_client_retries() {
    let short_pause = Config {
        conflict_pause: MOMENT,
        ..patient()
    };
    let short_delay = Config {
        conflict_delay_max: MOMENT,
        ..patient()
    };
    for config in [short_pause, short_delay] {
        let store = committed(config).await;
        let losers = futures::future::join_all([20, 30, 40].map(|start_ts| prewrite(&store, "k", start_ts)));
        assert!(losers.await.into_iter().all(is_conflict));
    }
}
