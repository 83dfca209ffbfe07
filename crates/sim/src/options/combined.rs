//! The options of the `combined` workload.

use std::time::Duration;

use base::ByteSize;
use engine::EngineConfig;
use storage::ApiVersion;

use super::swarm::{maybe, millis, recurring};
use super::{Options, SPLIT_KEYS};
use crate::rng::Rng;
use crate::table_client::table::NAMES;

/// The share of seeds with GC. The others have the pauses and late messages that GC's short lifetime of versions excludes.
const GC_SHARE: f64 = 0.8;
/// The keyspace of the transactional clients on API V2.
const KEYSPACE_PREFIX: &[u8] = b"x\0\0\x01";

/// The [table clients](crate::table_client) of a run.
#[derive(Clone, Debug, Default)]
pub struct TableOptions {
    /// The size of each table.
    pub rows: Vec<usize>,
    /// The mean pause between two operations.
    pub think: Duration,
}

impl Options {
    /// Transactions and tables on the real engine, while regions split, merge and move. Odd seeds use API V2.
    pub(super) fn swarm_combined(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options of combined features");
        let mut options = Options::swarm_transactional(seed).with_gc(rng.chance(GC_SHARE));
        if seed % 2 == 1 {
            options.api = ApiVersion::V2;
            options.txn.key_prefix = KEYSPACE_PREFIX;
        }
        // Ingestion needs a majority of the replicas at once, and would never succeed on the worst networks.
        options.network.loss = options.network.loss.min(0.01);
        options.network.delay_mean = options.network.delay_mean.min(Duration::from_millis(5));
        // A column family gets a second level at 20 memtables, and a third at 200.
        let engine = EngineConfig {
            memtable_size: ByteSize(*rng.pick(&[2 << 10, 4 << 10, 4 << 10, 8 << 10])),
            cache_size: ByteSize(*rng.pick(&[32 << 10, 1 << 20])),
            // Half of them run while compactions keep up.
            compaction_threads: 6,
            // Three quarters of the values in the tables go to blob files.
            blob_threshold: ByteSize(80),
            ..EngineConfig::default()
        };
        let tables = TableOptions {
            rows: (0..rng.between(2, NAMES.len() as u64))
                .map(|_| rng.between(100, 700) as usize)
                .collect(),
            think: millis(rng, 10, 80),
        };
        let (merge_after, region_split_keys) = *rng.pick(&[
            (Duration::ZERO, 600),
            (Duration::ZERO, SPLIT_KEYS),
            (Duration::from_secs(3), SPLIT_KEYS),
        ]);
        let options = Options {
            stores: options.stores.min(4),
            replicas: 3,
            clients: rng.between(2, 4),
            think: millis(rng, 50, 200),
            chaos: Duration::from_secs(12),
            real_engine: true,
            engine,
            tables,
            ingests: true,
            // Tiny memtables and files multiply the calls.
            failing_calls: options.failing_calls / 10.0,
            crashes: maybe(rng, 0.7, (2_000, 8_000), (50, 1_000)),
            partitions: maybe(rng, 0.5, (3_000, 8_000), (300, 2_000)),
            compactions: maybe(rng, 0.5, (300, 3_000), (1, 2)),
            bit_flips: maybe(rng, 0.6, (500, 3_000), (1, 2)),
            full_disks: maybe(rng, 0.6, (1_000, 5_000), (300, 2_000)),
            splits: Some(recurring(rng, (1_000, 5_000), (1, 2))),
            merge_after,
            region_split_keys,
            ..options
        };
        if seed.is_multiple_of(3) {
            options.with_moves_on_full_disks(rng)
        } else {
            options
        }
    }

    /// Few writes meet a full disk, because it soon rejects requests. Here disks fill often, while replicas move and stores sync.
    fn with_moves_on_full_disks(self, rng: &mut Rng) -> Options {
        Options {
            stores: 4,
            conf_changes: Some(recurring(rng, (500, 1_500), (1, 2))),
            full_disks: Some(recurring(rng, (400, 1_000), (300, 800))),
            flush_interval: millis(rng, 200, 400),
            ..self
        }
    }
}
