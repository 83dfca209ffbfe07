//! Rejects the reads that a [break in history](engine::kv::breaks) prevents, and the requests for keys that a job has
//! [closed](engine::kv::claims).
//!
//! A break is stored and published before it changes any data. A read compares its timestamp with the store's newest break
//! after it has taken its snapshot. Only an older read looks for the breaks of its keys, and finds them in that same snapshot.

use base::{Ts, runtime};
use engine::kv::claims::Target;
use engine::kv::{self, FeedState, Range, ReadMark, SnapshotRef, Tap};
use proto::kvrpcpb::KeyRange;
use txn::{Command, Error as TxnError};

use super::read::region;
use super::{Error, Result, Txn};
use crate::call::{self, Call};
use crate::offload;

impl Txn {
    /// Waits for the range deletions and ingestions that may be dated before `ts`.
    pub(super) async fn wait_for_breaks(&self, call: &Call, ts: Ts) -> Result<()> {
        let Some(stamper) = self.stamper() else { return Ok(()) };
        if !stamper.wait_for_writes(call.ctx.region, ts, call.deadline).await {
            let reason = "a range deletion or an ingestion is in progress";
            return Err(region(kv::Error::Busy { reason }));
        }
        Ok(())
    }

    /// Returns false if a read at `ts` needs no [`Txn::check_history`]. Call it after taking the snapshot.
    pub(super) fn may_prevent_read(&self, ts: Ts) -> bool {
        self.stamper().is_some_and(|stamper| stamper.tap.may_prevent_read(ts))
    }

    /// Returns the store's tap, if it serves change feeds and jobs.
    pub fn tap(&self) -> Option<&Tap> {
        self.stamper().map(|stamper| &*stamper.tap)
    }

    /// Call it before taking the snapshot of a read.
    pub fn mark_read(&self) -> ReadMark {
        self.tap().map(Tap::mark_read).unwrap_or_default()
    }

    /// Fails if a job has closed some of the encoded `ranges` to a read at `ts`. Call it after taking the snapshot.
    pub(super) fn check_open(
        &self,
        ctx: &kv::Context,
        mark: ReadMark,
        ts: Ts,
        ranges: impl FnOnce() -> Vec<KeyRange>,
    ) -> Result<()> {
        let Some(tap) = self.tap() else { return Ok(()) };
        tap.check_read(ctx, mark, ts, || targets_of(ranges_of(ranges())))
            .map_err(region)
    }

    /// Fails if the encoded `ranges` of `view` cannot be reproduced at `ts`.
    pub(super) async fn check_history(&self, call: &Call, view: SnapshotRef, ranges: Vec<KeyRange>, ts: Ts) -> Result<()> {
        let (state, ranges) = (read_state(call, view).await?, ranges_of(ranges));
        if let Some(event) = state.break_for_read(&ranges, ts) {
            let (cause, at) = (event.cause(), Ts(event.ts));
            return Err(TxnError::BrokenHistory { ts, cause, at }.into());
        }
        // A follower publishes the end of a claim before its snapshots have the break that takes the claim's place.
        let Some(tap) = self.tap() else { return Ok(()) };
        tap.check_read_of(&state, &call.ctx, ts, targets_of(ranges)).map_err(region)
    }

    /// Returns the keys of a command if a claim may reject them. The check of its write is not enough: the command may reveal the
    /// keys without writing them, and a pessimistic lock may stay in memory.
    pub(super) fn closed_keys(&self, call: &Call, command: &Command) -> Option<Vec<Target>> {
        let tap = self.tap().filter(|_| command.starts_work())?;
        let is_rejected = tap.check_fences(&call.ctx, targets_of(command.ranges())).is_err();
        is_rejected.then(|| targets_of(command.ranges()).collect())
    }

    /// Checks a write of `targets` as the confirmed leader, and returns the value for [`kv::Context::checked_fences`].
    pub(crate) async fn check_fences(&self, call: &Call, targets: Vec<Target>) -> std::result::Result<u32, kv::Error> {
        let Some(stamper) = self.stamper() else { return Ok(0) };
        if let Ok(checked) = stamper.tap.check_fences(&call.ctx, targets.clone()) {
            return Ok(checked);
        }
        let mut call = call.clone();
        call.ctx.replica_read = false;
        call::snapshot(&*self.kv, &call, runtime::now()).await?;
        stamper.tap.check_fences(&call.ctx, targets)
    }
}

/// Fails if the versions above `base_ts` may not describe all changes of the encoded `ranges` of `view`.
pub(super) async fn check_increment(call: &Call, view: SnapshotRef, ranges: Vec<KeyRange>, base_ts: Ts) -> Result<()> {
    let Some(event) = read_state(call, view).await?.break_for_increment(&ranges_of(ranges), base_ts) else {
        return Ok(());
    };
    let (cause, at) = (event.cause(), Ts(event.ts));
    Err(Error::BrokenIncrement { base_ts, cause, at })
}

async fn read_state(call: &Call, view: SnapshotRef) -> Result<FeedState> {
    let state = offload::state(call.deadline, move || view.feed_state()).await;
    Ok(state.map_err(region)?.map_err(TxnError::from)?)
}

fn targets_of(ranges: impl IntoIterator<Item = Range>) -> impl Iterator<Item = Target> {
    ranges.into_iter().map(|range| Target { raw: false, range })
}

fn ranges_of(ranges: Vec<KeyRange>) -> Vec<Range> {
    Vec::from_iter(ranges.into_iter().map(|range| Range::from(range.start_key..range.end_key)))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use bytes::Bytes;
    use txn::mvcc::ReadOptions;

    use std::time::Duration;

    use super::*;
    use crate::inbox::Inbox;
    use crate::stamps::Stamper;
    use crate::txn::fixture::{Store, commit, put};
    use crate::txn::tests::call;

    #[tokio::test]
    async fn a_read_above_a_range_deletion_in_flight_waits_for_it() {
        let (store, call) = (Store::start(Default::default()).await, call(Duration::from_secs(20)));
        let (txn, start_ts) = (&store.txn, store.timestamp());
        let (kv, timestamps, concurrency) = (txn.kv.clone(), txn.timestamps.clone(), txn.concurrency.clone());
        txn.set_stamper(Arc::new(Stamper::new(
            Arc::default(),
            kv,
            timestamps,
            concurrency,
            Arc::new(Inbox::new(0)),
        )));
        txn.run(&call, Command::Prewrite(put("k", "v", start_ts))).await.unwrap();
        txn.run(&call, commit("k", start_ts, store.timestamp())).await.unwrap();
        store.kv.hold_writes();
        let (start, end, notify_only) = (Bytes::new(), Bytes::new(), false);
        let read = async {
            while store.kv.held_writes() == 0 {
                tokio::task::yield_now().await;
            }
            let mut get = pin!(txn.get(&call, "k".into(), ReadOptions::snapshot(store.timestamp())));
            assert!(runtime::timeout(Duration::from_millis(30), &mut get).await.is_err());
            store.kv.release_write();
            get.await
        };
        let (_, found) = tokio::try_join!(txn.run(&call, Command::DeleteRange { start, end, notify_only }), read).unwrap();
        assert_eq!(found, None);
        assert!(!txn.shell.is_deleting_range());
    }
}
