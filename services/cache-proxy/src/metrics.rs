//! Renders the threads' statistics in the Prometheus text format on each scrape. `prometheus-client` would require its own
//! counter types, which [`crate::meter`] avoids.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use crate::config::Protocol;
use crate::meter::{BUCKETS, Latencies, NodeStats, PoolStats, bucket_bound};
use crate::registry::Registry;
use crate::topology::PoolPlan;

/// Sums of a command over all threads.
#[derive(Default)]
struct CommandSums {
    errors: u64,
    latencies: Histogram,
}

/// Latencies of all threads.
#[derive(Default)]
struct Histogram {
    micros: u64,
    buckets: [u64; BUCKETS],
}

impl Histogram {
    fn add(&mut self, latencies: &Latencies) {
        self.micros += latencies.micros.get();
        for (sum, bucket) in self.buckets.iter_mut().zip(&latencies.buckets) {
            *sum += bucket.get();
        }
    }

    fn write(&self, page: &mut String, name: &str, label: &str) {
        let mut below = 0;
        for (at, count) in self.buckets.iter().enumerate() {
            below += count;
            let bound = match at + 1 {
                BUCKETS => "+Inf".to_owned(),
                _ => (bucket_bound(at) as f64 / 1e6).to_string(),
            };
            let _ = writeln!(page, "ferrite_cache_proxy_{name}_bucket{{{label},le=\"{bound}\"}} {below}");
        }
        let seconds = self.micros as f64 / 1e6;
        let _ = writeln!(
            page,
            "ferrite_cache_proxy_{name}_sum{{{label}}} {seconds}\nferrite_cache_proxy_{name}_count{{{label}}} {below}"
        );
    }
}

/// Renders all metrics.
pub fn render(registry: &Registry, plans: &[Arc<PoolPlan>]) -> String {
    let mut page = String::new();
    pools(&mut page, registry);
    nodes(&mut page, registry, plans);
    commands(&mut page, registry, plans);
    #[cfg(feature = "dpdk")]
    crate::bypass::write_metrics(&mut page);
    databases(&mut page, plans);
    page
}

/// Writes the description of a metric.
pub(crate) fn head(page: &mut String, name: &str, kind: &str, help: &str) {
    let _ = writeln!(
        page,
        "# HELP ferrite_cache_proxy_{name} {help}\n# TYPE ferrite_cache_proxy_{name} {kind}"
    );
}

fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

