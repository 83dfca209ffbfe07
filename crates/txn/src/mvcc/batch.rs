//! [`BatchScanner`]: the visible pairs of several key ranges, lent to a callback without an allocation per row.
//!
//! The scanner walks the write column family with [`Cursor::walk`]. It leaves the walk only to merge a lock, to skip a key with
//! many versions, or to return. A forward scan meets the newest version of a key first and emits it at once. A reverse scan
//! meets it last, so it keeps a candidate until the key changes.
//!
//! The scanner reports long runs of keys without a value to the engine, and seeks past the [dead ranges](engine::dead_ranges)
//! that earlier scans have reported. Those say nothing about locks, so the locks of skipped keys are still merged.

#[cfg(test)]
mod tests;

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;
use engine::dead_ranges::DeadRun;
use engine::kv::SnapshotRef;
use engine::{Cf, Cursor};

use super::peek::{Peeked, decode, header, peek};
use super::reader::{self, Versions};
use super::scan::SEEK_BOUND;
use super::values::LongValues;
use super::visibility::{Entry, Visibility};
use super::{Found, Isolation, ReadOptions, Scan};
use crate::error::{Error, Result};
use crate::key::Key;
use crate::lock::Lock;
use crate::write::WriteKind;

/// Records and locks that one call of [`BatchScanner::read`] examines at most, so that deleted keys cannot make it long.
const STEPS_MAX: usize = 4096;
/// The cost of opening a cursor or seeking, in steps.
const SEEK_STEPS: usize = 16;

/// Receives a user key, its value and its times. Returns false to pause the scan.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8], Times) -> bool + 'a;

/// When a value was committed, and when it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Times {
    /// Zero for a value that was read from a lock of [`ReadOptions::access_locks`].
    pub commit_ts: Ts,
    pub expires_at: Expiry,
}

/// Scans ranges at one timestamp. It owns its snapshot, so it can move between threads.
pub struct BatchScanner {
    /// The ranges that were not started, with the next one last.
    ranges: Vec<(Bytes, Bytes)>,
    range: Option<OpenRange>,
    resolver: Resolver,
}

struct OpenRange {
    records: Box<dyn Cursor>,
    locks: Option<Box<dyn Cursor>>,
    /// The next lock.
    lock: Option<(Bytes, Bytes)>,
    next_record: NextRecord,
}

enum NextRecord {
    InCursor,
    /// The cursor has returned it, but it was not processed.
    Pending(Bytes, Bytes),
    None,
}

/// How the scan continues after the resolver has seen a record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Walk,
    /// Seeking past the current key is cheaper than walking on.
    SkipKey,
    /// The record was not processed. It follows many without a result, which the engine must see first.
    PassDeadRanges,
}

/// Finds the visible version of each key in a sequence of records.
struct Resolver {
    snapshot: SnapshotRef,
    options: ReadOptions,
    scan: Scan,
    /// The current key, encoded, and the number of its records so far.
    key: Vec<u8>,
    key_records: usize,
    /// The records since the last pair or lock.
    dead_run: DeadRun,
    /// The timestamp from which the last delete hides older puts. A key without one is dead at every timestamp.
    deleted_since: Ts,
    /// The remaining records of the current key do not matter.
    is_resolved: bool,
    /// In a reverse scan, the commit timestamp of the put that is visible so far. Its record is in `candidate_record`.
    candidate: Option<Ts>,
    candidate_record: Vec<u8>,
    scratch: Vec<u8>,
    values: LongValues,
    records: u64,
    /// What the current call of `read` may still do, and whether it has emitted a pair.
    steps_left: usize,
    has_emitted: bool,
}

impl BatchScanner {
    /// `ranges` are encoded and half-open; an empty end is the region's. A reverse scan starts with the last range.
    pub fn new(snapshot: SnapshotRef, mut ranges: Vec<(Bytes, Bytes)>, scan: Scan, options: ReadOptions) -> BatchScanner {
        if !scan.reverse {
            ranges.reverse();
        }
        let resolver = Resolver {
            snapshot,
            options,
            scan,
            key: Vec::new(),
            key_records: 0,
            dead_run: DeadRun::new(usize::MAX),
            deleted_since: Ts(0),
            is_resolved: false,
            candidate: None,
            candidate_record: Vec::new(),
            scratch: Vec::new(),
            values: LongValues::new(scan.reverse),
            records: 0,
            steps_left: 0,
            has_emitted: false,
        };
        BatchScanner {
            ranges,
            range: None,
            resolver,
        }
    }

    /// Returns the number of commit records examined so far.
    pub fn records(&self) -> u64 {
        self.resolver.records
    }

