//! Every RPC is classified, and lines name the caller without showing keys or values.

use axum::http::Method;
use prost::Message;
use proto::{etcdserverpb, pdpb};

use super::*;

/// An RPC whose name starts with one of these words changes nothing.
const READ_VERBS: [&str; 8] = ["Get", "List", "Load", "Scan", "BatchScan", "Query", "Watch", "Is"];

/// The other RPCs that the audit log leaves out.
#[rustfmt::skip]
const EXEMPT: &[(&str, &[&str])] = &[
    // Reads.
    ("cdcpb.ChangeData", &["EventFeed", "EventFeedV2"]),
    ("debugpb.Debug", &["RegionSize", "CheckRegionConsistency"]),
    ("diagnosticspb.Diagnostics", &["search_log", "server_info"]),
    ("etcdserverpb.Auth", &["Authenticate"]),
    ("etcdserverpb.Cluster", &["MemberList"]),
    ("etcdserverpb.KV", &["Range"]),
    ("etcdserverpb.Lease", &["LeaseTimeToLive", "LeaseLeases"]),
    ("etcdserverpb.Maintenance", &["Alarm", "Status"]),
    ("ferrite_backup.BackupStore", &["CheckFile", "Probe", "ChecksumRegion", "ChecksumFiles"]),
    ("ferrite_pd.PdPeers", &["Hello", "CheckRules"]),
    ("ferrite_rescue.Rescue", &["Report", "Digest"]),
    ("ferrite_tenant.Tenants", &["Describe"]),
    ("import_sstpb.ImportSST", &["DuplicateDetect"]),
    ("tsopb.TSO", &["FindGroupByKeyspaceID"]),
    // Data and transactions.
    ("tikvpb.Tikv", &[
        "KvGet", "KvScan", "KvBatchGet", "KvPrewrite", "KvCommit", "KvCleanup", "KvBatchRollback", "KvPessimisticLock",
        "KVPessimisticRollback", "KvTxnHeartBeat", "KvCheckTxnStatus", "KvCheckSecondaryLocks", "KvScanLock", "KvResolveLock",
        "KvGC", "KvDeleteRange", "KvFlush", "KvBufferBatchGet", "BroadcastTxnStatus", "RawGet", "RawBatchGet", "RawPut",
        "RawBatchPut", "RawDelete", "RawBatchDelete", "RawScan", "RawBatchScan", "RawDeleteRange", "RawGetKeyTTL",
        "RawCompareAndSwap", "RawChecksum", "RegisterLockObserver", "CheckLockObserver", "RemoveLockObserver", "PhysicalScanLock",
        "Coprocessor", "CoprocessorStream", "RawCoprocessor", "ReadIndex", "MvccGetByKey", "MvccGetByStartTs", "BatchCommands",
    ]),
    // Uploaded files have no effect until they are ingested.
    ("import_sstpb.ImportSST", &["Upload", "Write", "RawWrite"]),
    // Timestamps, IDs, tokens and lease renewals.
    ("pdpb.PD", &["Tso", "AllocID"]),
    ("tsopb.TSO", &["Tso"]),
    ("resource_manager.ResourceManager", &["AcquireTokenBuckets"]),
    ("etcdserverpb.Lease", &["LeaseKeepAlive"]),
    // Traffic between nodes.
    ("deadlock.Deadlock", &["Detect"]),
    ("ferrite_pd.PdPeers", &["Raft"]),
    ("ferrite_raft.Ingestion", &["Pin"]),
    ("ferrite_raft.StoreTransport", &["Snapshot", "HeldSnapshot"]),
    ("ferrite_read.ReplicaReads", &["SafeTs", "Progress", "LockFreeRanges"]),
    ("ferrite_tenant.TenantNode", &["Confirm"]),
    ("ferrite_tenant.Tenants", &["Sync"]),
    ("tikvpb.Tikv", &["CheckLeader"]),
    ("pdpb.PD", &[
        "StoreHeartbeat", "RegionHeartbeat", "AskSplit", "ReportSplit", "AskBatchSplit", "ReportBatchSplit", "ReportBuckets",
        "ReportMinResolvedTS",
    ]),
];

fn is_exempt(service: &str, method: &str) -> bool {
    let starts_with = |verb: &&str| {
        method
            .strip_prefix(verb)
            .is_some_and(|rest| !rest.starts_with(char::is_lowercase))
    };
    READ_VERBS.iter().any(starts_with) || EXEMPT.iter().any(|(of, methods)| *of == service && methods.contains(&method))
}

