//! The dashboard, the metrics, the status and the log.

use test_cluster::Cluster;

use super::{ctl, try_ctl};

const PUTS: &str = r#"ferrite_server_request_seconds_count{rpc="raw_put"}"#;

#[test]
fn a_node_reports_its_health_and_its_requests() {
    let cluster = Cluster::one(&[]);
    let node = &cluster.nodes[0];
    assert!(node.page("/").unwrap().contains("<title>Ferrite</title>"));
    let is_healthy = || try_ctl(&cluster, "status").status.success();
    cluster.wait_until("the status is healthy", is_healthy).unwrap();
    assert!(ctl(&cluster, "status --json").contains("single_store"));

    let before = node.metric(PUTS);
    ctl(&cluster, "put a 1");
    let is_counted = || node.metric(PUTS) > before;
    cluster.wait_until("the put is counted", is_counted).unwrap();
}

#[test]
fn only_an_unoptimized_server_names_the_install_command() {
    let log = Cluster::one(&[]).nodes[0].log();
    let is_warning = |line: &&str| line.contains("not optimized") && line.contains("cargo install");
    assert_eq!(
        log.lines().filter(is_warning).count(),
        usize::from(cfg!(debug_assertions)),
        "{log}"
    );
}
