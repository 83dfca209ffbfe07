//! Tests of the token bucket under virtual time, and of the requests that wait for it.

use std::sync::atomic::{AtomicU64, Ordering};

use base::priority::PerPriority;
use base::{Ts, WallTime};
use bytes::Bytes;
use engine::kv::{MemKv, memory};
use futures::FutureExt;
use proto::kvrpcpb::{self, Mutation, Op, PrewriteRequest};

use super::*;
use crate::ApiVersion;
use crate::raw::{self, Raw};
use crate::txn::tests::throttled;
use crate::txn::{self as transaction, wire};

/// One store limits all regions to this rate, unless it is 0.
#[derive(Clone)]
struct Rate(Arc<AtomicU64>);

impl WriteLimits for Rate {
    fn limiting_stores(&self, _: RegionId) -> Vec<StoreId> {
        self.rate(StoreId(1)).map(|_| StoreId(1)).into_iter().collect()
    }

    fn rate(&self, _: StoreId) -> Option<u64> {
        Some(self.0.load(Ordering::Relaxed)).filter(|rate| *rate > 0)
    }
}

fn call(time: Duration) -> Call {
    let now = MonoTime::now();
    Call {
        ctx: memory::context(1),
        version: 0,
        stale: false,
        now,
        wall: WallTime::now(),
        deadline: now + time,
    }
}

const LONG: Duration = Duration::from_secs(60);

/// Returns a throttle that has no limit yet.
fn unlimited() -> (Throttle, Rate) {
    let rate = Rate(Arc::default());
    (Throttle::new(rate.clone()), rate)
}

/// Puts the throttle's bucket in debt for a day.
async fn exhaust(throttle: &Throttle, rate: &Rate) {
    rate.0.store(1, Ordering::Relaxed);
    throttle.admit(&call(LONG), || 86_400).await.expect("there is no debt yet");
}

#[test]
fn a_bucket_releases_its_rate_and_divides_it_by_priority() {
    let (mut now, mut bytes) = (MonoTime(0), PerPriority::<u64>::default());
    let mut bucket = Bucket::new(now);
    for (priority, cost) in [(Priority::High, 100), (Priority::Medium, 1000), (Priority::Low, 500)] {
        (0..20_000).for_each(|_| bucket.waiting.push(priority, (cost, (priority, cost))));
    }
    while now < MonoTime(0) + Duration::from_secs(10) {
        let pause = bucket.release(now, 210_000, |(priority, cost)| bytes[priority] += cost);
        now = now + pause.expect("writes are left");
    }
    assert_eq!(
        Priority::ALL.map(|priority| (bytes[priority] + 5_000) / 10_000),
        [160, 40, 10]
    );
    assert!(!bucket.try_take(now + LONG, 210_000, 1), "a new write does not overtake");
}

#[test]
fn an_idle_bucket_saves_only_a_short_burst() {
    let mut bucket = Bucket::<()>::new(MonoTime(0));
    let passed = (0..1000).filter(|_| bucket.try_take(MonoTime(0) + LONG, 1000, 7));
    assert_eq!(passed.count(), 8);
}

#[tokio::test]
async fn puts_and_prewrites_are_rejected_while_deletes_commits_and_rollbacks_pass() {
    let memory = Arc::new(MemKv::whole());
    let (throttle, rate) = unlimited();
    let raw = Raw::with_limits(memory.clone(), ApiVersion::V1, Default::default(), throttle.clone());
    let txn = throttled(memory, throttle.clone());
    let (short, long, key) = (call(Duration::from_millis(10)), call(LONG), Bytes::from_static(b"k"));
    let keys = || txn.keys(&long).expect("API V1");
    let prewrite = |op: Op, start_version| {
        let request = PrewriteRequest {
            mutations: vec![Mutation {
                op: op.into(),
                key: key.clone(),
                value: key.clone(),
                ..Mutation::default()
            }],
            primary_lock: key.clone(),
            start_version,
            ..PrewriteRequest::default()
        };
        Command::Prewrite(wire::prewrite(request, keys(), false).expect("valid"))
    };
    txn.run(&long, prewrite(Op::Put, 10)).await.expect("no limit yet");
    exhaust(&throttle, &rate).await;

    let put = raw.put(&short, "", key.clone(), key.clone(), 0).await;
    assert!(matches!(put, Err(raw::Error::Region { source: BUSY, .. })), "{put:?}");
    let swap = |value| raw::Swap {
        key: key.clone(),
        expected: None,
        value,
        ttl: 0,
    };
    let swapped = raw.compare_and_swap(&short, "", swap(Some(key.clone()))).await;
    assert!(matches!(swapped, Err(raw::Error::Region { source: BUSY, .. })), "{swapped:?}");
    match txn.run(&short, prewrite(Op::Put, 20)).await {
        Err(transaction::Error::Txn(txn::Error::Region { proposed, source })) => assert_eq!((proposed, source), (false, BUSY)),
        other => panic!("expected a busy error, got {other:?}"),
    }

    let commit = kvrpcpb::CommitRequest {
        keys: vec![key.clone()],
        start_version: 10,
        commit_version: 11,
        ..Default::default()
    };
    let rollback = Command::Rollback {
        keys: keys().keys(&commit.keys).expect("valid"),
        start_ts: Ts(20),
    };
    for command in [wire::commit(&commit, keys()).expect("valid"), prewrite(Op::Del, 20), rollback] {
        txn.run(&long, command).await.expect("it is not limited");
    }
    raw.delete(&long, "", key.clone()).await.expect("a delete");
    raw.compare_and_swap(&long, "", swap(None)).await.expect("a delete");
}

#[tokio::test]
async fn a_full_queue_rejects_only_its_priority_and_drains_when_the_limit_ends() {
    let (throttle, rate) = unlimited();
    exhaust(&throttle, &rate).await;
    let buckets = throttle.0.as_ref().expect("it has limits");
    let enter = |priority| buckets.enter(StoreId(1), priority, 1);
    let mut waiting: Vec<_> = (0..WAITING_MAX).map(|_| enter(Priority::Low)).collect();
    assert!(matches!(enter(Priority::Low), Err(BUSY)));
    waiting.push(enter(Priority::Medium));
    rate.0.store(0, Ordering::Relaxed);
    for turn in waiting {
        turn.expect("it fits").expect("it waits").await.expect("it is released");
    }
    assert_eq!(
        throttle.admit(&call(LONG), || unreachable!("no limit")).now_or_never(),
        Some(Ok(()))
    );
}
