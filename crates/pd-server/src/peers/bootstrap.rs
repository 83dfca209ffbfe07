//! How a member with an empty directory starts: alone, together with other new members, or by joining an existing group.
//!
//! A member without data must not simply assume its place in a member list. It may have had that place before, voted and
//! acknowledged entries, and then lost its disk. Each data directory therefore gets a random id. Initial members form a group
//! only after all of them are running, are new, and have exchanged their ids.
//!
//! A member that finds a group formed without its id joins as a new member. If it has the name of an unreachable member, it
//! replaces that member.
//!
//! A member whose process has a store with data joins only that store's cluster, and never forms a group: the new cluster would
//! reject the store. It reports that cluster in `Hello`, so that the other initial members form none either.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{ClusterId, ClusterLevel, MonoTime};
use net::addr::NamedAddr;
use pd::log::Stored;
use pd::{Handle, MemberId};
use proto::ferrite_pd::pd_peers_client::PdPeersClient;
use proto::ferrite_pd::{EnlistRequest, HelloAnswer, HelloRequest, Member, MembersRequest};
use tls::Dialer;
use tonic::Code;
use tonic::transport::Channel;
use tracing::{info, warn};

use super::transport::{connect, endpoint};
use crate::service::forward::FORWARD_HOST_HEADER;

/// The pause between polling rounds.
pub const PAUSE: Duration = Duration::from_millis(200);
/// The pause between checks of a registered member's record.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of one request. A membership change takes a few disk writes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of rounds between log lines about missing members.
pub const LOG_EVERY: u32 = 25;

/// How a new member finds its group.
#[derive(Clone, Debug)]
pub enum Bootstrap {
    Single,
    /// All initial members, including this one.
    InitialCluster(Vec<NamedAddr>),
    /// An existing group at these addresses.
    Join(Vec<String>),
}

impl Bootstrap {
    /// Returns the URLs at which other members may be running.
    pub fn urls(&self, dialer: &Dialer) -> Vec<String> {
        match self {
            Bootstrap::Single => Vec::new(),
            Bootstrap::InitialCluster(all) => all.iter().map(|one| dialer.url(&one.addr)).collect(),
            Bootstrap::Join(addrs) => addrs.iter().map(|addr| dialer.url(addr)).collect(),
        }
    }
}