    /// Lends pairs to `visit` until it returns false or a bounded amount of work is done. Returns false when the scan has ended.
    ///
    /// A blocking lock is an error only in a call that has emitted nothing, so a caller that needs no more pairs never sees it.
    /// After `Error::Locked`, the scan can continue with the next key. The scanner must not be used after any other error.
    pub fn read(&mut self, visit: &mut Visit) -> Result<bool> {
        let resolver = &mut self.resolver;
        (resolver.steps_left, resolver.has_emitted) = (STEPS_MAX, false);
        while resolver.steps_left > 0 {
            let Some(range) = &mut self.range else {
                let Some((start, end)) = self.ranges.pop() else {
                    return Ok(false);
                };
                self.range = Some(OpenRange::new(&start, &end, resolver)?);
                continue;
            };
            if !range.advance(resolver, visit)? {
                self.range = None;
            }
        }
        Ok(self.range.is_some() || !self.ranges.is_empty())
    }
}

impl OpenRange {
    fn new(start: &[u8], end: &[u8], resolver: &mut Resolver) -> Result<OpenRange> {
        resolver.spend(SEEK_STEPS);
        resolver.key.clear();
        resolver.values = LongValues::new(resolver.scan.reverse);
        let open = |cf| resolver.snapshot.cursor(cf, start, end);
        let mut range = OpenRange {
            records: open(Cf::Write)?,
            locks: resolver.options.checks_locks().then(|| open(Cf::Lock)).transpose()?,
            lock: None,
            next_record: NextRecord::InCursor,
        };
        // A dead range can have newer deletes, which are conflicts at this isolation level.
        if resolver.options.isolation != Isolation::ReadCommittedCheckTs {
            resolver.dead_run = DeadRun::new(range.records.dead_range_step());
        }
        range.step_lock(resolver.scan)?;
        Ok(range)
    }

    /// Emits at most until the resolver pauses. Returns false when the range has ended.
    fn advance(&mut self, resolver: &mut Resolver, visit: &mut Visit) -> Result<bool> {
        let is_lock_next = self.lock.as_ref().is_some_and(|(lock, _)| match &self.next_record {
            NextRecord::InCursor => false,
            NextRecord::Pending(versioned, _) => reaches(versioned, lock, resolver.scan),
            NextRecord::None => true,
        });
        match &self.next_record {
            NextRecord::InCursor => self.walk(resolver, visit)?,
            _ if is_lock_next && resolver.candidate.is_some() => resolver.emit_candidate(visit)?,
            _ if is_lock_next => self.merge_lock(resolver, visit)?,
            NextRecord::Pending(versioned, record) => {
                let step = resolver.on_record(versioned, record, visit)?;
                if step != Step::PassDeadRanges {
                    self.next_record = NextRecord::InCursor;
                }
                self.take_step(step, resolver, visit)?;
            }
            NextRecord::None => return resolver.emit_candidate(visit).map(|()| false),
        }
        Ok(true)
    }

    fn walk(&mut self, resolver: &mut Resolver, visit: &mut Visit) -> Result<()> {
        let (lock, next_record) = (&self.lock, &mut self.next_record);
        *next_record = NextRecord::None;
        let mut step = Ok(Step::Walk);
        self.records.walk(!resolver.scan.reverse, &mut |versioned, record| {
            if lock.as_ref().is_some_and(|(lock, _)| reaches(versioned, lock, resolver.scan)) {
                *next_record = NextRecord::Pending(Bytes::copy_from_slice(versioned), Bytes::copy_from_slice(record));
                return false;
            }
            match resolver.on_record(versioned, record, visit) {
                Ok(Step::Walk) if resolver.steps_left > 0 => return true,
                outcome => step = outcome,
            }
            *next_record = match step {
                Ok(Step::PassDeadRanges) => {
                    NextRecord::Pending(Bytes::copy_from_slice(versioned), Bytes::copy_from_slice(record))
                }
                _ => NextRecord::InCursor,
            };
            false
        })?;
        self.take_step(step?, resolver, visit)
    }

    fn take_step(&mut self, step: Step, resolver: &mut Resolver, visit: &mut Visit) -> Result<()> {
        let target = match step {
            Step::Walk => None,
            Step::SkipKey => {
                resolver.resolve_by_lookup(visit)?;
                Some(resolver.end_of_key())
            }
            Step::PassDeadRanges => {
                let (to, forward, ts) = (resolver.end_of_key(), !resolver.scan.reverse, resolver.options.ts.0);
                (resolver.dead_run).end_stretch(&to, forward, ts, |stretch| self.records.pass_dead_ranges(stretch))
            }
        };
        let Some(target) = target else { return Ok(()) };
        resolver.spend(SEEK_STEPS);
        let sought = if resolver.scan.reverse {
            self.records.seek_for_prev(&target)?
        } else {
            self.records.seek(&target)?
        };
        self.next_record = sought.map_or(NextRecord::None, |(versioned, record)| NextRecord::Pending(versioned, record));
        Ok(())
    }

