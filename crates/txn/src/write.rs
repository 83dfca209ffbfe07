//! [`Write`]: a commit record, or the record of a rollback. Stored in the family write under the key at `commit_ts` (a rollback's at its
//! `start_ts`).

use base::Ts;
use bytes::Bytes;

use crate::error::Result;
use crate::fields::{self, Fields};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    Put,
    Delete,
    /// Committed, without data.
    Lock,
    /// The transaction `start_ts` must never commit here.
    Rollback,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub kind: WriteKind,
    pub start_ts: Ts,
    /// The value of a put, if it is short; a longer one is in the family default, at `start_ts`.
    pub short_value: Option<Bytes>,
    /// Of a lock's record, where many without data lie below: `commit_ts` of the newest put or delete before, zero if there is none. None
    /// can come between later, as the key was locked.
    pub last_version: Option<Ts>,
    /// The transaction whose `start_ts` is this record's `commit_ts` was rolled back: both records would have had one key.
    pub overlapped_rollback: bool,
    /// Of a rollback: must stay until garbage collection, as the transaction's own requests may still come (its primary's, and those of
    /// pessimistic transactions and async commits). Others may be dropped once a newer record proves the conflict.
    pub protected: bool,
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
        }
    }

    pub fn rollback(start_ts: Ts, protected: bool) -> Write {
        Write {
            protected,
            ..Write::new(WriteKind::Rollback, start_ts, None)
        }
    }

    /// Whether it says what the key is from then on.
    pub fn is_version(&self) -> bool {
        matches!(self.kind, WriteKind::Put | WriteKind::Delete)
    }

    pub fn is_rollback(&self) -> bool {
        self.kind == WriteKind::Rollback
    }

    /// Whether it tells that the transaction of its own timestamp was rolled back.
    pub fn rolls_back(&self) -> bool {
        self.is_rollback() || self.overlapped_rollback
    }

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(13 + self.short_value.as_ref().map_or(0, Bytes::len));
        out.push(self.kind.byte());
        fields::put_ts(&mut out, self.start_ts);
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
        if let Some(value) = &self.short_value {
            out.push(SHORT_VALUE);
            fields::put_bytes(&mut out, value);
        }
        out.into()
    }

    /// Reads the stored form; shares its bytes.
    pub fn decode(bytes: &Bytes) -> Result<Write> {
        let mut fields = Fields::new(bytes, "commit record");
        let kind = WriteKind::from_byte(fields.byte()?).ok_or_else(|| fields.damaged())?;
        let mut write = Write::new(kind, fields.ts()?, None);
        while let Some(tag) = fields.tag()? {
            match tag {
                LAST_VERSION => write.last_version = Some(fields.ts()?),
                OVERLAPPED_ROLLBACK => write.overlapped_rollback = true,
                PROTECTED => write.protected = true,
                SHORT_VALUE => write.short_value = Some(fields.bytes()?),
                _ => return Err(fields.damaged()),
            }
        }
        Ok(write)
    }
}

const LAST_VERSION: u8 = b'l';
const OVERLAPPED_ROLLBACK: u8 = b'o';
const PROTECTED: u8 = b'p';
const SHORT_VALUE: u8 = b'v';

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

    /// What stands in `docs/reference/formats.md`. A change here must still read what older versions wrote.
    #[test]
    fn golden_bytes() {
        let put = Write::new(WriteKind::Put, Ts(5), Some("v".into()));
        let marked = Write {
            overlapped_rollback: true,
            ..put.clone()
        };
        let far = Write {
            last_version: Some(Ts(3)),
            ..Write::new(WriteKind::Lock, Ts(5), None)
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
        ];
        let golden = crate::golden::lines(include_str!("../golden/records.hex"));
        assert_eq!(golden, records.each_ref().map(Write::encode));
        let read: Vec<Write> = golden
            .iter()
            .map(|bytes| Write::decode(bytes).expect("once written"))
            .collect();
        assert_eq!(read, records);
    }

    #[test]
    fn damaged_records_are_errors_never_panics() {
        let bytes = Write::new(WriteKind::Put, Ts(5), Some("value".into())).encode();
        let whole: Vec<usize> = (0..bytes.len())
            .filter(|len| Write::decode(&bytes.slice(..*len)).is_ok())
            .collect();
        assert_eq!(whole, [9], "the value may miss as a whole");
        let foreign: [&[u8]; 4] = [b"", b"S\0\0\0\0\0\0\0\x05", b"P\0\0\0\0\0\0\0\x05x", b"P\0\0\0\0\0\0\0\x05pp"];
        for bytes in foreign {
            assert!(Write::decode(&Bytes::from_static(bytes)).is_err(), "{bytes:?}");
        }
    }
}
