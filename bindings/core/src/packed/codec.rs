//! The encoding of arguments and result frames. All numbers are little-endian.
//!
//! In arguments, bytes and text are a `length: u32` and the bytes. An optional value starts with a byte 0 or 1, and a list with
//! `count: u32`.
//!
//! A frame starts with the `length: u32` of the rest, `id: u64` and `status: u8`. Status 0 is followed by `kind: u8` and the
//! fields that [`Writer::reply`] lists. Any other status is a failure class, and is followed by `message: text, hint: text,
//! retryable: u8, key: optional bytes, token: optional text` and `reason: optional text`. A failed check adds what
//! [`Writer::failed_check`] lists.

use std::time::Duration;

use bytes::Bytes;
use client::{Applied, ChangeBatch, ChangeKind, Check, Checkpoint, Entry, KeyRange, Mutation, Pair};

use crate::{CommitOutcome, Expiry, Failure, Lease, Reply, ScanRequest};

/// Reads arguments.
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader(bytes)
    }

    fn take(&mut self, count: usize) -> Result<&'a [u8], Failure> {
        let (take, rest) = self.0.split_at_checked(count).ok_or_else(malformed)?;
        self.0 = rest;
        Ok(take)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        Ok(self.take(N)?.try_into().expect("as many as were asked for"))
    }

    pub fn u8(&mut self) -> Result<u8, Failure> {
        Ok(self.array::<1>()?[0])
    }

    pub fn u32(&mut self) -> Result<u32, Failure> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub fn u64(&mut self) -> Result<u64, Failure> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    fn slice(&mut self) -> Result<&'a [u8], Failure> {
        let length = self.u32()? as usize;
        self.take(length)
    }

    pub fn bytes(&mut self) -> Result<Bytes, Failure> {
        self.slice().map(Bytes::copy_from_slice)
    }

    pub fn optional_bytes(&mut self) -> Result<Option<Bytes>, Failure> {
        match self.u8()? {
            0 => Ok(None),
            _ => self.bytes().map(Some),
        }
    }

    pub fn text(&mut self) -> Result<String, Failure> {
        let text = std::str::from_utf8(self.slice()?).map_err(|_| malformed())?;
        Ok(text.to_owned())
    }

    pub fn keys(&mut self) -> Result<Vec<Bytes>, Failure> {
        (0..self.u32()?).map(|_| self.bytes()).collect()
    }

    pub fn pairs(&mut self) -> Result<Vec<Pair>, Failure> {
        (0..self.u32()?).map(|_| Ok((self.bytes()?, self.bytes()?))).collect()
    }

    pub fn range(&mut self) -> Result<KeyRange, Failure> {
        Ok(crate::range(self.bytes()?, self.bytes()?))
    }

    pub fn request(&mut self) -> Result<ScanRequest, Failure> {
        let (start, end, limit) = (self.bytes()?, self.bytes()?, self.u64()?);
        Ok(ScanRequest::new(start, end, limit, self.u8()? != 0, self.u8()? != 0))
    }

    pub fn time(&mut self) -> Result<Duration, Failure> {
        self.u64().map(Duration::from_millis)
    }

    /// Reads `kind: u8, milliseconds: u64`; see [`crate::expiry`].
    pub fn expiry(&mut self) -> Result<Expiry, Failure> {
        crate::expiry(self.u8()?.into(), self.u64()?)
    }

    /// Reads a list of `kind: u8, key, value, commit_ts: u64`; see [`crate::check`].
    pub fn checks(&mut self) -> Result<Vec<Check>, Failure> {
        (0..self.u32()?)
            .map(|_| crate::check(self.u8()?.into(), self.bytes()?, self.bytes()?, self.u64()?))
            .collect()
    }

    /// Reads a list of `kind: u8, key, value, operand: i64, expiry`; see [`crate::mutation`].
    pub fn mutations(&mut self) -> Result<Vec<Mutation>, Failure> {
        (0..self.u32()?).map(|_| self.mutation()).collect()
    }

    fn mutation(&mut self) -> Result<Mutation, Failure> {
        let (kind, key, value) = (self.u8()?, self.bytes()?, self.bytes()?);
        crate::mutation(kind.into(), key, value, i64::from_le_bytes(self.array()?), self.expiry()?)
    }

    /// Reads the handle, operation number, call ID and arguments of one operation in a batch.
    pub fn operation(&mut self) -> Result<(u64, u8, u64, &'a [u8]), Failure> {
        Ok((self.u64()?, self.u8()?, self.u64()?, self.slice()?))
    }

    /// Reads a duration, where 0 means `None`.
    pub fn optional_time(&mut self) -> Result<Option<Duration>, Failure> {
        Ok(Some(self.time()?).filter(|time| !time.is_zero()))
    }

    /// Fails if bytes remain.
    pub fn end(&self) -> Result<(), Failure> {
        if self.0.is_empty() { Ok(()) } else { Err(malformed()) }
    }
}