    fn merge_lock(&mut self, resolver: &mut Resolver, visit: &mut Visit) -> Result<()> {
        let (key, bytes) = self.lock.as_ref().expect("the caller found a lock");
        let (key, lock) = (Key::from_encoded(key.clone()), Lock::decode(bytes)?);
        resolver.spend(1);
        match resolver.options.visibility(Entry::Lock(&key, &lock)) {
            Ok(Visibility::Hidden) => {}
            Ok(Visibility::Delete { .. }) => resolver.resolve_by_lock(&key),
            Ok(Visibility::Put) => {
                resolver.resolve_by_lock(&key);
                if let Some(found) = reader::value_of_lock(&*resolver.snapshot, &key, &lock)? {
                    let Found {
                        value,
                        commit_ts,
                        expires_at,
                    } = found;
                    resolver.emit(&value, Times { commit_ts, expires_at }, visit)?;
                }
            }
            Err(_) if resolver.has_emitted => {
                resolver.steps_left = 0;
                return Ok(());
            }
            Err(error) => {
                resolver.resolve_by_lock(&key);
                self.step_lock(resolver.scan)?;
                return Err(error);
            }
        }
        self.step_lock(resolver.scan)
    }

    fn step_lock(&mut self, scan: Scan) -> Result<()> {
        if let Some(locks) = &mut self.locks {
            self.lock = if scan.reverse { locks.prev()? } else { locks.next()? };
        }
        Ok(())
    }
}

impl Resolver {
    /// Processes the next record, and emits at most one pair.
    #[inline(always)]
    fn on_record(&mut self, versioned: &[u8], record: &[u8], visit: &mut Visit) -> Result<Step> {
        let Some((key, commit_ts)) = split_ts(versioned) else {
            return Err(Error::Corrupt {
                what: "version of a key",
            });
        };
        if !is_same_key(key, &self.key) {
            self.emit_candidate(visit)?;
            if self.dead_run.is_due() {
                return Ok(Step::PassDeadRanges);
            }
            self.start_key(key);
        }
        self.spend(1);
        self.records += 1;
        self.key_records += 1;
        self.dead_run.on_entry();
        if !self.is_resolved && commit_ts <= self.options.seek_ts() {
            let (kind, start_ts, expires_at) = header(record)?;
            let entry = Entry::Record {
                key,
                commit_ts,
                start_ts,
                kind,
                expires_at,
            };
            match self.options.visibility(entry)? {
                Visibility::Hidden => {}
                Visibility::Put if self.scan.reverse => {
                    self.candidate = Some(commit_ts);
                    record.clone_into(&mut self.candidate_record);
                }
                Visibility::Put => {
                    self.is_resolved = true;
                    self.emit_put(commit_ts, record, visit)?;
                }
                Visibility::Delete { since } => {
                    (self.is_resolved, self.deleted_since) = (!self.scan.reverse, since);
                    if self.candidate.take().is_some() || kind == WriteKind::Put {
                        self.raise_floor(since);
                    }
                }
            }
        } else if matches!(record, [b'P', ..]) {
            self.on_hidden_put(commit_ts);
        }
        Ok(if self.key_records > SEEK_BOUND {
            Step::SkipKey
        } else {
            Step::Walk
        })
    }

    /// Limits the current stretch to the reads at or above the `since` of a [`Visibility::Delete`].
    #[inline]
    fn raise_floor(&mut self, since: Ts) {
        if since == Ts::MAX {
            self.dead_run.discard_stretch();
        } else {
            self.dead_run.raise_floor(since.0);
        }
    }

    /// Limits the current stretch to the reads that do not see this put either.
    #[inline]
    fn on_hidden_put(&mut self, commit_ts: Ts) {
        if commit_ts > self.options.ts {
            self.dead_run.discard_stretch();
        } else {
            self.raise_floor(self.deleted_since);
        }
    }

    /// Resolves the current key without its remaining records, each of which may be a put.
    fn resolve_by_lookup(&mut self, visit: &mut Visit) -> Result<()> {
        if self.is_resolved {
            self.raise_floor(self.deleted_since);
            return Ok(());
        }
        (self.is_resolved, self.candidate) = (true, None);
        let key = self.current_key();
        let visible = Versions::open(&*self.snapshot, &key, self.options.seek_ts())?.visible(&key, &self.options)?;
        match visible {
            Some((Visibility::Put, commit_ts, write)) => return self.emit_put(commit_ts, &write.encode(), visit),
            Some((Visibility::Delete { since }, ..)) => self.raise_floor(since),
            Some((Visibility::Hidden, ..)) | None => {}
        }
        let newest = Versions::open(&*self.snapshot, &key, Ts::MAX)?.next()?;
        match newest {
            Some((newest_ts, _)) if newest_ts <= self.options.ts => self.dead_run.raise_floor(newest_ts.0),
            _ => self.dead_run.discard_stretch(),
        }
        Ok(())
    }

