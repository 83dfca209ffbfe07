//! [`Write`]: a commit or rollback record. It is stored in the write column family, at `commit_ts` for a commit and at `start_ts`
//! for a rollback.

use base::expiry::Expiry;
use base::{Ts, WallTime};
use bytes::Bytes;

use crate::error::Result;
use crate::fields::{self, EXPIRES_AT, EXPIRES_AT_MS, Fields};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    Put,
    Delete,
    /// A commit that changed no data.
    Lock,
    /// The transaction `start_ts` must never commit this key.
    Rollback,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub kind: WriteKind,
    pub start_ts: Ts,
    /// The value of a put, if it is short. A longer value is in the default column family at `start_ts`.
    pub short_value: Option<Bytes>,
    /// Set in a lock record that follows many records without data: the `commit_ts` of the previous put or delete, or zero if
    /// there is none. No version can be inserted in between later, because the key was locked.
    pub last_version: Option<Ts>,
    /// The transaction whose `start_ts` equals this record's `commit_ts` was rolled back. Its rollback record would have the same
    /// key.
    pub overlapped_rollback: bool,
    /// Whether this rollback record must stay until GC, because the transaction's own requests may still arrive. That applies to
    /// primary keys, pessimistic transactions and async commits. Other rollback records may be dropped once a newer record causes
    /// the conflict.
    pub protected: bool,
    /// See [`Prewrite::txn_source`](crate::command::Prewrite::txn_source). Zero in a rollback record.
    pub txn_source: u64,
    /// Only a put has one.
    pub expires_at: Expiry,
    /// Marks the sweep's delete of an expired value.
    pub is_expiry: bool,
}

impl Write {
    pub fn new(kind: WriteKind, start_ts: Ts, short_value: Option<Bytes>) -> Write {
        Write {
            kind,
            start_ts,
            short_value,
            last_version: None,
            overlapped_rollback: false,
            protected: false,
            txn_source: 0,
            expires_at: Expiry::NEVER,
            is_expiry: false,
        }
    }

    pub fn rollback(start_ts: Ts, protected: bool) -> Write {
        Write {
            protected,
            ..Write::new(WriteKind::Rollback, start_ts, None)
        }
    }

    /// Returns true for a put or delete, which determines the key's value.
    pub fn is_version(&self) -> bool {
        matches!(self.kind, WriteKind::Put | WriteKind::Delete)
    }

    /// Returns true for a put that has not expired at `now`.
    pub fn is_live(&self, now: WallTime) -> bool {
        self.kind == WriteKind::Put && !self.expires_at.has_passed(now)
    }

    pub fn is_rollback(&self) -> bool {
        self.kind == WriteKind::Rollback
    }

    /// Returns true if it records the rollback of the transaction that started at the record's own timestamp.
    pub fn rolls_back(&self) -> bool {
        self.is_rollback() || self.overlapped_rollback
    }

    /// Encodes the record for storage.
    pub fn encode(&self) -> Bytes {
        let expiry_bytes = if self.expires_at.is_some() { 9 } else { 0 };
        let mut out = Vec::with_capacity(13 + expiry_bytes + self.short_value.as_ref().map_or(0, Bytes::len));
        out.push(self.kind.byte());
        fields::put_ts(&mut out, self.start_ts);
        fields::put_expiry(&mut out, self.expires_at);
        if let Some(ts) = self.last_version {
            out.push(LAST_VERSION);
            fields::put_ts(&mut out, ts);
        }
        if self.overlapped_rollback {
            out.push(OVERLAPPED_ROLLBACK);
        }
        if self.protected {
            out.push(PROTECTED);
        }
        if self.txn_source > 0 {
            out.push(TXN_SOURCE);
            fields::put_number(&mut out, self.txn_source);
        }
        if let Some(value) = &self.short_value {
            out.push(SHORT_VALUE);
            fields::put_bytes(&mut out, value);
        }
        if self.is_expiry {
            out.push(IS_EXPIRY);
        }
        out.into()
    }

