//! A store's background work: what it reports to PD, what PD and Raft ask of it, and the state that it keeps current.

pub mod breaks;
pub mod clock;
pub mod drain;
mod failover;
pub mod heartbeat;
pub mod marks;
pub mod operators;
mod region_tasks;
pub mod resolved_ts;
pub mod split;
pub mod stale_peers;
pub mod tenants;

use anyhow::Context;

/// Runs `work` on a thread that may block.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
    base::runtime::unblock(work).await.context("the store is shutting down")?
}
