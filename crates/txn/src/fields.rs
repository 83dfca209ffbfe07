//! The encoding of stored locks and records: a mandatory header, then optional tagged fields in ascending order of their tags.
//! `docs/reference/formats.md` shows the layout.

use base::Ts;
use base::expiry::Expiry;
use bytes::{Buf, BufMut, Bytes};

use crate::error::{Error, Result};

/// The tags of an expiry. They must stay the lowest of a record, because [`engine::kv::expiries`] reads them at a fixed offset.
pub const EXPIRES_AT_MS: u8 = b'd';
pub const EXPIRES_AT: u8 = b'e';

/// Appends an expiry with its tag, if there is one.
pub fn put_expiry(out: &mut Vec<u8>, expiry: Expiry) {
    let (tag, number) = match expiry.to_wire() {
        (0, _) => return,
        (seconds, 0) => (EXPIRES_AT, seconds),
        (_, ms) => (EXPIRES_AT_MS, ms),
    };
    out.push(tag);
    put_u64(out, number);
}

/// Appends a varint: seven bits per byte, least significant first. Bit 7 is set if more bytes follow.
pub fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends eight bytes, most significant first.
pub fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.put_u64(number);
}

pub fn put_ts(out: &mut Vec<u8>, ts: Ts) {
    put_u64(out, ts.0);
}

/// Appends length-prefixed bytes.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Decodes stored bytes without copying them. Missing or extra bytes are reported as corruption.
pub struct Fields {
    rest: Bytes,
    what: &'static str,
    /// Zero before the first tag.
    last_tag: u8,
}

impl Fields {
    /// `what` names the decoded item in errors.
    pub fn new(bytes: &Bytes, what: &'static str) -> Fields {
        Fields {
            rest: bytes.clone(),
            what,
            last_tag: 0,
        }
    }

    pub fn corrupt(&self) -> Error {
        Error::Corrupt { what: self.what }
    }

    pub fn byte(&mut self) -> Result<u8> {
        self.rest.try_get_u8().map_err(|_| self.corrupt())
    }

    /// Returns the next tag, which must exceed the previous one, or `None` at the end.
    pub fn tag(&mut self) -> Result<Option<u8>> {
        let Ok(tag) = self.rest.try_get_u8() else { return Ok(None) };
        if tag <= self.last_tag {
            return Err(self.corrupt());
        }
        self.last_tag = tag;
        Ok(Some(tag))
    }

    pub fn u64(&mut self) -> Result<u64> {
        self.rest.try_get_u64().map_err(|_| self.corrupt())
    }

    pub fn ts(&mut self) -> Result<Ts> {
        self.u64().map(Ts)
    }

    pub fn number(&mut self) -> Result<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits || (byte == 0 && shift > 0) {
                break; // Overflow, or not the shortest encoding.
            }
            number |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(self.corrupt())
    }

    pub fn bytes(&mut self) -> Result<Bytes> {
        let len = self.number()?;
        if len > self.rest.len() as u64 {
            return Err(self.corrupt());
        }
        Ok(self.rest.split_to(len as usize))
    }

    /// Decodes a count and then that many items.
    pub fn list<T>(&mut self, item: fn(&mut Fields) -> Result<T>) -> Result<Vec<T>> {
        let len = self.number()?;
        // Every item takes at least one byte, so this check keeps a corrupt count from causing a large allocation.
        if len > self.rest.len() as u64 {
            return Err(self.corrupt());
        }
        (0..len).map(|_| item(self)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varints_have_exactly_one_encoding() {
        for number in [0, 1, 127, 128, 300, 1 << 32, u64::MAX - 1, u64::MAX] {
            let mut bytes = Vec::new();
            put_number(&mut bytes, number);
            let mut fields = Fields::new(&bytes.into(), "test");
            assert_eq!(fields.number().expect("own encoding"), number);
            assert!(matches!(fields.tag(), Ok(None)), "nothing is left of {number}");
        }
        let bad: [&[u8]; 5] = [
            &[],
            &[0x80],
            &[0x80, 0],
            &[0xff; 10],
            &[0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 2],
        ];
        for bytes in bad {
            assert!(Fields::new(&Bytes::from_static(bytes), "test").number().is_err(), "{bytes:?}");
        }
    }
}
