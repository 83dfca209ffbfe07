//! The options of a seed: a random subset of faults and features, at random intensities ("swarm testing", Groce et al., ISSTA
//! 2012).
//!
//! Some bugs show only when another fault or feature is absent, so each seed uses its own mix instead of enabling everything.

use std::time::Duration;

use raftstore::store::pacer::TURNS_MAX;

use super::{Options, Recurring, SPLIT_KEYS, SnapshotOptions, TxnOptions, Workload};
use crate::disk::DiskOptions;
use crate::network::NetworkOptions;
use crate::rng::Rng;
use crate::workload::LETTERS;

/// Share of runs with GC.
const GC_SHARE: f64 = 0.15;
/// One in this many seeds uses the real engine. It is prime, so that it combines with every workload of `elastic`.
const REAL_ENGINE_SEEDS: u64 = 23;
/// One in this many seeds of raw operations stalls merges. Random faults rarely make a source give up.
const STALLED_MERGE_SEEDS: u64 = 10;
/// One in this many seeds of raw operations splits regions during Raft snapshots, which otherwise end too soon for that.
const SPLIT_SNAPSHOT_SEEDS: u64 = 10;
/// One in this many seeds of feeds has mostly idle regions. A busy region rarely loses its leader while it hibernates.
const IDLE_FEED_SEEDS: u64 = 5;
/// Of this many consecutive seeds, the first [`SESSION_SEEDS`] have store sessions. The others keep the regions'
/// own heartbeats covered, to which every region falls back when a session ends.
const SESSION_CYCLE_SEEDS: u64 = 47;
const SESSION_SEEDS: u64 = 28;
/// One in this many seeds of the basic workloads has the longest keys.
const LONG_KEY_SEEDS: u64 = 41;
/// One of this many transactional seeds commits by imports where it can.
const IMPORT_SEEDS: u64 = 5;
/// It leaves room for the names of the transactional workloads' keys.
const LONG_PREFIX: &[u8] = &[b'k'; limits::KEY_BYTES_MAX - 8];
/// A lease of 800 ms on a slow clock must end within 900 ms on a fast one.
const CLOCK_DRIFT_PERCENT_MAX: u64 = 5;

impl TxnOptions {
    fn swarm(rng: &mut Rng) -> TxnOptions {
        TxnOptions {
            pessimistic: *rng.pick(&[0.0, 0.3, 0.5, 1.0]),
            async_commit: *rng.pick(&[0.0, 0.5, 1.0]),
            one_phase: *rng.pick(&[0.0, 0.5, 1.0]),
            heartbeats: *rng.pick(&[0.0, 0.5, 1.0]),
            linearizable: *rng.pick(&[0.0, 0.5, 1.0]),
            ttl: millis(rng, 50, 3_000),
            pause: *rng.pick(&[Duration::ZERO, Duration::from_millis(2), Duration::from_millis(20)]),
            client_crashes: *rng.pick(&[0.0, 0.02, 0.1]),
            in_memory: rng.chance(0.6),
            gc_interval: None,
            pipelined: *rng.pick(&[0.0, 0.0, 0.3]),
            shared_locks: *rng.pick(&[0.0, 0.5, 1.0]),
            replays: *rng.pick(&[0.0, 0.05, 0.3]),
            key_prefix: b"",
            value_padding: *rng.pick(&[0, 0, txn::SHORT_VALUE_MAX]),
        }
    }
}

impl Options {
    /// Returns the options of `seed` for a workload.
    pub fn of_seed(seed: u64, workload: Workload) -> Options {
        let mut options = Options::swarm_of(seed, workload);
        if seed % LONG_KEY_SEEDS == 3 {
            match workload {
                Workload::Register | Workload::Append | Workload::All => options.key_bytes = limits::KEY_BYTES_MAX,
                Workload::Txn => options.txn.key_prefix = LONG_PREFIX,
                _ => {}
            }
        }
        let has_one_phase_commits =
            workload == Workload::Txn || (workload == Workload::Feeds && Workload::under_feeds(seed) == Workload::Txn);
        if has_one_phase_commits && seed % IMPORT_SEEDS == 1 {
            (options.ingests, options.txn.one_phase, options.txn.pessimistic) = (true, 1.0, 0.2);
        }
        options
    }

