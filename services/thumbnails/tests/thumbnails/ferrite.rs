//! Tests against a real Ferrite cluster process: sources stored in it, and results that two servers share through it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::{ClientOptions, RawClient};
use test_cluster::Playground;

use crate::common::{Server, call, quarters, to_png};
use crate::origin::Origin;

/// The timeout is generous, because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Writes `value` under `key` with the public client.
fn put(cluster: &Playground, key: &str, value: Vec<u8>) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let options = ClientOptions {
            deadline: TIMEOUT,
            ..ClientOptions::default()
        };
        let client = RawClient::connect(&cluster.pds, options).await.expect("connects");
        client.put(key.to_owned(), value).await.expect("writes");
    });
}

fn wait_until(what: &str, holds: impl FnMut() -> bool) {
    testkit::Wait::up_to(TIMEOUT).every_ms(10).must_hold(what, holds);
}

fn puts(server: &Server, outcome: &str) -> f64 {
    server.metric(&format!(
        "ferrite_thumbnails_cluster_total{{call=\"put\",outcome=\"{outcome}\"}}"
    ))
}

#[test]
fn a_purge_reaches_another_server_although_the_origin_answers_304() {
    let [old, new] = [quarters(80, 40), quarters(40, 40)].map(|picture| to_png(&picture));
    let is_new = Arc::new(AtomicBool::new(false));
    let serves_new = is_new.clone();
    let origin = Origin::start(move |_, head| {
        if head.contains("if-modified-since") {
            return ("304 Not Modified".into(), Vec::new());
        }
        let picture = if serves_new.load(Ordering::SeqCst) { &new } else { &old };
        (
            "200 OK\r\nlast-modified: Sun, 06 Nov 1994 08:49:37 GMT".into(),
            picture.clone(),
        )
    });
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = Playground::start(&test_cluster::binary().expect("is built"), &[]).expect("starts");
    let toml = format!(
        "[http]\nallow-loopback = true\n[cache]\nfresh = \"0s\"\n\
         [ferrite]\nendpoints = [\"{}\"]\nresults = \"thumbs/\"\ntimeout = \"10s\"\n",
        cluster.pd()
    );
    let (purging, other) = (Server::start(dir.path(), &toml), Server::start(dir.path(), &toml));
    let source = format!("http://{}/a.png", origin.addr);
    let height = |server: &Server| server.get(&format!("/_/w:20/plain/{source}")).picture().2;
    assert_eq!(height(&other), 10);
    is_new.store(true, Ordering::SeqCst);
    assert_eq!(height(&other), 10, "revalidation does not notice the change");
    assert_eq!(
        call(&purging.status_addr, "DELETE", &format!("/purge/{source}"), &[]).status,
        200
    );
    assert_eq!([height(&other), height(&purging)], [20, 20]);
}

#[test]
fn a_cluster_has_sources_and_shares_results() {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = Playground::start(&test_cluster::binary().expect("is built"), &[]).expect("starts");
    put(&cluster, "photos/a b.png", to_png(&quarters(80, 40)));
    put(&cluster, "secrets/a.png", to_png(&quarters(80, 40)));
    let toml = format!(
        "[ferrite]\nendpoints = [\"{}\"]\nsources = \"photos/\"\nresults = \"thumbs/\"\ntimeout = \"20s\"\n",
        cluster.pd()
    );
    let (one, other) = (Server::start(dir.path(), &toml), Server::start(dir.path(), &toml));
    let path = "/_/w:20/plain/ferrite:///a%20b.png@webp";
    let first = one.get(path);
    assert_eq!(first.status, 200, "{}", String::from_utf8_lossy(&first.body));
    assert_eq!(
        (first.picture(), first.header("cache-status")),
        (("webp", 20, 10), "ferrite-thumbnails; fwd=uri-miss")
    );
    for (source, status) in [
        ("ferrite:///none.png", 404),
        ("ferrite:///", 400),
        ("ferrite:///../secrets/a.png", 404),
    ] {
        assert_eq!(one.get(&format!("/_/w:20/plain/{source}")).status, status, "{source}");
    }
    let info = one.get("/info/_/plain/ferrite:///a%20b.png");
    assert!(info.status == 200 && String::from_utf8_lossy(&info.body).contains("\"width\":80"));

    wait_until("the result is sent", || puts(&one, "sent") >= 1.0);
    let shared = other.get(path);
    assert_eq!(shared.header("cache-status"), "ferrite-thumbnails; hit; detail=cluster");
    assert_eq!(
        (shared.body, shared.headers["etag"].as_str()),
        (first.body.clone(), first.header("etag"))
    );
    assert_eq!(
        other.get(path).header("cache-status"),
        "ferrite-thumbnails; hit; detail=memory"
    );
    // A server with different output settings does not share these results.
    let better = Server::start(dir.path(), &format!("{toml}[output]\nquality-webp = 95\n"));
    assert_eq!(better.get(path).header("cache-status"), "ferrite-thumbnails; fwd=uri-miss");
    // Nor does a site with other sources.
    let blog = Server::start(dir.path(), &toml.replace("photos/", "blog/"));
    assert_eq!(blog.get(path).status, 404);
    // The cluster has no TTLs, so it rejects this server's writes. Its reads continue.
    let rejected = Server::start(dir.path(), &format!("{toml}api = \"v1ttl\"\nresults-ttl = \"24h\"\n"));
    for width in 1..4 {
        assert_eq!(rejected.get(&path.replace("w:20", &format!("w:{width}"))).status, 200);
    }
    wait_until("the writes are rejected", || puts(&rejected, "failed") >= 3.0);
    assert_eq!(
        rejected.get(path).header("cache-status"),
        "ferrite-thumbnails; hit; detail=cluster"
    );

    // A purge on one server also applies to the cluster.
    let purged = call(&one.status_addr, "DELETE", "/purge/ferrite%3A%2F%2F%2Fa%20b.png", &[]);
    assert_eq!(purged.status, 200, "{}", String::from_utf8_lossy(&purged.body));
    let new = Server::start(dir.path(), &toml);
    assert_eq!(new.get(path).header("cache-status"), "ferrite-thumbnails; fwd=uri-miss");

    // With the cluster down, its sources fail but all others are served. The circuit breaker soon stops requests from waiting for
    // it.
    let impatient = Server::start(dir.path(), &toml.replace("20s", "1s"));
    std::fs::write(dir.path().join("local.png"), to_png(&quarters(80, 40))).expect("writes");
    let mut requests = 0;
    let mut must_render = || {
        requests += 1;
        let response = impatient.get(&format!("/_/w:9/cb:{requests}/plain/local:///local.png"));
        assert_eq!(
            (response.status, response.header("cache-status")),
            (200, "ferrite-thumbnails; fwd=uri-miss")
        );
    };
    must_render();
    drop(cluster);
    wait_until("a request skips the cluster", || {
        must_render();
        impatient.metric("ferrite_thumbnails_cluster_total{call=\"get\",outcome=\"rests\"}") > 0.0
    });
    let gone = impatient.get("/_/w:21/plain/ferrite:///a%20b.png").status;
    assert!(matches!(gone, 502 | 504), "{gone}");
}
