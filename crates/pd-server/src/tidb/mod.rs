//! What TiDB requires of PD's HTTP API beyond the replicated state: data that a member collects itself, and the rejection of
//! unsupported statements.

mod flashback;
mod hot_history;
mod store_poller;
mod unsupported;

use std::sync::Arc;

use axum::middleware::from_fn_with_state;
use axum::{Extension, Router};
use pd::Handle;
use tls::Dialer;

pub(crate) use store_poller::StorePoller;

/// Extends a member's routes. Call it after [`crate::service::forward::layer`]: TiDB asks every member for its own hot region
/// history.
pub fn extend(routes: Router, handle: Handle, dialer: Dialer) -> Router {
    unsupported::extend(routes)
        .layer(from_fn_with_state(handle.clone(), flashback::reject_early))
        .route("/pd/api/v1/hotspot/regions/history", hot_history::start(handle))
        .layer(Extension(Arc::new(StorePoller::new(dialer))))
}
