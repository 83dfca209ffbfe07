//! Tests the store's gRPC service over real connections, for faults that only show on the wire.

mod coprocessor;
pub mod plain;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::{ClusterId, RegionId, StoreId, Ts};
use bytes::Bytes;
use engine::kv::MemKv;
use futures::future::BoxFuture;
use kv_server::service::{Identity, TikvService};
use net::listen;
use proto::kvrpcpb::*;
use proto::metapb::{Peer, RegionEpoch};
use proto::tikvpb::batch_commands_request::{Request as Command, request::Cmd};
use proto::tikvpb::batch_commands_response::response::Cmd as Answer;
use proto::tikvpb::tikv_client::TikvClient;
use proto::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use storage::ApiVersion;
use storage::txn::deadlock::DetectorLocator;
use storage::txn::{self, Txn};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

const CLUSTER: u64 = 42;

/// Serves in-memory regions on a free port until the test's runtime ends.
fn serve() -> SocketAddr {
    let identity = Identity {
        cluster: ClusterId(CLUSTER),
        store: StoreId(1),
    };
    let kv = Arc::new(MemKv::whole());
    let clock = Arc::new(AtomicU64::new(1000));
    let txn = Txn::new(txn::Parts {
        safe_point: Default::default(),
        scans: Default::default(),
        throttle: Default::default(),
        kv: kv.clone(),
        engine: kv.engine().clone(),
        api: ApiVersion::V1,
        timestamp_ranges: Arc::new(|_, _| Box::pin(std::future::ready(None))),
        timestamps: Arc::new(move |_| Box::pin(std::future::ready(Some(Ts(clock.fetch_add(1, Ordering::SeqCst)))))),
        detectors: Arc::new(LocalDetector),
        leaders: Arc::new(txn::replica::NoLeaders),
        scheduler: Default::default(),
    });
    let service = TikvService::new(kv, Arc::new(txn), identity, ApiVersion::V1).into_server();
    let served = listen::Served {
        tikv: Some(service),
        ..axum::Router::new().fallback(listen::unknown_route).into()
    };
    let port = listen::bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    listen::serve(port, served, 1024, None)
        .expect("a bound socket can be served")
        .address
}

/// Runs the deadlock detector on the only store.
struct LocalDetector;

impl DetectorLocator for LocalDetector {
    fn local_leadership(&self) -> Option<(RegionId, u64)> {
        Some((RegionId(1), 1))
    }
    fn leader_address(&self) -> BoxFuture<'static, Option<String>> {
        Box::pin(std::future::ready(None))
    }
}

async fn connect(address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    endpoint
        .timeout(Duration::from_secs(20))
        .connect()
        .await
        .expect("the server listens")
}

