//! [`Lock`]: a running transaction's lock on a key. It is stored in the lock column family, without a timestamp in its key.

use std::time::Duration;

use base::Ts;
use base::expiry::{Expiry, Ttl};
use bytes::Bytes;

use crate::error::Result;
use crate::fields::{self, EXPIRES_AT, EXPIRES_AT_MS, Fields};
use crate::key::Key;

/// What the transaction will do with the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    Put,
    Delete,
    /// Only excludes other writers. Its commit leaves a record without data.
    Lock,
    /// Taken before the transaction knows what it will write. It does not block readers.
    Pessimistic,
}

/// A lock of the transaction `start_ts`. The primary key decides the transaction's outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    pub kind: LockKind,
    /// User key of the transaction's primary.
    pub primary: Bytes,
    pub start_ts: Ts,
    /// Milliseconds from the physical part of `start_ts` after which others may roll the transaction back.
    pub ttl_ms: u64,
    /// The value of a put, if it is short.
    pub short_value: Option<Bytes>,
    /// The commit converts this to the [expiry](base::expiry) of a put.
    pub value_ttl: Ttl,
    /// Zero in optimistic transactions.
    pub for_update_ts: Ts,
    /// The number of keys in the transaction, as reported by the client. Other clients choose how to resolve the lock by it.
    pub txn_size: u64,
    /// The transaction cannot commit below this timestamp. Zero if not set.
    pub min_commit_ts: Ts,
    /// Readers wait for a while instead of pushing `min_commit_ts`.
    pub stops_pushes: bool,
    /// See [`Prewrite::conflicts_after`](crate::command::Prewrite::conflicts_after).
    pub conflicts_after: Ts,
    pub use_async_commit: bool,
    /// The user keys of the other locks. Only the primary lock of an async commit has them.
    pub secondaries: Vec<Bytes>,
    /// Whether this pessimistic lock was granted despite a record above the requested `for_update_ts`.
    pub locked_with_conflict: bool,
    /// In a pipelined transaction, the number of the flush that last wrote the key, starting at 1. Otherwise zero.
    pub generation: u64,
    /// See [`Prewrite::txn_source`](crate::command::Prewrite::txn_source). The commit record inherits it.
    pub txn_source: u64,
    /// Other transactions may hold the key too. Such a lock has no data.
    pub is_shared: bool,
    /// The other holders of a shared lock, in ascending order of `start_ts`. Their own lists are empty.
    pub co_holders: Vec<Lock>,
}

impl Lock {
    /// Creates a lock without optional fields.
    pub fn new(kind: LockKind, primary: Bytes, start_ts: Ts, ttl_ms: u64) -> Lock {
        Lock {
            kind,
            primary,
            start_ts,
            ttl_ms,
            short_value: None,
            value_ttl: Ttl::Never,
            for_update_ts: Ts(0),
            txn_size: 0,
            min_commit_ts: Ts(0),
            stops_pushes: false,
            conflicts_after: Ts(0),
            use_async_commit: false,
            secondaries: Vec::new(),
            locked_with_conflict: false,
            generation: 0,
            txn_source: 0,
            is_shared: false,
            co_holders: Vec::new(),
        }
    }

    /// Combines the holders of a shared lock.
    pub(crate) fn of_holders(holders: Vec<Lock>) -> Option<Lock> {
        let mut holders = holders.into_iter();
        let mut first = holders.next()?;
        first.co_holders = holders.collect();
        Some(first)
    }

    /// One lock for each transaction that holds the key.
    pub fn into_holders(mut self) -> Vec<Lock> {
        let mut holders = std::mem::take(&mut self.co_holders);
        holders.insert(0, self);
        holders
    }

    /// The `start_ts` of each transaction that holds the key.
    pub fn holders(&self) -> impl Iterator<Item = Ts> {
        std::iter::once(self).chain(&self.co_holders).map(|lock| lock.start_ts)
    }

    pub fn is_pessimistic(&self) -> bool {
        self.kind == LockKind::Pessimistic
    }

    /// Returns true if the TTL has passed at `current_ts`, so that others may roll the transaction back. At the maximum
    /// timestamp, every lock has expired.
    pub fn is_expired(&self, current_ts: Ts) -> bool {
        let until = self.start_ts.physical_ms().saturating_add(self.ttl_ms);
        current_ts == Ts::MAX || until < current_ts.physical_ms()
    }

