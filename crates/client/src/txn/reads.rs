//! Remembers what a transaction has read, as far as its commit depends on that. Keys are in wire form, unless noted.
//!
//! Every transaction notes the values that expire, because it must not write or lock one after its expiry. A serializable one
//! notes all reads of its snapshot, which become the [`Validation`] of its commit. A savepoint undoes none of this, because the
//! program may have acted on the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::Ts;
use base::apply::Condition;
use bytes::Bytes;
use parking_lot::Mutex;
use proto::kvrpcpb::KvPair;

use super::turns::Subjects;
use crate::Isolation;
use crate::keys::{KeyForm, KeyRange};
use crate::scan::{ScanOptions, after};

/// Limits the memory of long scans. After reading more values that expire, a transaction counts all its keys as read.
const EXPIRING_KEYS_MAX: usize = 65_536;
/// A key with a larger value is validated by a scan, which can leave the value out.
const SMALL_VALUE_BYTES_MAX: usize = 16 << 10;

/// Clones share the notes, because a scan does not borrow its transaction.
#[derive(Clone)]
pub(super) struct Reads {
    pub is_serializable: bool,
    notes: Arc<Mutex<Notes>>,
}

/// What a read has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Seen {
    Absent,
    Value,
    LargeValue,
    /// A pessimistic insert was rejected because of some value, which need not be that of the snapshot.
    Exists,
}

/// What must hold at the commit timestamp.
#[derive(Clone, Debug, Default)]
pub(crate) struct Validation {
    /// The snapshot of `keys` and `ranges`.
    pub read_ts: Ts,
    pub keys: Vec<(Bytes, Seen)>,
    /// Each with the number of its pairs.
    pub ranges: Vec<(KeyRange, usize)>,
    pub guards: Vec<(Bytes, Condition)>,
}

#[derive(Default)]
struct Notes {
    /// When the transaction first read or locked each key whose value may expire.
    expiring: BTreeMap<Bytes, Ts>,
    /// The same for all other keys, once `expiring` is full.
    overflow_ts: Option<Ts>,
    /// Under snapshot isolation, only the first few, which matter for turns.
    keys: BTreeSet<(Bytes, Seen)>,
    scans: Vec<Scan>,
    /// The subject and the first key of scans that are not in `scans`, as user keys.
    heads: Vec<(Bytes, Bytes)>,
}

/// The progress of a scan, in user keys.
struct Scan {
    /// Names the scan's turn.
    subject: Bytes,
    range: KeyRange,
    options: ScanOptions,
    last: Option<Bytes>,
    pairs: usize,
    has_ended: bool,
}

impl Reads {
    pub fn new(isolation: Isolation) -> Reads {
        Reads {
            is_serializable: isolation == Isolation::Serializable,
            notes: Arc::default(),
        }
    }

    /// Notes that the transaction relies on the value that `key` had at `ts`, which may expire.
    pub fn rely_on(&self, key: &[u8], ts: Ts) {
        // A slice would keep a whole response allocated.
        self.notes.lock().expiring.entry(Bytes::copy_from_slice(key)).or_insert(ts);
    }

    /// Undoes [`Reads::rely_on`] before a locking read, whose result replaces that of the snapshot.
    pub fn stop_relying_on(&self, key: &Bytes) {
        self.notes.lock().expiring.remove(key);
    }

    /// Returns the timestamp of [`Reads::rely_on`], or zero.
    pub fn relied_on_at(&self, key: &Bytes) -> Ts {
        let notes = self.notes.lock();
        notes.expiring.get(key).copied().or(notes.overflow_ts).unwrap_or_default()
    }

    /// Notes the values with an expiry among those that were read at `ts`.
    pub fn on_pairs(&self, pairs: &[KvPair], ts: Ts) {
        for pair in pairs.iter().filter(|pair| pair.ferrite_expires_at > 0) {
            if self.notes.lock().expiring.len() < EXPIRING_KEYS_MAX {
                self.rely_on(&pair.key, ts);
            } else {
                let earliest = &mut self.notes.lock().overflow_ts;
                *earliest = Some(earliest.unwrap_or(ts).min(ts));
            }
        }
    }

    /// Notes a read of a key that the transaction has not locked.
    pub fn on_key(&self, key: &Bytes, seen: Seen) {
        let keys = &mut self.notes.lock().keys;
        if self.is_serializable || keys.len() < Subjects::MAX {
            keys.insert((key.clone(), seen));
        }
    }

    /// Returns the first keys that were read, and that the transaction also writes or locks.
    pub fn updated(&self, is_written: impl Fn(&Bytes) -> bool) -> Vec<Bytes> {
        let notes = self.notes.lock();
        let keys = notes.keys.iter().map(|(key, _)| key).filter(|key| is_written(key));
        keys.take(Subjects::MAX).cloned().collect()
    }

