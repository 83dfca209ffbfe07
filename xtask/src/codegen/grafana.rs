//! Generates the Grafana dashboard.

use serde_json::{Value, json};

use self::Query::{Active, Age, Busiest, Conditions, Gauge, Highest, HitShare, Latest, P99, Rate};

pub const PATH: &str = "docs/grafana.json";
const PANELS_PER_LINE: usize = 3;
const WIDTH: usize = 24 / PANELS_PER_LINE;
const HEIGHT: usize = 8;
const BUSIEST_MAX: usize = 8;

#[derive(Clone, Copy)]
enum Query {
    Gauge,
    /// A gauge that several nodes report for the whole cluster.
    Highest,
    Rate,
    /// The highest rates above zero.
    Busiest,
    P99,
    /// The series of a gauge that are not zero on some node.
    Active,
    /// Like `Active`, for the problems whose health codes match a regular expression.
    Conditions(&'static str),
    /// The time since a gauge's oldest timestamp.
    Age,
    /// The time since a gauge's newest timestamp.
    Latest,
    /// The share of a counter's rate that has the outcome `hit`.
    HitShare,
}

/// Title, query, metric, the label to group by, and Grafana's unit.
type Panel = (&'static str, Query, &'static str, &'static str, &'static str);

#[rustfmt::skip]
const SECTIONS: &[(&str, &[Panel])] = &[
    ("Health", &[
        ("Conditions", Active, "ferrite_health_condition", "code", "short"),
        ("Ready", Gauge, "ferrite_server_ready", "instance", "short"),
        ("Nodes by version", Gauge, "ferrite_build_info", "version", "short"),
        ("Stores down", Gauge, "ferrite_pd_silent_stores", "job", "short"),
        ("Regions without a quorum", Gauge, "ferrite_pd_regions_down", "job", "short"),
        ("Under-replicated regions", Gauge, "ferrite_pd_regions_lacking", "job", "short"),
        ("Regions to repair", Gauge, "ferrite_pd_repair_regions", "job", "short"),
        ("Data to repair", Gauge, "ferrite_pd_repair_remaining_bytes", "job", "bytes"),
        ("Expected repair time", Gauge, "ferrite_pd_repair_remaining_seconds", "job", "s"),
    ]),
    ("Nodes", &[
        ("CPU cores", Rate, "process_cpu_seconds_total", "instance", "short"),
        ("Resident memory", Gauge, "process_resident_memory_bytes", "instance", "bytes"),
        ("Open files", Gauge, "process_open_fds", "instance", "short"),
        ("Uptime", Age, "process_start_time_seconds", "instance", "s"),
        ("Regions", Gauge, "ferrite_raftstore_regions", "store", "short"),
        ("Leaders", Gauge, "ferrite_raftstore_leaders", "store", "short"),
    ]),
    ("Requests", &[
        ("Throughput of the busiest RPCs", Busiest, "ferrite_server_request_seconds_count", "rpc", "reqps"),
        ("Latency, p99", P99, "ferrite_server_request_seconds", "rpc", "s"),
        ("Errors", Rate, "ferrite_server_request_errors_total", "kind", "reqps"),
        ("Throughput by node", Rate, "ferrite_server_request_seconds_count", "instance", "reqps"),
        ("Slow requests", Rate, "ferrite_server_slow_requests_total", "instance", "reqps"),
        ("Read pool tasks", Gauge, "ferrite_read_pool_tasks", "instance", "short"),
    ]),
    ("Transactions", &[
        ("Command latency, p99", P99, "ferrite_txn_command_seconds", "command", "s"),
        ("Lock waiters", Gauge, "ferrite_txn_lock_waiters", "instance", "short"),
        ("Deadlocks", Rate, "ferrite_txn_deadlocks_total", "instance", "ops"),
        ("Timestamp latency, p99", P99, "ferrite_pd_tso_seconds", "instance", "s"),
        ("Age of the GC safe point", Age, "ferrite_txn_gc_safe_point_timestamp_seconds", "store", "s"),
        ("Records deleted by GC", Rate, "ferrite_txn_gc_records_total", "instance", "ops"),
    ]),
    ("Raft and PD", &[
        ("Log write and sync, p99", P99, "ferrite_raftstore_log_write_seconds", "instance", "s"),
        ("Apply, p99", P99, "ferrite_raftstore_apply_seconds", "instance", "s"),
        ("Dropped messages", Rate, "ferrite_server_raft_messages_dropped_total", "reason", "ops"),
        ("Region events", Rate, "ferrite_raftstore_region_events_total", "kind", "ops"),
        ("PD events", Rate, "ferrite_pd_events_total", "kind", "ops"),
        ("PD log write, p99", P99, "ferrite_pd_log_seconds", "instance", "s"),
    ]),
    ("Storage", &[
        ("Free disk space", Gauge, "ferrite_server_disk_free_bytes", "instance", "bytes"),
        ("SST writes", Rate, "ferrite_engine_sst_written_bytes_total", "source", "binBps"),
        ("Blob file writes", Rate, "ferrite_engine_blob_written_bytes_total", "source", "binBps"),
        ("Time in write stalls", Rate, "ferrite_engine_stall_seconds_sum", "instance", "percentunit"),
        ("Compaction backlog", Gauge, "ferrite_engine_compaction_backlog_bytes", "store", "bytes"),
        ("Cache hits", HitShare, "ferrite_engine_cache_lookups_total", "cache", "percentunit"),
        ("Corrupt replicas", Gauge, "ferrite_raftstore_corrupt_replicas", "instance", "short"),
    ]),
    ("Backups and standbys", &[
        ("Age of the latest backup", Latest, "ferrite_pd_last_backup_timestamp_seconds", "job", "s"),
        ("Lag of log backups and standbys", Highest, "ferrite_pd_job_lag_seconds", "kind", "s"),
        ("Problems of jobs", Conditions("(backup|agent|job).*"), "ferrite_health_condition", "code", "short"),
        ("Backup writes", Rate, "ferrite_backup_written_bytes_total", "instance", "binBps"),
        ("Restored data", Rate, "ferrite_backup_restored_bytes_total", "instance", "binBps"),
        ("Unfinished restores and migrations", Highest, "ferrite_pd_unfinished_jobs", "job", "short"),
    ]),
    ("Tenants", &[
        ("Requests of tenants", Rate, "ferrite_server_tenant_requests_total", "instance", "reqps"),
        ("Throttled by a rate quota", Rate, "ferrite_server_tenant_throttled_total", "instance", "reqps"),
        ("Denied requests", Rate, "ferrite_server_requests_denied_total", "instance", "reqps"),
        ("A space quota is reached", Conditions("keyspace_full"), "ferrite_health_condition", "code", "short"),
    ]),
];

pub fn dashboard() -> String {
    let (mut panels, mut top) = (Vec::new(), 0);
    for (title, section) in SECTIONS {
        let position = json!({ "x": 0, "y": top, "w": 24, "h": 1 });
        panels.push(json!({ "id": panels.len() + 1, "type": "row", "title": title, "gridPos": position }));
        top += 1;
        for line in section.chunks(PANELS_PER_LINE) {
            for (column, each) in line.iter().enumerate() {
                panels.push(panel(panels.len() + 1, column * WIDTH, top, *each));
            }
            top += HEIGHT;
        }
    }
    let dashboard = json!({
        "uid": "ferrite",
        "title": "Ferrite",
        "description": "Generated by `cargo xtask codegen`.",
        "schemaVersion": 39,
        "refresh": "30s",
        "graphTooltip": 1,
        "time": { "from": "now-3h", "to": "now" },
        "templating": { "list": [
            { "name": "datasource", "type": "datasource", "query": "prometheus" },
            variable("job", "label_values(ferrite_server_ready, job)"),
            variable("instance", "label_values(ferrite_server_ready{job=~\"$job\"}, instance)"),
        ] },
        "panels": panels,
    });
    format!("{dashboard:#}\n")
}

fn datasource() -> Value {
    json!({ "type": "prometheus", "uid": "${datasource}" })
}

fn variable(name: &str, query: &str) -> Value {
    json!({ "name": name, "type": "query", "datasource": datasource(), "query": query, "refresh": 2, "multi": true, "includeAll": true })
}

/// Many metrics appear only with their first event. Until then, the result is one series named `none`, so a panel has no data only
/// if no node is scraped.
fn expression(query: Query, metric: &str, label: &str) -> String {
    let filter = r#"job=~"$job", instance=~"$instance""#;
    let series = format!("{metric}{{{filter}}}");
    let rate = |series: &str| format!("sum by ({label}) (rate({series}[$__rate_interval]))");
    let values = match query {
        Gauge => format!("sum by ({label}) ({series})"),
        Highest => format!("max by ({label}) ({series})"),
        Rate => rate(&series),
        Busiest => format!("topk({BUSIEST_MAX}, {} > 0)", rate(&series)),
        P99 => {
            format!("histogram_quantile(0.99, sum by (le, {label}) (rate({metric}_bucket{{{filter}}}[$__rate_interval]))) > 0")
        }
        Active => format!("max by ({label}) ({series}) > 0"),
        Conditions(codes) => format!(r#"max by ({label}) ({metric}{{{filter}, code=~"{codes}", severity!="notice"}}) > 0"#),
        Age => format!("time() - min by ({label}) ({series} > 0)"),
        Latest => format!("time() - max by ({label}) ({series} > 0)"),
        HitShare => format!(
            "{} / {}",
            rate(&format!(r#"{metric}{{{filter}, outcome="hit"}}"#)),
            rate(&series)
        ),
    };
    let absent = match query {
        Gauge | Highest | Rate | Busiest | Active | Conditions(_) => "0",
        // For example, an age of zero would claim a fresh backup.
        P99 | Age | Latest | HitShare => "NaN",
    };
    format!(r#"{values} or on () label_replace({absent} * max(ferrite_server_ready{{{filter}}}), "{label}", "none", "", "")"#)
}

fn panel(id: usize, left: usize, top: usize, (title, query, metric, label, unit): Panel) -> Value {
    let expression = expression(query, metric, label);
    json!({
        "id": id,
        "type": "timeseries",
        "title": title,
        "datasource": datasource(),
        "gridPos": { "x": left, "y": top, "w": WIDTH, "h": HEIGHT },
        "fieldConfig": { "defaults": { "unit": unit, "min": 0 }, "overrides": [] },
        "targets": [{ "refId": "A", "expr": expression, "legendFormat": format!("{{{{{label}}}}}") }],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codegen::{metrics, read};

    /// The row of the metrics reference that a time series belongs to.
    fn row_of<'a>(reference: &'a str, series: &str) -> Option<&'a str> {
        let histogram = ["_bucket", "_count", "_sum"]
            .iter()
            .find_map(|suffix| series.strip_suffix(suffix));
        let start = histogram.map_or(format!("| `{series}` |"), |name| format!("| `{name}` | histogram |"));
        reference.lines().find(|row| row.starts_with(&start))
    }

    #[test]
    fn dashboards_and_alerts_name_only_registered_metrics() {
        let reference = metrics::page().unwrap();
        for text in [
            dashboard(),
            read("docs/alerts.yml"),
            read("docs/reference/health-codes.md"),
            read("crates/dashboard/src/sampler.rs"),
        ] {
            let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let mut names: Vec<_> = words
                .filter(|word| (word.starts_with("ferrite_") || word.starts_with("process_")) && !word.ends_with('_'))
                .collect();
            assert!(names.len() > 5);
            names.retain(|name| row_of(&reference, name).is_none());
            assert!(names.is_empty(), "no such metrics: {names:?}");
        }
        for (title, _, metric, label, _) in SECTIONS.iter().flat_map(|(_, panels)| *panels) {
            let has_label = row_of(&reference, metric).unwrap().contains(&format!("`{label}`"));
            assert!(has_label || ["job", "instance"].contains(label), "{title}: no label {label}");
        }
        assert_eq!(row_of(&reference, "ferrite_server_ready_bucket"), None);
    }
}
