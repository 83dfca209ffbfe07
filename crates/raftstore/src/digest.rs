//! Digests of regions' data, which tell whether replicas are equal. Those of running stores are comparable because an entry of the region's log
//! asks for them: each replica computes its own of what it held there. Garbage is left out, since each store's compactions drop it in their own
//! time; what that is, whoever runs the store knows ([`Garbage`]).

use std::collections::VecDeque;
use std::sync::Arc;

use base::{RegionId, Ts};
use engine::{Cf, Pass, Snapshot, keys};
use parking_lot::Mutex;
use proto::metapb::Region;

use crate::{Error, Result};

/// Digests kept until somebody asks for them.
const KEPT_MAX: usize = 256;

/// Tells the pairs of a family that compactions may have dropped up to a safe point.
pub type Garbage = fn(Cf, Ts) -> Pass;

/// Where all is to count.
pub const NO_GARBAGE: Garbage = |_, _| Box::new(|_, _| false);

/// What a digest is asked for with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// It is kept under this, which is not zero.
    pub number: u64,
    /// No store has collected beyond it.
    pub safe_point: Ts,
}

/// What a region's data in one column family comes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FamilyDigest {
    pub cf: Cf,
    pub keys: u64,
    pub bytes: u64,
    /// CRC-64/XZ over keys and values in order, each behind its length.
    pub crc: u64,
}

const CRC: crc::Crc<u64> = crc::Crc::<u64>::new(&crc::CRC_64_XZ);

/// Digests of the families that are replicated. Equal at the same applied index on every store, whatever its engine.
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

/// One figure for all families of a region.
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

/// A digest to be computed. Long work: not for a thread that others wait for.
pub struct Job {
    pub wanted: Wanted,
    pub index: u64,
    pub region: Region,
    pub data: Arc<dyn Snapshot>,
}

/// A replica's data at one entry of its region's log.
#[derive(Clone, Debug, PartialEq)]
pub struct Digest {
    pub index: u64,
    pub families: Vec<FamilyDigest>,
}

/// The newest digests that were asked for, by region and number.
#[derive(Default)]
pub(crate) struct Digests(Mutex<VecDeque<(RegionId, u64, Digest)>>);

impl Digests {
    pub fn compute(&self, job: &Job, garbage: Garbage) -> Result<()> {
        let families = digest(&*job.data, &job.region, garbage, job.wanted.safe_point)?;
        let mut kept = self.0.lock();
        if kept.len() == KEPT_MAX {
            kept.pop_front();
        }
        let index = job.index;
        kept.push_back((RegionId(job.region.id), job.wanted.number, Digest { index, families }));
        Ok(())
    }

    pub fn get(&self, region: RegionId, number: u64) -> Option<Digest> {
        let kept = self.0.lock();
        let found = kept.iter().find(|(of, asked, _)| (*of, *asked) == (region, number));
        found.map(|(_, _, digest)| digest.clone())
    }
}
