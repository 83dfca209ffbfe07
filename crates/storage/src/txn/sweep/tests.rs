//! Writes, reads and sweeps keys with a TTL, on a store whose TSO the tests set.

use std::future::ready;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use base::clock_map::{Jump, JumpCause};
use base::{ClockMap, RegionId, WallTime};
use engine::Batch;
use engine::kv::{FeedState, MemKv};
use futures::FutureExt;
use proto::ferrite_raft::BreakUpdate;
use proto::ferrite_raft::break_update::Action;
use txn::mvcc::ReadOptions;

use super::*;
use crate::txn::{fixture, read, tests};

const REGION: RegionId = RegionId(1);

struct Store {
    txn: Arc<Txn>,
    kv: Arc<MemKv>,
    tso: Arc<AtomicU64>,
    sweep: Sweep,
}

fn call() -> Call {
    tests::call(Duration::from_secs(20))
}

fn until(second: u64) -> Ttl {
    Expiry::from_seconds(second).into()
}

impl Store {
    /// Starts at second 1,000.
    async fn start() -> Store {
        let (kv, tso) = (Arc::new(MemKv::whole()), Arc::new(AtomicU64::new(0)));
        let source = tso.clone();
        let txn = tests::timed(
            kv.clone(),
            Arc::new(move |_| ready(Some(Ts(source.fetch_add(4, SeqCst)))).boxed()),
        );
        let txn = Arc::new(txn);
        let resolver = txn.clone();
        let roll_back = move |lock: LockInfo, _: Ts| {
            let (txn, keys, start_ts) = (resolver.clone(), vec![Key::from_user(&lock.key)], Ts(lock.lock_version));
            async move { drop(txn.run(&call(), Command::Rollback { keys, start_ts }).await.unwrap()) }.boxed()
        };
        let sweep = Sweep {
            txn: txn.clone(),
            tap: Arc::default(),
            resolve_lock: Arc::new(roll_back),
        };
        let store = Store { txn, kv, tso, sweep };
        store.advance_to(1_000).await;
        store
    }

    /// Also lets the store sample the TSO.
    async fn advance_to(&self, second: u64) {
        self.tso.store(Ts::compose(second * 1000, 0).0, SeqCst);
        self.txn.ts_validator.query(runtime::now()).await;
    }

    fn timestamp(&self) -> Ts {
        Ts(self.tso.fetch_add(4, SeqCst))
    }

    async fn put(&self, key: &'static str, ttl: Ttl) -> Result<()> {
        let mut prewrite = fixture::put(key, "v", self.timestamp());
        (prewrite.one_phase, prewrite.mutations[0].ttl) = (true, ttl);
        self.txn.run(&call(), Command::Prewrite(prewrite)).await.map(drop)
    }

    /// Returns the expiry of `key` if it exists at `ts`.
    async fn get(&self, key: &'static str, ts: Ts) -> Option<u64> {
        let found = self.txn.get(&call(), key.into(), ReadOptions::snapshot(ts)).await;
        found.expect("no locks").map(|found| found.expires_at.seconds())
    }

    async fn records(&self, key: &'static str) -> usize {
        self.txn.history(&call(), key.into()).await.expect("memory").writes.len()
    }

    /// Searches the whole region, as after a start.
    async fn search(&self) {
        self.sweep.tap.expiries().lower_horizon(REGION, expiries::UNKNOWN);
        self.round().await;
    }

    async fn round(&self) {
        self.sweep.round(&led::AppliedUpTo(0)).await;
    }

    fn take_due(&self, second: u64) -> Option<Due> {
        self.sweep.tap.expiries().take_due(WallTime(second * 1000)).remove(&REGION)
    }
}

#[tokio::test]
async fn every_read_reports_the_expiry_and_obeys_it() {
    let store = Store::start().await;
    store.put("k", Ttl::For(100_000)).await.unwrap();
    let before = store.timestamp();
    store.advance_to(1_100).await;
    for (ts, expected) in [(before, Some(1_100)), (store.timestamp(), None), (Ts::MAX, None)] {
        let options = || ReadOptions::snapshot(ts);
        assert_eq!(store.get("k", ts).await, expected);
        let mut shared = store
            .txn
            .share_snapshot(&call(), [(&b"k"[..], options())].into_iter())
            .unwrap();
        assert_eq!(shared.get(0).unwrap().0.map(|found| found.expires_at.seconds()), expected);
        let scan = read::Scan {
            start: "a".into(),
            end: "z".into(),
            limit: 9,
            key_only: true,
            reverse: false,
            page_bytes: usize::MAX,
            sample_step: 0,
            changed_since: Ts(0),
        };
        let scanned = store.txn.scan(&call(), scan, options()).await.unwrap().decode();
        let got = store
            .txn
            .batch_get(&call(), vec!["k".into()], options(), false)
            .await
            .unwrap();
        for pairs in [scanned, got] {
            assert_eq!(pairs.first().map(|pair| pair.ferrite_expires_at), expected);
        }
    }
}

#[tokio::test]
async fn a_get_of_the_latest_version_asks_pd_close_to_the_expiry() {
    let store = Store::start().await;
    store.put("k", until(1_009)).await.unwrap();
    store.tso.store(Ts::compose(1_009_000, 0).0, SeqCst);
    assert_eq!(store.get("k", Ts::MAX).await, None);
}

