//! [`Record`]: a change inside the client. Programs construct [`Change`], so that type cannot get more fields.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;

use super::{Change, ChangeBatch, ChangeDetails, ChangeKind};

/// A [`Change`] with its [`ChangeDetails`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub kind: ChangeKind,
    pub key: Bytes,
    pub end_key: Bytes,
    pub value: Bytes,
    pub old_value: Option<Bytes>,
    pub commit_ts: Ts,
    pub start_ts: Ts,
    pub expiry: Expiry,
    pub is_expiry: bool,
    /// When an initial value was committed, or zero. TiKV does not report it.
    pub value_ts: Ts,
}

/// A [`ChangeBatch`] of records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordBatch {
    pub changes: Vec<Record>,
    pub checkpoint: Ts,
    pub snapshot: bool,
}

impl Record {
    /// Creates a change without values.
    pub fn new(kind: ChangeKind, key: Bytes, ts: Ts) -> Record {
        Record {
            kind,
            key,
            end_key: Bytes::new(),
            value: Bytes::new(),
            old_value: None,
            commit_ts: ts,
            start_ts: ts,
            expiry: Expiry::NEVER,
            is_expiry: false,
            value_ts: Ts(0),
        }
    }

    /// Estimates the memory that the change occupies in a buffer.
    pub fn size(&self) -> usize {
        let old_value = self.old_value.as_ref().map_or(0, Bytes::len);
        2 * size_of::<Change>() + self.key.len() + self.end_key.len() + self.value.len() + old_value
    }

    fn into_public(self) -> (Change, ChangeDetails) {
        let details = ChangeDetails {
            expires_at_ms: self.expiry.ms(),
            is_expiry: self.is_expiry,
            value_ts: if self.value_ts.is_some() {
                self.value_ts
            } else {
                self.commit_ts
            },
        };
        let change = Change {
            kind: self.kind,
            key: self.key,
            end_key: self.end_key,
            value: self.value,
            old_value: self.old_value,
            commit_ts: self.commit_ts,
            start_ts: self.start_ts,
            expires_at: self.expiry.is_some().then(|| self.expiry.seconds()),
        };
        (change, details)
    }
}

impl RecordBatch {
    pub fn into_public(self) -> (ChangeBatch, Vec<ChangeDetails>) {
        let (changes, details) = self.changes.into_iter().map(Record::into_public).unzip();
        let batch = ChangeBatch {
            changes,
            checkpoint: self.checkpoint,
            snapshot: self.snapshot,
        };
        (batch, details)
    }
}
