//! Endpoints that look up, list, check and rank regions.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base::{RegionId, codec};
use bytes::Bytes;
use futures::{StreamExt, stream};
use pd::schedule::hot::Rates;
use pd::{ClusterRequest, Fault, Handle, Lookup, RegionInfo, Reply};
use proto::metapb::{Peer, PeerRole, StoreState};
use serde_json::{Value, json};

use super::json::{CONTENT_TYPE, indented};
use super::scheduling::setting;
use super::{Json, Page, ask, bad_request, error_response, mismatch, number, of_hex, parameters, unescape};
use crate::walk::Walk;

/// The default and the maximum number of regions in a response, as in TiKV's PD.
const LIMIT: usize = 16;
const LIMIT_MAX: usize = 10_240;
/// A region up to this size counts as empty.
pub(super) const EMPTY_BYTES: u64 = 1 << 20;
/// The sizes at which stores split a region by default. PD does not know their configuration.
const OVERSIZED_BYTES: u64 = 144 << 20;
const OVERSIZED_KEYS: u64 = 1_440_000;

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/region/id/{id}", get(by_id))
        .route("/pd/api/v1/region/key/{key}", get(by_key))
        .route("/pd/api/v1/regions", get(all))
        .route("/pd/api/v1/regions/{order}", get(first_by))
        .route("/pd/api/v1/regions/check/{what}", get(check))
        .route("/pd/api/v1/regions/count", get(count))
        .route("/pd/api/v1/regions/key", get(of_range))
        .route("/pd/api/v1/regions/keyspace/id/{id}", get(of_keyspace))
        .route("/pd/api/v1/regions/replicated", get(replicated))
        .route("/pd/api/v1/regions/sibling/{id}", get(siblings))
        .route("/pd/api/v1/regions/store/{id}", get(of_store))
}

pub(super) fn region(info: &RegionInfo) -> Value {
    let epoch = info.region.region_epoch.unwrap_or_default();
    let down = |down: &pd::DownPeer| json!({ "peer": peer(&down.peer), "down_seconds": down.down_seconds });
    json!({
        "id": info.region.id,
        "start_key": hex::encode_upper(&info.region.start_key),
        "end_key": hex::encode_upper(&info.region.end_key),
        "epoch": { "conf_ver": epoch.conf_ver, "version": epoch.version },
        "peers": info.region.peers.iter().map(peer).collect::<Vec<_>>(),
        "leader": peer(&info.leader),
        "down_peers": info.down_peers.iter().map(down).collect::<Vec<_>>(),
        "pending_peers": info.pending_peers.iter().map(peer).collect::<Vec<_>>(),
        "written_bytes": info.flow.written_bytes,
        "written_keys": info.flow.written_keys,
        "read_bytes": info.flow.read_bytes,
        "read_keys": info.flow.read_keys,
        "approximate_size": info.approximate_bytes >> 20,
        "approximate_keys": info.approximate_keys,
    })
}

pub(super) fn peer(peer: &Peer) -> Value {
    let role = match peer.role() {
        PeerRole::Voter => "Voter",
        PeerRole::Learner => "Learner",
        PeerRole::IncomingVoter => "IncomingVoter",
        PeerRole::DemotingVoter => "DemotingVoter",
    };
    json!({ "id": peer.id, "store_id": peer.store_id, "role": peer.role, "role_name": role, "is_learner": peer.role() == PeerRole::Learner })
}

