//! The grace period of a removed keyspace.
//!
//! TiKV's states have no way back from `ARCHIVED`, so a removed keyspace stays `DISABLED`, and its configuration has the length of
//! the period. Logs and standbys carry that entry like any other. The period counts from the last change of the state.

use crate::keyspacepb::{KeyspaceMeta, KeyspaceState};

/// The entry of a configuration with the grace period in seconds.
pub const GRACE: &str = "ferrite_erase_after_seconds";

impl KeyspaceMeta {
    /// Returns the Unix time from which a removed keyspace may be erased, or `None` unless it is in its grace period.
    pub fn erase_seconds(&self) -> Option<u64> {
        let grace: u64 = self.config.get(GRACE)?.parse().ok()?;
        let since = u64::try_from(self.state_changed_at).unwrap_or_default();
        (self.state() == KeyspaceState::Disabled).then(|| since.saturating_add(grace))
    }

    /// The state as operators see it.
    pub fn state_name(&self) -> String {
        match self.erase_seconds() {
            Some(_) => "removed".to_owned(),
            None => self.state().as_str_name().to_lowercase(),
        }
    }
}
