//! Collects old versions up to PD's GC safe point. It passes the safe point to the engine's compactions, and runs [`Worker`] on
//! the regions that this store leads.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tracing::info;
use txn::gc::{Effects, Event, LeaderRegion, SafePoints, Worker};

use super::Txn;
use crate::runtime;

/// The interval at which the safe point is fetched from PD.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The timeout of one slice. A slice takes milliseconds, so this covers the waits for admission and latches. It is then retried.
const SLICE_TIMEOUT: Duration = Duration::from_secs(10);

/// Supplies the safe points and regions for GC.
pub trait Source: Send + Sync + 'static {
    /// Returns the cluster's GC safe points, or zero if they are currently unknown.
    fn safe_point(&self) -> BoxFuture<'_, SafePoints>;
    /// Returns the regions that this store leads.
    fn regions(&self) -> Vec<LeaderRegion>;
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
        while let Ok(safe_point) = known
            .wait_for(|safe_point| worker.needs_round(safe_point))
            .await
            .map(|known| known.clone())
        {
            round(&txn, &mut worker, safe_point, source.regions()).await;
        }
    };
    tokio::join!(poll_safe_point, collect);
}

/// Polls the safe point, even while a round is running.
async fn poll_safe_point(txn: &Txn, source: &dyn Source, sender: watch::Sender<SafePoints>) {
    loop {
        let next_poll = runtime::now() + source.poll_interval();
        let safe_point = source.safe_point().await;
        if safe_point.exceeds(&sender.borrow()) {
            txn.concurrency.safe_point().raise_each(&safe_point);
            txn::gc::install_compaction_filter(&*txn.engine, safe_point.clone());
            sender.send_replace(safe_point);
        }
        runtime::sleep(next_poll.since(runtime::now())).await;
    }
}

/// Runs one round over `regions`.
async fn round(txn: &Txn, worker: &mut Worker, safe_point: SafePoints, regions: Vec<LeaderRegion>) {
    let (before, lowest) = (worker.counts(), safe_point.lowest());
    let mut event = Event::SafePoint { safe_point, regions };
    loop {
        let Effects { submit, wake_at } = worker.step(runtime::now(), event);
        event = if let Some((ctx, command)) = submit {
            Event::Finished(txn.submit(ctx, command, runtime::now() + SLICE_TIMEOUT).await)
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

#[cfg(test)]
mod tests {
    use base::{MonoTime, Ts};
    use bytes::Bytes;
    use engine::kv::{self, Kv, MemKv, Modify, memory};
    use engine::{Cf, keys};
    use txn::{Key, Write, WriteKind};

    use super::*;
    use crate::txn::tests::over;

    /// The versions span several slices, and the store is busy at first.
    #[tokio::test]
    async fn a_round_keeps_the_versions_visible_at_the_safe_point() {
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
        let busy = || kv::Error::Busy { reason: "test" };
        memory.fail_next([busy(), busy()]);
        let txn = over(memory.clone());
        let mut worker = Worker::default();
        let leader_region = LeaderRegion {
            ctx: memory::context(1),
            applied: 0,
        };
        round(&txn, &mut worker, Ts(50).into(), vec![leader_region]).await;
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
