//! Collects old versions of the regions led here, and tells what locks there are: the part that stands for `server::txn::gc` and for the
//! search for locks of `server::txn::read`.

use std::sync::Arc;
use std::time::Duration;

use ::txn::Error;
use ::txn::gc::{self, Effects, Led};
use ::txn::mvcc::{self, ReadOptions};
use ::txn::scheduler::{self, InMemory};
use base::{MonoTime, RegionId, Ts};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{self, Context, SnapshotRef};

use super::requests::{Answer, Asker};
use super::txn::{TxnAnswer, respond};
use super::{Out, Store, Timer};
use crate::message::TxnReply;

/// How long one slice waits for room and latches.
const SLICE_WAIT: Duration = Duration::from_secs(5);

/// A search for the locks of a region from an encoded key on, of transactions that began at or before a timestamp.
pub(super) struct Locks {
    asker: Asker,
    start: Bytes,
    up_to: Ts,
    memory: InMemory,
}

impl Locks {
    pub fn new(asker: Asker, start: Bytes, up_to: Ts) -> Locks {
        Locks {
            asker,
            start,
            up_to,
            memory: InMemory::default(),
        }
    }

    pub fn answer(self, snapshot: Result<SnapshotRef, kv::Error>, out: &mut Out) {
        let asker = self.asker;
        let found = snapshot
            .map_err(|source| Error::Region { proposed: false, source })
            .and_then(|snapshot| self.find(&snapshot));
        respond(asker, found.map_err(Arc::new), out);
    }

    fn find(self, snapshot: &SnapshotRef) -> Result<TxnReply, Error> {
        let in_region = kv::view::check_key(snapshot.region(), &self.start);
        in_region.map_err(|source| Error::Region { proposed: false, source })?;
        let memory = self.memory.under(&**snapshot);
        let mut locks = mvcc::Locks::open(&**snapshot, &memory, &self.start, b"")?;
        let mut found = Vec::new();
        while let Some(locked) = locks.next()? {
            if locked.lock.start_ts <= self.up_to {
                found.push(locked);
            }
        }
        Ok(TxnReply::Locks(found, snapshot.region().end_key.clone()))
    }
}

impl Store {
    pub(super) fn look_for_locks(&mut self, now: MonoTime, ctx: Context, mut locks: Locks, out: &mut Out) {
        let concurrency = &self.txns.concurrency;
        let options = ReadOptions::snapshot(locks.up_to);
        concurrency.raise_max_ts(locks.up_to);
        if let Err(error) = concurrency.check_range(&locks.start, b"", &options) {
            return respond(locks.asker, Err(Arc::new(error)), out);
        }
        // In this order: locks move from memory to the family, never back.
        locks.memory = self.txns.scheduler.memory_locks(ctx.region, &locks.start, b"");
        let reply = self
            .requests
            .reply(move |result| Answer::Txn(TxnAnswer::Locks(locks, result)));
        self.read(now, ctx, reply, out);
    }

    /// Versions below it may go.
    pub(super) fn on_safe_point(&mut self, now: MonoTime, safe_point: Ts, out: &mut Out) {
        self.compact(safe_point);
        if !self.txns.collector.wants(&safe_point.into()) {
            return;
        }
        let led = |delegate: &raftstore::delegate::Delegate| Led {
            applied: self.applied(RegionId(delegate.region.id)),
            ctx: Context {
                region: RegionId(delegate.region.id),
                epoch: delegate.region.region_epoch.unwrap_or_default(),
                ..Context::default()
            },
        };
        let regions = self.delegates.values().map(led).collect();
        self.step_collector(
            now,
            gc::Event::SafePoint {
                safe_point: safe_point.into(),
                regions,
            },
            out,
        );
    }

    /// A compaction comes by, or not, and has some of the records in its tables: copies come to hold different garbage.
    fn compact(&mut self, safe_point: Ts) {
        self.txns.concurrency.collected().raise(safe_point);
        gc::filter(&*self.data.engine, safe_point.into());
        let share = *self.rng.pick(&[0.0, 0.7, 1.0]);
        let dropped = self.data.compact(Cf::Write, |_| self.rng.chance(share));
        self.counts.add_many("version_compacted_away", dropped as u64);
    }

    pub(super) fn step_collector(&mut self, now: MonoTime, event: gc::Event, out: &mut Out) {
        let before = self.txns.collector.counts();
        let Effects { submit, wake_at } = self.txns.collector.step(now, event);
        let after = self.txns.collector.counts();
        self.counts.add_many("version_collected", after.deleted - before.deleted);
        self.counts
            .add_many("collection_left_region", after.regions_left - before.regions_left);
        if let Some(at) = wake_at {
            out.wake.push((at, Timer::TxnTick));
        }
        if let Some((ctx, command)) = submit {
            let answers = self.requests.answers();
            let reply = Box::new(move |result| answers.lock().push(Answer::Txn(TxnAnswer::Collected(result))));
            let deadline = now + SLICE_WAIT;
            let event = scheduler::Event::Submit {
                ctx,
                command,
                deadline,
                reply,
            };
            self.step_txns(now, event, out);
        }
    }
}
