//! Tests the endpoints on a PD with three regions and two stores.

use axum::body::{Body, to_bytes};
use axum::http::Request as Call;
use axum::http::request::Builder;
use pd::{Flow, RegionInfo};
use proto::metapb::Region;
use test_pd::{TestPd, peer, region, store};
use tower::ServiceExt;

use super::*;

mod admin;
mod pd_ctl;
mod rules;

async fn get(routes: &Router, path: &str) -> (u16, Value) {
    answer(routes, Call::get(format!("/pd/api/v1/{path}")), "").await
}

async fn answer(routes: &Router, call: Builder, body: impl Into<Body>) -> (u16, Value) {
    let call = call.body(body.into()).expect("a request");
    let answer = routes.clone().oneshot(call).await.expect("routes always answer");
    let code = answer.status().as_u16();
    let text = to_bytes(answer.into_body(), usize::MAX).await.expect("all of it");
    (code, serde_json::from_slice(&text).unwrap_or(Value::Null))
}

async fn must_get(routes: &Router, path: &str) -> Value {
    let (code, page) = get(routes, path).await;
    assert_eq!(code, 200, "{path}: {page}");
    page
}

/// Returns the region ids of a response, after checking its count.
async fn ids(routes: &Router, path: &str) -> Vec<u64> {
    let page = must_get(routes, path).await;
    let regions = page["regions"].as_array().expect("a list");
    assert_eq!(page["count"], regions.len(), "{path}");
    regions
        .iter()
        .map(|region| region["id"].as_u64().expect("a number"))
        .collect()
}

fn heartbeat(region: Region, mib: u64, down: bool) -> RegionInfo {
    RegionInfo {
        leader: region.peers[0],
        term: 6,
        pending_peers: region.peers[1..].iter().filter(|_| down).copied().collect(),
        approximate_bytes: mib << 20,
        approximate_keys: mib * 1000,
        flow: Flow {
            written_bytes: (10 - mib) << 30,
            millis: 1000,
            ..Flow::default()
        },
        region,
        ..RegionInfo::default()
    }
}

/// Regions 10 `[..g)`, 11 `[g..\xff)` and 12 `[\xff..)`; the first has two peers.
async fn three_regions() -> (TestPd, Router) {
    let pd = TestPd::start().await;
    let handle = pd.pd.handle().clone();
    let mut regions = [
        region(10, b"", b"g", 1),
        region(11, b"g", b"\xff", 1),
        region(12, b"\xff", b"", 1),
    ];
    let bootstrap = Request::Bootstrap {
        store: store(1),
        regions: regions.to_vec(),
    };
    ask(&handle, bootstrap).await.expect("the first store");
    ask(&handle, Request::PutStore(store(2))).await.expect("a further store");
    regions[0].peers.push(peer(210, 2));
    for (at, region) in (0..).zip(regions) {
        let info = heartbeat(region, 1 + 3 * at, at == 0);
        ask(&handle, ClusterRequest::RegionHeartbeat(info))
            .await
            .expect("a good heartbeat");
    }
    (pd, routes(handle, "unknown"))
}

#[tokio::test]
async fn regions_are_found_listed_and_summed() {
    let (_pd, routes) = three_regions().await;
    for (path, expected) in [
        ("regions", &[10, 11, 12][..]),
        ("regions/key?key=h", &[11, 12]),
        ("regions/key?key=a&end_key=%FF&limit=-1", &[10, 11]),
        ("regions/key?key=%FF", &[12]),
        ("regions/key?limit=1", &[10]),
        ("regions/store/2", &[10]),
        ("regions/store/2?type=leader", &[]),
        ("regions/store/2?type=pending", &[10]),
        ("regions/sibling/11", &[10, 12]),
        ("regions/sibling/10", &[11]),
        ("regions/size?limit=2", &[12, 11]),
        ("regions/writeflow?limit=1", &[10]),
        ("regions/check/pending-peer", &[10]),
        ("regions/check/down-peer", &[]),
        ("regions/check/empty-region", &[10]),
        ("regions/check/miss-peer", &[10, 11, 12]),
        ("regions/check/extra-peer", &[]),
    ] {
        assert_eq!(ids(&routes, path).await, expected, "{path}");
    }
    let found = must_get(&routes, "region/key/%FF%01").await;
    assert_eq!((&found["id"], &found["start_key"]), (&json!(12), &json!("FF")));
    assert_eq!(must_get(&routes, "region/id/11").await["approximate_size"], 4);
    assert_eq!(must_get(&routes, "region/id/99").await, Value::Null);
    let stats = must_get(&routes, "stats/region?start_key=a&end_key=h").await;
    assert_eq!((&stats["count"], &stats["storage_size"]), (&json!(2), &json!(5)));
    assert_eq!(stats["store_peer_count"], json!({ "1": 2, "2": 1 }));
    assert_eq!(
        must_get(&routes, "regions/replicated?startKey=67&endKey=").await,
        "INPROGRESS"
    );
    for (path, code) in [
        ("regions/colour", 404),
        ("regions/check/colour", 400),
        ("regions/key?limit=x", 400),
        ("regions/sibling/99", 404),
        ("regions/replicated?startKey=xyz", 400),
    ] {
        assert_eq!(get(&routes, path).await.0, code, "{path}");
    }
}

