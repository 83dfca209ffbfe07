//! [`ReadSet`]: the reads that a store validates for a one-step commit (RFC 44).
//!
//! It compares each key and range at two timestamps of one snapshot, by the same rule as the client. `scheduler::one_step` makes
//! the result final.

use std::cell::Cell;

use base::Ts;
use base::expiry::SharedExpiryClock;
use base::lease::is_renewal;
use engine::kv::{Range, SnapshotRef, region_range};

use crate::apply::Check;
use crate::concurrency::ConcurrencyManager;
use crate::error::Result;
use crate::key::Key;
use crate::mvcc::{self, BatchScanner, Cutoff, Isolation, ReadOptions, Reader, Scan};

/// The most keys, ranges and guards in one read set.
pub const ITEMS_MAX: usize = 1024;
/// Latches are held meanwhile, so the scans of a validation give up after about this many records.
const SCANNED_MAX: u64 = 8192;

/// What must hold at the commit timestamp. These keys are not latched.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReadSet {
    /// The snapshot of `keys` and `ranges`.
    pub read_ts: Ts,
    pub keys: Vec<Key>,
    /// Encoded, and not empty.
    pub ranges: Vec<Range>,
    pub guards: Vec<Check>,
}

/// The result of a validation.
pub(crate) enum Validity {
    Valid,
    /// This key has changed, or a pair is missing in the range that starts with it.
    Stale(Key),
    /// The client must validate: the reads are too large or not all in the region, or it has a failed guard to report.
    Declined,
}

/// One validation of a read set.
pub(crate) struct Validator<'a> {
    snapshot: &'a SnapshotRef,
    reader: Reader<'a>,
    /// The reads at `read_ts`, and those at the commit timestamp.
    before: ReadOptions,
    after: ReadOptions,
    scanned: Cell<u64>,
}

impl ReadSet {
    pub(crate) fn items(&self) -> usize {
        self.keys.len() + self.ranges.len() + self.guards.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        let keys = self.single_keys().map(|key| key.encoded().len());
        let ranges = self.ranges.iter().map(|range| range.start.len() + range.end.len());
        keys.chain(ranges)
            .chain(self.guards.iter().map(|guard| guard.condition.value_bytes()))
            .sum()
    }

    /// Returns the encoded ranges that were read at `read_ts`.
    pub(crate) fn read_ranges(&self) -> impl Iterator<Item = Range> {
        let keys = self.keys.iter().map(|key| Range::key(key.encoded().clone()));
        keys.chain(self.ranges.iter().cloned())
    }

    /// Fails with `Error::Locked` if another transaction's write in flight may change a read at `commit_ts`.
    pub(crate) fn check_memory_locks(&self, concurrency: &ConcurrencyManager, start_ts: Ts, commit_ts: Ts) -> Result<()> {
        let mut options = ReadOptions::snapshot(commit_ts);
        options.bypass_locks.insert(start_ts);
        self.single_keys().try_for_each(|key| concurrency.check_key(key, &options))?;
        self.ranges
            .iter()
            .try_for_each(|range| concurrency.check_range(&range.start, &range.end, &options))
    }

    fn single_keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.iter().chain(self.guards.iter().map(|guard| &guard.key))
    }

    fn is_within(&self, region: &Range) -> bool {
        self.single_keys().all(|key| region.contains(key.encoded()))
            && self
                .ranges
                .iter()
                .all(|range| range.start >= region.start && !range.outlasts(region))
    }
}

impl<'a> Validator<'a> {
    /// PD must have issued `commit_ts`, which is above `read_ts`.
    pub fn new(snapshot: &'a SnapshotRef, reader: Reader<'a>, clock: &SharedExpiryClock, read_ts: Ts, commit_ts: Ts) -> Self {
        let at = |ts, isolation| ReadOptions {
            isolation,
            cutoff: Cutoff {
                time: clock.time_of(ts),
                since: ts,
            },
            ..ReadOptions::snapshot(ts)
        };
        Validator {
            snapshot,
            reader,
            // A lock that blocks the earlier read blocks the later one too.
            before: at(read_ts, Isolation::ReadCommitted),
            after: at(commit_ts, Isolation::Snapshot),
            scanned: Cell::new(0),
        }
    }

