//! The options of a seed: a random subset of faults and features, at random intensities ("swarm testing", Groce et al., ISSTA
//! 2012).
//!
//! Some bugs show only when another fault or feature is absent, so each seed uses its own mix instead of enabling everything.

mod apps;
mod combined;

use std::fmt;
use std::time::Duration;

use base::{ByteSize, codec};
use bytes::Bytes;
use clap::ValueEnum;
use engine::EngineConfig;
use raftstore::store::pacer::TURNS_MAX;
use storage::ApiVersion;

pub use self::combined::TableOptions;
use crate::disk::DiskOptions;
use crate::network::NetworkOptions;
use crate::rng::Rng;
use crate::workload::LETTERS;

/// What clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Put, delete and get of single keys; linearizable per key.
    Register,
    /// Appends to lists and reads of them; nothing acknowledged may be missing.
    Append,
    /// Each client runs `register` or `append`, depending on its number.
    All,
    /// Transfers between accounts, and reads of all of them: the total never changes.
    Bank,
    /// Transactions that read and append to several lists: strong snapshot isolation.
    Lists,
    /// Independent writes, and reads of all of them: readers agree on their order.
    Fork,
    /// Increments: none is lost.
    Counter,
    /// Transactions that read each other's keys: no write skew when reads are locked.
    Skew,
    /// Rows with unlocked index entries in other regions, under pessimistic transactions whose commands often arrive twice.
    Rows,
    /// `bank`, while one client keeps returning all accounts to an earlier state.
    Flashback,
    /// Each seed runs two of the transactional workloads.
    Txn,
    /// Each seed runs `register`, `append` or `bank`, while regions split, merge and move, and PD members
    /// fail.
    Elastic,
    /// The placement driver's members alone: timestamps and ids.
    Members,
    /// Transactions, GC, ingestion, range deletion, TTL, scans and large values at once, on the real engine with tiny files.
    Combined,
    /// A bulk split, and then store failures while the CPU is too slow for all regions to be awake. Each overload must clear.
    Overload,
    /// Each seed runs `txn`, `all`, `elastic`, `flashback` or `combined`, while consumers check the change feeds of all keys.
    Feeds,
    /// The real Rust client uses `run`, `apply` and TTLs, beside the clients and the faults of a transactional workload.
    Apps,
}

impl Workload {
    pub fn name(self) -> &'static str {
        match self {
            Workload::Register => "register",
            Workload::Append => "append",
            Workload::All => "all",
            Workload::Bank => "bank",
            Workload::Lists => "lists",
            Workload::Fork => "fork",
            Workload::Counter => "counter",
            Workload::Skew => "skew",
            Workload::Rows => "rows",
            Workload::Flashback => "flashback",
            Workload::Txn => "txn",
            Workload::Elastic => "elastic",
            Workload::Members => "members",
            Workload::Combined => "combined",
            Workload::Overload => "overload",
            Workload::Feeds => "feeds",
            Workload::Apps => "apps",
        }
    }

    /// Returns the workload that the clients of a seed run.
    pub fn of_seed(self, seed: u64) -> Workload {
        match self {
            Workload::Elastic => [Workload::Register, Workload::Append, Workload::Bank][(seed % 3) as usize],
            Workload::Overload => Workload::Register,
            Workload::Feeds => Workload::under_feeds(seed).of_seed(seed),
            Workload::Apps => Workload::under_apps(seed).of_seed(seed),
            one => one,
        }
    }

    /// Returns the workload whose clients and faults a seed of `feeds` has. The length of the list is coprime to 2 and 3, by which
    /// those workloads vary.
    fn under_feeds(seed: u64) -> Workload {
        use Workload::{All, Combined, Elastic, Flashback, Txn};
        [Txn, Elastic, All, Txn, Flashback, Elastic, Combined][(seed % 7) as usize]
    }

    /// Whether the clients of every seed run transactions instead of single-key operations.
    pub fn is_transactional(self) -> bool {
        !matches!(
            self,
            Workload::Register
                | Workload::Append
                | Workload::All
                | Workload::Elastic
                | Workload::Members
                | Workload::Overload
                | Workload::Feeds
        )
    }
}

