//! Placement rules, label rules and `min-resolved-ts`, with the request bodies that TiDB sends.

use base::Ts;
use pd::{GcRequest, Operator};

use super::*;

async fn send(routes: &Router, method: &str, path: &str, body: Value) -> (u16, Value) {
    let call = Call::builder().method(method).uri(format!("/pd/api/v1/config/{path}"));
    answer(routes, call, body.to_string()).await
}

async fn must_send(routes: &Router, method: &str, path: &str, body: Value) -> Value {
    let (code, page) = send(routes, method, path, body).await;
    assert_eq!(code, 200, "{method} {path}: {page}");
    page
}

async fn must_reject(routes: &Router, path: &str, body: Value, text: &str) {
    let (code, page) = send(routes, "POST", path, body).await;
    assert!(code == 400 && page.to_string().contains(text), "{text}: {code} {page}");
}

pub(super) async fn upgraded() -> (TestPd, Router) {
    let (pd, routes) = three_regions().await;
    (pd, routes)
}

fn rule(id: &str, role: &str, count: u32) -> Value {
    json!({
        "group_id": "TiDB_DDL_7", "id": id, "index": 40, "override": false, "start_key": "61", "end_key": "62", "role": role,
        "is_witness": false, "count": count, "location_labels": ["zone"],
        "label_constraints": [{ "key": "disk", "op": "notIn", "values": ["hdd"] }],
    })
}

fn with(mut object: Value, field: &str, value: Value) -> Value {
    object[field] = value;
    object
}

fn bundle(rules: Value) -> Value {
    json!({ "group_id": "TiDB_DDL_7", "group_index": 40, "group_override": true, "rules": rules })
}

async fn rule_ids(routes: &Router) -> Vec<Value> {
    let rules = must_get(routes, "config/rules").await;
    rules.as_array().unwrap().iter().map(|rule| rule["id"].clone()).collect()
}

#[tokio::test]
async fn bundles_replace_their_group() {
    let (_pd, routes) = upgraded().await;
    let partial = "placement-rule?partial=true";
    must_send(
        &routes,
        "POST",
        "rule",
        with(rule("other", "learner", 1), "group_id", json!("tiflash")),
    )
    .await;
    for rules in [
        json!([rule("a", "leader", 1), rule("b", "follower", 2)]),
        json!([rule("c", "voter", 3)]),
    ] {
        must_send(&routes, "POST", partial, json!([bundle(rules.clone())])).await;
        assert_eq!(must_get(&routes, "config/placement-rule/TiDB_DDL_7").await, bundle(rules));
    }
    assert_eq!(rule_ids(&routes).await, ["c", "other", "default"]);

    // TiDB's GC worker removes the bundle of a dropped table in this way.
    let empty = json!({ "group_id": "TiDB_DDL_7", "group_index": 0, "group_override": false, "rules": null });
    must_send(&routes, "POST", partial, json!([empty])).await;
    assert_eq!(must_get(&routes, "config/placement-rule").await.as_array().unwrap().len(), 2);

    let one = bundle(json!([rule("d", "voter", 1)]));
    must_send(&routes, "POST", "placement-rule?partial=false", json!([one])).await;
    assert_eq!(rule_ids(&routes).await, ["d", "default"]);
    must_send(&routes, "DELETE", "placement-rule/TiDB_DDL_7", Value::Null).await;
    assert_eq!(rule_ids(&routes).await, ["default"]);
    must_send(&routes, "POST", "placement-rule/TiDB_DDL_7", one).await;
    assert_eq!(rule_ids(&routes).await, ["d", "default"]);
}

#[tokio::test]
async fn an_invalid_bundle_changes_nothing() {
    let (_pd, routes) = upgraded().await;
    let path = "placement-rule?partial=true";
    must_send(&routes, "POST", path, json!([bundle(json!([rule("kept", "voter", 3)]))])).await;
    for (field, value, text) in [
        ("role", json!("boss"), "invalid role"),
        ("role", json!("follower"), "no peer could be the leader"),
        ("count", json!(0), "a count from 1 to 16"),
        ("count", json!(-1), "invalid value"),
        ("end_key", json!("6"), "hexadecimal"),
        ("end_key", json!("60"), "end key"),
        ("group_id", json!("other"), "does not match"),
        ("is_witness", json!(true), "not supported"),
        ("label_constraints", json!([{ "key": "a", "op": "like" }]), "invalid op"),
    ] {
        let rules = json!([with(rule("new", "voter", 3), field, value)]);
        must_reject(&routes, path, json!([bundle(rules)]), text).await;
    }
    must_reject(&routes, "placement-rule?partial=yes", json!([]), "true or false").await;
    must_reject(&routes, path, json!([{}]), "rule group id").await;
    assert_eq!(rule_ids(&routes).await, ["kept", "default"]);
}

