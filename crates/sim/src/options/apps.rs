//! The options of the `apps` workload.

use super::{Options, Workload};
use crate::rng::Rng;

/// The share of seeds that get GC if their other workload has none.
const GC_SHARE: f64 = 0.25;

impl Workload {
    /// Returns the workload whose clients and faults a seed of `apps` has. `elastic` runs transactions in a third of its seeds.
    pub(super) fn under_apps(seed: u64) -> Workload {
        use Workload::{Combined, Counter, Elastic, Flashback, Txn};
        match Elastic.of_seed(seed) {
            Workload::Bank => Elastic,
            _ => [Txn, Flashback, Counter, Txn, Combined][(seed % 5) as usize],
        }
    }
}

impl Options {
    /// Adds applications. Their stores serve change feeds.
    pub(super) fn swarm_apps(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options of applications");
        let usual = Options::swarm_of(seed, Workload::under_apps(seed));
        let adds_gc = usual.txn.gc_interval.is_none() && rng.chance(GC_SHARE);
        Options {
            apps: rng.between(2, 4),
            clients: usual.clients.min(3),
            feeds: true,
            ..usual.with_gc(adds_gc)
        }
    }
}