    /// Returns those options with short keys, for the workloads that build on another.
    pub fn swarm_of(seed: u64, workload: Workload) -> Options {
        match workload {
            Workload::Feeds => Options::swarm_feeds(seed),
            Workload::Apps => Options::swarm_apps(seed),
            Workload::Progress => Options::swarm_progress(seed),
            Workload::Elastic => Options::swarm_elastic(seed),
            Workload::Combined => Options::swarm_combined(seed),
            Workload::Overload => Options::swarm_overload(seed),
            Workload::Absence => Options::swarm_absence(seed),
            Workload::Rollback => Options::swarm_rollback(seed),
            Workload::Links => Options::swarm_links(seed),
            Workload::Leases => Options::swarm_leases(seed),
            Workload::Races => Options::swarm_races(seed),
            Workload::Rows => Options::swarm_transactional(seed).with_late_prewrites(),
            Workload::Flashback => Options::swarm_transactional(seed).splitting_often(),
            _ if workload.is_transactional() => Options::swarm_transactional(seed),
            _ if seed % STALLED_MERGE_SEEDS == 4 => Options::swarm(seed).stalling_merges(),
            _ if seed % SPLIT_SNAPSHOT_SEEDS == 7 => Options::swarm(seed).splitting_at_snapshots(),
            _ => Options::swarm(seed).with_clock_drift(seed),
        }
    }

    fn swarm_feeds(seed: u64) -> Options {
        let usual = Options {
            feeds: true,
            clock_drift_percent: 0,
            ..Options::swarm_of(seed, Workload::under_feeds(seed))
        };
        if seed % IDLE_FEED_SEEDS != 2 {
            return usual;
        }
        let rng = &mut Rng::stream(seed, "options of idle feeds");
        Options {
            think: millis(rng, 500, 2_000),
            hibernate_after: Duration::from_millis(200),
            partitions: Some(recurring(rng, (8_000, 15_000), (1_000, 5_000))),
            // A crash ends the streams, which must outlast an election.
            crashes: maybe(rng, 0.5, (10_000, 20_000), (50, 3_000)),
            crash_at_vote: 0.0,
            failing_calls: 0.0,
            chaos: usual.chaos.max(Duration::from_secs(20)),
            ..usual
        }
    }

    /// Lets the clocks of some seeds drift. The models of transactions and feeds compare the stores' times with the true one.
    fn with_clock_drift(mut self, seed: u64) -> Options {
        if self.has_sessions && Rng::stream(seed, "options of clocks").chance(0.5) {
            self.clock_drift_percent = CLOCK_DRIFT_PERCENT_MAX;
        }
        self
    }

    /// Adds frequent duplicates of prewrites that contain only unlocked keys, and that skip the conflict check.
    fn with_late_prewrites(mut self) -> Options {
        self.regions = LETTERS.len() as u64;
        (self.txn.pessimistic, self.txn.async_commit, self.txn.replays) = (1.0, 0.2, 0.3);
        self
    }

    /// Adds so many splits that some meet a region that a flashback has closed.
    fn splitting_often(self) -> Options {
        let splits = Some(Recurring {
            every: Duration::from_millis(500),
            lasts: Duration::from_millis(1),
        });
        Options { splits, ..self }
    }

    /// Adds frequent merges, during which a replica stops responding.
    fn stalling_merges(self) -> Options {
        let every = |millis| Recurring {
            every: Duration::from_millis(millis),
            lasts: Duration::from_millis(1),
        };
        Options {
            stalls_merges: true,
            merges: Some(every(500)),
            splits: Some(every(2_000)),
            ..self
        }
    }

