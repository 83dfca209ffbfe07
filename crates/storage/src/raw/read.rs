//! Raw reads: get, batch get, time to live, scans, checksum. Each takes one snapshot.
//!
//! [`offload`] handles the reads that need the disk or take long.

use base::WallTime;
use bytes::Bytes;
use crc::{CRC_64_XZ, Crc};
use engine::kv::{self, Range, RegionSnapshot, SnapshotRef};
use engine::{Cf, Cursor};
use futures::FutureExt;
use limits::ResponseQuota;
use proto::batch::Pairs;
use proto::kvrpcpb::{ChecksumAlgorithm, KeyRange, KvPair};

use super::api::{self, Value};
use super::{Error, Raw, Result, check_key};
use crate::call::{Call, OpKind};
use crate::offload::{self, Attempts, BATCH_BYTES, KeysAhead, SliceTimer};
use crate::{ApiVersion, budget};

/// What a row counts towards [`BATCH_BYTES`] in addition to its size.
const ROW_BYTES: usize = 64;

/// A snapshot for gets that had all arrived when it was taken.
pub struct SharedGets {
    api: ApiVersion,
    snapshot: SnapshotRef,
    wall: WallTime,
    attempts: Attempts,
}

/// The parameters of a scan. The ranges of a reverse scan are inverted: each starts at its exclusive upper bound and ends at its
/// inclusive lower bound. An empty end is unbounded.
#[derive(Clone, Copy, Debug)]
pub struct Scan {
    /// The maximum number of pairs per range.
    pub limit: usize,
    /// The scan stops once its keys and values have this size.
    pub page_bytes: usize,
    pub key_only: bool,
    pub reverse: bool,
    /// Each pair also has the result of [`Raw::ttl`].
    pub with_ttl: bool,
}

/// A checksum of user keys and values. It does not depend on their order or on region boundaries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The XOR of the CRC-64/XZ of each key followed by its value.
    pub crc64_xor: u64,
    pub pairs: u64,
    /// Bytes of keys and values.
    pub bytes: u64,
}

impl Raw {
    /// Returns the value of `key`, if it exists and has not expired.
    pub async fn get(&self, call: &Call, cf: &str, key: Bytes) -> Result<Option<Bytes>> {
        let (snapshot, cf, key) = self.prepare_get(call, cf, key).await?;
        let (api, wall, deadline) = (self.api, call.wall, call.deadline);
        let get = |quota: fn() -> ResponseQuota| {
            let (snapshot, key) = (snapshot.clone(), key.clone());
            let read = move || read_value(api, wall, &*snapshot, cf, &key);
            offload::point(&self.scans.disk, deadline, read).map(move |value| admit(value.map_err(read_failed)??, &mut quota()))
        };
        budget::run(deadline, get).await
    }

    /// Takes one snapshot for the gets that arrived with `call`. Returns `None` if that needs a wait, or if some of the
    /// region's keys are closed.
    pub fn share_snapshot(&self, call: &Call) -> Option<SharedGets> {
        api::check_version(self.api, call.version).ok()?;
        let mark = self.mark_read();
        let snapshot = self.kv.local_snapshot(&call.ctx, call.now)?;
        self.check_open(&call.ctx, mark, || [Range::default()]).ok()?;
        Some(SharedGets {
            api: self.api,
            snapshot,
            wall: call.wall,
            attempts: Attempts::default(),
        })
    }

    /// Returns the remaining TTL of `key` in seconds, zero if it never expires, or `None` if it does not exist.
    pub async fn ttl(&self, call: &Call, cf: &str, key: Bytes) -> Result<Option<u64>> {
        if !api::has_ttl(self.api) {
            return Err(Error::TtlNotEnabled);
        }
        let (snapshot, cf, key) = self.prepare_get(call, cf, key).await?;
        let value = self.read(call, snapshot, cf, key).await?;
        Ok(value.map(|value| value.expiry.saturating_sub(call.wall.seconds())))
    }

    /// Validates a get, and returns its snapshot, column family and region key.
    async fn prepare_get(&self, call: &Call, cf: &str, key: Bytes) -> Result<(SnapshotRef, Cf, Bytes)> {
        let cf = self.check(call, cf)?;
        let key = api::region_key(self.api, key)?;
        Ok((self.view(call, call.now, || [Range::key(key.clone())]).await?, cf, key))
    }

