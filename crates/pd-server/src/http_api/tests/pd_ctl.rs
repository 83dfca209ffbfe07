//! Weights, priorities, reports and distribution jobs, as `pd-ctl` and TiDB request them.

use std::time::Duration;

use base::MonoTime;
use proto::metapb::StoreLabel;
use proto::pdpb::StoreStats;

use super::admin::expect;
use super::rules::upgraded;
use super::*;

const JOBS: &str = "scheduler-config/balance-range-scheduler/list";

async fn store_heartbeat(handle: &Handle, store_id: u64) {
    let stats = StoreStats {
        store_id,
        ..StoreStats::default()
    };
    ask(handle, ClusterRequest::StoreHeartbeat(stats)).await.unwrap();
}

#[tokio::test]
async fn responses_are_indented() {
    let (_pd, routes) = three_regions().await;
    for (path, start) in [
        ("regions", "{\n  \"regions\": [\n    {\n      \"approximate_keys\": 1000,\n"),
        ("regions/count", "{\n  \"count\": 3,\n"),
    ] {
        let call = Call::get(format!("/pd/api/v1/{path}")).body(Body::empty()).unwrap();
        let body = routes.clone().oneshot(call).await.unwrap().into_body();
        let text = String::from_utf8(to_bytes(body, usize::MAX).await.unwrap().into()).unwrap();
        assert!(text.starts_with(start) && text.ends_with("\n}\n"), "{text}");
    }
}

