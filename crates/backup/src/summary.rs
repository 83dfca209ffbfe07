//! What backups of all formats have in common: their description, and the files that mark them.

use base::{Ts, WallTime};
use proto::ferrite_backup::DataFile;

use crate::Coverage;

/// Written last. A backup without it is incomplete.
pub const MANIFEST: &str = "MANIFEST";
/// Written first: the manifest without its pieces.
pub const STARTED: &str = "STARTED";
/// Replaces the manifest in TiKV's format.
pub const BR_INDEX: &str = "backupmeta";

/// A description of one backup.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub location: String,
    /// `ferrite`, `tikv-raw`, `tikv-txn` or `tidb`.
    pub format: &'static str,
    /// Zero in a raw backup of BR.
    pub snapshot_ts: Ts,
    /// The time of `snapshot_ts` on the clock, or its physical part if the backup does not state that.
    pub snapshot_time: WallTime,
    pub api_version: String,
    /// The location of the base, for an incremental backup.
    pub base: Option<String>,
    pub totals: Totals,
    /// The cluster that was backed up.
    pub cluster_id: u64,
    pub coverage: Coverage,
    /// The names of those that it restores.
    pub keyspaces: Vec<String>,
    /// The names of those that another job had written only in part.
    pub incomplete_keyspaces: Vec<String>,
}

/// Sums over data files.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub files: u64,
    pub pairs: u64,
    /// Of keys and values.
    pub bytes: u64,
    /// After compression.
    pub stored_bytes: u64,
}

impl Totals {
    pub fn of<'a>(files: impl Iterator<Item = &'a DataFile>) -> Totals {
        files
            .map(|file| Totals {
                files: 1,
                pairs: file.pairs,
                bytes: file.bytes,
                stored_bytes: file.size,
            })
            .sum()
    }
}

impl std::iter::Sum for Totals {
    fn sum<I: Iterator<Item = Totals>>(all: I) -> Totals {
        all.fold(Totals::default(), |sum, more| Totals {
            files: sum.files + more.files,
            pairs: sum.pairs + more.pairs,
            bytes: sum.bytes + more.bytes,
            stored_bytes: sum.stored_bytes + more.stored_bytes,
        })
    }
}
