//! Serves both phases of a flashback for one region. [`txn::flashback`] describes the protocol.
//!
//! They bypass the scheduler. No command can write a version in a prepared region, and two attempts write the same bytes.

use std::sync::LazyLock;

use base::{MonoTime, RegionId, Ts, codec, runtime};
use bytes::Bytes;
use engine::Cf;
use engine::kv::claims::Target;
use engine::kv::{self, Modify, Range, Reply, SnapshotRef, view};
use futures::future::BoxFuture;
use proto::kvrpcpb::KeyRange;
use proto::metapb::Region;
use tokio::sync::oneshot;
use txn::Error as TxnError;
use txn::flashback::Flashback;

use super::read::{region, run_blocking_read};
use super::{Error, Result, Txn};
use crate::call::{self, Backoff, Call};

/// The size of a Raft entry with reverted keys.
const BATCH_BYTES_MAX: u64 = 256 << 10;

/// The health model takes closed regions for abandoned while this stands still.
static STEPS: LazyLock<prometheus::IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_txn_flashback_steps_total",
        "Regions that flashbacks have closed, and batches of keys that they have reverted.",
    )
});

/// What a flashback needs from the rest of the cluster.
pub trait FlashbackHost: Send + Sync {
    /// Splits the context's region at these region keys, and returns the parts.
    fn split(&self, ctx: kv::Context, keys: Vec<Bytes>, deadline: MonoTime) -> BoxFuture<'_, Result<Vec<Region>>>;

    /// Closes the context's region, or reopens it if `start_ts` is zero. Either increases its version by one.
    fn set_state(&self, ctx: kv::Context, start_ts: Ts, reply: Reply<()>);

    /// Resolves the locks of `region` as GC does. A transaction that has not reached its commit point is rolled back.
    fn resolve_locks<'a>(&'a self, call: &'a Call, region: &'a Region) -> BoxFuture<'a, Result<()>>;
}

impl Txn {
    /// Closes the call's region for the flashback `start_ts`, and ends the transactions that have locks in it.
    ///
    /// A region that extends beyond the range of user keys is split instead, and the caller gets `EpochNotMatch`.
    pub async fn prepare_flashback(
        &self,
        host: &dyn FlashbackHost,
        mut call: Call,
        range: KeyRange,
        to_ts: Ts,
        start_ts: Ts,
    ) -> Result<()> {
        let (start, end) = self.keys(&call)?.range(&range.start_key, &range.end_key)?;
        if !to_ts.is_some() || to_ts > start_ts {
            return Err(invalid("a flashback requires 0 < version <= start_ts"));
        }
        self.check_issued(start_ts).await?;
        let mut snapshot = self.snapshot(&call).await?;
        if !snapshot.region().is_in_flashback {
            let split_keys = split_keys(snapshot.region(), &start, &end).map_err(region)?;
            let range = || vec![range_of(&start, &end)];
            self.concurrency.check_ranges_safe_point(range, to_ts)?;
            // Breaks in history are the coordinator's to check, because TiDB cannot cancel a flashback from here on.
            let (raw, range) = (false, Range::new(&start, &end));
            self.check_fences(&call, vec![Target { raw, range }]).await.map_err(region)?;
            if !split_keys.is_empty() {
                let current = host.split(call.ctx.clone(), split_keys, call.deadline).await?;
                return Err(region(kv::Error::EpochNotMatch { current }));
            }
            set_state(host, &call, start_ts).await?;
            STEPS.inc();
            call.ctx.epoch.version += 1;
            snapshot = self.snapshot_after_closing(&call).await?;
        }
        check_closed_by(snapshot.region(), start_ts)?;
        if has_locks(snapshot.clone()).await? {
            host.resolve_locks(&call, snapshot.region()).await?;
            if has_locks(self.snapshot(&call).await?).await? {
                return Err(busy("the region still has locks"));
            }
        }
        // An async commit or 1PC may have committed one above the latest timestamp. The flashback's `commit_ts` must be higher.
        let skipped = (self.timestamps)(call.deadline).await;
        skipped.map(drop).ok_or_else(|| busy("failed to get a timestamp from PD"))
    }

    /// Reverts the call's region and reopens it. A zero `commit_ts` only reopens it, which cancels the flashback.
    ///
    /// This covers the whole region, whatever range the caller names: no later request could revert the rest.
    pub async fn finish_flashback(&self, host: &dyn FlashbackHost, call: Call, flashback: Flashback) -> Result<()> {
        self.keys(&call)?;
        let snapshot = self.snapshot(&call).await?;
        check_closed_by(snapshot.region(), flashback.start_ts)?;
        if flashback.commit_ts.is_some() {
            self.revert(&call, snapshot, flashback).await?;
        }
        set_state(host, &call, Ts(0)).await
    }

