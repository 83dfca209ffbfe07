//! The progress of repairs, as `ferrite ctl status` and the page show it.

use pd::schedule::repair::RepairProgress;
use serde::{Deserialize, Serialize};

/// See [`RepairProgress`].
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Repair {
    pub regions: u64,
    pub bytes: u64,
    pub regions_blocked: u64,
    pub seconds_left: Option<u64>,
}

impl From<RepairProgress> for Repair {
    fn from(progress: RepairProgress) -> Repair {
        Repair {
            regions: progress.regions,
            bytes: progress.bytes,
            regions_blocked: progress.regions_blocked,
            seconds_left: progress.seconds_left,
        }
    }
}