    /// Notes the first key of a scan that is not validated.
    pub fn on_head(&self, subject: Bytes, key: &[u8]) {
        let heads = &mut self.notes.lock().heads;
        if heads.len() < Subjects::MAX {
            heads.push((subject, Bytes::copy_from_slice(key)));
        }
    }

    /// Returns the subjects of the first scans, each with the part in which two writers that have both scanned it conflict.
    pub fn scanned(&self, form: &KeyForm) -> Vec<(Bytes, KeyRange)> {
        let notes = self.notes.lock();
        let validated = notes
            .scans
            .iter()
            .filter_map(|scan| Some((scan.subject.clone(), scan.consumed()?)));
        let all = validated.chain(notes.heads.iter().cloned().map(|(start, key)| (start, KeyRange::key(key))));
        Vec::from_iter(
            all.take(Subjects::MAX)
                .map(|(start, part)| (form.wire(start), form.wire_range(part))),
        )
    }

    /// Notes a scan of user keys. Call the result with each stored key that is consumed, and with `None` at the end.
    pub fn on_scan(&self, subject: Bytes, range: KeyRange, options: ScanOptions) -> impl Fn(Option<&Bytes>) + use<> {
        let (shared, mut notes) = (self.notes.clone(), self.notes.lock());
        let index = notes.scans.len();
        notes.scans.push(Scan {
            subject,
            range,
            options,
            last: None,
            pairs: 0,
            has_ended: false,
        });
        move |key: Option<&Bytes>| {
            let scan = &mut shared.lock().scans[index];
            match key {
                Some(key) => (scan.last, scan.pairs) = (Some(Bytes::copy_from_slice(key)), scan.pairs + 1),
                None => scan.has_ended = true,
            }
        }
    }

    /// Returns the reads to validate. It leaves out the keys for which the prewrite detects every change since the snapshot.
    pub fn validation(&self, form: &KeyForm, read_ts: Ts, is_protected: impl Fn(&Bytes) -> bool) -> Validation {
        let notes = self.notes.lock();
        let unprotected = notes
            .keys
            .iter()
            .filter(|(key, _)| self.is_serializable && !is_protected(key))
            .cloned();
        let (large, keys): (Vec<_>, Vec<_>) = unprotected.partition(|(_, seen)| *seen == Seen::LargeValue);
        let scanned = notes
            .scans
            .iter()
            .filter_map(|scan| Some((form.wire_range(scan.consumed()?), scan.pairs)));
        Validation {
            read_ts,
            keys,
            ranges: scanned
                .chain(large.into_iter().map(|(key, _)| (KeyRange::key(key), 1)))
                .collect(),
            guards: Vec::new(),
        }
    }
}

impl Seen {
    pub fn of(pair: Option<&KvPair>) -> Seen {
        match pair {
            None => Seen::Absent,
            Some(pair) if pair.value.len() <= SMALL_VALUE_BYTES_MAX => Seen::Value,
            Some(_) => Seen::LargeValue,
        }
    }
}

impl Validation {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty() && self.guards.is_empty()
    }
}

impl Scan {
    fn consumed(&self) -> Option<KeyRange> {
        let mut range = self.range.clone();
        if self.has_ended && self.pairs < self.options.limit {
            return Some(range);
        }
        let last = self.last.as_ref()?;
        if self.options.reverse {
            range.start = last.clone();
        } else {
            range.end = after(last);
        }
        Some(range)
    }
}

/// Returns the pair of `key` among sorted pairs.
pub(super) fn find<'a>(pairs: &'a [KvPair], key: &Bytes) -> Option<&'a KvPair> {
    pairs.binary_search_by(|pair| pair.key.cmp(key)).ok().map(|at| &pairs[at])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Mode;

    #[test]
    fn only_the_consumed_part_of_a_scan_is_validated() {
        for (limit, reverse, consumed, expected) in [
            (9, false, &[][..], None),
            (9, false, &[None], Some(("a".."z", 0))),
            (9, false, &[Some("c")], Some(("a".."c\0", 1))),
            (9, true, &[Some("c")], Some(("c".."z", 1))),
            (9, false, &[Some("c"), None], Some(("a".."z", 1))),
            (1, false, &[Some("c"), None], Some(("a".."c\0", 1))),
        ] {
            let (reads, keys_only) = (Reads::new(Isolation::Serializable), false);
            let on_next = reads.on_scan(
                "a".into(),
                ("a".."z").into(),
                ScanOptions {
                    limit,
                    reverse,
                    keys_only,
                },
            );
            consumed.iter().for_each(|key| on_next(key.map(Bytes::from).as_ref()));
            let mut validation = reads.validation(&KeyForm::V1(Mode::Txn), Ts(5), |_| false);
            assert_eq!(validation.ranges.pop(), expected.map(|(range, pairs)| (range.into(), pairs)));
        }
    }
}
