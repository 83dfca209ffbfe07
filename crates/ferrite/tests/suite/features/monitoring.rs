//! The dashboard, the metrics, the status and the log.

use test_cluster::Cluster;

const PUTS: &str = r#"ferrite_server_request_seconds_count{rpc="raw_put"}"#;

#[test]
fn a_node_reports_its_health_and_its_requests() {
    let cluster = Cluster::one(&[]);
    let node = &cluster.nodes[0];
    assert!(node.page("/").unwrap().contains("<title>Ferrite</title>"));
    let is_healthy = || {
        let output = cluster.run("status --json");
        output.status.success() && String::from_utf8_lossy(&output.stdout).contains("single_store")
    };
    cluster.wait_until("the status is healthy", is_healthy).unwrap();

    let before = node.metric(PUTS);
    cluster.must_run("put --raw a 1");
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

#[test]
#[cfg(target_os = "linux")]
fn a_profile_is_rejected_after_the_binary_was_replaced() {
    // The POSIX path has no heap profiles.
    if !testkit::has_or_skip(testkit::Capability::LinuxPath) {
        return;
    }
    // A hard link must be on the binary's file system.
    let built = std::path::Path::new(test_cluster::ferrite());
    let dir = tempfile::tempdir_in(built.parent().unwrap()).unwrap();
    let installed = dir.path().join("ferrite");
    std::fs::hard_link(built, &installed).unwrap();
    let launch = test_cluster::Launch::new(&installed);
    let mut cluster = launch.stopped(&[test_cluster::Part::Both]).unwrap();
    cluster.start_all();
    std::fs::remove_file(&installed).unwrap();
    std::fs::write(&installed, "the next release").unwrap();

    let profile = |kind: &str, format: &str| cluster.nodes[0].page(&format!("/debug/pprof/{kind}?seconds=1&format={format}"));
    for kind in ["profile", "heap"] {
        let error = profile(kind, "folded").unwrap_err().to_string();
        assert!(error.contains("409") && error.contains("restart the node"), "{error}");
    }
    assert!(profile("heap", "").unwrap().starts_with("heap_v2/"));
}
