//! [`ExpiredSlice`]: finds the keys whose newest version has expired, for the sweep. This only reads, so any snapshot will do.

use base::expiry::Expiry;
use base::{Ts, WallTime, codec};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{Range, RegionSnapshot, region_range};

use super::Versions;
use super::peek::header;
use crate::error::{Error, Result};
use crate::key::Key;
use crate::write::WriteKind;

/// A slice ends after this many records, or when its expired keys fill one write.
const RECORDS_MAX: usize = 16_384;
const KEYS_MAX: usize = 512;
const KEY_BYTES_MAX: usize = 128 << 10;
/// Limits the memory of the keys that expire later.
const LATER_BYTES_MAX: usize = 1 << 20;

/// What a bounded part of a region contains.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ExpiredSlice {
    /// Each key with the commit timestamp of its expired put.
    pub expired: Vec<(Key, Ts)>,
    /// The keys that expire later.
    pub later: Vec<(Key, Expiry)>,
    /// Where the next slice begins, unless the region ends here.
    pub next: Option<Bytes>,
    expired_bytes: usize,
    later_bytes: usize,
}

struct Search {
    slice: ExpiredSlice,
    now: WallTime,
    /// The last encoded key whose newest version was found.
    resolved: Vec<u8>,
    records: usize,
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

    /// Like [`ExpiredSlice::read`], but reads only `keys`, which are encoded and sorted.
    pub fn read_keys(snapshot: &dyn RegionSnapshot, keys: &[Bytes], from: Bytes, now: WallTime) -> Result<ExpiredSlice> {
        let ranges = snapshot.feed_state()?.unclaimed(&region_range(snapshot.region()));
        let rest = keys[keys.partition_point(|key| *key < from)..].iter();
        let mut slice = ExpiredSlice::default();
        for (count, encoded) in rest.filter(|key| ranges.iter().any(|range| range.contains(key))).enumerate() {
            if count == KEYS_MAX || slice.is_full() {
                slice.next = Some(encoded.clone());
                break;
            }
            let key = Key::from_encoded(encoded.clone());
            if let Some((commit_ts, write)) = Versions::open(snapshot, &key, Ts::MAX)?.version(&key)? {
                slice.add(encoded, commit_ts, write.expires_at, now);
            }
        }
        Ok(slice)
    }

    /// Adds the newest version of a key.
    fn add(&mut self, encoded: &[u8], commit_ts: Ts, expires_at: Expiry, now: WallTime) {
        let key = || Key::from_encoded(Bytes::copy_from_slice(encoded));
        if expires_at.has_passed(now) {
            self.expired_bytes += encoded.len();
            self.expired.push((key(), commit_ts));
        } else if expires_at.is_some() {
            self.later_bytes += encoded.len();
            self.later.push((key(), expires_at));
        }
    }

    fn is_full(&self) -> bool {
        self.expired.len() >= KEYS_MAX || self.expired_bytes >= KEY_BYTES_MAX || self.later_bytes >= LATER_BYTES_MAX
    }

    fn read_range(snapshot: &dyn RegionSnapshot, start: &[u8], end: &[u8], now: WallTime) -> Result<ExpiredSlice> {
        let mut cursor = snapshot.cursor(Cf::Write, start, end)?;
        cursor.bypass_cache();
        let mut search = Search {
            slice: ExpiredSlice::default(),
            now,
            resolved: Vec::new(),
            records: 0,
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
        self.records += 1;
        if encoded != self.resolved {
            let (WriteKind::Put | WriteKind::Delete, _, expires_at) = header(record)? else {
                return Ok(());
            };
            encoded.clone_into(&mut self.resolved);
            self.slice.add(encoded, commit_ts, expires_at, self.now);
        }
        if self.records >= RECORDS_MAX || self.slice.is_full() {
            self.slice.next = Some(Key::from_encoded(Bytes::copy_from_slice(encoded)).versions_end());
        }
        Ok(())
    }
}
