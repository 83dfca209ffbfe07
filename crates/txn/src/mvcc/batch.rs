//! [`BatchScanner`]: the visible pairs of several key ranges, lent to a callback without an allocation per row.
//!
//! The scanner walks the write column family with [`Cursor::walk`]. It leaves the walk only to merge a lock, to skip a key with
//! many versions, or to return. A forward scan meets the newest version of a key first and emits it at once. A reverse scan
//! meets it last, so it keeps a candidate until the key changes.

#[cfg(test)]
mod tests;

use base::Ts;
use bytes::Bytes;
use engine::kv::SnapshotRef;
use engine::{Cf, Cursor};

use super::reader;
use super::scan::{EMPTY_KEYS_MAX, SEEK_BOUND, skip_keys_without_put};
use super::values::LongValues;
use super::visibility::{Entry, Visibility};
use super::{ReadOptions, Scan};
use crate::error::{Error, Result};
use crate::key::Key;
use crate::lock::Lock;
use crate::write::{Write, WriteKind};

/// Records and locks that one call of [`BatchScanner::read`] examines at most, so that deleted keys cannot make it long.
const STEPS_MAX: usize = 4096;
/// The cost of opening a cursor or seeking, in steps.
const SEEK_STEPS: usize = 16;
/// The cost of a search for the next put record.
const SKIP_STEPS: usize = 256;

/// Receives a user key, its value and its commit timestamp. Returns false to pause the scan.
///
/// The timestamp is zero for a value that was read from a lock of [`ReadOptions::access_locks`].
pub type Visit<'a> = dyn FnMut(&[u8], &[u8], Ts) -> bool + 'a;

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

