//! The HTTP API of one node with two regions. `tests/openapi` checks the forms of its requests and responses.

use std::time::Duration;

use client::{ClientOptions, LeaseOptions, TxnClient};
use serde_json::{Value, json};
use test_cluster::{Cluster, HttpApi, TIMEOUT, free_ports};

fn start() -> (Cluster, HttpApi) {
    let entry = free_ports(1)[0];
    let cluster = Cluster::one_short(&["--entry-addr", &entry.to_string()]);
    let split = cluster.ctl(&["region", "--txn", "--split-at", "k/20"]);
    assert!(split.status.success(), "{split:?}");
    (cluster, HttpApi::new(entry))
}

fn put(key: &str, value: &str) -> Value {
    json!({"op": "put", "key": key, "value": value})
}

fn keys_of(list: &Value) -> Vec<String> {
    let items = list.as_array().expect("a list").iter();
    items.map(|item| item["key"].as_str().expect("text").to_owned()).collect()
}

#[test]
fn pages_and_batches_read_one_snapshot() {
    let (cluster, api) = start();
    let mut keys = Vec::from_iter((0..40).map(|n| format!("k/{n:02}")));
    let ts = api.must(
        "apply",
        json!({"mutations": Vec::from_iter(keys.iter().map(|key| put(key, "secret")))}),
    )["commit_ts"]
        .take();
    api.must("delete", json!({"key": "k/30"}));
    assert_eq!(api.must("get", json!({"key": "k/30"}))["entry"], Value::Null);
    let asked = [&keys[..], &["k/07".into(), "absent".into()]].concat();
    assert_eq!(
        keys_of(&api.must("batch-get", json!({"keys": asked, "ts": ts}))["entries"]),
        keys
    );
    for (limit, reverse) in [(4, false), (7, true), (1000, false), (40, true)] {
        let (mut request, mut seen) = (
            json!({"prefix": "k/", "limit": limit, "reverse": reverse, "ts": ts}),
            Vec::new(),
        );
        while !request.is_null() {
            let mut page = api.must("scan", request);
            assert_eq!(keys_of(&page["entries"]).len(), (keys.len() - seen.len()).min(limit));
            seen.extend(keys_of(&page["entries"]));
            request = page["next"].take();
        }
        assert_eq!(seen, keys, "pages of {limit}");
        keys.reverse();
    }

    let mut entry = json!({"key": {"hex": "ff00"}, "value": "é\n\0", "expires_at_ms": 9_000_000_000_001_u64});
    entry["commit_ts"] = api.must("put", entry.clone())["commit_ts"].take();
    assert_eq!(api.must("get", json!({"key": entry["key"]}))["entry"], entry);
    let add = |amount: i64| json!({"mutations": [{"op": "add", "key": "n", "amount": amount.to_string()}]});
    assert_eq!(api.must("apply", add(i64::MAX))["counters"], json!([i64::MAX.to_string()]));
    api.must_fail("apply", add(1), "refused");
    for (header, status) in [
        (("Origin", "null"), 403),
        (("Host", "rebound.example"), 403),
        (("Content-Type", "text/plain"), 415),
    ] {
        let response = api.send("delete", &[header], &json!({"key": "n"}));
        assert_eq!(response.expect("a response").status, status, "{header:?}");
    }
    api.must("apply", json!({"checks": [{"key": "n", "exists": true}]}));
    assert!(!cluster.nodes[0].log().contains("/kv/"), "requests for data are not logged");
}

