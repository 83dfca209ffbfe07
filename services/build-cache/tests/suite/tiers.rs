//! Several server processes share one tier. Each serves what the others store, and a missing, slow or corrupt tier only costs
//! hits.

mod bucket;
mod model;
mod removal;
mod s3;
mod share;
mod slow;

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blob_store::Key;
use build_cache::proto::reapi::action_cache_client::ActionCacheClient;
use build_cache::proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient;
use build_cache::proto::reapi::{
    ActionResult, FindMissingBlobsRequest, GetActionResultRequest, OutputFile, UpdateActionResultRequest,
};
use futures::StreamExt as _;
use prost::Message as _;
use test_cluster::Cluster;

use crate::common::{Server, digest, noise, start_with, wait_until};

/// A temporary directory and a tier configuration, shared by several servers.
struct Site {
    dir: tempfile::TempDir,
    tiers: String,
}

impl Site {
    fn new(tiers: impl FnOnce(&Path) -> String) -> Site {
        let dir = tempfile::tempdir().expect("a folder");
        let tiers = tiers(dir.path());
        Site { dir, tiers }
    }

    /// Starts the server called `name`. Its data survives restarts.
    fn server(&self, name: &str) -> Server {
        let config = format!("[access]\nanonymous = \"admin\"\n{}", self.tiers);
        start_with(&self.dir.path().join(name), &config)
    }
}

/// Returns a statistic of the first tier from `/status`.
fn tier_stat(server: &Server, name: &str) -> u64 {
    let value = &server.stats()["tiers"][0][name];
    value.as_u64().or(value.as_bool().map(u64::from)).expect("a figure")
}

/// Returns paths and bodies for several protocols: inline and chunked, compressible and not.
fn blobs() -> Vec<(String, Vec<u8>)> {
    let mut all = vec![("/cas/".to_owned() + &Key::sha256(b"x").to_string(), b"x".to_vec())];
    for (n, len) in [(1, 3_000), (2, 40_000), (3, 700_000), (4, 5_000_000), (5, 3_000_000)] {
        let body = noise(n, len);
        all.push((format!("/cas/{}", Key::sha256(&body)), body.clone()));
        all.push((format!("/ci/gradle/{n:032x}"), body.clone()));
        all.push((format!("/ci/ccache/ab/{n:031}"), body.clone()));
        all.push((format!("/ci/v8/artifacts/{n:016x}?slug=t"), body));
    }
    all
}

fn put_all(server: &Server) {
    for (path, body) in blobs() {
        let status = server.status("PUT", &path, &body);
        assert!((200..300).contains(&status), "{path}: {status}");
    }
}

fn assert_all_served(server: &Server) {
    for (path, body) in blobs() {
        let (status, _, got) = server.call("GET", &path, &[], b"");
        assert_eq!((status, got == body), (200, true), "{path}");
    }
}

