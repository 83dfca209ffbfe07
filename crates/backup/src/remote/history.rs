//! What the [`breaks`](super::breaks) in history and the closed ranges mean for a backup, a restore and a flashback.

use base::Ts;
use proto::error_code::ErrorCode;
use storage::ApiVersion;

use super::breaks::{Break, History};
use crate::Error;

/// Rejects a job on fenced keys.
pub const FENCED: &str = "some of the keys belong to a standby or are fenced; change them in the primary, which \
                          `ferrite ctl status` names";

/// Returns why the transactional keys of `history` cannot be flashed back to `to_ts`.
pub fn flashback_obstacle(api: ApiVersion, history: &History, to_ts: Ts) -> Option<String> {
    if let Some(open) = history.open_restore() {
        Some(unfinished_restore(api, open))
    } else if let Some(found) = history.unreadable_at(to_ts) {
        Some(format!(
            "the state at that time is lost because of {}; choose a later time, or restore a backup",
            found.display(api)
        ))
    } else {
        (!history.fences.is_empty()).then(|| FENCED.to_owned())
    }
}

/// Rejects a job on the keys of an `open` restore.
pub fn unfinished_restore(api: ApiVersion, open: &Break) -> String {
    format!(
        "the keys are partly written by {}; repeat the restore, or give it up with `ferrite ctl job remove`",
        open.display(api)
    )
}

/// Returns true if a store has rejected a read because of a break, or because a job has closed the keys.
pub fn is_broken_read(error: &Error) -> bool {
    let Error::Rpc { message, .. } = error else { return false };
    matches!(
        ErrorCode::decode(message),
        ErrorCode::BrokenHistory | ErrorCode::Closed | ErrorCode::Fenced
    )
}
