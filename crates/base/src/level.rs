//! The cluster level, behind which every new format and message waits (RFC 19).
//!
//! A binary writes and sends only the formats of the cluster's level. Any node can therefore return to the previous release until
//! `ferrite ctl upgrade finish` raises the level. The level never falls.
//!
//! A binary runs at two levels: [`ClusterLevel::OLDEST`], which is that of the previous release, and its own. Whatever differs
//! between them has a [`Gate`] in the table of [`gates`], and code asks only about gates:
//!
//! - A feature that has an older equivalent chooses between the two with [`ClusterLevel::has`].
//! - Any other feature fails with the error of [`ClusterLevel::require`].
//!
//! Stores learn of a new level at different times. Check a gate where a request is accepted or an entry is proposed, and never where
//! an entry is applied or a message is received.
//!
//! Lower levels occur only in stored data, and in the nodes and clusters that this binary rejects with [`TooOld`].

pub mod gates;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde::{Deserialize, Serialize};

/// The formats and messages that a cluster may use, or that a binary supports. Release 0.N.0 introduces level N.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "u32", into = "u32")]
pub struct ClusterLevel(u32);

/// A format, message or feature that waits for a level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gate {
    level: ClusterLevel,
    /// The subject of a [`LevelError`], such as "an ordered log".
    feature: &'static str,
}

/// The level that a store or a client has learned. Clones share it, and reading it costs one atomic load.
#[derive(Clone, Debug)]
pub struct SharedLevel(Arc<AtomicU32>);

/// A feature is unavailable until the upgrade is finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{feature} requires cluster level {required}, but the cluster has level {current}; upgrade all nodes, and then run \
     `ferrite ctl upgrade finish`",
    feature = gate.feature,
    required = gate.level
)]
pub struct LevelError {
    gate: Gate,
    current: ClusterLevel,
}

/// A cluster or one of its nodes is below [`ClusterLevel::OLDEST`], so this binary cannot work with it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{subject} is below cluster level {oldest}, the oldest that this release works with; either stop all nodes and then start \
     them with this release, or upgrade through each release up to 0.{oldest}.0 and run its `ferrite ctl upgrade finish`",
    oldest = ClusterLevel::OLDEST
)]
pub struct TooOld {
    /// Such as "the cluster", or "store 4 at db-1:20160".
    pub subject: String,
}

impl ClusterLevel {
    /// The floor: the level of the previous release, which a cluster keeps until its upgrade is finished.
    pub const OLDEST: ClusterLevel = ClusterLevel(6);
    /// The highest level that this binary supports.
    pub const NEWEST: ClusterLevel = ClusterLevel(7);

    /// Returns true if a cluster at this level may use what is behind `gate`.
    pub fn has(self, gate: Gate) -> bool {
        self >= gate.level
    }

    /// Fails unless this level [has](Self::has) `gate`.
    pub fn require(self, gate: Gate) -> Result<(), LevelError> {
        if self.has(gate) {
            return Ok(());
        }
        Err(LevelError { gate, current: self })
    }

    /// Fails if this level is below the floor. `subject` is the cluster or node that has it.
    pub fn check_floor(self, subject: impl fmt::Display) -> Result<(), TooOld> {
        if self >= ClusterLevel::OLDEST {
            return Ok(());
        }
        let subject = subject.to_string();
        Err(TooOld { subject })
    }
}

impl Default for ClusterLevel {
    fn default() -> ClusterLevel {
        ClusterLevel::OLDEST
    }
}

/// The result can lie outside the levels that this binary supports. An absent field is level 0.
impl From<u32> for ClusterLevel {
    fn from(number: u32) -> ClusterLevel {
        ClusterLevel(number)
    }
}

impl From<ClusterLevel> for u32 {
    fn from(level: ClusterLevel) -> u32 {
        level.0
    }
}

impl fmt::Display for ClusterLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Default for SharedLevel {
    fn default() -> SharedLevel {
        SharedLevel(Arc::new(AtomicU32::new(ClusterLevel::OLDEST.0)))
    }
}

impl SharedLevel {
    pub fn get(&self) -> ClusterLevel {
        self.0.load(Ordering::Acquire).into()
    }

    /// Ignores a lower level. A store must have made `level` durable first.
    pub fn raise(&self, level: ClusterLevel) {
        self.0.fetch_max(level.0, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gate_opens_once_the_level_has_risen() {
        let gate = Gate {
            level: ClusterLevel::NEWEST,
            feature: "a feature",
        };
        let level = SharedLevel::default();
        assert_eq!(
            level.get().require(gate).unwrap_err().to_string(),
            "a feature requires cluster level 7, but the cluster has level 6; upgrade all nodes, and then run `ferrite ctl \
             upgrade finish`"
        );
        level.clone().raise(ClusterLevel::NEWEST);
        level.raise(ClusterLevel::OLDEST);
        assert_eq!(level.get().require(gate), Ok(()));
    }

    #[test]
    fn a_level_below_the_floor_names_both_ways_to_upgrade() {
        assert_eq!(ClusterLevel::OLDEST.check_floor("the cluster"), Ok(()));
        assert_eq!(
            ClusterLevel(5).check_floor("the cluster").unwrap_err().to_string(),
            "the cluster is below cluster level 6, the oldest that this release works with; either stop all nodes and then start \
             them with this release, or upgrade through each release up to 0.6.0 and run its `ferrite ctl upgrade finish`"
        );
    }

    #[test]
    fn the_floor_is_the_level_of_the_previous_release() {
        assert_eq!(ClusterLevel::NEWEST.to_string(), env!("CARGO_PKG_VERSION_MINOR"));
        assert_eq!(ClusterLevel::OLDEST.0 + 1, ClusterLevel::NEWEST.0);
    }
}
