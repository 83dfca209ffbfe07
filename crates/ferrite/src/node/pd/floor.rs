//! Keeps a PD member from starting beside a release that is too old for a rolling upgrade.
//!
//! **Problem.** A member whose data is below [`ClusterLevel::OLDEST`] cannot tell from it what the operator is doing. If the whole
//! cluster was stopped, the member should start, and its leader then raises the level. If only this node was replaced, it must leave
//! its directory as it is, so that the old release can run on it again.
//!
//! **Rule.** The member asks before it writes. It fails if a member or a store of an old release responds. It starts once a majority
//! of the voters wait with it, or once it finds a member that has got past this point.
//!
//! **A node that is cut off or paused** looks stopped. If it is a member, the others ignore its messages. If it is a store, PD rejects
//! its heartbeats and withholds its address, and the other stores send it nothing.

use std::collections::BTreeSet;

use base::level::TooOld;
use base::{ClusterLevel, StoreId};
use dashboard::Client;
use dashboard::upgrade::Levels;
use futures::future::try_join_all;
use pd::{MemberId, State};
use pd_server::peers::bootstrap::{LOG_EVERY, PAUSE, hello};
use proto::ferrite_pd::{HelloAnswer, Member};
use proto::metapb::Store;
use tls::Dialer;
use tracing::info;

use crate::config::strip_scheme;

/// A member that responds, and is not too old.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Peer {
    /// It runs this release, and has not started yet.
    Waiting(MemberId),
    /// Its cluster has reached the floor, or is about to.
    Started,
    /// It runs the previous release, and has not reported its cluster's level.
    Unknown,
}

/// A member whose data is below the floor.
pub(super) struct Waiter<'a> {
    pub me: &'a Member,
    pub group: u64,
    /// The result of its whole log.
    pub state: &'a State,
    /// The address of the store in the same process.
    pub own_store: Option<&'a str>,
}

impl Waiter<'_> {
    /// Returns once the member may start. `urls` are further places where members may run, in case its state is outdated.
    pub async fn wait(&self, mut urls: Vec<String>, dialer: &Dialer) -> Result<(), TooOld> {
        let (client, me) = (Client::new(dialer.clone()), MemberId(self.me.id));
        let others = self.state.members.values().filter(|member| member.id != me.0);
        urls.extend(others.filter_map(|member| Some(dialer.url(strip_scheme(member.peer_urls.first()?)))));
        let urls = Vec::from_iter(BTreeSet::from_iter(urls));
        let voters = self.state.members.iter().filter(|(_, member)| !member.is_learner);
        let voters = Vec::from_iter(voters.map(|(id, _)| *id));
        for round in 0_u32.. {
            let responses = hello(&urls, self.me, dialer)
                .await
                .into_iter()
                .filter_map(|(_, response)| response);
            let of_group = Vec::from_iter(responses.filter(|response| response.group == self.group));
            let peers = check_members(&client, &of_group).await?;
            if peers.contains(&Peer::Started) {
                return Ok(());
            }
            let is_waiting = |id: &&MemberId| **id == me || peers.contains(&Peer::Waiting(**id));
            let waiting = voters.iter().filter(is_waiting).count();
            if 2 * waiting > voters.len() || voters.is_empty() {
                break;
            }
            if round.is_multiple_of(LOG_EVERY) {
                info!(
                    waiting,
                    voters = voters.len(),
                    "this data is of an older release; waiting until a majority of the PD members have started with this one"
                );
            }
            tokio::time::sleep(PAUSE).await;
        }
        let is_elsewhere = |store: &&Store| Some(&*store.address) != self.own_store;
        let is_confirmed = |store: &&Store| !self.state.unconfirmed_stores.contains(&StoreId(store.id));
        check_stores(&client, self.state.stores.values().filter(is_elsewhere).filter(is_confirmed)).await
    }
}

/// Fails if one of the members with which a new member would form a group is too old.
pub(super) async fn check_group(members: &[HelloAnswer], dialer: &Dialer) -> Result<(), TooOld> {
    check_members(&Client::new(dialer.clone()), members).await.map(drop)
}