    /// Compacts logs early, so that lagging peers need Raft snapshots, and splits their regions during the transfer.
    fn splitting_at_snapshots(self) -> Options {
        Options {
            splits_at_snapshots: true,
            log_entries_max: 8,
            ..self
        }
    }

    /// Enables every fault that moves regions, and adds spare stores to move them to. It targets bugs in the interaction of two
    /// such changes.
    fn swarm_elastic(seed: u64) -> Options {
        let usual = Options::swarm_of(seed, Workload::Elastic.of_seed(seed));
        let rng = &mut Rng::stream(seed, "options of regions that move");
        let (merge_after, region_split_keys) = *rng.pick(&[
            (Duration::ZERO, 300),
            (Duration::from_secs(1), SPLIT_KEYS),
            (Duration::from_secs(3), SPLIT_KEYS),
        ]);
        Options {
            stores: rng.between(4, 5),
            replicas: 3,
            chaos: usual.chaos.min(Duration::from_secs(10)),
            crashes: Some(recurring(rng, (1_000, 6_000), (50, 1_500))),
            partitions: Some(recurring(rng, (2_000, 8_000), (300, 3_000))),
            transfers: Some(recurring(rng, (300, 4_000), (1, 2))),
            conf_changes: Some(recurring(rng, (300, 4_000), (1, 2))),
            splits: Some(recurring(rng, (500, 4_000), (1, 2))),
            merges: Some(recurring(rng, (300, 3_000), (1, 2))),
            members: 3,
            member_faults: Some(recurring(rng, (500, 4_000), (1, 2))),
            executes_operators: rng.chance(0.7),
            ingests: Workload::Elastic.of_seed(seed) == Workload::Register,
            merge_after,
            region_split_keys,
            ..usual
        }
    }

    /// Returns a cluster without random faults, which [`World::overload`](crate::world::World::overload) overloads.
    fn swarm_overload(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options of overload");
        Options {
            clients: 2,
            think: Duration::from_millis(100),
            hibernate_after: millis(rng, 2_000, 10_000),
            turns_max: rng.between(6, 12) as usize,
            region_heartbeat: Duration::from_secs(60),
            batch_max: usize::MAX,
            has_sessions: seed % 2 == 1,
            executes_operators: true,
            ..Options::quiet()
        }
    }

    /// Returns a busy cluster with short logs and slow snapshots, for [`World::absence`](crate::world::World::absence).
    fn swarm_absence(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options of absence");
        let stores = [3, 5, 5][(seed % 3) as usize];
        Options {
            stores,
            replicas: stores,
            regions: LETTERS.len() as u64,
            clients: 6,
            think: millis(rng, 30, 60),
            reads: 0.1,
            key_operations: 40,
            value_bytes: *rng.pick(&[0, 2048]),
            log_entries_max: *rng.pick(&[8, 8, 30, 10_000]),
            flush_interval: Duration::from_millis(200),
            snapshots: SnapshotOptions {
                slots: rng.between(1, 2) as usize,
                duration: millis(rng, 1_000, 3_000),
            },
            replay_window: *rng.pick(&[1, 64 << 20]),
            transfers: maybe(rng, 0.3, (3_000, 10_000), (1, 2)),
            has_sessions: seed % 2 == 1,
            ..Options::quiet()
        }
    }

