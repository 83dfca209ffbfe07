//! What TiDB uses besides transactions and the coprocessor: resolved timestamps, shared locks and diagnostics.

use bytes::Bytes;
use client::Api;
use futures::TryStreamExt;
use proto::diagnosticspb::diagnostics_client::DiagnosticsClient;
use proto::diagnosticspb::{LogLevel, SearchLogRequest, ServerInfoRequest};
use proto::kvrpcpb::{BatchRollbackRequest, Mutation, Op, PessimisticLockRequest, PrewriteRequest, ScanLockRequest};
use serde_json::Value;
use test_cluster::Cluster;

use super::replica::at_leader;
use super::{Setup, wait_until};

const KEY: Bytes = Bytes::from_static(b"a");

/// The response body, for the caller id that TiDB's DDL jobs use.
fn pd_get(cluster: &Cluster, path: &str) -> String {
    let request = test_cluster::Request::new("GET", &cluster.endpoints()[0], &format!("/pd/api/v1/{path}"));
    request
        .headers(&[("X-Caller-ID", "tidb-info-syncer")])
        .send("")
        .unwrap()
        .text()
}

fn resolved_page(cluster: &Cluster) -> Value {
    serde_json::from_str(&pd_get(cluster, "min-resolved-ts?scope=cluster")).unwrap_or_default()
}

fn resolved_ts(cluster: &Cluster) -> u64 {
    resolved_page(cluster)["min_resolved_ts"].as_u64().unwrap_or_default()
}

fn mutation(op: Op) -> Vec<Mutation> {
    vec![Mutation {
        op: op.into(),
        key: KEY,
        ..Default::default()
    }]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn the_resolved_timestamp_stops_at_locks_and_advances_during_hibernation() {
    let mut setup = Setup::start_with_raft(Api::V1, "hibernate-after = \"3s\"", "");
    let client = setup.own().await;
    let now = async || client.pd().timestamp().await.unwrap().0;
    let start_version = now().await;
    let prewrite = PrewriteRequest {
        mutations: mutation(Op::Del),
        primary_lock: KEY,
        start_version,
        ..Default::default()
    };
    assert_eq!(at_leader!(setup, "a", kv_prewrite, prewrite).errors, []);
    // GC may have resolved the region beyond `start_version` before the lock was written, but not beyond `locked`.
    let locked = now().await;
    wait_until("it reaches the lock", async || {
        resolved_ts(&setup.cluster) >= start_version - 1
    })
    .await;
    for _ in 0..10 {
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        assert!(resolved_ts(&setup.cluster) < locked, "it has passed the lock");
    }
    let rollback = BatchRollbackRequest {
        keys: vec![KEY],
        start_version,
        ..Default::default()
    };
    assert_eq!(at_leader!(setup, "a", kv_batch_rollback, rollback).error, None);

    let stores = setup.cluster.stores();
    let mut last_awake = now().await;
    wait_until("it advances while all regions hibernate", async || {
        let resolved = resolved_ts(&setup.cluster);
        let mut reports = stores.iter().map(|store| setup.cluster.nodes[*store].report());
        if reports.any(|report| report["stores"][0]["hibernating"] != report["stores"][0]["regions"]) {
            last_awake = now().await;
        }
        resolved > last_awake
    })
    .await;

    setup.cluster.nodes[stores[2]].kill();
    let killed = now().await;
    let survivor = setup.cluster.nodes[stores[0]].store_id().to_string();
    wait_until("it advances without a store", async || {
        resolved_page(&setup.cluster)["stores_min_resolved_ts"][&survivor].as_u64() > Some(killed)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_holders_of_a_shared_lock_are_reported_and_resolved() {
    let setup = Setup::v1();
    let client = setup.own().await;
    let lock = async |op| {
        let ts = client.pd().timestamp().await.unwrap().0;
        let request = PessimisticLockRequest {
            mutations: mutation(op),
            primary_lock: Bytes::from_static(b"primary"),
            start_version: ts,
            for_update_ts: ts,
            wait_timeout: -1,
            ..Default::default()
        };
        at_leader!(setup, "a", kv_pessimistic_lock, request).errors
    };
    for _ in 0..3 {
        assert_eq!(lock(Op::SharedPessimisticLock).await, []);
    }
    let locked = lock(Op::PessimisticLock).await.remove(0).locked.unwrap();
    assert_eq!((locked.lock_type(), locked.shared_lock_infos.len()), (Op::SharedLock, 3));
    let scan = ScanLockRequest {
        max_version: u64::MAX,
        limit: 2,
        ..Default::default()
    };
    assert_eq!(at_leader!(setup, "a", kv_scan_lock, scan).locks, locked.shared_lock_infos);

    let mut txn = client.begin(Default::default());
    txn.put("a", "written after the holders expired").await.unwrap();
    txn.commit().await.unwrap();
}

#[tokio::test]
async fn diagnostics_and_scheduling_settings_are_served() {
    let cluster = Cluster::one(&[]);
    assert!(pd_get(&cluster, "config/schedule").contains("merge-schedule-limit"));

    let mut client = DiagnosticsClient::connect(format!("http://{}", cluster.endpoints()[0]))
        .await
        .unwrap();
    let items = client
        .server_info(ServerInfoRequest::default())
        .await
        .unwrap()
        .into_inner()
        .items;
    for key in ["cpu-logical-cores", "load1", "version"] {
        assert!(items.iter().flat_map(|item| &item.pairs).any(|pair| pair.key == key), "{key}");
    }
    let mut search = async |pattern: &str, level: LogLevel, end_time| {
        let request = SearchLogRequest {
            patterns: vec!["store started".to_owned(), pattern.to_owned()],
            levels: vec![level.into()],
            end_time,
            ..Default::default()
        };
        let responses = client.search_log(request).await?.into_inner();
        responses.map_ok(|response| response.messages).try_concat().await
    };
    assert_eq!(search(r"store_id=\d+", LogLevel::Info, 0).await.unwrap().len(), 1);
    assert_eq!(search("absent", LogLevel::Info, 0).await.unwrap(), []);
    assert_eq!(search("", LogLevel::Warn, 0).await.unwrap(), []);
    assert_eq!(search("", LogLevel::Info, 1).await.unwrap(), []);
    assert_eq!(
        search("(", LogLevel::Info, 0).await.unwrap_err().code(),
        tonic::Code::InvalidArgument
    );
}