#[tokio::test]
async fn stores_show_weights_and_scores_but_no_internal_labels() {
    let (pd, routes) = upgraded().await;
    let mut labelled = store(1);
    labelled.labels.push(pd::upgrade::store_level_label());
    labelled.labels.push(StoreLabel {
        key: "zone".into(),
        value: "z1".into(),
    });
    ask(pd.pd.handle(), Request::PutStore(labelled)).await.unwrap();
    expect(&routes, 200, r#"POST store/1/weight {"leader":2,"region":0.5}"#).await;
    expect(&routes, 400, r#"POST store/1/weight {"leader":-1,"region":1}"#).await;
    expect(&routes, 404, r#"POST store/9/weight {"leader":1,"region":1}"#).await;

    let page = must_get(&routes, "store/1").await;
    let fields = [
        "leader_weight",
        "leader_score",
        "leader_size",
        "region_weight",
        "region_score",
    ];
    assert_eq!(
        json!(fields.map(|field| &page["status"][field])),
        json!([2, 1.5, 12, 0.5, 72])
    );
    assert_eq!(must_get(&routes, "store/2").await["status"]["pending_peer_count"], 1);
    let labels = json!([{ "key": "zone", "value": "z1" }]);
    assert_eq!(page["store"]["labels"], labels);
    assert_eq!(must_get(&routes, "labels").await, labels);
}

#[tokio::test]
async fn label_changes_keep_the_level_of_a_store() {
    let (pd, routes) = upgraded().await;
    let mut labelled = store(1);
    labelled.labels.push(pd::upgrade::store_level_label());
    ask(pd.pd.handle(), Request::PutStore(labelled)).await.unwrap();
    for (code, request) in [
        (200, r#"POST store/1/label {"rack":"r1","zone":"z0"}"#),
        (200, r#"POST store/1/label?force=true {"zone":"z1"}"#),
        (404, r#"POST store/9/label?force=true {"zone":"z1"}"#),
        (400, r#"POST store/1/label {"store-level":"9"}"#),
        (400, r#"POST store/1/label {"ferrite-version":""}"#),
        (400, r#"DELETE store/1/label "store-level""#),
    ] {
        expect(&routes, code, request).await;
    }
    let labels = json!([{ "key": "zone", "value": "z1" }]);
    assert_eq!(must_get(&routes, "store/1").await["store"]["labels"], labels);
    let views = crate::http_api::stores::all_stores(pd.pd.handle()).await.unwrap();
    let view = views.iter().find(|view| view.store.id == 1).unwrap();
    assert!(view.store.labels.contains(&pd::upgrade::store_level_label()));
}

#[tokio::test]
async fn settings_are_applied_or_rejected_with_the_reason() {
    let (_pd, routes) = upgraded().await;
    for request in [
        r#"POST config {"low-space-ratio":0.95,"high-space-ratio":0.9,"max-pending-peer-count":32}"#,
        r#"POST config {"leader-schedule-policy":"count","enable-cross-table-merge":"true"}"#,
        r#"POST scheduler-config/balance-hot-region-scheduler/config {"min-hot-byte-rate":200}"#,
        r#"POST members/name/pd-1 {"leader-priority":5}"#,
    ] {
        expect(&routes, 200, request).await;
    }
    let schedule = must_get(&routes, "config/schedule").await;
    let names = ["low-space-ratio", "high-space-ratio", "max-pending-peer-count"];
    assert_eq!(json!(names.map(|name| &schedule[name])), json!([0.95, 0.9, 32]));
    let hot = must_get(&routes, "scheduler-config/balance-hot-region-scheduler/list").await;
    assert_eq!(hot["min-hot-byte-rate"], 200);
    assert_eq!(must_get(&routes, "members").await["members"][0]["leader_priority"], 5);

    for (path, body, reason) in [
        ("config", json!({ "low-space-ratio": 1 }), "0.001 to 0.999"),
        ("config", json!({ "patrol-region-interval": "50ms" }), "PD checks each region"),
        ("members/name/pd-1", json!({ "leader-priority": 0.5 }), "integer"),
        (
            "scheduler-config/balance-leader-scheduler/config",
            json!({ "batch": 5 }),
            "has no setting",
        ),
        ("schedulers", json!({ "name": "evict-slow-store-scheduler" }), "slow score"),
        ("schedulers", json!({ "name": "unknown" }), "not supported"),
        (
            "operators",
            json!({ "name": "add-learner", "region_id": 11, "store_id": 2 }),
            "add a rule",
        ),
        ("admin/log", json!("loud"), "expected debug"),
    ] {
        let (code, page) = answer(&routes, Call::post(format!("/pd/api/v1/{path}")), body.to_string()).await;
        assert!(
            code == 400 && page.to_string().contains(reason),
            "{path} {body}: {code} {page}"
        );
    }
}

#[tokio::test]
async fn reports_describe_the_regions() {
    let (pd, routes) = upgraded().await;
    let traffic = must_get(&routes, "hotspot/stores").await;
    assert_eq!(traffic["bytes-write-rate"], json!({ "1": 18_u64 << 30, "2": 9_u64 << 30 }));
    assert_eq!(
        must_get(&routes, "regions/check/hist-size?bound=5").await,
        json!([{ "start": 0, "end": 4, "count": 2 }, { "start": 5, "end": 9, "count": 1 }])
    );
    expect(&routes, 200, r#"POST config {"max-merge-region-size":4}"#).await;
    assert_eq!(ids(&routes, "regions/check/undersized-region").await, [10, 11]);
    assert_eq!(ids(&routes, "regions/check/oversized-region").await, [0; 0]);
    assert_eq!(ids(&routes, "regions/keyspace/id/7").await, [11]);
    let fit = &must_get(&routes, "config/rules/region/10/detail").await["rule-fits"][0];
    assert_eq!((&fit["rule"]["id"], &fit["peers"][1]["id"]), (&json!("default"), &json!(210)));
    assert_eq!(ids(&routes, "regions/cpu?limit=2").await, [10, 11]);
    assert_eq!(must_get(&routes, "config/rules/region/11").await[0]["id"], "default");
    assert_eq!(
        must_get(&routes, "config/replication-mode").await["replication-mode"],
        "majority"
    );
    let (_, costs) = answer(&routes, Call::get("/resource-manager/api/v1/config/controller"), "").await;
    assert_eq!(costs["request-unit"]["read-base-cost"], 0.125);

    assert_eq!(must_get(&routes, "regions/range-holes").await, json!([]));
    let shrunk = heartbeat(region(11, b"g", b"m", 2), 1, false);
    ask(pd.pd.handle(), ClusterRequest::RegionHeartbeat(shrunk)).await.unwrap();
    assert_eq!(must_get(&routes, "regions/range-holes").await, json!([["6D", "FF"]]));

    let describe = async || must_get(&routes, "schedulers/diagnostic/balance-region-scheduler").await["status"].clone();
    assert_eq!(describe().await, "normal");
    expect(&routes, 200, r#"POST schedulers/balance-region-scheduler {"delay":300}"#).await;
    assert_eq!(describe().await, "paused");
}

#[tokio::test]
async fn an_added_peer_appears_in_the_history() {
    let (pd, routes) = upgraded().await;
    let handle = pd.pd.handle();
    expect(&routes, 200, r#"POST config {"replica-schedule-limit":0}"#).await;
    store_heartbeat(handle, 2).await;
    expect(
        &routes,
        200,
        r#"POST operators {"name":"add-peer","region_id":11,"store_id":2}"#,
    )
    .await;
    let mut info = heartbeat(region(11, b"g", b"\xff", 1), 4, false);
    let Reply::Operator(Some(pd::Dispatch {
        operator: pd::Operator::AddLearner(peer),
        ..
    })) = ask(handle, ClusterRequest::RegionHeartbeat(info.clone())).await.unwrap()
    else {
        panic!("no peer was added")
    };
    info.region.peers.push(peer);
    info.region.region_epoch.as_mut().unwrap().conf_ver += 1;
    ask(handle, ClusterRequest::RegionHeartbeat(info)).await.unwrap();
    let history = must_get(&routes, "operators/records").await.to_string();
    assert!(
        history.contains("admin (region:11") && history.contains("SUCCESS"),
        "{history}"
    );
    assert_eq!(must_get(&routes, "operators/records?from=99999999999").await, json!([]));
}

#[tokio::test]
async fn distribution_jobs_are_validated_run_and_cancelled() {
    let (pd, routes) = upgraded().await;
    let job = |alias: &str, engine: &str, starts: &str, ends: &str| {
        let body = json!({
            "name": "balance-range-scheduler", "alias": alias, "engine": engine, "rule": "leader-scatter",
            "start-key": starts, "end-key": ends,
        });
        format!("POST schedulers {body}")
    };
    for (code, request) in [
        (400, job("a", "tiflash", "h", "i")),
        (400, job("a", "tikv", "i", "h")),
        (400, job("a", "tikv", "h,i", "i")),
        (200, job("a", "tikv", "i,h", "%7A,i")),
        (400, job("a", "tikv", "h", "i")),
        (200, job("b", "tikv", "", "")),
    ] {
        expect(&routes, code, &request).await;
    }
    let jobs = must_get(&routes, JOBS).await;
    assert_eq!(jobs[0]["ranges"], json!([{ "start-key": "68", "end-key": "7A" }]));
    assert_eq!(jobs[0]["timeout"], 1_800_000_000_000_u64);
    let cancel = format!(
        "DELETE scheduler-config/balance-range-scheduler/job?job-id={}",
        jobs[1]["job-id"]
    );
    expect(&routes, 200, &cancel).await;
    expect(&routes, 400, &cancel).await;

    let handle = pd.pd.handle();
    let task = tokio::spawn(crate::distribute::run(handle.clone()));
    let deadline = MonoTime::now() + Duration::from_secs(60);
    while must_get(&routes, JOBS).await[0]["status"] != "finished" {
        assert!(MonoTime::now() < deadline, "{}", must_get(&routes, JOBS).await);
        let info = heartbeat(region(11, b"g", b"\xff", 1), 4, false);
        ask(handle, ClusterRequest::RegionHeartbeat(info)).await.unwrap();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    task.abort();
    let operator = must_get(&routes, "operators/11").await;
    assert_eq!(operator, "status: SUCCESS, operator: scatter-region (region:11)");
    assert_eq!(must_get(&routes, JOBS).await[1]["status"], "cancelled");
}

fn distribute_request(timeout: &str) -> String {
    let body = json!({
        "name": "balance-range-scheduler", "alias": "table", "engine": "tikv", "rule": "leader-scatter",
        "start-key": "h", "end-key": "i", "timeout": timeout,
    });
    body.to_string()
}

#[tokio::test]
async fn only_one_of_several_concurrent_jobs_for_a_table_is_accepted() {
    let (_pd, routes) = upgraded().await;
    let add = |_| answer(&routes, Call::post("/pd/api/v1/schedulers"), distribute_request(""));
    let responses = futures::future::join_all((0..4).map(add)).await;
    let mut codes = Vec::from_iter(responses.iter().map(|(code, _)| *code));
    codes.sort_unstable();
    assert_eq!(codes, [200, 400, 400, 400], "{responses:?}");
    assert_eq!(must_get(&routes, JOBS).await.as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn a_distribution_job_whose_moves_fail_does_not_finish() {
    let (pd, routes) = upgraded().await;
    expect(&routes, 200, &format!("POST schedulers {}", distribute_request("1s"))).await;
    let handle = pd.pd.handle();
    let task = tokio::spawn(crate::distribute::run(handle.clone()));
    let deadline = MonoTime::now() + Duration::from_secs(60);
    while must_get(&routes, JOBS).await[0]["finish"].is_null() {
        assert!(MonoTime::now() < deadline, "{}", must_get(&routes, JOBS).await);
        let _may_not_be_running = ask(handle, ClusterRequest::CancelOperator(base::RegionId(11))).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    task.abort();
    assert_eq!(must_get(&routes, JOBS).await[0]["status"], "cancelled");
}
