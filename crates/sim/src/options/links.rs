//! The options of the `links` workload.

use std::time::Duration;

use super::swarm::{maybe, millis};
use super::{Options, TxnOptions};
use crate::rng::Rng;
use crate::workload::LETTERS;

/// The six directed links of three nodes have this many states.
const STATES_OF_THREE: u64 = 64;
/// This many consecutive seeds cover each of those states once. The rest of them have five nodes.
pub const LINK_SEEDS: u64 = 80;

impl Options {
    /// Returns nodes that each have a replica of every region. Store N and PD member N share a node.
    pub(super) fn swarm_links(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options of links");
        let state = seed % LINK_SEEDS;
        let nodes = if state < STATES_OF_THREE { 3 } else { 5 };
        let links = (1..=nodes).flat_map(|from| (1..=nodes).filter(move |to| *to != from).map(move |to| (from, to)));
        let share = *rng.pick(&[0.1, 0.2, 0.35]);
        let mut is_broken = |bit: usize| {
            if nodes == 3 {
                state & (1 << bit) != 0
            } else {
                rng.chance(share)
            }
        };
        let broken_links = links
            .enumerate()
            .filter_map(|(bit, link)| is_broken(bit).then_some(link))
            .collect();
        Options {
            broken_links: Some(broken_links),
            stores: nodes,
            replicas: nodes,
            members: *rng.pick(&[3, nodes]),
            regions: LETTERS.len() as u64,
            clients: 2,
            apps: 2,
            feeds: true,
            think: millis(rng, 300, 1_000),
            txn: TxnOptions {
                pessimistic: *rng.pick(&[0.0, 0.5]),
                ..TxnOptions::usual()
            },
            chaos: Duration::from_secs(4),
            crashes: maybe(rng, 0.3, (1_000, 3_000), (50, 1_000)),
            transfers: maybe(rng, 0.7, (200, 1_000), (1, 2)),
            splits: maybe(rng, 0.3, (1_000, 3_000), (1, 2)),
            executes_operators: rng.chance(0.7),
            hibernate_after: Duration::from_millis(*rng.pick(&[0, 500, 10_000])),
            log_threshold_bytes: rng.chance(0.5).then_some(512),
            flush_interval: millis(rng, 500, 2_000),
            ..Options::quiet()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn any_consecutive_seeds_cover_all_states_of_three_nodes() {
        let drawn = (1_000..1_000 + LINK_SEEDS).map(Options::swarm_links);
        let states: BTreeSet<_> = drawn
            .filter(|options| options.stores == 3)
            .map(|options| options.broken_links)
            .collect();
        assert_eq!(states.len(), 64);
    }
}
