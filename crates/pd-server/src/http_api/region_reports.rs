//! Endpoints that summarize regions: sums, histograms, traffic per store and gaps.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::State;
use axum::http::{Extensions, Uri};
use axum::response::Response;
use axum::routing::get;
use bytes::Bytes;
use net::tenants::{Caller, Rights};
use pd::schedule::hot::Rates;
use pd::{Handle, RegionInfo};
use proto::ferrite_tenant::Access;
use serde_json::{Value, json};

use super::regions::EMPTY_BYTES;
use super::{Json, Page, error_response, number, parameters};
use crate::walk::Walk;

pub fn routes() -> Router<Handle> {
    Router::new()
        .route("/pd/api/v1/hotspot/stores", get(traffic))
        .route("/pd/api/v1/regions/check/hist-keys", get(keys_histogram))
        .route("/pd/api/v1/regions/check/hist-size", get(size_histogram))
        .route("/pd/api/v1/regions/range-holes", get(holes))
        .route("/pd/api/v1/stats/region", get(stats))
}

async fn for_all(handle: Handle, visit: impl FnMut(&RegionInfo)) -> Result<(), Response> {
    let walk = Walk::new(handle, Bytes::new(), Bytes::new());
    walk.for_each(visit).await.map_err(error_response)
}

/// Sums up the regions' latest rates. Every peer writes, and the leader reads.
async fn traffic(State(handle): State<Handle>) -> Page {
    let mut stores: BTreeMap<u64, Rates> = BTreeMap::new();
    for_all(handle, |info| {
        let rates = Rates::of(&info.flow);
        for peer in &info.region.peers {
            let sum = stores.entry(peer.store_id).or_default();
            sum.written_bytes = sum.written_bytes.saturating_add(rates.written_bytes);
            sum.written_keys = sum.written_keys.saturating_add(rates.written_keys);
        }
        let sum = stores.entry(info.leader.store_id).or_default();
        sum.read_bytes = sum.read_bytes.saturating_add(rates.read_bytes);
        sum.read_keys = sum.read_keys.saturating_add(rates.read_keys);
    })
    .await?;
    let by_store = |of: fn(&Rates) -> u64| -> Value { stores.iter().map(|(id, sum)| (id.to_string(), of(sum))).collect() };
    Ok(Json(json!({
        "bytes-write-rate": by_store(|sum| sum.written_bytes),
        "bytes-read-rate": by_store(|sum| sum.read_bytes),
        "keys-write-rate": by_store(|sum| sum.written_keys),
        "keys-read-rate": by_store(|sum| sum.read_keys),
    })))
}

async fn size_histogram(State(handle): State<Handle>, uri: Uri) -> Page {
    histogram(handle, &uri, 1, |info| info.approximate_bytes >> 20).await
}

async fn keys_histogram(State(handle): State<Handle>, uri: Uri) -> Page {
    histogram(handle, &uri, 1000, |info| info.approximate_keys).await
}

/// Counts the regions in buckets that are `bound` wide, but at least `width_min`.
async fn histogram(handle: Handle, uri: &Uri, width_min: i64, of: fn(&RegionInfo) -> u64) -> Page {
    let width = number(&parameters(uri), "bound")?.unwrap_or(0).max(width_min) as u64;
    let mut counts: BTreeMap<u64, u64> = BTreeMap::new();
    for_all(handle, |info| *counts.entry(of(info) / width * width).or_default() += 1).await?;
    let bucket = |(start, count): (u64, u64)| json!({ "start": start, "end": start.saturating_add(width - 1), "count": count });
    Ok(Json(counts.into_iter().map(bucket).collect()))
}

/// Lists the key ranges for which PD knows no region.
async fn holes(State(handle): State<Handle>) -> Page {
    let (mut holes, mut next) = (Vec::new(), Some(Bytes::new()));
    for_all(handle, |info| {
        let (start, end) = (&info.region.start_key, &info.region.end_key);
        holes.extend(
            next.take()
                .filter(|next| next < start)
                .map(|next| [hex::encode_upper(&next), hex::encode_upper(start)]),
        );
        next = Some(end.clone()).filter(|end| !end.is_empty());
    })
    .await?;
    holes.extend(next.map(|next| [hex::encode_upper(&next), String::new()]));
    Ok(Json(json!(holes)))
}

/// Sums up the regions of a range, in total and per store.
async fn stats(State(handle): State<Handle>, uri: Uri, extensions: Extensions) -> Page {
    #[derive(Default)]
    struct Sum {
        count: u64,
        mib: u64,
        keys: u64,
    }
    impl Sum {
        fn add(&mut self, info: &RegionInfo) {
            self.count += 1;
            self.mib += info.approximate_bytes >> 20;
            self.keys += info.approximate_keys;
        }
    }
    let mut parameters = parameters(&uri);
    let mut key = |name: &str| parameters.remove(name).unwrap_or_default();
    let (caller, start, end) = (Caller::from_extensions(&extensions), key("start_key"), key("end_key"));
    let is_granted = |rights: &Rights| {
        let keys = rights.region_keys(Access::Read);
        keys.contains(&start) && keys.covers(&start, &end)
    };
    crate::access::require(&caller, "GET /pd/api/v1/stats/region", "read all of this range", is_granted)?;
    let walk = Walk::new(handle, start, end);
    let (mut all, mut empty) = (Sum::default(), 0);
    let (mut peers, mut leaders): (BTreeMap<u64, Sum>, BTreeMap<u64, Sum>) = Default::default();
    let summed = walk.for_each(|info| {
        all.add(info);
        empty += u64::from(info.approximate_bytes <= EMPTY_BYTES);
        leaders.entry(info.leader.store_id).or_default().add(info);
        for peer in &info.region.peers {
            peers.entry(peer.store_id).or_default().add(info);
        }
    });
    summed.await.map_err(error_response)?;
    let by_store = |sums: &BTreeMap<u64, Sum>, of: fn(&Sum) -> u64| -> Value {
        sums.iter()
            .map(|(store, sum)| (store.to_string(), Value::from(of(sum))))
            .collect()
    };
    Ok(Json(json!({
        "count": all.count,
        "empty_count": empty,
        "storage_size": all.mib,
        "storage_keys": all.keys,
        "store_leader_count": by_store(&leaders, |sum| sum.count),
        "store_leader_size": by_store(&leaders, |sum| sum.mib),
        "store_leader_keys": by_store(&leaders, |sum| sum.keys),
        "store_peer_count": by_store(&peers, |sum| sum.count),
        "store_peer_size": by_store(&peers, |sum| sum.mib),
        "store_peer_keys": by_store(&peers, |sum| sum.keys),
    })))
}