#[tokio::test]
async fn rules_and_groups_change_one_by_one_or_in_batches() {
    let (_pd, routes) = upgraded().await;
    let rules = ["a1", "a2", "b1", "b2"].map(|id| rule(id, "learner", 1));
    must_send(&routes, "POST", "rules", json!(rules)).await;
    let batch = json!([
        { "action": "del", "group_id": "TiDB_DDL_7", "id": "a", "delete_by_id_prefix": true },
        { "action": "del", "group_id": "TiDB_DDL_7", "id": "b" },
        with(rule("c", "learner", 1), "action", json!("add")),
    ]);
    must_send(&routes, "POST", "rules/batch", batch).await;
    must_send(&routes, "DELETE", "rule/TiDB_DDL_7/b1", Value::Null).await;
    assert_eq!(rule_ids(&routes).await, ["b2", "c", "default"]);
    must_reject(&routes, "rules/batch", json!([rule("d", "voter", 1)]), "invalid action").await;

    let group = json!({ "id": "tiflash", "index": 120, "override": false });
    must_send(&routes, "POST", "rule_group", group.clone()).await;
    assert_eq!(must_get(&routes, "config/rule_group/tiflash").await, group);
    assert_eq!(must_get(&routes, "config/rule_groups").await[2], group);
    must_send(&routes, "DELETE", "rule_group/tiflash", Value::Null).await;
    assert_eq!(must_get(&routes, "config/rule_group/tiflash").await["index"], 0);
}

fn label_rule(id: &str) -> Value {
    json!({
        "id": id, "index": 2, "rule_type": "key-range",
        "labels": [{ "key": "merge_option", "value": "deny" }, { "key": "schedule", "value": "deny", "ttl": "3600s" }],
        "data": [{ "start_key": "6a", "end_key": "6b" }],
    })
}

#[tokio::test]
async fn label_rules_are_stored_and_split_regions() {
    let (pd, routes) = upgraded().await;
    let (a, b) = (label_rule("schema/db/a"), label_rule("schema/db/b"));
    assert_eq!(must_get(&routes, "config/region-label/rules").await, json!([]));
    must_send(&routes, "POST", "region-label/rule", a.clone()).await;
    must_send(
        &routes,
        "PATCH",
        "region-label/rules",
        json!({ "sets": [b], "deletes": null }),
    )
    .await;
    assert_eq!(must_get(&routes, "config/region-label/rules").await, json!([a, b]));
    let found = must_send(&routes, "GET", "region-label/rules/ids", json!(["schema/db/b", "none"])).await;
    assert_eq!(found, json!([b]));
    assert_eq!(must_get(&routes, "config/region-label/rule/schema%2Fdb%2Fa").await, a);

    let handle = pd.pd.handle();
    ask(handle, ClusterRequest::PutMaxPeerCount(1)).await.unwrap();
    let beat = ClusterRequest::RegionHeartbeat(heartbeat(region(11, b"g", b"\xff", 1), 1, false));
    let split = Operator::Split(vec!["j".into(), "k".into()]);
    let reply = ask(handle, beat).await.unwrap();
    assert!(
        matches!(&reply, Reply::Operator(Some(sent)) if sent.operator == split),
        "{reply:?}"
    );

    for (field, value, text) in [
        ("rule_type", json!("prefix"), "invalid rule_type"),
        ("data", Value::Null, "at least one label and one key range"),
        ("labels", json!([{ "key": "a", "value": "b", "ttl": "soon" }]), "invalid ttl"),
    ] {
        must_reject(&routes, "region-label/rule", with(label_rule("c"), field, value), text).await;
    }
    must_send(
        &routes,
        "PATCH",
        "region-label/rules",
        json!({ "sets": null, "deletes": ["schema/db/a"] }),
    )
    .await;
    must_send(&routes, "DELETE", "region-label/rule/schema/db/b", Value::Null).await;
    assert_eq!(must_get(&routes, "config/region-label/rules").await, json!([]));
    assert_eq!(get(&routes, "config/region-label/rule/c").await.0, 404);
}

#[tokio::test]
async fn min_resolved_ts_follows_the_gc_safe_point() {
    let (pd, routes) = three_regions().await;
    let (scope, target) = (None, Ts(77));
    for (request, resolved) in [
        // Locks below the txn safe point may not be resolved yet.
        (GcRequest::AdvanceTxnSafePoint { scope, target }, 0),
        (GcRequest::AdvanceGcSafePoint { scope, target }, 77),
    ] {
        ask(pd.pd.handle(), Request::Gc(request)).await.unwrap();
        let expected = json!({ "is_real_time": true, "min_resolved_ts": resolved, "stores_min_resolved_ts": null });
        assert_eq!(must_get(&routes, "min-resolved-ts").await, expected);
    }
    for (scope, stores) in [
        ("cluster", json!({ "1": 77, "2": 77 })),
        ("2,9", json!({ "2": 77, "9": u64::MAX })),
    ] {
        let page = must_get(&routes, &format!("min-resolved-ts?scope={scope}")).await;
        assert_eq!(page["stores_min_resolved_ts"], stores);
    }
    assert_eq!(get(&routes, "min-resolved-ts?scope=1,x").await.0, 400);
}