#[tokio::test]
async fn a_batch_get_of_the_latest_versions_asks_pd_first() {
    let store = Store::start().await;
    store.put("k", until(1_900)).await.unwrap();
    store.tso.store(Ts::compose(1_900_000, 0).0, SeqCst);
    let found = store
        .txn
        .batch_get(&call(), vec!["k".into()], ReadOptions::snapshot(Ts::MAX), false)
        .await;
    assert_eq!(found.unwrap(), []);
}

#[tokio::test]
async fn a_recovery_of_pd_expires_nothing_early() {
    let store = Store::start().await;
    store.put("old", Ttl::For(600_000)).await.unwrap();
    store.txn.expiry_clock().follow(&ClockMap::new([Jump {
        from_ms: 1_010_000,
        to_ms: 4_610_000,
        time: WallTime(1_010_000),
        cause: JumpCause::Recovery,
    }]));
    store.advance_to(4_610).await;
    store.put("new", Ttl::For(600_000)).await.unwrap();
    store.search().await;
    assert_eq!(store.take_due(1_599), None);
    assert_eq!(store.get("old", store.timestamp()).await, Some(1_600));
    assert_eq!(store.get("new", Ts::MAX).await, Some(1_610));
}

#[tokio::test]
async fn a_round_deletes_the_expired_keys_once_and_learns_the_next_expiry() {
    let store = Store::start().await;
    for (key, ttl) in [("a", until(1_050)), ("b", until(2_000)), ("c", Ttl::Never)] {
        store.put(key, ttl).await.unwrap();
    }
    store.advance_to(1_100).await;
    store.kv.fail_next([kv::Error::StaleCommand]);
    store.search().await;
    assert_eq!(store.records("a").await, 1);
    // The failed search is repeated.
    store.round().await;
    assert_eq!(store.take_due(1_999), None);
    assert_eq!(
        store.take_due(2_000),
        Some(Due {
            keys: vec![Key::from_user(b"b").encoded().clone()],
            horizon: None
        })
    );
    let records = [store.records("a").await, store.records("b").await, store.records("c").await];
    assert_eq!(records, [2, 1, 1]);
}

#[tokio::test]
async fn the_keys_of_a_standby_or_a_restore_are_not_swept() {
    for action in [Action::Fence, Action::OpenRestore] {
        let store = Store::start().await;
        for key in ["a", "m", "z"] {
            store.put(key, until(1)).await.unwrap();
        }
        let claim = BreakUpdate {
            action: action.into(),
            start: Key::from_user(b"b").encoded().clone(),
            end: Key::from_user(b"y").encoded().clone(),
            owner: 5,
            ..BreakUpdate::default()
        };
        let (mut state, mut batch) = (FeedState::default(), Batch::new());
        state.update(&claim, Ts(6));
        state.write(REGION, &mut batch);
        store.kv.engine().write(batch).unwrap();
        store.search().await;
        store
            .sweep
            .tap
            .expiries()
            .list(REGION, Key::from_user(b"m").encoded(), expiries::UNKNOWN);
        store.round().await;
        let records = [store.records("a").await, store.records("m").await, store.records("z").await];
        assert_eq!(records, [2, 1, 2], "{action:?}");
    }
}

#[tokio::test]
async fn only_a_live_lock_keeps_an_expired_key() {
    let store = Store::start().await;
    store.put("k", until(1)).await.unwrap();
    let prewrite = fixture::put("k", "never committed", store.timestamp());
    store.txn.run(&call(), Command::Prewrite(prewrite)).await.unwrap();
    store.search().await;
    assert_eq!(store.records("k").await, 1);
    store.advance_to(1_100).await;
    store.round().await;
    assert_eq!(store.records("k").await, 3, "a rollback and a delete");
    assert_eq!(store.take_due(1_100), None);
}

#[tokio::test]
async fn a_round_reads_only_the_listed_keys_and_follows_their_renewals() {
    let store = Store::start().await;
    store.put("renewed", until(1_050)).await.unwrap();
    store
        .sweep
        .tap
        .expiries()
        .list(REGION, Key::from_user(b"renewed").encoded(), Expiry::from_seconds(1_050));
    // No applier lists these puts.
    store.put("renewed", until(1_150)).await.unwrap();
    store.put("unlisted", until(1)).await.unwrap();
    for (second, records) in [(1_100, 2), (1_200, 3)] {
        store.advance_to(second).await;
        store.round().await;
        assert_eq!(
            [store.records("renewed").await, store.records("unlisted").await],
            [records, 1]
        );
    }
}

#[tokio::test]
async fn a_search_waits_for_the_first_expiry_and_keeps_the_listed_keys() {
    let store = Store::start().await;
    store.put("searched", until(1_060)).await.unwrap();
    store.search().await;
    assert_eq!(store.take_due(1_059), None);
    store.put("listed", until(1_050)).await.unwrap();
    store
        .sweep
        .tap
        .expiries()
        .list(REGION, Key::from_user(b"listed").encoded(), Expiry::from_seconds(1_050));
    store.advance_to(1_100).await;
    store.round().await;
    assert_eq!([store.records("listed").await, store.records("searched").await], [2, 2]);
}
