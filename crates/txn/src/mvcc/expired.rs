//! [`ExpiredSlice`]: finds the keys whose newest version has expired, for the sweep. This only reads, so any snapshot will do.
//!
//! An [`ExpirySearch`] chooses what to read from the engine's summaries. An expired put stays in its SST until GC, so the search
//! ignores the expiries before the region's [horizon](engine::kv::expiries). For example, with the horizon 30 and at the time 35:
//!
//! ```text
//! [a..f: 10 to 20]   was swept earlier
//! [g..k: 15 to 90]   is read
//! [l..p: 40 to 50]   is read ahead, and its keys are listed
//! [q..t: 60 to 70]   gives the new horizon, 60
//! [u..z: no expiry]
//! ```

use base::expiry::Expiry;
use base::{Ts, WallTime, codec};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{Range, RegionSnapshot, expiries, region_range};

use super::Versions;
use crate::error::{Error, Result};
use crate::key::Key;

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
    /// The keys that may expire later.
    pub later: Vec<(Key, Expiry)>,
    /// Where the next slice begins, unless the region ends here.
    pub next: Option<Bytes>,
    expired_bytes: usize,
    later_bytes: usize,
}

/// The parts of a region that have the expiries from its old horizon up to its new one.
#[derive(Debug)]
pub struct ExpirySearch {
    ranges: Vec<Range>,
    old_horizon: Expiry,
    /// The search may miss the keys that expire at this time or later.
    pub new_horizon: Expiry,
}

struct Step<'a> {
    snapshot: &'a dyn RegionSnapshot,
    search: &'a ExpirySearch,
    slice: ExpiredSlice,
    now: WallTime,
    /// The last encoded key whose newest version was found.
    resolved: Vec<u8>,
    records: usize,
}

impl ExpirySearch {
    /// Reads only summaries.
    pub fn plan(snapshot: &dyn RegionSnapshot, old_horizon: Expiry, now: WallTime) -> Result<ExpirySearch> {
        let mut slices = snapshot.slices(Cf::Write, b"", b"")?;
        slices.retain(|slice| slice.summary.expiring.first.is_some() && slice.summary.expiring.last >= old_horizon);
        slices.sort_by_key(|slice| slice.summary.expiring.first);
        // The next search may read the due slices again. Reading as many ahead keeps that below half of all reads.
        let due = slices.partition_point(|slice| slice.summary.expiring.first.has_passed(now));
        let new_horizon = slices
            .get(2 * due)
            .map_or(Expiry::NEVER, |slice| slice.summary.expiring.first);
        slices.retain(|slice| slice.summary.expiring.first < new_horizon);
        Ok(ExpirySearch {
            ranges: expiries::ranges_of(&slices),
            old_horizon,
            new_horizon,
        })
    }
}

impl ExpiredSlice {
    /// Continues a search at `from`, except for the keys of a standby or an unfinished restore.
    pub fn read(snapshot: &dyn RegionSnapshot, search: &ExpirySearch, from: Bytes, now: WallTime) -> Result<ExpiredSlice> {
        let (rest, state) = (Range::from(from..Bytes::new()), snapshot.feed_state()?);
        let mut step = Step {
            snapshot,
            search,
            slice: ExpiredSlice::default(),
            now,
            resolved: Vec::new(),
            records: 0,
        };
        let ranges = search.ranges.iter().filter_map(|range| range.intersection(&rest));
        for range in ranges.flat_map(|range| state.unclaimed(&range)) {
            step.read(&range)?;
            if step.slice.next.is_some() {
                break;
            }
        }
        Ok(step.slice)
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
            slice.look_up(snapshot, encoded, now)?;
        }
        Ok(slice)
    }

    /// Adds the newest version of a key.
    fn look_up(&mut self, snapshot: &dyn RegionSnapshot, encoded: &[u8], now: WallTime) -> Result<()> {
        let key = Key::from_encoded(Bytes::copy_from_slice(encoded));
        if let Some((commit_ts, write)) = Versions::open(snapshot, &key, Ts::MAX)?.version(&key)? {
            self.add(encoded, commit_ts, write.expires_at, now);
        }
        Ok(())
    }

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
}

impl Step<'_> {
    fn read(&mut self, range: &Range) -> Result<()> {
        let mut cursor = self.snapshot.cursor(Cf::Write, &range.start, &range.end)?;
        cursor.bypass_cache();
        let last = Expiry::from_ms(self.search.new_horizon.ms().unwrap_or(u64::MAX) - 1);
        cursor.skip_expiries_after(last, false);
        let mut outcome = Ok(());
        cursor.walk(true, &mut |versioned, record| {
            outcome = self.on_record(versioned, record);
            outcome.is_ok() && self.slice.next.is_none()
        })?;
        outcome
    }

    /// The cursor omits records, so only a lookup shows whether one is the newest.
    fn on_record(&mut self, versioned: &[u8], record: &[u8]) -> Result<()> {
        let (encoded, commit_ts) = codec::decode_ts_desc(versioned).map_err(|_| Error::Corrupt {
            what: "version of a key",
        })?;
        let is_resolved = encoded == self.resolved;
        if self.records >= RECORDS_MAX || self.slice.is_full() {
            self.slice.next = Some(if is_resolved {
                Key::from_encoded(Bytes::copy_from_slice(encoded)).versions_end()
            } else {
                Bytes::copy_from_slice(versioned)
            });
            return Ok(());
        }
        self.records += 1;
        let expires_at = expiries::of_record(record);
        if is_resolved || !(self.search.old_horizon..self.search.new_horizon).contains(&expires_at) {
            return Ok(());
        }
        // A key that is listed in vain costs one lookup later. But its older versions would list it too early.
        let is_repeated = self.slice.later.pop_if(|(key, _)| key.encoded() == encoded).is_some();
        if is_repeated || expires_at.has_passed(self.now) {
            encoded.clone_into(&mut self.resolved);
            return self.slice.look_up(self.snapshot, encoded, self.now);
        }
        self.slice.add(encoded, commit_ts, expires_at, self.now);
        Ok(())
    }
}