#[test]
fn a_commit_fails_if_and_only_if_a_key_that_it_read_or_writes_has_changed() {
    let (_cluster, api) = start();
    let delete = |key| json!({"op": "delete", "key": key});
    for (read, change, conflicts) in [
        (json!({"key": "z"}), put("z", "lost update"), true),
        (json!({"key": "z"}), delete("z"), true),
        (json!({"key": "a"}), put("a", "write skew"), true),
        (json!({"key": "a"}), delete("a"), true),
        (json!({"prefix": "k/"}), put("k/30", "phantom"), true),
        (json!({"prefix": "k/"}), put("k0", "outside"), false),
        (json!({"start": "z"}), put("z1", "beside the written key"), true),
        (json!({"prefix": "k/"}), delete("k/30"), true),
        (json!({"key": "a"}), put("z", "written, but not read"), true),
        (json!({"key": "z"}), put("z1", "not read"), false),
    ] {
        let ts = api.must("timestamp", json!({}))["ts"].take();
        api.must("apply", json!({"mutations": [change]}));
        let commit = json!({"ts": ts, "reads": [read], "mutations": [put("z", ts.as_str().expect("text"))]});
        if conflicts {
            api.must_fail("commit", commit, "conflict");
        } else {
            api.must("commit", commit);
        }
        assert_eq!(api.must("get", json!({"key": "z"}))["entry"]["value"] != ts, conflicts);
    }
    // A timestamp from the future would make every read look current.
    let future = json!({"ts": i64::MAX.to_string(), "reads": [{"key": "z"}], "mutations": [put("z", "")]});
    api.must_fail("commit", future, "refused");
    for read in ["get", "scan"] {
        let refusal = api.must_fail(read, json!({"key": "z", "ts": i64::MAX.to_string()}), "refused");
        assert_eq!(refusal["field"], "ts");
    }
}

#[test]
fn a_commit_validates_many_keys_with_few_requests() {
    let (cluster, api) = start();
    let reads = Vec::from_iter((0..300).map(|n| json!({"key": format!("b/{n:03}")})));
    // In the region of the reads, and in the other.
    for total in ["a", "z"] {
        let commit = |ts| json!({"ts": ts, "reads": reads, "mutations": [put(total, "")]});
        let [stale, current] = [(); 2].map(|()| api.must_put("b/299", total));
        assert_eq!(api.must_fail("commit", commit(stale), "conflict")["key"], "b/299");
        api.must("commit", commit(current));
    }
    let served = |rpc: &str| cluster.nodes[0].metric(&format!("ferrite_server_request_seconds_count{{rpc=\"{rpc}\"}}"));
    cluster
        .wait_until("the metrics have the last commit", || served("kv_commit") > 0.0)
        .expect("in time");
    assert!(served("kv_scan") + served("kv_get") + served("kv_batch_get") < 100.0);
}

#[test]
fn a_token_settles_its_write_in_any_order_of_arrival() {
    let (_cluster, api) = start();
    let add = |key: &str, amount: i64| json!({"op": "add", "key": key, "amount": amount});
    let value = |key: &str| api.must("get", json!({ "key": key }))["entry"]["value"].take();
    // One region and two, each as a batch, after the read of a key, and after a scan.
    let ways = ["c", "z"].map(|last| [json!([]), json!([{"key": "d"}]), json!([{"prefix": "d"}])].map(|reads| (last, reads)));
    for (way, (last, reads)) in ways.into_iter().flatten().enumerate() {
        for at in 0..3 {
            let keys = ["a", "b", last].map(|name| format!("{name}/{way}/{at}"));
            let [(sent, first), (delayed, second)] = [(); 2].map(|()| {
                let (ts, token) = (api.must("timestamp", json!({})), api.must("token", json!({"key": keys[at]})));
                let mutations = [add(&keys[0], 1), add(&keys[1], 2), add(&keys[2], 3)];
                (
                    json!({"ts": ts["ts"], "reads": reads, "mutations": mutations, "token": token["token"]}),
                    token,
                )
            });
            let committed = api.must("commit", sent.clone());
            assert_eq!(committed["counters"], json!(["1", "2", "3"]));
            assert_eq!(api.must("outcome", first)["commit_ts"], committed["commit_ts"]);
            assert_eq!(api.must("commit", sent), committed);
            assert_eq!(api.must("outcome", second)["outcome"], "rolled_back");
            api.must_fail("commit", delayed, "conflict");
            assert_eq!(keys.map(|key| value(&key)), ["1", "2", "3"]);
        }
    }
    let token = api.must("token", json!({"key": "b"}))["token"].take();
    api.must_fail("delete", json!({"key": "a", "token": token}), "refused");
    api.must_put("a", "text");
    let refusal = api.must_fail(
        "apply",
        json!({"mutations": [add("a", 1), put("b", "")], "token": token}),
        "refused",
    );
    assert!(
        refusal["message"].as_str().expect("text").starts_with("mutation 0 "),
        "{refusal}"
    );
}

