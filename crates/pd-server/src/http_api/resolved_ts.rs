//! `min-resolved-ts`: a timestamp at or below which no transaction can still commit. TiDB polls it every two seconds.
//!
//! PD asks the stores only when it is asked itself. The GC safe point is the lower bound, because all locks below it are
//! resolved.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use pd::{ClusterRequest, Handle, Liveness, Reply};
use serde_json::json;

use super::{Json, Page, ask, bad_request, error_response, mismatch, parameters};
use crate::service::gc_states;
use crate::tidb::StorePoller;

/// `scope` is `cluster` or a list of store ids. A store that is unknown or removed gets `u64::MAX`, which clients ignore.
pub async fn min_resolved_ts(State(handle): State<Handle>, poller: Option<Extension<Arc<StorePoller>>>, uri: Uri) -> Page {
    let floor = gc_states(&handle).await.map_err(error_response)?.lowest_gc_safe_point().0;
    let mut stores = match ask(&handle, ClusterRequest::AllStores).await? {
        Reply::Stores(stores) => stores,
        other => mismatch(other),
    };
    stores.retain(|view| !pd::state::is_tombstone(&view.store));
    let polled = match poller {
        Some(poller) => poller.poll(stores.iter().map(|view| &view.store).collect()).await,
        None => BTreeMap::new(),
    };
    let of_store = |id| polled.get(&id).map_or(floor, |resolved| floor.max(*resolved));
    // A disconnected store stops counting once its regions have elected other leaders, whose stores cover them.
    let counted = stores
        .iter()
        .filter(|view| view.liveness == Liveness::Up || view.load.leaders > 0);
    let resolved = counted.map(|view| of_store(view.store.id)).min().unwrap_or(floor);
    let mut page = json!({ "is_real_time": true, "min_resolved_ts": resolved, "stores_min_resolved_ts": null });
    let Some(scope) = parameters(&uri).remove("scope").filter(|scope| !scope.is_empty()) else {
        return Ok(Json(page));
    };
    let mut by_store: BTreeMap<u64, u64> = stores.iter().map(|view| (view.store.id, of_store(view.store.id))).collect();
    if scope != "cluster" {
        let entry = |id: &str| id.parse().map(|id: u64| (id, by_store.get(&id).copied().unwrap_or(u64::MAX)));
        let listed: Result<_, _> = String::from_utf8_lossy(&scope).split(',').map(entry).collect();
        by_store = listed.map_err(|_| bad_request("scope must be `cluster` or a comma-separated list of store ids"))?;
    }
    page["stores_min_resolved_ts"] = json!(by_store);
    Ok(Json(page))
}
