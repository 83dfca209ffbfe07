//! Compares a key range of two clusters.
//!
//! Both sides are scanned. The stores' own checksums cannot be used: they include the keyspace prefix, and they differ
//! whenever a key expires.

use std::cmp::Ordering;
use std::time::Duration;

use base::WallTime;
use bytes::Bytes;
use client::{KeyRange, Ttl};
use crc::{CRC_64_XZ, Crc, Table};
use futures::TryStreamExt;

use super::source::{RangeProgress, Source};
use super::{Notify, Record, Result};

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);
/// How long a raw key may outlive its copy, because TTLs are rounded to seconds.
const SOURCE_EXPIRY_SLACK: Duration = Duration::from_secs(2);
/// How long a copy may outlive its key, because time passes between reading a TTL and writing it.
const TARGET_EXPIRY_SLACK: Duration = Duration::from_secs(60);
const PROGRESS_STEP_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub struct Comparison {
    pub source: Digest,
    pub target: Digest,
    /// Keys that have expired on one side and are about to on the other. The digests exclude them.
    pub expired: u64,
    pub differences: u64,
    /// Of the differences, the keys that only the target has, and those that have another value or expiry there.
    pub extra: u64,
    pub changed: u64,
    pub first_difference: Option<(Bytes, &'static str)>,
}

#[derive(Debug, Default)]
pub struct Digest {
    pub pairs: u64,
    /// The XOR of each pair's CRC-64, as in `RawChecksum`.
    pub checksum: u64,
}

impl Digest {
    fn add(&mut self, Record { key, value, .. }: &Record) {
        let mut crc = CRC.digest();
        crc.update(key);
        crc.update(value);
        self.checksum ^= crc.finalize();
        self.pairs += 1;
    }
}

impl Comparison {
    /// Records the pair of one key on each side.
    fn add(&mut self, source: Option<&Record>, target: Option<&Record>) {
        source.into_iter().for_each(|pair| self.source.add(pair));
        target.into_iter().for_each(|pair| self.target.add(pair));
        let (key, difference) = match (source, target) {
            (Some(pair), None) => (&pair.key, "is missing in the target"),
            (None, Some(copy)) => (&copy.key, "exists only in the target"),
            (Some(pair), Some(copy)) if pair.value != copy.value => (&pair.key, "has another value in the target"),
            (Some(pair), Some(copy)) if pair.expires_at != copy.expires_at => (&pair.key, "has another expiry in the target"),
            _ => return,
        };
        self.differences += 1;
        self.extra += u64::from(source.is_none());
        self.changed += u64::from(source.is_some() && target.is_some());
        self.first_difference.get_or_insert_with(|| (key.clone(), difference));
    }
}

pub(crate) async fn compare(
    source: &Source<'_>,
    target: &Source<'_>,
    range: &KeyRange,
    notify: Notify<'_>,
) -> Result<Comparison> {
    let mut progress = RangeProgress::start("verify", source.cluster, range, notify).await?;
    let (mut source_pairs, mut target_pairs) = (source.scan(range.clone()), target.scan(range.clone()));
    let (mut source_head, mut target_head) = futures::try_join!(source_pairs.try_next(), target_pairs.try_next())?;
    let (mut comparison, mut unreported_bytes) = (Comparison::default(), 0);
    let (mut source_time, mut target_time) = (None, None);
    loop {
        let (order, record) = match (&source_head, &target_head) {
            (None, None) => break,
            (Some(pair), None) => (Ordering::Less, pair),
            (None, Some(copy)) => (Ordering::Greater, copy),
            (Some(pair), Some(copy)) if copy.key < pair.key => (Ordering::Greater, copy),
            (Some(pair), Some(copy)) => (pair.key.cmp(&copy.key), pair),
        };
        let key = &record.key;
        match order {
            Ordering::Less if has_expired_on(target, &mut target_time, record).await? => comparison.expired += 1,
            Ordering::Greater if has_expired_on(source, &mut source_time, record).await? => comparison.expired += 1,
            Ordering::Less if expires_within(source, key, SOURCE_EXPIRY_SLACK).await? => comparison.expired += 1,
            Ordering::Greater if expires_within(target, key, TARGET_EXPIRY_SLACK).await? => comparison.expired += 1,
            Ordering::Less => comparison.add(source_head.as_ref(), None),
            Ordering::Greater => comparison.add(None, target_head.as_ref()),
            Ordering::Equal => comparison.add(source_head.as_ref(), target_head.as_ref()),
        }
        unreported_bytes += record.size();
        if unreported_bytes >= PROGRESS_STEP_BYTES {
            progress.advance(key, std::mem::take(&mut unreported_bytes));
        }
        match order {
            Ordering::Less => source_head = source_pairs.try_next().await?,
            Ordering::Greater => target_head = target_pairs.try_next().await?,
            Ordering::Equal => (source_head, target_head) = futures::try_join!(source_pairs.try_next(), target_pairs.try_next())?,
        }
    }
    progress.finish();
    Ok(comparison)
}

/// Returns true if a transactional key has expired by the snapshot of `side`, whose time is cached in `time`.
async fn has_expired_on(side: &Source<'_>, time: &mut Option<WallTime>, record: &Record) -> Result<bool> {
    if !record.expires_at.is_some() {
        return Ok(false);
    }
    let now = match *time {
        Some(now) => now,
        None => *time.insert(side.time().await?),
    };
    Ok(record.expires_at.has_passed(now))
}

async fn expires_within(side: &Source<'_>, key: &Bytes, slack: Duration) -> Result<bool> {
    Ok(match side.ttl(key).await? {
        None => true,
        Some(Ttl::Left(ttl)) => ttl <= slack,
        Some(Ttl::Forever) => false,
    })
}
