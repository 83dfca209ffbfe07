//! The slow-request log of the process. It writes rate-limited warnings, and keeps the latest entries for the dashboard.

use std::collections::VecDeque;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::log::Throttle;
use base::{MonoTime, RegionId, WallTime};
use engine::kv::WriteStages;
use parking_lot::Mutex;
use prometheus::IntCounter;
use serde::{Deserialize, Serialize};
use storage::trace::{self, Trace};

const RECENT_MAX: usize = 100;

static THRESHOLD_NANOS: AtomicU64 = AtomicU64::new(0);
static RECENT: Mutex<VecDeque<SlowRequest>> = Mutex::new(VecDeque::new());
static THROTTLE: Throttle = Throttle::new(10);
static COUNT: LazyLock<IntCounter> = LazyLock::new(|| {
    base::metrics::counter(
        "ferrite_server_slow_requests_total",
        "Requests that took longer than log.slow-threshold.",
    )
});

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SlowRequest {
    /// When it ended, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub rpc: String,
    pub region: u64,
    pub seconds: f64,
    /// Seconds per stage. `execute` is the remainder.
    pub stages: Vec<(String, f64)>,
    /// Seconds per part of the stage `replicate`. `sync` overlaps `commit`.
    #[serde(default)]
    pub write_stages: Vec<(String, f64)>,
    /// The number and size of the values that a transactional request has read.
    #[serde(default)]
    pub read_keys: u64,
    #[serde(default)]
    pub read_bytes: u64,
    /// The first key, escaped. `None` if keys are redacted or the request names none.
    pub key: Option<String>,
}

/// Applies `log.slow-threshold` and `log.redact-keys`. A threshold of zero turns the log off.
pub fn configure(threshold: Duration, redact_keys: bool) {
    THRESHOLD_NANOS.store(u64::try_from(threshold.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    trace::record_keys(!redact_keys);
}

/// The latest entries, oldest first.
pub fn recent() -> Vec<SlowRequest> {
    RECENT.lock().iter().cloned().collect()
}

pub(crate) fn is_slow(took: Duration) -> bool {
    let threshold = THRESHOLD_NANOS.load(Ordering::Relaxed);
    threshold > 0 && took.as_nanos() >= threshold.into()
}

/// Records `requests` that ran together and have just ended.
#[cold]
pub(crate) fn record(rpc: &'static str, region: RegionId, requests: usize, took: Duration, trace: &Trace) {
    COUNT.inc_by(requests as u64);
    if !THROTTLE.admit(rpc) {
        return;
    }
    let mut stages: Vec<_> = trace.times(MonoTime::now()).named().collect();
    stages.push(("execute", took.saturating_sub(stages.iter().map(|(_, time)| *time).sum())));
    let write_stages = named(trace.work.write);
    let (read_keys, read_bytes) = (trace.work.read.keys, trace.work.read.bytes);
    let key = trace.key.as_ref().map(|key| key.escape_ascii().to_string());
    let (region_id, took_ms) = (region.0, took.as_millis() as u64);
    // Operators filter by this target, so it does not follow the module.
    tracing::warn!(
        target: "kv_server::slow_log",
        rpc,
        region_id,
        took_ms,
        stages = summary(&stages),
        write_stages = summary(&write_stages),
        read_keys,
        read_bytes,
        key,
        "slow request"
    );
    let entry = SlowRequest {
        time_ms: WallTime::now().0,
        rpc: rpc.to_owned(),
        region: region_id,
        seconds: took.as_secs_f64(),
        stages: in_seconds(&stages),
        write_stages: in_seconds(&write_stages),
        read_keys,
        read_bytes,
        key,
    };
    let mut recent = RECENT.lock();
    if recent.len() == RECENT_MAX {
        recent.pop_front();
    }
    recent.push_back(entry);
}

/// Returns the stages that took any time.
fn named(write: WriteStages) -> Vec<(&'static str, Duration)> {
    let all = [
        ("propose_wait", write.propose_wait),
        ("sync", write.sync),
        ("commit", write.commit),
        ("apply_wait", write.apply_wait),
        ("apply", write.apply),
    ];
    all.into_iter().filter(|(_, time)| !time.is_zero()).collect()
}

fn summary(stages: &[(&str, Duration)]) -> Option<String> {
    let parts: Vec<_> = stages.iter().map(|(name, time)| format!("{name}={time:.1?}")).collect();
    (!parts.is_empty()).then(|| parts.join(" "))
}

fn in_seconds(stages: &[(&str, Duration)]) -> Vec<(String, f64)> {
    let seconds = |(name, time): &(&str, Duration)| ((*name).to_owned(), time.as_secs_f64());
    stages.iter().map(seconds).collect()
}
