//! A fixed-size uniform sample of a store's key accesses, for the dashboard's heat map.

use base::RegionId;
use bytes::Bytes;
use parking_lot::Mutex;

use super::SAMPLE_PERIOD;

const SAMPLES_MAX: usize = 512;

/// One read or write of a region key.
pub struct Access {
    pub region: RegionId,
    pub key: Bytes,
    pub bytes: u64,
    pub is_read: bool,
}

/// A reservoir, with the number of accesses that were offered to it.
#[derive(Default)]
pub struct Samples(Mutex<(Vec<Access>, u64)>);

impl Samples {
    pub(super) fn offer(&self, random: u64, access: impl FnOnce() -> Access) {
        let (kept, offered) = &mut *self.0.lock();
        *offered += 1;
        if kept.len() < SAMPLES_MAX {
            kept.push(access());
        } else if let Some(slot) = kept.get_mut((random % *offered) as usize) {
            *slot = access();
        }
    }

    /// Returns the samples since the last call, and the number of accesses that each represents.
    pub fn take(&self) -> (Vec<Access>, f64) {
        let (kept, offered) = std::mem::take(&mut *self.0.lock());
        let weight = (offered * SAMPLE_PERIOD) as f64 / kept.len().max(1) as f64;
        (kept, weight)
    }
}