    /// Encodes the lock for storage.
    pub fn encode(&self) -> Bytes {
        let short = self.short_value.as_ref().map_or(0, Bytes::len);
        let mut out = Vec::with_capacity(64 + self.primary.len() + short);
        out.push(self.kind.byte());
        fields::put_ts(&mut out, self.start_ts);
        fields::put_number(&mut out, self.ttl_ms);
        fields::put_bytes(&mut out, &self.primary);
        if self.use_async_commit {
            out.push(ASYNC_COMMIT);
            fields::put_number(&mut out, self.secondaries.len() as u64);
            self.secondaries.iter().for_each(|key| fields::put_bytes(&mut out, key));
        }
        match self.value_ttl {
            Ttl::Never => {}
            Ttl::For(ms) => {
                out.push(ROUNDED_TTL);
                fields::put_number(&mut out, ms);
            }
            Ttl::Exactly(ms) => {
                out.push(EXACT_TTL);
                fields::put_number(&mut out, ms);
            }
            Ttl::Until(expiry) => fields::put_expiry(&mut out, expiry),
        }
        if self.for_update_ts.is_some() {
            out.push(FOR_UPDATE_TS);
            fields::put_ts(&mut out, self.for_update_ts);
        }
        if self.generation > 0 {
            out.push(GENERATION);
            fields::put_number(&mut out, self.generation);
        }
        if self.min_commit_ts.is_some() {
            out.push(MIN_COMMIT_TS);
            fields::put_ts(&mut out, self.min_commit_ts);
        }
        if self.stops_pushes {
            out.push(STOPS_PUSHES);
        }
        if self.conflicts_after.is_some() {
            out.push(CONFLICTS_AFTER);
            fields::put_ts(&mut out, self.conflicts_after);
        }
        if self.txn_size > 0 {
            out.push(TXN_SIZE);
            fields::put_number(&mut out, self.txn_size);
        }
        if self.txn_source > 0 {
            out.push(TXN_SOURCE);
            fields::put_number(&mut out, self.txn_source);
        }
        if let Some(value) = &self.short_value {
            out.push(SHORT_VALUE);
            fields::put_bytes(&mut out, value);
        }
        if self.locked_with_conflict {
            out.push(WITH_CONFLICT);
        }
        if self.is_shared {
            out.push(SHARED);
            fields::put_number(&mut out, self.co_holders.len() as u64);
            self.co_holders
                .iter()
                .for_each(|lock| fields::put_bytes(&mut out, &lock.encode()));
        }
        out.into()
    }

    /// Decodes a stored lock without copying its bytes.
    pub fn decode(bytes: &Bytes) -> Result<Lock> {
        Lock::decode_with(bytes, |fields| {
            Lock::decode_with(&fields.bytes()?, |nested| Err(nested.corrupt()))
        })
    }

    fn decode_with(bytes: &Bytes, co_holder: fn(&mut Fields) -> Result<Lock>) -> Result<Lock> {
        let mut fields = Fields::new(bytes, "lock");
        let kind = LockKind::from_byte(fields.byte()?).ok_or_else(|| fields.corrupt())?;
        let (start_ts, ttl_ms, primary) = (fields.ts()?, fields.number()?, fields.bytes()?);
        let mut lock = Lock::new(kind, primary, start_ts, ttl_ms);
        while let Some(tag) = fields.tag()? {
            match tag {
                ASYNC_COMMIT => {
                    lock.use_async_commit = true;
                    lock.secondaries = fields.list(Fields::bytes)?;
                }
                ROUNDED_TTL => lock.value_ttl = Ttl::For(fields.number()?),
                EXACT_TTL => lock.value_ttl = Ttl::Exactly(fields.number()?),
                EXPIRES_AT_MS => lock.value_ttl = Expiry::from_ms(fields.u64()?).into(),
                EXPIRES_AT => lock.value_ttl = Expiry::from_seconds(fields.u64()?).into(),
                FOR_UPDATE_TS => lock.for_update_ts = fields.ts()?,
                GENERATION => lock.generation = fields.number()?,
                MIN_COMMIT_TS => lock.min_commit_ts = fields.ts()?,
                STOPS_PUSHES => lock.stops_pushes = true,
                CONFLICTS_AFTER => lock.conflicts_after = fields.ts()?,
                TXN_SIZE => lock.txn_size = fields.number()?,
                TXN_SOURCE => lock.txn_source = fields.number()?,
                SHORT_VALUE => lock.short_value = Some(fields.bytes()?),
                WITH_CONFLICT => lock.locked_with_conflict = true,
                SHARED => (lock.is_shared, lock.co_holders) = (true, fields.list(co_holder)?),
                _ => return Err(fields.corrupt()),
            }
        }
        Ok(lock)
    }
}

