//! The interface through which the simulator replaces the client's network.
//!
//! The simulator installs a [`Simulator`] on its thread with [`enter`], and virtual time with [`base::runtime::enter`]. A
//! [`TxnClient`](crate::TxnClient) then sends each request to the simulator instead of a connection. Without debug assertions
//! the check for a simulator is a constant, so applications pay nothing for it.
//!
//! This bypasses connections, `batch`, the discovery of PD's leader and watches. The recovery model runs those too, through
//! [`tls::Network`], so the whole client must follow the rules of [`base::runtime`].

use std::cell::RefCell;
use std::sync::Arc;

use base::{StoreId, Ts};
use bytes::Bytes;
use futures::future::BoxFuture;
use proto::pdpb;
pub use proto::tikvpb::batch_commands_request::request::Cmd as StoreRequest;
pub use proto::tikvpb::batch_commands_response::response::Cmd as StoreResponse;
use tonic::Status;

/// A simulated cluster of PD and Ferrite stores.
pub trait Simulator: Send + Sync {
    /// Sends a request once. An error stands for a broken connection.
    fn send(&self, store: StoreId, request: StoreRequest) -> BoxFuture<'static, Result<StoreResponse, Status>>;
    /// Asks PD once for consecutive timestamps, and returns the first.
    fn timestamps(&self, count: u32) -> BoxFuture<'static, Result<Ts, Status>>;
    /// Asks PD once for the region that contains `boundary`, and for its leader.
    fn region(&self, boundary: Bytes) -> BoxFuture<'static, Option<pdpb::Region>>;
    /// Returns PD's GC safe point.
    fn safe_point(&self) -> Ts;
}

thread_local!(static SIMULATOR: RefCell<Option<Arc<dyn Simulator>>> = const { RefCell::new(None) });

/// Restores the thread's previous simulator when dropped.
#[must_use]
pub struct Entered(Option<Arc<dyn Simulator>>);

impl Drop for Entered {
    fn drop(&mut self) {
        SIMULATOR.set(self.0.take());
    }
}

/// Makes `simulator` the cluster of this thread's clients. Has no effect without debug assertions.
pub fn enter(simulator: Arc<dyn Simulator>) -> Entered {
    Entered(SIMULATOR.replace(Some(simulator)))
}

#[inline(always)]
pub(crate) fn current() -> Option<Arc<dyn Simulator>> {
    if cfg!(debug_assertions) {
        SIMULATOR.with_borrow(Clone::clone)
    } else {
        None
    }
}