/// Checks the behavior that every writable tier must have.
fn assert_tier_is_shared(site: &Site) {
    let (a, b) = (site.server("a"), site.server("b"));
    put_all(&a);
    let tag = [("x-artifact-tag", "signed")];
    assert_eq!(a.call("PUT", "/ci/v8/artifacts/ff?slug=t", &tag, b"artifact").0, 202);
    wait_until("everything is sent", || tier_stat(&a, "queued") == 0);
    assert_all_served(&b);
    let (_, fields, _) = b.call("GET", "/ci/v8/artifacts/ff?slug=t", &[], b"");
    assert_eq!(fields["x-artifact-tag"], "signed", "headers come along");
    assert!(
        tier_stat(&b, "hits") >= 21 && tier_stat(&b, "sent") == 0,
        "fetched, and not sent back"
    );
    let hits = tier_stat(&b, "hits");
    assert_all_served(&b);
    assert_eq!(tier_stat(&b, "hits"), hits, "what was fetched is kept");
    // Named entries are separate for each instance, while content is shared.
    assert_eq!(b.status("GET", &format!("/other/gradle/{:032x}", 1), b""), 404);
    let body = noise(9, 100_000);
    let path = format!("cas/{}", Key::sha256(&body));
    assert_eq!(a.status("PUT", &format!("/x/{path}"), &body), 200);
    wait_until("it is sent", || tier_stat(&a, "queued") == 0);
    assert_eq!(b.status("HEAD", &format!("/y/{path}"), b""), 200);
    // After an overwrite, a server without the old value gets the new one.
    assert_eq!(a.status("PUT", &format!("/ci/gradle/{:032x}", 4), &noise(6, 2_500_000)), 200);
    wait_until("it is sent", || tier_stat(&a, "queued") == 0);
    let c = site.server("c");
    assert!(c.call("GET", &format!("/ci/gradle/{:032x}", 4), &[], b"").2 == noise(6, 2_500_000));
    // A deletion also reaches the tier, so another server cannot fetch the entry.
    assert_eq!(a.status("DELETE", &format!("/ci/ccache/ab/{:031}", 3), b""), 204);
    assert_eq!(a.status("DELETE", "/admin/instance/ci", b""), 200);
    for (n, prefix) in [(3, "ccache/ab/"), (1, "ccache/ab/"), (5, "ccache/ab/")] {
        assert_eq!(c.status("GET", &format!("/ci/{prefix}{n:031}"), b""), 404, "{n}");
    }
    assert_eq!(c.status("GET", &format!("/{path}"), b""), 200, "content stays");
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            found.extend(files(&entry.path()))
        } else {
            found.push(entry.path())
        }
    }
    found
}

fn folder(mode: &str) -> impl FnOnce(&Path) -> String {
    let mode = mode.to_owned();
    move |dir| {
        let tier = dir.join("tier");
        std::fs::create_dir_all(&tier).expect("a folder");
        format!("[upstream]\nurl = \"file://{}/shared\"\nmode = \"{mode}\"\n", tier.display())
    }
}

#[test]
fn object_store_is_shared_and_its_loss_is_tolerated() {
    let site = Site::new(folder("write-back"));
    assert_tier_is_shared(&site);
    // Restart the server without the tier's data.
    std::fs::remove_dir_all(site.dir.path().join("tier")).expect("removes");
    let b = site.server("b");
    for (path, body) in blobs().into_iter().filter(|(path, _)| path.starts_with("/cas")) {
        assert!(b.call("GET", &path, &[], b"").2 == body, "{path}");
    }
    assert_eq!(b.status("GET", "/gradle/00ff", b""), 404);
    assert_eq!(b.status("PUT", "/gradle/00ff", b"still stored"), 200);
    assert_eq!(b.status("GET", "/gradle/00ff", b""), 200);
}

#[test]
fn write_through_sends_first_and_read_mode_never_writes() {
    let site = Site::new(folder("write-through"));
    let a = site.server("a");
    for (path, body) in blobs() {
        a.status("PUT", &path, &body);
        let b = site.dir.path().join("b");
        let _fresh = std::fs::remove_dir_all(&b);
        if body.len() < 50_000 {
            assert!(site.server("b").call("GET", &path, &[], b"").2 == body, "{path}");
        }
    }
    let before = files(&site.dir.path().join("tier")).len();
    let reader = Site {
        dir: site.dir,
        tiers: site.tiers.replace("write-through", "read"),
    };
    let c = reader.server("c");
    assert_all_served(&c);
    assert_eq!(c.status("PUT", "/gradle/00", b"kept here"), 200);
    assert_eq!(c.status("DELETE", &format!("/ci/ccache/ab/{:031}", 3), b""), 204);
    assert_eq!(files(&reader.dir.path().join("tier")).len(), before);
}

