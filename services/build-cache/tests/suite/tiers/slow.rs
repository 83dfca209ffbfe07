//! Tiers that stall, and sends to a cluster that are interrupted or arrive late.

use std::net::TcpListener;

use base::{TimeSpan, WallTime};
use blob_store::{Content, Form, Key};
use build_cache::config::FerriteConfig;
use build_cache::tier::{Conflict, Error, Ferrite, Head, Id, Purge, Terms, Tier as _};
use bytes::Bytes;
use chassis::cluster::Api;
use client::RawClient;
use futures::{StreamExt as _, TryStreamExt as _};
use test_cluster::Cluster;

use crate::tiers::{Site, keys, tier_stat};

const CHUNK: usize = 1 << 20;

#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn clients_do_not_wait_for_the_timeout_of_a_stalled_tier() {
    let stalled = TcpListener::bind("127.0.0.1:0").expect("listens");
    let addr = stalled.local_addr().expect("bound");
    let site = Site::new(|_| format!("[upstream]\nurl = \"http://{addr}/x\"\ntimeout = \"1m\"\nmode = \"write-through\"\n"));
    let server = &site.server("a");
    std::thread::scope(|scope| {
        for (method, path, status) in [("GET", "/dav/a", 404), ("PROPFIND", "/dav/b", 404), ("PUT", "/dav/c", 201)] {
            scope.spawn(move || assert_eq!(server.status(method, path, b""), status, "{method}"));
        }
    });
    assert_eq!((tier_stat(server, "failed"), tier_stat(server, "queued")), (0, 1));
}

/// Opening a FIFO blocks like a call on a mount that hangs.
#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn a_directory_that_hangs_does_not_take_the_threads_of_the_store() {
    let site = Site::new(|dir| super::folder("read")(dir) + "timeout = \"300ms\"\n[server]\nthreads = 1\nblocking-threads = 4\n");
    let server = &site.server("a");
    std::thread::scope(|scope| {
        for number in 0..8 {
            let hex = Key([number; 32]).to_string();
            let folder = site.dir.path().join("tier/shared/cas").join(&hex[..2]);
            std::fs::create_dir_all(&folder).expect("creates");
            rustix::fs::mkfifoat(rustix::fs::CWD, folder.join(&hex), rustix::fs::Mode::RWXU).expect("creates");
            scope.spawn(move || assert_eq!(server.status("GET", &format!("/cas/{hex}"), b""), 404));
        }
    });
    assert!(tier_stat(server, "failed") >= 3);
    let stored = crate::purge_model::http::call(&server.addr, "PUT", "/cache/00", &[7; 200_000]);
    assert_eq!(stored.map(|(status, _)| status), Some(200));
}

fn id(number: u8) -> Id<'static> {
    Id {
        key: Key([number; 32]),
        content: Content::Named,
        instance: "ci",
    }
}

fn head(check: u8, len: usize) -> Head {
    Head {
        form: Form::Raw,
        len: len as u64,
        stored: len as u64,
        check: u64::from(check),
        written: WallTime::now().seconds(),
    }
}

async fn put(tier: &Ferrite, id: Id<'_>, terms: Terms, value: u8) -> Result<(), Error> {
    let body = futures::stream::iter([Ok(Bytes::from(vec![value]))]);
    tier.put(id, terms, head(value, 1), body.boxed()).await
}

/// Sends a body of three chunks, which breaks off after `chunks` of them.
async fn put_chunks(tier: &Ferrite, id: Id<'_>, check: u8, fill: u8, chunks: usize) -> Result<(), Error> {
    let body = (0..3).map(move |at| {
        if at < chunks {
            Ok(Bytes::from(vec![fill; CHUNK]))
        } else {
            Err(Error::Slow)
        }
    });
    let terms = Terms::now(Conflict::Replace);
    tier.put(id, terms, head(check, 3 * CHUNK), futures::stream::iter(body).boxed())
        .await
}

/// Returns the first byte of each chunk.
async fn get(tier: &Ferrite, id: Id<'_>) -> Option<Vec<u8>> {
    let found = tier.get(id).await.expect("reads")?;
    let pieces: Vec<Bytes> = found.body.try_collect().await.expect("is complete");
    Some(pieces.iter().map(|piece| piece[0]).collect())
}

async fn assert_attempts_share_one_copy(tier: &Ferrite, client: &RawClient, prefix: &str) {
    for check in [1, 1, 2, 2] {
        assert!(put_chunks(tier, id(1), check, 7, 2).await.is_err());
        assert_eq!(keys(client, prefix).await, 2);
    }
    put_chunks(tier, id(1), 2, 8, 3).await.expect("is sent");
    assert_eq!(
        get(tier, id(1)).await,
        Some(vec![7, 7, 8]),
        "only the missing chunk is written"
    );
    assert!(put_chunks(tier, id(2), 1, 7, 2).await.is_err());
    tier.abandon(id(2)).await.expect("deletes");
    assert_eq!(keys(client, prefix).await, 4, "a record and its chunks");
}

async fn assert_write_once_entry_stays(tier: &Ferrite) {
    let terms = Terms::now(Conflict::Yield);
    put(tier, id(3), terms, 1).await.expect("is the first");
    put(tier, id(3), terms, 1).await.expect("is a repetition");
    assert!(matches!(put(tier, id(3), terms, 2).await, Err(Error::Exists)));
    assert_eq!(get(tier, id(3)).await, Some(vec![1]));
}

async fn assert_purges_reject_earlier_blobs(tier: &Ferrite) {
    let earlier = Terms::now(Conflict::Replace);
    for (id, what) in [(id(4), Purge::Blob(id(4))), (id(5), Purge::Instance("ci"))] {
        tier.record_purge(what).await.expect("records");
        assert!(matches!(put(tier, id, earlier, 1).await, Err(Error::Purged)));
        assert_eq!(get(tier, id).await, None);
        let received_ms = WallTime::now().0 + 1;
        put(tier, id, Terms { received_ms, ..earlier }, 2).await.expect("is newer");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
async fn interrupted_and_late_sends_leave_the_cluster_intact() {
    let cluster = Cluster::one(&["--api-version", "v2"]);
    for (prefix, ttl) in [("kept/", 0), ("expiring/", 3600)] {
        let config = FerriteConfig {
            endpoints: cluster.endpoints(),
            api: Api::V2,
            prefix: prefix.into(),
            ttl: TimeSpan::secs(ttl),
            timeout: TimeSpan::secs(60),
            ..Default::default()
        };
        let (tier, access) = (Ferrite::new(&config), config.access().cluster(config.timeout.0));
        let client = access.client().await.expect("connects");
        assert_attempts_share_one_copy(&tier, client, prefix).await;
        assert_write_once_entry_stays(&tier).await;
        assert_purges_reject_earlier_blobs(&tier).await;
        let instance = Key::sha256(b"ci").to_string();
        let record = [format!("{prefix}named/{}/i/", &instance[..16]).as_bytes(), &id(3).key.0].concat();
        let left = client.ttl(record).await.expect("reads").expect("exists");
        assert_eq!(
            left == client::Ttl::Forever,
            ttl == 0,
            "a write-once entry expires like any other"
        );
    }
}