#[test]
fn a_caller_whose_timeout_is_too_short_to_connect_gets_a_client() {
    let (cluster, mut api) = start();
    api.timeout = Duration::from_millis(1);
    let has_client = || {
        let response = api.call("timestamp", &json!({})).expect("a response");
        !response.to_string().contains("PD did not respond within")
    };
    cluster.wait_until("the session connects", has_client).expect("in time");
}

#[test]
fn a_playground_has_the_flag_that_its_error_advises() {
    for (flag, is_allowed) in [("--json", false), ("--allow-insecure", true)] {
        // The number of stores keeps it from starting.
        let mut playground = std::process::Command::new(env!("CARGO_BIN_EXE_ferrite"));
        playground.args(["playground", "--stores=0", "--entry-addr=0.0.0.0:2370", flag]);
        let output = playground.env_remove("FERRITE_ALLOW_INSECURE").output().expect("run");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(errors.contains("--stores 0"), "{errors}");
        assert_eq!(errors.contains("--allow-insecure"), !is_allowed, "{errors}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn locks_exclude_and_fence_those_of_native_clients() {
    let (cluster, api) = start();
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let native = TxnClient::connect(&cluster.endpoints(), options).await.expect("connect");
    let try_lock = async || {
        native
            .try_lock("lock", LeaseOptions::new(Duration::from_secs(600)))
            .await
            .expect("lock")
    };
    let ts = api.must("get", json!({"key": "lock"}))["ts"].take();
    let record = format!("lease:{}:curl", ts.as_str().expect("text"));
    let acquire = json!({
        "checks": [{"key": "lock", "exists": false}],
        "mutations": [{"op": "put", "key": "lock", "value": record, "ttl_ms": 600_000}],
    });
    let token = api.must("apply", acquire.clone())["commit_ts"].take();
    assert!(try_lock().await.is_none());
    assert_eq!(native.holder("lock").await.expect("read"), Some("curl".into()));
    let guard = json!([{"key": "lock", "value": record}]);
    let guarded = json!({"ts": ts, "reads": [{"key": "b"}], "checks": guard, "mutations": [put("a", "1")]});
    api.must("commit", guarded.clone());

    api.must(
        "apply",
        json!({"checks": guard, "mutations": [{"op": "delete", "key": "lock"}]}),
    );
    let lease = try_lock().await.expect("it was released");
    assert!(lease.token().0 > token.as_str().expect("text").parse().expect("a number"));
    api.must_fail("commit", guarded, "check_failed");
    let taken = api.must_fail("apply", acquire, "check_failed");
    assert_eq!(lease.record(), taken["current"]["value"].as_str().expect("text"));
}

#[test]
fn a_watch_resumes_passes_a_large_transaction_and_ends_at_a_shutdown() {
    let (mut cluster, api) = start();
    api.must_put("k/10", "initial");
    let request = json!({"prefix": "k/", "snapshot": true});
    let keyspace = Some("DEFAULT");
    HttpApi { keyspace, ..api.clone() }.must_fail("watch", request.clone(), "invalid");
    let mut watch = api.send("watch", &[], &request).expect("watch");
    let initial = watch.next_event().expect("the snapshot");
    assert_eq!(
        (&initial["snapshot"], &initial["changes"][0]["value"]),
        (&json!(true), &json!("initial"))
    );

    let large = "v".repeat(600_000);
    api.must("apply", json!({"mutations": [put("k/11", &large), put("k/31", &large)]}));
    let whole = watch.next_event().expect("the transaction");
    assert_eq!(keys_of(&whole["changes"]), ["k/11", "k/31"]);
    api.must_put("k/40", "small");
    let page = api.must("scan", json!({}));
    assert_eq!(page["next"]["start"], "k/31\0", "a page ends at 1 MiB");

    let id = ("Last-Event-ID", whole["checkpoint"].as_str().expect("text"));
    let mut resumed = api.send("watch", &[id], &request).expect("watch");
    for watch in [&mut watch, &mut resumed] {
        assert_eq!(keys_of(&watch.next_event().expect("the put")["changes"]), ["k/40"]);
    }
    drop(resumed);
    let is_freed = || cluster.nodes[0].metric("ferrite_entry_http_watches") == 1.0;
    cluster.wait_until("a disconnect ends its watch", is_freed).expect("in time");
    cluster.nodes[0].stop();
    assert_eq!(watch.next_event(), None);
    assert!(!cluster.nodes[0].log().contains("server.drain elapsed"));
}
