//! How a member with an empty directory starts: alone, together with other new members, or by joining an existing group.
//!
//! A member without data must not simply assume its place in a member list. It may have had that place before, voted and
//! acknowledged entries, and then lost its disk. Each data directory therefore gets a random id. Initial members form a group
//! only after all of them are running, are new, and have exchanged their ids.
//!
//! A member that finds a group formed without its id joins as a new member. If it has the name of an unreachable member, it
//! replaces that member.

use std::time::Duration;

use net::addr::NamedAddr;
use pd::log::Stored;
use pd::{Handle, MemberId};
use proto::ferrite_pd::{EnlistRequest, HelloAnswer, HelloRequest, Member};
use tls::Dialer;
use tonic::Code;
use tracing::{info, warn};

use super::transport::connect;
use crate::service::forward::FORWARD_HOST_HEADER;

/// The pause between polling rounds.
pub(super) const PAUSE: Duration = Duration::from_millis(200);
/// The timeout of one request. A membership change takes a few disk writes.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// The number of rounds between log lines about missing members.
pub(super) const LOG_EVERY: u32 = 25;

/// The members that a new member starts with.
#[derive(Clone, Debug)]
pub enum With {
    Alone,
    /// All initial members, including this one.
    Founders(Vec<NamedAddr>),
    /// An existing group at these addresses.
    Group(Vec<String>),
}

impl With {
    /// Returns the URLs at which other members may be running.
    pub fn urls(&self, dialer: &Dialer) -> Vec<String> {
        match self {
            With::Alone => Vec::new(),
            With::Founders(all) => all.iter().map(|one| dialer.url(&one.addr)).collect(),
            With::Group(addrs) => addrs.iter().map(|addr| dialer.url(addr)).collect(),
        }
    }
}

/// Returns the initial log of `me`, whose directory is empty. Waits for the other members indefinitely.
pub async fn begin(with: &With, me: &Member, dialer: &Dialer) -> Stored {
    let id = MemberId(me.id);
    if let With::Alone = with {
        return Stored::founding(id, vec![me.clone()]);
    }
    for round in 0_u32.. {
        let answers = hello(&with.urls(dialer), me, dialer).await;
        if let Some(stored) = decide(with, me, &answers) {
            return stored;
        }
        if round.is_multiple_of(LOG_EVERY) {
            let missing: Vec<&String> = answers
                .iter()
                .filter(|(_, answer)| answer.is_none())
                .map(|(url, _)| url)
                .collect();
            info!(?missing, "waiting for the other PD members");
        }
        tokio::time::sleep(PAUSE).await;
    }
    unreachable!("the loop never ends")
}

/// Sends `Hello` to all URLs except this member's own.
pub(super) async fn hello(urls: &[String], me: &Member, dialer: &Dialer) -> Vec<(String, Option<HelloAnswer>)> {
    let asked = urls.iter().filter(|url| !me.peer_urls.contains(url)).map(|url| async move {
        let ask = async {
            let mut client = connect(url, dialer).await.ok()?;
            let request = HelloRequest { from: Some(me.clone()) };
            Some(client.hello(request).await.ok()?.into_inner())
        };
        let answer = tokio::time::timeout(ANSWER_MAX, ask).await.ok().flatten();
        (url.clone(), answer)
    });
    futures::future::join_all(asked).await
}

/// Returns the initial log, if the responses determine it.
fn decide(with: &With, me: &Member, answers: &[(String, Option<HelloAnswer>)]) -> Option<Stored> {
    let id = MemberId(me.id);
    // The group of a member that is moving may be about to be replaced.
    let settled = answers
        .iter()
        .filter_map(|(_, answer)| answer.as_ref())
        .filter(|answer| answer.moving.is_none());
    if let Some(found) = settled.clone().find(|answer| answer.group != 0) {
        let founders = found.founders.clone();
        return Some(if founders.iter().any(|founder| founder.id == me.id) {
            Stored::founding(id, founders)
        } else {
            Stored::joining(id, found.group, founders)
        });
    }
    let With::Founders(all) = with else { return None };
    let mut founders: Vec<Member> = settled.filter_map(|answer| answer.me.clone()).chain([me.clone()]).collect();
    founders.sort_by_key(|founder| founder.id);
    founders.dedup_by_key(|founder| founder.id);
    let names = |name: &str| founders.iter().filter(|founder| founder.name == name).count();
    let complete = founders.len() == all.len() && all.iter().all(|one| names(&one.name) == 1);
    complete.then(|| Stored::founding(id, founders))
}

