//! Decides how a member continues when it starts at a new address.
//!
//! Either this member alone has moved, or the whole cluster has. In the second case the data may be a copy of a cluster that is
//! still running, so no Raft message may go to an old address. The members find each other through `pd.initial-cluster` instead,
//! and compare their logs. The most recent log contains every committed entry. Its member starts a new group
//! ([`pd::raft::recovery::moved`]), and the others join that group as new members. Nothing is written until all members have
//! responded.

use pd::State;
use proto::ferrite_pd::{HelloAnswer, LogEnd, Member};
use tls::Dialer;
use tracing::info;

use super::bootstrap::{LOG_EVERY, PAUSE, hello};

/// What a member with a new address does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// The old group is running. This member stays in it and announces its new address.
    Stay,
    /// This member starts the new group from its log.
    Found,
    /// Another member has started the new group. This member sets its log aside and joins.
    Rejoin,
}

/// A member that has started at a new address.
pub struct Mover<'a> {
    /// With the new addresses.
    pub me: &'a Member,
    pub group: u64,
    pub log_end: LogEnd,
    /// The result of its whole log.
    pub state: &'a State,
}

impl Mover<'_> {
    /// Polls the members at `urls` until their responses determine a plan.
    pub async fn negotiate(&self, urls: &[String], dialer: &Dialer) -> Plan {
        let mut round = 0_u32;
        loop {
            round += 1;
            match self.decide(&hello(urls, self.me, dialer).await) {
                Ok(plan) => return plan,
                Err(missing) if round % LOG_EVERY == 1 => info!(
                    ?missing,
                    "waiting for all PD members to start at the addresses in pd.initial-cluster; to move only this member, unset it"
                ),
                Err(_) => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Returns true if the member that this data was copied from responds at one of `urls`.
    pub async fn is_copy_of_running(&self, urls: &[String], dialer: &Dialer) -> bool {
        let mut answers = hello(urls, self.me, dialer)
            .await
            .into_iter()
            .filter_map(|(_, answer)| answer);
        answers.any(|answer| answer.group == self.group && answer.me.is_some_and(|other| other.id == self.me.id))
    }

    /// The error lists the addresses and members to wait for.
    fn decide(&self, answers: &[(String, Option<HelloAnswer>)]) -> Result<Plan, Vec<String>> {
        let mut logs = vec![(self.log_end.term, self.log_end.index, self.me.id)];
        let mut missing = Vec::new();
        for (url, answer) in answers {
            let Some(HelloAnswer {
                me: Some(other),
                group,
                cluster_id,
                moving,
                ..
            }) = answer
            else {
                missing.push(url.clone());
                continue;
            };
            match (moving, *group == self.group) {
                (Some(end), true) => logs.push((end.term, end.index, other.id)),
                (None, true) => return Ok(Plan::Stay),
                // An additional member with an empty directory joins later.
                (None, false) if *group == 0 => {}
                (None, false) if *cluster_id != 0 && *cluster_id == self.state.cluster.0 => return Ok(Plan::Rejoin),
                _ => missing.push(url.clone()),
            }
        }
        let is_absent = |member: &&Member| !member.is_learner && logs.iter().all(|(.., id)| *id != member.id);
        missing.extend(
            self.state
                .members
                .values()
                .filter(is_absent)
                .map(|member| member.name.clone()),
        );
        if missing.is_empty() && logs[1..].iter().all(|other| *other < logs[0]) {
            Ok(Plan::Found)
        } else {
            Err(missing)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: u64 = 7;
    const CLUSTER: u64 = 9;

    fn member(id: u64) -> Member {
        Member { id, ..Member::default() }
    }

    fn running(id: u64, group: u64, cluster_id: u64) -> Option<HelloAnswer> {
        Some(HelloAnswer {
            me: Some(member(id)),
            group,
            cluster_id,
            ..HelloAnswer::default()
        })
    }

    fn moving(id: u64, term: u64, index: u64) -> Option<HelloAnswer> {
        Some(HelloAnswer {
            moving: Some(LogEnd { term, index }),
            ..running(id, GROUP, 0)?
        })
    }

    #[test]
    fn only_the_most_recent_log_of_all_voters_starts_the_new_group() {
        let state = State {
            cluster: base::ClusterId(CLUSTER),
            members: [1, 2, 3].map(|id| (pd::MemberId(id), member(id))).into(),
            ..State::default()
        };
        let mover = Mover {
            me: &member(2),
            group: GROUP,
            log_end: LogEnd { term: 5, index: 50 },
            state: &state,
        };
        for (answers, plan) in [
            ([moving(1, 5, 50), moving(3, 4, 99)], Some(Plan::Found)),
            ([moving(1, 5, 51), moving(3, 4, 99)], None),
            ([moving(1, 5, 49), moving(3, 5, 50)], None),
            ([moving(1, 5, 49), None], None),
            ([moving(1, 5, 49), running(4, 0, 0)], None),
            ([None, running(3, GROUP, CLUSTER)], Some(Plan::Stay)),
            ([None, running(3, GROUP + 1, CLUSTER)], Some(Plan::Rejoin)),
            ([None, running(3, GROUP + 1, CLUSTER + 1)], None),
            ([None, running(3, 0, CLUSTER)], None),
        ] {
            let answers = answers.map(|answer| (String::new(), answer));
            assert_eq!(mover.decide(&answers).ok(), plan, "{answers:?}");
        }
    }
}
