//! Asks the nodes for their cluster levels, and serves the request that raises the level.
//!
//! `ferrite ctl upgrade` runs the [`Survey`] itself, so it also works while the PD leader runs the previous release. The leader
//! repeats it before it raises the level. PD's state machine handles the nodes that change after that.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use base::ClusterLevel;
use futures::future::join_all;
use net::addr::strip_scheme;
use pd::{ClusterRequest, MemberId, Reply, Request};
use pd_server::service::ask;
use proto::metapb::Store;
use serde::{Deserialize, Serialize};

use crate::client::TIMEOUT;
use crate::{Client, Collector, Error};

const LEVELS_PATH: &str = "/dashboard/api/levels";
/// A `POST` to this path and `/LEVEL` raises the level. The status 409 means that nothing was changed.
pub(crate) const RAISE_PATH: &str = "/pd/api/v1/admin/cluster-level";

/// The levels of one node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Levels {
    /// The highest level that its binary supports.
    pub supported: ClusterLevel,
    /// The level that is durable in its directory.
    pub recorded: ClusterLevel,
}

/// A store or a PD member.
#[derive(Debug)]
pub struct Node {
    /// Such as `store 1`.
    pub name: String,
    pub address: String,
    pub levels: Result<Levels, Error>,
}

/// All PD members, and all stores that have not been removed.
#[derive(Debug)]
pub struct Survey {
    pub nodes: Vec<Node>,
    /// The highest level that a PD member has recorded.
    pub level: ClusterLevel,
}

impl Levels {
    /// Asks the store or PD member at `address`.
    pub async fn ask(client: &Client, address: &str) -> Result<Levels, Error> {
        client.json(address, LEVELS_PATH, TIMEOUT).await
    }
}

impl Survey {
    /// `members` has the name and the client URLs of each PD member.
    pub async fn run(client: &Client, members: Vec<(String, Vec<String>)>, stores: &[Store]) -> Survey {
        let address = |urls: Vec<String>| urls.first().map_or("", |url| strip_scheme(url)).to_owned();
        let mut named: Vec<_> = members
            .into_iter()
            .map(|(name, urls)| (format!("PD member {name}"), address(urls)))
            .collect();
        let member_count = named.len();
        let stores = stores.iter().filter(|store| pd::upgrade::has_cluster_level(store));
        named.extend(stores.map(|store| (format!("store {}", store.id), store.address.clone())));
        let nodes = join_all(named.into_iter().map(|(name, address)| Node::probe(client, name, address))).await;
        let recorded = nodes[..member_count]
            .iter()
            .flat_map(|node| &node.levels)
            .map(|levels| levels.recorded);
        let level = recorded.max().unwrap_or_default();
        Survey { nodes, level }
    }

    /// Fails with a description of every node that does not respond, or does not support `level`.
    pub fn check_supported(&self, level: ClusterLevel) -> Result<(), String> {
        self.check(|levels| levels.supported >= level, "runs an older release")
    }

    /// Fails with a description of every node that does not respond, or has not recorded `level`.
    pub fn check_recorded(&self, level: ClusterLevel) -> Result<(), String> {
        self.check_supported(level)?;
        self.check(|levels| levels.recorded >= level, "has not recorded the level yet")
    }

    fn check(&self, is_ready: impl Fn(&Levels) -> bool, otherwise: &str) -> Result<(), String> {
        let obstacle = |Node { name, address, levels }: &Node| match levels {
            Ok(levels) if is_ready(levels) => None,
            Ok(_) => Some(format!("{name} ({address}) {otherwise}")),
            Err(error) => Some(format!("{name} is unavailable ({error})")),
        };
        let obstacles: Vec<String> = self.nodes.iter().filter_map(obstacle).collect();
        if obstacles.is_empty() {
            Ok(())
        } else {
            Err(obstacles.join("; "))
        }
    }
}

impl Node {
    async fn probe(client: &Client, name: String, address: String) -> Node {
        let levels = match address.as_str() {
            "" => Err(Error::unavailable("it has not started with this release at a known address")),
            address => Levels::ask(client, address).await,
        };
        Node { name, address, levels }
    }
}

/// The route for a store's or PD member's port. `recorded` returns the level that is durable in its directory.
pub fn node_routes(recorded: impl Fn() -> ClusterLevel + Clone + Send + Sync + 'static) -> Router {
    let levels = move || {
        let (supported, recorded) = (ClusterLevel::NEWEST, recorded());
        std::future::ready(Json(Levels { supported, recorded }))
    };
    Router::new().route(LEVELS_PATH, get(levels))
}

/// The routes for PD's port.
pub(crate) fn pd_routes(collector: &Arc<Collector>) -> Router {
    let pd = collector.pd.clone();
    Router::new()
        .route(&format!("{RAISE_PATH}/{{level}}"), post(raise))
        .with_state(collector.clone())
        .merge(node_routes(move || pd.status().cluster_level))
}

async fn raise(State(collector): State<Arc<Collector>>, Path(level): Path<ClusterLevel>) -> Result<Json<&'static str>, Error> {
    let unchanged = |reason: String| Error::new(StatusCode::CONFLICT, reason);
    let stores: Vec<Store> = match ask(&collector.pd, ClusterRequest::AllStores).await {
        Ok(Reply::Stores(views)) => views.into_iter().map(|view| view.store).collect(),
        Ok(other) => unreachable!("unexpected reply type: {other:?}"),
        Err(pd::Error::NotBootstrapped) => Vec::new(),
        Err(error) => return Err(unchanged(error.to_string())),
    };
    let status = collector.pd.status();
    if status.cluster_level < level {
        let named = status
            .members
            .iter()
            .map(|member| (member.name.clone(), member.client_urls.clone()));
        let survey = Survey::run(&collector.client, named.collect(), &stores).await;
        survey.check_supported(level).map_err(unchanged)?;
    }
    let members = status.members.iter().map(|member| MemberId(member.id)).collect();
    match ask(&collector.pd, Request::RaiseClusterLevel { level, members }).await {
        Ok(_) => Ok(Json("The cluster has this level.")),
        Err(error @ (pd::Error::Invalid { .. } | pd::Error::Busy)) => Err(unchanged(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use net::access::{Role, route_role};

    use super::*;

    #[test]
    fn clients_read_the_levels_and_only_admins_raise_them() {
        assert_eq!(route_role("GET", LEVELS_PATH), Some(Role::Client));
        assert_eq!(route_role("POST", &format!("{RAISE_PATH}/4")), Some(Role::Admin));
    }
}
