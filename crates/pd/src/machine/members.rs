//! Membership changes. They are checked against the state here, and the Raft group can still reject them.

use proto::ferrite_pd::change_member::Kind;

use super::*;

/// More members would slow down every write without making the cluster safer.
const MEMBERS_MAX: usize = 7;

impl<T> Machine<T> {
    /// A new member starts as a learner. A member that lost its data has a new id but its old name or address, so its old record
    /// is removed first. The member repeats the request until it is listed.
    pub(super) fn plan_registration(&self, member: record::Member, supported: ClusterLevel) -> Result<Step, Error> {
        let id = MemberId(member.id);
        if id.0 == 0 || member.name.is_empty() || member.client_urls.is_empty() || member.peer_urls.is_empty() {
            let reason = "a PD member requires an id, a name and addresses".to_owned();
            return Err(Error::Invalid { reason });
        }
        self.check_member_level(&member.name, supported)?;
        let members = &self.state.members;
        if let Some(known) = members.get(&id) {
            let is_learner = known.is_learner;
            let member = record::Member { is_learner, ..member };
            return Ok(if *known == member {
                Step::Reply(Reply::Done)
            } else {
                Step::Propose(Command::PutMember(record::PutMember { member: Some(member) }))
            });
        }
        let is_same_member = |known: &&record::Member| {
            known.name == member.name || known.peer_urls.iter().any(|url| member.peer_urls.contains(url))
        };
        let (kind, member) = match members.values().find(is_same_member) {
            Some(lost) => (Kind::RemoveLost, by_id(lost.id)),
            None if members.len() >= MEMBERS_MAX => {
                let reason = format!("the limit of {MEMBERS_MAX} members is reached");
                return Err(Error::MembershipRejected { reason });
            }
            None => (Kind::AddLearner, member),
        };
        Ok(Step::Propose(change(kind, member)))
    }

    /// Replies to the caller of a membership change that an empty entry has just confirmed.
    pub(super) fn on_confirmed(&mut self, proposal: Option<ProposalId>, effects: &mut Effects<T>) {
        let asked = proposal.and_then(|id| self.waiting.remove(&id));
        effects.reply.extend(asked.map(|token| (token, Ok(Reply::Done))));
    }

    pub(super) fn leader_priorities(&self) -> Reply {
        let priority = |id: &MemberId| (*id, self.state.scheduling.leader_priority(*id));
        Reply::LeaderPriorities(self.state.members.keys().map(priority).collect())
    }

    pub(super) fn on_transfer_leader(&mut self, to: MemberId, effects: &mut Effects<T>) -> Result<Reply, Error> {
        let member = self.state.members.get(&to).ok_or(Error::MemberNotFound { member: to })?;
        if member.is_learner {
            let reason = format!("member {} is a learner; retry when it has caught up", member.name);
            return Err(Error::MembershipRejected { reason });
        }
        effects.transfer = Some(to).filter(|to| to.0 != self.member.id);
        Ok(Reply::Done)
    }
}

/// If the member was already removed, the group replies once it has confirmed that.
pub(super) fn plan_removal(member: MemberId) -> Step {
    Step::Propose(change(Kind::Remove, by_id(member.0)))
}

fn by_id(id: u64) -> record::Member {
    record::Member {
        id,
        ..record::Member::default()
    }
}

fn change(kind: Kind, member: record::Member) -> Command {
    Command::ChangeMember(record::ChangeMember {
        kind: kind as i32,
        member: Some(member),
    })
}
