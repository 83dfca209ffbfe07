//! Metrics of the entry port.

use std::sync::LazyLock;

use prometheus::IntCounter;

/// What became of a request to a store.
#[derive(Clone, Copy)]
pub enum Outcome {
    Local,
    Relayed,
    Unsent,
    Unknown,
}

static REQUESTS: LazyLock<[IntCounter; 4]> = LazyLock::new(|| {
    let family = base::metrics::counters(
        "ferrite_entry_requests_total",
        "Requests to stores at the entry port. Failures also count as `unsent`, or as `unknown` if they may have arrived.",
        &["outcome"],
    );
    ["local", "relayed", "unsent", "unknown"].map(|outcome| family.with_label_values(&[outcome]))
});

pub fn count(outcome: Outcome, requests: usize) {
    REQUESTS[outcome as usize].inc_by(requests as u64);
}
