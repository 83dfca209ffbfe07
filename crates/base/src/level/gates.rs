//! The table of gates: everything that a cluster does not use until its upgrade to this release is finished.
//!
//! `cargo xtask tidy` rejects a row at or below [`ClusterLevel::OLDEST`](super::ClusterLevel::OLDEST). A release that raises the
//! floor therefore deletes the rows of the previous one, with the code that ran while they were closed.

use super::{ClusterLevel, Gate};

/// The files of the Raft log consist of sectors with checksums.
pub const RAFT_LOG_SECTORS: Gate = Gate {
    level: ClusterLevel(7),
    feature: "a Raft log in sectors",
};

/// A cluster that starts from a copy of all its PD members suspends its backups.
pub const SUSPEND_BACKUPS: Gate = Gate {
    level: ClusterLevel(7),
    feature: "suspending the backups of a copy",
};

/// A job closes its keys to reads and writes with one claim in the regions' state.
pub const CLOSED_RANGES: Gate = Gate {
    level: ClusterLevel(7),
    feature: "closing keys to reads",
};

/// Changes of keyspaces, grants and quotas have timestamps, and logs and standbys apply them in the order of the commits.
pub const TIMELINE: Gate = Gate {
    level: ClusterLevel(7),
    feature: "a timeline of keyspaces and grants",
};

/// Flashbacks leave leases alone, and restores write them without a holder. Replicas and checksums must agree on that.
pub const SPARED_LEASES: Gate = Gate {
    level: ClusterLevel(7),
    feature: "keeping leases from earlier holders",
};

/// A backup reads raw keys at its snapshot, and has the keys of etcd's API.
pub const WHOLE_BACKUPS: Gate = Gate {
    level: ClusterLevel(7),
    feature: "a backup of raw keys at one snapshot",
};

/// A change log records how far it reaches.
pub const LOG_REACH: Gate = Gate {
    level: ClusterLevel(7),
    feature: "a log that states its reach",
};

/// A removed keyspace keeps its data for a grace period.
pub const KEYSPACE_GRACE: Gate = Gate {
    level: ClusterLevel(7),
    feature: "a grace period for removed keyspaces",
};

/// Schedules follow the primary, are rehearsed, and record what holds up a run.
pub const FOLLOWING_SCHEDULES: Gate = Gate {
    level: ClusterLevel(7),
    feature: "a schedule that is rehearsed, overwrites a cluster or follows the primary",
};

/// PD records whether the cluster requires grants and whether it encrypts, and schedules can be exempt from both.
pub const SECURITY_RECORD: Gate = Gate {
    level: ClusterLevel(7),
    feature: "a choice about the cluster's grants or encryption",
};

/// A store takes the timestamp of a first read, and gives out the start timestamps of later batches.
pub const STORE_TIMESTAMPS: Gate = Gate {
    level: ClusterLevel(7),
    feature: "a call without a request to PD",
};

/// The waiters for a lock queue in the store that leads its key.
pub const LEASE_QUEUES: Gate = Gate {
    level: ClusterLevel(7),
    feature: "waiting in line for a lock",
};

/// An ingestion can commit its file at a new timestamp, without a break in history.
pub const IMPORTS: Gate = Gate {
    level: ClusterLevel(7),
    feature: "importing sorted files",
};
