//! Probes, metrics, `ctl status`, `ctl safe-to-stop` and the event list follow the present state of a cluster.

use serde_json::Value;
use test_cluster::{self, Cluster, Node, Part, Wait};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::process::{get, stderr};

/// Polls more slowly and for longer than [`crate::process::must`], because the checks start processes and wait for collectors.
const WAIT: Wait = Wait::up_to(test_cluster::TIMEOUT.saturating_mul(2)).every_ms(200);

fn page(node: &Node, path: &str) -> (u16, String) {
    get(&format!("http://{}/{path}", node.status))
}

/// Waits until `ctl status` and the metric for the alert report a condition.
fn must_report(cluster: &Cluster, observer: usize, code: &str, severity: &str) {
    let is_it = |reason: &Value| reason["code"] == code && reason["severity"] == severity && reason["since_ms"].is_u64();
    let is_listed = |status: &Value| status["reasons"].as_array().is_some_and(|all| all.iter().any(is_it));
    let series = format!(r#"ferrite_health_condition{{code="{code}",severity="{severity}"}}"#);
    WAIT.must_hold(code, || {
        cluster.nodes[observer].metric(&series) == 1.0 && cluster.ctl_json(&["status"]).iter().any(is_listed)
    });
}

fn safe_to_stop(cluster: &Cluster, args: &[&str]) -> (Option<i32>, String) {
    let output = cluster.ctl(&[&["safe-to-stop"], args].concat());
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
fn process_and_store_metrics_and_the_version_are_exported() {
    let cluster = Cluster::one_short(&[]);
    let (node, id) = (&cluster.nodes[0], cluster.nodes[0].store_id());
    assert!(cluster.ctl(&["put", "--raw", "k", "v"]).status.success() && cluster.ctl(&["data", "compact"]).status.success());
    assert!(cluster.ctl(&["get", "--raw", "k"]).status.success() && cluster.ctl(&["debug", "tso"]).status.success());
    let of_store = |name: &str| format!(r#"ferrite_{name}{{store="{id}"}}"#);
    let build = format!(
        r#"ferrite_build_info{{commit="{}",version="{}"}}"#,
        server::COMMIT,
        server::VERSION
    );
    for name in [
        "process_cpu_seconds_total",
        "process_start_time_seconds",
        "ferrite_pd_tso_seconds_count",
        &build,
        &of_store("raftstore_regions"),
        &of_store("raftstore_leaders"),
        &of_store("txn_gc_safe_point_timestamp_seconds"),
    ] {
        WAIT.must_hold(name, || node.metric(name) > 0.0);
    }
    if cfg!(target_os = "linux") {
        assert!(node.metric("process_resident_memory_bytes") > 1e6);
        assert!((1.0..node.metric("process_max_fds")).contains(&node.metric("process_open_fds")));
    }
    let lookups = |labels: &str| node.metric(&format!("ferrite_engine_cache_lookups_total{{{labels}}}"));
    WAIT.must_hold("a cached row is read", || {
        cluster.ctl(&["get", "--raw", "k"]).status.success() && lookups(r#"cache="row",outcome="hit""#) > 0.0
    });
    assert!(lookups(r#"cache="block",outcome="miss""#) > 0.0);
    assert!(page(node, "metrics").1.contains(&of_store("engine_compaction_backlog_bytes")));

    let store = cluster.ctl_json(&["store"]).remove(0);
    assert_eq!(store["version"], server::VERSION);
    assert!(String::from_utf8_lossy(&cluster.ctl(&["store"]).stdout).contains(server::VERSION));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn graceful_shutdown_is_not_ready_but_live() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let config = dir.path().join("ferrite.toml");
    std::fs::write(&config, "server.drain = \"60s\"\n").expect("write the configuration");
    let cluster = Cluster::one(&["--config", config.to_str().expect("a plain path")]);
    let node = &cluster.nodes[0];
    let store = node.report()["stores"][0]["address"].as_str().expect("an address").to_owned();
    let mut watches = Vec::new();
    for address in [store, node.pd_addr.to_string()] {
        let channel = tonic::transport::Channel::from_shared(format!("http://{address}")).expect("a URL");
        let mut client = HealthClient::new(channel.connect().await.expect("connect"));
        let mut watch = client.watch(HealthCheckRequest::default()).await.expect("watch").into_inner();
        let first = watch.message().await.expect("a status").expect("an open stream");
        assert_eq!(first.status(), ServingStatus::Serving);
        watches.push(watch);
    }
    // The open streams keep the process draining.
    rustix::process::kill_process(node.pid(), rustix::process::Signal::TERM).expect("a child takes signals");
    for watch in &mut watches {
        let next = watch.message().await.expect("a status").expect("an open stream");
        assert_eq!(next.status(), ServingStatus::NotServing);
    }
    assert_eq!(
        page(node, "ready"),
        (503, "not ready: the process is shutting down\n".to_owned())
    );
    assert_eq!((page(node, "live").0, node.metric("ferrite_server_ready")), (200, 0.0));
}

#[test]
fn only_a_debug_build_shortens_its_timers_and_warns_about_it() {
    let warns = |cluster: Cluster| {
        WAIT.must_hold("the start is logged", || cluster.nodes[0].log().contains("store started"));
        cluster.nodes[0].log().contains("timers are shortened")
    };
    assert_eq!(warns(Cluster::one_short(&[])), cfg!(debug_assertions));
    assert!(!warns(Cluster::one(&[])));
}

#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn crash_loop_and_impossible_placement_are_reported() {
    let mut cluster = Cluster::three_short(&[]);
    cluster.must_be_replicated();
    let store = cluster.nodes[1].store_id().to_string();
    let drain = cluster.ctl(&["store", "drain", &store]);
    assert!(
        drain.status.code() == Some(2) && stderr(&drain).contains("could not finish"),
        "{drain:?}"
    );

    let rule = [
        "placement",
        "rule",
        "set",
        "geo/far",
        "--role",
        "learner",
        "--count",
        "1",
        "--constraint",
        "zone=far",
    ];
    assert!(cluster.ctl(&rule).status.success());
    (0..3).for_each(|_| cluster.restart_with(3, &[]));
    must_report(&cluster, 0, "crash_loop", "warning");
    must_report(&cluster, 0, "rule_unsatisfiable", "warning");
    WAIT.must_hold("the crash loop makes a stop unsafe", || {
        safe_to_stop(&cluster, &[&store]).1.contains("crashes repeatedly")
    });
}

/// Keeps the default timing of the dashboard's polls.
#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn lost_quorum_is_reported_and_its_events_reach_the_other_members() {
    let mut cluster = Cluster::start(&[Part::Both, Part::Both, Part::Both], &[]);
    cluster.must_be_replicated();
    assert_eq!(safe_to_stop(&cluster, &["pd-2", "--wait", "60s"]).0, Some(0));
    assert_eq!(safe_to_stop(&cluster, &["pd-9", "--wait", "60s"]).0, Some(2));

    cluster.nodes[2].kill();
    assert_eq!(safe_to_stop(&cluster, &["pd-2"]).0, Some(1));
    WAIT.must_hold("both quorums are named", || {
        let (_, reasons) = safe_to_stop(&cluster, &["pd-2"]);
        reasons.contains("PD would have no quorum") && reasons.contains("is down\nreason  region")
    });

    cluster.nodes[1].kill();
    must_report(&cluster, 0, "pd_no_leader", "critical");
    WAIT.must_hold("the survivor is not ready", || page(&cluster.nodes[0], "ready").0 == 503);
    assert_eq!(page(&cluster.nodes[0], "live").0, 200);

    let has_outage = |node: &Node| page(node, "dashboard/api/events").1.contains("PD has no leader");
    let is_copied = |node: &Node| {
        let journal = std::fs::read_to_string(node.data_dir().join("pd/events.json"));
        journal.is_ok_and(|journal| journal.contains("PD has no leader"))
    };
    WAIT.must_hold("the survivor has recorded the outage", || is_copied(&cluster.nodes[0]));
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    cluster.nodes.iter_mut().for_each(Node::must_be_ready);
    WAIT.must_hold("the others have copied the events", || cluster.nodes.iter().all(is_copied));
    cluster.nodes[0].kill();
    WAIT.must_hold("the events are served", || has_outage(&cluster.nodes[1]));
}
