//! Interleaves a 1PC with the steps of a group of gets.

use std::pin::pin;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use txn::command::Prewrite;
use txn::scheduler::Config;
use txn::{Command, Output};

use super::*;
use crate::txn::fixture::{Store, put};
use crate::txn::tests::call;

const TIMEOUT: Duration = Duration::from_secs(60);

fn at(key: &'static str, ts: u64) -> (&'static [u8], ReadOptions) {
    (key.as_bytes(), ReadOptions::snapshot(Ts(ts)))
}

fn value(gets: &mut SharedGets<'_>, index: usize) -> Option<Option<Bytes>> {
    gets.get(index).map(|(found, _)| found.map(|found| found.value))
}

/// Commits `key` with 1PC, and returns the commit timestamp.
async fn commit(store: &Store, key: &'static str) -> Ts {
    let prewrite = Prewrite {
        one_phase: true,
        ..put(key, "new", store.timestamp())
    };
    match store.txn.run(&call(TIMEOUT), Command::Prewrite(prewrite)).await {
        Ok(Output::Prewritten(done)) => done.one_phase_commit_ts,
        other => panic!("{other:?}"),
    }
}

/// The write is applied, and its in-memory lock removed, before the check of either get or after both.
#[tokio::test]
async fn a_get_never_misses_a_commit_that_was_in_flight() {
    for applied_before in 0..=2 {
        let store = Store::start(Config::default()).await;
        // The first 1PC of a region waits for a timestamp.
        commit(&store, "other").await;
        store.kv.hold_writes();
        let mut write = pin!(commit(&store, "k"));
        assert!(futures::poll!(&mut write).is_pending());
        let gets = [at("a", 100), at("k", 100)].into_iter().enumerate().map(|(index, get)| {
            if index == applied_before {
                store.kv.release_write();
            }
            get
        });
        let mut gets = store.txn.share_snapshot(&call(TIMEOUT), gets).expect("the store leads");
        if applied_before == 2 {
            store.kv.release_write();
        }
        assert!(write.await <= Ts(100));
        let expected = (applied_before < 2).then(|| Some(Bytes::from("new")));
        assert_eq!(value(&mut gets, 1), expected, "applied before get {applied_before}");
        assert_eq!(value(&mut gets, 0), Some(None), "the other get is served");
    }
}

#[tokio::test]
async fn a_later_commit_goes_above_every_get_of_the_group() {
    let store = Store::start(Config::default()).await;
    let gets = [at("a", 100), at("k", 200), at("b", 50)].into_iter();
    let mut gets = store.txn.share_snapshot(&call(TIMEOUT), gets).expect("the store leads");
    assert!(commit(&store, "k").await > Ts(200));
    assert_eq!(value(&mut gets, 1), Some(None));
}

#[tokio::test]
async fn a_get_that_must_wait_or_fail_has_no_result() {
    let store = Store::start(Config::default()).await;
    let lock = Command::Prewrite(put("locked", "v", store.timestamp()));
    store.txn.run(&call(TIMEOUT), lock).await.expect("no conflict");
    let unissued = Ts::compose(1 << 42, 0).0;
    let gets = [at("locked", 100), at("a", 49), at("a", unissued), at("a", 100)].into_iter();
    let mut gets = store.txn.share_snapshot(&call(TIMEOUT), gets).expect("the store leads");
    store.txn.concurrency.safe_point().raise(Ts(50));
    assert_eq!(
        [0, 1, 2, 3].map(|index| value(&mut gets, index)),
        [None, None, None, Some(None)]
    );
    assert_eq!(store.txn.concurrency.max_ts(), Ts(100));

    let stale = Call {
        stale: true,
        ..call(TIMEOUT)
    };
    assert!(store.txn.share_snapshot(&stale, [at("a", 100)].into_iter()).is_none());
}
