//! Tests against a real Ferrite cluster process: sources stored in it, and results that two servers share through it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::{ClientOptions, RawClient};
use futures::StreamExt as _;
use test_cluster::Playground;

use crate::common::{Server, call, is_on_disk, noise_png, quarters, to_png, wait_until};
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

/// Returns true if a value in the cluster contains `bytes`.
fn is_in_cluster(cluster: &Playground, bytes: &[u8]) -> bool {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = RawClient::connect(&cluster.pds, ClientOptions::default())
            .await
            .expect("connects");
        let pairs = client.scan(client::KeyRange::prefix("thumbs/"), client::ScanOptions::default());
        pairs.any(async |pair| pair.expect("scans").1.ends_with(bytes)).await
    })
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
fn a_purge_erases_the_fresh_results_of_running_and_stopped_servers() {
    let (picture, is_deleted) = (noise_png(1, 30), Arc::new(AtomicBool::new(false)));
    let (served, is_gone) = (picture.clone(), is_deleted.clone());
    let origin = Origin::start(move |path, _| match path {
        "/a.png" if is_gone.load(Ordering::SeqCst) => ("404 Not Found".into(), Vec::new()),
        "/a.png" => ("200 OK".into(), served.clone()),
        _ => ("200 OK".into(), noise_png(2, 30)),
    });
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = Playground::start(&test_cluster::binary().expect("is built"), &[]).expect("starts");
    let toml = format!(
        "[http]\nallow-loopback = true\n[ferrite]\nendpoints = [\"{}\"]\nresults = \"thumbs/\"\ntimeout = \"20s\"\n",
        cluster.pd()
    );
    let with_disk = |name: &str| Server::start(dir.path(), &format!("{toml}[cache]\ndir = {:?}\n", dir.path().join(name)));
    let is_kept_by = |name: &str| is_on_disk(&dir.path().join(name), &picture);
    let [purging, running, stopped] = ["purging", "running", "stopped"].map(with_disk);
    let diskless = Server::start(dir.path(), &toml);
    // The purge names another spelling.
    let get = |server: &Server, name: &str| server.get(&format!("/_/raw:1/plain/http://{}/x/../{name}", origin.addr));
    for server in [&running, &stopped, &diskless] {
        assert_eq!([get(server, "a.png").status, get(server, "b.png").status], [200; 2]);
        wait_until("the results are sent", || puts(&running, "sent") >= 2.0);
    }
    wait_until("the results are on disk", || is_kept_by("running") && is_kept_by("stopped"));
    assert!(is_in_cluster(&cluster, &picture));
    drop(stopped);
    is_deleted.store(true, Ordering::SeqCst);
    let purge = format!("/purge/http://{}/a.png", origin.addr);
    assert_eq!(call(&purging.status_addr, "DELETE", &purge, &[]).status, 200);
    assert!(!is_in_cluster(&cluster, &picture));
    let restarted = with_disk("stopped");
    for server in [&running, &restarted, &diskless] {
        wait_until("it is purged", || get(server, "a.png").status == 404);
        assert!(get(server, "b.png").header("cache-status").contains("hit"));
    }
    wait_until("it is erased", || !is_kept_by("running") && !is_kept_by("stopped"));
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
