//! The dashboard, the metrics, the status and the log.

use test_cluster::Cluster;

use super::{ctl, try_ctl};

const PUTS: &str = r#"ferrite_server_request_seconds_count{rpc="raw_put"}"#;

#[test]
fn a_node_reports_its_health_and_its_requests() {
    let cluster = Cluster::one(&[]);
    let node = &cluster.nodes[0];
    assert!(node.page("/").unwrap().contains("<title>Ferrite</title>"));
    let is_healthy = || {
        let output = try_ctl(&cluster, "status --json");
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("single_store")
    };
    cluster.wait_until("the status is healthy", is_healthy).unwrap();

    let before = node.metric(PUTS);
    ctl(&cluster, "put a 1");
    let is_counted = || node.metric(PUTS) > before;
    cluster.wait_until("the put is counted", is_counted).unwrap();
}

#[test]
fn only_an_unoptimized_server_names_the_install_command() {
    let cluster = Cluster::one(&[]);
    let is_logged = || cluster.nodes[0].log().contains("store started");
    cluster.wait_until("the start is logged", is_logged).unwrap();
    let log = cluster.nodes[0].log();
    let is_warning = |line: &&str| line.contains("not optimized") && line.contains("cargo install");
    assert_eq!(
        log.lines().filter(is_warning).count(),
        usize::from(cfg!(debug_assertions)),
        "{log}"
    );
}
