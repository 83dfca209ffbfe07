//! The cluster level, behind which every new format and message waits (RFC 19).
//!
//! A binary reads the formats of all levels that it supports, but writes and sends only those of the cluster's level. Any node
//! can therefore return to the previous release until `ferrite ctl upgrade finish` raises the level. The level never falls.
//!
//! ```
//! use base::ClusterLevel;
//!
//! let level = ClusterLevel::V0_3;
//! // A feature that has an older equivalent chooses between the two.
//! assert!(level < ClusterLevel::V0_4);
//! // Any other feature fails.
//! let error = level.require(ClusterLevel::V0_4, "a TTL on a transactional key").unwrap_err();
//! assert!(error.to_string().contains("ferrite ctl upgrade finish"));
//! ```
//!
//! Stores learn of a new level at different times. Check it where a request is accepted or an entry is proposed, and never where
//! an entry is applied or a message is received.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde::{Deserialize, Serialize};

/// The formats and messages that a cluster may use, or that a binary supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "u32", into = "u32")]
pub struct ClusterLevel(u32);

/// The level that a store or a client has learned. Clones share it, and reading it costs one atomic load.
#[derive(Clone, Debug, Default)]
pub struct SharedLevel(Arc<AtomicU32>);

/// A feature is unavailable until the upgrade is finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{feature} requires cluster level {required}, but the cluster has level {current}; upgrade all nodes, and then run \
     `ferrite ctl upgrade finish`"
)]
pub struct LevelError {
    feature: &'static str,
    required: ClusterLevel,
    current: ClusterLevel,
}

impl ClusterLevel {
    /// Release 0.3.0, and all earlier ones.
    pub const V0_3: ClusterLevel = ClusterLevel(3);
    /// Release 0.4.0.
    pub const V0_4: ClusterLevel = ClusterLevel(4);
    /// Release 0.5.0.
    pub const V0_5: ClusterLevel = ClusterLevel(5);
    /// Release 0.6.0.
    pub const V0_6: ClusterLevel = ClusterLevel(6);
    /// The level of the previous release, which a cluster keeps until its upgrade is finished.
    pub const PREVIOUS: ClusterLevel = ClusterLevel::V0_5;
    /// The highest level that this binary supports.
    pub const NEWEST: ClusterLevel = ClusterLevel::V0_6;

    /// Fails unless this level includes `required`. `feature` is the subject of the error message.
    pub fn require(self, required: ClusterLevel, feature: &'static str) -> Result<(), LevelError> {
        if self >= required {
            return Ok(());
        }
        Err(LevelError {
            feature,
            required,
            current: self,
        })
    }
}

impl Default for ClusterLevel {
    fn default() -> ClusterLevel {
        ClusterLevel::V0_3
    }
}

/// Releases up to 0.3.0 send no level, or a lower number in the same field. The result may exceed [`ClusterLevel::NEWEST`].
impl From<u32> for ClusterLevel {
    fn from(number: u32) -> ClusterLevel {
        ClusterLevel(number).max(ClusterLevel::V0_3)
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
    fn a_feature_is_available_once_the_level_has_risen() {
        let level = SharedLevel::default();
        let check = || level.get().require(ClusterLevel::V0_4, "a blob file");
        assert_eq!(
            check().unwrap_err().to_string(),
            "a blob file requires cluster level 4, but the cluster has level 3; upgrade all nodes, and then run `ferrite ctl \
             upgrade finish`"
        );
        level.clone().raise(ClusterLevel::V0_4);
        level.raise(ClusterLevel::V0_3);
        assert_eq!(check(), Ok(()));
    }
}
