//! Online backup and restore, to a shared directory or an object store.
//!
//! A job of the `recovery` crate only coordinates. The data moves directly between each [`store`] and the [`Location`].
//!
//! - **Backup.** The job takes a timestamp, protects it from GC, and asks each region's leader to export its range. One call
//!   writes one file of bounded size and returns a *piece*: the range that it covered. Pieces do not depend on region boundaries,
//!   so a split, a crash or an interruption only leaves gaps to export again. The manifest is written when no gap is left.
//! - **Restore.** The job checks the cluster and every file before it changes anything. It then clears, splits and scatters the
//!   target range. For each file and region, the replicas stage the pairs, and one Raft entry ingests them. Finally, the stores
//!   compare the range with the backup.
//! - **Continuous backup.** The job writes the cluster's change feed to a [`log`] next to the backups. A restore to a time adds
//!   that log to a backup.
//!
//! TiDB's BR is another coordinator for the same code in the stores. It uses TiKV's format, which the jobs can also read and
//! write. `docs/reference/formats.md` describes the files.
//!
//! The modules form layers, which `tests.rs` lists and enforces.

pub mod blocking;
pub mod catalog;
pub mod checksum;
mod config;
pub mod copy;
mod coverage;
pub mod data_file;
pub mod directory;
pub mod envelope;
pub mod error;
pub mod handover;
pub mod hold;
pub mod increments;
pub mod injected_bugs;
pub mod invariants;
mod local;
mod location;
pub mod log;
pub mod migrate;
pub mod ownership;
pub mod policy;
pub mod prune;
pub mod pruning;
pub mod remote;
pub mod retry;
pub mod rewrite;
pub mod sections;
pub mod selection;
pub mod sort;
pub mod span;
pub mod store;
pub mod stored;
pub mod summary;
#[cfg(test)]
mod tests;
pub mod tikv;

pub use config::BackupConfig;
pub use coverage::Coverage;
pub use error::{Error, Result};
pub use location::{Location, redact_urls};
pub use selection::Selection;
pub use tikv::{EncryptionKey, ReadOptions};

/// How far a phase of a long operation has come. `done` and `total` share a unit, which depends on the phase.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    pub phase: &'static str,
    pub done: u64,
    pub total: u64,
    /// Keys and values processed so far, before compression.
    pub bytes: u64,
}

/// Receives [`Progress`] updates.
pub type Report<'a> = &'a dyn Fn(Progress);

impl Progress {
    /// A phase of unknown length.
    pub fn phase(phase: &'static str) -> Progress {
        Progress {
            phase,
            done: 0,
            total: 0,
            bytes: 0,
        }
    }

    pub fn start(phase: &'static str, total: u64, report: Report) -> Progress {
        let progress = Progress {
            total,
            ..Progress::phase(phase)
        };
        report(progress);
        progress
    }

    pub fn advance(&mut self, done: u64, bytes: u64, report: Report) {
        self.done += done;
        self.bytes += bytes;
        report(*self);
    }
}

/// Returns 16 random hexadecimal digits.
pub fn random_id() -> String {
    format!("{:016x}", base::runtime::random())
}
