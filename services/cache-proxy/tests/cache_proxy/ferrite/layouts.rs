//! Clusters of each API version, and pools that store raw records.

use std::process::Command;

use test_cluster::Cluster;

use super::rig::{self, Rig, pipeline};
use crate::harness::*;

const UNSUPPORTED: &str = "is not supported on a Ferrite pool that stores raw records";

/// Starts a cluster of one process with an API version, and returns it with its PD address.
fn cluster(api: &str) -> (Cluster, String) {
    let cluster = Cluster::one(&["--api-version", api]);
    let pd = cluster.endpoints().remove(0);
    (cluster, pd)
}

fn ready_client(proxy: &Proxy) -> Client {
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

    let named = Proxy::start(&rig::pool(&pd, "ferrite-keyspace = \"queues\""));
    let missing = named.client().ask("GET k");
    assert!(missing.starts_with("!ERR") && missing.contains("queues"), "{missing}");
    let created = cluster.ctl(&["--timeout", "30s", "keyspace", "create", "queues"]);
    assert!(created.status.success(), "{created:?}");
    assert_eq!(pipeline(&mut ready_client(&named), &["GET k", "RPUSH l b"]), ["(nil)", "1"]);
    assert_eq!(client.ask("LRANGE l 0 -1"), "[a]");
}

#[test]
fn a_cluster_without_transactions_serves_strings() {
    let (_cluster, pd) = cluster("v1ttl");
    let proxy = Proxy::start(&rig::pool(&pd, ""));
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

    let keyspace = Proxy::start(&rig::pool(&pd, "ferrite-keyspace = \"queues\""));
    assert!(
        keyspace
            .client()
            .ask("GET a")
            .ends_with("requires a cluster with api-version v2")
    );
}

#[test]
fn raw_records_stay_readable_after_a_switch_of_the_layout() {
    let rig = Rig::start();
    let proxy = Proxy::start(&rig.pool(rig::RAW));
    let mut client = proxy.client();
    let replies = pipeline(&mut client, &["SET a 1 PXAT 4000000000000", "MSET b 2 z 3"]);
    assert_eq!(replies, ["OK", "OK"]);
    let raw_record = |key: &str| {
        rig.runtime
            .block_on(rig.raw.get(format!("{}{key}", rig::PREFIX)))
            .expect("reads")
    };
    assert_eq!(raw_record("b").as_deref(), Some(&b"\x01\0\0\0\0\0\0\0\0\0\0\0\x002"[..]));

    proxy.reload(&rig.pool(""));
    eventually("the pool has lists", || client.ask("LLEN l") == "0");
    let reads = ["MGET a b z", "PEXPIRETIME a"];
    assert_eq!(client.ask("INCR b"), "3");
    assert_eq!(pipeline(&mut client, &reads), ["[1 3 3]", "4000000000000"]);

    let mut migrate = Command::new(env!("CARGO_BIN_EXE_ferrite-cache-proxy"));
    let output = migrate
        .args(["migrate", "--pool", "redis", "--config"])
        .arg(&proxy.file)
        .output();
    assert_eq!(String::from_utf8_lossy(&output.expect("runs").stdout), "converted 2 keys\n");
    assert_eq!(["a", "b", "z"].map(raw_record), [None, None, None]);
    assert_eq!(pipeline(&mut client, &reads), ["[1 3 3]", "4000000000000"]);
}

#[test]
fn a_backup_or_flashback_that_would_lose_converted_keys_is_rejected() {
    let (cluster, pd) = cluster("v1");
    let proxy = Proxy::start(&rig::pool(&pd, rig::RAW));
    let mut client = ready_client(&proxy);
    let value = |number: u64| String::from_iter((1..=500).map(|part| format!("{:x}", (number * 500 + part).pow(3) % 65_521)));
    let sets = Vec::from_iter((0..150).map(|number| format!("SET key{number} {}", value(number))));
    pipeline(&mut client, &sets);
    proxy.reload(&rig::pool(&pd, ""));
    eventually("the pool has lists", || client.ask("LLEN l") == "0");

    let ctl = |words: &[&str]| {
        let output = cluster.ctl(&[&["--timeout", "60s"], words].concat());
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (output.status.success(), text)
    };
    let now = || cluster.ctl_json(&["tso"])[0]["ts"].to_string();
    let before = now();
    assert_eq!(client.ask("DEL key0"), "1");
    let after = now();
    assert_eq!(client.ask("SET new 1"), "OK");
    let mut subscriber = proxy.client();
    assert_eq!(subscriber.ask("SUBSCRIBE news"), "[subscribe news 1]");
    for keys in [&["--prefix", rig::PREFIX][..], &["--prefix", &rig::PREFIX[..1]], &[]] {
        let (is_done, text) = ctl(&[&["flashback", "--yes", "--to-time", &before], keys].concat());
        assert!(!is_done && text.contains("converted from raw records"), "{text}");
    }
    let (is_done, text) = ctl(&["flashback", "--yes", "--to-time", &after, "--prefix", rig::PREFIX]);
    assert!(is_done, "{text}");
    // The flashback has undone the subscription.
    client.ask("PUBLISH news hello");
    assert_eq!(subscriber.answer(), "[message news hello]");
    assert_eq!(client.ask("EXISTS key0 key1 new"), "1");

    // The rate limit keeps the backup running for some seconds, in which a key moves.
    let dir = tempfile::tempdir().expect("a directory");
    let to = dir.path().to_str().expect("is text");
    let (is_done, text) = std::thread::scope(|scope| {
        scope.spawn(|| {
            eventually("the backup has its snapshot", || dir.path().join("STARTED").exists());
            assert_eq!(client.ask("EXPIRE key1 1000"), "1");
        });
        ctl(&["backup", "create", "--to", to, "--rate-limit", "64KiB"])
    });
    assert!(!is_done && text.contains("ferrite-cache-proxy migrate"), "{text}");
    let (is_done, text) = ctl(&["backup", "create", "--to", &format!("{to}/quiet")]);
    assert!(is_done, "{text}");
}
