//! Grants as Ferrite's client and an operator see them: prefixes, revocation, restarts and the audit file.

use bytes::Bytes;
use client::{Api, Pair, ScanOptions, TxnOptions};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use proto::tikvpb::batch_commands_request::request::Cmd;
use proto::tikvpb::tikv_client::TikvClient;
use proto::tikvpb::{BatchCommandsRequest, batch_commands_request};
use rustix::process::Signal;
use serde_json::Value;
use test_cluster::{self, Part, TIMEOUT};
use tonic::transport::Channel;
use tonic::{Code, Streaming};

use super::probes::message;
use super::{NAMES, OPEN, Secure, assert_refused, flags, keyspace, wait_until};
use crate::process::stderr;

const DENIED: &str = "permission denied";

async fn keys(pairs: BoxStream<'static, Result<Pair, client::Error>>) -> Result<Vec<Bytes>, client::Error> {
    pairs.map_ok(|pair| pair.0).try_collect().await
}

async fn watch(channel: Channel, key: &'static str) -> (WatchResponse, Streaming<WatchResponse>) {
    let request_union = Some(RequestUnion::CreateRequest(message!(WatchCreateRequest { key: key.into() })));
    let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
    let mut responses = WatchClient::new(channel).watch(requests).await.expect("open").into_inner();
    (responses.message().await.expect("a response").expect("a response"), responses)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_grants_confine_raw_and_transactional_clients() {
    let secure = Secure::start(&[Part::Both], "v1", |_| OPEN.to_owned());
    let (raw, txn) = (secure.raw("a", Api::V1).await, secure.txn("a", Api::V1).await);
    raw.put("customers/b/1", "before the first grant").await.expect("put");
    secure.admin("grants add a write --prefix customers/a/");
    secure.admin("grants add b write --prefix customers/b/");
    secure.admin("grants add reader read --prefix customers/a/ --prefix customers/b/");
    let own = ["customers/a/1", "customers/a/5", "customers/a/9"];
    raw.batch_put(own.map(|key| (key, "v"))).await.expect("put");
    txn.write(own.map(|key| (key.into(), Some("v".into()))).into(), TxnOptions::default())
        .await
        .expect("write");
    let of_two_prefixes = secure.raw("reader", Api::V1).await.scan(.., ScanOptions::default());
    assert_refused(keys(of_two_prefixes).await, DENIED);
    assert_eq!(keys(raw.scan(.., ScanOptions::default())).await.expect("scan"), own);
    let backwards = ScanOptions {
        reverse: true,
        ..ScanOptions::default()
    };
    let snapshot = txn.snapshot(txn.timestamp().await.expect("a timestamp"));
    assert_eq!(keys(snapshot.scan(..own[1], backwards)).await.expect("scan"), [own[0]]);
    let reversed = [own[2], own[1], own[0]];
    assert_eq!(keys(raw.scan(.., backwards)).await.expect("scan"), reversed);
    assert_eq!(keys(snapshot.scan(.., backwards)).await.expect("scan"), reversed);
    let export = secure.ctl("a", "data export --txn");
    assert!(
        export.status.success() && String::from_utf8_lossy(&export.stdout).contains(own[2]),
        "{export:?}"
    );
    // The clients have cached the region from before these splits.
    for form in [" --raw", " --txn"] {
        secure.admin(&format!(
            "region{form} --split-at b --split-at customers/a/4 --split-at customers/b/4"
        ));
    }
    for reverse in [false, true] {
        let options = ScanOptions {
            reverse,
            ..ScanOptions::default()
        };
        let snapshot = txn.snapshot(txn.timestamp().await.expect("a timestamp"));
        let mut expected = own.to_vec();
        if reverse {
            expected.reverse();
        }
        let range = "customers/a/".."customers/a0";
        assert_eq!(keys(raw.scan(range.clone(), options)).await.expect("scan"), expected);
        assert_eq!(keys(snapshot.scan(range, options)).await.expect("scan"), expected);
        assert_refused(keys(raw.scan("customers/a/".."customers/b0", options)).await, DENIED);
        assert_refused(keys(snapshot.scan("customers/a/".."customers/b0", options)).await, DENIED);
    }
    let regions = raw.pd().scan_regions(Bytes::new(), Bytes::new(), 100).await.expect("regions");
    assert!(!format!("{regions:?}").contains("/b/"), "{regions:?}");

    assert_refused(raw.get("customers/b/1").await, DENIED);
    assert_refused(raw.batch_get(["customers/a/1", "zone"]).await, DENIED);
    assert_refused(raw.delete_range(..).await, DENIED);
    let mixed = ["customers/a/2", "customers/b/2"].map(|key| (key.into(), Some("v".into())));
    assert_refused(txn.write(mixed.into(), TxnOptions::default()).await, DENIED);
    let reader = secure.raw("reader", Api::V1).await;
    assert!(reader.get("customers/b/1").await.expect("get").is_some());
    assert_refused(reader.delete("customers/b/1").await, DENIED);

    let status = |name, path| {
        test_cluster::get(secure.cluster.nodes[0].status, path, &flags(&secure.files(name)))
            .expect(path)
            .0
    };
    for (path, for_tenant) in [("/metrics", 200), ("/config", 403), ("/dashboard/api/keyspaces", 403)] {
        wait_until("the first collection", async || status("ops", path) != 503).await;
        assert_eq!([status("a", path), status("ops", path)], [for_tenant, 200], "{path}");
    }
    assert!(stderr(&secure.ctl("a", "grants add a write --prefix customers/")).contains("admin-allowed-cn"));
    secure.admin("grants off --yes");
    raw.get("customers/b/1").await.expect("get");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_revocation_reaches_open_streams_and_is_audited() {
    let settings = |dir: &std::path::Path| format!("{NAMES}[log]\nlevel = 'warn'\naudit-file = {:?}\n", dir.join("audit.jsonl"));
    let secure = Secure::start(&[Part::Both], "v2", settings);
    secure.admin("keyspace create shop");
    secure.admin("grants add a write --keyspace shop --etcd-prefix /a/");
    secure.admin("grants add b write --etcd-prefix /b/");
    let raw = secure.raw("a", keyspace(1024)).await;
    raw.put("private-key", "private-value").await.expect("put");
    let pd = |name| secure.channel(name, &secure.cluster.endpoints()[0]);
    let (created, mut events) = watch(pd("a"), "/a/key").await;
    let (_, mut others_events) = watch(pd("b"), "/b/key").await;
    assert!(created.created && !created.canceled, "{created:?}");

    secure.admin("grants remove a");
    assert_refused(raw.put("private-key", "private-value").await, DENIED);
    let ended = tokio::time::timeout(TIMEOUT, events.message())
        .await
        .expect("the stream ends");
    assert_eq!(ended.expect_err("an error").code(), Code::Unavailable);
    assert!(watch(pd("a"), "/a/key").await.0.cancel_reason.contains(DENIED));
    let put = message!(PutRequest { key: "/b/key".into() });
    KvClient::new(pd("b")).put(put).await.expect("put");
    assert_eq!(
        others_events
            .message()
            .await
            .expect("still open")
            .expect("an event")
            .events
            .len(),
        1
    );

    for _ in 0..100 {
        assert_refused(raw.get("private-key").await, DENIED);
    }
    for name in ["a", "ops"] {
        let flashback = Cmd::PrepareFlashbackToVersion(Default::default());
        let batch = message!(BatchCommandsRequest {
            requests: vec![batch_commands_request::Request { cmd: Some(flashback) }],
            request_ids: vec![1],
        });
        let address = &raw.pd().stores(true).await.expect("stores")[0].address;
        let mut store = TikvClient::new(secure.channel(name, address));
        let responses = store.batch_commands(stream::iter([batch])).await.expect("open");
        responses.into_inner().message().await.expect("a response");
    }
    let text = std::fs::read_to_string(secure.dir.path().join("audit.jsonl")).expect("the audit file");
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let count = |caller: &str, action: &str, status: &str| {
        let is_match = |line: &&Value| line["action"] == action && line["status"] == status;
        let is_of_caller = |line: &&Value| line["caller"].as_str().is_some_and(|name| name.starts_with(caller));
        lines.iter().filter(is_match).filter(is_of_caller).count()
    };
    assert_eq!(count("ops@", "ferrite_tenant.Tenants/Change", "Ok"), 3, "{text}");
    assert_eq!(count("a@", "tikvpb.Tikv/RawPut", "PermissionDenied"), 1, "{text}");
    assert!(
        (5..50).contains(&count("a@", "tikvpb.Tikv/RawGet", "PermissionDenied")),
        "{text}"
    );
    let flashback = "tikvpb.Tikv/KvPrepareFlashbackToVersion";
    assert_eq!(count("a@", flashback, "PermissionDenied"), 1, "{text}");
    assert_eq!(count("ops@", flashback, "Ok"), 1, "{text}");
    assert!(!text.contains("private"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn restarts_and_missing_settings_do_not_open_the_cluster() {
    let public_status = format!("{OPEN}status-client-cert = false\n");
    let mut secure = Secure::start(&[Part::Pd, Part::Store], "v1", |_| public_status.clone());
    secure.must_refuse("grants add a write --prefix a", "security.status-client-cert is false");
    let reload = |secure: &Secure, settings: &str| {
        std::fs::write(secure.config(), settings).expect("write the configuration");
        for node in &secure.cluster.nodes {
            rustix::process::kill_process(node.pid(), Signal::HUP).expect("send SIGHUP");
        }
    };
    std::fs::write(secure.config(), NAMES).expect("write the configuration");
    (0..2).for_each(|node| secure.cluster.restart_with(node, &[]));
    wait_until("the grant succeeds", async || {
        secure.ctl("ops", "grants add a write --prefix a").status.success()
    })
    .await;
    let raw = secure.raw("a", Api::V1).await;
    raw.put("a", "1").await.expect("put");

    reload(&secure, &public_status);
    let is_rejected = |node: &test_cluster::Node| node.log().contains("the cluster enforces grants, but");
    wait_until("the reload fails", async || secure.cluster.nodes.iter().all(is_rejected)).await;
    secure.cluster.nodes[0].kill();
    assert_refused(raw.get("b").await, DENIED);
    secure.cluster.nodes[1].kill();
    let must_not_start = |node: &mut test_cluster::Node| {
        node.start();
        assert!(!node.must_exit().success() && node.log().contains("correct the section [security]"));
    };
    must_not_start(&mut secure.cluster.nodes[0]);

    // The store does not serve until it has the grants.
    std::fs::write(secure.config(), NAMES).expect("write the configuration");
    secure.cluster.nodes[1].start();
    let is_waiting = async || test_cluster::get(secure.cluster.nodes[1].status, "/ready", &flags(&secure.files("a"))).is_some();
    wait_until("the store's process runs", is_waiting).await;
    let early = raw.with_deadline(std::time::Duration::from_millis(300)).get("b").await;
    assert!(
        early.as_ref().is_err_and(|error| error.hint() == client::Hint::Retry),
        "{early:?}"
    );
    secure.cluster.nodes[0].start();
    secure.cluster.nodes[1].must_be_ready();
    assert_refused(raw.get("b").await, DENIED);
    assert!(raw.get("a").await.expect("get").is_some());

    secure.cluster.nodes[1].kill();
    std::fs::write(secure.config(), public_status).expect("write the configuration");
    must_not_start(&mut secure.cluster.nodes[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_node_waits_for_the_grants_only_if_it_has_enforced_them() {
    let mut secure = Secure::start(&[Part::Both, Part::Pd, Part::Store], "v1", |_| OPEN.to_owned());
    let tls = flags(&secure.files("a"));
    for expected in [200, 503] {
        // One of two PD members has no quorum, so neither it nor the store can get the policy.
        secure.cluster.nodes.iter_mut().for_each(test_cluster::Node::kill);
        if expected == 503 {
            // As if the store had been killed before it learned of the first grant.
            std::fs::remove_file(secure.cluster.nodes[2].data_dir().join("store/grants-enforced")).expect("remove the marker");
        }
        for node in &mut secure.cluster.nodes[1..] {
            node.start();
            wait_until(&format!("/config responds {expected}"), async || {
                test_cluster::get(node.status, "/config", &tls).is_some_and(|response| response.0 == expected)
            })
            .await;
        }
        if expected == 200 {
            secure.cluster.nodes[0].start();
            secure.cluster.nodes.iter_mut().for_each(test_cluster::Node::must_be_ready);
            // `on` fails unless all nodes confirm it.
            wait_until("grants are enforced", async || {
                secure.ctl("ops", "grants on").status.success()
            })
            .await;
        }
    }
}

/// One of the two members forwards each write to the other, under its own certificate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pd_follower_forwards_the_identity_of_its_caller() {
    let secure = Secure::start(&[Part::Both, Part::Pd], "v1", |_| NAMES.to_owned());
    wait_until("the grant succeeds", async || {
        secure.ctl("ops", "grants add a write --etcd-prefix /a/").status.success()
    })
    .await;
    for member in secure.cluster.endpoints() {
        for (name, key, expected) in [
            ("a", "/a/1", Code::Ok),
            ("a", "/b/1", Code::PermissionDenied),
            ("ops", "/b/1", Code::Ok),
        ] {
            let (mut etcd, mut code) = (KvClient::new(secure.channel(name, &member)), Code::Unavailable);
            wait_until("PD has a leader", async || {
                let put = etcd.put(message!(PutRequest { key: key.into() })).await;
                code = put.map_or_else(|status| status.code(), |_| Code::Ok);
                code != Code::Unavailable
            })
            .await;
            assert_eq!(code, expected, "{name} writes {key} at {member}");
        }
    }
}
