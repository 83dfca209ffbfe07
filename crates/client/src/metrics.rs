//! Client metrics. Each request costs a few atomic additions, and [`Metrics`] is a snapshot of the counters.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use base::MonoTime;

use crate::request::{COMMANDS, Command};
use crate::retry::Cause;

/// The outcome of one attempt at a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOutcome {
    /// The request succeeded.
    Ok,
    /// The store returned a region error. The client usually retries.
    Region,
    /// The server rejected the request.
    Refused,
    /// The connection failed.
    Failed,
    /// No response arrived before the deadline.
    Deadline,
    /// The caller cancelled the request.
    Cancelled,
}

impl RequestOutcome {
    const ALL: [RequestOutcome; 6] = [
        RequestOutcome::Ok,
        RequestOutcome::Region,
        RequestOutcome::Refused,
        RequestOutcome::Failed,
        RequestOutcome::Deadline,
        RequestOutcome::Cancelled,
    ];

    /// Returns the label value used in the Prometheus output.
    pub fn name(self) -> &'static str {
        match self {
            RequestOutcome::Ok => "ok",
            RequestOutcome::Region => "region",
            RequestOutcome::Refused => "refused",
            RequestOutcome::Failed => "failed",
            RequestOutcome::Deadline => "deadline",
            RequestOutcome::Cancelled => "cancelled",
        }
    }
}

/// The number of latency buckets. Their bounds double from 50 µs to 6.5 s, and the last is unbounded.
const BUCKETS: usize = 19;

fn bucket_of(latency: Duration) -> usize {
    let steps = latency.as_micros().div_ceil(50).max(1);
    (u128::BITS - (steps - 1).leading_zeros()).min(BUCKETS as u32 - 1) as usize
}

/// Upper bound of a bucket; the last has none.
fn bound_of(bucket: usize) -> Option<Duration> {
    (bucket < BUCKETS - 1).then(|| Duration::from_micros(50 << bucket))
}

#[derive(Default)]
struct Counts {
    outcomes: [AtomicU64; RequestOutcome::ALL.len()],
    latencies: [AtomicU64; BUCKETS],
    micros: AtomicU64,
}

/// The counters shared by all clones of a client.
#[derive(Default)]
pub(crate) struct Counters {
    commands: [Counts; COMMANDS.len()],
    retries: [AtomicU64; Cause::COUNT],
    /// Retries that followed a hint without a backoff.
    hints: AtomicU64,
    region_hits: AtomicU64,
    region_misses: AtomicU64,
    replica_reads: AtomicU64,
    stale_reads: AtomicU64,
    in_flight: AtomicI64,
}

