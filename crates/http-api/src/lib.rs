//! The HTTP API of an entry port, which `openapi.yaml` describes. Its operations take JSON in requests of their own, or MessagePack on
//! a multiplexed connection.
//!
//! The API is an ordinary client of its own port. Each caller gets a [`client::TxnClient`], whose connections are
//! [pipes](net::listen::Pipes) that carry the caller's certificate names. The listener, the relay and the stores therefore apply
//! roles, grants and quotas and write the audit log as for any other client, and this crate decides none of that.
//!
//! ```text
//! curl ─> route ─────┬─> document, request ─> operations ─> reads, writes, ... ─> sessions ─> pipe ─> entry ─> stores and PD
//! Go ───> multiplex ─┘
//! ```
//!
//! Invariants:
//!
//! - After any error but `undetermined`, a write never takes effect.
//! - A write that has started also finishes if its caller disconnects, so it leaves no locks behind.
//! - No request depends on an earlier one having reached the same node. A run that moves loses only its turn and its hold.
//! - No caller can take more than half of a `budget`.

mod body;
mod budget;
mod call;
mod document;
mod failure;
#[doc(hidden)]
pub mod fuzz;
mod locks;
mod metrics;
mod multiplex;
mod operations;
mod reads;
mod request;
mod response;
mod route;
mod runs;
mod scans;
mod sessions;
mod stale;
mod tokens;
mod watch;
mod writes;

use std::sync::Arc;

use axum::Router;
use axum::routing::any;
use net::access::DATA_PREFIX;
use tokio::sync::watch::Receiver;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::budget::Budgets;
use self::operations::Shared;
use self::sessions::Sessions;

/// The API of one entry port. Dropping it ends its watches, which would otherwise delay a shutdown.
pub struct HttpApi {
    shared: Arc<Shared>,
    _stop: DropGuard,
}

impl HttpApi {
    /// Large requests may take `memory_bytes`, large responses as much again, and watches twice as much. Requests fail at once
    /// while `is_cut_off` is true. Must be called within a tokio runtime.
    pub fn start(memory_bytes: usize, is_cut_off: Receiver<bool>) -> HttpApi {
        metrics::register();
        let stop = CancellationToken::new();
        let sessions = Arc::new(Sessions::new(Budgets::new(memory_bytes)));
        tokio::spawn(stop.clone().run_until_cancelled_owned(sessions.clone().close_idle()));
        let _stop = stop.clone().drop_guard();
        let shared = Arc::new(Shared {
            sessions,
            is_cut_off,
            stop,
        });
        HttpApi { shared, _stop }
    }

    /// Adds the API to the routes of an entry port.
    pub fn mount(&self, routes: Router) -> Router {
        let handler = any(route::handle).with_state(self.shared.clone());
        routes
            .route(DATA_PREFIX, handler.clone())
            .route(&format!("{DATA_PREFIX}{{*rest}}"), handler)
    }
}