/// A recurring fault, with its mean interval `every` and its approximate duration `lasts`.
#[derive(Clone, Copy, Debug)]
pub struct Recurring {
    pub every: Duration,
    pub lasts: Duration,
}

/// The parameters from which each transaction randomly chooses its mode.
#[derive(Clone, Debug)]
pub struct TxnOptions {
    /// Share of pessimistic transactions.
    pub pessimistic: f64,
    pub async_commit: f64,
    pub one_phase: f64,
    pub heartbeats: f64,
    /// Share of async commits that take a timestamp before they prewrite.
    pub linearizable: f64,
    /// The lock TTL, which heartbeats can extend.
    pub ttl: Duration,
    /// Mean pause between two steps of a transaction.
    pub pause: Duration,
    /// Share of transactions in which the client crashes.
    pub client_crashes: f64,
    /// Whether pessimistic locks stay in memory.
    pub in_memory: bool,
    /// Mean time between GC rounds.
    pub gc_interval: Option<Duration>,
    /// Share of optimistic transactions that flush their writes while they run.
    pub pipelined: f64,
    /// Share of pessimistic transactions that take shared locks on the keys that they only read.
    pub shared_locks: f64,
    /// Share of commands that the network delivers again later, or only later.
    pub replays: f64,
    /// The prefix of every stored key, such as the keyspace of API V2. Histories omit it.
    pub key_prefix: &'static [u8],
    /// Bytes that half of the transactions add to their values. Histories omit them.
    pub value_padding: usize,
}

impl TxnOptions {
    /// Returns a mix of all transaction modes, without client crashes.
    pub fn usual() -> TxnOptions {
        TxnOptions {
            pessimistic: 0.3,
            async_commit: 0.5,
            one_phase: 0.5,
            heartbeats: 0.5,
            linearizable: 0.5,
            ttl: Duration::from_secs(3),
            pause: Duration::ZERO,
            client_crashes: 0.0,
            in_memory: true,
            gc_interval: None,
            pipelined: 0.1,
            shared_locks: 0.5,
            replays: 0.0,
            key_prefix: b"",
            value_padding: 0,
        }
    }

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

/// Share of runs with GC.
const GC_SHARE: f64 = 0.15;
/// One in this many seeds uses the real engine. It is prime, so that it combines with every workload of `elastic`.
const REAL_ENGINE_SEEDS: u64 = 23;
/// One in this many seeds of raw operations stalls merges. Random faults rarely make a source give up.
const STALLED_MERGE_SEEDS: u64 = 10;
/// One in this many seeds of raw operations splits regions during Raft snapshots, which otherwise end too soon for that.
const SPLIT_SNAPSHOT_SEEDS: u64 = 10;
/// The memtable size of the real engine. A run fills a few dozen memtables.
const MEMTABLE: ByteSize = ByteSize(16 << 10);
/// A split threshold that no run reaches.
const SPLIT_KEYS: u64 = 960_000;

/// All parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    pub stores: u64,
    pub regions: u64,
    /// Voters of each region at bootstrap.
    pub replicas: u64,
    pub clients: u64,
    /// The number of [applications](crate::app_client). They need `feeds` and a transactional workload.
    pub apps: u64,
    /// Mean pause between a client's operations. Each client picks its own value near this one.
    pub think: Duration,
    /// Share of clients that keep using a leader that does not respond.
    pub sticky_clients: f64,
    /// Share of reads.
    pub reads: f64,
    /// Share of reads that are replica reads.
    pub replica_reads: f64,
    /// The number of operations on a key before a new key replaces it. This bounds the work of the checkers.
    pub key_operations: u64,
    /// Bytes of padding in each value, in addition to its unique part.
    pub value_bytes: usize,
    /// How long faults are injected.
    pub chaos: Duration,
    /// The time within which every client and region must make progress after healing.
    pub heal: Duration,