/// Streams up to `limit` regions for which `keep` returns true.
async fn list(mut walk: Walk, limit: usize, keep: impl Fn(&RegionInfo) -> bool + Send + 'static) -> Result<Response, Response> {
    // Fetch the first page before the response starts, so that an error can still set the status code.
    let first = walk.next().await.map_err(error_response)?;
    let parts = stream::try_unfold(Some((walk, first, 0)), move |left| {
        let part = left.map(|(walk, page, mut sent)| {
            let mut text = String::new();
            for info in page.iter().filter(|info| keep(info)).take(limit - sent) {
                let comma = if sent == 0 { "" } else { "," };
                text += &format!("{comma}\n    {}", indented(&region(info), 2));
                sent += 1;
            }
            (walk, text, sent)
        });
        async move {
            let Some((mut walk, text, sent)) = part else {
                return Ok(None);
            };
            let page = if sent < limit { walk.next().await? } else { Vec::new() };
            Ok::<_, pd::Error>(Some(if page.is_empty() {
                (format!("{text}\n  ],\n  \"count\": {sent}\n}}\n"), None)
            } else {
                (text, Some((walk, page, sent)))
            }))
        }
    });
    let head = stream::once(async { Ok("{\n  \"regions\": [".to_owned()) });
    Ok((CONTENT_TYPE, Body::from_stream(head.chain(parts))).into_response())
}

/// Formats a short list of regions.
fn regions_json(found: &[Arc<RegionInfo>]) -> Json<Value> {
    let regions: Vec<Value> = found.iter().map(|info| region(info)).collect();
    Json(json!({ "count": regions.len(), "regions": regions }))
}

/// Looks up regions, leaving out those that do not exist.
pub(super) async fn look_up(handle: &Handle, lookups: Vec<Lookup>) -> Result<Vec<Arc<RegionInfo>>, Response> {
    match ask(handle, ClusterRequest::Regions(lookups)).await? {
        Reply::Regions(found) => Ok(found.into_iter().flatten().collect()),
        other => mismatch(other),
    }
}

/// Returns `null` if there is no such region, as TiKV's PD does.
async fn one(handle: &Handle, lookup: Lookup) -> Page {
    let found = look_up(handle, vec![lookup]).await?;
    Ok(Json(found.first().map_or(Value::Null, |info| region(info))))
}

async fn by_id(State(handle): State<Handle>, Path(id): Path<u64>) -> Page {
    one(&handle, Lookup::Id(RegionId(id))).await
}

async fn by_key(State(handle): State<Handle>, uri: Uri) -> Page {
    let key = uri.path().rsplit('/').next().unwrap_or_default();
    one(&handle, Lookup::Key(in_format(&uri, unescape(key))?)).await
}

/// Decodes a key if the request has `format=hex`.
fn in_format(uri: &Uri, key: Bytes) -> Result<Bytes, Response> {
    match parameters(uri).get("format") {
        Some(format) if format.eq_ignore_ascii_case(b"hex") => of_hex(&key),
        _ => Ok(key),
    }
}

async fn count(State(handle): State<Handle>) -> Page {
    let count: u64 = super::stores::all_stores(&handle)
        .await?
        .iter()
        .map(|view| view.load.leaders)
        .sum();
    Ok(Json(json!({ "count": count, "regions": [] })))
}

async fn siblings(State(handle): State<Handle>, Path(id): Path<u64>) -> Page {
    let found = look_up(&handle, vec![Lookup::Id(RegionId(id))]).await?;
    let found = found
        .first()
        .ok_or_else(|| (StatusCode::NOT_FOUND, Json("region not found")).into_response())?;
    let next = (!found.region.end_key.is_empty()).then_some(Lookup::Key(found.region.end_key.clone()));
    let previous = Lookup::Previous(found.region.start_key.clone());
    Ok(regions_json(
        &look_up(&handle, std::iter::once(previous).chain(next).collect()).await?,
    ))
}

async fn all(State(handle): State<Handle>) -> Result<Response, Response> {
    list(Walk::new(handle, Bytes::new(), Bytes::new()), usize::MAX, |_| true).await
}

/// A negative limit is unlimited.
fn limit(uri: &Uri) -> Result<usize, Response> {
    let bounded = |limit| usize::try_from(limit).map_or(usize::MAX, |limit| limit.min(LIMIT_MAX));
    Ok(number(&parameters(uri), "limit")?.map_or(LIMIT, bounded))
}