    /// Returns a healthy cluster whose leaders are often replaced without knowing it. Under all faults at once, few reads reach
    /// such a leader after its successor has written.
    fn swarm_leases(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options of leases");
        let stores = *rng.pick(&[3, 3, 5]);
        let mut options = Options {
            stores,
            replicas: stores,
            regions: rng.between(1, 2),
            clients: 8,
            think: millis(rng, 50, 150),
            sticky_clients: 0.6,
            reads: *rng.pick(&[0.6, 0.8, 0.9]),
            key_operations: 200,
            chaos: Duration::from_secs(30),
            pauses: Some(recurring(rng, (3_000, 5_000), (2_000, 4_000))),
            partitions: maybe(rng, 0.5, (4_000, 8_000), (1_500, 3_000)),
            crashes: maybe(rng, 0.5, (4_000, 8_000), (20, 300)),
            transfers: maybe(rng, 0.3, (2_000, 8_000), (1, 2)),
            hibernate_after: Duration::from_millis(*rng.pick(&[200, 10_000])),
            clock_drift_percent: CLOCK_DRIFT_PERCENT_MAX,
            ..Options::quiet()
        };
        // Writes are so rare that most reads and faults meet a hibernated leader.
        if seed % 3 == 1 {
            (options.regions, options.reads) = (1, 0.96);
            (options.think, options.hibernate_after) = (Duration::from_millis(250), Duration::from_millis(200));
        }
        options
    }

    /// Returns the three nodes that [`World::fork`](crate::world::World::fork) needs. It stops and starts PD's members itself.
    fn swarm_rollback(seed: u64) -> Options {
        Options {
            // The intact node needs a replica of each region.
            rules_keep_voters: true,
            // A jump can restart a member that the scenario has stopped.
            clock_jumps: None,
            stores: 3,
            replicas: 3,
            members: 3,
            member_faults: None,
            real_engine: true,
            executes_operators: true,
            chaos: Duration::from_secs(5),
            ..Options::swarm(seed)
        }
    }

    /// Returns options for transactions. Runs are shorter, so that more seeds fit, and steps and faults are closer together.
    pub(super) fn swarm_transactional(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options of transactions");
        let often = |fault: Option<Recurring>| {
            fault.map(|fault| Recurring {
                every: fault.every / 3,
                ..fault
            })
        };
        let usual = Options::swarm(seed);
        Options {
            regions: rng.between(1, 4),
            think: millis(rng, 2, 40),
            chaos: Duration::from_secs(6),
            crashes: often(usual.crashes),
            pauses: often(usual.pauses),
            partitions: often(usual.partitions),
            clock_jumps: often(usual.clock_jumps),
            transfers: maybe(rng, 0.5, (200, 2_000), (1, 2)),
            idle_periods: often(usual.idle_periods),
            member_faults: often(usual.member_faults),
            admin_requests: often(usual.admin_requests),
            apply_mean: *rng.pick(&[Duration::from_micros(50), Duration::from_millis(1), Duration::from_millis(5)]),
            txn: TxnOptions::swarm(rng),
            ..usual
        }
        .with_gc(Rng::stream(seed, "options of collecting").chance(GC_SHARE))
    }

    /// Enables GC if `gc_interval` is set. Old versions must be kept for longer than any transaction's message is in flight. The
    /// run is therefore longer, and has no pauses or late messages.
    pub(super) fn with_gc(mut self, gc_interval: bool) -> Options {
        if gc_interval {
            self.txn.gc_interval = Some(Duration::from_secs(1));
            (self.chaos, self.think) = (self.chaos * 3, self.think * 3);
            (self.network.late, self.pauses) = (0.0, None);
        }
        self
    }