impl Counters {
    /// Starts measuring an attempt, until [`Try::end`]. A dropped attempt counts as cancelled.
    pub fn begin(&self, command: Command) -> Try<'_> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        Try {
            counters: self,
            command,
            begun: MonoTime::now(),
            outcome: RequestOutcome::Cancelled,
        }
    }

    pub fn on_retry(&self, cause: Cause) {
        self.retries[cause as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub fn on_hint(&self) {
        self.hints.fetch_add(1, Ordering::Relaxed);
    }

    pub fn on_region(&self, was_known: bool) {
        let counter = if was_known { &self.region_hits } else { &self.region_misses };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a follower read or stale read.
    pub fn on_replica_read(&self, is_stale: bool) {
        let counter = if is_stale { &self.stale_reads } else { &self.replica_reads };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    pub fn read(&self) -> Metrics {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let command = |(name, counts): (&&'static str, &Counts)| {
            let all = RequestOutcome::ALL.iter().zip(&counts.outcomes);
            let outcomes: Vec<_> = all.map(|(outcome, count)| (*outcome, get(count))).collect();
            let used = outcomes.iter().any(|(_, count)| *count > 0);
            used.then(|| CommandMetrics {
                command: name,
                outcomes,
                latencies: (0..BUCKETS).map(|at| (bound_of(at), get(&counts.latencies[at]))).collect(),
                time: Duration::from_micros(get(&counts.micros)),
            })
        };
        let waits = Cause::ALL
            .iter()
            .map(|cause| (cause.name(), get(&self.retries[*cause as usize])));
        Metrics {
            commands: COMMANDS.iter().zip(&self.commands).filter_map(command).collect(),
            retries: waits.chain([("hint", get(&self.hints))]).collect(),
            region_hits: get(&self.region_hits),
            region_misses: get(&self.region_misses),
            replica_reads: get(&self.replica_reads),
            stale_reads: get(&self.stale_reads),
            in_flight: self.in_flight.load(Ordering::Relaxed).max(0) as u64,
        }
    }
}

/// An attempt in flight.
pub(crate) struct Try<'a> {
    counters: &'a Counters,
    command: Command,
    begun: MonoTime,
    outcome: RequestOutcome,
}

impl Try<'_> {
    pub fn end(mut self, outcome: RequestOutcome) {
        self.outcome = outcome;
    }
}

impl Drop for Try<'_> {
    fn drop(&mut self) {
        let latency = MonoTime::now().since(self.begun);
        let counts = &self.counters.commands[self.command.index()];
        counts.outcomes[self.outcome as usize].fetch_add(1, Ordering::Relaxed);
        counts.latencies[bucket_of(latency)].fetch_add(1, Ordering::Relaxed);
        counts.micros.fetch_add(latency.as_micros() as u64, Ordering::Relaxed);
        self.counters.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A client's counters since it connected. `Display` writes the Prometheus text format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Metrics {
    /// One entry per RPC that was sent at least once. Every attempt counts.
    pub commands: Vec<CommandMetrics>,
    /// Retries by cause. `stale`, `election`, `busy`, `unreachable` and `locked` back off first; `hint` retries immediately.
    pub retries: Vec<(&'static str, u64)>,
    /// Region lookups served from the cache.
    pub region_hits: u64,
    pub region_misses: u64,
    /// Follower reads; see [`crate::ReadFrom`].
    pub replica_reads: u64,
    pub stale_reads: u64,
    /// Attempts awaiting a response.
    pub in_flight: u64,
}

/// Counters for one RPC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandMetrics {
    /// The RPC's name. `pd` covers all PD requests except `tso`.
    pub command: &'static str,
    pub outcomes: Vec<(RequestOutcome, u64)>,
    /// A non-cumulative latency histogram as (upper bound, count). The last bucket is unbounded.
    pub latencies: Vec<(Option<Duration>, u64)>,
    /// The sum of all latencies.
    pub time: Duration,
}

impl CommandMetrics {
    /// Returns the number of attempts with this outcome.
    pub fn count(&self, outcome: RequestOutcome) -> u64 {
        self.outcomes
            .iter()
            .find(|(of, _)| *of == outcome)
            .map_or(0, |(_, count)| *count)
    }

    /// Returns the number of completed attempts.
    pub fn total(&self) -> u64 {
        self.outcomes.iter().map(|(_, count)| count).sum()
    }
}

impl Metrics {
    /// Returns the counters of an RPC, or `None` if it was never sent.
    pub fn command(&self, name: &str) -> Option<&CommandMetrics> {
        self.commands.iter().find(|one| one.command == name)
    }
}

impl std::fmt::Display for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(
            "# HELP ferrite_client_requests_total Completed request attempts.\n# TYPE ferrite_client_requests_total counter\n",
        )?;
        for one in &self.commands {
            for (outcome, count) in one.outcomes.iter().filter(|(_, count)| *count > 0) {
                let (command, outcome) = (one.command, outcome.name());
                writeln!(
                    f,
                    "ferrite_client_requests_total{{command=\"{command}\",outcome=\"{outcome}\"}} {count}"
                )?;
            }
        }
        f.write_str(
            "# HELP ferrite_client_request_seconds Duration of request attempts.\n# TYPE ferrite_client_request_seconds histogram\n",
        )?;
        for one in &self.commands {
            f.write_str(&histogram(one))?;
        }
        f.write_str("# HELP ferrite_client_retries_total Request retries.\n# TYPE ferrite_client_retries_total counter\n")?;
        for (cause, count) in &self.retries {
            writeln!(f, "ferrite_client_retries_total{{cause=\"{cause}\"}} {count}")?;
        }
        f.write_str("# HELP ferrite_client_regions_total Region lookups.\n# TYPE ferrite_client_regions_total counter\n")?;
        writeln!(f, "ferrite_client_regions_total{{known=\"yes\"}} {}", self.region_hits)?;
        writeln!(f, "ferrite_client_regions_total{{known=\"no\"}} {}", self.region_misses)?;
        f.write_str(
            "# HELP ferrite_client_reads_away_total Reads that any replica may serve.\n# TYPE ferrite_client_reads_away_total counter\n",
        )?;
        writeln!(
            f,
            "ferrite_client_reads_away_total{{from=\"replica\"}} {}",
            self.replica_reads
        )?;
        writeln!(f, "ferrite_client_reads_away_total{{from=\"stale\"}} {}", self.stale_reads)?;
        f.write_str("# HELP ferrite_client_in_flight Request attempts in flight.\n# TYPE ferrite_client_in_flight gauge\n")?;
        writeln!(f, "ferrite_client_in_flight {}", self.in_flight)
    }
}

