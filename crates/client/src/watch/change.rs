//! What a watch delivers.

use std::time::SystemTime;

use base::Ts;
use bytes::Bytes;
use proto::ferrite_raft::Cause;

use super::Checkpoint;

/// The kind of a [`Change`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeKind {
    /// The key was set.
    Put,
    /// The key was deleted. It need not have existed.
    Delete,
    /// All keys from `key` up to `end_key` were deleted.
    DeleteRange,
    /// An import or a restore wrote keys from `key` up to `end_key` in bulk. Read that range again.
    Ingest,
}

impl ChangeKind {
    /// Returns the name that `ferrite ctl watch` and the other languages use.
    pub fn name(self) -> &'static str {
        match self {
            ChangeKind::Put => "put",
            ChangeKind::Delete => "delete",
            ChangeKind::DeleteRange => "delete_range",
            ChangeKind::Ingest => "ingest",
        }
    }

    /// Returns true if the change concerns a range instead of one key.
    pub fn is_range(self) -> bool {
        matches!(self, ChangeKind::DeleteRange | ChangeKind::Ingest)
    }
}

/// One change of a watched key or range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub kind: ChangeKind,
    /// The key, or the start of the range.
    pub key: Bytes,
    /// The exclusive end of the range, where empty means unbounded. Empty for a put or a delete.
    pub end_key: Bytes,
    /// The new value of a put. Empty for the other kinds.
    pub value: Bytes,
    /// The value before a put or a delete, if the watch asked for it. `None` if the key was absent. TiKV also reports
    /// an empty value as absent.
    pub old_value: Option<Bytes>,
    /// All initial values have the timestamp of their snapshot.
    pub commit_ts: Ts,
    /// Identifies the transaction. Equals `commit_ts` for raw keys, ranges and snapshots.
    pub start_ts: Ts,
    /// When the value was committed, for [`Check::commit_ts`](crate::Check::commit_ts). It differs from `commit_ts` only in the
    /// initial values of Ferrite's transactional keys.
    pub value_ts: Ts,
    /// The expiry of a transactional key is reported as a delete, within a minute. That of a raw key is not reported.
    pub expires_at: Option<SystemTime>,
    /// True for the delete with which a store removes an expired value.
    pub is_expiry: bool,
}

impl Change {
    /// Creates a change without values.
    pub fn new(kind: ChangeKind, key: Bytes, ts: Ts) -> Change {
        Change {
            kind,
            key,
            end_key: Bytes::new(),
            value: Bytes::new(),
            old_value: None,
            commit_ts: ts,
            start_ts: ts,
            value_ts: ts,
            expires_at: None,
            is_expiry: false,
        }
    }

    /// Returns [`Change::expires_at`] in milliseconds since the Unix epoch.
    pub fn expires_at_ms(&self) -> Option<u64> {
        base::expiry::Expiry::from(self.expires_at).ms()
    }

    /// Estimates the memory that the change occupies in a buffer.
    pub(super) fn size(&self) -> usize {
        let old_value = self.old_value.as_ref().map_or(0, Bytes::len);
        2 * size_of::<Change>() + self.key.len() + self.end_key.len() + self.value.len() + old_value
    }
}

/// Consecutive changes and the position after them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeBatch {
    /// Whole transactions, ordered by commit timestamp, start timestamp and key. A range follows the keys of its
    /// timestamp. Empty if the batch only reports progress.
    pub changes: Vec<Change>,
    /// Every change up to this position has been delivered. Pass it as [`WatchOptions::after`](super::WatchOptions::after) to
    /// resume. Its timestamp is zero in every batch of a snapshot but the last.
    pub checkpoint: Checkpoint,
    /// True if the changes are the initial values that [`WatchOptions::snapshot`](super::WatchOptions::snapshot) asked for.
    pub snapshot: bool,
}

/// For Ferrite's own tools: a break in history that no [`Change`] describes. The consumer must copy its keys again.
///
/// Each region reports its own part, and a part can repeat. A restore is reported when it begins and when it has ended.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Break {
    /// Its place among the changes. If it has ended, the keys can be read from this timestamp on.
    pub ts: Ts,
    /// False if a restore has begun. The keys have no valid state until it has ended.
    pub has_ended: bool,
    pub key: Bytes,
    /// Exclusive. Empty means unbounded.
    pub end_key: Bytes,
    pub cause: Cause,
    /// If it has ended, the first timestamp that cannot be read. Otherwise, when the restore began.
    pub from_ts: Ts,
}

impl Break {
    /// Estimates the memory that the break occupies in a buffer.
    pub(super) fn size(&self) -> usize {
        2 * size_of::<Break>() + self.key.len() + self.end_key.len()
    }
}
