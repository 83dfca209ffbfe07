//! What backups of all formats have in common: their description, and the files that mark them.

use base::{Ts, WallTime};
use proto::ferrite_backup::{DataFile, SourceTime, Span};

use crate::{Coverage, span};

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
    /// The keys that were a standby or fenced, and so have the state of an earlier time.
    pub source_times: Vec<SourceTime>,
    /// The earliest of those times that applies to all described keys of one kind.
    pub source_time: Option<WallTime>,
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

impl Summary {
    /// Returns the time at which applications had produced this state.
    pub fn time(&self) -> WallTime {
        self.source_time.unwrap_or(self.snapshot_time)
    }

    /// Keeps the source times that concern the `selected` keys.
    pub fn select(mut self, selected: &[Span]) -> Summary {
        self.source_times.retain(|old| span::overlap(old.span.as_slice(), selected));
        let all = self.source_times.iter();
        let of_all_keys = all.filter(|old| old.span.as_ref().is_some_and(|keys| span::has_all(keys, selected)));
        self.source_time = of_all_keys.map(|old| WallTime(old.time_ms)).min();
        self
    }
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