type PoolMetric = (&'static str, &'static str, &'static str, fn(&PoolStats) -> u64);

const POOL_METRICS: &[PoolMetric] = &[
    ("clients", "gauge", "Open client connections.", |stats| stats.clients.get()),
    ("clients_total", "counter", "Accepted client connections.", |stats| {
        stats.clients_total.get()
    }),
    ("private_connections", "gauge", "Dedicated server connections.", |stats| {
        stats.dedicated.get()
    }),
    ("received_bytes_total", "counter", "Bytes from clients.", |stats| {
        stats.bytes_in.get()
    }),
    ("sent_bytes_total", "counter", "Bytes to clients.", |stats| {
        stats.bytes_out.get()
    }),
    (
        "big_total",
        "counter",
        "Requests and replies of at least server.big.",
        |stats| stats.big.get(),
    ),
    (
        "rate_limited_total",
        "counter",
        "Requests rejected by a user's rate limit.",
        |stats| stats.rate_limited.get(),
    ),
    (
        "malformed_total",
        "counter",
        "Clients closed for malformed requests.",
        |stats| stats.malformed.get(),
    ),
    (
        "redirects_total",
        "counter",
        "Requests redirected by MOVED or ASK.",
        |stats| stats.redirects.get(),
    ),
    ("mirrored_total", "counter", "Requests that were mirrored.", |stats| {
        stats.mirrored.get()
    }),
    (
        "unmirrored_total",
        "counter",
        "Transactions that were too large to be mirrored.",
        |stats| stats.unmirrored.get(),
    ),
    (
        "hedges_total",
        "counter",
        "Reads that were also sent to a second server.",
        |stats| stats.hedges.get(),
    ),
];

fn pools(page: &mut String, registry: &Registry) {
    let rows = registry.pools();
    for (name, kind, help, of) in POOL_METRICS {
        let mut sums = BTreeMap::<&str, u64>::new();
        for (pool, stats) in &rows {
            *sums.entry(pool).or_default() += of(stats);
        }
        head(page, name, kind, help);
        for (pool, sum) in sums {
            let _ = writeln!(page, "ferrite_cache_proxy_{name}{{pool=\"{}\"}} {sum}", escaped(pool));
        }
    }
}

type DatabaseMetric = (&'static str, &'static str, &'static str, fn(&redis_model::Stats) -> u64);

/// The metrics of Ferrite pools.
const DATABASE_METRICS: &[DatabaseMetric] = &[
    (
        "transaction_commands_total",
        "counter",
        "Commands that ran in transactions.",
        |stats| stats.commands,
    ),
    (
        "commits_total",
        "counter",
        "Committed transactions; each can hold the commands of many clients.",
        |stats| stats.commits,
    ),
    (
        "conflicts_total",
        "counter",
        "Transactions that ran again after a conflict.",
        |stats| stats.conflicts,
    ),
    (
        "expired_keys_total",
        "counter",
        "Keys that were deleted after their expiry.",
        |stats| stats.expired_keys,
    ),
    (
        "reclaimed_records_total",
        "counter",
        "Elements of deleted collections that were removed.",
        |stats| stats.reclaimed_records,
    ),
    ("blocked_commands", "gauge", "Blocking commands that are waiting.", |stats| {
        stats.blocked
    }),
];

fn databases(page: &mut String, plans: &[Arc<PoolPlan>]) {
    let stats_of = |plan: &Arc<PoolPlan>| Some((escaped(&plan.config.name), plan.ferrite.as_ref()?.stats()?));
    let rows: Vec<_> = plans.iter().filter_map(stats_of).collect();
    for (name, kind, help, of) in DATABASE_METRICS {
        head(page, name, kind, help);
        for (pool, stats) in &rows {
            let _ = writeln!(page, "ferrite_cache_proxy_{name}{{pool=\"{pool}\"}} {}", of(stats));
        }
    }
    let name = "clock_skew_seconds";
    head(page, name, "gauge", "How far this machine's clock is ahead of the cluster's.");
    for (pool, stats) in &rows {
        let seconds = stats.clock_skew_ms as f64 / 1000.0;
        let _ = writeln!(page, "ferrite_cache_proxy_{name}{{pool=\"{pool}\"}} {seconds}");
    }
}

type NodeMetric = (&'static str, &'static str, &'static str, fn(&NodeStats) -> u64);

const NODE_METRICS: &[NodeMetric] = &[
    ("server_requests_total", "counter", "Requests sent to a server.", |stats| {
        stats.requests.get()
    }),
    (
        "server_failures_total",
        "counter",
        "Connections to a server that failed.",
        |stats| stats.failures.get(),
    ),
    (
        "server_timeouts_total",
        "counter",
        "Connections to a server that timed out.",
        |stats| stats.timeouts.get(),
    ),
    (
        "server_refused_total",
        "counter",
        "Requests rejected by in-flight-max.",
        |stats| stats.rejected.get(),
    ),
    ("server_in_flight", "gauge", "Requests in flight to a server.", |stats| {
        stats.in_flight.get()
    }),
    ("server_connections", "gauge", "Connections to a server.", |stats| {
        stats.connections.get()
    }),
    (
        "server_connects_total",
        "counter",
        "Connection attempts to a server.",
        |stats| stats.connects.get(),
    ),
    ("server_errors_total", "counter", "Error replies of a server.", |stats| {
        stats.errors.get()
    }),
    ("server_received_bytes_total", "counter", "Bytes from a server.", |stats| {
        stats.bytes_in.get()
    }),
    ("server_sent_bytes_total", "counter", "Bytes to a server.", |stats| {
        stats.bytes_out.get()
    }),
];

fn nodes(page: &mut String, registry: &Registry, plans: &[Arc<PoolPlan>]) {
    let rows = registry.nodes();
    for (name, kind, help, of) in NODE_METRICS {
        let mut sums = BTreeMap::<(&str, &str), u64>::new();
        for (pool, addr, stats) in &rows {
            *sums.entry((pool, addr)).or_default() += of(stats);
        }
        head(page, name, kind, help);
        for ((pool, addr), sum) in sums {
            let (pool, addr) = (escaped(pool), escaped(addr));
            let _ = writeln!(page, "ferrite_cache_proxy_{name}{{pool=\"{pool}\",server=\"{addr}\"}} {sum}");
        }
    }
    let mut sums = BTreeMap::<(&str, &str), Histogram>::new();
    for (pool, addr, stats) in &rows {
        sums.entry((pool, addr)).or_default().add(&stats.latencies);
    }
    head(
        page,
        "server_seconds",
        "histogram",
        "Time from a request to a server's reply; replies that arrive together count with the latency of the first.",
    );
    for ((pool, addr), sum) in sums {
        let label = format!("pool=\"{}\",server=\"{}\"", escaped(pool), escaped(addr));
        sum.write(page, "server_seconds", &label);
    }
    head(
        page,
        "server_healthy",
        "gauge",
        "Whether a server is healthy by probes and requests.",
    );
    for plan in plans {
        for node in &plan.topology.nodes {
            let (pool, addr) = (escaped(&plan.config.name), escaped(&node.addr));
            let _ = writeln!(
                page,
                "ferrite_cache_proxy_server_healthy{{pool=\"{pool}\",server=\"{addr}\"}} {}",
                u8::from(node.is_healthy)
            );
        }
    }
}

fn commands(page: &mut String, registry: &Registry, plans: &[Arc<PoolPlan>]) {
    let mut sums = BTreeMap::<(String, String), CommandSums>::new();
    for (pool, stats) in registry.pools() {
        let plan = plans.iter().find(|plan| plan.config.name == pool);
        for (at, command) in stats.commands.iter().enumerate() {
            if command.requests.get() == 0 {
                continue;
            }
            // The commands that were learned after startup share the last entry.
            let name = if at + 1 == stats.commands.len() {
                "other".into()
            } else {
                name_of(plan, at)
            };
            let sum = sums.entry((pool.clone(), name)).or_default();
            sum.errors += command.errors.get();
            sum.latencies.add(&command.latencies);
        }
    }
    let label = |(pool, command): &(String, String)| format!("pool=\"{}\",command=\"{}\"", escaped(pool), escaped(command));
    head(page, "errors_total", "counter", "Error replies by command.");
    for (key, sum) in &sums {
        let _ = writeln!(page, "ferrite_cache_proxy_errors_total{{{}}} {}", label(key), sum.errors);
    }
    head(
        page,
        "request_seconds",
        "histogram",
        "Time from a request to its reply by command.",
    );
    for (key, sum) in &sums {
        sum.latencies.write(page, "request_seconds", &label(key));
    }
}

fn name_of(plan: Option<&Arc<PoolPlan>>, at: usize) -> String {
    let Some(plan) = plan else {
        return "removed".into();
    };
    if plan.config.protocol == Protocol::Memcached {
        return crate::memcached::COUNTED.get(at).copied().unwrap_or("other").into();
    }
    let command = plan.table.commands().get(at);
    command.map_or_else(|| "other".into(), |command| command.name.clone())
}
