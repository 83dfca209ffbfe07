//! Collects old versions up to PD's GC safe point. It passes the safe point to the engine's compactions, and runs [`Worker`] on
//! the regions that this store leads.

use std::sync::Arc;
use std::time::Duration;

use base::runtime;
use engine::kv;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tracing::info;
use txn::gc::{Effects, Event, SafePoints, Search, Work, Worker};

use super::Txn;
use crate::call::internal_call;
use crate::led::{self, LedRegions};

/// The interval at which the safe point is fetched from PD.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The timeout of one step. A step takes milliseconds, so this covers the waits for admission and latches. It is then retried.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Supplies the safe points and regions for GC.
pub trait Source: LedRegions {
    /// Returns the cluster's GC safe points, or zero if they are currently unknown.
    fn safe_point(&self) -> BoxFuture<'_, SafePoints>;
    /// Returns true if a store lacks disk space. A region that a round has missed then does not wait for the next safe point.
    fn is_urgent(&self) -> bool {
        false
    }
    /// Returns the minimum interval between two calls of [`Source::safe_point`].
    fn poll_interval(&self) -> Duration {
        POLL_INTERVAL
    }
}

/// Collects until aborted.
pub async fn run(txn: Arc<Txn>, source: Arc<dyn Source>) {
    let (sender, mut known) = watch::channel(SafePoints::default());
    let poll_safe_point = poll_safe_point(&txn, &*source, sender);
    let collect = async {
        let mut worker = Worker::default();
        while known.changed().await.is_ok() {
            let safe_point = known.borrow_and_update().clone();
            round(&txn, &*source, &mut worker, safe_point).await;
        }
    };
    tokio::join!(poll_safe_point, collect);
}

/// Polls the safe point, even while a round is running. Each notification of `sender` requests a round.
async fn poll_safe_point(txn: &Txn, source: &dyn Source, sender: watch::Sender<SafePoints>) {
    // Leaders move as stores get their space back, which ends their rounds. So urgency lasts until the next safe point.
    let mut is_urgent = false;
    loop {
        let next_poll = runtime::now() + source.poll_interval();
        let safe_point = source.safe_point().await;
        if safe_point.exceeds(&sender.borrow()) {
            txn.concurrency.safe_point().raise_each(&safe_point);
            txn::gc::install_compaction_filter(&*txn.engine, safe_point.clone());
            sender.send_replace(safe_point);
            is_urgent = source.is_urgent();
        } else {
            is_urgent |= source.is_urgent();
            sender.send_if_modified(|known| is_urgent && known.highest().is_some());
        }
        runtime::sleep(next_poll.since(runtime::now())).await;
    }
}

/// Runs one round over the regions that this store leads. At an unchanged safe point, it covers only those that were missed.
async fn round(txn: &Txn, source: &dyn Source, worker: &mut Worker, safe_point: SafePoints) {
    let regions = source.regions();
    let (before, lowest) = (worker.counts(), safe_point.lowest());
    let mut event = if worker.needs_round(&safe_point) {
        Event::SafePoint { safe_point, regions }
    } else {
        Event::Resume { regions }
    };
    loop {
        let Effects { work, wake_at } = worker.step(runtime::now(), event);
        event = if let Some((ctx, work)) = work {
            match work {
                Work::Search(search) => Event::Searched(continue_search(txn, source, ctx, search).await),
                Work::Collect(command) => Event::Collected(txn.submit(ctx, command, runtime::now() + STEP_TIMEOUT).await),
            }
        } else if let Some(at) = wake_at {
            runtime::sleep(at.since(runtime::now())).await;
            Event::Tick
        } else {
            break;
        };
    }
    let deleted = worker.counts().deleted - before.deleted;
    if deleted > 0 {
        runtime::reach("version_collected");
        info!(safe_point = lowest.0, deleted, "collected old versions");
    }
}

async fn continue_search(txn: &Txn, source: &dyn Source, ctx: kv::Context, search: Search) -> txn::Result<Search> {
    let failed = |source| txn::Error::Region { proposed: false, source };
    let call = internal_call(ctx, runtime::now() + STEP_TIMEOUT);
    let view = led::view(source, &*txn.kv, &call).await.map_err(failed)?;
    let stepped = runtime::unblock(move || search.step(&*view)).await;
    stepped.ok_or_else(|| failed(kv::Error::Shutdown))?
}

