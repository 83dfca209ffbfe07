//! The options of the `progress` workload.

use std::time::Duration;

use super::{Options, Workload};
use crate::rng::Rng;

impl Workload {
    /// Returns the workload whose clients and faults a seed of `progress` has. The seeds of `combined` are slow, and so are rare.
    pub(super) fn under_progress(seed: u64) -> Workload {
        use Workload::{All, Combined, Elastic, Txn};
        if seed % 19 == 18 {
            Combined
        } else {
            [All, Elastic, Txn, Elastic][(seed % 4) as usize]
        }
    }
}

impl Options {
    /// Leaves faults in place after the random ones.
    pub(super) fn swarm_progress(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options of progress");
        let mut usual = Options::swarm_of(seed, Workload::under_progress(seed));
        // GC assumes that no request takes more than a few seconds.
        usual.txn.gc_interval = None;
        let throttles_disks = rng.chance(0.3);
        Options {
            throttles_disks,
            has_lasting_faults: true,
            chaos: Duration::from_secs(if throttles_disks { 20 } else { 6 }),
            think: usual.think.max(Duration::from_millis(100)),
            ..usual
        }
    }
}