    /// Returns the pairs of those `keys` that exist, in request order.
    pub async fn batch_get(&self, call: &Call, cf: &str, keys: Vec<Bytes>) -> Result<Vec<KvPair>> {
        let cf = self.check(call, cf)?;
        let region_keys = keys
            .iter()
            .map(|key| api::region_key(self.api, key.clone()))
            .collect::<Result<Vec<_>>>()?;
        let snapshot = self
            .view(call, call.now, || Vec::from_iter(region_keys.iter().cloned().map(Range::key)))
            .await?;
        let (api, wall) = (self.api, call.wall);
        let read = move |mut quota: ResponseQuota| async move {
            let (mut slice_timer, mut ahead, mut pairs) = (SliceTimer::default(), KeysAhead::default(), Vec::new());
            for (at, key) in keys.into_iter().enumerate() {
                slice_timer.row().await;
                let get = |at: usize| read_value(api, wall, &*snapshot, cf, &region_keys[at]);
                if let Some(Value { user: value, .. }) = ahead.read(at..region_keys.len(), get)? {
                    quota.take(key.len() + value.len())?;
                    pairs.push(KvPair {
                        key,
                        value,
                        ..Default::default()
                    });
                }
            }
            Ok(pairs)
        };
        self.scans.run(call, read, read_failed).await
    }

    /// Returns at most `scan.limit` pairs from the part of the range in the call's region. Clients take fewer pairs to mean that
    /// the region is exhausted and continue in the next one, so a response must not be truncated for any other reason.
    pub async fn scan(&self, call: &Call, cf: &str, range: KeyRange, scan: Scan) -> Result<Pairs> {
        self.batch_scan(call, cf, vec![range], scan).await
    }

    /// Runs [`Raw::scan`] on each of `ranges` in order. An unbounded range ends where the next one starts.
    pub async fn batch_scan(&self, call: &Call, cf: &str, mut ranges: Vec<KeyRange>, scan: Scan) -> Result<Pairs> {
        let cf = self.check(call, cf)?;
        for next in 1..ranges.len() {
            if ranges[next - 1].end_key.is_empty() {
                ranges[next - 1].end_key = ranges[next].start_key.clone();
            }
        }
        let bounds = ranges
            .into_iter()
            .map(|range| self.bounds(range, scan.reverse))
            // A range that starts after its end has no pairs.
            .filter(|bounds| !matches!(bounds, Err(Error::InvertedRange)))
            .collect::<Result<Vec<_>>>()?;
        let snapshot = self.view(call, call.now, || ranges_of(&bounds)).await?;
        let (api, wall) = (self.api, call.wall);
        let read = move |mut quota: ResponseQuota| async move {
            let (mut slice_timer, mut pairs) = (SliceTimer::default(), Pairs::default());
            let mut bytes = 0;
            for (lower, upper) in bounds {
                // There may be many ranges, and each can end with a full batch.
                slice_timer.batch().await;
                // An empty range belongs to no region. The Rust client sends one to the previous region if a scan starts at a
                // boundary.
                if lower == upper && !upper.is_empty() {
                    continue;
                }
                let mut rows = Rows::new(&*snapshot, cf, lower, upper, scan.reverse)?;
                if scan.key_only {
                    rows.cursor.omit_values();
                }
                let end = pairs.len().saturating_add(scan.limit);
                while pairs.len() < end && bytes < scan.page_bytes {
                    let has_more = rows.read_batch(api, wall, |key, value, expiry| {
                        let value: &[u8] = if scan.key_only { &[] } else { value };
                        quota.take(key.len() + value.len())?;
                        let ttl = if scan.with_ttl {
                            expiry.saturating_sub(wall.seconds())
                        } else {
                            0
                        };
                        pairs.push(key, value, 0, (ttl, 0));
                        bytes += key.len() + value.len();
                        Ok(pairs.len() < end && bytes < scan.page_bytes)
                    })?;
                    if !has_more {
                        break;
                    }
                    slice_timer.batch().await;
                }
            }
            Ok(pairs)
        };
        self.scans.run(call, read, read_failed).await
    }

    /// Returns the checksum of the parts of `ranges` that are in the call's region.
    pub async fn checksum(&self, call: &Call, algorithm: i32, ranges: Vec<KeyRange>) -> Result<Checksum> {
        const CRC: Crc<u64> = Crc::<u64>::new(&CRC_64_XZ);
        let cf = self.check(call, "")?;
        if ChecksumAlgorithm::try_from(algorithm) != Ok(ChecksumAlgorithm::Crc64Xor) {
            return Err(Error::ChecksumAlgorithm(algorithm));
        }
        let bounds = ranges
            .into_iter()
            .map(|range| self.bounds(range, false))
            .collect::<Result<Vec<_>>>()?;
        let snapshot = self.view(call, call.now, || ranges_of(&bounds)).await?;
        let (api, wall) = (self.api, call.wall);
        let read = move |_| async move {
            let mut slice_timer = SliceTimer::default();
            let mut sum = Checksum::default();
            for (lower, upper) in bounds {
                slice_timer.batch().await;
                let mut rows = Rows::new(&*snapshot, cf, lower, upper, false)?;
                let mut add = |key: &[u8], value: &[u8], _expiry: u64| -> Result<bool> {
                    let mut digest = CRC.digest();
                    digest.update(key);
                    digest.update(value);
                    sum.crc64_xor ^= digest.finalize();
                    sum.pairs += 1;
                    sum.bytes += (key.len() + value.len()) as u64;
                    Ok(true)
                };
                while rows.read_batch(api, wall, &mut add)? {
                    slice_timer.batch().await;
                }
            }
            Ok(sum)
        };
        self.scans.run(call, read, read_failed).await
    }