    /// Fails with `Error::Locked` if a lock blocks a read. The transaction itself must not have prewritten anything.
    pub fn validate(&self, reads: &ReadSet) -> Result<Validity> {
        if !reads.is_within(&region_range(self.snapshot.region())) {
            return Ok(Validity::Declined);
        }
        for Check { key, condition } in &reads.guards {
            let found = mvcc::get(self.reader.snapshot, key, &self.after)?;
            if !condition.holds(found.as_ref().map(|found| (&found.value[..], found.commit_ts))) {
                return Ok(Validity::Declined);
            }
        }
        for key in &reads.keys {
            if !self.is_unchanged(key)? {
                return Ok(Validity::Stale(key.clone()));
            }
        }
        for range in &reads.ranges {
            match self.validate_range(range)? {
                Validity::Valid => {}
                other => return Ok(other),
            }
        }
        Ok(Validity::Valid)
    }

    /// It reads no value, unless the key may hold a lease that was renewed.
    fn is_unchanged(&self, key: &Key) -> Result<bool> {
        if let Some(lock) = self.reader.lock(key)? {
            self.after.check_lock(key, &lock)?;
        }
        let Some((ts, newest)) = self.reader.version(key, self.after.ts)? else {
            return Ok(true);
        };
        let exists = newest.is_live(self.after.cutoff.time);
        if ts <= self.before.ts {
            return Ok(exists == newest.is_live(self.before.cutoff.time));
        }
        let earlier = self.reader.version(key, self.before.ts)?;
        match earlier.filter(|(_, write)| write.is_live(self.before.cutoff.time)) {
            None => Ok(!exists),
            Some((earlier_ts, earlier)) if exists && newest.expires_at.is_some() => {
                let values = self
                    .reader
                    .value(key, earlier_ts, earlier)?
                    .zip(self.reader.value(key, ts, newest)?);
                Ok(values.is_some_and(|(before, after)| is_renewal(&before, &after)))
            }
            Some(_) => Ok(false),
        }
    }

    /// If no pair has changed, all are among the earlier ones. Equal counts then make them the same.
    fn validate_range(&self, range: &Range) -> Result<Validity> {
        let Some((pairs, newer)) = self.scan(range, &self.after)? else {
            return Ok(Validity::Declined);
        };
        for key in newer {
            if !self.is_unchanged(&key)? {
                return Ok(Validity::Stale(key));
            }
        }
        Ok(match self.scan(range, &self.before)? {
            None => Validity::Declined,
            Some((earlier, _)) if earlier == pairs => Validity::Valid,
            Some(_) if range.start.is_empty() => Validity::Stale(Key::from_user(b"")),
            Some(_) => Validity::Stale(Key::from_encoded(range.start.clone())),
        })
    }

    /// Returns the number of pairs and the keys of those above `read_ts`, or `None` at [`SCANNED_MAX`].
    fn scan(&self, range: &Range, options: &ReadOptions) -> Result<Option<(usize, Vec<Key>)>> {
        let (ranges, mode) = (
            vec![(range.start.clone(), range.end.clone())],
            Scan {
                reverse: false,
                key_only: true,
            },
        );
        let mut scanner = BatchScanner::new(self.snapshot.clone(), ranges, mode, options.clone());
        let (mut pairs, mut newer) = (0, Vec::new());
        while self.scanned.get() + scanner.records() < SCANNED_MAX {
            let has_more = scanner.read(&mut |key, _, times| {
                pairs += 1;
                newer.extend((times.commit_ts > self.before.ts).then(|| Key::from_user(key)));
                true
            })?;
            if !has_more {
                self.scanned.set(self.scanned.get() + scanner.records());
                return Ok(Some((pairs, newer)));
            }
        }
        Ok(None)
    }
}
