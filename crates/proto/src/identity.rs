//! The keys in PD's etcd store that distinguish a cluster from its copies. `recovery::owner` explains them.

use crate::ferrite_backup::{Mark, Marks};

/// Followed by the ID of a claim on a directory of backups. The key holds the [`Marks`] that prove the claim.
pub const CLAIMS: &str = "/ferrite/identity/claims/";
/// Holds the [`Marks`] of the cluster's latest backups.
pub const LINEAGE: &str = "/ferrite/identity/lineage";
/// Exists from a start at new addresses until the operator confirms the move. It suspends the claims that are older.
pub const MOVED: &str = "/ferrite/identity/moved";

impl Marks {
    /// Returns true if the cluster would remember `mark` if it had made it, and does not.
    pub fn lacks(&self, mark: &Mark) -> bool {
        mark.ts > self.floor_ts && !self.marks.contains(mark)
    }

    /// Forgets the marks up to `ts`.
    pub fn raise_floor(&mut self, ts: u64) {
        self.floor_ts = self.floor_ts.max(ts);
        self.marks.retain(|mark| mark.ts > ts);
    }
}
