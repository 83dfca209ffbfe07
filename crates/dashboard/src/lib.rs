//! The cluster's web dashboard, and the health model behind it, `ferrite ctl status`, `/ready` and the alerts.
//!
//! ```text
//! browser ─> Gateway ─────────> Collector ──────────────> Agent
//!            any status port    every PD member           every process
//!            serves the page    keeps the history         samples its own metrics and keys
//! ```
//!
//! Each PD member collects on its own, so the history survives a failover and the page works while PD has no quorum. The parts
//! exchange JSON over the store and PD ports, with the cluster's certificates. Status ports can therefore stay on loopback.
//!
//! No message grows with the number of regions. Load is a fixed-size sample of keys, and regions are listed page by page.
//! The page's sources are in `web/`. They are embedded as they are, without a build step.

mod agent;
mod api;
mod backups;
mod client;
mod collector;
mod gateway;
mod health;
mod heat;
mod history;
mod jobs;
mod journal;
mod keys;
mod keyspaces;
mod node_history;
mod regions;
mod repair;
mod sampler;
mod topology;
pub mod upgrade;
mod voters;

use std::sync::LazyLock;
use std::time::Duration;

use base::time::thread_time;
use prometheus::Histogram;

pub use agent::{Agent, ENCRYPTION_PATH, LocalStore};
pub use client::{Client, Error};
pub use collector::{Collector, Summary};
pub use gateway::{Audience, Gateway};
pub use health::lag::Lag;
pub use health::links::BrokenLink;
pub use health::readiness::{CRASH_LOOP_CRASHES, NodeState, Obstacle, Readiness};
pub use health::writes::WriteState;
pub use health::zones::Zone;
pub use health::{Condition, Health, Reason, Severity, Verdict};
pub use repair::Repair;

/// Replaces [`base::Timings::dashboard_poll`] until the cluster has started.
const STARTUP_INTERVAL: Duration = Duration::from_millis(500);

static CPU_SECONDS: LazyLock<Histogram> = LazyLock::new(|| {
    base::metrics::latency(
        "ferrite_dashboard_cpu_seconds",
        "CPU time of the dashboard's sampling, aggregation and queries, without its network I/O.",
    )
});

/// Runs `work` off the network threads, and records its CPU time.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let timed = move || {
        let (start, output) = (thread_time(), work());
        CPU_SECONDS.observe((thread_time() - start).as_secs_f64());
        output
    };
    match tokio::task::spawn_blocking(timed).await {
        Ok(output) => output,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and drops the caller next.
        Err(_) => std::future::pending().await,
    }
}
