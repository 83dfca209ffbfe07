//! Requests between PD members that find out who reaches whom, and that take a poll around a broken link.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use bytes::Bytes;
use futures::future::{join_all, select_ok};

use super::{Cluster, Collector, Member};
use crate::agent::{CLOCK_PATH, REPORT_PATH};
use crate::client::{self, TIMEOUT};
use crate::health::links::Pair;
use crate::{Client, Error};

/// Serves the broken links that start at this member.
pub const LINKS_PATH: &str = "/dashboard/node/links";
/// Tries a new connection to each other member now, and lists the names of those that do not respond.
pub const UNREACHABLE_MEMBERS_PATH: &str = "/dashboard/api/unreachable-members";
/// Below the caller's [`TIMEOUT`].
const INNER_TIMEOUT: Duration = Duration::from_secs(2);

impl Collector {
    /// Sends a request to the other members that responded in the last round, and returns the first success.
    pub(super) async fn ask_others(&self, cluster: &Cluster, path: &str) -> Option<Bytes> {
        let others = cluster
            .members
            .iter()
            .filter(|member| !member.is_me && cluster.is_direct(&member.address));
        let requests = Vec::from_iter(others.map(|member| Box::pin(self.client.get(&member.address, path, TIMEOUT))));
        if requests.is_empty() {
            return None;
        }
        select_ok(requests).await.ok().map(|(body, _)| body)
    }

    /// Fetches `path` through another member, if the last direct poll of `address` failed.
    pub(super) async fn maybe_relay(&self, cluster: &Cluster, address: &str, path: &str) -> Option<Bytes> {
        if cluster.is_direct(address) {
            return None;
        }
        self.ask_others(cluster, &format!("/dashboard/node/relay/{}{path}", hex::encode(address)))
            .await
    }

    /// Returns the broken links that start at the other members.
    pub(super) async fn links_of_others(&self, cluster: &Cluster) -> Vec<Pair> {
        let others = cluster.members.iter().filter(|member| !member.is_me);
        let found = join_all(others.map(|member| self.links_of(cluster, &member.address))).await;
        found.into_iter().flatten().flatten().collect()
    }

    async fn links_of(&self, cluster: &Cluster, address: &str) -> Option<Vec<Pair>> {
        let body = if cluster.is_direct(address) {
            self.client.get(address, LINKS_PATH, TIMEOUT).await.ok()
        } else {
            self.maybe_relay(cluster, address, LINKS_PATH).await
        };
        client::parse(&body?).ok()
    }

    /// Returns the addresses of the members that take Raft messages on a separate port, which does not respond.
    pub(super) async fn closed_peer_ports(&self, cluster: &Cluster) -> Vec<String> {
        let mut members = cluster.members.clone();
        members.retain(|member| member.peer_address != member.address);
        let closed = unreachable(&self.client, members).await;
        closed.into_iter().map(|member| member.address).collect()
    }
}

/// Relays only two paths, and only to nodes of the cluster.
pub async fn relay(State(collector): State<Arc<Collector>>, Path((node, path)): Path<(String, String)>) -> Result<Bytes, Error> {
    let cluster = collector.cluster()?;
    let address = cluster.addresses().find(|address| hex::encode(address) == node);
    let path = [REPORT_PATH, LINKS_PATH].into_iter().find(|known| known[1..] == path);
    let (address, path) = address
        .zip(path)
        .ok_or_else(|| Error::new(StatusCode::NOT_FOUND, "unknown node or path"))?;
    collector.client.get(address, path, INNER_TIMEOUT).await
}

pub async fn links(State(collector): State<Arc<Collector>>) -> Result<Json<Vec<Pair>>, Error> {
    Ok(Json(collector.cluster()?.links_from_me()))
}

/// Followers exchange no Raft messages until an election, so only a new connection shows whether they could.
pub async fn unreachable_members(State(collector): State<Arc<Collector>>) -> Json<Vec<String>> {
    let client = Client::new(collector.client.dialer().clone());
    let members = unreachable(&client, collector.members()).await;
    Json(members.into_iter().map(|member| member.name).collect())
}

/// Any response counts, because a separate peer port serves no pages.
async fn unreachable(client: &Client, mut members: Vec<Member>) -> Vec<Member> {
    members.retain(|member| !member.is_me);
    let outcomes = join_all(
        members
            .iter()
            .map(|member| client.get(&member.peer_address, CLOCK_PATH, INNER_TIMEOUT)),
    )
    .await;
    let failed = members
        .into_iter()
        .zip(outcomes)
        .filter(|(_, outcome)| matches!(outcome, Err(Error::Unreachable { .. })));
    failed.map(|(member, _)| member).collect()
}