    async fn revert(&self, call: &Call, snapshot: SnapshotRef, flashback: Flashback) -> Result<()> {
        if !flashback.to_ts.is_some() || flashback.to_ts > flashback.start_ts || flashback.start_ts >= flashback.commit_ts {
            return Err(invalid("a flashback requires 0 < version <= start_ts < commit_ts"));
        }
        self.check_issued(flashback.commit_ts).await?;
        if has_locks(snapshot).await? {
            return Err(invalid(
                "the region has locks, so the flashback's prepare phase has not finished",
            ));
        }
        let (mut next, mut bytes_max) = (Some(Bytes::new()), BATCH_BYTES_MAX);
        while let Some(start) = next.clone() {
            // One snapshot for all batches would keep compacted files alive.
            let snapshot = self.snapshot(call).await?;
            let range = || vec![range_of(&snapshot.region().start_key, &snapshot.region().end_key)];
            self.concurrency.check_ranges_safe_point(range, flashback.to_ts)?;
            let spares_leases = self.recognizes_leases();
            let batch = run_blocking_read(move || Ok(flashback.revert(&*snapshot, &start, bytes_max, spares_leases)?)).await?;
            match self.write_batch(call, batch.changes).await {
                Ok(()) => {
                    STEPS.inc();
                    next = batch.next;
                }
                // `raft.entry-max` may be set below the size of a batch.
                Err(kv::Error::EntryTooLarge { .. }) if bytes_max > 0 => bytes_max /= 4,
                Err(error) => return Err(region(error)),
            }
        }
        Ok(())
    }

    async fn write_batch(&self, call: &Call, changes: Vec<Modify>) -> std::result::Result<(), kv::Error> {
        if changes.is_empty() {
            return Ok(());
        }
        self.throttle.admit(call, || view::changes_bytes(&changes)).await?;
        let (sender, receiver) = oneshot::channel();
        let reply = Box::new(move |written| drop(sender.send(written)));
        self.kv.write(&call.ctx, changes, call.deadline, reply);
        call::await_reply(call, receiver).await?
    }

    /// The applier reports the closing before the peer learns of it. Until then, the peer still serves reads as an open region.
    async fn snapshot_after_closing(&self, call: &Call) -> Result<SnapshotRef> {
        let mut backoff = Backoff::of(&Call {
            now: runtime::now(),
            ..call.clone()
        });
        loop {
            match call::snapshot(&*self.kv, call, runtime::now()).await {
                Err(kv::Error::EpochNotMatch { .. }) if backoff.pause().await => {}
                outcome => return outcome.map_err(region),
            }
        }
    }
}

async fn set_state(host: &dyn FlashbackHost, call: &Call, start_ts: Ts) -> Result<()> {
    let (sender, receiver) = oneshot::channel();
    host.set_state(call.ctx.clone(), start_ts, Box::new(move |result| drop(sender.send(result))));
    call::await_reply(call, receiver).await.map_err(region)?.map_err(region)
}

async fn has_locks(snapshot: SnapshotRef) -> Result<bool> {
    let first = move || snapshot.cursor(Cf::Lock, b"", b"")?.next();
    run_blocking_read(move || Ok(first().map_err(TxnError::from)?.is_some())).await
}

fn check_closed_by(bounds: &Region, start_ts: Ts) -> Result<()> {
    match view::check_open(bounds) {
        Ok(()) => Err(region(kv::Error::FlashbackNotPrepared {
            region: RegionId(bounds.id),
        })),
        Err(_) if bounds.flashback_start_ts == start_ts.0 => Ok(()),
        Err(other_flashback) => Err(region(other_flashback)),
    }
}

/// Returns those ends of the encoded range `[start, end)` that separate transactional keys of `region`.
fn split_keys(region: &Region, start: &Bytes, end: &Bytes) -> std::result::Result<Vec<Bytes>, kv::Error> {
    let round_up = |boundary: &Bytes| codec::round_up_boundary(boundary).map_or_else(|| boundary.clone(), Bytes::from);
    let (first, limit) = (round_up(&region.start_key), round_up(&region.end_key));
    let is_before = |key: &Bytes, end: &Bytes| end.is_empty() || key < end;
    if !is_before(start.max(&first), end) || !is_before(start, &limit) {
        return Err(kv::Error::KeyNotInRegion {
            key: start.clone(),
            region: region.clone(),
        });
    }
    let is_inside = |key: &&Bytes| **key > first && is_before(key, &limit);
    Ok([start, end].into_iter().filter(is_inside).cloned().collect())
}

fn range_of(start: &Bytes, end: &Bytes) -> KeyRange {
    KeyRange {
        start_key: start.clone(),
        end_key: end.clone(),
    }
}

fn invalid(reason: &'static str) -> Error {
    TxnError::Invalid { reason }.into()
}

fn busy(reason: &'static str) -> Error {
    region(kv::Error::Busy { reason })
}

#[cfg(test)]
mod tests;
