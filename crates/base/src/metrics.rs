//! Prometheus metrics of the process. Each crate registers its own, in its `metrics.rs`, named `ferrite_<crate>_<what>_<unit>`.

mod process;
mod serial;

use std::sync::{Mutex, PoisonError};

use prometheus::proto::MetricFamily;
use prometheus::{
    Counter, CounterVec, Encoder, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts,
    TextEncoder,
};

pub use self::process::export_process;
pub use self::serial::SerialTimer;

type Update = Box<dyn Fn() -> bool + Send>;

static UPDATES: Mutex<Vec<Update>> = Mutex::new(Vec::new());

/// Returns the buckets for latencies in seconds, which double from 50 µs to 6.5 s.
pub fn latency_buckets() -> Vec<f64> {
    prometheus::exponential_buckets(50e-6, 2.0, 18).expect("start, factor and count are positive constants")
}

fn register<C: prometheus::core::Collector + Clone + 'static>(metric: prometheus::Result<C>) -> C {
    let metric = metric.expect("metric names and labels are constants in the right form");
    prometheus::register(Box::new(metric.clone())).expect("each metric is registered once, by its static");
    metric
}

/// Registers a counter.
pub fn counter(name: &str, help: &str) -> IntCounter {
    register(IntCounter::new(name, help))
}

/// Registers a counter that can grow by fractions.
pub fn float_counter(name: &str, help: &str) -> Counter {
    register(Counter::new(name, help))
}

/// Registers a counter with labels.
pub fn counters(name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    register(IntCounterVec::new(Opts::new(name, help), labels))
}

fn float_counters(name: &str, help: &str, labels: &[&str]) -> CounterVec {
    register(CounterVec::new(Opts::new(name, help), labels))
}

/// Registers a gauge.
pub fn gauge(name: &str, help: &str) -> IntGauge {
    register(IntGauge::new(name, help))
}

/// Registers a gauge with labels.
pub fn gauges(name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
    register(IntGaugeVec::new(Opts::new(name, help), labels))
}

/// Registers a histogram with custom buckets.
pub fn histogram(name: &str, help: &str, buckets: Vec<f64>) -> Histogram {
    register(Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets)))
}

/// Registers a histogram of seconds with [`latency_buckets`].
pub fn latency(name: &str, help: &str) -> Histogram {
    register(Histogram::with_opts(
        HistogramOpts::new(name, help).buckets(latency_buckets()),
    ))
}

/// Registers a histogram of seconds with labels.
pub fn latencies(name: &str, help: &str, labels: &[&str]) -> HistogramVec {
    register(HistogramVec::new(
        HistogramOpts::new(name, help).buckets(latency_buckets()),
        labels,
    ))
}

/// Calls `update` before each [`gather`], until it returns false. This suits values that are cheaper to read than to track.
/// `update` must not call `on_gather` or `gather`.
pub fn on_gather(update: impl Fn() -> bool + Send + 'static) {
    UPDATES.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(update));
}

/// Returns the current values of all metrics of the process.
pub fn gather() -> Vec<MetricFamily> {
    UPDATES
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .retain(|update| update());
    prometheus::gather()
}

/// Renders all metrics of the process in the Prometheus text format.
pub fn render() -> String {
    let mut out = Vec::new();
    TextEncoder::new()
        .encode(&gather(), &mut out)
        .expect("writing to memory does not fail");
    String::from_utf8(out).expect("the text encoder writes UTF-8")
}