    /// Starts a key whose records do not matter to this read. They may matter to others.
    fn resolve_by_lock(&mut self, key: &Key) {
        self.start_key(key.encoded());
        self.is_resolved = true;
        self.dead_run.restart();
    }

    #[inline]
    fn start_key(&mut self, key: &[u8]) {
        key.clone_into(&mut self.key);
        (self.key_records, self.is_resolved) = (0, false);
    }

    fn current_key(&self) -> Key {
        Key::from_encoded(Bytes::copy_from_slice(&self.key))
    }

    /// Returns a bound between the records of the current key and those that the scan meets next.
    fn end_of_key(&self) -> Bytes {
        let key = self.current_key();
        if self.scan.reverse {
            key.encoded().clone()
        } else {
            key.versions_end()
        }
    }

    #[inline]
    fn spend(&mut self, steps: usize) {
        self.steps_left = self.steps_left.saturating_sub(steps);
    }

    #[inline(always)]
    fn emit_candidate(&mut self, visit: &mut Visit) -> Result<()> {
        match self.candidate.take() {
            Some(commit_ts) => self.emit_candidate_at(commit_ts, visit),
            None => Ok(()),
        }
    }

    #[inline(never)]
    fn emit_candidate_at(&mut self, commit_ts: Ts, visit: &mut Visit) -> Result<()> {
        let record = std::mem::take(&mut self.candidate_record);
        let outcome = self.emit_put(commit_ts, &record, visit);
        self.candidate_record = record;
        outcome
    }

    /// Emits the value of a put record.
    #[inline(always)]
    fn emit_put(&mut self, commit_ts: Ts, record: &[u8], visit: &mut Visit) -> Result<()> {
        let decoded;
        let put = match peek(record) {
            Some(put) => put,
            None => {
                decoded = decode(record)?;
                Peeked::of(&decoded)
            }
        };
        let expires_at = put.expires_at;
        let times = Times { commit_ts, expires_at };
        match put.short_value {
            Some(value) => self.emit(value, times, visit),
            None if self.scan.key_only => self.emit(&[], times, visit),
            None => {
                let value = self.values.get(&*self.snapshot, &self.key, put.start_ts)?;
                self.emit(&value, times, visit)
            }
        }
    }

    #[inline(always)]
    fn emit(&mut self, value: &[u8], times: Times, visit: &mut Visit) -> Result<()> {
        let Some(key) = decode_key(&self.key, &mut self.scratch) else {
            return Err(Error::Corrupt { what: "key" });
        };
        self.has_emitted = true;
        self.dead_run.restart();
        if !visit(key, if self.scan.key_only { &[] } else { value }, times) {
            self.steps_left = 0;
        }
        Ok(())
    }
}

/// Returns true if the scan must process the lock on `lock_key` before the record at `versioned`.
#[inline]
fn reaches(versioned: &[u8], lock_key: &[u8], scan: Scan) -> bool {
    let key = &versioned[..versioned.len().saturating_sub(size_of::<Ts>())];
    if scan.reverse { key <= lock_key } else { key >= lock_key }
}

/// Does what [`base::codec::decode_ts_desc`] does, without a call.
#[inline]
fn split_ts(versioned: &[u8]) -> Option<(&[u8], Ts)> {
    let (key, ts) = versioned.split_last_chunk()?;
    Some((key, Ts(!u64::from_be_bytes(*ts))))
}

/// Neighboring keys mostly differ in their last two groups, which are compared without a call.
#[inline]
fn is_same_key(a: &[u8], b: &[u8]) -> bool {
    a.last_chunk::<18>() == b.last_chunk::<18>() && a == b
}

/// Does what [`Key::user`] does, in a reused buffer.
#[inline]
fn decode_key<'a>(encoded: &[u8], buffer: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let (groups @ [.., [.., last_marker]], []) = encoded.as_chunks::<9>() else {
        return None;
    };
    buffer.resize(8 * groups.len(), 0);
    let mut full_groups = 0;
    for (out, [data @ .., marker]) in buffer.as_chunks_mut::<8>().0.iter_mut().zip(groups) {
        *out = *data;
        full_groups += usize::from(*marker == u8::MAX);
    }
    let padding = usize::from(u8::MAX - last_marker);
    ((1..=8).contains(&padding) && full_groups == groups.len() - 1).then(|| &buffer[..buffer.len() - padding])
}
