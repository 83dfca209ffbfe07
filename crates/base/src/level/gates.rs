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
