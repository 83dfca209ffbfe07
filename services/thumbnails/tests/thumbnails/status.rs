//! The status and metrics listeners reject requests from web pages of other sites.

use crate::common::{Server, call};

#[test]
fn foreign_hosts_and_cross_site_purges_are_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let metrics = format!("127.0.0.1:{}", testkit::free_port());
    let server = Server::start(
        dir.path(),
        &format!("[server]\nallowed-hosts = [\"admin.example\"]\nmetrics-addr = \"{metrics}\"\n"),
    );
    let (status, purge) = (&server.status_addr, "/purge/local:///a.png");
    for (addr, method, path, header, expected) in [
        (status, "GET", "/metrics", ("host", "other.example"), 403),
        (status, "DELETE", purge, ("host", "other.example"), 403),
        (status, "DELETE", purge, ("origin", "http://other.example"), 403),
        (status, "DELETE", purge, ("sec-fetch-site", "cross-site"), 403),
        (status, "DELETE", purge, ("host", "admin.example:8986"), 200),
        (&metrics, "GET", "/metrics", ("host", "other.example"), 403),
        (&metrics, "GET", "/metrics", ("host", "localhost"), 200),
        (&metrics, "DELETE", purge, ("host", "localhost"), 405),
        (&server.addr, "GET", "/health", ("host", "other.example"), 200),
        (&server.addr, "DELETE", purge, ("origin", "http://other.example"), 405),
    ] {
        assert_eq!(
            call(addr, method, path, &[header]).status,
            expected,
            "{method} {path} {header:?}"
        );
    }
}
