//! Tracks which feature level each member supports. See [`crate::upgrade`].

use super::*;

impl Group {
    /// Records the level of a message's sender. Returns false if the sender is too old to take part.
    pub(super) fn admit_level(&mut self, from: u64, level: u32) -> bool {
        let has_changed = self.member_levels.insert(from, level) != Some(level);
        let is_supported = level >= self.feature_level;
        if has_changed && !is_supported {
            tracing::warn!(
                member = from,
                "ignoring a PD member that runs an older release than the cluster; upgrade it"
            );
        }
        is_supported
    }

    /// Notifies the machine, once per term, that all members are running and support [`FEATURE_LEVEL`].
    pub(super) fn maybe_report_upgrade(&mut self, fx: &mut Effects) {
        if !self.role.announced || self.role.reported_upgrade {
            return;
        }
        let is_upgraded = |id: u64| self.member_levels.get(&id) >= Some(&FEATURE_LEVEL) && self.was_seen_recently(id);
        if self
            .node
            .raft
            .prs()
            .iter()
            .all(|(id, _)| *id == self.me.0 || is_upgraded(*id))
        {
            self.role.reported_upgrade = true;
            fx.events.push(LogEvent::AllUpgraded);
        }
    }
}
