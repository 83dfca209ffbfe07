//! What the service tells of itself.

use std::sync::LazyLock;

use base::MonoTime;
use base::metrics::{counter, counters, gauge, latencies};
use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge};

use super::Rpc;

static SECONDS: LazyLock<[Histogram; Rpc::NAMES.len()]> = LazyLock::new(|| {
    let family = latencies(
        "ferrite_server_request_seconds",
        "Request duration from arrival to response, by RPC.",
        &["rpc"],
    );
    std::array::from_fn(|rpc| family.with_label_values(&[Rpc::NAMES[rpc]]))
});

pub static IN_FLIGHT: LazyLock<IntGauge> = LazyLock::new(|| gauge("ferrite_server_requests_in_flight", "Requests in flight."));

/// Labels: `queue` (no place came free), `cluster` (meant for another cluster).
pub static REFUSED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters(
        "ferrite_server_requests_refused_total",
        "Requests rejected before execution.",
        &["reason"],
    )
});

pub static BATCH_MESSAGES: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "ferrite_server_batch_messages_total",
        "Messages received on BatchCommands streams.",
    )
});

pub static BATCH_COMMANDS: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "ferrite_server_batch_commands_total",
        "Commands received on BatchCommands streams.",
    )
});

pub static BATCH_WAITING: LazyLock<IntCounter> = LazyLock::new(|| {
    counter(
        "ferrite_server_batch_commands_waiting_total",
        "Commands on BatchCommands streams that did not complete immediately.",
    )
});

/// Counts requests as in flight until it is dropped, then records how long they took.
pub struct Timed {
    rpc: Rpc,
    began: MonoTime,
    requests: usize,
}

impl Timed {
    pub fn new(rpc: Rpc, began: MonoTime) -> Timed {
        Timed::several(rpc, began, 1)
    }

    /// Requests that run together.
    pub fn several(rpc: Rpc, began: MonoTime, requests: usize) -> Timed {
        IN_FLIGHT.add(requests as i64);
        Timed { rpc, began, requests }
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        IN_FLIGHT.sub(self.requests as i64);
        let took = MonoTime::now().since(self.began).as_secs_f64();
        for _ in 0..self.requests {
            SECONDS[self.rpc as usize].observe(took);
        }
    }
}
