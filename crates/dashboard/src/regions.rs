//! Region lookups. The PD leader lists regions, and each store reports the Raft state of its replica.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, RawQuery, State};
use axum::http::StatusCode;
use base::{RegionId, codec};
use futures::future::join_all;
use pd::{ClusterRequest, KeyRange, Lookup, RegionInfo, Reply};
use pd_server::service::ask;
use proto::metapb::{Peer, PeerRole};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::client::{self, TIMEOUT};
use crate::{Collector, Error, keys};

pub const LEADER_PATH: &str = "/pd/api/dashboard/regions";
const PAGE: usize = 25;

/// One region by `id`, or a page that starts at the region of a key or at the region `from`.
#[derive(Deserialize)]
pub struct Selection {
    id: Option<u64>,
    from: Option<u64>,
    #[serde(default)]
    hex: String,
    /// The key is transactional, or belongs to API V2.
    #[serde(default)]
    encode: bool,
}

#[derive(Serialize, Deserialize)]
pub struct Page {
    regions: Vec<Region>,
    /// The first region of the next page.
    next: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Region {
    id: u64,
    start_key: String,
    end_key: String,
    version: u64,
    conf_version: u64,
    bytes: u64,
    key_count: u64,
    replicas: Vec<Replica>,
}

#[derive(Serialize, Deserialize)]
struct Replica {
    id: u64,
    store: u64,
    role: String,
    state: String,
    /// Only for a lookup by id: the store's own view, or why it is missing.
    raft: Option<Value>,
    error: Option<String>,
}

/// Served by any member.
pub async fn list(
    State(collector): State<Arc<Collector>>,
    Query(selection): Query<Selection>,
    RawQuery(query): RawQuery,
) -> Result<Json<Page>, Error> {
    let cluster = collector.cluster()?;
    let path = format!("{LEADER_PATH}?{}", query.unwrap_or_default());
    let mut page: Page = client::parse(&collector.ask_leader(&path).await?)?;
    let mut lookups = Vec::new();
    for replica in page.regions.iter_mut().flat_map(|region| &mut region.replicas) {
        let Some(store) = cluster.topology.stores.iter().find(|store| store.id == replica.store) else {
            continue;
        };
        if !cluster.is_up(store) {
            replica.state = "down".to_owned();
        }
        lookups.extend(selection.id.map(|id| add_raft_state(&collector, &store.address, id, replica)));
    }
    join_all(lookups).await;
    Ok(Json(page))
}

async fn add_raft_state(collector: &Collector, address: &str, region: u64, replica: &mut Replica) {
    let path = format!("/dashboard/node/replica/{}/{region}", replica.store);
    match collector.client.json(address, &path, TIMEOUT).await {
        Ok(raft) => replica.raft = Some(raft),
        Err(error) => replica.error = Some(error.to_string()),
    }
}

pub async fn list_on_leader(
    State(collector): State<Arc<Collector>>,
    Query(selection): Query<Selection>,
) -> Result<Json<Page>, Error> {
    let invalid = |message: String| Error::new(StatusCode::BAD_REQUEST, message);
    let key = hex::decode(&selection.hex).map_err(|error| invalid(format!("hex: {error}")))?;
    let mut start = if selection.encode { codec::encode_bytes(&key) } else { key }.into();
    if let Some(id) = selection.id.or(selection.from) {
        let found = match ask(&collector.pd, ClusterRequest::Regions(vec![Lookup::Id(RegionId(id))])).await? {
            Reply::Regions(mut found) => found.pop().flatten(),
            other => unreachable!("unexpected reply type: {other:?}"),
        };
        let info = found.ok_or_else(|| invalid(format!("region {id} does not exist; it may have been merged")))?;
        if selection.id.is_some() {
            return Ok(Json(Page {
                regions: vec![region(&info)],
                next: None,
            }));
        }
        start = info.region.start_key.clone();
    }
    let scan = ClusterRequest::Scan {
        ranges: vec![KeyRange {
            start,
            ..KeyRange::default()
        }],
        limit: Some(PAGE + 1),
        no_gaps: false,
    };
    match ask(&collector.pd, scan).await? {
        Reply::Scanned(found) => Ok(Json(Page {
            regions: found.iter().take(PAGE).map(|info| region(info)).collect(),
            next: found.get(PAGE).map(|info| info.region.id),
        })),
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}

fn region(info: &RegionInfo) -> Region {
    let epoch = info.region.region_epoch.unwrap_or_default();
    Region {
        id: info.region.id,
        start_key: keys::region_key(&info.region.start_key),
        end_key: keys::region_key(&info.region.end_key),
        version: epoch.version,
        conf_version: epoch.conf_ver,
        bytes: info.approximate_bytes,
        key_count: info.approximate_keys,
        replicas: info.region.peers.iter().map(|peer| replica(info, peer)).collect(),
    }
}

fn replica(info: &RegionInfo, peer: &Peer) -> Replica {
    let role = match peer.role() {
        _ if peer.id == info.leader.id => "leader",
        PeerRole::Learner => "learner",
        _ => "follower",
    };
    let state = if info.down_peers.iter().any(|down| down.peer.id == peer.id) {
        "down"
    } else if info.pending_peers.iter().any(|pending| pending.id == peer.id) {
        "lagging"
    } else {
        "up"
    };
    Replica {
        id: peer.id,
        store: peer.store_id,
        role: role.to_owned(),
        state: state.to_owned(),
        raft: None,
        error: None,
    }
}