    /// Decodes a stored record without copying its bytes.
    pub fn decode(bytes: &Bytes) -> Result<Write> {
        let mut fields = Fields::new(bytes, "commit record");
        let kind = WriteKind::from_byte(fields.byte()?).ok_or_else(|| fields.corrupt())?;
        let mut write = Write::new(kind, fields.ts()?, None);
        while let Some(tag) = fields.tag()? {
            match tag {
                EXPIRES_AT_MS => write.expires_at = Expiry::from_ms(fields.u64()?),
                EXPIRES_AT => write.expires_at = Expiry::from_seconds(fields.u64()?),
                LAST_VERSION => write.last_version = Some(fields.ts()?),
                OVERLAPPED_ROLLBACK => write.overlapped_rollback = true,
                PROTECTED => write.protected = true,
                TXN_SOURCE => write.txn_source = fields.number()?,
                SHORT_VALUE => write.short_value = Some(fields.bytes()?),
                IS_EXPIRY => write.is_expiry = true,
                _ => return Err(fields.corrupt()),
            }
        }
        Ok(write)
    }
}

const LAST_VERSION: u8 = b'l';
const OVERLAPPED_ROLLBACK: u8 = b'o';
const PROTECTED: u8 = b'p';
const TXN_SOURCE: u8 = b't';
const SHORT_VALUE: u8 = b'v';
const IS_EXPIRY: u8 = b'x';

impl WriteKind {
    fn byte(self) -> u8 {
        match self {
            WriteKind::Put => b'P',
            WriteKind::Delete => b'D',
            WriteKind::Lock => b'L',
            WriteKind::Rollback => b'R',
        }
    }

    fn from_byte(byte: u8) -> Option<WriteKind> {
        [WriteKind::Put, WriteKind::Delete, WriteKind::Lock, WriteKind::Rollback]
            .into_iter()
            .find(|kind| kind.byte() == byte)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the encodings in `docs/reference/formats.md`. After any change, data from older versions must remain readable.
    #[test]
    fn golden_bytes() {
        let put = Write::new(WriteKind::Put, Ts(5), Some("v".into()));
        let marked = Write {
            overlapped_rollback: true,
            ..put.clone()
        };
        let with_source = Write {
            txn_source: 256,
            ..marked.clone()
        };
        let far = Write {
            last_version: Some(Ts(3)),
            ..Write::new(WriteKind::Lock, Ts(5), None)
        };
        let expiring = Write {
            expires_at: Expiry::from_seconds(1 << 31),
            ..with_source.clone()
        };
        let records = [
            far,
            put,
            marked,
            Write::new(WriteKind::Put, Ts(1 << 60), None),
            Write::new(WriteKind::Put, Ts(5), Some("".into())),
            Write::new(WriteKind::Delete, Ts(5), None),
            Write::new(WriteKind::Lock, Ts(5), None),
            Write::rollback(Ts(5), false),
            Write::rollback(Ts(5), true),
            with_source,
            expiring,
            Write {
                expires_at: Expiry::from_ms(1 << 41),
                ..Write::new(WriteKind::Put, Ts(5), None)
            },
            Write {
                is_expiry: true,
                ..Write::new(WriteKind::Delete, Ts(5), None)
            },
        ];
        let golden = crate::golden::lines(include_str!("../golden/records.hex"));
        assert_eq!(golden, records.each_ref().map(Write::encode));
        let read: Vec<Write> = golden
            .iter()
            .map(|bytes| Write::decode(bytes).expect("once written"))
            .collect();
        assert_eq!(read, records);
        for (bytes, record) in golden.iter().zip(&records) {
            assert_eq!(engine::kv::expiries::of_record(bytes), record.expires_at);
        }
    }

    #[test]
    fn corrupt_records_are_errors_and_do_not_panic() {
        let bytes = Write::new(WriteKind::Put, Ts(5), Some("value".into())).encode();
        let whole: Vec<usize> = (0..bytes.len())
            .filter(|len| Write::decode(&bytes.slice(..*len)).is_ok())
            .collect();
        assert_eq!(whole, [9], "the value may miss as a whole");
        let foreign: [&[u8]; 4] = [b"", b"S\0\0\0\0\0\0\0\x05", b"P\0\0\0\0\0\0\0\x05z", b"P\0\0\0\0\0\0\0\x05pp"];
        for bytes in foreign {
            assert!(Write::decode(&Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
    }
}
