//! The rules of Nx's, Turborepo's and Gradle's HTTP protocols.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::common::{fresh, noise, wait_until};

#[test]
fn nx_keeps_the_upload_that_finishes_first() {
    let (_dir, server) = fresh("");
    for len in [10, 500_000] {
        let (path, body) = (format!("/v1/cache/{len}"), noise(1, len));
        let mut slow = TcpStream::connect(&server.addr).expect("connects");
        write!(
            slow,
            "PUT {path} HTTP/1.1\r\nconnection: close\r\ncontent-length: {len}\r\n\r\n"
        )
        .expect("sends");
        wait_until("the upload has started", || server.stats()["uploads"] == 1);
        assert_eq!(server.status("PUT", &path, b"first"), 200);
        slow.write_all(&body).expect("sends");
        let mut response = String::new();
        slow.read_to_string(&mut response).expect("reads");
        assert!(response.starts_with("HTTP/1.1 409"), "{response}");
        assert_eq!(server.status("PUT", &path, &body), 409);
        assert_eq!(server.call("GET", &path, &[], b"").2, b"first");
    }
}

#[test]
fn nx_cannot_overwrite_an_entry_in_a_tier() {
    let tier = tempfile::tempdir().expect("a directory");
    let config = format!("[upstream]\nurl = 'file://{}'\nmode = 'write-through'", tier.path().display());
    let [(_a, first), (_b, second)] = [fresh(&config), fresh(&config)];
    assert_eq!(first.status("PUT", "/v1/cache/1", b"first"), 200);
    assert_eq!(second.status("PUT", "/v1/cache/1", b"second"), 409);
    assert_eq!(second.call("GET", "/v1/cache/1", &[], b"").2, b"first");
}

#[test]
fn rejected_uploads_are_read_to_the_end_and_get_a_tolerated_status() {
    let body = vec![0; 80 << 20];
    for (config, expected) in [
        ("store.blob-max = '1MiB'", [403, 413, 413]),
        ("store.size-max = '16MiB'", [403, 200, 413]),
        ("access.anonymous = 'read'", [403, 200, 413]),
    ] {
        let (_dir, server) = fresh(config);
        let paths = ["/v1/cache/1", "/cache/1", "/v8/artifacts/1"];
        assert_eq!(paths.map(|path| server.status("PUT", path, &body)), expected, "{config}");
        assert_eq!(paths.map(|path| server.status("GET", path, b"")), [404; 3], "{config}");
    }
}

#[test]
fn authentication_errors_use_the_format_of_the_protocol() {
    let (_dir, server) = fresh("[access]\nanonymous = 'none'\n[[access.users]]\ntoken = 't'");
    for headers in [&[][..], &[("authorization", "Bearer wrong")]] {
        for method in ["GET", "PUT"] {
            let (status, fields, _) = server.call(method, "/v1/cache/1", headers, b"");
            assert_eq!((status, &*fields["content-type"]), (401, "text/plain"));
            let (status, _, body) = server.call(method, "/v8/artifacts/1", headers, b"");
            let body: Value = serde_json::from_slice(&body).expect("JSON");
            assert_eq!(
                json!([status, body["code"], body["error"]["code"]]),
                json!([401, "unauthorized", "unauthorized"])
            );
        }
    }
}

#[test]
fn turborepo_preflight_allows_the_token_but_no_origin() {
    let (_dir, server) = fresh("access.anonymous = 'none'");
    for path in ["", "/1?slug=a", "/status", "/events"] {
        let (status, fields, _) = server.call("OPTIONS", &format!("/v8/artifacts{path}"), &[], b"");
        assert_eq!(status, 200);
        assert!(fields["access-control-allow-headers"].contains("Authorization"));
        assert!(!fields.contains_key("access-control-allow-origin"));
    }
}

#[test]
fn turborepo_queries_follow_the_schema() {
    let (_dir, server) = fresh("");
    assert_eq!(server.status("PUT", "/v8/artifacts/1", b"abc"), 202);
    let body = server.call("POST", "/v8/artifacts", &[], br#"{"hashes": ["1"]}"#).2;
    let body: Value = serde_json::from_slice(&body).expect("JSON");
    assert_eq!(body, json!({ "1": { "size": 3, "taskDurationMs": 0 } }));
    assert_eq!(server.status("POST", "/v8/artifacts", b"{}"), 400);
}

#[test]
fn both_gradle_paths_share_their_entries() {
    let (_dir, server) = fresh("");
    server.round_trip("/cache/0a1b", 200, b"entry");
    assert_eq!(server.call("GET", "/gradle/0a1b", &[], b"").2, b"entry");
}
