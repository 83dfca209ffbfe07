//! Metrics in Prometheus' text form, made from the threads' counts when somebody asks. `prometheus-client` would want counts of its own kind, see
//! [`crate::meter`].

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use crate::config::Protocol;
use crate::insight::Insight;
use crate::meter::{BUCKETS, Latencies, NodeSheet, Sheet, bucket_bound};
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

/// All metrics.
pub fn render(insight: &Insight, plans: &[Arc<PoolPlan>]) -> String {
    let mut page = String::new();
    pools(&mut page, insight);
    nodes(&mut page, insight, plans);
    commands(&mut page, insight, plans);
    page
}

fn head(page: &mut String, name: &str, kind: &str, help: &str) {
    let _ = writeln!(
        page,
        "# HELP ferrite_cache_proxy_{name} {help}\n# TYPE ferrite_cache_proxy_{name} {kind}"
    );
}

fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

type PoolFigure = (&'static str, &'static str, &'static str, fn(&Sheet) -> u64);

const POOL_FIGURES: &[PoolFigure] = &[
    ("clients", "gauge", "Open client connections.", |sheet| sheet.clients.get()),
    ("clients_total", "counter", "Accepted client connections.", |sheet| {
        sheet.clients_total.get()
    }),
    ("private_connections", "gauge", "Dedicated server connections.", |sheet| {
        sheet.private.get()
    }),
    ("received_bytes_total", "counter", "Bytes from clients.", |sheet| {
        sheet.bytes_in.get()
    }),
    ("sent_bytes_total", "counter", "Bytes to clients.", |sheet| {
        sheet.bytes_out.get()
    }),
    (
        "big_total",
        "counter",
        "Requests and replies of at least server.big.",
        |sheet| sheet.big.get(),
    ),
    (
        "rate_limited_total",
        "counter",
        "Requests rejected by a user's rate limit.",
        |sheet| sheet.rate_limited.get(),
    ),
    (
        "malformed_total",
        "counter",
        "Clients closed for malformed requests.",
        |sheet| sheet.malformed.get(),
    ),
    (
        "redirects_total",
        "counter",
        "Requests redirected by MOVED or ASK.",
        |sheet| sheet.redirects.get(),
    ),
    ("mirrored_total", "counter", "Requests that were mirrored.", |sheet| {
        sheet.mirrored.get()
    }),
    (
        "unmirrored_total",
        "counter",
        "Transactions that were too large to be mirrored.",
        |sheet| sheet.unmirrored.get(),
    ),
    (
        "hedges_total",
        "counter",
        "Reads that were also sent to a second server.",
        |sheet| sheet.hedges.get(),
    ),
];

fn pools(page: &mut String, insight: &Insight) {
    let rows = insight.pools();
    for (name, kind, help, of) in POOL_FIGURES {
        let mut sums = BTreeMap::<&str, u64>::new();
        for (pool, sheet) in &rows {
            *sums.entry(pool).or_default() += of(sheet);
        }
        head(page, name, kind, help);
        for (pool, sum) in sums {
            let _ = writeln!(page, "ferrite_cache_proxy_{name}{{pool=\"{}\"}} {sum}", escaped(pool));
        }
    }
}

type NodeFigure = (&'static str, &'static str, &'static str, fn(&NodeSheet) -> u64);

const NODE_FIGURES: &[NodeFigure] = &[
    ("server_requests_total", "counter", "Requests sent to a server.", |sheet| {
        sheet.requests.get()
    }),
    (
        "server_failures_total",
        "counter",
        "Connections to a server that failed.",
        |sheet| sheet.failures.get(),
    ),
    (
        "server_timeouts_total",
        "counter",
        "Connections to a server that timed out.",
        |sheet| sheet.timeouts.get(),
    ),
    (
        "server_refused_total",
        "counter",
        "Requests rejected by in-flight-max.",
        |sheet| sheet.refused.get(),
    ),
    ("server_in_flight", "gauge", "Requests in flight to a server.", |sheet| {
        sheet.in_flight.get()
    }),
    ("server_connections", "gauge", "Connections to a server.", |sheet| {
        sheet.connections.get()
    }),
    (
        "server_connects_total",
        "counter",
        "Connection attempts to a server.",
        |sheet| sheet.connects.get(),
    ),
    ("server_errors_total", "counter", "Error replies of a server.", |sheet| {
        sheet.errors.get()
    }),
    ("server_received_bytes_total", "counter", "Bytes from a server.", |sheet| {
        sheet.bytes_in.get()
    }),
    ("server_sent_bytes_total", "counter", "Bytes to a server.", |sheet| {
        sheet.bytes_out.get()
    }),
];

fn nodes(page: &mut String, insight: &Insight, plans: &[Arc<PoolPlan>]) {
    let rows = insight.nodes();
    for (name, kind, help, of) in NODE_FIGURES {
        let mut sums = BTreeMap::<(&str, &str), u64>::new();
        for (pool, addr, sheet) in &rows {
            *sums.entry((pool, addr)).or_default() += of(sheet);
        }
        head(page, name, kind, help);
        for ((pool, addr), sum) in sums {
            let (pool, addr) = (escaped(pool), escaped(addr));
            let _ = writeln!(page, "ferrite_cache_proxy_{name}{{pool=\"{pool}\",server=\"{addr}\"}} {sum}");
        }
    }
    let mut sums = BTreeMap::<(&str, &str), Histogram>::new();
    for (pool, addr, sheet) in &rows {
        sums.entry((pool, addr)).or_default().add(&sheet.latencies);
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

fn commands(page: &mut String, insight: &Insight, plans: &[Arc<PoolPlan>]) {
    let mut sums = BTreeMap::<(String, String), CommandSums>::new();
    for (pool, sheet) in insight.pools() {
        let plan = plans.iter().find(|plan| plan.config.name == pool);
        for (at, command) in sheet.commands.iter().enumerate() {
            if command.requests.get() == 0 {
                continue;
            }
            // The last place is shared by those that were learnt after the sheet was made.
            let name = if at + 1 == sheet.commands.len() {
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