/// Lists the regions that can hold raw or transactional keys of a keyspace.
async fn of_keyspace(State(handle): State<Handle>, Path(id): Path<u32>, uri: Uri) -> Result<Response, Response> {
    if id >= 1 << 24 {
        return Err(bad_request(&format!("keyspace {id}: expected a 24-bit ID")));
    }
    let boundary = |prefix: u32| Bytes::from(codec::encode_bytes(&prefix.to_be_bytes()));
    let prefixes = b"rx".map(|mode| u32::from(mode) << 24 | id);
    let [raw, txn] = prefixes.map(|prefix| (boundary(prefix), boundary(prefix + 1)));
    let walk = Walk::new(handle, raw.0, txn.1);
    let overlaps = move |info: &RegionInfo| {
        let (start, end) = (&info.region.start_key, &info.region.end_key);
        *start < raw.1 || end.is_empty() || *end > txn.0
    };
    list(walk, limit(&uri)?, overlaps).await
}

async fn of_range(State(handle): State<Handle>, uri: Uri) -> Result<Response, Response> {
    let mut parameters = parameters(&uri);
    let limit = limit(&uri)?;
    let mut key = |name: &str| parameters.remove(name).unwrap_or_default();
    let walk = Walk::new(handle, in_format(&uri, key("key"))?, in_format(&uri, key("end_key"))?);
    list(walk, limit, |_| true).await
}

async fn of_store(State(handle): State<Handle>, Path(store): Path<u64>, uri: Uri) -> Result<Response, Response> {
    let kind = parameters(&uri).remove("type").unwrap_or_default();
    let is_selected = move |info: &RegionInfo, peer: &Peer| match &kind[..] {
        b"leader" => peer.id == info.leader.id,
        b"learner" => peer.role() == PeerRole::Learner,
        b"pending" => info.pending_peers.iter().any(|pending| pending.id == peer.id),
        _ => true,
    };
    let keep = move |info: &RegionInfo| {
        let mut peers = info.region.peers.iter();
        peers.any(|peer| peer.store_id == store && is_selected(info, peer))
    };
    list(Walk::new(handle, Bytes::new(), Bytes::new()), usize::MAX, keep).await
}

/// Lists the regions that have the given problem.
async fn check(State(handle): State<Handle>, Path(what): Path<String>) -> Result<Response, Response> {
    let walk = Walk::new(handle.clone(), Bytes::new(), Bytes::new());
    match what.as_str() {
        "down-peer" => list(walk, usize::MAX, |info| !info.down_peers.is_empty()).await,
        "pending-peer" => list(walk, usize::MAX, |info| !info.pending_peers.is_empty()).await,
        "learner-peer" => {
            let learns = |info: &RegionInfo| info.region.peers.iter().any(|peer| peer.role() == PeerRole::Learner);
            list(walk, usize::MAX, learns).await
        }
        "empty-region" => {
            list(walk, usize::MAX, |info| {
                info.term > 0 && info.approximate_bytes <= EMPTY_BYTES
            })
            .await
        }
        "oversized-region" => {
            let is_large =
                |info: &RegionInfo| info.approximate_bytes >= OVERSIZED_BYTES || info.approximate_keys >= OVERSIZED_KEYS;
            list(walk, usize::MAX, is_large).await
        }
        "undersized-region" => {
            let mib = setting(&handle, "max-merge-region-size").await?;
            let keys = setting(&handle, "max-merge-region-keys").await?;
            let is_small = move |info: &RegionInfo| info.approximate_bytes >> 20 <= mib && info.approximate_keys <= keys;
            list(walk, usize::MAX, is_small).await
        }
        "offline-peer" => {
            let Reply::Stores(stores) = ask(&handle, ClusterRequest::AllStores).await? else {
                unreachable!("unexpected reply type")
            };
            let leaving = stores.iter().filter(|view| view.store.state() == StoreState::Offline);
            let leaving: Vec<u64> = leaving.map(|view| view.store.id).collect();
            let leaves = move |info: &RegionInfo| info.region.peers.iter().any(|peer| leaving.contains(&peer.store_id));
            list(walk, usize::MAX, leaves).await
        }
        "miss-peer" => with_fault(walk, |fault| matches!(fault, Fault::MissingPeer { .. })).await,
        "extra-peer" => with_fault(walk, |fault| matches!(fault, Fault::SurplusPeer { .. })).await,
        _ => Err(bad_request(
            "expected miss-peer, extra-peer, down-peer, pending-peer, learner-peer, offline-peer, empty-region, \
             oversized-region, undersized-region, hist-size or hist-keys",
        )),
    }
}

