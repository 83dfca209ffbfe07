//! The writes of `pd-ctl`, BR and Lightning.

use proto::pdpb::StoreStats;

use super::rules::upgraded;
use super::*;

/// Sends `request`, which is a method, a path and an optional body, and asserts the status code.
pub(super) async fn expect(routes: &Router, code: u16, request: &str) {
    let mut words = request.splitn(3, ' ');
    let call = Call::builder()
        .method(words.next().unwrap())
        .uri(format!("/pd/api/v1/{}", words.next().unwrap()));
    let (found, page) = answer(routes, call, words.next().unwrap_or_default().to_owned()).await;
    assert_eq!(found, code, "{request}: {page}");
}

#[tokio::test]
async fn settings_are_changed_atomically() {
    let (_pd, routes) = upgraded().await;
    let before = must_get(&routes, "config").await;
    for (code, request) in [
        (200, &*format!("POST config {before}")),
        (
            200,
            r#"POST config?ttlSecond=300 {"schedule.max-snapshot-count":40,"schedule.enable-location-replacement":"false"}"#,
        ),
        (200, r#"POST config?ttlSecond=0 {"schedule.max-snapshot-count":4}"#),
        (400, r#"POST config?ttlSecond=-1 {"max-snapshot-count":4}"#),
        (400, r#"POST config?ttlSecond=9 {"max-replicas":1}"#),
        (400, r#"POST config {"leader-schedule-limit":1,"max-replicas":0}"#),
        (400, r#"POST config {"leader-schedule-limit":1,"unknown":0}"#),
        (400, r#"POST config {"leader-schedule-limit":1.5}"#),
        (400, r#"POST config {"max-store-down-time":"1s"}"#),
        (400, r#"POST config {"isolation-level":"zone"}"#),
    ] {
        expect(&routes, code, request).await;
        assert_eq!(must_get(&routes, "config").await, before, "{request}");
    }
    expect(
        &routes,
        200,
        r#"POST config/schedule {"max-store-down-time":"90m","leader-schedule-limit":10.0}"#,
    )
    .await;
    let schedule = must_get(&routes, "config/schedule").await;
    assert_eq!(schedule["max-store-down-time"], "1h30m0s");
    assert_eq!(schedule["leader-schedule-limit"], 10);
    expect(
        &routes,
        200,
        r#"POST config {"max-replicas":5,"location-labels":"zone, host"}"#,
    )
    .await;
    assert_eq!(must_get(&routes, "config/replicate").await["location-labels"], "zone,host");
    assert_eq!(must_get(&routes, "config/rule/pd/default").await["count"], 5);
}

#[tokio::test]
async fn schedulers_are_paused_added_and_removed() {
    let (_pd, routes) = upgraded().await;
    let before = must_get(&routes, "schedulers").await;
    expect(&routes, 200, r#"POST schedulers/balance-leader-scheduler {"delay":300}"#).await;
    assert_eq!(
        must_get(&routes, "schedulers?status=paused").await,
        json!(["balance-leader-scheduler"])
    );
    expect(&routes, 200, r#"POST schedulers/all {"delay":0}"#).await;
    assert_eq!(must_get(&routes, "schedulers?status=paused").await, json!([]));
    expect(&routes, 200, "DELETE schedulers/balance-region-scheduler").await;
    assert_eq!(
        must_get(&routes, "schedulers?status=disabled").await,
        json!(["balance-region-scheduler"])
    );
    for (code, request) in [
        (200, r#"POST schedulers {"name":"balance-region-scheduler"}"#),
        (200, r#"POST schedulers {"name":"evict-leader-scheduler","store_id":1}"#),
        (200, r#"POST scheduler-config/evict-leader-scheduler/config {"store_id":2}"#),
        (200, "DELETE schedulers/evict-leader-scheduler-1"),
        (404, "DELETE scheduler-config/evict-leader-scheduler/delete/1"),
        (404, r#"POST schedulers {"name":"evict-leader-scheduler","store_id":9}"#),
        (404, r#"POST schedulers/unknown {"delay":1}"#),
        (400, "POST schedulers/all {}"),
    ] {
        expect(&routes, code, request).await;
    }
    let config = must_get(&routes, "scheduler-config/evict-leader-scheduler/list").await;
    assert_eq!(
        config["store-id-ranges"],
        json!({ "2": [{ "start-key": "", "end-key": "" }] })
    );
    expect(&routes, 200, "DELETE schedulers/evict-leader-scheduler").await;
    assert_eq!(must_get(&routes, "schedulers").await, before);
}

#[tokio::test]
async fn store_labels_and_limits_survive_a_store_restart() {
    let (pd, routes) = upgraded().await;
    for (code, request) in [
        (200, r#"POST store/2/label {"rack":"r1"}"#),
        (200, r#"POST store/2/label?force=true {"zone":"z1","host":"h1"}"#),
        (200, r#"DELETE store/2/label "host""#),
        (400, r#"POST store/2/label {"raft-lease-ms":"0/0"}"#),
        (200, r#"POST stores/limit {"rate":15}"#),
        (200, r#"POST stores/limit {"rate":30,"labels":{"zone":"z1"}}"#),
        (400, r#"POST store/1/limit {"rate":0}"#),
    ] {
        expect(&routes, code, request).await;
    }
    ask(pd.pd.handle(), Request::PutStore(store(2))).await.unwrap();
    assert_eq!(must_get(&routes, "labels").await, json!([{ "key": "zone", "value": "z1" }]));
    assert_eq!(must_get(&routes, "labels/stores?name=zone&value=z1").await["count"], 1);
    let limits = must_get(&routes, "stores/limit").await;
    assert_eq!([&limits["1"]["add-peer"], &limits["2"]["add-peer"]], [15, 30]);
}

#[tokio::test]
async fn a_deleted_store_is_drained_and_never_returns() {
    let (pd, routes) = upgraded().await;
    let handle = pd.pd.handle();
    ask(handle, Request::PutStore(store(3))).await.unwrap();
    expect(&routes, 400, "DELETE store/3").await;
    expect(&routes, 200, r#"POST config {"max-replicas":1}"#).await;
    expect(
        &routes,
        200,
        r#"POST schedulers {"name":"evict-leader-scheduler","store_id":3}"#,
    )
    .await;
    for (request, offline) in [
        ("DELETE store/3", 1),
        ("POST store/3/state?state=Up", 0),
        ("DELETE store/3", 1),
    ] {
        expect(&routes, 200, request).await;
        assert_eq!(must_get(&routes, "stores/check?state=Offline").await["count"], offline);
    }
    ask(
        handle,
        ClusterRequest::StoreHeartbeat(StoreStats {
            store_id: 3,
            ..StoreStats::default()
        }),
    )
    .await
    .unwrap();
    expect(&routes, 410, "POST store/3/state?state=Up").await;
    expect(&routes, 200, "DELETE schedulers/evict-leader-scheduler").await;
    assert_eq!(must_get(&routes, "stores?state=0&state=2").await["count"], 3);
    expect(&routes, 200, "DELETE stores/remove-tombstone").await;
    assert_eq!(must_get(&routes, "stores?state=0&state=2").await["count"], 2);
    assert!(ask(handle, Request::PutStore(store(3))).await.is_err());
}

#[tokio::test]
async fn operators_and_member_changes_are_validated() {
    let (_pd, routes) = upgraded().await;
    for (code, request) in [
        (
            200,
            r#"POST operators {"name":"split-region","region_id":10,"policy":"usekey","keys":["62"]}"#,
        ),
        (
            400,
            r#"POST operators {"name":"split-region","region_id":11,"policy":"usekey","keys":["62"]}"#,
        ),
        (
            400,
            r#"POST operators {"name":"merge-region","source_region_id":10,"target_region_id":12}"#,
        ),
        (
            200,
            r#"POST operators {"name":"merge-region","source_region_id":11,"target_region_id":12}"#,
        ),
        (
            400,
            r#"POST operators {"name":"transfer-leader","region_id":12,"to_store_id":2}"#,
        ),
        (400, r#"POST operators {"name":"scatter-region","region_id":99}"#),
        (200, "DELETE operators/11"),
        (404, "GET operators/99"),
        (404, "DELETE members/name/unknown"),
        (400, "DELETE members/name/pd-1"),
        (400, "POST leader/resign"),
    ] {
        expect(&routes, code, request).await;
    }
    assert_eq!(
        must_get(&routes, "operators/11").await,
        "status: CANCEL, operator: admin (region:11)"
    );
    assert_eq!(must_get(&routes, "regions/count").await["count"], 3);
    assert_eq!(must_get(&routes, "region/key/68?format=hex").await["id"], 11);
}

#[tokio::test]
async fn a_service_safe_point_can_be_deleted() {
    let (pd, routes) = three_regions().await;
    let put = pd::GcRequest::PutServiceSafePoint {
        scope: None,
        service: "old export".to_owned(),
        ts: base::Ts(1),
        ttl_seconds: 3600,
    };
    service::ask(pd.pd.handle(), Request::Gc(put)).await.expect("stored");
    let is_listed = async || must_get(&routes, "gc/safepoint").await.to_string().contains("old export");
    let delete = async || {
        answer(&routes, Call::delete("/pd/api/v1/gc/safepoint/old%20export"), "")
            .await
            .0
    };
    assert!(is_listed().await);
    assert_eq!(delete().await, 200);
    assert!(!is_listed().await);
    assert_eq!(delete().await, 200);
}