    pub network: NetworkOptions,
    pub disk: DiskOptions,
    /// Whether stores keep their data in the default engine, on files, rather than in memory.
    pub real_engine: bool,
    /// Whether the real engine encrypts its files, and rotates and retires its keys.
    pub encrypted: bool,
    pub engine: EngineConfig,
    pub api: ApiVersion,
    pub tables: TableOptions,
    /// Manual compactions of part of a table.
    pub compactions: Option<Recurring>,
    /// Bit flips in the SSTs of the real engine.
    pub bit_flips: Option<Recurring>,
    /// Full disks under the real engine.
    pub full_disks: Option<Recurring>,
    /// Share of the stores' disk writes that fail ([`crate::fail`]).
    pub failing_calls: f64,
    pub crashes: Option<Recurring>,
    /// Share of crashes that hit every store at once, as a power cut does.
    pub crashes_of_all: f64,
    /// Share of votes after which the store immediately crashes.
    pub crash_at_vote: f64,
    /// Share of append responses after which the store immediately crashes.
    pub crash_at_append: f64,
    /// Share of the writes that a leader applies before its own sync, after which it immediately crashes.
    pub crash_ahead_of_log: f64,
    pub pauses: Option<Recurring>,
    pub partitions: Option<Recurring>,
    /// Whether partitioned links recover one at a time.
    pub swizzle: bool,
    pub slow_disks: Option<Recurring>,
    pub clock_jumps: Option<Recurring>,
    pub transfers: Option<Recurring>,
    pub campaigns: Option<Recurring>,
    pub conf_changes: Option<Recurring>,
    pub splits: Option<Recurring>,
    /// Share of splits after which the store immediately crashes.
    pub crash_at_split: f64,
    /// Whether a region splits whenever its leader sends a Raft snapshot, whose receiver then pauses.
    pub splits_at_snapshots: bool,
    pub merges: Option<Recurring>,
    /// Share of merge steps after which the store immediately crashes.
    pub crash_at_merge: f64,
    /// Whether a step of a merge pauses another store for longer than the source waits for its replicas.
    pub stalls_merges: bool,
    /// The idle time before a region hibernates. Zero disables hibernation.
    pub hibernate_after: Duration,
    /// The idle regions that may be awake for an election or to catch up on one store.
    pub turns_max: usize,
    pub region_heartbeat: Duration,
    /// Periods in which all clients are idle.
    pub idle_periods: Option<Recurring>,

    /// The leader lease. With zero, every read needs a quorum.
    pub lease: Duration,
    pub log_entries_max: u64,
    pub flush_interval: Duration,
    /// Mean time that applying a batch of entries takes.
    pub apply_mean: Duration,
    /// Raft events of a store are handled in batches of this many.
    pub batch_max: usize,
    /// The CPU time that a store needs for one Raft step, event or message.
    pub event_cost: Duration,
    pub txn: TxnOptions,

    /// The number of PD members.
    pub members: u64,
    pub member_faults: Option<Recurring>,
    /// Whether stores execute PD's operators.
    pub executes_operators: bool,
    /// Whether some raw puts and deletes are ingested as files.
    pub ingests: bool,
    /// Whether stores serve change feeds, and consumers check them.
    pub feeds: bool,
    /// Manual operators that an administrator requests from PD.
    pub admin_requests: Option<Recurring>,
    /// The time after which a small region is merged into a neighbour. Zero disables these merges.
    pub merge_after: Duration,
    /// The number of keys per region after a split by size. Each version of a key counts.
    pub region_split_keys: u64,
}

