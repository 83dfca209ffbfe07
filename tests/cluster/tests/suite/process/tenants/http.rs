//! A request to the HTTP API acts as its caller, whether the entry node has the store or relays to it.

use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;
use test_cluster::{HttpApi, Part, free_ports};

use super::{NAMES, OPEN, Secure, flags};

/// The first node has the entry port, and the last one the store. The callers `ops`, `a` and `reader` have the same IP address.
fn start(parts: &[Part], keyspace: Option<&'static str>) -> (Secure, [HttpApi; 3]) {
    let api = if keyspace.is_some() { "v2" } else { "v1" };
    let (mut secure, entry) = (Secure::start(parts, api, |_| OPEN.to_owned()), free_ports(1)[0]);
    secure.cluster.restart_with(0, &["--entry-addr", &entry.to_string()]);
    let callers = ["ops", "a", "reader"].map(|name| HttpApi {
        tls: flags(&secure.files(name)),
        keyspace,
        ..HttpApi::new(entry)
    });
    (secure, callers)
}

/// Revokes the grant of `a` during its watch, and finds its denial in the store's log.
fn check_revocation(secure: &Secure, ops: &HttpApi, a: &HttpApi) {
    let mut watch = a.send("watch", &[], &json!({"prefix": "a/"})).expect("watch");
    a.must_put("a/2", "before");
    assert_eq!(watch.next_event().expect("the put")["changes"][0]["value"], "before");
    secure.admin("grants remove a");
    ops.must_put("a/2", "after");
    assert_eq!(watch.next_event().expect("an error")["error"]["code"], "denied");
    a.must_fail("get", json!({"key": "a/2"}), "denied");
    let store = secure.cluster.nodes.last().expect("a store");
    let is_denial = |line: &str| line.contains("denied request") && line.contains("a@127.0.0.1:0");
    let is_logged = || store.log().lines().any(is_denial);
    secure
        .cluster
        .wait_until("the store logs the caller", is_logged)
        .expect("in time");
}

#[test]
fn grants_of_prefixes_apply_at_another_store() {
    let (secure, [ops, a, _]) = start(&[Part::Pd, Part::Store], None);
    // Both have connected before grants are enforced.
    ops.must_put("b/1", "foreign");
    let ts = a.must_put("a/1", "own");
    secure.admin("grants add a write --prefix a/");
    let own = json!({"op": "put", "key": "a/1", "value": "changed"});
    for (operation, body) in [
        ("get", json!({"key": "b/1"})),
        ("batch-get", json!({"keys": ["a/1", "b/1"]})),
        ("scan", json!({"prefix": "b/"})),
        ("put", json!({"key": "b/1", "value": "changed"})),
        ("delete", json!({"key": "b/1"})),
        (
            "apply",
            json!({"checks": [{"key": "b/1", "exists": false}], "mutations": [own]}),
        ),
        ("commit", json!({"ts": ts, "reads": [{"key": "b/1"}], "mutations": [own]})),
        (
            "commit",
            json!({"ts": ts, "reads": [{"key": "a/1"}], "mutations": [own, {"op": "delete", "key": "b/1"}]}),
        ),
        ("get", json!({"key": "b/1", "run": 1})),
        ("scan-all", json!({"prefix": "b/"})),
        ("await-lock", json!({"key": "b/1", "wait_ms": 0})),
        ("watch", json!({"prefix": "b/"})),
    ] {
        a.must_fail(operation, body, "denied");
    }
    let entries = ops.must("scan", json!({}))["entries"].take();
    assert_eq!([&entries[0]["value"], &entries[1]["value"]], ["own", "foreign"]);
    a.must("commit", json!({"ts": ts, "reads": [{"prefix": "a/"}], "mutations": [own]}));
    check_revocation(&secure, &ops, &a);
}

#[test]
fn keyspaces_roles_and_quotas_apply_at_the_entry_nodes_own_store() {
    let (secure, [ops, a, reader]) = start(&[Part::Both], Some("shop"));
    secure.admin("keyspace create shop");
    secure.admin("grants add a write --keyspace shop");
    secure.admin("grants add reader read --keyspace shop");
    for (caller, keyspace, code) in [
        (&ops, None, "invalid"),
        (&ops, Some("unknown"), "not_found"),
        (&a, Some("DEFAULT"), "denied"),
    ] {
        HttpApi {
            keyspace,
            ..caller.clone()
        }
        .must_fail("put", json!({"key": "task/1", "value": ""}), code);
    }
    let get = json!({"key": "a/1"});
    a.must_put("a/1", "own");
    reader.must_fail("delete", get.clone(), "denied");
    assert_eq!(reader.must("get", get.clone())["entry"]["value"], "own");
    check_revocation(&secure, &ops, &a);

    // The certificate `b` is an admin for a while, and its cached client must not stay one.
    let tls = flags(&secure.files("b"));
    let b = HttpApi { tls, ..ops };
    for (names, code) in [
        (NAMES.replace("'ops'", "'ops', 'b'"), None),
        (NAMES.to_owned(), Some("denied")),
    ] {
        std::fs::write(secure.config(), names).expect("write the configuration");
        rustix::process::kill_process(secure.cluster.nodes[0].pid(), Signal::HUP).expect("send SIGHUP");
        let has_changed = || b.call("get", &get).is_ok_and(|body| body["error"]["code"].as_str() == code);
        secure
            .cluster
            .wait_until("the new roles apply", has_changed)
            .expect("in time");
    }

    secure.admin("keyspace quota shop --rate 1");
    let timeout = Duration::from_secs(1);
    let impatient = HttpApi {
        timeout,
        ..reader.clone()
    };
    // The node reads these spans at the same time, so they exceed the quota on a slow machine too.
    let ts = reader.must("timestamp", json!({}))["ts"].take();
    let burst = json!({"ts": ts, "reads": vec![&get; 20], "mutations": [{"op": "delete", "key": "a/1"}]});
    let is_limited = || {
        impatient.call("commit", &burst).expect("a response");
        secure.cluster.nodes[0].metric(r#"ferrite_server_requests_refused_total{reason="rate_quota"}"#) > 0.0
    };
    secure.cluster.wait_until("the quota applies", is_limited).expect("in time");
    secure.admin("keyspace disable shop");
    let is_closed = || {
        reader
            .call("get", &get)
            .expect("a response")
            .to_string()
            .contains("is disabled")
    };
    secure
        .cluster
        .wait_until("the keyspace is closed", is_closed)
        .expect("in time");
}