fn context() -> Option<Box<Context>> {
    Some(Box::new(Context {
        region_id: 1,
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peer: Some(Peer {
            id: 1,
            store_id: 1,
            ..Default::default()
        }),
        cluster_id: CLUSTER,
        ..Default::default()
    }))
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> RawPutRequest {
    RawPutRequest {
        context: context(),
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

fn get(key: impl Into<Bytes>) -> RawGetRequest {
    RawGetRequest {
        context: context(),
        key: key.into(),
        ..Default::default()
    }
}

fn prewrite(key: &'static str, value: &'static str, start_version: u64) -> PrewriteRequest {
    PrewriteRequest {
        context: context(),
        mutations: vec![Mutation {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        }],
        primary_lock: key.into(),
        start_version,
        lock_ttl: 3000,
        ..Default::default()
    }
}

fn commit(key: &'static str, start_version: u64, commit_version: u64) -> CommitRequest {
    CommitRequest {
        context: context(),
        keys: vec![key.into()],
        start_version,
        commit_version,
        ..Default::default()
    }
}

async fn send_plain(channel: &Channel, rpc: &str, message: Bytes) -> Result<Bytes, Status> {
    plain::send(channel, &format!("/tikvpb.Tikv/{rpc}"), message).await
}

const RPCS: [&str; 35] = [
    "RawGet",
    "RawBatchGet",
    "RawPut",
    "RawBatchPut",
    "RawDelete",
    "RawBatchDelete",
    "RawScan",
    "RawBatchScan",
    "RawDeleteRange",
    "RawGetKeyTTL",
    "RawCompareAndSwap",
    "RawChecksum",
    "KvGet",
    "KvBatchGet",
    "KvScan",
    "Coprocessor",
    "KvPrewrite",
    "KvApply",
    "KvCommit",
    "KvCleanup",
    "KvBatchRollback",
    "KvPessimisticLock",
    "KVPessimisticRollback",
    "KvTxnHeartBeat",
    "KvCheckTxnStatus",
    "KvCheckSecondaryLocks",
    "KvScanLock",
    "KvResolveLock",
    "KvDeleteRange",
    "UnsafeDestroyRange",
    "PhysicalScanLock",
    "GetLockWaitInfo",
    "MvccGetByKey",
    "MvccGetByStartTs",
    "BatchCommands",
];

/// A malformed message is never treated as a request. It gets no data, and does not crash the server.
#[tokio::test]
async fn malformed_messages() {
    let channel = connect(serve()).await;
    for rpc in RPCS {
        for message in plain::BROKEN {
            let answer = send_plain(&channel, rpc, Bytes::from_static(message)).await;
            let status = answer.expect_err(rpc);
            assert_eq!(status.code(), Code::Internal, "{rpc} {message:?}: {status:?}");
        }
    }
    let mut client = TikvClient::new(channel);
    assert!(
        client
            .raw_get(get("k"))
            .await
            .expect("the server lives")
            .into_inner()
            .not_found
    );
}

/// Sends random bytes, and valid requests with flipped bits. Any response is acceptable, but the server must not crash or hang.
#[tokio::test]
async fn noise() {
    use prost::Message;
    let channel = connect(serve()).await;
    let requests = [
        put("key", "value").encode_to_vec(),
        RawCasRequest {
            context: context(),
            ..Default::default()
        }
        .encode_to_vec(),
        prewrite("key", "value", 10).encode_to_vec(),
    ];
    let mut rng = StdRng::seed_from_u64(7);
    for round in 0..500 {
        let mut message = requests[round % 3].clone();
        if round % 5 == 0 {
            message = (0..rng.random_range(0..64)).map(|_| rng.random()).collect();
        }
        for _ in 0..rng.random_range(1..4) {
            if !message.is_empty() {
                let at = rng.random_range(0..message.len());
                message[at] ^= 1 << rng.random_range(0..8);
            }
        }
        let rpc = RPCS[rng.random_range(0..RPCS.len())];
        if let Err(status) = send_plain(&channel, rpc, message.into()).await {
            assert!(
                matches!(status.code(), Code::Internal | Code::InvalidArgument),
                "{rpc}: {status:?}"
            );
        }
    }
    TikvClient::new(channel).raw_get(get("k")).await.expect("the server lives");
}

#[tokio::test]
async fn huge_keys_and_messages() {
    let mut client = TikvClient::new(connect(serve()).await).max_encoding_message_size(usize::MAX);
    let huge = vec![b'k'; (16 << 20) - 100];
    for answer in [
        client
            .raw_put(put(huge.clone(), "v"))
            .await
            .expect("within the limit on messages")
            .into_inner()
            .error,
        client
            .raw_get(get(huge.clone()))
            .await
            .expect("within the limit on messages")
            .into_inner()
            .error,
    ] {
        assert_eq!(answer, "key of 16777116 bytes exceeds the limit of 8192 [code=too_large]");
    }
    let status = client
        .raw_put(put("k", vec![0; 16 << 20]))
        .await
        .expect_err("beyond the limit on messages");
    assert_eq!(status.code(), Code::OutOfRange, "{status:?}");
    let large = vec![7; 7 << 20];
    assert_eq!(
        client.raw_put(put("k", large.clone())).await.expect("fits").into_inner(),
        Default::default()
    );
    let mut large_client = client.max_decoding_message_size(16 << 20);
    assert_eq!(large_client.raw_get(get("k")).await.expect("fits").into_inner().value, large);
    let scan = RawScanRequest {
        context: context(),
        limit: 10,
        ..Default::default()
    };
    assert_eq!(large_client.raw_scan(scan).await.expect("fits").into_inner().kvs.len(), 1);
}

#[tokio::test]
async fn another_cluster_and_unknown_rpcs() {
    let mut client = TikvClient::new(connect(serve()).await);
    let mut request = get("k");
    request.context.as_mut().expect("set").cluster_id = CLUSTER + 1;
    assert_eq!(
        client.raw_get(request).await.expect_err("refused").code(),
        Code::InvalidArgument
    );
    assert_eq!(
        client
            .kv_gc(GcRequest::default())
            .await
            .expect_err("stores collect by themselves")
            .code(),
        Code::Unimplemented
    );
}

fn message(commands: impl IntoIterator<Item = (u64, Cmd)>) -> BatchCommandsRequest {
    let (request_ids, requests) = commands.into_iter().map(|(id, cmd)| (id, Command { cmd: Some(cmd) })).unzip();
    BatchCommandsRequest { requests, request_ids }
}

/// Pipelines 10,000 writes and 10,000 reads through one stream.
#[tokio::test]
async fn a_stream_of_batches() {
    const ROUNDS: u64 = 100;
    const EACH: u64 = 100;
    let mut client = TikvClient::new(connect(serve()).await);
    let (send, sent) = tokio::sync::mpsc::channel(4);
    let mut answers = client
        .batch_commands(ReceiverStream::new(sent))
        .await
        .expect("the stream begins")
        .into_inner();
    let sender = tokio::spawn(async move {
        for round in 0..ROUNDS {
            let puts = (0..EACH).map(|n| {
                (
                    round * EACH + n,
                    Cmd::RawPut(put(format!("k{}", round * EACH + n), format!("v{n}"))),
                )
            });
            send.send(message(puts)).await.expect("the stream lives");
        }
        for round in 0..ROUNDS {
            let gets = (0..EACH).map(|n| {
                (
                    1_000_000 + round * EACH + n,
                    Cmd::RawGet(get(format!("k{}", round * EACH + n))),
                )
            });
            send.send(message(gets)).await.expect("the stream lives");
        }
    });
    let mut answered = 0;
    while let Some(BatchCommandsResponse {
        responses, request_ids, ..
    }) = answers.message().await.expect("the stream ends well")
    {
        assert_eq!(responses.len(), request_ids.len());
        for (id, response) in request_ids.into_iter().zip(responses) {
            match response.cmd.expect("an answer") {
                Answer::RawPut(answer) => assert_eq!(answer, Default::default(), "{id}"),
                Answer::RawGet(answer) => assert_eq!(answer.value, format!("v{}", id % EACH), "{id}"),
                other => panic!("{other:?}"),
            }
            answered += 1;
        }
    }
    sender.await.expect("all were sent");
    assert_eq!(answered, 2 * ROUNDS * EACH);
}

/// Prewrites with a unary call and commits in a batch. A batched response carries its request ID.
#[tokio::test]
async fn a_transaction() {
    let mut client = TikvClient::new(connect(serve()).await);
    let prewritten = client.kv_prewrite(prewrite("k", "v", 10)).await.expect("served").into_inner();
    assert_eq!((prewritten.region_error, prewritten.errors), (None, vec![]));
    assert!(prewritten.exec_details_v2.expect("details").write_detail.is_some());
    let read = |version| GetRequest {
        context: context(),
        key: "k".into(),
        version,
        ..Default::default()
    };
    let hidden = client.kv_get(read(15)).await.expect("served").into_inner();
    let locked = hidden.error.expect("locked").locked.expect("locked");
    assert_eq!((locked.lock_version, &locked.primary_lock[..]), (10, &b"k"[..]));
    let second = tokio_stream::once(message([(8, Cmd::Commit(commit("k", 10, 20)))]));
    let mut answers = client.batch_commands(second).await.expect("the stream begins").into_inner();
    let answer = answers.message().await.expect("ends well").expect("an answer");
    assert_eq!(answer.request_ids, [8]);
    assert!(
        matches!(&answer.responses[0].cmd, Some(Answer::Commit(done)) if done.commit_version == 20),
        "{answer:?}"
    );
    let found = client.kv_get(read(20)).await.expect("served").into_inner();
    let scanned = found.exec_details_v2.and_then(|details| details.scan_detail_v2);
    assert_eq!(
        (&found.value[..], scanned.expect("details").processed_versions),
        (&b"v"[..], 1)
    );
    let reads = message([(1, Cmd::Get(read(19))), (2, Cmd::Get(read(u64::MAX)))]);
    let mut answers = client
        .batch_commands(tokio_stream::once(reads))
        .await
        .expect("the stream begins")
        .into_inner();
    // Responses may arrive in several messages and in any order.
    let mut found: Vec<(u64, bool)> = Vec::new();
    while let Some(answer) = answers.message().await.expect("ends well") {
        for (id, response) in answer.request_ids.into_iter().zip(answer.responses) {
            found.push((id, matches!(response.cmd, Some(Answer::Get(read)) if read.value == "v")));
        }
    }
    found.sort_unstable();
    assert_eq!(found, [(1, false), (2, true)]);
}

/// A client may disconnect at any point.
#[tokio::test]
async fn clients_that_hang_up() {
    let address = serve();
    for n in 0..20u64 {
        let mut client = TikvClient::new(connect(address).await);
        let puts = message((0..100).map(|id| (id, Cmd::RawPut(put(format!("{n}-{id}"), "v")))));
        let stream = tokio_stream::once(puts).chain(tokio_stream::pending());
        let mut answers = client.batch_commands(stream).await.expect("the stream begins").into_inner();
        if n % 2 == 0 {
            answers.message().await.expect("an answer");
        }
    }
    let mut client = TikvClient::new(connect(address).await);
    assert_eq!(
        client.raw_get(get("0-0")).await.expect("the server lives").into_inner().value,
        "v"
    );
}