impl Options {
    /// Returns a three-store cluster without faults, which scenarios modify.
    pub fn quiet() -> Options {
        Options {
            stores: 3,
            regions: 1,
            replicas: 3,
            clients: 1,
            apps: 0,
            think: Duration::from_millis(5),
            sticky_clients: 0.0,
            reads: 0.5,
            replica_reads: 0.0,
            key_operations: 400,
            value_bytes: 0,
            chaos: Duration::from_secs(10),
            heal: Duration::from_secs(30),
            network: NetworkOptions::healthy(),
            disk: DiskOptions::healthy(),
            real_engine: false,
            feeds: false,
            encrypted: false,
            engine: EngineConfig {
                memtable_size: MEMTABLE,
                // Most values go to blob files.
                blob_threshold: ByteSize(4),
                ..EngineConfig::default()
            },
            api: ApiVersion::V1,
            tables: TableOptions::default(),
            compactions: None,
            bit_flips: None,
            full_disks: None,
            failing_calls: 0.0,
            crashes: None,
            crashes_of_all: 0.0,
            crash_at_vote: 0.0,
            crash_at_append: 0.0,
            crash_ahead_of_log: 0.0,
            pauses: None,
            partitions: None,
            swizzle: false,
            slow_disks: None,
            clock_jumps: None,
            transfers: None,
            campaigns: None,
            conf_changes: None,
            splits: None,
            crash_at_split: 0.0,
            splits_at_snapshots: false,
            merges: None,
            crash_at_merge: 0.0,
            stalls_merges: false,
            hibernate_after: Duration::ZERO,
            turns_max: TURNS_MAX,
            region_heartbeat: Duration::from_secs(1),
            idle_periods: None,
            lease: Duration::from_millis(800),
            log_entries_max: 10_000,
            flush_interval: Duration::from_secs(10),
            apply_mean: Duration::from_micros(100),
            batch_max: 64,
            event_cost: Duration::ZERO,
            txn: TxnOptions::usual(),
            members: 1,
            member_faults: None,
            executes_operators: false,
            ingests: false,
            admin_requests: None,
            merge_after: Duration::ZERO,
            region_split_keys: SPLIT_KEYS,
        }
    }

    /// The region boundary before the keys that start with `letter`.
    pub fn boundary(&self, letter: char) -> Bytes {
        let key = [self.txn.key_prefix, letter.to_string().as_bytes()].concat();
        match self.api {
            ApiVersion::V1 | ApiVersion::V1Ttl => key.into(),
            ApiVersion::V2 => codec::encode_bytes(&key).into(),
        }
    }