#[test]
fn every_rpc_is_audited_or_exempt() {
    let mut audited = 0;
    for file in prost_types::FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap().file {
        for service in &file.service {
            let service_name = format!("{}.{}", file.package(), service.name());
            for method in &service.method {
                let path = format!("/{service_name}/{}", method.name());
                let is_audited = table::change(&Method::POST, &path).is_some();
                assert!(
                    is_audited != is_exempt(&service_name, method.name()),
                    "list {path} either in audit/table.rs or in EXEMPT"
                );
                audited += usize::from(is_audited);
            }
        }
    }
    assert_eq!(audited, table::RPCS.len(), "audit/table.rs names an RPC that does not exist");
}

#[test]
fn every_http_write_is_audited() {
    for path in ["/pd/api/v1/config", "/log-level", "/a/future/route"] {
        for method in [Method::POST, Method::PUT, Method::PATCH, Method::DELETE] {
            assert!(table::change(&method, path).is_some(), "{method} {path}");
        }
        assert!(table::change(&Method::GET, path).is_none());
    }
}

fn describe<M: Message + Default + std::fmt::Debug>(message: &M) -> String {
    redact::message::<M>(&[vec![0; 5], message.encode_to_vec()].concat()).unwrap()
}

#[test]
fn keys_and_values_are_hidden() {
    let put = describe(&etcdserverpb::PutRequest {
        key: r#"a"secret\"#.into(),
        value: r#"\" b"secret"#.into(),
        lease: 7,
        ..Default::default()
    });
    assert!(
        put.starts_with("PutRequest { key: <hidden>, value: <hidden>, lease: 7"),
        "{put}"
    );
    let safe_point = describe(&pdpb::UpdateServiceGcSafePointRequest {
        service_id: "cdc".into(),
        ..Default::default()
    });
    assert!(safe_point.contains("cdc"), "{safe_point}");

    let rule = br#"[{"start_key": "secret", "end_key": "", "keys": ["secret"], "max-keys": 3, "labels": [{"key": "zone"}]}]"#;
    let shown = serde_json::from_str::<serde_json::Value>(&redact::json(rule).unwrap()).unwrap();
    let expected = serde_json::json!([
        {"start_key": "<hidden>", "end_key": "", "keys": ["<hidden>"], "max-keys": 3, "labels": [{"key": "zone"}]}
    ]);
    assert_eq!(shown, expected);
}

#[test]
fn large_or_malformed_bodies_are_described_by_size() {
    let mut body = Captured::default();
    body.append(b"secret");
    assert_eq!(body.describe(redact::json).unwrap(), "<6 bytes>");
    body.append(&[b' '; BODY_BYTES_MAX]);
    assert_eq!(body.start.len(), 6);
    assert_eq!(body.describe(|_| Some("shown".into())).unwrap(), "<65542 bytes>");
}

#[test]
fn only_peers_may_name_another_caller() {
    for (may_forward, expected) in [(true, "ops@10.0.0.9:1"), (false, "app@127.0.0.1:2")] {
        let auditor = Auditor::new(Some(&["app".into()]), Some(([127, 0, 0, 1], 2).into()), may_forward);
        let request = Request::post("/pd/api/v1/config").header(CALLER_HEADER, "ops@10.0.0.9:1");
        let mut request = request.body(Body::empty()).unwrap();
        let recording = auditor.begin(&mut request).unwrap();
        assert_eq!(request.headers()[CALLER_HEADER], expected);
        assert_eq!(recording.0.lock().origin.is_some(), may_forward);
    }
}

#[test]
fn repeats_are_limited_per_caller_action_and_window() {
    let (mut repeats, start) = (Repeats::default(), MonoTime(1));
    let admitted = (0..20).filter(|_| repeats.admit(start, "a", "Put")).count();
    assert_eq!(admitted, REPEATS_MAX as usize);
    assert!(repeats.admit(start, "b", "Put") && repeats.admit(start, "a", "Txn"));
    assert!(repeats.admit(start + WINDOW, "a", "Put"));
    (0..1000).for_each(|n| _ = repeats.admit(start + WINDOW, "a", &n.to_string()));
    assert_eq!(repeats.counts.len(), COUNTS_MAX + 1);
}
