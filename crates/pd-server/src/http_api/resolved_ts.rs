//! `min-resolved-ts`: a timestamp at or below which no transaction can still commit. TiDB polls it every two seconds.
//!
//! Stores compute a region's resolved timestamp only when a stale read requires it, so that idle regions stay hibernated. The bound
//! that PD can prove for every region without waking any is the GC safe point: all locks below it are resolved, and stores reject
//! new ones. It is therefore reported for the cluster and for each store. Stale reads at later timestamps still succeed.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use pd::{ClusterRequest, Handle, Reply};
use serde_json::json;

use super::{Page, ask, bad_request, mismatch, parameters, refused};
use crate::service::gc_states;

/// `scope` is `cluster` or a list of store ids. A store that is unknown or removed gets `u64::MAX`, which clients ignore.
pub async fn min_resolved_ts(State(handle): State<Handle>, uri: Uri) -> Page {
    let resolved = gc_states(&handle).await.map_err(refused)?.lowest_gc_safe_point().0;
    let mut page = json!({ "is_real_time": true, "min_resolved_ts": resolved, "stores_min_resolved_ts": null });
    let Some(scope) = parameters(&uri).remove("scope").filter(|scope| !scope.is_empty()) else {
        return Ok(Json(page));
    };
    let stores = match ask(&handle, ClusterRequest::AllStores).await? {
        Reply::Stores(stores) => stores,
        other => mismatch(other),
    };
    let living = stores.iter().filter(|view| !pd::state::is_tombstone(&view.store));
    let mut by_store: BTreeMap<u64, u64> = living.map(|view| (view.store.id, resolved)).collect();
    if scope != "cluster" {
        let entry = |id: &str| id.parse().map(|id: u64| (id, by_store.get(&id).copied().unwrap_or(u64::MAX)));
        let listed: Result<_, _> = String::from_utf8_lossy(&scope).split(',').map(entry).collect();
        by_store = listed.map_err(|_| bad_request("scope must be `cluster` or a comma-separated list of store ids"))?;
    }
    page["stores_min_resolved_ts"] = json!(by_store);
    Ok(Json(page))
}
