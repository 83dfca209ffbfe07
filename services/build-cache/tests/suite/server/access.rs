//! Hashed credentials, health checks and the guards against web pages.

use std::fs::{self, File};

use blob_store::Key;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::common::{SECRET_HASH, binary, fresh, start_with};

const FOREIGN_HOST: (&str, &str) = ("host", "other.example");

#[tokio::test]
async fn health_checks_need_no_credentials() {
    let (_dir, server) = fresh("access.anonymous = 'none'");
    assert_eq!(server.status("GET", "/status", b""), 401);
    assert_eq!(server.status("GET", "/health", b""), 200);
    assert_eq!(server.status("HEAD", "/health", b""), 200);
    for service in ["", "google.bytestream.ByteStream", "/grpc.health.v1.Health/Check"] {
        let response = HealthClient::new(server.channel())
            .check(HealthCheckRequest { service: service.into() })
            .await;
        assert_eq!(response.expect(service).into_inner().status(), ServingStatus::Serving);
    }
}

#[test]
fn hashed_credentials_authenticate() {
    let dir = tempfile::tempdir().expect("a directory");
    let input = dir.path().join("password");
    fs::write(&input, "a: b\r\n").expect("writes");
    let output = binary()
        .arg("hash-password")
        .stdin(File::open(input).expect("opens"))
        .output();
    let hash = String::from_utf8(output.expect("runs").stdout).expect("text");
    let (hash, token) = (hash.trim(), Key::sha256(b"token").to_string());
    let user = format!("name = 'ci'\npassword-hash = '{hash}'\ntoken-sha256 = '{token}'");
    let server = start_with(dir.path(), &format!("[access]\nanonymous = 'none'\n[[access.users]]\n{user}"));
    for (user, expected) in [
        ("ci:a: b", 200),
        ("ci:", 401),
        ("other:a: b", 401),
        (&format!("ci:{hash}"), 401),
    ] {
        assert_eq!(server.status_as(user, "GET", "/status"), expected, "{user}");
    }
    for (token, expected) in [("token", 200), (&token, 401)] {
        assert_eq!(
            server
                .call("GET", "/status", &[("authorization", &format!("Bearer {token}"))], b"")
                .0,
            expected
        );
    }
}

#[test]
fn htpasswd_changes_apply_without_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("htpasswd");
    fs::write(
        &file,
        format!("\u{feff}ci:{SECRET_HASH}\r\n\r\n# comment\r\nreader:{SECRET_HASH}:note"),
    )
    .expect("writes");
    let config = format!("[access]\nanonymous = 'none'\nhtpasswd-file = {file:?}\n[[access.users]]\nname = 'reader'");
    let server = start_with(dir.path(), &config);
    let put = |user| server.status_as(user, "PUT", "/dav/a");
    assert_eq!(
        ["ci:secret", "ci:wrong", "reader:secret", "reader:", "new:secret"].map(put),
        [201, 401, 403, 401, 401]
    );

    fs::write(&file, format!("typo:hunter2\nnew:{SECRET_HASH}\n")).expect("writes");
    assert_eq!(["ci:secret", "typo:hunter2", "new:secret"].map(put), [401, 401, 201]);
    let log = server.log();
    assert!(
        log.contains("htpasswd:1: expected a bcrypt") && !log.contains("hunter2"),
        "{log}"
    );

    fs::remove_file(&file).expect("removes");
    assert_eq!(put("new:secret"), 401);
}

#[test]
fn web_pages_cannot_write() {
    let (_dir, server) = fresh("access.anonymous = 'admin'");
    assert_eq!(server.call("PUT", "/dav/a", &[("origin", &server.url())], b"kept").0, 201);
    let origin = ("origin", "http://other.example");
    // The last one is DNS rebinding, where the page and the server share an origin.
    for headers in [&[origin][..], &[("sec-fetch-site", "cross-site")], &[origin, FOREIGN_HOST]] {
        for (method, path) in [
            ("PUT", "/dav/a"),
            ("DELETE", "/admin/key/dav/a"),
            ("POST", "/v8/artifacts/events"),
        ] {
            assert_eq!(server.call(method, path, headers, b"").0, 403, "{method} {headers:?}");
        }
    }
    assert_eq!(server.call("GET", "/dav/a", &[], b"").2, b"kept");
}

#[test]
fn anonymous_admin_endpoints_reject_a_foreign_host() {
    let (_dir, server) = fresh("server.allowed-hosts = ['cache.example']\n[[access.users]]\ntoken = 't'\nrole = 'admin'");
    for path in ["/", "/status", "/metrics", "/health"] {
        for (host, expected) in [("other.example", 403), ("cache.example:443", 200), ("localhost:8980", 200)] {
            assert_eq!(server.call("GET", path, &[("host", host)], b"").0, expected, "{host}{path}");
        }
    }
    let purge = |headers| server.call("DELETE", "/admin/instance/a", headers, b"").0;
    assert_eq!(purge(&[FOREIGN_HOST]), 403);
    assert_eq!(purge(&[FOREIGN_HOST, ("authorization", "Bearer t")]), 200);
    assert_eq!(
        server.call("PUT", "/dav/a", &[FOREIGN_HOST], b"x").0,
        201,
        "build tools may use any name"
    );
}

#[test]
fn a_proxy_does_not_expose_an_unrestricted_cache() {
    for (config, expected) in [
        ("", [401, 401]),
        ("access.anonymous = 'read'", [401, 404]),
        ("server.allow-insecure = true", [201, 200]),
    ] {
        let (_dir, server) = fresh(config);
        for header in [
            ("x-forwarded-for", "192.0.2.1"),
            ("x-real-ip", "192.0.2.1"),
            ("forwarded", "for=192.0.2.1"),
        ] {
            let statuses = ["PUT", "GET"].map(|method| server.call(method, "/ccache/0123abcd", &[header], b"").0);
            assert_eq!(statuses, expected, "{config} {header:?}");
        }
    }
}

#[test]
fn grpc_is_not_served_over_http1() {
    let (_dir, server) = fresh("");
    let path = "/build.bazel.remote.execution.v2.Capabilities/GetCapabilities";
    for (kind, expected) in [("application/grpc", 415), ("application/grpc-web", 415), ("text/plain", 404)] {
        assert_eq!(
            server.call("POST", path, &[("content-type", kind)], b"").0,
            expected,
            "{kind}"
        );
    }
}
