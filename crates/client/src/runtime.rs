//! The clock, timers and tasks of the client, and the interface through which the simulator replaces them and the network.
//!
//! In an application these functions are tokio and the machine's clock. The simulator installs a [`Simulator`] on its thread with
//! [`enter`]. A [`TxnClient`](crate::TxnClient) then runs under virtual time, and sends each request to the simulator instead of
//! a connection. Without debug assertions the check for a simulator is a constant, so applications pay nothing for it.
//!
//! Routing, retries and transactions must not read clocks, sleep or spawn in any other way, and their `tokio::select!` must be
//! `biased`. Connections, `batch`, the discovery of PD's leader and watches are not simulated.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId, Ts};
use bytes::Bytes;
use futures::future::{BoxFuture, Either, select};
use proto::pdpb;
pub use proto::tikvpb::batch_commands_request::request::Cmd as StoreRequest;
pub use proto::tikvpb::batch_commands_response::response::Cmd as StoreResponse;
use tokio::runtime::Handle;
use tonic::Status;

/// A single-threaded executor with virtual time, and a cluster of Ferrite stores.
pub trait Simulator: Send + Sync {
    fn now(&self) -> MonoTime;
    /// Completes when `span` has passed since this call.
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()>;
    /// Runs `task` later, never within this call.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Counts that a coverage site was reached.
    fn reach(&self, site: &'static str);

    /// Sends a request once. An error stands for a broken connection.
    fn send(&self, store: StoreId, request: StoreRequest) -> BoxFuture<'static, Result<StoreResponse, Status>>;
    /// Asks PD once for a timestamp.
    fn timestamp(&self) -> BoxFuture<'static, Result<Ts, Status>>;
    /// Asks PD once for the region that contains `boundary`, and for its leader.
    fn region(&self, boundary: Bytes) -> BoxFuture<'static, Option<pdpb::Region>>;
    /// Returns PD's GC safe point.
    fn safe_point(&self) -> Ts;
}

thread_local!(static SIMULATOR: RefCell<Option<Arc<dyn Simulator>>> = const { RefCell::new(None) });

/// Restores the thread's previous runtime when dropped.
#[must_use]
pub struct Entered(Option<Arc<dyn Simulator>>);

impl Drop for Entered {
    fn drop(&mut self) {
        SIMULATOR.set(self.0.take());
    }
}

/// Makes `simulator` the runtime and the cluster of this thread's clients. Has no effect without debug assertions.
pub fn enter(simulator: Arc<dyn Simulator>) -> Entered {
    Entered(SIMULATOR.replace(Some(simulator)))
}

/// Starts tasks from any thread, including threads that do not belong to the runtime.
pub(crate) enum Spawner {
    Tokio(Handle),
    Simulated(Arc<dyn Simulator>),
}

impl Spawner {
    /// Panics outside a runtime.
    pub fn current() -> Spawner {
        simulator().map_or_else(|| Spawner::Tokio(Handle::current()), Spawner::Simulated)
    }

    /// Returns `None` outside a runtime.
    pub fn try_current() -> Option<Spawner> {
        match simulator() {
            Some(simulator) => Some(Spawner::Simulated(simulator)),
            None => Handle::try_current().ok().map(Spawner::Tokio),
        }
    }

    /// Starts `task` and discards its output.
    pub fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        match self {
            Spawner::Tokio(handle) => drop(handle.spawn(task)),
            Spawner::Simulated(simulator) => simulator.spawn(Box::pin(async move { drop(task.await) })),
        }
    }
}

/// The error of [`timeout`].
pub(crate) struct Elapsed;

#[inline]
pub(crate) fn now() -> MonoTime {
    simulator().map_or_else(MonoTime::now, |simulator| simulator.now())
}

pub(crate) fn sleep(span: Duration) -> impl Future<Output = ()> {
    match simulator() {
        None => Either::Left(tokio::time::sleep(span)),
        Some(simulator) => Either::Right(simulator.sleep(span)),
    }
}

/// Returns the output of `work`, unless `span` passes first. `work` is polled at least once.
pub(crate) async fn timeout<F: Future>(span: Duration, work: F) -> Result<F::Output, Elapsed> {
    let Some(timer) = simulator().map(|simulator| simulator.sleep(span)) else {
        return tokio::time::timeout(span, work).await.map_err(|_| Elapsed);
    };
    match select(Box::pin(work), timer).await {
        Either::Left((output, _)) => Ok(output),
        Either::Right(_) => Err(Elapsed),
    }
}

/// Marks a coverage site: a dangerous moment that a simulator campaign must reach.
#[inline]
pub(crate) fn reach(site: &'static str) {
    if let Some(simulator) = simulator() {
        simulator.reach(site);
    }
}

#[inline(always)]
pub(crate) fn simulator() -> Option<Arc<dyn Simulator>> {
    if cfg!(debug_assertions) {
        SIMULATOR.with_borrow(Clone::clone)
    } else {
        None
    }
}
