//! [`ExpiredSlice`]: finds the keys whose newest version has expired, for the sweep. This only reads, so any snapshot will do.

use base::expiry::is_expired;
use base::{Ts, WallTime, codec};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{Range, RegionSnapshot, region_range};

use super::peek::header;
use crate::error::{Error, Result};
use crate::key::Key;
use crate::write::WriteKind;

/// A slice ends after this many records, or when its expired keys fill one write.
const RECORDS_MAX: usize = 16_384;
const KEYS_MAX: usize = 512;
const KEY_BYTES_MAX: usize = 128 << 10;

/// What a bounded part of a region contains.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExpiredSlice {
    /// Each key with the commit timestamp of its expired put.
    pub expired: Vec<(Key, Ts)>,
    /// The earliest expiry of any key, including the expired ones.
    pub earliest: Option<u64>,
    /// Where the next slice begins, unless the region ends here.
    pub next: Option<Bytes>,
}

struct Search {
    slice: ExpiredSlice,
    now: WallTime,
    /// The last encoded key whose newest version was found.
    resolved: Vec<u8>,
    records: usize,
    key_bytes: usize,
}

impl ExpiredSlice {
    /// Reads the region from the encoded key `from` on, except for the keys of a standby or an unfinished restore.
    pub fn read(snapshot: &dyn RegionSnapshot, from: Bytes, now: WallTime) -> Result<ExpiredSlice> {
        let Some(rest) = Range::from(from..Bytes::new()).intersection(&region_range(snapshot.region())) else {
            return Ok(ExpiredSlice::default());
        };
        let mut ranges = snapshot.feed_state()?.unclaimed(&rest).into_iter();
        let Some(range) = ranges.next() else {
            return Ok(ExpiredSlice::default());
        };
        let mut slice = ExpiredSlice::read_range(snapshot, &range.start, &range.end, now)?;
        slice.next = slice.next.or_else(|| ranges.next().map(|next| next.start));
        Ok(slice)
    }

    fn read_range(snapshot: &dyn RegionSnapshot, start: &[u8], end: &[u8], now: WallTime) -> Result<ExpiredSlice> {
        let mut cursor = snapshot.cursor(Cf::Write, start, end)?;
        cursor.bypass_cache();
        let mut search = Search {
            slice: ExpiredSlice::default(),
            now,
            resolved: Vec::new(),
            records: 0,
            key_bytes: 0,
        };
        let mut outcome = Ok(());
        cursor.walk(true, &mut |versioned, record| {
            outcome = search.on_record(versioned, record);
            outcome.is_ok() && search.slice.next.is_none()
        })?;
        outcome.map(|()| search.slice)
    }
}

impl Search {
    fn on_record(&mut self, versioned: &[u8], record: &[u8]) -> Result<()> {
        let (encoded, commit_ts) = codec::decode_ts_desc(versioned).map_err(|_| Error::Corrupt {
            what: "version of a key",
        })?;
        let key = || Key::from_encoded(Bytes::copy_from_slice(encoded));
        self.records += 1;
        if encoded != self.resolved {
            let (WriteKind::Put | WriteKind::Delete, _, expires_at) = header(record)? else {
                return Ok(());
            };
            encoded.clone_into(&mut self.resolved);
            if expires_at > 0 {
                self.slice.earliest = Some(self.slice.earliest.map_or(expires_at, |earliest| earliest.min(expires_at)));
            }
            if is_expired(expires_at, self.now) {
                self.key_bytes += encoded.len();
                self.slice.expired.push((key(), commit_ts));
            }
        }
        if self.records >= RECORDS_MAX || self.slice.expired.len() >= KEYS_MAX || self.key_bytes >= KEY_BYTES_MAX {
            self.slice.next = Some(key().versions_end());
        }
        Ok(())
    }
}
