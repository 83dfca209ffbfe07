//! What an engine knows about a key range without reading it (RFC 33).
//!
//! # Problem
//!
//! Splits, quotas, GC and the TTL sweeps each need a few facts about a range. A scan finds them, but its cost follows the size
//! of the store instead of the work.
//!
//! # Rule
//!
//! Each memtable and each run of SSTs is divided into [`Slice`]s of adjacent keys, and each slice has a [`Summary`].
//!
//! - **Counts are estimates.** They include overwritten and deleted entries until a compaction drops those.
//! - **Bounds are safe.** Every visible pair lies in a slice whose bounds include its timestamp and its expiry. A bound may be
//!   wider than necessary, so use it to choose what to read, and then decide from the data.
//!
//! # Example
//!
//! ```text
//! source 0, a memtable:                [k at 50]
//! source 1, a run:       [a..f: 10 to 20] [g..p: 10 to 30] [q..z: 10 to 40, garbage at 40]
//! ```
//!
//! A backup of the changes after 35 reads `k` and `q..z`. GC at 45 reads `q..z`. GC at 50 also reads `k`, because an older
//! version of it may be in `g..p`, although neither slice has garbage by itself.

mod builder;

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;

pub(crate) use builder::Builder;
pub use builder::expiry_of_record;

/// Adjacent entries of one source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    /// At or before the first entry, and within the requested range. It can lie between the versions of a key, as can `end`.
    pub start: Bytes,
    /// Exclusive, greater than `start`, and within the requested range. A region's slice has an empty end if it is unbounded.
    pub end: Bytes,
    /// Numbers the memtables and runs of one snapshot, from the newest. The slices of one source are disjoint.
    pub source: usize,
    /// The ID of the SST, if the slice is in one. SSTs never change, and an open engine reuses no ID.
    pub sst: Option<u64>,
    pub summary: Summary,
}

/// Counts and bounds of some entries. The default describes no entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Pairs and tombstones.
    pub entries: u64,
    /// The pairs. In [`Cf::Write`](crate::Cf::Write), all versions of a key count as one.
    pub keys: u64,
    /// The engine's own deletion markers. The commit record of a delete is a pair.
    pub tombstones: u64,
    /// The uncompressed size of the pairs' keys and values, including values in blob files.
    pub bytes: u64,
    /// The space on disk, including blob files. For a memtable, the size of the keys and values.
    pub stored_bytes: u64,
    /// Inclusive bounds of the timestamps in [`Cf::Write`](crate::Cf::Write). Only `ts_max` includes those of tombstones.
    pub ts_min: Ts,
    pub ts_max: Ts,
    /// Below this safe point, no commit record here is garbage, except because of a version in another source or outside the
    /// requested range. A put is garbage from the timestamp of the next put or delete on, and any other record from its own.
    /// [`Ts::MAX`] means never.
    pub garbage_at: Ts,
    /// The same for the garbage that cannot be left to compactions: a delete, a put with a long value, and the many records of
    /// one key.
    pub urgent_at: Ts,
    /// The commit records that are garbage at some safe point.
    pub garbage: u64,
    /// Whether a put may have its value in [`Cf::Default`](crate::Cf::Default).
    pub has_long_values: bool,
    /// The expiries of commit records, or of raw values in the layout of API V1TTL.
    pub expiring: Expiring,
    /// The expiries of raw values in the layout of API V2. The engine does not know which layout the store uses.
    pub expiring_v2: Expiring,
}

/// The pairs that have an expiry. The default describes none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Expiring {
    /// Both bounds are inclusive, and are [`Expiry::NEVER`] if no pair expires.
    pub first: Expiry,
    pub last: Expiry,
    /// Their part of [`Summary::bytes`].
    pub bytes: u64,
}

impl Default for Summary {
    fn default() -> Summary {
        Summary {
            entries: 0,
            keys: 0,
            tombstones: 0,
            bytes: 0,
            stored_bytes: 0,
            ts_min: Ts::MAX,
            ts_max: Ts(0),
            garbage_at: Ts::MAX,
            urgent_at: Ts::MAX,
            garbage: 0,
            has_long_values: false,
            expiring: Expiring::default(),
            expiring_v2: Expiring::default(),
        }
    }
}

impl Summary {
    /// The widest bounds and no counts, for entries that nobody has summarized.
    pub fn unknown() -> Summary {
        Summary {
            ts_min: Ts(0),
            ts_max: Ts::MAX,
            garbage_at: Ts(0),
            urgent_at: Ts(0),
            has_long_values: true,
            expiring: Expiring::UNKNOWN,
            expiring_v2: Expiring::UNKNOWN,
            ..Summary::default()
        }
    }

    /// Returns true if this includes an SST whose summary is missing or corrupt.
    pub fn is_unknown(&self) -> bool {
        self.expiring.first.is_some() && !self.expiring.last.is_some()
    }

    /// The summary of all `slices` together.
    pub fn of<'a>(slices: impl IntoIterator<Item = &'a Slice>) -> Summary {
        let mut total = Summary::default();
        slices.into_iter().for_each(|slice| total.add(&slice.summary));
        total
    }

    /// The entries that are not tombstones.
    pub fn pairs(&self) -> u64 {
        self.entries.saturating_sub(self.tombstones)
    }

    /// Adds the counts of `other`, and widens the bounds to include its bounds.
    pub fn add(&mut self, other: &Summary) {
        self.entries += other.entries;
        self.keys += other.keys;
        self.tombstones += other.tombstones;
        self.bytes += other.bytes;
        self.stored_bytes += other.stored_bytes;
        self.ts_min = self.ts_min.min(other.ts_min);
        self.ts_max = self.ts_max.max(other.ts_max);
        self.garbage_at = self.garbage_at.min(other.garbage_at);
        self.urgent_at = self.urgent_at.min(other.urgent_at);
        self.garbage += other.garbage;
        self.has_long_values |= other.has_long_values;
        self.expiring.add(&other.expiring);
        self.expiring_v2.add(&other.expiring_v2);
    }

    /// Estimates a `part` out of `whole` of the entries. It has the same bounds.
    pub(crate) fn scaled(&self, part: u64, whole: u64) -> Summary {
        let scale = |count| share(count, part, whole);
        let expiring = |all: Expiring| Expiring {
            bytes: scale(all.bytes),
            ..all
        };
        Summary {
            entries: scale(self.pairs()) + scale(self.tombstones),
            keys: scale(self.keys),
            tombstones: scale(self.tombstones),
            bytes: scale(self.bytes),
            stored_bytes: scale(self.stored_bytes),
            garbage: scale(self.garbage),
            expiring: expiring(self.expiring),
            expiring_v2: expiring(self.expiring_v2),
            ..*self
        }
    }
}

impl Expiring {
    const UNKNOWN: Expiring = Expiring {
        first: Expiry::from_ms(1),
        last: Expiry::NEVER,
        bytes: 0,
    };

    #[inline]
    fn add(&mut self, other: &Expiring) {
        if !self.first.is_some() {
            *self = *other;
        } else if other.first.is_some() {
            self.first = self.first.min(other.first);
            self.last = self.last.max(other.last);
            self.bytes += other.bytes;
        }
    }
}

/// Returns `count * part / whole`. It rounds up, so that no estimate reports nothing where something may be.
pub(crate) fn share(count: u64, part: u64, whole: u64) -> u64 {
    (u128::from(count) * u128::from(part)).div_ceil(whole.max(1).into()) as u64
}
