//! Clusters of each API version, and pools that store raw records.

use test_cluster::Cluster;

use super::conversion::{migrate, refusal};
use super::rig::{self, pipeline};
use crate::harness::*;

const UNSUPPORTED: &str = "is not supported on a Ferrite pool that stores raw records";

/// Starts a cluster of one process with an API version, and returns it with its PD address.
pub(super) fn cluster(api: &str) -> (Cluster, String) {
    let cluster = Cluster::one(&["--api-version", api]);
    let pd = cluster.endpoints().remove(0);
    (cluster, pd)
}

pub(super) fn ready_client(proxy: &Proxy) -> Client {
    let mut client = proxy.client();
    eventually("the cluster serves", || client.ask("EXISTS none") == "0");
    client
}

#[test]
fn keyspaces_of_api_v2_are_separate() {
    let (cluster, pd) = cluster("v2");
    let default = Proxy::start(&rig::pool(&pd, ""));
    let mut client = ready_client(&default);
    assert_eq!(pipeline(&mut client, &["SET k default", "RPUSH l a"]), ["OK", "1"]);
    assert_eq!(migrate(&default.file, "redis", &[]), (0, "converted 0 keys\n".into()));

    let named = Proxy::start(&rig::pool(&pd, "ferrite-keyspace = \"queues\""));
    let missing = named.client().ask("GET k");
    assert!(missing.starts_with("!ERR") && missing.contains("queues"), "{missing}");
    let created = cluster.ctl(&["--timeout", "30s", "keyspace", "create", "queues"]);
    assert!(created.status.success(), "{created:?}");
    assert_eq!(pipeline(&mut ready_client(&named), &["GET k", "RPUSH l b"]), ["(nil)", "1"]);
    assert_eq!(client.ask("LRANGE l 0 -1"), "[a]");
}

#[test]
fn a_cluster_without_transactions_serves_strings_only_on_request() {
    let (_cluster, pd) = cluster("v1ttl");
    let proxy = Proxy::start(&rig::pool(&pd, rig::RAW));
    let mut client = ready_client(&proxy);
    assert_eq!(
        pipeline(&mut client, &["SET a 1", "INCR a", "GET a", "MGET a b"]),
        ["OK", "2", "2", "[2 (nil)]"]
    );
    for command in ["LPUSH l x", "BLPOP l 0", "SUBSCRIBE news", "WATCH a", "EVAL return 0"] {
        assert!(client.ask(command).contains(UNSUPPORTED), "{command}");
    }
    let replies = pipeline(&mut client, &["MULTI", "INCR a", "EXEC", "GET a", "SELECT 1"]);
    assert!(replies[2].contains(UNSUPPORTED), "{replies:?}");
    assert_eq!(replies[3..], ["2", "!ERR DB index is out of range"]);

    let default = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&default, rig::pool(&pd, "")).expect("writes");
    let text = refusal(default.path());
    assert!(text.contains("set ferrite-layout = \"raw\""), "{text}");
    let (code, text) = migrate(default.path(), "redis", &[]);
    assert!(code == 2 && text.contains("has no transactions"), "{text}");

    let keyspace = Proxy::start(&rig::pool(&pd, "ferrite-keyspace = \"queues\""));
    assert!(
        keyspace
            .client()
            .ask("GET a")
            .ends_with("requires a cluster with api-version v2")
    );
}

#[test]
fn a_subscription_outlasts_a_flashback() {
    let (cluster, pd) = cluster("v1");
    let proxy = Proxy::start(&rig::pool(&pd, ""));
    let mut client = ready_client(&proxy);
    assert_eq!(client.ask("SET old 1"), "OK");
    let before = cluster.ctl_json(&["debug", "tso"])[0]["ts"].to_string();
    assert_eq!(client.ask("SET new 1"), "OK");
    let mut subscriber = proxy.client();
    assert_eq!(subscriber.ask("SUBSCRIBE news"), "[subscribe news 1]");
    cluster.must_ctl(&[
        "--timeout",
        "60s",
        "flashback",
        "--yes",
        "--to-time",
        &before,
        "--prefix",
        rig::PREFIX,
    ]);
    // The flashback has undone the subscription.
    client.ask("PUBLISH news hello");
    assert_eq!(subscriber.answer(), "[message news hello]");
    assert_eq!(pipeline(&mut client, &["EXISTS old", "EXISTS new"]), ["1", "0"]);
}