fn malformed() -> Failure {
    Failure::configuration(
        "invalid arguments for the operation: check that the library and the binding have the same version".into(),
    )
}

/// Returns the call ID and the length of the first frame.
pub(crate) fn first(frames: &[u8]) -> (u64, usize) {
    let mut read = Reader::new(frames);
    let length = read.u32().expect("a frame has a length");
    (read.u64().expect("and an id"), 4 + length as usize)
}

/// Writes one frame.
pub(crate) struct Writer<'a> {
    frames: &'a mut Vec<u8>,
    /// The offset of the frame's length.
    at: usize,
}

impl<'a> Writer<'a> {
    pub fn begin(frames: &'a mut Vec<u8>, id: u64) -> Writer<'a> {
        let at = frames.len();
        frames.extend_from_slice(&[0; 4]);
        frames.extend_from_slice(&id.to_le_bytes());
        Writer { frames, at }
    }

    pub fn end(self) {
        let length = (self.frames.len() - self.at - 4) as u32;
        self.frames[self.at..self.at + 4].copy_from_slice(&length.to_le_bytes());
    }

    fn u8(&mut self, value: u8) {
        self.frames.push(value);
    }

    fn u64(&mut self, value: u64) {
        self.frames.extend_from_slice(&value.to_le_bytes());
    }

    /// Writes a length, a count or an index as a `u32`.
    fn count(&mut self, count: usize) {
        self.frames.extend_from_slice(&(count as u32).to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.count(bytes.len());
        self.frames.extend_from_slice(bytes);
    }

    fn optional_bytes(&mut self, bytes: Option<&[u8]>) {
        self.u8(u8::from(bytes.is_some()));
        if let Some(bytes) = bytes {
            self.bytes(bytes);
        }
    }

    fn pairs(&mut self, pairs: &[Pair]) {
        self.count(pairs.len());
        for (key, value) in pairs {
            self.bytes(key);
            self.bytes(value);
        }
    }

    /// Writes a list of `key, value, commit_ts: u64, expires_at_ms: u64` (0 for none).
    fn entries(&mut self, entries: &[Entry]) {
        self.count(entries.len());
        for entry in entries {
            self.bytes(&entry.key);
            self.bytes(&entry.value);
            self.u64(entry.commit_ts.0);
            self.u64(entry.expires_at_ms().unwrap_or(0));
        }
    }

    /// Writes `text: optional, ts: u64`.
    fn checkpoint(&mut self, checkpoint: Checkpoint) {
        self.optional_bytes(crate::checkpoint_text(checkpoint).as_deref().map(str::as_bytes));
        self.u64(checkpoint.ts.0);
    }

    /// Writes `index: u32` and at most one of `entries`.
    fn failed_check(&mut self, index: usize, current: &Option<Entry>) {
        self.count(index);
        self.entries(current.as_slice());
    }

    /// Writes a reply of kind 7: `handle: u64`.
    pub fn handle(&mut self, handle: u64) {
        self.u8(0);
        self.u8(7);
        self.u64(handle);
    }

    /// Writes a reply of kind 8: `handle: u64, checkpoint`.
    pub fn watch(&mut self, checkpoint: Checkpoint, handle: u64) {
        self.u8(0);
        self.u8(8);
        self.u64(handle);
        self.checkpoint(checkpoint);
    }

    /// Writes a reply of kind 14: `handle: u64, token: u64, key, record`.
    pub fn lease(&mut self, handle: u64, lease: &Lease) {
        self.u8(0);
        self.u8(14);
        self.u64(handle);
        self.u64(lease.token);
        self.bytes(&lease.key);
        self.bytes(&lease.record);
    }

    /// Writes a reply. The kinds are:
    /// - 0: no result
    /// - 1: `value: optional`
    /// - 2: `pairs`
    /// - 3: `swapped: u8, previous: optional`
    /// - 4: `kind: u8` (0 missing, 1 no expiry, 2 expiring), `seconds: u64`
    /// - 5: `crc: u64, pairs: u64, bytes: u64`
    /// - 6: `is_present: u8, number: u64`
    /// - 9: the fields that [`Writer::batch`] lists
    /// - 10: `entries`
    /// - 11: the fields that [`Writer::applied`] lists
    /// - 12: `state: u8` (0 committed, 1 rolled back, 2 too old), `commit_ts: u64` (0 unless committed)
    /// - 13: `flag: u8`
    pub fn reply(&mut self, reply: Reply) {
        self.u8(0);
        match reply {
            Reply::Done => self.u8(0),
            Reply::Value(value) => {
                self.u8(1);
                self.optional_bytes(value.as_deref());
            }
            Reply::Pairs(pairs) | Reply::Page(pairs) => {
                self.u8(2);
                self.pairs(&pairs);
            }
            Reply::Swap(swap) => {
                self.u8(3);
                self.u8(u8::from(swap.done));
                self.optional_bytes(swap.previous.as_deref());
            }
            Reply::Ttl(ttl) => {
                self.u8(4);
                let (kind, seconds) = match ttl.map(crate::ttl_seconds) {
                    None => (0, 0),
                    Some(None) => (1, 0),
                    Some(Some(seconds)) => (2, seconds),
                };
                self.u8(kind);
                self.u64(seconds);
            }
            Reply::Checksum(sum) => {
                self.u8(5);
                [sum.crc64_xor, sum.pairs, sum.bytes]
                    .into_iter()
                    .for_each(|part| self.u64(part));
            }
            Reply::Ts(number) => self.number(number),
            Reply::Count(number) => self.number(Some(number)),
            Reply::Batch(batch) => self.batch(&batch),
            Reply::Entries(entries) => {
                self.u8(10);
                self.entries(&entries);
            }
            Reply::Applied(applied) => self.applied(&applied),
            Reply::Settled(outcome) => self.settled(outcome),
            Reply::Flag(flag) => {
                self.u8(13);
                self.u8(u8::from(flag));
            }
            Reply::Lease(_) | Reply::Raw(_) | Reply::Txns(_) | Reply::Txn(_) | Reply::Watch(_) => {
                unreachable!("handles are kept by the hub")
            }
        }
    }

    /// Writes `checkpoint, snapshot: u8` and a list of changes. Each is `kind: u8` (0 put, 1 delete, 2 range deletion, 3
    /// ingestion), `key, end_key, value, old_value: optional, value_ts: u64, start_ts: u64, expires_at_ms: u64` (0 for none)
    /// and `is_expiry: u8`.
    fn batch(&mut self, batch: &ChangeBatch) {
        self.u8(9);
        self.checkpoint(batch.checkpoint);
        self.u8(u8::from(batch.snapshot));
        self.count(batch.changes.len());
        for change in &batch.changes {
            self.u8(match change.kind {
                ChangeKind::Put => 0,
                ChangeKind::Delete => 1,
                ChangeKind::DeleteRange => 2,
                ChangeKind::Ingest => 3,
            });
            self.bytes(&change.key);
            self.bytes(&change.end_key);
            self.bytes(&change.value);
            self.optional_bytes(change.old_value.as_deref());
            self.u64(change.value_ts.0);
            self.u64(change.start_ts.0);
            self.u64(change.expires_at_ms().unwrap_or(0));
            self.u8(u8::from(change.is_expiry));
        }
    }

    /// Writes `is_committed: u8`. Then follow `commit_ts: u64` and a list of counters as `i64`, or else the failed check.
    fn applied(&mut self, applied: &Applied) {
        self.u8(11);
        match applied {
            Applied::Committed { commit_ts, counters } => {
                self.u8(1);
                self.u64(commit_ts.0);
                self.count(counters.len());
                self.frames.extend(counters.iter().flat_map(|counter| counter.to_le_bytes()));
            }
            Applied::CheckFailed { index, current } => {
                self.u8(0);
                self.failed_check(*index, current);
            }
        }
    }

    fn settled(&mut self, outcome: CommitOutcome) {
        let (state, commit_ts) = match outcome {
            CommitOutcome::Committed(commit_ts) => (0, commit_ts.0),
            CommitOutcome::RolledBack => (1, 0),
            CommitOutcome::TooOld => (2, 0),
        };
        self.u8(12);
        self.u8(state);
        self.u64(commit_ts);
    }

    fn number(&mut self, number: Option<u64>) {
        self.u8(6);
        self.u8(u8::from(number.is_some()));
        self.u64(number.unwrap_or(0));
    }

    pub fn failure(&mut self, failure: &Failure) {
        self.u8(failure.class as u8);
        self.bytes(failure.message.as_bytes());
        self.bytes(failure.hint.as_bytes());
        self.u8(u8::from(failure.retryable));
        self.optional_bytes(failure.key.as_deref());
        self.optional_bytes(failure.token.as_deref().map(str::as_bytes));
        self.optional_bytes(failure.reason.map(str::as_bytes));
        if let Some(check) = &failure.check {
            self.failed_check(check.index, &check.current);
        }
    }
}
