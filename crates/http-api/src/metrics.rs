//! Metrics of the HTTP API.

use std::sync::LazyLock;

use prometheus::{IntCounterVec, IntGauge};

pub static REQUESTS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    base::metrics::counters(
        "ferrite_entry_http_requests_total",
        "Requests to the HTTP API, by their HTTP status.",
        &["operation", "status"],
    )
});

pub static WATCHES: LazyLock<IntGauge> =
    LazyLock::new(|| base::metrics::gauge("ferrite_entry_http_watches", "Open watches of the HTTP API."));

/// Makes the metrics visible before the first request.
pub fn register() {
    REQUESTS.with_label_values(&["get", "200"]);
    LazyLock::force(&WATCHES);
}