    /// Returns the base options of `seed`.
    pub fn swarm(seed: u64) -> Options {
        let rng = &mut Rng::stream(seed, "options");
        // Enable either merges or splits by size. With both, a region could be merged and split endlessly.
        let (merge_after, region_split_keys) = *Rng::stream(seed, "options of sizes").pick(&[
            (Duration::ZERO, SPLIT_KEYS),
            (Duration::ZERO, 300),
            (Duration::from_secs(2), SPLIT_KEYS),
            (Duration::from_secs(5), SPLIT_KEYS),
        ]);
        let stores = *rng.pick(&[3, 3, 3, 4, 5]);
        Options {
            stores,
            regions: rng.between(1, 4),
            replicas: if stores == 5 && rng.chance(0.4) { 5 } else { 3 },
            clients: rng.between(3, 7),
            think: millis(rng, 20, 200),
            sticky_clients: 0.5,
            reads: *rng.pick(&[0.3, 0.5, 0.5, 0.7]),
            replica_reads: *rng.pick(&[0.0, 0.0, 0.2, 0.5]),
            key_operations: rng.between(40, 400),
            value_bytes: *rng.pick(&[0, 0, 16, 2048]),
            chaos: Duration::from_secs(20),
            heal: Duration::from_secs(40),
            network: swarm_network(rng),
            disk: swarm_disk(rng),
            real_engine: seed % REAL_ENGINE_SEEDS == REAL_ENGINE_SEEDS / 2,
            encrypted: seed % 4 >= 2,
            failing_calls: *Rng::stream(seed, "options of fail points").pick(&[0.0, 0.0, 0.0, 0.03, 0.15]),
            crashes: maybe(rng, 0.7, (2_000, 8_000), (50, 3_000)),
            crashes_of_all: *rng.pick(&[0.0, 0.1, 0.3]),
            crash_at_vote: *rng.pick(&[0.0, 0.1, 0.3]),
            crash_at_append: *rng.pick(&[0.0, 0.0005, 0.002]),
            crash_ahead_of_log: *Rng::stream(seed, "options of slow logs").pick(&[0.0, 0.0, 0.01, 0.03]),
            pauses: maybe(rng, 0.5, (2_000, 8_000), (500, 4_000)),
            partitions: maybe(rng, 0.6, (2_000, 8_000), (500, 6_000)),
            swizzle: rng.chance(0.3),
            slow_disks: maybe(rng, 0.3, (3_000, 10_000), (1_000, 5_000)),
            clock_jumps: maybe(rng, 0.3, (2_000, 8_000), (1, 2)),
            transfers: maybe(rng, 0.4, (500, 5_000), (1, 2)),
            campaigns: maybe(rng, 0.3, (500, 5_000), (1, 2)),
            conf_changes: maybe(rng, 0.5, (500, 5_000), (1, 2)),
            lease: if rng.chance(0.7) {
                Duration::from_millis(800)
            } else {
                Duration::ZERO
            },
            log_entries_max: *rng.pick(&[8, 30, 100, 10_000]),
            log_threshold_bytes: Rng::stream(seed, "options of the log").chance(0.2).then_some(512),
            flush_interval: millis(rng, 200, 5_000),
            apply_mean: *rng.pick(&[Duration::from_micros(50), Duration::from_millis(1), Duration::from_millis(20)]),
            batch_max: *rng.pick(&[1, 4, 64]),
            txn: TxnOptions::usual(),
            // New options are drawn last, so that the earlier ones keep their values for each seed.
            splits: maybe(rng, 0.5, (1_000, 8_000), (1, 2)),
            crash_at_split: *rng.pick(&[0.0, 0.05, 0.2]),
            merges: maybe(rng, 0.5, (500, 6_000), (1, 2)),
            crash_at_merge: *rng.pick(&[0.0, 0.05, 0.2]),
            stalls_merges: false,
            has_sessions: seed % SESSION_CYCLE_SEEDS < SESSION_SEEDS,
            hibernate_after: Duration::from_millis(*rng.pick(&[0, 200, 500, 1000])),
            turns_max: *Rng::stream(seed, "options of pacing").pick(&[1, 3, TURNS_MAX]),
            snapshots: SnapshotOptions {
                slots: *Rng::stream(seed, "options of snapshots").pick(&[1, 4]),
                ..Options::quiet().snapshots
            },
            replay_window: *Rng::stream(seed, "options of replays").pick(&[1, 64 << 20, 64 << 20]),
            idle_periods: maybe(rng, 0.4, (1_000, 5_000), (1_000, 3_000)),
            members: *rng.pick(&[1, 3]),
            member_faults: maybe(rng, 0.7, (500, 5_000), (1, 2)),
            executes_operators: rng.chance(0.5),
            ingests: false,
            admin_requests: maybe(rng, 0.7, (200, 3_000), (1, 2)),
            merge_after,
            region_split_keys,
            ..Options::quiet()
        }
    }
}