#[test]
fn corrupt_tier_blob_is_a_miss_and_is_removed() {
    let site = Site::new(folder("write-back"));
    let a = site.server("a");
    put_all(&a);
    wait_until("everything is sent", || tier_stat(&a, "queued") == 0);
    drop(a);
    let tier = site.dir.path().join("tier");
    // Flip one bit in each body, or truncate it. One object becomes empty.
    let all = files(&tier);
    for (n, file) in all.iter().enumerate() {
        let mut bytes = std::fs::read(file).expect("reads");
        match n % 5 {
            4 => bytes.truncate(bytes.len() / 2),
            _ => {
                let at = 40 + (n * 7919) % (bytes.len() - 40);
                bytes[at] ^= 0x10;
            }
        }
        if n == 7 {
            bytes.clear();
        }
        std::fs::write(file, bytes).expect("writes");
    }
    let b = site.server("b");
    for (path, body) in blobs() {
        let (status, _, got) = b.call("GET", &path, &[], b"");
        // A flipped bit in a zstd frame may have no effect.
        assert!(status == 404 || (status == 200 && got == body), "{path}: {status}");
    }
    assert!(tier_stat(&b, "damaged") as usize > all.len() / 2);
    assert_eq!(tier_stat(&b, "up"), 1, "damage is no outage");
    let left = files(&tier).len();
    assert!(
        left <= all.len() - tier_stat(&b, "damaged") as usize,
        "{left} of {} left",
        all.len()
    );
}

#[test]
fn http_server_works_as_upstream() {
    let dir = tempfile::tempdir().expect("a folder");
    let users = "[[access.users]]\nname = \"caches\"\npassword = \"p@:%\"\nrole = \"write\"\n";
    let upstream = start_with(dir.path(), &format!("[access]\nanonymous = \"none\"\n{users}"));
    let addr = upstream.addr.clone();
    let site = Site::new(|_| format!("[upstream]\nurl = \"http://caches:p%40%3A%25@{addr}/dav/shared\"\n"));
    let (a, b) = (site.server("a"), site.server("b"));
    put_all(&a);
    wait_until("everything is sent", || tier_stat(&a, "queued") == 0);
    assert_all_served(&b);
    assert!(tier_stat(&b, "hits") >= 21);
}

#[test]
fn hanging_tier_opens_the_circuit_breaker() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("listens");
    let addr = silent.local_addr().expect("bound");
    let site = Site::new(|_| format!("[upstream]\nurl = \"http://{addr}/x\"\ntimeout = \"200ms\"\nmode = \"write-through\"\n"));
    let a = site.server("a");
    for n in 0..40 {
        assert_eq!(a.status("GET", &format!("/gradle/{n:04x}"), b""), 404);
    }
    assert_eq!(tier_stat(&a, "up"), 0);
    assert!(tier_stat(&a, "failed") <= 10, "most are not even asked");
    assert_eq!(a.status("PUT", "/gradle/0000", b"stored"), 200);
    assert_eq!(a.call("GET", "/gradle/0000", &[], b"").2, b"stored");
    drop(a);
    // The write-back queue is bounded. Excess blobs are not sent, but are still stored locally.
    let bounds = "mode = \"write-back\"\nqueue-max = 5\nparallel = 2\n";
    let site = Site::new(|_| format!("[upstream]\nurl = \"http://{addr}/x\"\ntimeout = \"200ms\"\n{bounds}"));
    let b = site.server("b");
    for n in 0..40 {
        assert_eq!(b.status("PUT", &format!("/gradle/{n:04x}"), b"stored"), 200);
        assert!(tier_stat(&b, "queued") <= 7);
    }
    assert!(tier_stat(&b, "dropped") >= 30);
    assert_eq!(b.call("GET", "/gradle/0027", &[], b"").2, b"stored");
}

/// The tier rejects writes while a file is in the place of its directory.
#[test]
fn queued_upload_survives_an_outage_and_a_restart() {
    let site = Site::new(folder("write-back"));
    let obstacle = site.dir.path().join("tier/shared/named");
    let shared = site.server("b");
    let output = shared.store(b"readable");
    wait_until("it is sent", || tier_stat(&shared, "sent") == 1);
    std::fs::write(&obstacle, b"").expect("writes");
    let a = site.server("a");
    assert_eq!(a.status("PUT", "/gradle/00", b"queued"), 200);
    wait_until("it has failed five times", || tier_stat(&a, "failed") >= 5);
    assert_eq!(a.status("GET", &format!("/cas/{}", output.hash), b""), 200, "reads continue");
    assert_eq!((tier_stat(&a, "queued"), tier_stat(&a, "dropped")), (1, 0));
    drop(a);
    let a = site.server("a");
    std::fs::remove_file(&obstacle).expect("removes");
    wait_until("it is sent", || tier_stat(&a, "sent") == 1);
    assert_eq!(shared.call("GET", "/gradle/00", &[], b"").2, b"queued");
}

