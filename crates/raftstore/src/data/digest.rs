//! Checksums of a region's data, for comparing replicas.
//!
//! A log entry requests the digest, so every replica computes it at the same index, even under load. Versions that GC may have
//! dropped are excluded, because each store compacts on its own schedule. The caller defines them ([`Garbage`]).

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use base::{RegionId, Ts};
use engine::{Cf, Pass, Snapshot, keys};
use parking_lot::Mutex;
use proto::metapb::Region;

use crate::{Error, Result};

/// The number of computed digests that are kept.
const KEPT_MAX: usize = 256;

/// Returns a filter for the pairs of a column family that compactions may have dropped at a safe point.
pub type Garbage = fn(Cf, Ts) -> Pass;

/// A filter that excludes nothing.
pub const NO_GARBAGE: Garbage = |_, _| Box::new(|_, _| false);

/// A request for a digest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The nonzero ID under which the result is kept.
    pub number: u64,
    /// A timestamp at or above the GC safe point of every store.
    pub safe_point: Ts,
}

/// The digest of a region's data in one column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FamilyDigest {
    pub cf: Cf,
    pub keys: u64,
    pub bytes: u64,
    /// CRC-64/XZ over the length-prefixed keys and values, in key order.
    pub crc: u64,
}

const CRC: crc::Crc<u64> = crc::Crc::<u64>::new(&crc::CRC_64_XZ);

/// Computes the digests of the replicated column families. They are equal on all stores at the same applied index, with any
/// engine.
pub fn digest(data: &dyn Snapshot, region: &Region, garbage: Garbage, safe_point: Ts) -> Result<Vec<FamilyDigest>> {
    let failed = |source| Error::Engine { act: "scan", source };
    let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
    let mut families = Vec::with_capacity(Cf::DATA.len());
    for cf in Cf::DATA {
        let mut cursor = data.cursor(cf, &start, &end).map_err(failed)?;
        cursor.bypass_cache();
        let (mut hasher, mut keys, mut bytes) = (CRC.digest(), 0, 0);
        let mut is_garbage = garbage(cf, safe_point);
        while let Some((key, value)) = cursor.next().map_err(failed)? {
            if is_garbage(&key, &value) {
                continue;
            }
            for part in [&key, &value] {
                hasher.update(&(part.len() as u64).to_be_bytes());
                hasher.update(part);
            }
            keys += 1;
            bytes += (key.len() + value.len()) as u64;
        }
        let crc = hasher.finalize();
        families.push(FamilyDigest { cf, keys, bytes, crc });
    }
    Ok(families)
}

/// Combines the digests of a region's column families into one checksum.
pub fn sum(families: &[FamilyDigest]) -> u64 {
    let mut hasher = CRC.digest();
    // Empty raw column families are left out, so that replicas without raw data agree with those of store format 1.
    for family in families.iter().filter(|family| family.keys > 0 || !family.cf.is_raw()) {
        hasher.update(&[family.cf as u8]);
        hasher.update(&family.keys.to_be_bytes());
        hasher.update(&family.crc.to_be_bytes());
    }
    hasher.finalize()
}

/// A digest to compute. This scans the region, so run it on a background thread.
pub struct Job {
    pub wanted: Request,
    pub index: u64,
    pub region: Region,
    pub data: Arc<dyn Snapshot>,
}

/// The digest of a replica at one log index.
#[derive(Clone, Debug, PartialEq)]
pub struct Digest {
    pub index: u64,
    pub families: Vec<FamilyDigest>,
}

/// A replica has no digest because its data is corrupt.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Corrupt;

pub type Outcome = std::result::Result<Digest, Corrupt>;

#[derive(Default)]
pub(crate) struct Digests {
    /// The most recent outcomes, by region and request number.
    recent: Mutex<VecDeque<(RegionId, u64, Outcome)>>,
    /// The replicas that are known to be corrupt. While one waits for a snapshot, it receives no entry that requests a digest.
    pub corrupt: Mutex<BTreeSet<RegionId>>,
}

impl Digests {
    pub fn compute(&self, job: &Job, garbage: Garbage) -> Result<()> {
        let outcome = match digest(&*job.data, &job.region, garbage, job.wanted.safe_point) {
            Ok(families) => Ok(Digest {
                index: job.index,
                families,
            }),
            Err(Error::Engine {
                source: engine::Error::Corrupt { .. },
                ..
            }) => Err(Corrupt),
            Err(error) => return Err(error),
        };
        let mut recent = self.recent.lock();
        if recent.len() == KEPT_MAX {
            recent.pop_front();
        }
        recent.push_back((RegionId(job.region.id), job.wanted.number, outcome));
        Ok(())
    }

    pub fn get(&self, region: RegionId, number: u64) -> Option<Outcome> {
        if self.corrupt.lock().contains(&region) {
            return Some(Err(Corrupt));
        }
        let recent = self.recent.lock();
        let found = recent.iter().find(|(of, asked, _)| (*of, *asked) == (region, number));
        found.map(|(_, _, outcome)| outcome.clone())
    }
}
