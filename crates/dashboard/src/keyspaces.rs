//! The use, quotas and grants of each keyspace, as the PD leader knows them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::Extensions;
use base::size;
use net::tenants::Caller;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Access, DescribeResponse, Enforcement, Usage};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use serde::Serialize;
use serde_json::Value;

use crate::health::format_time;
use crate::{Collector, Error, client};

/// Followers forward the paths below `/pd/` to the leader.
pub const LEADER_PATH: &str = "/pd/api/dashboard/keyspaces";
pub const NAMES_LEADER_PATH: &str = "/pd/api/dashboard/keyspace-names";
/// The page shows this many of the largest keyspaces, and as many prefix grants.
const ROWS_MAX: usize = 500;
/// The status names this many removed keyspaces.
const REMOVED_MAX: usize = 5;

#[derive(Serialize)]
pub struct Keyspaces {
    are_grants_enforced: bool,
    /// Including those that are not listed.
    count: usize,
    keyspaces: Vec<Keyspace>,
    prefix_grants: Vec<PrefixGrant>,
}

#[derive(Serialize)]
struct Keyspace {
    id: u32,
    name: String,
    state: String,
    space_bytes: u64,
    space_quota: Option<u64>,
    /// Stores count the requests only of keyspaces that have a quota or a grant.
    requests: Option<f64>,
    rate_quota: Option<u64>,
    throttled: f64,
    grants: Vec<Holder>,
}

#[derive(Serialize)]
struct Holder {
    name: String,
    may_write: bool,
}

#[derive(Serialize)]
struct PrefixGrant {
    #[serde(flatten)]
    holder: Holder,
    is_etcd: bool,
    prefix_key: String,
}

pub async fn list(State(collector): State<Arc<Collector>>) -> Result<Json<Value>, Error> {
    Ok(Json(client::parse(&collector.ask_leader(LEADER_PATH).await?)?))
}

pub async fn list_on_leader(State(collector): State<Arc<Collector>>, extensions: Extensions) -> Result<Json<Keyspaces>, Error> {
    let described = pd_server::tenants::describe(&collector.pd).await;
    Ok(Json(summarize(DescribeResponse {
        requires_grants: Caller::from_extensions(&extensions).are_grants_enforced(),
        ..described.map_err(|error| Error::unavailable(error.to_string()))?
    })))
}

pub async fn names(State(collector): State<Arc<Collector>>) -> Result<Json<Value>, Error> {
    Ok(Json(client::parse(&collector.ask_leader(NAMES_LEADER_PATH).await?)?))
}

/// The IDs and names with which the page shows keys. Only API V2 has any.
pub async fn names_on_leader(State(collector): State<Arc<Collector>>) -> Result<Json<Vec<(u32, String)>>, Error> {
    let keyspaces = pd_server::tenants::describe(&collector.pd).await?.keyspaces;
    Ok(Json(
        keyspaces.into_iter().map(|keyspace| (keyspace.id, keyspace.name)).collect(),
    ))
}

/// Returns the names of the enabled keyspaces that reject writes because of their space quota. Fails on a follower.
pub async fn full(pd: &pd::Handle) -> Result<Vec<String>, pd::Error> {
    let full = pd_server::tenants::full(pd, ROWS_MAX).await?;
    Ok(full.into_iter().map(|keyspace| keyspace.name).collect())
}

/// Describes the largest keyspaces that are in their grace period. Fails on a follower.
pub async fn removed(pd: &pd::Handle) -> Result<Vec<String>, pd::Error> {
    let described = pd_server::tenants::removed(pd).await?;
    let mut removed = Vec::from_iter(described.keyspaces.iter().zip(&described.usage));
    removed.sort_by_key(|(_, usage)| Reverse(usage.space_bytes));
    let rest = removed.split_off(removed.len().min(REMOVED_MAX));
    let mut lines = Vec::from_iter(removed.into_iter().map(|(keyspace, usage)| {
        let (size, time) = (
            size::rounded(usage.space_bytes),
            format_time(keyspace.erase_seconds().unwrap_or_default()),
        );
        format!("{} holds {size} per replica, and is erased after {time}", keyspace.name)
    }));
    let bytes = size::rounded(rest.iter().map(|(_, usage)| usage.space_bytes).sum());
    lines.extend((!rest.is_empty()).then(|| format!("{} more hold {bytes} per replica", rest.len())));
    Ok(lines)
}

fn summarize(described: DescribeResponse) -> Keyspaces {
    let policy = described.policy.unwrap_or_default();
    let (mut holders, mut prefix_grants) = (BTreeMap::<u32, Vec<Holder>>::new(), Vec::new());
    for grant in &policy.grants {
        let holder = Holder {
            name: grant.name.clone(),
            may_write: grant.access() == Access::Write,
        };
        match &grant.scope {
            Some(Scope::Keyspace(id)) => holders.entry(*id).or_default().push(holder),
            Some(scope @ (Scope::Prefix(prefix) | Scope::EtcdPrefix(prefix))) => prefix_grants.push(PrefixGrant {
                holder,
                is_etcd: matches!(scope, Scope::EtcdPrefix(_)),
                prefix_key: prefix.escape_ascii().to_string(),
            }),
            None => {}
        }
    }
    let row = |(keyspace, usage): (KeyspaceMeta, Usage)| {
        let found = policy.keyspaces.binary_search_by_key(&keyspace.id, |limited| limited.id);
        let quota = found.ok().and_then(|at| policy.keyspaces[at].quota);
        let grants = holders.remove(&keyspace.id).unwrap_or_default();
        Keyspace {
            id: keyspace.id,
            state: keyspace.state_name(),
            name: keyspace.name,
            space_bytes: usage.space_bytes,
            space_quota: quota.map(|quota| quota.space_bytes).filter(|bytes| *bytes > 0),
            requests: (quota.is_some() || !grants.is_empty()).then_some(usage.requests_per_second),
            rate_quota: quota.map(|quota| quota.requests_per_second).filter(|rate| *rate > 0),
            throttled: usage.throttled_per_second,
            grants,
        }
    };
    // A deleted keyspace is listed until the stores have destroyed its data.
    let is_listed =
        |(keyspace, usage): &(KeyspaceMeta, Usage)| keyspace.state() != KeyspaceState::Tombstone || usage.space_bytes > 0;
    let mut keyspaces: Vec<Keyspace> = described
        .keyspaces
        .into_iter()
        .zip(described.usage)
        .filter(is_listed)
        .map(row)
        .collect();
    let count = keyspaces.len();
    keyspaces.sort_by_key(|keyspace| Reverse(keyspace.space_bytes));
    keyspaces.truncate(ROWS_MAX);
    prefix_grants.truncate(ROWS_MAX);
    Keyspaces {
        are_grants_enforced: described.requires_grants || policy.enforcement() == Enforcement::On,
        count,
        keyspaces,
        prefix_grants,
    }
}