#[tokio::test]
async fn result_is_a_hit_if_a_tier_has_its_outputs() {
    let site = Site::new(folder("write-back"));
    let (a, b) = (site.server("a"), site.server("b"));
    let output = noise(2, 90_000);
    a.status("PUT", &format!("/ci/cas/{}", Key::sha256(&output)), &output);
    let result = ActionResult {
        output_files: vec![OutputFile {
            path: "out".into(),
            digest: Some(digest(&output)),
            ..Default::default()
        }],
        ..Default::default()
    };
    let update = UpdateActionResultRequest {
        instance_name: "ci".into(),
        action_digest: Some(digest(b"action")),
        action_result: Some(result.encode_to_vec().into()),
        ..Default::default()
    };
    let mut actions = ActionCacheClient::connect(a.url()).await.expect("connects");
    actions.update_action_result(update).await.expect("stores");
    wait_until("everything is sent", || tier_stat(&a, "queued") == 0);

    let mut cas = ContentAddressableStorageClient::connect(b.url()).await.expect("connects");
    let request = FindMissingBlobsRequest {
        instance_name: "ci".into(),
        blob_digests: vec![digest(&output), digest(b"nowhere")],
        ..Default::default()
    };
    let missing = cas.find_missing_blobs(request).await.expect("answers").into_inner();
    assert_eq!(missing.missing_blob_digests, [digest(b"nowhere")]);
    let get = |instance: &str| GetActionResultRequest {
        instance_name: instance.into(),
        action_digest: Some(digest(b"action")),
        ..Default::default()
    };
    let mut actions = ActionCacheClient::connect(b.url()).await.expect("connects");
    assert_eq!(
        actions.get_action_result(get("ci")).await.expect("a hit").into_inner(),
        result
    );
    let other = actions.get_action_result(get("elsewhere")).await.expect_err("apart");
    assert_eq!(other.code(), tonic::Code::NotFound);
    // Without its output, the result is a miss on a new server.
    for file in files(&site.dir.path().join("tier/shared/cas")) {
        std::fs::remove_file(file).expect("removes");
    }
    let c = site.server("c");
    let mut actions = ActionCacheClient::connect(c.url()).await.expect("connects");
    let miss = actions.get_action_result(get("ci")).await.expect_err("is held back");
    assert_eq!(miss.code(), tonic::Code::NotFound);
}

/// Returns the configuration of a tier in `cluster`, with further options.
fn cluster_tier(cluster: &Cluster, options: &str) -> String {
    format!("[ferrite]\nendpoints = {:?}\n{options}", cluster.endpoints())
}

#[test]
fn cluster_is_shared_and_its_restart_is_tolerated() {
    let mut cluster = Cluster::one(&[]);
    let site = Site::new(|_| cluster_tier(&cluster, "prefix = \"cache/\"\n"));
    let first = site.server("first");
    // The server takes a moment to connect, and everything is a miss until then.
    wait_until("the cluster is there", || {
        assert_eq!(first.status("PUT", "/probe/gradle/00", b"x"), 200);
        tier_stat(&first, "sent") > 0
    });
    drop(first);
    assert_tier_is_shared(&site);

    let b = site.server("b");
    cluster.nodes[0].kill();
    assert_eq!(b.status("GET", "/gradle/00ff", b""), 404, "a miss, not an error");
    let late = noise(11, 1_500_000);
    let path = format!("/cas/{}", Key::sha256(&late));
    assert_eq!(b.status("PUT", &path, &late), 200);
    assert!(b.call("GET", &path, &[], b"").2 == late);
    for (path, body) in blobs().into_iter().filter(|(path, _)| path.starts_with("/cas")) {
        assert!(b.call("GET", &path, &[], b"").2 == body, "{path}");
    }
    assert!(tier_stat(&b, "queued") > 0, "the upload has not waited for the cluster");
    cluster.nodes[0].start();
    wait_until("what was stored meanwhile is sent", || tier_stat(&b, "queued") == 0);
    let d = site.server("d");
    wait_until("another server gets it", || d.call("GET", &path, &[], b"").2 == late);
}

