//! Finds the breaks in the target's history after which a standby may differ from its source.
//!
//! The follower does not notice a write that the target has lost, so its later recovery points are wrong too. It therefore lists
//! the target's breaks from time to time, and stores how far it has checked. Its GC barrier keeps all later breaks, and whatever
//! uses a recovery point looks for them first.

use base::Ts;
use proto::ferrite_backup::StandbyCheckpoint;

use crate::breaks::{Break, Cause, History};
use crate::migrate::checked_ts;

/// Returns the latest break that invalidates the standby's data or its recovery point.
pub(crate) fn find_damage<'h>(history: &'h History, state: &StandbyCheckpoint, is_txn: bool) -> Option<&'h Break> {
    let checked = checked_ts(state);
    let is_unrepaired = |found: &&Break| changes_data(found.cause(), is_txn) && found.times().end > checked;
    let point = Some(Ts(state.target_ts)).filter(|ts| is_txn && *ts > Ts(0));
    let unrepaired = history.breaks.iter().rfind(is_unrepaired);
    unrepaired.or_else(|| history.unreadable_at(point?))
}

pub(crate) fn changes_data(cause: Cause, is_txn: bool) -> bool {
    match cause {
        Cause::UnsafeRecovery | Cause::Restore | Cause::Unknown => true,
        // A follower of raw data deletes ranges itself.
        Cause::RangeDeletion
        | Cause::Destruction
        | Cause::Drop
        | Cause::Ingestion
        | Cause::IndexBackfill
        | Cause::Forgotten
        | Cause::Unrecorded => is_txn,
        Cause::PdRecovery | Cause::TimestampJump | Cause::Promotion | Cause::Creation => false,
    }
}
