//! The names of the workloads, and those that their seeds run.

use clap::ValueEnum;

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
    /// Stores return from a long absence under steady writes, beside slow and hung receivers. Every live follower must catch up.
    Absence,
    /// Each seed runs `txn`, `all`, `elastic`, `flashback` or `combined`, while consumers check the change feeds of all keys.
    Feeds,
    /// The real Rust client uses `run`, `apply` and TTLs, beside the clients and the faults of a transactional workload.
    Apps,
    /// Each seed runs `all`, `elastic`, `txn` or `combined`. Faults and slow disks then stay, and every majority must serve.
    Progress,
    /// Rolled-back disks fork the cluster, amid splits, merges and other faults. The recovery must keep the chosen writes.
    Rollback,
    /// Clients keep reading from leaders that are paused, stuck, restarted or cut off, while clocks drift.
    Leases,
    /// Directed links between nodes stay broken, and transactions, batches and watches must go on. 80 seeds cover all states of
    /// three nodes.
    Links,
    /// Each seed repeats one race in a healthy cluster, such as that of a merge with a split of its target.
    Races,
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
            Workload::Absence => "absence",
            Workload::Feeds => "feeds",
            Workload::Apps => "apps",
            Workload::Progress => "progress",
            Workload::Rollback => "rollback",
            Workload::Leases => "leases",
            Workload::Links => "links",
            Workload::Races => "races",
        }
    }

    /// Returns the workload that the clients of a seed run.
    pub fn of_seed(self, seed: u64) -> Workload {
        match self {
            Workload::Elastic => [Workload::Register, Workload::Append, Workload::Bank][(seed % 3) as usize],
            Workload::Overload | Workload::Absence | Workload::Rollback | Workload::Leases => Workload::Register,
            Workload::Feeds => Workload::under_feeds(seed).of_seed(seed),
            Workload::Apps => Workload::under_apps(seed).of_seed(seed),
            Workload::Progress => Workload::under_progress(seed).of_seed(seed),
            Workload::Links => Workload::Txn,
            Workload::Races => Workload::under_races(seed),
            one => one,
        }
    }

    /// Returns the workload whose clients and faults a seed of `feeds` has. The length of the list is coprime to 2 and 3, by which
    /// those workloads vary.
    pub(super) fn under_feeds(seed: u64) -> Workload {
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
                | Workload::Absence
                | Workload::Feeds
                | Workload::Progress
                | Workload::Rollback
                | Workload::Leases
                | Workload::Races
        )
    }
}
