//! The options of the `races` workload.
//!
//! Some bugs show only in a window of milliseconds, such as between the two steps of a merge. A random mix of all faults rarely hits
//! one, because the other faults keep the cluster from doing much. Each seed therefore repeats one race in an otherwise healthy
//! cluster.

use std::time::Duration;

use super::swarm::{millis, recurring};
use super::{Options, Recurring, TxnOptions, Workload};
use crate::rng::Rng;

/// Consecutive seeds take these in turn.
const RACES: [Race; 10] = [
    Race::Merges,
    Race::Ingestions,
    Race::SlowApplies,
    Race::SlowSyncs,
    Race::Snapshots,
    Race::DeposedLeaders,
    Race::Transfers,
    Race::SlowCommits,
    Race::LostCommits,
    Race::AbandonedLocks,
];

#[derive(Clone, Copy, PartialEq)]
enum Race {
    /// Merges meet splits and membership changes of their targets.
    Merges,
    /// Ingestions meet splits, merges and power cuts.
    Ingestions,
    /// Replicas apply an entry at very different times, while all of them serve reads.
    SlowApplies,
    /// Stores crash between sending a message and syncing what they have written.
    SlowSyncs,
    /// Stores crash while they install Raft snapshots.
    Snapshots,
    /// Leaders without a lease get reads after they were replaced.
    DeposedLeaders,
    /// Async commits reach a new leader after reads have reached the old one.
    Transfers,
    /// Readers meet the locks of transactions that pause between their steps.
    SlowCommits,
    /// Readers push a transaction between its lost commit request and the repetition.
    LostCommits,
    /// Pessimistic transactions meet the expired locks of crashed clients.
    AbandonedLocks,
}

impl Race {
    fn of_seed(seed: u64) -> Race {
        RACES[(seed % RACES.len() as u64) as usize]
    }
}

impl Workload {
    /// Returns the workload whose clients a seed of `races` has.
    pub(super) fn under_races(seed: u64) -> Workload {
        match Race::of_seed(seed) {
            Race::Transfers | Race::SlowCommits => Workload::Txn,
            Race::LostCommits | Race::AbandonedLocks => Workload::Bank,
            Race::Merges | Race::SlowSyncs | Race::Snapshots => Workload::All,
            Race::Ingestions | Race::SlowApplies | Race::DeposedLeaders => Workload::Register,
        }
    }
}

impl Options {
    pub(super) fn swarm_races(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options of races");
        let mut options = Options {
            regions: rng.between(2, 4),
            clients: 6,
            think: millis(rng, 30, 100),
            key_operations: 100,
            has_sessions: rng.chance(0.7),
            ..Options::quiet()
        };
        match Race::of_seed(seed) {
            Race::Merges => {
                options.stores = rng.between(3, 4);
                options.network.delay_mean = millis(rng, 2, 20);
                options.apply_mean = millis(rng, 1, 20);
                (options.merges, options.splits) = (every(rng, 50, 200), every(rng, 100, 300));
                options.pauses = Some(recurring(rng, (1_000, 4_000), (100, 1_000)));
            }
            Race::Ingestions => {
                options.ingests = true;
                options.network.delay_mean = millis(rng, 1, 5);
                (options.merges, options.splits) = (every(rng, 100, 400), every(rng, 100, 400));
                options.crashes = Some(recurring(rng, (2_000, 5_000), (20, 200)));
                options.crashes_of_all = 0.8;
            }
            Race::SlowApplies => {
                options.apply_mean = millis(rng, 20, 300);
                (options.reads, options.replica_reads) = (0.8, 0.4);
                (options.merges, options.splits) = (every(rng, 1_000, 2_000), every(rng, 300, 1_000));
                options.transfers = every(rng, 300, 2_000);
            }
            Race::SlowSyncs => {
                options.regions = rng.between(1, 2);
                options.disk.sync_mean = millis(rng, 10, 50);
                options.network.loss = *rng.pick(&[0.0, 0.05, 0.2]);
                options.slow_disks = Some(recurring(rng, (2_000, 4_000), (500, 2_000)));
                options.campaigns = every(rng, 100, 500);
                (options.crash_ahead_of_log, options.crash_at_vote) = (0.2, *rng.pick(&[0.0, 0.5]));
                options.crashes_of_all = 0.3;
                options.chaos *= 2;
            }
            Race::Snapshots => {
                options.log_entries_max = 8;
                options.flush_interval = millis(rng, 100, 500);
                options.crashes = Some(recurring(rng, (1_000, 2_000), (500, 1_500)));
                options.failing_calls = *rng.pick(&[0.0, 0.05, 0.1]);
                options.chaos *= 2;
            }
            Race::DeposedLeaders => {
                options = Options::swarm_of(seed, Workload::Leases);
                // In a batch, the successor's messages would arrive together with the reads.
                (options.lease, options.batch_max) = (Duration::ZERO, 1);
            }
            Race::Transfers => {
                // A read of any other region would raise the new leader's maximum timestamp, and hide the race.
                options.regions = 1;
                options.transfers = every(rng, 50, 200);
                options.txn = TxnOptions {
                    pessimistic: 0.0,
                    async_commit: 1.0,
                    linearizable: 0.0,
                    pipelined: 0.0,
                    pause: millis(rng, 10, 50),
                    ..options.txn
                };
                (options.think, options.chaos) = (millis(rng, 5, 30), Duration::from_secs(6));
            }
            Race::SlowCommits => {
                options.network.delay_mean = millis(rng, 1, 5);
                options.txn = TxnOptions {
                    pessimistic: *rng.pick(&[0.0, 0.5, 1.0]),
                    async_commit: 0.0,
                    one_phase: 0.0,
                    ttl: millis(rng, 50, 1_000),
                    pause: millis(rng, 5, 30),
                    client_crashes: *rng.pick(&[0.0, 0.1]),
                    replays: *rng.pick(&[0.0, 0.3]),
                    ..options.txn
                };
                (options.think, options.chaos) = (millis(rng, 5, 30), Duration::from_secs(6));
            }
            Race::LostCommits => {
                options.network.loss = *rng.pick(&[0.02, 0.05]);
                options.txn = TxnOptions {
                    pessimistic: 0.0,
                    async_commit: 0.0,
                    one_phase: 0.0,
                    pipelined: 0.0,
                    ..options.txn
                };
                options.think = millis(rng, 5, 30);
            }
            Race::AbandonedLocks => {
                options.txn = TxnOptions {
                    pessimistic: 1.0,
                    ttl: millis(rng, 20, 100),
                    client_crashes: 0.3,
                    ..options.txn
                };
                options.reads = 0.0;
            }
        }
        options
    }
}

/// Returns a request that recurs every `low` to `high` milliseconds.
fn every(rng: &mut Rng, low: u64, high: u64) -> Option<Recurring> {
    Some(recurring(rng, (low, high), (1, 2)))
}