/// Lists the first regions whose rule violation is selected by `is_selected`.
async fn with_fault(mut walk: Walk, is_selected: fn(&Fault) -> bool) -> Result<Response, Response> {
    let mut found = Vec::new();
    while let Some(faults) = next_faults(&mut walk).await? {
        let faults = faults.into_iter().filter(|(_, fault)| is_selected(fault));
        found.extend(faults.map(|(region, _)| Lookup::Id(region)));
        if found.len() >= LIMIT_MAX {
            break;
        }
    }
    Ok(regions_json(&look_up(&walk.handle, found).await?).into_response())
}

/// Returns the rule violations of the next page, or `None` after the last page.
async fn next_faults(walk: &mut Walk) -> Result<Option<Vec<(RegionId, Fault)>>, Response> {
    let page = walk.next().await.map_err(error_response)?;
    let Some(first) = page.first() else { return Ok(None) };
    let request = ClusterRequest::CheckRules {
        start: first.region.start_key.clone(),
        limit: page.len(),
    };
    match ask(&walk.handle, request).await? {
        Reply::RulesChecked(report) => Ok(Some(report.faults)),
        other => mismatch(other),
    }
}

/// Reports whether the regions of a range satisfy their rules. TiDB polls this while tables move.
async fn replicated(State(handle): State<Handle>, uri: Uri) -> Page {
    let parameters = parameters(&uri);
    let key = |name: &str| of_hex(parameters.get(name).map_or(&[], |key| &key[..]));
    let mut walk = Walk::new(handle, key("startKey")?, key("endKey")?);
    while let Some(faults) = next_faults(&mut walk).await? {
        if faults.iter().any(|(_, fault)| !matches!(fault, Fault::Lags { .. })) {
            return Ok(Json("INPROGRESS".into()));
        }
    }
    Ok(Json("REPLICATED".into()))
}

/// Lists the top regions by the given metric.
async fn first_by(State(handle): State<Handle>, Path(order): Path<String>, uri: Uri) -> Page {
    let size: fn(&RegionInfo) -> u64 = match order.as_str() {
        "size" => |info| info.approximate_bytes,
        "keys" => |info| info.approximate_keys,
        "writeflow" => |info| info.flow.written_bytes,
        "readflow" => |info| info.flow.read_bytes,
        // Stores report neither requests nor CPU time per region, so these rank by the closest figures.
        "writequery" => |info| info.flow.written_keys,
        "readquery" => |info| info.flow.read_keys,
        "cpu" => |info| Rates::of(&info.flow).load(),
        "confver" => |info| info.region.region_epoch.unwrap_or_default().conf_ver,
        "version" => |info| info.region.region_epoch.unwrap_or_default().version,
        _ => return Err((StatusCode::NOT_FOUND, "no such endpoint\n").into_response()),
    };
    let limit = number(&parameters(&uri), "limit")?.map_or(LIMIT, |limit| limit.clamp(0, LIMIT_MAX as i64) as usize);
    let mut walk = Walk::new(handle, Bytes::new(), Bytes::new());
    let mut first: Vec<Arc<RegionInfo>> = Vec::new();
    loop {
        let page = walk.next().await.map_err(error_response)?;
        if page.is_empty() {
            return Ok(regions_json(&first));
        }
        first.extend(page);
        first.sort_by_key(|info| std::cmp::Reverse(size(info)));
        first.truncate(limit);
    }
}