    /// Returns the options of `seed` for a workload.
    pub fn swarm_of(seed: u64, workload: Workload) -> Options {
        match workload {
            Workload::Feeds => Options {
                feeds: true,
                ..Options::swarm_of(seed, Workload::under_feeds(seed))
            },
            Workload::Apps => Options::swarm_apps(seed),
            Workload::Elastic => Options::swarm_elastic(seed),
            Workload::Combined => Options::swarm_combined(seed),
            Workload::Overload => Options::swarm_overload(seed),
            Workload::Rows => Options::swarm_transactional(seed).with_late_prewrites(),
            Workload::Flashback => Options::swarm_transactional(seed).splitting_often(),
            _ if workload.is_transactional() => Options::swarm_transactional(seed),
            _ if seed % STALLED_MERGE_SEEDS == 4 => Options::swarm(seed).stalling_merges(),
            _ if seed % SPLIT_SNAPSHOT_SEEDS == 7 => Options::swarm(seed).splitting_at_snapshots(),
            _ => Options::swarm(seed),
        }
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
            executes_operators: true,
            ..Options::quiet()
        }
    }

    /// Returns options for transactions. Runs are shorter, so that more seeds fit, and steps and faults are closer together.
    fn swarm_transactional(seed: u64) -> Options {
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
    fn with_gc(mut self, gc_interval: bool) -> Options {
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
            value_bytes: *rng.pick(&[0, 0, 16, 1024]),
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
            hibernate_after: Duration::from_millis(*rng.pick(&[0, 200, 500, 1000])),
            turns_max: *Rng::stream(seed, "options of pacing").pick(&[1, 3, TURNS_MAX]),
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

fn millis(rng: &mut Rng, low: u64, high: u64) -> Duration {
    Duration::from_millis(rng.between(low, high))
}

fn recurring(rng: &mut Rng, every: (u64, u64), lasts: (u64, u64)) -> Recurring {
    Recurring {
        every: millis(rng, every.0, every.1),
        lasts: millis(rng, lasts.0, lasts.1),
    }
}

fn maybe(rng: &mut Rng, p: f64, every: (u64, u64), lasts: (u64, u64)) -> Option<Recurring> {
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

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "stores={} replicas={} regions={} clients={}",
            self.stores, self.replicas, self.regions, self.clients
        )?;
        write!(
            f,
            " think={:?} reads={} replica_reads={}",
            self.think, self.reads, self.replica_reads
        )?;
        let net = &self.network;
        write!(
            f,
            " loss={} delay={:?} reorder={} late={} duplicate={}",
            net.loss, net.delay_mean, net.reorder, net.late, net.duplicate
        )?;
        write!(f, " sync={:?} stall={}", self.disk.sync_mean, self.disk.stall)?;
        write!(f, " real_engine={} failing_calls={}", self.real_engine, self.failing_calls)?;
        write!(f, " encrypted={}", self.real_engine && self.encrypted)?;
        write!(f, " memtable={} cache={}", self.engine.memtable_size, self.engine.cache_size)?;
        write!(f, " api={} tables={:?}", self.api.name(), self.tables.rows)?;
        write!(f, " gc_interval={:?}", self.txn.gc_interval)?;
        let recurring = [
            ("crashes", self.crashes),
            ("pauses", self.pauses),
            ("partitions", self.partitions),
            ("slow_disks", self.slow_disks),
            ("clock_jumps", self.clock_jumps),
            ("transfers", self.transfers),
            ("campaigns", self.campaigns),
            ("conf_changes", self.conf_changes),
            ("splits", self.splits),
            ("merges", self.merges),
            ("idle_periods", self.idle_periods),
            ("member_faults", self.member_faults),
            ("admin_requests", self.admin_requests),
            ("compactions", self.compactions),
            ("bit_flips", self.bit_flips),
            ("full_disks", self.full_disks),
        ];
        for (name, fault) in recurring {
            if let Some(fault) = fault {
                write!(f, " {name}=every {:?} for {:?}", fault.every, fault.lasts)?;
            }
        }
        write!(
            f,
            " crashes_of_all={} crash_at_vote={} crash_ahead_of_log={}",
            self.crashes_of_all, self.crash_at_vote, self.crash_ahead_of_log
        )?;
        write!(
            f,
            " crash_at_append={} crash_at_split={} crash_at_merge={} stalls_merges={}",
            self.crash_at_append, self.crash_at_split, self.crash_at_merge, self.stalls_merges
        )?;
        write!(f, " swizzle={} hibernate_after={:?}", self.swizzle, self.hibernate_after)?;
        write!(
            f,
            " turns_max={} splits_at_snapshots={}",
            self.turns_max, self.splits_at_snapshots
        )?;
        write!(
            f,
            " lease={:?} log_entries_max={} flush={:?}",
            self.lease, self.log_entries_max, self.flush_interval
        )?;
        write!(f, " apply={:?} batch_max={}", self.apply_mean, self.batch_max)?;
        let txn = &self.txn;
        write!(f, " pessimistic={} async_commit={}", txn.pessimistic, txn.async_commit)?;
        write!(f, " one_phase={} heartbeats={}", txn.one_phase, txn.heartbeats)?;
        write!(f, " linearizable={} in_memory={}", txn.linearizable, txn.in_memory)?;
        write!(
            f,
            " ttl={:?} pause={:?} client_crashes={}",
            txn.ttl, txn.pause, txn.client_crashes
        )?;
        write!(f, " pipelined={} shared_locks={}", txn.pipelined, txn.shared_locks)?;
        write!(f, " replays={} value_padding={}", txn.replays, txn.value_padding)?;
        write!(f, " members={} executes_operators={}", self.members, self.executes_operators)?;
        write!(f, " ingests={} apps={}", self.ingests, self.apps)?;
        write!(f, " merge_after={:?} split_keys={}", self.merge_after, self.region_split_keys)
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
            ("lease", |mix| !mix.lease.is_zero()),
        ] {
            assert!((10..=90).contains(&share(on)), "{name} is on in {} of 100 seeds", share(on));
        }
    }
}
