//! Metrics of the `Tikv` service.

use std::sync::LazyLock;
use std::time::Duration;

use base::metrics::{counter, counters, gauge, latencies};
use base::{MonoTime, RegionId, runtime};
use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge};
use proto::error_code::ErrorCode;
use storage::error::WireError;
use storage::trace::Trace;

use super::methods::Method;
use crate::stats::slow_log;

static SECONDS: LazyLock<[Histogram; Method::NAMES.len()]> = LazyLock::new(|| {
    let family = latencies(
        "ferrite_server_request_seconds",
        "Request duration from arrival to response, by RPC.",
        &["rpc"],
    );
    std::array::from_fn(|method| family.with_label_values(&[Method::NAMES[method]]))
});

pub static IN_FLIGHT: LazyLock<IntGauge> = LazyLock::new(|| gauge("ferrite_server_requests_in_flight", "Requests in flight."));

/// Labels: `queue` (timed out waiting for admission), `cluster` (addressed to another cluster), `memory` (a unary call found
/// the request budget used up).
pub static REJECTED: LazyLock<IntCounterVec> = LazyLock::new(|| {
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

static ERRORS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters(
        "ferrite_server_request_errors_total",
        "Failed requests. Clients retry region errors, key errors are locks and conflicts, and others reach the application.",
        &["kind"],
    )
});

static UNSERVED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters(
        "ferrite_server_requests_unserved_total",
        "Failed requests for which the cluster is at fault, by cause: `undetermined`, `disk_full`, `no_leader` or `busy`.",
        &["cause"],
    )
});

pub fn count_error(error: &WireError) {
    if let Some(cause) = unserved_cause(error) {
        UNSERVED.with_label_values(&[cause]).inc();
    }
    let kind = match error {
        WireError::Region(_) | WireError::Undetermined => "region",
        WireError::Key(_) => "key",
        WireError::Text(_) => "other",
    };
    ERRORS.with_label_values(&[kind]).inc();
}

/// Returns `None` for the errors of a healthy cluster, such as a conflict, an invalid request or an outdated route.
fn unserved_cause(error: &WireError) -> Option<&'static str> {
    match error {
        WireError::Undetermined => Some("undetermined"),
        // A compare-and-swap reports its unknown outcome as text.
        WireError::Text(text) if ErrorCode::decode(text) == ErrorCode::Undetermined => Some("undetermined"),
        WireError::Region(error) if error.disk_full.is_some() => Some("disk_full"),
        WireError::Region(error) if error.server_is_busy.is_some() => Some("busy"),
        WireError::Region(error) => error.not_leader.as_ref()?.leader.is_none().then_some("no_leader"),
        WireError::Key(_) | WireError::Text(_) => None,
    }
}

/// Records the latency of `requests` that ran together, and logs them if they were slow.
pub(super) fn record(method: Method, region: RegionId, requests: usize, took: Duration, trace: &Trace) {
    if slow_log::is_slow(took) {
        slow_log::record(Method::NAMES[method as usize], region, requests, took, trace);
    }
    let (histogram, seconds) = (&SECONDS[method as usize], took.as_secs_f64());
    for _ in 0..requests {
        histogram.observe(seconds);
    }
}

/// Counts a request as in flight until it is dropped, then records how long it took.
pub(super) struct Timed {
    method: Method,
    began: MonoTime,
    region: RegionId,
    trace: Trace,
}

impl Timed {
    pub fn new(method: Method, began: MonoTime) -> Timed {
        IN_FLIGHT.inc();
        Timed {
            method,
            began,
            region: RegionId(0),
            trace: Trace::default(),
        }
    }

    /// Runs the request, and records its stages for the slow-request log.
    pub fn follow<F: Future + Unpin>(&mut self, region: RegionId, work: F) -> impl Future<Output = F::Output> {
        self.region = region;
        self.trace.follow(work)
    }

    pub fn trace(&self) -> &Trace {
        &self.trace
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        IN_FLIGHT.dec();
        record(self.method, self.region, 1, runtime::now().since(self.began), &self.trace);
    }
}

#[cfg(test)]
mod tests {
    use engine::kv;
    use storage::error::of_region;

    use super::*;

    #[test]
    fn a_redirect_to_the_leader_is_not_the_fault_of_the_cluster() {
        let cause = |error| unserved_cause(&of_region(error, storage::call::OpKind::Write));
        let not_leader = |leader| kv::Error::NotLeader {
            region: RegionId(1),
            leader,
        };
        assert_eq!(cause(not_leader(Some(proto::metapb::Peer::default()))), None);
        assert_eq!(cause(not_leader(None)), Some("no_leader"));
        assert_eq!(cause(kv::Error::Deadline), Some("undetermined"));
        assert_eq!(cause(kv::Error::DiskFull { store: 1 }), Some("disk_full"));
        let of_swap = of_region(kv::Error::Deadline, storage::call::OpKind::Swap);
        assert_eq!(unserved_cause(&of_swap), Some("undetermined"));
    }
}
