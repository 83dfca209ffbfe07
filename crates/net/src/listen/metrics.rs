//! Metrics of the listeners.

use std::sync::LazyLock;

use base::metrics::{counter, counters};
use prometheus::{IntCounter, IntCounterVec};

/// TLS handshakes by outcome: `ok` or `refused`.
pub static HANDSHAKES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters(
        "ferrite_server_tls_handshakes_total",
        "TLS handshakes on all listeners of the process.",
        &["outcome"],
    )
});

pub static EVICTED: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "ferrite_server_connections_evicted_total",
        "Connections that were closed while they waited for a slot, to make room for newer ones.",
    )
});
