//! The checks of a prewrite that its own keys' records cannot answer: breaks in history, and the reads of a one-step commit.

use base::Ts;
use engine::kv::Range;
use proto::kvrpcpb::KeyRange;

use super::Action;
use crate::command::Prewrite;
use crate::error::{ConflictReason, Error, Result};
use crate::read_set::{ReadSet, Validator, Validity};

impl Action<'_> {
    /// Fails if a break has changed the mutated keys since the transaction began. A restore or a range deletion leaves no newer
    /// record to conflict with.
    pub(super) fn check_history(&self, prewrite: &Prewrite) -> Result<()> {
        let keys = prewrite
            .mutations
            .iter()
            .map(|mutation| Range::key(mutation.key.encoded().clone()));
        self.check_breaks(keys, prewrite.start_ts)
    }

    /// Returns true if `reads` hold at `commit_ts`, and false if the client must validate them.
    pub(super) fn validate(&self, prewrite: &Prewrite, reads: &ReadSet, commit_ts: Ts) -> Result<bool> {
        let concurrency = self.input.concurrency;
        let bounds = |range: Range| KeyRange {
            start_key: range.start,
            end_key: range.end,
        };
        concurrency.check_ranges_safe_point(|| reads.read_ranges().map(bounds).collect(), reads.read_ts)?;
        self.check_breaks(reads.read_ranges(), reads.read_ts)?;
        let validator = Validator::new(
            self.input.snapshot,
            self.reader,
            concurrency.expiry_clock(),
            reads.read_ts,
            commit_ts,
        );
        match validator.validate(reads)? {
            Validity::Valid => Ok(true),
            Validity::Declined => Ok(false),
            // Clients recognize a stale read by the missing `conflict_start_ts`.
            Validity::Stale(key) => Err(Error::WriteConflict {
                start_ts: prewrite.start_ts,
                conflict_start_ts: Ts(0),
                conflict_commit_ts: commit_ts,
                key,
                primary: prewrite.primary.clone(),
                reason: ConflictReason::Optimistic,
            }),
        }
    }

    fn check_breaks(&self, ranges: impl Iterator<Item = Range>, ts: Ts) -> Result<()> {
        if self.input.checks_breaks
            && let Some(event) = self.input.snapshot.feed_state()?.break_for_read(&Vec::from_iter(ranges), ts)
        {
            let (cause, at) = (event.cause(), Ts(event.ts));
            return Err(Error::BrokenHistory { ts, cause, at });
        }
        Ok(())
    }
}