/// Returns the initial log of `me`, whose directory is empty, and the responses that have determined it. Waits for the other members
/// indefinitely.
///
/// `cluster` is that of the store in the same data directory, if there is one. The result is then `None` if no listed member
/// belongs to that cluster.
pub async fn initial_log(
    mode: &Bootstrap,
    me: &Member,
    cluster: Option<ClusterId>,
    dialer: &Dialer,
) -> Option<(Stored, Vec<HelloAnswer>)> {
    if matches!(mode, Bootstrap::Single) && cluster.is_none() {
        return Some((Stored::founding(MemberId(me.id), vec![me.clone()]), Vec::new()));
    }
    for round in 0_u32.. {
        let responses = hello(&mode.urls(dialer), me, dialer).await;
        if let Some(stored) = decide(mode, me, cluster, &responses) {
            return Some((stored, responses.into_iter().filter_map(|(_, response)| response).collect()));
        }
        if cluster.is_some_and(|cluster| is_lost(cluster, &responses)) {
            return None;
        }
        if round.is_multiple_of(LOG_EVERY) {
            let missing: Vec<&String> = responses
                .iter()
                .filter(|(_, response)| response.is_none())
                .map(|(url, _)| url)
                .collect();
            let has_lost_data = |response: &HelloAnswer| response.group == 0 && response.cluster_id != 0;
            if cluster.is_some() || responses.iter().flat_map(|(_, response)| response).any(has_lost_data) {
                warn!(
                    ?missing,
                    "waiting for a PD member that has data; check that the volumes are mounted, or if all have lost it, run `ferrite ctl offline found-pd` on a store"
                );
            } else {
                info!(?missing, "waiting for the other PD members");
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    unreachable!("the loop never ends")
}

/// Returns the level of the cluster that `founders` are creating: the highest that all of them support. A founder that does not
/// respond may run the previous release, so the cluster then starts at that level.
pub async fn founding_level(founders: &[Member], me: &Member, dialer: &Dialer) -> ClusterLevel {
    let others = founders.iter().filter(|founder| founder.id != me.id);
    let urls: Vec<String> = others.filter_map(|founder| founder.peer_urls.first().cloned()).collect();
    let deadline = MonoTime::now() + REQUEST_TIMEOUT;
    loop {
        let responses = hello(&urls, me, dialer).await;
        if responses.iter().all(|(_, response)| response.is_some()) || MonoTime::now() >= deadline {
            let supported = |(_, response): (_, Option<HelloAnswer>)| response.unwrap_or_default().supported_level.into();
            let lowest = responses.into_iter().map(supported).fold(ClusterLevel::NEWEST, Ord::min);
            return lowest.max(ClusterLevel::OLDEST);
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns true if every member has responded, and none can be in a group of `cluster`.
fn is_lost(cluster: ClusterId, responses: &[(String, Option<HelloAnswer>)]) -> bool {
    let is_outside = |response: &HelloAnswer| response.group == 0 || ![0, cluster.0].contains(&response.cluster_id);
    responses
        .iter()
        .all(|(_, response)| response.as_ref().is_some_and(is_outside))
}

/// Sends `Hello` to all URLs except this member's own.
pub async fn hello(urls: &[String], me: &Member, dialer: &Dialer) -> Vec<(String, Option<HelloAnswer>)> {
    let requests = urls.iter().filter(|url| !me.peer_urls.contains(url)).map(|url| async move {
        let call = async {
            let mut client = connect(url, dialer).await.ok()?;
            let request = HelloRequest { from: Some(me.clone()) };
            Some(client.hello(request).await.ok()?.into_inner())
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, call).await.ok().flatten();
        (url.clone(), response)
    });
    futures::future::join_all(requests).await
}

/// Returns the initial log, if the responses determine it.
fn decide(
    mode: &Bootstrap,
    me: &Member,
    cluster: Option<ClusterId>,
    responses: &[(String, Option<HelloAnswer>)],
) -> Option<Stored> {
    let id = MemberId(me.id);
    // The group of a member that is moving may be about to be replaced.
    let settled = responses
        .iter()
        .filter_map(|(_, response)| response.as_ref())
        .filter(|response| response.moving.is_none());
    let may_join =
        |response: &&HelloAnswer| response.group != 0 && cluster.is_none_or(|cluster| cluster.0 == response.cluster_id);
    // A member that knows no cluster may be waiting for a group that recovery has replaced.
    if let Some(found) = settled
        .clone()
        .filter(may_join)
        .min_by_key(|response| response.cluster_id == 0)
    {
        let founders = found.founders.clone();
        return Some(if founders.iter().any(|founder| founder.id == me.id) {
            Stored::founding(id, founders)
        } else {
            Stored::joining(id, found.group, founders)
        });
    }
    let Bootstrap::InitialCluster(all) = mode else { return None };
    if cluster.is_some() || settled.clone().any(|response| response.cluster_id != 0) {
        return None;
    }
    let mut founders: Vec<Member> = settled
        .filter_map(|response| response.me.clone())
        .chain([me.clone()])
        .collect();
    founders.sort_by_key(|founder| founder.id);
    founders.dedup_by_key(|founder| founder.id);
    let names = |name: &str| founders.iter().filter(|founder| founder.name == name).count();
    let complete = founders.len() == all.len() && all.iter().all(|one| names(&one.name) == 1);
    complete.then(|| Stored::founding(id, founders))
}

/// Registers `me` with the leader, and again whenever its record has another name or address. Runs until the member is removed.
///
/// This member's own state may be outdated. After a run at a wrong address, it still has the right one, because the leader sent
/// the change to the wrong one. So a member that hears from no leader compares the leader's record instead.
pub async fn register(handle: Handle, group: u64, me: Member, seeds: Vec<String>, dialer: Dialer) {
    let mut last_reason = String::new();
    // The audit log limits repeats per connection, so retries must not reconnect.
    let mut clients = BTreeMap::new();
    let mut was_registered = false;
    loop {
        let status = handle.status();
        let known = status.member(MemberId(me.id));
        let is_current =
            |known: &Member| (&known.name, &known.client_urls, &known.peer_urls) == (&me.name, &me.client_urls, &me.peer_urls);
        if status.removed {
            return;
        }
        let seems_current = known.is_some_and(is_current);
        if seems_current || was_registered {
            was_registered = true;
            tokio::time::sleep(RECONCILE_INTERVAL).await;
            if seems_current && handle.status().leader.is_some() {
                continue;
            }
        }
        let members = status.members.iter().flat_map(|member| member.peer_urls.iter());
        let mut urls: Vec<&String> = members.chain(&seeds).filter(|url| !me.peer_urls.contains(url)).collect();
        urls.sort();
        urls.dedup();
        for url in urls {
            let Ok(endpoint) = endpoint(url, &dialer) else { continue };
            let client = clients.entry(url.clone());
            let client = client.or_insert_with(|| PdPeersClient::new(dialer.connect_lazy(endpoint)));
            // A member that is no longer listed was removed, and must not join again.
            if was_registered
                && record_at(client, url, status.cluster, me.id)
                    .await
                    .is_none_or(|record| is_current(&record))
            {
                continue;
            }
            if let Some(reason) = register_at(client, url, group, &me).await
                && reason != last_reason
            {
                warn!(url, reason, "failed to join the PD cluster; retrying");
                last_reason = reason;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the record of the member `id`, from the leader of the member at `url` if that has one.
async fn record_at(client: &mut PdPeersClient<Channel>, url: &str, cluster: ClusterId, id: u64) -> Option<Member> {
    let mut request = tonic::Request::new(MembersRequest { cluster_id: cluster.0 });
    request.metadata_mut().insert(FORWARD_HOST_HEADER, url.parse().ok()?);
    let listed = tokio::time::timeout(REQUEST_TIMEOUT, client.list_members(request))
        .await
        .ok()?
        .ok()?;
    listed.into_inner().members.into_iter().find(|member| member.id == id)
}

/// Sends one registration, and returns the reason if the leader rejects it. Any member forwards the request, because a joining
/// member may know only a follower.
async fn register_at(client: &mut PdPeersClient<Channel>, url: &str, group: u64, me: &Member) -> Option<String> {
    let mut request = tonic::Request::new(EnlistRequest {
        group,
        member: Some(me.clone()),
        supported_level: ClusterLevel::NEWEST.into(),
    });
    request.metadata_mut().insert(FORWARD_HOST_HEADER, url.parse().ok()?);
    match tokio::time::timeout(REQUEST_TIMEOUT, client.enlist(request)).await {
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

    fn founders() -> Bootstrap {
        let one = |n: u64| NamedAddr {
            name: format!("pd-{n}"),
            addr: format!("127.0.0.1:{n}"),
        };
        Bootstrap::InitialCluster((1..=3).map(one).collect())
    }

    fn response(member: Member, group: u64, founders: &[u64]) -> (String, Option<HelloAnswer>) {
        let response = HelloAnswer {
            me: Some(member),
            group,
            founders: founders.iter().map(|&id| super::tests::member(id)).collect(),
            ..HelloAnswer::default()
        };
        (String::new(), Some(response))
    }

    fn no_response() -> (String, Option<HelloAnswer>) {
        (String::new(), None)
    }

    #[test]
    fn initial_members_start_once_all_respond() {
        let me = member(1);
        assert_eq!(
            decide(&founders(), &me, None, &[response(member(2), 0, &[]), no_response()]),
            None
        );
        let all = [response(member(3), 0, &[]), response(member(2), 0, &[])];
        let log = decide(&founders(), &me, None, &all).expect("all are new");
        assert_eq!(log.snapshot.conf_state.voters, [1, 2, 3]);
        let other = decide(
            &founders(),
            &member(3),
            None,
            &[response(me, 0, &[]), response(member(2), 0, &[])],
        );
        assert_eq!(other.map(|other| other.identity.group), Some(log.identity.group));
        let twice = [response(member(12), 0, &[]), response(member(2), 0, &[])];
        assert_eq!(
            decide(&founders(), &member(1), None, &twice),
            None,
            "one name is duplicated and another is missing"
        );
    }

    fn of_cluster(cluster_id: u64, group: u64) -> (String, Option<HelloAnswer>) {
        let (url, response) = response(member(2), group, &[]);
        (url, response.map(|response| HelloAnswer { cluster_id, ..response }))
    }

    #[test]
    fn no_group_is_formed_while_a_store_has_data() {
        let (me, ours, new) = (member(1), ClusterId(9), response(member(3), 0, &[]));
        let group = |cluster, responses: &[_]| decide(&founders(), &me, cluster, responses).map(|log| log.identity.group);
        assert_eq!(group(Some(ours), &[of_cluster(0, 0), new.clone()]), None);
        assert_eq!(group(None, &[of_cluster(9, 0), new.clone()]), None);
        assert_eq!(group(Some(ours), &[of_cluster(8, 6), of_cluster(9, 7)]), Some(7));
        assert_eq!(group(None, &[of_cluster(0, 6), of_cluster(9, 7)]), Some(7));
        assert!(is_lost(ours, &[new.clone(), of_cluster(9, 0), of_cluster(8, 6)]));
        assert!(!is_lost(ours, &[new.clone(), no_response()]) && !is_lost(ours, &[new, of_cluster(0, 7)]));
    }

    #[test]
    fn a_late_initial_member_starts_with_the_same_group() {
        let log = decide(
            &founders(),
            &member(1),
            None,
            &[no_response(), response(member(2), 7, &[1, 2, 3])],
        );
        assert_eq!(log.map(|log| log.snapshot.conf_state.voters), Some(vec![1, 2, 3]));
    }

    #[test]
    fn a_member_that_lost_its_data_joins_as_a_new_member() {
        let joining = decide(
            &founders(),
            &member(11),
            None,
            &[no_response(), response(member(2), 7, &[1, 2, 3])],
        );
        let joining = joining.expect("there is a group");
        assert_eq!((joining.identity.group, joining.identity.member), (7, MemberId(11)));
        assert_eq!(joining.snapshot.conf_state.voters, Vec::<u64>::new());
        let group = Bootstrap::Join(vec!["127.0.0.1:2".into()]);
        assert_eq!(
            decide(&group, &member(4), None, &[response(member(2), 0, &[])]),
            None,
            "no group yet"
        );
    }
}
