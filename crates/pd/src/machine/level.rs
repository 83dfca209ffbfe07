//! Raises the cluster level, and keeps older PD members out afterwards.
//!
//! **Problem.** A node can return to the previous release while the level is being raised. The command cannot check that when it
//! is applied: an older binary stops at the command, so even a rejected one would close the way back.
//!
//! **Rule.** The leader checks before it proposes the command, and only while no registration of a node is in flight.
//!
//! **Why it is safe.** A store registers before it serves, and the log orders that registration and the command. If the
//! registration is first, the leader has applied it, and rejects the request. Otherwise every member rejects the registration. An
//! older PD member stops at the command if it receives it, and the other members ignore its messages in any case.
//!
//! A cluster below the floor is the exception: its leader raises it to [`ClusterLevel::OLDEST`] unasked, and serves nothing before.
//! A member starts on such data only once it has found that the old release has stopped everywhere.

use super::*;
use crate::cluster::regions::invalid_reason;

impl<T> Machine<T> {
    /// Proposes the level at which a new leader can serve, unless the cluster has it. This is the leader's first proposal.
    pub(super) fn maybe_propose_first_level(&mut self, effects: &mut Effects<T>) {
        let is_new = !self.state.cluster.is_some();
        let level = if is_new { self.level_if_new } else { ClusterLevel::OLDEST };
        if level > self.state.level {
            self.propose(Command::RaiseClusterLevel(level.into()), None, effects);
        }
    }

    pub(super) fn plan_raise(&self, level: ClusterLevel, verified: &BTreeSet<MemberId>) -> Result<Step, Error> {
        if level <= self.state.level {
            return Ok(Step::Reply(Reply::Done));
        }
        if level > ClusterLevel::NEWEST {
            return Err(invalid_reason(format!(
                "the PD leader does not support cluster level {level}"
            )));
        }
        if self.is_node_change_in_flight() {
            return Err(Error::Busy);
        }
        if let Some((_, member)) = self.state.members.iter().find(|(id, _)| !verified.contains(id)) {
            return Err(invalid_reason(format!("PD member {} has just joined", member.name)));
        }
        if let Some(store) = self.state.stores.values().find(|store| upgrade::is_older_than(store, level)) {
            return Err(invalid_reason(format!(
                "store {} has not registered support for cluster level {level}; upgrade or restart it",
                store.id
            )));
        }
        Ok(Step::Propose(Command::RaiseClusterLevel(level.into())))
    }

    /// Fails unless a member whose binary supports the levels up to `supported` may register now.
    pub(super) fn check_member_level(&self, name: &str, supported: ClusterLevel) -> Result<(), Error> {
        let level = self.state.level;
        if supported < level {
            let reason = upgrade::too_old(&format!("PD member {name}"), level);
            return Err(Error::MembershipRejected { reason });
        }
        // The level may be about to rise.
        if supported < ClusterLevel::NEWEST && self.is_node_change_in_flight() {
            return Err(Error::Busy);
        }
        Ok(())
    }

    /// Remembers the proposal `id` if it registers a node or raises the level.
    pub(super) fn maybe_track_node_change(&mut self, id: ProposalId, command: &Command) {
        if let Command::Bootstrap(_) | Command::PutStore(_) | Command::ChangeMember(_) | Command::RaiseClusterLevel(_) = command {
            // Proposals finish in order.
            while self.node_changes.pop_front_if(|id| !self.waiting.contains_key(id)).is_some() {}
            self.node_changes.push_back(id);
        }
    }

    fn is_node_change_in_flight(&self) -> bool {
        self.node_changes.iter().any(|id| self.waiting.contains_key(id))
    }
}