pub(super) fn millis(rng: &mut Rng, low: u64, high: u64) -> Duration {
    Duration::from_millis(rng.between(low, high))
}

pub(super) fn recurring(rng: &mut Rng, every: (u64, u64), lasts: (u64, u64)) -> Recurring {
    Recurring {
        every: millis(rng, every.0, every.1),
        lasts: millis(rng, lasts.0, lasts.1),
    }
}

pub(super) fn maybe(rng: &mut Rng, p: f64, every: (u64, u64), lasts: (u64, u64)) -> Option<Recurring> {
    let recurring = recurring(rng, every, lasts);
    rng.chance(p).then_some(recurring)
}

fn swarm_network(rng: &mut Rng) -> NetworkOptions {
    let healthy = NetworkOptions::healthy();
    let shaky = rng.chance(0.6);
    NetworkOptions {
        loss: if shaky { *rng.pick(&[0.0, 0.01, 0.05, 0.2]) } else { 0.0 },
        delay_mean: if shaky {
            *rng.pick(&[healthy.delay_mean, Duration::from_millis(5), Duration::from_millis(50)])
        } else {
            healthy.delay_mean
        },
        reorder: if shaky { *rng.pick(&[0.0, 0.1, 0.5]) } else { 0.0 },
        late: if shaky { *rng.pick(&[0.0, 0.0, 0.01, 0.05]) } else { 0.0 },
        duplicate: if shaky { *rng.pick(&[0.0, 0.05, 0.3]) } else { 0.0 },
        ..healthy
    }
}

fn swarm_disk(rng: &mut Rng) -> DiskOptions {
    let healthy = DiskOptions::healthy();
    DiskOptions {
        sync_mean: *rng.pick(&[healthy.sync_mean, Duration::from_millis(5), Duration::from_millis(30)]),
        stall: *rng.pick(&[0.0, 0.0, 0.01]),
        stall_mean: Duration::from_millis(500),
        ..healthy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_repeat_and_turn_each_fault_on_and_off() {
        let mixes: Vec<_> = (0..100).map(Options::swarm).collect();
        assert_eq!(mixes[7].to_string(), Options::swarm(7).to_string());
        let share = |on: fn(&Options) -> bool| mixes.iter().filter(|mix| on(mix)).count();
        for (name, on) in [
            ("crashes", (|mix| mix.crashes.is_some()) as fn(&Options) -> bool),
            ("fail points", |mix| mix.failing_calls > 0.0),
            ("pauses", |mix| mix.pauses.is_some()),
            ("partitions", |mix| mix.partitions.is_some()),
            ("loss", |mix| mix.network.loss > 0.0),
            ("reorder", |mix| mix.network.reorder > 0.0),
            ("conf_changes", |mix| mix.conf_changes.is_some()),
            ("splits", |mix| mix.splits.is_some()),
            ("merges", |mix| mix.merges.is_some()),
            ("idle_periods", |mix| mix.idle_periods.is_some()),
            ("members", |mix| mix.members > 1),
            ("operators", |mix| mix.executes_operators),
            ("admin_requests", |mix| mix.admin_requests.is_some()),
            ("hibernation", |mix| !mix.hibernate_after.is_zero()),
            ("sessions", |mix| mix.has_sessions),
            ("lease", |mix| !mix.lease.is_zero()),
        ] {
            assert!((10..=90).contains(&share(on)), "{name} is on in {} of 100 seeds", share(on));
        }
    }
}
