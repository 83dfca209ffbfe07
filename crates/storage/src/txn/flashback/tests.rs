//! Both phases on one store, with transactions in every state.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use engine::kv::memory;
use futures::FutureExt;
use parking_lot::Mutex;
use txn::command::{LockKey, PessimisticCheck, PessimisticLock, Prewrite, Wait};
use txn::mvcc::ReadOptions;
use txn::scheduler::Config;
use txn::{Command, Key};

use super::*;
use crate::txn::fixture::{Store, commit, put};
use crate::txn::tests;

/// A store with one region, whose host resolves locks by running prepared commands.
struct Host {
    store: Store,
    region: Mutex<Region>,
    resolutions: Mutex<Vec<Command>>,
}

impl FlashbackHost for Host {
    fn split(&self, _: kv::Context, keys: Vec<Bytes>, _: MonoTime) -> BoxFuture<'_, Result<Vec<Region>>> {
        ready(Ok(keys.iter().map(|key| memory::region(2, key, b"")).collect())).boxed()
    }

    fn set_state(&self, ctx: kv::Context, start_ts: Ts, reply: Reply<()>) {
        let mut region = self.region.lock();
        assert_eq!(Some(ctx.epoch), region.region_epoch);
        (region.is_in_flashback, region.flashback_start_ts) = (start_ts.is_some(), start_ts.0);
        region.region_epoch.get_or_insert_default().version += 1;
        self.store.kv.set_regions(vec![region.clone()]);
        reply(Ok(()));
    }

    fn resolve_locks<'a>(&'a self, _: &'a Call, _: &'a Region) -> BoxFuture<'a, Result<()>> {
        let commands = std::mem::take(&mut *self.resolutions.lock());
        let resolve = async move {
            for command in commands {
                self.run(command).await?;
            }
            Ok(())
        };
        resolve.boxed()
    }
}

impl Host {
    async fn start() -> Host {
        Host {
            store: Store::start(Config::default()).await,
            region: Mutex::new(memory::region(1, b"", b"")),
            resolutions: Mutex::default(),
        }
    }

    fn call(&self) -> Call {
        let mut call = tests::call(Duration::from_secs(60));
        call.ctx.epoch = self.region.lock().region_epoch.unwrap_or_default();
        call
    }

    async fn run(&self, command: Command) -> Result<txn::Output> {
        self.store.txn.run(&self.call(), command).await
    }

    /// Returns the transaction's `start_ts`.
    async fn prewrite(&self, key: &'static str, value: &'static str) -> Ts {
        let start_ts = self.store.timestamp();
        self.run(Command::Prewrite(put(key, value, start_ts)))
            .await
            .expect("prewrites");
        start_ts
    }

    /// Returns the `commit_ts`.
    async fn write(&self, key: &'static str, value: &'static str) -> Ts {
        let (start_ts, commit_ts) = (self.prewrite(key, value).await, self.store.timestamp());
        self.run(commit(key, start_ts, commit_ts)).await.expect("commits");
        commit_ts
    }

    async fn get(&self, key: &'static str, ts: Ts) -> Result<Option<Bytes>> {
        let found = self.store.txn.get(&self.call(), key.into(), ReadOptions::snapshot(ts)).await;
        Ok(found?.map(|found| found.value))
    }

    async fn prepare(&self, to_ts: Ts, start_ts: Ts) -> Result<()> {
        let txn = &self.store.txn;
        txn.prepare_flashback(self, self.call(), KeyRange::default(), to_ts, start_ts)
            .await
    }

    async fn finish(&self, to_ts: Ts, start_ts: Ts, commit_ts: Ts) -> Result<()> {
        let flashback = Flashback {
            to_ts,
            start_ts,
            commit_ts,
        };
        self.store.txn.finish_flashback(self, self.call(), flashback).await
    }

    fn is_closed(&self) -> bool {
        self.region.lock().is_in_flashback
    }
}

#[track_caller]
fn must_fail<T: std::fmt::Debug>(outcome: Result<T>, expected: &str) {
    let error = format!("{:?}", outcome.expect_err(expected));
    assert!(error.contains(expected), "expected {expected}, got {error}");
}

fn pessimistic_lock(key: &'static str, start_ts: Ts) -> Command {
    Command::PessimisticLock(PessimisticLock {
        keys: vec![LockKey {
            key: Key::from_user(key.as_bytes()),
            should_not_exist: false,
            is_shared: false,
        }],
        primary: key.into(),
        start_ts,
        ttl_ms: 3000,
        for_update_ts: start_ts,
        is_first_lock: true,
        wait: Wait::No,
        return_values: false,
        check_existence: false,
        lock_only_if_exists: false,
        min_commit_ts: Ts(0),
        allow_conflict: false,
        expiry_time: base::WallTime(0),
        resource_group_tag: Bytes::new(),
    })
}

