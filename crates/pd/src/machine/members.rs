//! Who is a member: requests that change it, checked against the state; the group then takes the step or refuses it.

use proto::ferrite_pd::change_member::Kind;

use super::*;

/// More members make no cluster safer, and each write slower.
const MEMBERS_MAX: usize = 7;

impl<T> Machine<T> {
    /// A member tells who it is. One that is new begins as a learner; one that lost its data, and so has another id
    /// under its old name or at its old address, first takes the place of the old one. It asks until it sees itself
    /// among the members.
    pub(super) fn on_enlist(&mut self, member: record::Member, token: T, effects: &mut Effects<T>) {
        match self.plan_enlist(member) {
            Ok(Some(command)) => self.propose(command, Some(token), effects),
            Ok(None) => effects.reply.push((token, Ok(Reply::Done))),
            Err(error) => effects.reply.push((token, Err(error))),
        }
    }

    fn plan_enlist(&self, member: record::Member) -> Result<Option<Command>, Error> {
        let id = MemberId(member.id);
        if id.0 == 0 || member.name.is_empty() || member.client_urls.is_empty() || member.peer_urls.is_empty() {
            let reason = "a member needs an id, a name and addresses".to_owned();
            return Err(Error::Invalid { reason });
        }
        let members = &self.state.members;
        if let Some(known) = members.get(&id) {
            let is_learner = known.is_learner;
            let member = record::Member { is_learner, ..member };
            let is_news = *known != member;
            let command = Command::PutMember(record::PutMember { member: Some(member) });
            return Ok(Some(command).filter(|_| is_news));
        }
        let is_it = |known: &&record::Member| {
            known.name == member.name || known.peer_urls.iter().any(|url| member.peer_urls.contains(url))
        };
        let (kind, member) = match members.values().find(is_it) {
            Some(lost) => (Kind::RemoveLost, by_id(lost.id)),
            None if members.len() >= MEMBERS_MAX => {
                let reason = format!("the limit of {MEMBERS_MAX} members is reached");
                return Err(Error::MembersStay { reason });
            }
            None => (Kind::AddLearner, member),
        };
        Ok(Some(change(kind, member)))
    }

    /// Asked again for one that is none any more, the group answers once that is certain.
    pub(super) fn on_remove_member(&mut self, member: MemberId, token: T, effects: &mut Effects<T>) {
        self.propose(change(Kind::Remove, by_id(member.0)), Some(token), effects);
    }

    /// What was proposed under this number, if anything, was applied before, and is certain now.
    pub(super) fn on_confirmed(&mut self, proposal: Option<ProposalId>, effects: &mut Effects<T>) {
        let asked = proposal.and_then(|id| self.waiting.remove(&id));
        effects.reply.extend(asked.map(|token| (token, Ok(Reply::Done))));
    }

    pub(super) fn on_transfer_leader(&mut self, to: MemberId, token: T, effects: &mut Effects<T>) {
        let outcome = match self.state.members.get(&to) {
            None => Err(Error::MemberNotFound { member: to }),
            Some(member) if member.is_learner => Err(Error::MembersStay {
                reason: "it is still a learner".to_owned(),
            }),
            Some(_) => {
                effects.transfer = Some(to).filter(|to| to.0 != self.member.id);
                Ok(Reply::Done)
            }
        };
        effects.reply.push((token, outcome));
    }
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
