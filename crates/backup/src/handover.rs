//! [`Handover`]: states that a promoted cluster has taken a schedule over (RFC 50).
//!
//! Each cluster has a directory of its own, and so one history in it. The records say which one was the primary's at which time.
//!
//! ```text
//! nightly/                            the cluster that has created the schedule
//!   cluster-7/                        its standby, from a switchover on
//!   HANDOVER/TS_MS_cluster-7          that switchover
//!   HANDOVER/TS_MS_                   the switchover back
//! ```

use std::fmt;

use base::{Ts, WallTime};

use crate::Result;
use crate::directory::Directory;

/// The name of the records' directory.
pub const DIRECTORY: &str = "HANDOVER";
const SUBDIRECTORY_PREFIX: &str = "cluster-";

/// The default stands for the creation of the schedule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Handover {
    /// A promotion raises the timestamps above its source's, so these ascend across clusters.
    pub ts: Ts,
    pub time: WallTime,
    /// Empty for the schedule's own directory.
    pub subdirectory: String,
}

/// The subdirectory of a cluster that has inherited a schedule.
pub fn subdirectory(cluster_id: u64) -> String {
    format!("{SUBDIRECTORY_PREFIX}{cluster_id}")
}

/// Returns the records in a schedule's directory, oldest first.
pub async fn list(root: &Directory) -> Result<Vec<Handover>> {
    let names = root.join(DIRECTORY)?.names_after("").await?;
    let mut found = Vec::from_iter(names.iter().filter_map(|name| Handover::parse(name)));
    found.sort_by_key(|handover| handover.ts);
    Ok(found)
}

impl Handover {
    /// Repeating it is harmless.
    pub async fn write(&self, root: &Directory) -> Result<()> {
        if list(root).await?.contains(self) {
            return Ok(());
        }
        root.join(DIRECTORY)?.create_message(&self.to_string(), &()).await
    }

    fn parse(name: &str) -> Option<Handover> {
        let [ts, time, rest] = Vec::from_iter(name.split('_'))[..] else {
            return None;
        };
        let own = match rest {
            "" => String::new(),
            _ => subdirectory(rest.strip_prefix(SUBDIRECTORY_PREFIX)?.parse().ok()?),
        };
        Some(Handover {
            ts: Ts(ts.parse().ok()?),
            time: WallTime(time.parse().ok()?),
            subdirectory: own,
        })
    }
}

impl fmt::Display for Handover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}_{}_{}", self.ts.0, self.time.0, self.subdirectory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_records_parse() {
        for name in ["00000000000000000030_20_cluster-7", "00000000000000000030_20_"] {
            assert_eq!(Handover::parse(name).unwrap().to_string(), name);
        }
        for other in ["30_20_..", "30_20_cluster-7.partial-x", "30_20", "notes.txt"] {
            assert_eq!(Handover::parse(other), None, "{other}");
        }
    }
}
