//! What TiDB requires of PD's HTTP API beyond the replicated state: data that a member collects itself, and the rejection of
//! flashback.

mod hot_history;
mod store_poller;

use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use pd::Handle;
use tls::Dialer;

pub(crate) use store_poller::StorePoller;

/// Extends a member's routes. Call it after [`crate::service::forward::layer`]: TiDB asks every member for its own hot region
/// history.
pub fn extend(routes: Router, handle: Handle, dialer: Dialer) -> Router {
    routes
        .route("/pd/api/v1/hotspot/regions/history", hot_history::start(handle))
        .layer(Extension(Arc::new(StorePoller::new(dialer))))
        .layer(from_fn(reject_flashback))
}

/// `FLASHBACK CLUSTER` must fail in its first step, in which it saves the scheduling configuration. By the time it calls a store,
/// TiDB is read-only and the job cannot be cancelled. This caller uses the route for nothing else.
async fn reject_flashback(request: Request, next: Next) -> Response {
    let caller = request.headers().get("x-caller-id");
    if request.uri().path() == "/pd/api/v1/config/schedule" && caller.is_some_and(|caller| caller == "tidb-info-syncer") {
        let reason = "Ferrite does not support FLASHBACK CLUSTER: read old rows with AS OF TIMESTAMP, or restore a backup";
        return (StatusCode::BAD_REQUEST, reason).into_response();
    }
    next.run(request).await
}