#[cfg(test)]
mod tests {
    use base::{MonoTime, Ts};
    use bytes::Bytes;
    use engine::kv::{Kv, MemKv, Modify, RegionView, SnapshotRef, memory};
    use engine::{Cf, keys};
    use txn::gc::LeaderRegion;
    use txn::{Key, Write, WriteKind};

    use super::*;
    use crate::txn::tests::over;

    /// One region, which may count as hibernated.
    struct Whole {
        memory: Arc<MemKv>,
        is_hibernated: bool,
    }

    impl Source for Whole {
        fn safe_point(&self) -> BoxFuture<'_, SafePoints> {
            unreachable!("the tests start the rounds")
        }
    }

    impl LedRegions for Whole {
        fn regions(&self) -> Vec<LeaderRegion> {
            let ctx = memory::context(1);
            vec![LeaderRegion { ctx, applied: 0 }]
        }

        fn hibernated_view(&self, _: &kv::Context) -> Option<SnapshotRef> {
            let view = RegionView::new(self.memory.engine().snapshot(), Arc::new(memory::region(1, b"", b"")), 0);
            self.is_hibernated.then(|| Arc::new(view) as SnapshotRef)
        }
    }

    /// Returns a region whose keys have versions at 20, 40 and 60, and span several slices.
    fn with_versions() -> Arc<MemKv> {
        let memory = Arc::new(MemKv::whole());
        let put = |ts: u64| Write::new(WriteKind::Put, Ts(ts), Some(Bytes::from_static(b"v"))).encode();
        for name in 0..3000u32 {
            let key = Key::from_user(&name.to_be_bytes());
            let change = |ts: u64| Modify::Put {
                cf: Cf::Write,
                key: key.at(Ts(ts)),
                value: put(ts - 1),
            };
            let reply = Box::new(|outcome: Result<(), _>| outcome.expect("serves"));
            memory.write(
                &memory::context(1),
                vec![change(20), change(40), change(60)],
                MonoTime(u64::MAX),
                reply,
            );
        }
        memory
    }

    #[tokio::test]
    async fn only_garbage_wakes_a_hibernated_region() {
        let memory = with_versions();
        let (txn, mut worker, is_hibernated) = (over(memory.clone()), Worker::default(), true);
        // The first access to the region fails, which ends its round.
        memory.fail_next([kv::Error::Shutdown]);
        let source = Whole { memory, is_hibernated };
        let mut counts = Vec::new();
        for safe_point in [30, 50, 51] {
            round(&txn, &source, &mut worker, Ts(safe_point).into()).await;
            counts.push((worker.counts().regions_skipped, worker.counts().deleted));
        }
        assert_eq!(counts, [(0, 0), (1, 0), (1, 3000)]);
    }

    #[tokio::test]
    async fn a_repeated_round_covers_only_the_regions_that_were_missed() {
        let memory = with_versions();
        let (txn, mut worker, is_hibernated) = (over(memory.clone()), Worker::default(), false);
        memory.fail_next([kv::Error::Shutdown]);
        let source = Whole { memory, is_hibernated };
        for expected in [(0, 0), (1, 3000), (1, 3000)] {
            round(&txn, &source, &mut worker, Ts(50).into()).await;
            assert_eq!((worker.counts().regions_done, worker.counts().deleted), expected);
        }
    }

    /// The store is busy at first.
    #[tokio::test]
    async fn a_round_keeps_the_versions_visible_at_the_safe_point() {
        let memory = with_versions();
        let busy = || kv::Error::Busy { reason: "test" };
        memory.fail_next([busy(), busy()]);
        let txn = over(memory.clone());
        let mut worker = Worker::default();
        let source = Whole {
            memory: memory.clone(),
            is_hibernated: false,
        };
        round(&txn, &source, &mut worker, Ts(50).into()).await;
        let mut cursor = memory.engine().snapshot().cursor(Cf::Write, b"", b"").expect("memory");
        let mut left = Vec::new();
        while let Some((key, _)) = cursor.next().expect("memory") {
            let (_, ts) = Key::split(&key.slice(keys::data_key(b"").len()..)).expect("versioned");
            left.push(ts.0);
        }
        assert_eq!((left.len(), worker.counts().deleted), (6000, 3000));
        assert!(left.chunks(2).all(|of_key| of_key == [60, 40]));
        assert!(!worker.needs_round(&Ts(50).into()) && worker.needs_round(&Ts(51).into()));
    }
}