/// Finds the visible version of each key in a sequence of records.
struct Resolver {
    snapshot: SnapshotRef,
    options: ReadOptions,
    scan: Scan,
    /// The current key, encoded, and the number of its records so far.
    key: Vec<u8>,
    key_records: usize,
    /// The keys that were started since the last pair or skip.
    empty_keys: usize,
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
            empty_keys: 0,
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
        resolver.empty_keys = 0;
        resolver.values = LongValues::new(resolver.scan.reverse);
        let open = |cf| resolver.snapshot.cursor(cf, start, end);
        let mut range = OpenRange {
            records: open(Cf::Write)?,
            locks: resolver.options.checks_locks().then(|| open(Cf::Lock)).transpose()?,
            lock: None,
            next_record: NextRecord::InCursor,
        };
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
                let has_many_versions = resolver.on_record(versioned, record, visit)?;
                self.next_record = NextRecord::InCursor;
                if has_many_versions {
                    self.skip_key(resolver, visit)?;
                }
            }
            NextRecord::None => return resolver.emit_candidate(visit).map(|()| false),
        }
        Ok(true)
    }

    fn walk(&mut self, resolver: &mut Resolver, visit: &mut Visit) -> Result<()> {
        let (lock, next_record) = (&self.lock, &mut self.next_record);
        *next_record = NextRecord::None;
        let mut has_many_versions = Ok(false);
        self.records.walk(!resolver.scan.reverse, &mut |versioned, record| {
            if lock.as_ref().is_some_and(|(lock, _)| reaches(versioned, lock, resolver.scan)) {
                *next_record = NextRecord::Pending(Bytes::copy_from_slice(versioned), Bytes::copy_from_slice(record));
                return false;
            }
            match resolver.on_record(versioned, record, visit) {
                Ok(false) if resolver.steps_left > 0 => return true,
                outcome => has_many_versions = outcome,
            }
            *next_record = NextRecord::InCursor;
            false
        })?;
        if has_many_versions? {
            self.skip_key(resolver, visit)
        } else {
            Ok(())
        }
    }

    /// Resolves the current key with a point lookup, and seeks past its records. After many keys without a value, also
    /// skips the following ones.
    fn skip_key(&mut self, resolver: &mut Resolver, visit: &mut Visit) -> Result<()> {
        resolver.spend(SEEK_STEPS);
        let key = resolver.current_key();
        if !resolver.is_resolved {
            (resolver.is_resolved, resolver.candidate) = (true, None);
            if let Some((commit_ts, write)) = reader::visible_put(&*resolver.snapshot, &key, &resolver.options)? {
                resolver.emit_put(commit_ts, &write.encode(), visit)?;
            }
        }
        let mut sought = if resolver.scan.reverse {
            self.records.seek_for_prev(key.encoded())?
        } else {
            self.records.seek(&key.versions_end())?
        };
        if resolver.empty_keys > EMPTY_KEYS_MAX {
            resolver.empty_keys = 0;
            resolver.spend(SKIP_STEPS);
            sought = skip_keys_without_put(&mut *self.records, sought, resolver.scan, &resolver.options)?;
        }
        self.next_record = sought.map_or(NextRecord::None, |(versioned, record)| NextRecord::Pending(versioned, record));
        Ok(())
    }

    fn merge_lock(&mut self, resolver: &mut Resolver, visit: &mut Visit) -> Result<()> {
        let (key, bytes) = self.lock.as_ref().expect("the caller found a lock");
        let (key, lock) = (Key::from_encoded(key.clone()), Lock::decode(bytes)?);
        resolver.spend(1);
        match resolver.options.visibility(Entry::Lock(&key, &lock)) {
            Ok(Visibility::Hidden) => {}
            Ok(Visibility::Put | Visibility::Delete) => {
                resolver.start_key(key.encoded());
                resolver.is_resolved = true;
                if let Some(found) = reader::value_of_lock(&*resolver.snapshot, &key, &lock)? {
                    resolver.emit(&found.value, found.commit_ts, visit)?;
                }
            }
            Err(_) if resolver.has_emitted => {
                resolver.steps_left = 0;
                return Ok(());
            }
            Err(error) => {
                resolver.start_key(key.encoded());
                resolver.is_resolved = true;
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
    /// Processes the next record, and emits at most one pair. Returns true if seeking past the key is cheaper than walking on.
    #[inline(always)]
    fn on_record(&mut self, versioned: &[u8], record: &[u8], visit: &mut Visit) -> Result<bool> {
        let Some((key, commit_ts)) = split_ts(versioned) else {
            return Err(Error::Corrupt {
                what: "version of a key",
            });
        };
        self.spend(1);
        self.records += 1;
        if !is_same_key(key, &self.key) {
            self.emit_candidate(visit)?;
            self.start_key(key);
        }
        self.key_records += 1;
        if !self.is_resolved && commit_ts <= self.options.seek_ts() {
            let (kind, start_ts) = kind_and_start_ts(record)?;
            let entry = Entry::Record {
                key,
                commit_ts,
                start_ts,
                kind,
            };
            match self.options.visibility(entry)? {
                Visibility::Hidden => {}
                Visibility::Put if self.scan.reverse => {
                    self.candidate = Some(commit_ts);
                    record.clone_into(&mut self.candidate_record);
                }
                Visibility::Delete if self.scan.reverse => self.candidate = None,
                Visibility::Put => {
                    self.is_resolved = true;
                    self.emit_put(commit_ts, record, visit)?;
                }
                Visibility::Delete => self.is_resolved = true,
            }
        }
        Ok(self.key_records > SEEK_BOUND || self.empty_keys > EMPTY_KEYS_MAX)
    }

    #[inline]
    fn start_key(&mut self, key: &[u8]) {
        key.clone_into(&mut self.key);
        (self.key_records, self.is_resolved) = (0, false);
        self.empty_keys += 1;
    }

    fn current_key(&self) -> Key {
        Key::from_encoded(Bytes::copy_from_slice(&self.key))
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
        let (start_ts, short_value) = match peek(record) {
            Some((_, start_ts, short_value)) => (start_ts, short_value),
            None => {
                decoded = decode(record)?;
                (decoded.start_ts, decoded.short_value.as_deref())
            }
        };
        match short_value {
            Some(value) => self.emit(value, commit_ts, visit),
            None if self.scan.key_only => self.emit(&[], commit_ts, visit),
            None => {
                let value = self.values.get(&*self.snapshot, &self.key, start_ts)?;
                self.emit(&value, commit_ts, visit)
            }
        }
    }

    #[inline(always)]
    fn emit(&mut self, value: &[u8], commit_ts: Ts, visit: &mut Visit) -> Result<()> {
        let Some(key) = decode_key(&self.key, &mut self.scratch) else {
            return Err(Error::Corrupt { what: "key" });
        };
        (self.has_emitted, self.empty_keys) = (true, 0);
        if !visit(key, if self.scan.key_only { &[] } else { value }, commit_ts) {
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

/// Reads a put or a delete whose only optional fields are a source of up to three bytes and a short value, which nearly all are.
/// The format is [`Write::encode`]'s.
#[inline]
pub(super) fn peek(record: &[u8]) -> Option<(WriteKind, Ts, Option<&[u8]>)> {
    let (kind, rest) = match record {
        [b'P', rest @ ..] => (WriteKind::Put, rest),
        [b'D', rest @ ..] => (WriteKind::Delete, rest),
        _ => return None,
    };
    let (start_ts, fields) = rest.split_first_chunk()?;
    let fields = match fields {
        [b't', 0..0x80, rest @ ..]
        | [b't', 0x80..=0xFF, 1..0x80, rest @ ..]
        | [b't', 0x80..=0xFF, 0x80..=0xFF, 1..0x80, rest @ ..] => rest,
        _ => fields,
    };
    let short_value = match fields {
        [] => None,
        [b'v', len @ 0..0x80, value @ ..] if value.len() == usize::from(*len) => Some(value),
        [b'v', low @ 0x80..=0xFF, 1, value @ ..] if value.len() == usize::from(*low) => Some(value),
        _ => return None,
    };
    Some((kind, Ts(u64::from_be_bytes(*start_ts)), short_value))
}

#[inline]
fn kind_and_start_ts(record: &[u8]) -> Result<(WriteKind, Ts)> {
    match peek(record) {
        Some((kind, start_ts, _)) => Ok((kind, start_ts)),
        None => decode(record).map(|write| (write.kind, write.start_ts)),
    }
}

fn decode(record: &[u8]) -> Result<Write> {
    Write::decode(&Bytes::copy_from_slice(record))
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
