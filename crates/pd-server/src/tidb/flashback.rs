//! Makes `FLASHBACK CLUSTER` fail early while a store is too old for it.
//!
//! By the time TiDB calls a store, it is read-only and its job cannot be cancelled. Its first step is to read the scheduling
//! settings, which it does for nothing else. TiDB 7.5 cannot be recognized, and keeps retrying until the upgrade ends.

use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use pd::{ClusterRequest, Handle, Reply};

use super::unsupported::is_tidb;
use crate::service::ask;

const SCHEDULE_PATH: &str = "/pd/api/v1/config/schedule";

/// A follower cannot list the stores. It forwards the request, and the leader checks it.
pub(super) async fn reject_during_upgrade(State(handle): State<Handle>, request: Request, next: Next) -> Response {
    if request.method() == Method::GET
        && request.uri().path() == SCHEDULE_PATH
        && is_tidb(request.headers())
        && let Ok(Reply::Stores(views)) = ask(&handle, ClusterRequest::AllStores).await
        && let Err(reason) = pd::upgrade::check_flashback(views.iter().map(|view| &view.store))
    {
        return (StatusCode::BAD_REQUEST, reason).into_response();
    }
    next.run(request).await
}