/// Counts the keys in the cluster that start with `prefix`.
async fn keys(client: &client::RawClient, prefix: &str) -> usize {
    let range = client::KeyRange::prefix(prefix.to_owned());
    let options = client::ScanOptions {
        keys_only: true,
        ..Default::default()
    };
    let found = client.scan(range, options).map(|pair| pair.expect("scans"));
    found.count().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
async fn queue_survives_a_kill_and_orphaned_chunks_are_swept() {
    let mut cluster = Cluster::one(&[]);
    let site = Site::new(|_| cluster_tier(&cluster, "prefix = \"cache/\"\nparallel = 1\n"));
    let first = site.server("first");
    wait_until("the cluster is there", || {
        assert_eq!(first.status("PUT", "/probe/gradle/00", b"x"), 200);
        tier_stat(&first, "sent") > 0
    });
    put_all(&first);
    wait_until("everything is sent", || tier_stat(&first, "queued") == 0);
    let client = client::RawClient::connect(&cluster.endpoints(), client::ClientOptions::default()).await;
    let client = client.expect("connects");
    let whole = keys(&client, "cache/cas/d/").await;
    // Kill the server while it sends a large blob. Its chunks have no record, and other blobs are queued behind it.
    let large = noise(13, 60_000_000);
    let path = format!("/cas/{}", Key::sha256(&large));
    assert_eq!(first.status("PUT", &path, &large), 200);
    while keys(&client, "cache/cas/d/").await < whole + 3 {}
    cluster.nodes[0].pause();
    for number in 0..50 {
        let status = first.status("PUT", &format!("/late/gradle/{number:032x}"), &noise(number, 20_000));
        assert_eq!(status, 200);
    }
    drop(first);
    cluster.nodes[0].resume();
    let left = keys(&client, "cache/cas/d/").await;
    assert!(left > whole && left < whole + 58, "{left} of {whole} and 58");
    // The server sweeps only uploads that are a day old, so sweep directly with a smaller age.
    let config = build_cache::config::FerriteConfig {
        endpoints: cluster.endpoints(),
        prefix: "cache/".into(),
        ..Default::default()
    };
    let tier = build_cache::tier::Ferrite::new(&config);
    assert_eq!(
        tier.sweep_older(Duration::from_secs(3600)).await.expect("sweeps"),
        0,
        "too young"
    );
    // Upload IDs have a resolution of one second.
    let begun = base::WallTime::now().seconds();
    wait_until("the second is over", || base::WallTime::now().seconds() > begun);
    assert_eq!(tier.sweep_older(Duration::ZERO).await.expect("sweeps"), 1);
    assert_eq!(keys(&client, "cache/cas/d/").await, whole, "those that records name stay");
    assert_eq!(tier.sweep_older(Duration::ZERO).await.expect("sweeps"), 0);
    assert_all_served(&site.server("second"));
    // After both restart, the queued blobs are sent, including the large one.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    let first = site.server("first");
    wait_until("what waited is sent", || tier_stat(&first, "queued") == 0);
    assert_eq!(tier_stat(&first, "dropped"), 0);
    assert_eq!(tier_stat(&first, "sent"), 51);
    let third = site.server("third");
    assert!(third.call("GET", &path, &[], b"").2 == large);
    for number in 0..50 {
        let (_, _, got) = third.call("GET", &format!("/late/gradle/{number:032x}"), &[], b"");
        assert!(got == noise(number, 20_000), "{number}");
    }
}

#[test]
fn blobs_in_a_cluster_with_time_to_live_are_shared() {
    let cluster = Cluster::one(&["--api-version", "v2"]);
    let site = Site::new(|_| cluster_tier(&cluster, "api = \"v2\"\nttl = \"24h\"\nmode = \"write-through\"\n"));
    let first = site.server("first");
    wait_until("the cluster is there", || {
        assert_eq!(first.status("PUT", "/probe/gradle/00", b"x"), 200);
        tier_stat(&first, "sent") > 0
    });
    drop(first);
    assert_tier_is_shared(&site);
}