/// Fails if one of `stores` runs an old release below the floor.
pub(in crate::node) async fn check_stores(client: &Client, stores: impl Iterator<Item = &Store>) -> Result<(), TooOld> {
    let check = async |store: &Store| match Levels::ask(client, &store.address).await {
        Ok(levels) if levels.supported >= ClusterLevel::NEWEST || levels.recorded >= ClusterLevel::OLDEST => Ok(()),
        // It is stopped, or is itself waiting for PD.
        Err(dashboard::Error::Unreachable { .. }) => Ok(()),
        // The first releases do not report their levels.
        Ok(_) | Err(dashboard::Error::Rejected { .. }) => Err(TooOld {
            subject: format!("the running store {} at {}", store.id, store.address),
        }),
    };
    let checks = Vec::from_iter(stores.filter(|store| pd::upgrade::has_cluster_level(store)).map(&check));
    try_join_all(checks).await.map(drop)
}

async fn check_members(client: &Client, responses: &[HelloAnswer]) -> Result<Vec<Peer>, TooOld> {
    try_join_all(responses.iter().map(|response| check_member(client, response))).await
}

async fn check_member(client: &Client, response: &HelloAnswer) -> Result<Peer, TooOld> {
    let (member, supported) = (
        response.me.clone().unwrap_or_default(),
        ClusterLevel::from(response.supported_level),
    );
    let address = member.client_urls.first().map_or("", |url| strip_scheme(url));
    let subject = format!("the running PD member {} at {address}", member.name);
    supported.check_floor(&subject)?;
    let has_started = response.group != 0 && response.cluster_id != 0;
    Ok(match (supported >= ClusterLevel::NEWEST, has_started) {
        (true, true) => Peer::Started,
        (true, false) => Peer::Waiting(MemberId(member.id)),
        (false, false) => Peer::Unknown,
        // The previous release can also run a cluster whose upgrade to that release is unfinished.
        (false, true) => match Levels::ask(client, address).await {
            Ok(levels) => levels.recorded.check_floor(&subject).map(|()| Peer::Started)?,
            Err(_) => Peer::Unknown,
        },
    })
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use proto::metapb::StoreLabel;

    use super::*;

    /// Starts a node that reports the `supported` and the `recorded` level, or that lacks the route. Returns its address.
    async fn node(levels: Option<(u32, u32)>) -> String {
        let mut routes = Router::new();
        if let Some((supported, recorded)) = levels {
            let (supported, recorded) = (supported.into(), recorded.into());
            routes = routes.route(
                "/dashboard/api/levels",
                get(async move || Json(Levels { supported, recorded })),
            );
        }
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(port, routes).into_future());
        address
    }

    #[tokio::test]
    async fn only_a_running_store_below_the_floor_is_too_old() {
        let client = Client::new(Dialer::plain());
        for (address, is_too_old) in [
            (node(None).await, true),
            (node(Some((5, 5))).await, true),
            (node(Some((6, 5))).await, true),
            (node(Some((6, 6))).await, false),
            (node(Some((7, 6))).await, false),
            ("127.0.0.1:0".to_owned(), false),
        ] {
            let api = StoreLabel {
                key: proto::API_LABEL.to_owned(),
                value: "v1".to_owned(),
            };
            let store = Store {
                id: 4,
                address: address.clone(),
                labels: vec![api],
                ..Store::default()
            };
            let subject = check_stores(&client, [&store].into_iter())
                .await
                .err()
                .map(|error| error.subject);
            assert_eq!(subject, is_too_old.then(|| format!("the running store 4 at {address}")));
        }
    }

    #[tokio::test]
    async fn a_member_is_judged_by_its_release_and_by_the_level_of_its_cluster() {
        let client = Client::new(Dialer::plain());
        for (supported, recorded, cluster_id, expected) in [
            (0, 0, 9, None),
            (5, 5, 9, None),
            (5, 0, 0, None),
            (6, 5, 9, None),
            (6, 3, 0, Some(Peer::Unknown)),
            (6, 6, 9, Some(Peer::Started)),
            (7, 5, 0, Some(Peer::Waiting(MemberId(2)))),
            (7, 5, 9, Some(Peer::Started)),
        ] {
            let me = Member {
                id: 2,
                client_urls: vec![format!("http://{}", node(Some((supported, recorded))).await)],
                ..Member::default()
            };
            let response = HelloAnswer {
                me: Some(me),
                group: 1,
                cluster_id,
                supported_level: supported,
                ..HelloAnswer::default()
            };
            assert_eq!(check_member(&client, &response).await.ok(), expected, "{response:?}");
        }
    }
}