/// Registers `me` with the leader, retrying until this member's state lists it with its current name and addresses.
pub async fn enlist(handle: Handle, group: u64, me: Member, seeds: Vec<String>, dialer: Dialer) {
    let mut last_reason = String::new();
    loop {
        let status = handle.status();
        let known = status.member(MemberId(me.id));
        let is_current =
            |known: &Member| (&known.name, &known.client_urls, &known.peer_urls) == (&me.name, &me.client_urls, &me.peer_urls);
        if status.removed || known.is_some_and(is_current) {
            return;
        }
        let members = status.members.iter().flat_map(|member| member.peer_urls.iter());
        let mut urls: Vec<&String> = members.chain(&seeds).filter(|url| !me.peer_urls.contains(url)).collect();
        urls.sort();
        urls.dedup();
        for url in urls {
            if let Some(reason) = enlist_at(url, group, &me, &dialer).await
                && reason != last_reason
            {
                warn!(url, reason, "failed to join the PD cluster; retrying");
                last_reason = reason;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sends one registration, and returns the reason if the leader rejects it. Any member forwards the request, because a joining
/// member may know only a follower.
async fn enlist_at(url: &str, group: u64, me: &Member, dialer: &Dialer) -> Option<String> {
    let mut client = connect(url, dialer).await.ok()?;
    let mut request = tonic::Request::new(EnlistRequest {
        group,
        member: Some(me.clone()),
    });
    request.metadata_mut().insert(FORWARD_HOST_HEADER, url.parse().ok()?);
    match tokio::time::timeout(ANSWER_MAX, client.enlist(request)).await {
        Ok(Err(status)) if status.code() != Code::Unavailable => Some(status.message().to_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64) -> Member {
        Member {
            id,
            name: format!("pd-{}", id % 10),
            peer_urls: vec![format!("http://127.0.0.1:{id}")],
            ..Member::default()
        }
    }

    fn founders() -> With {
        let one = |n: u64| NamedAddr {
            name: format!("pd-{n}"),
            addr: format!("127.0.0.1:{n}"),
        };
        With::Founders((1..=3).map(one).collect())
    }

    fn answer(member: Member, group: u64, founders: &[u64]) -> (String, Option<HelloAnswer>) {
        let answer = HelloAnswer {
            me: Some(member),
            group,
            founders: founders.iter().map(|&id| super::tests::member(id)).collect(),
            ..HelloAnswer::default()
        };
        (String::new(), Some(answer))
    }

    fn no_response() -> (String, Option<HelloAnswer>) {
        (String::new(), None)
    }

    #[test]
    fn initial_members_start_once_all_respond() {
        let me = member(1);
        assert_eq!(decide(&founders(), &me, &[answer(member(2), 0, &[]), no_response()]), None);
        let all = [answer(member(3), 0, &[]), answer(member(2), 0, &[])];
        let begun = decide(&founders(), &me, &all).expect("all are new");
        assert_eq!(begun.snapshot.conf_state.voters, [1, 2, 3]);
        let other = decide(&founders(), &member(3), &[answer(me, 0, &[]), answer(member(2), 0, &[])]);
        assert_eq!(other.map(|other| other.identity.group), Some(begun.identity.group));
        let twice = [answer(member(12), 0, &[]), answer(member(2), 0, &[])];
        assert_eq!(
            decide(&founders(), &member(1), &twice),
            None,
            "two of one name, none of another"
        );
    }

    #[test]
    fn a_late_initial_member_starts_with_the_same_group() {
        let begun = decide(&founders(), &member(1), &[no_response(), answer(member(2), 7, &[1, 2, 3])]);
        assert_eq!(begun.map(|begun| begun.snapshot.conf_state.voters), Some(vec![1, 2, 3]));
    }

    #[test]
    fn a_member_that_lost_its_data_joins_as_a_new_member() {
        let joining = decide(&founders(), &member(11), &[no_response(), answer(member(2), 7, &[1, 2, 3])]);
        let joining = joining.expect("there is a group");
        assert_eq!((joining.identity.group, joining.identity.member), (7, MemberId(11)));
        assert_eq!(joining.snapshot.conf_state.voters, Vec::<u64>::new());
        let group = With::Group(vec!["127.0.0.1:2".into()]);
        assert_eq!(decide(&group, &member(4), &[answer(member(2), 0, &[])]), None, "no group yet");
    }
}