#[tokio::test]
async fn long_lists_are_streamed_completely() {
    let pd = TestPd::start().await;
    let handle = pd.pd.handle().clone();
    let boundary = |at: u64| {
        if at.is_multiple_of(2500) {
            Bytes::new()
        } else {
            Bytes::copy_from_slice(&at.to_be_bytes())
        }
    };
    let regions = (0..2500).map(|at| Region {
        start_key: boundary(at),
        end_key: boundary(at + 1),
        ..region(10 + at, b"", b"", 1)
    });
    let bootstrap = Request::Bootstrap {
        store: store(1),
        regions: regions.collect(),
    };
    ask(&handle, bootstrap).await.expect("the first store");
    let found = ids(&routes(handle, "unknown"), "regions").await;
    assert_eq!(found, (10..2510).collect::<Vec<_>>());
}

#[tokio::test]
async fn stores_members_and_rules_are_listed() {
    let (_pd, routes) = three_regions().await;
    let stores = must_get(&routes, "stores").await;
    assert_eq!(stores["count"], 2);
    assert_eq!(stores["stores"][0], must_get(&routes, "store/1").await);
    assert_eq!(stores["stores"][0]["store"]["state_name"], "Up");
    assert_eq!(stores["stores"][0]["status"]["leader_count"], 3);
    assert_eq!(must_get(&routes, "stores?state=2").await["count"], 0);
    assert_eq!(get(&routes, "store/9").await.0, 404);
    assert_eq!(must_get(&routes, "cluster").await["max_peer_count"], 3);
    assert_eq!(must_get(&routes, "config/replicate").await["max-replicas"], 3);
    assert_eq!(must_get(&routes, "leader").await["name"], "pd-1");
    let health = must_get(&routes, "health").await;
    assert_eq!((&health[0]["name"], &health[0]["health"]), (&json!("pd-1"), &json!(true)));
    let rules = must_get(&routes, "config/rules").await;
    assert_eq!((&rules[0]["group_id"], &rules[0]["count"]), (&json!("pd"), &json!(3)));
    assert_eq!(must_get(&routes, "config/rule/pd/default").await, rules[0]);
    assert_eq!(must_get(&routes, "config/placement-rule").await[0]["rules"], rules);
    assert_eq!(get(&routes, "config/rule/pd/other").await.0, 404);
    let schedulers = must_get(&routes, "schedulers").await;
    assert_eq!(schedulers[0], "balance-leader-scheduler");
    assert_eq!(must_get(&routes, "gc/safepoint").await["gc_safe_point"], 0);
    let hot = must_get(&routes, "hotspot/regions/write").await;
    assert_eq!(hot["as_leader"]["1"]["regions_count"], 3);
    assert_eq!(hot["as_peer"]["2"]["statistics"][0]["region_id"], 10);
    assert_eq!(must_get(&routes, "hotspot/regions/read").await["as_leader"], json!({}));
}

#[tokio::test]
async fn keyspaces_are_created_and_listed() {
    let pd = TestPd::start().await;
    let routes = routes(pd.pd.handle().clone(), "unknown");
    let all = "/pd/api/v2/keyspaces";
    let expected = [
        (r#"{"name": "shop", "id": 7}"#, 200),
        (r#"{"name": "log", "config": {"a": "b"}}"#, 200),
        (r#"{"name": "shop"}"#, 400),
        (r#"{"label": "shop"}"#, 400),
    ];
    for (body, code) in expected {
        assert_eq!(answer(&routes, Call::post(all), body).await.0, code, "{body}");
    }
    let (_, page) = answer(&routes, Call::get(format!("{all}?limit=2")), "").await;
    assert_eq!(
        (&page["keyspaces"][1]["name"], &page["next_page_token"]),
        (&json!("shop"), &json!("1024"))
    );
    let (_, rest) = answer(&routes, Call::get(format!("{all}?limit=2&page_token=1024")), "").await;
    assert_eq!(
        (&rest["keyspaces"][0]["name"], &rest["next_page_token"]),
        (&json!("log"), &json!(""))
    );
    for path in ["log", "id/1024"] {
        let (_, found) = answer(&routes, Call::get(format!("{all}/{path}")), "").await;
        assert_eq!(
            (&found["id"], &found["state"], &found["config"]["a"]),
            (&json!(1024), &json!("ENABLED"), &json!("b"))
        );
    }
    for path in ["none", "id/8"] {
        assert_eq!(answer(&routes, Call::get(format!("{all}/{path}")), "").await.0, 404, "{path}");
    }
}

#[test]
fn dates_handle_leap_days() {
    for (seconds, date) in [
        (0, "1970-01-01T00:00:00Z"),
        (951_782_399, "2000-02-28T23:59:59Z"),
        (951_782_400, "2000-02-29T00:00:00Z"),
        (951_868_800, "2000-03-01T00:00:00Z"),
        (1_798_761_599, "2026-12-31T23:59:59Z"),
    ] {
        assert_eq!(stores::date(seconds), date);
    }
}
