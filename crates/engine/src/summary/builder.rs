//! Summarizes entries in key order.
//!
//! This is the only part of the engine that looks inside values. `txn::Write` and `storage::raw::api` own their formats.

use base::Ts;
use base::expiry::Expiry;
use bytes::Bytes;

use super::{Expiring, Slice, Summary};
use crate::Cf;
use crate::span::successor;

/// The flags in the last byte of a raw value of API V2.
const V2_HAS_EXPIRY: u8 = 1;
const V2_IS_DELETED: u8 = 2;

/// GC leaves up to this many old records of a key to compactions.
const DEFERRED_PER_KEY_MAX: u64 = 8;

/// A slice that is made on request ends at either limit. They are small, because such slices are not stored.
const SCANNED_ENTRIES: u64 = 256;
const SCANNED_BYTES: u64 = 64 << 10;

/// Divides the entries of one source into slices.
pub struct Builder {
    cf: Cf,
    slices: Vec<Slice>,
    /// The unfinished slice.
    first_key: Bytes,
    summary: Summary,
    last_key: Vec<u8>,
    /// Whether the last key, without its timestamp, has had a pair.
    has_pair: bool,
    /// The timestamp of that key's oldest put or delete so far, and the number of its garbage records.
    hidden_at: Ts,
    key_garbage: u64,
}

/// Returns the expiry of a commit record. The format is that of `txn::Write`.
#[inline]
pub fn expiry_of_record(record: &[u8]) -> Expiry {
    let number = |rest: &[u8]| rest.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
    match record {
        [b'P', _, _, _, _, _, _, _, _, b'd', rest @ ..] => Expiry::from_ms(number(rest)),
        [b'P', _, _, _, _, _, _, _, _, b'e', rest @ ..] => Expiry::from_seconds(number(rest)),
        _ => Expiry::NEVER,
    }
}

impl Builder {
    pub fn new(cf: Cf) -> Builder {
        Builder {
            cf,
            slices: Vec::new(),
            first_key: Bytes::new(),
            summary: Summary::default(),
            last_key: Vec::new(),
            has_pair: false,
            hidden_at: Ts::MAX,
            key_garbage: 0,
        }
    }

    /// Adds an entry to the unfinished slice. `value` is a length and a [tail](crate::VALUE_TAIL_BYTES), or a whole commit record.
    /// `None` is a tombstone.
    #[inline]
    pub fn add(&mut self, key: &[u8], value: Option<(usize, &[u8])>) {
        if self.summary.entries == 0 {
            self.first_key = Bytes::copy_from_slice(key);
        }
        let bytes = value.map_or(0, |(len, _)| (key.len() + len) as u64);
        self.summary.entries += 1;
        self.summary.tombstones += u64::from(value.is_none());
        self.summary.bytes += bytes;
        if self.cf == Cf::Write {
            self.add_record(key, value.map(|(_, record)| record), bytes);
        } else if let Some((_, tail)) = value {
            self.summary.keys += 1;
            if self.cf.is_raw() {
                self.add_raw_value(tail, bytes);
            }
        }
        key.clone_into(&mut self.last_key);
    }

    /// As [`Builder::add`], for an entry in memory. It also ends the slices.
    pub fn add_scanned(&mut self, key: &[u8], value: Option<(usize, &[u8])>) {
        self.add(key, value);
        self.summary.stored_bytes += (key.len() + value.map_or(0, |(len, _)| len)) as u64;
        if self.summary.entries >= SCANNED_ENTRIES || self.summary.bytes >= SCANNED_BYTES {
            self.cut();
        }
    }

    /// Ends the unfinished slice, if it has an entry.
    pub fn cut(&mut self) {
        if self.summary.entries > 0 {
            self.slices.push(Slice {
                start: std::mem::take(&mut self.first_key),
                end: successor(&self.last_key),
                source: 0,
                sst: None,
                summary: std::mem::take(&mut self.summary),
            });
        }
    }

    pub fn finish(mut self) -> Vec<Slice> {
        self.cut();
        self.slices
    }

    fn add_record(&mut self, key: &[u8], record: Option<&[u8]>, bytes: u64) {
        let (user_key, ts) = base::codec::decode_ts_desc(key).unwrap_or((key, Ts::MAX));
        if key.len() != self.last_key.len() || !self.last_key.starts_with(user_key) {
            (self.has_pair, self.hidden_at, self.key_garbage) = (false, Ts::MAX, 0);
        }
        let summary = &mut self.summary;
        summary.ts_max = summary.ts_max.max(ts);
        let Some(record) = record else { return };
        summary.ts_min = summary.ts_min.min(ts);
        summary.keys += u64::from(!std::mem::replace(&mut self.has_pair, true));
        let is_put = record.starts_with(b"P");
        let (garbage_at, is_long) = (if is_put { self.hidden_at } else { ts }, is_put && !has_short_value(record));
        summary.has_long_values |= is_long;
        if garbage_at < Ts::MAX {
            self.key_garbage += 1;
            summary.garbage += 1;
            summary.garbage_at = summary.garbage_at.min(garbage_at);
            if is_long || record.starts_with(b"D") || self.key_garbage > DEFERRED_PER_KEY_MAX {
                summary.urgent_at = summary.urgent_at.min(garbage_at);
            }
        }
        if matches!(record, [b'P' | b'D', ..]) {
            self.hidden_at = ts;
        }
        add_expiry(&mut summary.expiring, expiry_of_record(record), bytes);
    }

    fn add_raw_value(&mut self, tail: &[u8], bytes: u64) {
        let at_end = |tail: &[u8]| Expiry::from_seconds(tail.last_chunk().map_or(0, |seconds| u64::from_be_bytes(*seconds)));
        let v2 = match tail {
            [rest @ .., V2_HAS_EXPIRY] => at_end(rest),
            [.., flags] if flags & !V2_HAS_EXPIRY == V2_IS_DELETED => Expiry::from_ms(1),
            _ => Expiry::NEVER,
        };
        add_expiry(&mut self.summary.expiring, at_end(tail), bytes);
        add_expiry(&mut self.summary.expiring_v2, v2, bytes);
    }
}

/// Skips the fields of a commit record that come before its value. An unknown field gives false, which is the safe answer.
fn has_short_value(record: &[u8]) -> bool {
    let mut fields = record.get(9..).unwrap_or_default();
    loop {
        let len = match fields {
            [b'd' | b'e' | b'l', ..] => 9,
            [b'o' | b'p', ..] => 1,
            [b't', varint @ ..] => 2 + varint.iter().take_while(|byte| **byte >= 0x80).count(),
            _ => return fields.starts_with(b"v"),
        };
        fields = fields.get(len..).unwrap_or_default();
    }
}

#[inline]
fn add_expiry(expiring: &mut Expiring, expiry: Expiry, bytes: u64) {
    if expiry.is_some() {
        expiring.add(&Expiring {
            first: expiry,
            last: expiry,
            bytes,
        });
    }
}
