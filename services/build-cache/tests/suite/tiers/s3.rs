//! A bucket with few permissions, behind a slow link, or with writes that arrive late.

use std::time::Duration;

use super::bucket::{Bucket, Fault};
use super::{Site, tier_stat};
use crate::common::{binary, noise, spawn, wait_until};

#[test]
fn a_bucket_from_the_environment_works_without_the_right_to_list() {
    let bucket = Bucket::start(Fault::NoListing);
    let site = Site::new(|_| bucket.section());
    let (dir, config) = (site.dir.path().join("a"), site.dir.path().join("a.toml"));
    std::fs::write(&config, "[upstream]\nurl = \"s3://bucket/cache\"\n").expect("writes");
    let mut command = binary();
    command.args(["serve", "--addr", "127.0.0.1:0", "--config"]).arg(config);
    let a = spawn(&dir, command.arg("--data-dir").arg(&dir).envs(bucket.options()));
    assert_eq!(a.status("PUT", "/v1/cache/1", b"entry"), 200);
    wait_until("it is sent", || tier_stat(&a, "sent") == 1);
    let b = site.server("b");
    assert_eq!(
        [2, 3, 4, 1].map(|n| b.status("GET", &format!("/v1/cache/{n}"), b"")),
        [404, 404, 404, 200]
    );
    wait_until("the permission is named", || b.log().contains("s3:ListBucket"));
}

#[test]
fn a_send_that_arrives_after_a_purge_is_not_served_and_can_be_replaced() {
    let (bucket, path) = (Bucket::start(Fault::LateBlobs), "/v1/cache/1");
    let site = Site::new(|_| bucket.section());
    let [sending, purging] = ["sending", "purging"].map(|name| site.server(name));
    assert_eq!(sending.status("PUT", path, b"bad"), 200);
    wait_until("it is on its way", || !bucket.state().late.is_empty());
    let purge = || String::from_utf8(purging.call("DELETE", &format!("/admin/key{path}"), &[], b"").2).expect("is text");
    let found = || serde_json::from_str::<serde_json::Value>(&purge()).expect("is confirmed")["tiers"][0]["found"].clone();
    assert_eq!(found(), false);
    wait_until("the sender gives up", || tier_stat(&sending, "queued") == 0);
    bucket.set(Fault::None);
    assert_eq!(purging.status("GET", path, b""), 404);
    assert_eq!(purging.status("PUT", path, b"good"), 200);
    wait_until("it is sent", || tier_stat(&purging, "sent") == 1);
    assert_eq!(site.server("new").call("GET", path, &[], b"").2, b"good");
    assert_eq!(found(), true);
}

/// The transfer takes twelve timeouts, and one without progress would fail after nine.
#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn a_send_times_out_only_if_it_makes_no_progress() {
    let servers = [40, 60_000].map(|pause_ms| {
        let bucket = Bucket::start(Fault::Uplink(Duration::from_millis(pause_ms)));
        let site = Site::new(|_| bucket.section() + "timeout = \"400ms\"\n");
        let server = site.server("a");
        assert_eq!(server.status("PUT", "/cache/00", &noise(1, 8_000_000)), 200);
        (server, site)
    });
    wait_until("the slow send ends", || tier_stat(&servers[0].0, "sent") == 1);
    wait_until("the stalled send fails", || tier_stat(&servers[1].0, "failed") > 0);
}
