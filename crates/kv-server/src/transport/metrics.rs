//! Metrics of the traffic between stores.

use std::sync::LazyLock;

use prometheus::{IntCounter, IntCounterVec, IntGauge};

pub static SENT: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_server_raft_messages_sent_total", "Raft messages sent."));
pub static RECEIVED: LazyLock<IntCounter> =
    LazyLock::new(|| base::metrics::counter("ferrite_server_raft_messages_received_total", "Raft messages received."));
/// `reason`: full, repeat, broken, no_store, wrong_store, old_store.
pub static DROPPED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_server_raft_messages_dropped_total",
        "Raft messages dropped before sending or after receipt.",
        &["reason"],
    )
});
pub static QUEUED: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_server_raft_messages_queued",
        "Raft messages queued for sending, across all stores.",
    )
});
pub static CONNECTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_server_raft_streams_opened_total",
        "Streams opened to other stores.",
        &["outcome"],
    )
});
/// `direction`: sent, received. `outcome`: ok, failed, `refused`, and resumed for each transfer that continued after a broken
/// stream.
pub static SNAPSHOTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_server_raft_snapshots_total",
        "Raft snapshots sent and received.",
        &["direction", "outcome"],
    )
});
