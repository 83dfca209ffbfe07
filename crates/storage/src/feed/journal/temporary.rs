//! Temporary journals: a backup has the stores journal its raw keys while it copies them.
//!
//! A temporary range is a journaled range whose timestamp has the bit [`TEMPORARY_JOURNAL`]. It follows splits, merges and Raft
//! snapshots like any other, but no feed can subscribe to it, and `ferrite ctl feed` does not list it. Keys that have opted in to
//! feeds keep that journal, and a backup only reads it.

use std::time::Duration;

use base::{RegionId, Ts, runtime};
use engine::kv::{self, FeedState, Range, feed_state, journal};
use engine::{Cursor, Result as EngineResult};
use feed::TEMPORARY_JOURNAL;
use proto::ferrite_raft::JournaledRange;

use crate::call::{self, Call};
use crate::feed::Feeds;
use crate::stamps::NO_TIMESTAMP;

const WRITE_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Feeds {
    /// Journals `range`, which must be within the call's region. Returns a timestamp above which the journal has every write.
    /// All other writes have been applied by then.
    pub async fn start_temporary_journal(&self, call: &Call, range: &Range) -> Result<Ts, kv::Error> {
        if self.journal_state(call.ctx.region).journaled_since(range).is_none() {
            let _latch = self.parts.raw.latch_region(call).await.ok_or(kv::Error::StaleCommand)?;
            let term = call::snapshot(&*self.parts.kv, call, runtime::now()).await?.term();
            self.enable_journal(call, term, range, TEMPORARY_JOURNAL).await?;
        }
        let ts = self.stamper.timestamp(call.deadline).await.ok_or(NO_TIMESTAMP)?;
        self.wait_for_stamped_writes(call, ts).await.map(|()| ts)
    }

    /// Returns the temporary ranges of a region, as far as this store has applied its log.
    pub fn temporary_journals(&self, region: RegionId) -> Vec<Range> {
        let state = self.journal_state(region);
        let temporary = state.journaled().iter().filter(|range| is_temporary(range));
        temporary.map(|range| Range::new(&range.start, &range.end)).collect()
    }

    /// Ends the temporary journals of the call's region for which `is_unused` holds, and deletes their entries.
    pub async fn drop_temporary_journals(&self, call: &Call, is_unused: impl Fn(&Range) -> bool) -> Result<(), kv::Error> {
        let _latch = self.parts.raw.latch_region(call).await.ok_or(kv::Error::StaleCommand)?;
        let term = call::snapshot(&*self.parts.kv, call, runtime::now()).await?.term();
        for range in self.temporary_journals(call.ctx.region) {
            if is_unused(&range) {
                self.disable_journal(call, term, &range).await?;
            }
        }
        Ok(())
    }

    /// Waits until this store has no write of the call's region in flight whose timestamp may be at or below `ts`.
    pub async fn wait_for_stamped_writes(&self, call: &Call, ts: Ts) -> Result<(), kv::Error> {
        let is_earlier = |(of, below)| [call.ctx.region, feed_state::STORE].contains(&of) && below < ts;
        while self.stamper.in_flight().into_iter().any(is_earlier) {
            if runtime::now() >= call.deadline {
                let reason = "a raw write is in progress";
                return Err(kv::Error::Busy { reason });
            }
            runtime::sleep(WRITE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the journal's entries in `range`. It may omit those up to `after`. May block.
    pub fn journal_cursor(&self, range: &Range, after: Ts) -> EngineResult<Box<dyn Cursor>> {
        let (start, end) = journal::engine_range(range);
        let mut cursor = self.parts.engine.snapshot().cursor(journal::CF, &start, &end)?;
        cursor.bypass_cache();
        cursor.skip_versions_up_to(after.0);
        Ok(cursor)
    }

    /// Returns true if an earlier [`Feeds::journal_cursor`] had every write of `range` above `after`. `state` is the region's.
    pub fn is_journal_complete(&self, state: &FeedState, range: &Range, after: Ts) -> bool {
        let (safe_points, parts) = (self.parts.txn.concurrency().safe_point().all(), state.clipped(range));
        let is_older = |part: &JournaledRange| part.since_ts & !TEMPORARY_JOURNAL <= after.0;
        state.journaled_since(range).is_some()
            && parts.journaled().iter().all(is_older)
            && safe_points.of_journal_range(&range.start, &range.end) <= after
    }
}

/// A range that has never got its timestamp counts too, so that it is dropped in the end.
pub(super) fn is_temporary(range: &JournaledRange) -> bool {
    range.since_ts & TEMPORARY_JOURNAL != 0
}
