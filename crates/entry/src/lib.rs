//! The entry port: one address that serves the whole cluster (RFC 27).
//!
//! The port reports itself as the only PD member and as the address of every store, under the name that the client dialled. It
//! relays each request by the [rule](net::rpcs::Relay) in its row of the RPC table, and on behalf of the original caller. The
//! store of the same process is called without a connection. Ferrite's own clients get the real addresses, and name the node that
//! they mean ([`tls::ENTRY_USER_AGENT`]).
//!
//! ```text
//!                      ┌─> pd ───────> PD's leader
//! client ─> net ─> route ─> unary ───> the store in the request's context
//!                      ├─> batch ────> one stream per store
//!                      ├─> feed ─────> the leader of each region
//!                      ├─> uploads ──> all replicas of a region
//!                      └─> fan_out ──> all stores
//! ```
//!
//! Invariants:
//!
//! - The port answers with a region error only if it has not passed the request to a store. It never sends a request twice.
//! - It keeps no state that a client needs after it reconnects, so several entry ports can share one load balancer.
//! - A request never waits for a store other than its own, except behind a response that exceeds its connection's `budget`.
//! - A node that is cut off from the cluster keeps no client (`reach`). It goes around a single broken link (`detours`).

mod addresses;
mod batch;
mod budget;
mod call;
mod detours;
mod directory;
mod fan_out;
mod feed;
mod links;
mod metrics;
mod node;
mod pd;
mod reach;
mod responses;
mod route;
mod stalls;
#[cfg(test)]
mod tests;
mod unary;
mod uploads;
mod wire;

use std::sync::Arc;

use axum::Router;
use base::ClusterId;
use net::limits::Budget;
use net::listen::Served;
use tls::Dialer;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::call::Shared;
use self::directory::Directory;
pub use self::node::LocalStore;
pub use self::reach::CUT_OFF;
use self::uploads::Uploads;

/// What an entry port is built from.
pub struct Options {
    pub cluster: ClusterId,
    /// The addresses of one or more PD members. The others are discovered.
    pub members: Vec<String>,
    pub dialer: Dialer,
    pub local: Option<LocalStore>,
    /// Serves the requests about the entry node itself: its health service and `GET /config`.
    pub own_routes: Router,
    /// The memory of the requests that wait for stores. Large responses may take as much again.
    pub memory_bytes: usize,
}

/// The relay behind an entry port. Dropping it ends the change feeds that it relays, which would otherwise delay a shutdown.
pub struct Entry {
    shared: Arc<Shared>,
}

impl Entry {
    /// Starts to follow the cluster's nodes. Must be called within a tokio runtime.
    pub fn start(options: Options) -> Entry {
        let stop = CancellationToken::new();
        let (directory, follower) = Directory::new(&options);
        tokio::spawn(stop.clone().run_until_cancelled_owned(follower.run()));
        let shared = Arc::new(Shared {
            directory,
            dialer: options.dialer,
            own_routes: options.own_routes,
            budget: Budget::new(options.memory_bytes),
            uploads: Uploads::default(),
            is_cut_off: watch::Sender::new(false),
            stop,
        });
        tokio::spawn(shared.stop.clone().run_until_cancelled_owned(reach::watch(shared.clone())));
        tokio::spawn(shared.stop.clone().run_until_cancelled_owned(detours::watch(shared.clone())));
        Entry { shared }
    }

    /// Follows whether the node is cut off from the cluster. Its listener closes all connections meanwhile.
    pub fn is_cut_off(&self) -> watch::Receiver<bool> {
        self.shared.is_cut_off.subscribe()
    }

    /// Returns what the port's listener serves. The caller must set its access policy.
    pub fn served(&self) -> Served {
        Served {
            routes: Router::new().fallback(route::handle).with_state(self.shared.clone()),
            extra_protocol: Some(pd::tso_frames(self.shared.clone())),
            dismisses: Some(self.is_cut_off()),
            ..Served::default()
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.shared.stop.cancel();
    }
}