    /// Checks the API version of a request, and returns its column family.
    pub(super) fn check(&self, call: &Call, cf: &str) -> Result<Cf> {
        api::check_version(self.api, call.version)?;
        api::check_cf(self.api, cf)
    }

    /// Reads one value from a snapshot.
    pub(super) async fn read(&self, call: &Call, snapshot: SnapshotRef, cf: Cf, key: Bytes) -> Result<Option<Value>> {
        let (api, wall) = (self.api, call.wall);
        let read = move || read_value(api, wall, &*snapshot, cf, &key);
        offload::point(&self.scans.disk, call.deadline, read)
            .await
            .map_err(read_failed)?
    }

    /// Converts a client's range to the region keys `[lower, upper)`.
    fn bounds(&self, range: KeyRange, reverse: bool) -> Result<(Bytes, Bytes)> {
        let (lower, upper) = if reverse {
            (range.end_key, range.start_key)
        } else {
            (range.start_key, range.end_key)
        };
        api::region_range(self.api, lower, upper)
    }
}

impl SharedGets {
    /// Returns the result of [`Raw::get`], or `None` if that would wait or fail. The get must then run alone.
    pub fn get(&mut self, cf: &str, key: Bytes) -> Option<Option<Bytes>> {
        let (api, wall, snapshot) = (self.api, self.wall, &*self.snapshot);
        let (cf, key) = (api::check_cf(api, cf).ok()?, api::region_key(api, key).ok()?);
        let value = self.attempts.run(|| read_value(api, wall, snapshot, cf, &key))?.ok()?;
        admit(value, &mut ResponseQuota::default()).ok()
    }
}

fn ranges_of(bounds: &[(Bytes, Bytes)]) -> Vec<Range> {
    bounds.iter().map(|(lower, upper)| Range::new(lower, upper)).collect()
}

fn read_value(api: ApiVersion, now: WallTime, snapshot: &dyn RegionSnapshot, cf: Cf, key: &[u8]) -> Result<Option<Value>> {
    check_key(snapshot, OpKind::Read, key)?;
    offload::contained(|| match snapshot.get(cf, key)? {
        Some(stored) => api::decode_value(api, stored, now),
        None => Ok(None),
    })
}

/// Charges a value to the response quota and returns it.
fn admit(value: Option<Value>, quota: &mut ResponseQuota) -> Result<Option<Bytes>> {
    let Some(Value { user, .. }) = value else { return Ok(None) };
    quota.take(user.len())?;
    Ok(Some(user))
}

pub(super) fn read_failed(source: kv::Error) -> Error {
    Error::Region {
        kind: OpKind::Read,
        source,
    }
}

/// Iterates over the stored pairs of a range in one direction.
struct Rows {
    cursor: Box<dyn Cursor>,
    reverse: bool,
}

impl Rows {
    /// The scan must start inside the region. Otherwise the client meant another region, and pairs would be skipped silently. The
    /// other end may exceed the region, because the client continues in the next one.
    fn new(snapshot: &dyn RegionSnapshot, cf: Cf, lower: Bytes, upper: Bytes, reverse: bool) -> Result<Rows> {
        let region = snapshot.region();
        // A reverse scan starts at the region's end or, with the Rust client, beyond it.
        let overlaps = (region.end_key.is_empty() || lower < region.end_key) && (upper.is_empty() || upper > region.start_key);
        if !reverse {
            check_key(snapshot, OpKind::Read, &lower)?;
        } else if !overlaps {
            let source = kv::Error::KeyNotInRegion {
                key: upper,
                region: region.clone(),
            };
            return Err(Error::Region {
                kind: OpKind::Read,
                source,
            });
        }
        Ok(Rows {
            cursor: snapshot.cursor(cf, &lower, &upper)?,
            reverse,
        })
    }

    /// Lends the user keys, values and expiries of the next batch to `visit`, without the expired ones. Returns false if the range
    /// has ended or `visit` has returned false.
    fn read_batch(
        &mut self,
        api: ApiVersion,
        now: WallTime,
        mut visit: impl FnMut(&[u8], &[u8], u64) -> Result<bool>,
    ) -> Result<bool> {
        let mut read = |key: &[u8], stored: &[u8]| -> Result<bool> {
            match api::split_value(api, stored, now)? {
                Some((value, expiry)) => visit(&api::user_key_of(api, key)?, value, expiry),
                None => Ok(true),
            }
        };
        let (mut bytes, mut needs_more) = (0, Ok(true));
        self.cursor.walk(!self.reverse, &mut |key, stored| {
            bytes += ROW_BYTES + key.len() + stored.len();
            needs_more = read(key, stored);
            matches!(needs_more, Ok(true)) && bytes < BATCH_BYTES
        })?;
        Ok(needs_more? && bytes >= BATCH_BYTES)
    }
}
