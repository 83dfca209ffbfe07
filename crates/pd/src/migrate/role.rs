//! The records of standbys and fences of releases up to 0.5.0, which have no link to the other cluster.

use base::{Ts, WallTime};
use proto::ferrite_backup::StandbyCheckpoint;

use crate::role::{Entry, Extent, Role};

impl Entry {
    /// Returns the time of a standby's recovery point on the source's clock. Release 0.3.0 records only its timestamp.
    pub fn source_time(state: &StandbyCheckpoint) -> Option<WallTime> {
        match (state.source_time_ms, state.source_ts) {
            (0, 0) => None,
            (0, ts) => Some(WallTime(Ts(ts).physical_ms())),
            (time_ms, _) => Some(WallTime(time_ms)),
        }
    }

    /// Returns true for a complete fence that does not record whether its switchover has ended.
    pub(crate) fn may_be_in_old_switchover(&self) -> bool {
        self.role == Role::Fenced && !self.is_switching && self.state.link.is_none()
    }

    /// A standby of a whole cluster has a record for each kind of data among `all`, without a list of carried grants.
    pub(crate) fn is_of_old_whole_standby(&self, all: &[Entry]) -> bool {
        let is_unlimited = |entry: &&Entry| entry.extent == Extent::Cluster && entry.state.carried.is_none();
        is_unlimited(&self) && all.iter().filter(is_unlimited).count() > 1
    }
}