fn histogram(one: &CommandMetrics) -> String {
    let (mut text, mut below) = (String::new(), 0);
    let command = one.command;
    for (bound, count) in &one.latencies {
        below += count;
        let bound = bound.map_or("+Inf".to_owned(), |bound| bound.as_secs_f64().to_string());
        let _ = writeln!(
            text,
            "ferrite_client_request_seconds_bucket{{command=\"{command}\",le=\"{bound}\"}} {below}"
        );
    }
    let seconds = one.time.as_secs_f64();
    let _ = writeln!(text, "ferrite_client_request_seconds_sum{{command=\"{command}\"}} {seconds}");
    let _ = writeln!(text, "ferrite_client_request_seconds_count{{command=\"{command}\"}} {below}");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_fall_between_the_bounds() {
        for (micros, bucket) in [
            (0, 0),
            (50, 0),
            (51, 1),
            (100, 1),
            (101, 2),
            (6_553_600, 17),
            (6_553_601, 18),
            (u64::MAX, 18),
        ] {
            assert_eq!(bucket_of(Duration::from_micros(micros)), bucket, "{micros} µs");
        }
        for bucket in 0..BUCKETS - 1 {
            let bound = bound_of(bucket).expect("only the last has none");
            assert_eq!(bucket_of(bound), bucket);
        }
    }

    #[test]
    fn completed_attempts_are_counted_and_exported() {
        let counters = Counters::default();
        counters.begin(Command::named("raw_get")).end(RequestOutcome::Ok);
        drop(counters.begin(Command::named("raw_get")));
        let open = counters.begin(Command::TSO);
        counters.on_retry(Cause::Busy);
        counters.on_region(true);
        counters.on_replica_read(true);
        let reported = counters.read();
        assert_eq!(reported.in_flight, 1);
        let gets = reported.command("raw_get").expect("was sent");
        assert_eq!((gets.total(), gets.count(RequestOutcome::Cancelled)), (2, 1));
        assert_eq!(reported.command("tso"), None, "it has not ended");
        open.end(RequestOutcome::Failed);
        let text = counters.read().to_string();
        for line in [
            "ferrite_client_requests_total{command=\"raw_get\",outcome=\"ok\"} 1",
            "ferrite_client_requests_total{command=\"tso\",outcome=\"failed\"} 1",
            "ferrite_client_request_seconds_bucket{command=\"raw_get\",le=\"+Inf\"} 2",
            "ferrite_client_request_seconds_count{command=\"raw_get\"} 2",
            "ferrite_client_retries_total{cause=\"busy\"} 1",
            "ferrite_client_regions_total{known=\"yes\"} 1",
            "ferrite_client_reads_away_total{from=\"stale\"} 1",
            "ferrite_client_in_flight 0",
        ] {
            assert!(text.lines().any(|reported| reported == line), "{line} in\n{text}");
        }
    }
}
