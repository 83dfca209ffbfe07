//! The parameters of a run. `swarm`, `combined`, `apps`, `links`, `progress` and `races` draw them from a seed.

mod apps;
mod combined;
mod display;
mod links;
mod progress;
mod races;
mod swarm;
mod workload;

use std::time::Duration;

use base::{ByteSize, codec};
use bytes::Bytes;
use engine::EngineConfig;
use raftstore::store::pacer::TURNS_MAX;
use storage::ApiVersion;

pub use self::combined::TableOptions;
pub use self::links::LINK_SEEDS;
pub use self::workload::Workload;
use crate::disk::DiskOptions;
use crate::network::NetworkOptions;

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
}

/// How stores send Raft snapshots.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotOptions {
    pub slots: usize,
    /// The time of a transfer, before the network's delay.
    pub duration: Duration,
}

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
    /// Raw keys are padded to this length.
    pub key_bytes: usize,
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
    /// Whether some disks take seconds for each sync, for as long as faults are injected.
    pub throttles_disks: bool,
    /// Whether the cluster must make progress before it is healed.
    pub has_lasting_faults: bool,
    /// The directed links between nodes without which the cluster must then make progress.
    pub broken_links: Option<Vec<(u64, u64)>>,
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
    /// Whether store sessions stand in for the regions' heartbeats. Otherwise no session ever opens, as on links that lose
    /// too many heartbeats.
    pub has_sessions: bool,
    /// Each store's clocks are this much too fast or too slow.
    pub clock_drift_percent: u64,
    /// The idle time before a region hibernates. Zero disables hibernation.
    pub hibernate_after: Duration,
    /// The idle regions that may be awake for an election or to catch up on one store.
    pub turns_max: usize,
    pub snapshots: SnapshotOptions,
    /// The bytes that replays of the log may have in flight to one store.
    pub replay_window: u64,
    pub region_heartbeat: Duration,
    /// Periods in which all clients are idle.
    pub idle_periods: Option<Recurring>,

    /// The leader lease. With zero, every read needs a quorum.
    pub lease: Duration,
    pub log_entries_max: u64,
    /// The purge threshold from which the budget of each store's Raft log follows, if it has one.
    pub log_threshold_bytes: Option<u64>,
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
    /// Whether some raw writes and one-phase commits are ingested as files.
    pub ingests: bool,
    /// Whether stores serve change feeds, and consumers check them.
    pub feeds: bool,
    /// Manual operators that an administrator requests from PD.
    pub admin_requests: Option<Recurring>,
    /// If true, the placement rules of an administrator never reduce the number of voters.
    pub rules_keep_voters: bool,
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
            key_bytes: 0,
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
            throttles_disks: false,
            has_lasting_faults: false,
            broken_links: None,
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
            has_sessions: true,
            clock_drift_percent: 0,
            hibernate_after: Duration::ZERO,
            turns_max: TURNS_MAX,
            snapshots: SnapshotOptions {
                slots: 4,
                duration: Duration::ZERO,
            },
            replay_window: 64 << 20,
            region_heartbeat: Duration::from_secs(1),
            idle_periods: None,
            lease: Duration::from_millis(800),
            log_entries_max: 10_000,
            log_threshold_bytes: None,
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
            rules_keep_voters: false,
            merge_after: Duration::ZERO,
            region_split_keys: SPLIT_KEYS,
        }
    }

    /// The region boundary before the keys that start with `letter`.
    pub fn boundary(&self, letter: char) -> Bytes {
        let key = [self.txn.key_prefix, letter.to_string().as_bytes()].concat();
        match self.api {
            // The encoding leaves only the first eight bytes in their place.
            ApiVersion::V1 | ApiVersion::V1Ttl if key.len() <= 8 => key.into(),
            _ => codec::encode_bytes(&key).into(),
        }
    }
}