#[tokio::test]
async fn a_closed_region_serves_only_the_past_until_it_is_reverted() {
    let host = Host::start().await;
    let to_ts = host.write("k", "old").await;
    host.write("k", "new").await;
    let start_ts = host.store.timestamp();
    for _ in 0..2 {
        host.prepare(to_ts, start_ts).await.expect("can be repeated");
    }
    let (other, commit_ts) = (host.store.timestamp(), host.store.timestamp());
    let delete_range = Command::DeleteRange {
        start: Bytes::new(),
        end: Bytes::new(),
        notify_only: false,
    };
    for command in [
        Command::Prewrite(put("k", "", other)),
        pessimistic_lock("k", other),
        delete_range,
    ] {
        must_fail(host.run(command).await, "FlashbackInProgress");
    }
    must_fail(host.get("k", commit_ts).await, "FlashbackInProgress");
    must_fail(host.get("k", Ts::MAX).await, "FlashbackInProgress");
    must_fail(host.prepare(to_ts, other).await, "FlashbackInProgress");
    must_fail(host.finish(to_ts, other, commit_ts).await, "FlashbackInProgress");
    assert_eq!(host.get("k", start_ts).await.expect("is served"), Some("new".into()));
    let resolved_ts = async || host.store.txn.resolve_ts(&host.call()).await.expect("resolves").safe_ts;
    assert_eq!(resolved_ts().await, start_ts);

    host.finish(to_ts, start_ts, commit_ts).await.expect("reverts");
    assert_eq!(host.get("k", commit_ts).await.expect("is open"), Some("old".into()));
    assert!(resolved_ts().await > commit_ts);
    must_fail(host.finish(to_ts, start_ts, commit_ts).await, "FlashbackNotPrepared");
    must_fail(host.run(Command::Prewrite(put("k", "", other))).await, "WriteConflict");
}

#[tokio::test]
async fn a_lock_whose_transaction_committed_before_the_target_keeps_its_value() {
    let host = Host::start().await;
    let (locked_at, to_ts) = (host.prewrite("k", "committed").await, host.store.timestamp());
    let start_ts = host.store.timestamp();
    must_fail(host.prepare(to_ts, start_ts).await, "still has locks");
    must_fail(host.finish(to_ts, start_ts, host.store.timestamp()).await, "has not finished");

    host.resolutions.lock().push(commit("k", locked_at, to_ts));
    host.prepare(to_ts, start_ts).await.expect("the lock is resolved");
    let commit_ts = host.store.timestamp();
    host.finish(to_ts, start_ts, commit_ts).await.expect("reverts");
    assert_eq!(host.get("k", commit_ts).await.expect("is open"), Some("committed".into()));
}

#[tokio::test]
async fn a_prewrite_in_flight_cannot_follow_the_closing() {
    let host = Arc::new(Host::start().await);
    let to_ts = host.store.timestamp();
    let one_phase = Command::Prewrite(Prewrite {
        one_phase: true,
        ..put("k", "late", host.store.timestamp())
    });
    host.store.kv.hold_writes();
    let writer = host.clone();
    let written = tokio::spawn(async move { writer.run(one_phase).await });
    while host.store.kv.held_writes() == 0 {
        tokio::task::yield_now().await;
    }
    host.prepare(to_ts, host.store.timestamp()).await.expect("closes");
    host.store.kv.release_write();
    must_fail(written.await.expect("does not panic"), "EpochNotMatch");
}

#[tokio::test]
async fn an_in_memory_pessimistic_lock_does_not_protect_a_reverted_key() {
    let host = Host::start().await;
    let to_ts = host.write("k", "old").await;
    host.write("k", "new").await;
    let holder = host.store.timestamp();
    host.run(pessimistic_lock("k", holder)).await.expect("locks");
    let start_ts = host.store.timestamp();
    host.prepare(to_ts, start_ts).await.expect("no lock is stored");
    host.finish(to_ts, start_ts, host.store.timestamp()).await.expect("reverts");

    let mut prewrite = put("k", "derived from new", holder);
    (prewrite.for_update_ts, prewrite.mutations[0].check) = (holder, PessimisticCheck::Locked);
    must_fail(host.run(Command::Prewrite(prewrite)).await, "PessimisticLockNotFound");
}

#[tokio::test]
async fn versions_that_gc_may_have_removed_are_never_written() {
    let host = Host::start().await;
    let (to_ts, safe_point) = (host.write("k", "old").await, host.write("k", "new").await);
    let start_ts = host.store.timestamp();
    host.prepare(to_ts, start_ts).await.expect("closes");
    host.store.txn.concurrency.safe_point().raise(safe_point);
    must_fail(host.finish(to_ts, start_ts, host.store.timestamp()).await, "BelowSafePoint");

    host.finish(to_ts, start_ts, Ts(0)).await.expect("cancels");
    assert_eq!(host.get("k", Ts::MAX).await.expect("is open"), Some("new".into()));
    must_fail(host.prepare(to_ts, start_ts).await, "BelowSafePoint");
    assert!(!host.is_closed());
}

#[tokio::test]
async fn a_request_that_cannot_finish_closes_nothing() {
    let host = Host::start().await;
    let (to_ts, start_ts) = (host.store.timestamp(), host.store.timestamp());
    must_fail(host.prepare(start_ts, to_ts).await, "Invalid");
    must_fail(host.prepare(Ts(0), start_ts).await, "Invalid");
    let part = range_of(&"b".into(), &Bytes::new());
    let split = host.store.txn.prepare_flashback(&host, host.call(), part, to_ts, start_ts);
    must_fail(split.await, "EpochNotMatch");
    assert!(!host.is_closed());
}

#[test]
fn only_ends_that_separate_transactional_keys_become_split_keys() {
    let encode = |key: &str| super::super::keys::encode_boundary(key.as_bytes());
    let (encoded, raw) = (memory::region(1, &encode("c"), &encode("f")), memory::region(1, b"c", b"f"));
    for region in [encoded, raw] {
        let keys = |start, end| split_keys(&region, &encode(start), &encode(end)).ok();
        for (start, end, expected) in [
            ("", "", ""),
            ("c", "f", ""),
            ("a", "d", "d"),
            ("d", "", "d"),
            ("d", "e", "d e"),
        ] {
            let expected = expected.split_whitespace().map(encode).collect();
            assert_eq!(keys(start, end), Some(expected), "{start}..{end}");
        }
        for (start, end) in [("a", "c"), ("f", ""), ("d", "d")] {
            assert_eq!(keys(start, end), None, "{start}..{end}");
        }
    }
}