const ASYNC_COMMIT: u8 = b'a';
const ROUNDED_TTL: u8 = b'b';
const EXACT_TTL: u8 = b'c';
const FOR_UPDATE_TS: u8 = b'f';
const GENERATION: u8 = b'g';
const MIN_COMMIT_TS: u8 = b'm';
const STOPS_PUSHES: u8 = b'n';
const CONFLICTS_AFTER: u8 = b'o';
const TXN_SIZE: u8 = b's';
const TXN_SOURCE: u8 = b't';
const SHORT_VALUE: u8 = b'v';
const WITH_CONFLICT: u8 = b'w';
const SHARED: u8 = b'x';

impl LockKind {
    fn byte(self) -> u8 {
        match self {
            LockKind::Put => b'P',
            LockKind::Delete => b'D',
            LockKind::Lock => b'L',
            LockKind::Pessimistic => b'S',
        }
    }

    fn from_byte(byte: u8) -> Option<LockKind> {
        [LockKind::Put, LockKind::Delete, LockKind::Lock, LockKind::Pessimistic]
            .into_iter()
            .find(|kind| kind.byte() == byte)
    }
}

/// A key and the lock found on it, as reported to a client that must resolve it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Locked {
    pub key: Key,
    pub lock: Lock,
    /// How long ago the lock was taken, if that happened while the request waited. So recent a lock is unlikely to be abandoned.
    pub age: Option<Duration>,
}

impl Locked {
    /// Creates a report of a lock whose age is unknown.
    pub fn new(key: Key, lock: Lock) -> Locked {
        Locked { key, lock, age: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put() -> Lock {
        Lock {
            short_value: Some("v".into()),
            ..Lock::new(LockKind::Put, "pk".into(), Ts(5), 3000)
        }
    }

    fn shared(kind: LockKind, start_ts: u64) -> Lock {
        Lock {
            is_shared: true,
            ..Lock::new(kind, "pk".into(), Ts(start_ts), 3000)
        }
    }

    fn full() -> Lock {
        Lock {
            for_update_ts: Ts(6),
            txn_size: 300,
            min_commit_ts: Ts(7),
            use_async_commit: true,
            secondaries: vec!["k1".into(), "".into()],
            locked_with_conflict: true,
            ..put()
        }
    }

    /// Checks the encodings in `docs/reference/formats.md`. After any change, data from older versions must remain readable.
    #[test]
    fn golden_bytes() {
        let expiring = |value_ttl| Lock { value_ttl, ..put() };
        let locks = [
            put(),
            Lock::new(LockKind::Delete, "pk".into(), Ts(5), 3000),
            Lock::new(LockKind::Lock, "".into(), Ts(1 << 60), 0),
            Lock {
                for_update_ts: Ts(6),
                ..Lock::new(LockKind::Pessimistic, "pk".into(), Ts(5), 3000)
            },
            full(),
            Lock {
                generation: 2,
                min_commit_ts: Ts(6),
                ..put()
            },
            Lock::of_holders(vec![shared(LockKind::Lock, 5), shared(LockKind::Pessimistic, 6)]).unwrap(),
            Lock {
                txn_size: 1,
                txn_source: 256,
                ..put()
            },
            expiring(Expiry::from_seconds(1 << 31).into()),
            expiring(Ttl::For(3000)),
            expiring(Ttl::Exactly(3000)),
            expiring(Expiry::from_ms(1 << 41).into()),
            Lock {
                stops_pushes: true,
                ..put()
            },
            Lock {
                conflicts_after: Ts(6),
                ..put()
            },
        ];
        let golden = crate::golden::lines(include_str!("../golden/locks.hex"));
        assert_eq!(golden, locks.each_ref().map(Lock::encode));
        let read: Vec<Lock> = golden
            .iter()
            .map(|bytes| Lock::decode(bytes).expect("once written"))
            .collect();
        assert_eq!(read, locks);
    }

    #[test]
    fn corrupt_locks_are_errors_and_do_not_panic() {
        let bytes = full().encode();
        let whole: Vec<usize> = (0..bytes.len())
            .filter(|len| Lock::decode(&bytes.slice(..*len)).is_ok())
            .collect();
        // A truncated lock is valid only if it ends between optional fields.
        assert_eq!(whole, [14, 20, 29, 38, 41, 44], "of {}", bytes.len());
        let foreign: [&[u8]; 4] = [b"", b"X", b"P\0\0\0\0\0\0\0\x05\0\0vz", b"P\0\0\0\0\0\0\0\x05\0\0ww"];
        for bytes in foreign {
            assert!(Lock::decode(&Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
    }
}
