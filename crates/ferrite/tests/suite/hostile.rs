//! Tests a real process against malicious or broken clients. It must not exit or grow without bound, and must keep serving
//! others.

use std::time::Duration;

use base::{MonoTime, StoreId};
use bytes::Bytes;
use client::{ClientOptions, RawClient};
use net::limits::{BATCH_RESPONSE_BYTES, RESPONSE_BUDGET_BYTES, RESPONSES_BUSY_REASON};
use prost::Message;
use proto::kvrpcpb::{Context, RawGetRequest, RawPutRequest, RawScanRequest};
use proto::tikvpb::BatchCommandsRequest;
use proto::tikvpb::batch_commands_request::{Request as Command, request::Cmd};
use proto::tikvpb::batch_commands_response::{Response as Answer, response::Cmd as Told};
use proto::tikvpb::tikv_client::TikvClient;
use test_cluster::{Cluster, Host, Part, TIMEOUT};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

use crate::wire::plain::{self, BROKEN, Plain};

const MIB: usize = 1 << 20;
/// The number of 1 MiB values that a scan returns.
const SCANNED: usize = 32;
/// The number of scans that together need twice the memory budget for responses.
const SCANS: usize = 2 * RESPONSE_BUDGET_BYTES / (SCANNED * MIB);

async fn connect(address: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    endpoint.connect().await.expect("the server listens")
}

async fn client_of(cluster: &Cluster) -> RawClient {
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    RawClient::connect(&cluster.endpoints(), options).await.expect("connect")
}

/// Writes large values. Returns the address of their store, and a request that scans all of them.
async fn fill(client: &RawClient) -> (String, RawScanRequest) {
    for number in 0..SCANNED {
        client.put(format!("large{number:02}"), vec![0; MIB]).await.expect("put");
    }
    let reported = client.pd().region(Bytes::new()).await.expect("there is one");
    let (region, leader) = (
        reported.region.expect("an error response"),
        reported.leader.expect("an error response"),
    );
    let (store, _) = client.pd().store(StoreId(leader.store_id)).await.expect("it leads");
    let context = Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: Some(leader),
        ..Context::default()
    };
    let scan = RawScanRequest {
        context: Some(context.into()),
        limit: SCANNED as u32,
        ..RawScanRequest::default()
    };
    (store.address, scan)
}

/// Builds one batch message with the largest number of gets that are executed together, in the region of `scan`.
fn gets(scan: &RawScanRequest, key: fn(usize) -> String) -> tokio_stream::Once<BatchCommandsRequest> {
    let get = |number| {
        let get = RawGetRequest {
            context: scan.context.clone(),
            key: key(number).into(),
            ..RawGetRequest::default()
        };
        let cmd = Some(Cmd::RawGet(get));
        (Command { cmd }, number as u64)
    };
    let (requests, request_ids) = (0..256).map(get).unzip();
    tokio_stream::once(BatchCommandsRequest { requests, request_ids })
}

async fn must_hold(cluster: &Cluster, wanted: std::ops::RangeInclusive<usize>) {
    let deadline = MonoTime::now() + TIMEOUT;
    loop {
        let held = cluster.nodes[0].metric("ferrite_server_answer_bytes") as usize;
        if wanted.contains(&held) && cluster.nodes[0].metric("ferrite_server_requests_in_flight") == 0.0 {
            return;
        }
        assert!(MonoTime::now() < deadline, "responses hold {held} bytes, expected {wanted:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_of_unread_responses_is_bounded() {
    // A split by load would invalidate the epoch in the requests.
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    let no_load_splits = "[server]\nsplit-qps = 0\nsplit-byte-rate = \"0B\"\nsplit-cpu = 0\n";
    std::fs::write(config.path(), format!("{no_load_splits}memory-limit = \"8GiB\"\n")).expect("write");
    let cluster = Cluster::one(&["--config", &config.path().display().to_string()]);
    let client = client_of(&cluster).await;
    let (address, scan) = fill(&client).await;
    let mut other = TikvClient::new(connect(&address).await).max_decoding_message_size(usize::MAX);
    let metric = |name| cluster.nodes[0].metric(name) as usize;
    let within = |timeout: Duration| {
        let mut scan = scan.clone();
        scan.context.get_or_insert_default().max_execution_duration_ms = timeout.as_millis() as u64;
        scan
    };

    let unary = tonic::client::Grpc::new(connect(&address).await);
    let begin_scan = || {
        let (mut unary, message) = (unary.clone(), Request::new(within(10 * TIMEOUT).encode_to_vec().into()));
        async move {
            unary.ready().await.expect("connected");
            let path = "/tikvpb.Tikv/RawScan".parse().expect("a path");
            unary.server_streaming(message, path, Plain).await.expect("its headers come")
        }
    };
    let mut unread = Vec::new();
    for _ in 0..RESPONSE_BUDGET_BYTES / (SCANNED * MIB) {
        unread.push(begin_scan().await);
    }
    must_hold(&cluster, RESPONSE_BUDGET_BYTES + 1..=RESPONSE_BUDGET_BYTES + SCANNED * MIB).await;
    let abandoned: tokio::task::JoinSet<_> = (0..SCANS).map(|_| begin_scan()).collect();
    let (mut patient, request) = (other.clone(), within(10 * TIMEOUT));
    let patient = tokio::spawn(async move { patient.raw_scan(request).await });
    let deadline = MonoTime::now() + TIMEOUT;
    while metric("ferrite_server_responses_waiting") < SCANS + 1 {
        assert!(MonoTime::now() < deadline, "the scans do not wait");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let peak = cluster.nodes[0].peak_memory_mib() as usize;
    assert!(peak < 2 * RESPONSE_BUDGET_BYTES / MIB, "{peak} MiB at most");
    let refused = other
        .raw_scan(within(Duration::from_secs(3)))
        .await
        .expect("is answered")
        .into_inner();
    let error = refused.region_error.expect("the budget is exhausted");
    assert!(
        error.stale_command.is_some() && error.message.contains(RESPONSES_BUSY_REASON),
        "{error:?}"
    );
    client.put("small", vec![0; 1000]).await.expect("put");
    let mut messages = other.batch_commands(gets(&scan, |_| "small".into())).await.expect("begins");
    let is_served = |answer: &Answer| matches!(&answer.cmd, Some(Told::RawGet(get)) if get.value.len() == 1000);
    let mut served = 0;
    // Gets that wait for the region's lease or for the disk are answered in several messages.
    while let Some(message) = messages.get_mut().message().await.expect("ends well") {
        served += message.responses.iter().filter(|answer| is_served(answer)).count();
    }
    assert_eq!(served, 256);
    drop((abandoned, unread));
    let served = patient.await.expect("no panic").expect("it gets its turn").into_inner();
    assert_eq!(served.kvs.len(), SCANNED);
    must_hold(&cluster, 0..=0).await;

    // The responses of a stream that is not read count against the budget, small ones too.
    client.put("middling", vec![0; 60 << 10]).await.expect("put");
    let large: fn(usize) -> String = |number| format!("large{:02}", number % SCANNED);
    for (key, streams, message_bytes) in [(large, 12, MIB), (|_| "middling".into(), 200, BATCH_RESPONSE_BYTES)] {
        let (mut batched, mut unread) = (TikvClient::new(connect(&address).await), Vec::new());
        for _ in 0..streams {
            unread.push(batched.batch_commands(gets(&scan, key)).await.expect("its headers come"));
        }
        // The kernel may have evicted the values. Gets that wait for the disk all start before any size is known.
        let most = streams * 4 * message_bytes + RESPONSE_BUDGET_BYTES;
        must_hold(&cluster, streams * message_bytes * 3 / 4..=most).await;
        drop(unread);
        must_hold(&cluster, 0..=0).await;
    }

    // More than 64 MiB in one response.
    let keys: Vec<String> = (0..80).map(|number| format!("large{number:02}")).collect();
    for key in &keys[SCANNED..] {
        client.put(key.clone(), vec![0; MIB]).await.expect("put");
    }
    assert_eq!(client.batch_get(keys).await.expect("the client takes it").len(), 80);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_response_budget_follows_the_memory_limit() {
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(config.path(), "[server]\nmemory-limit = \"256MiB\"\n").expect("write");
    let cluster = Cluster::one(&["--config", &config.path().display().to_string()]);
    let (address, mut scan) = fill(&client_of(&cluster).await).await;
    scan.context.get_or_insert_default().max_execution_duration_ms = TIMEOUT.as_millis() as u64;
    let mut unary = tonic::client::Grpc::new(connect(&address).await);
    unary.ready().await.expect("connected");
    let (message, path) = (scan.encode_to_vec().into(), "/tikvpb.Tikv/RawScan".parse().expect("a path"));
    let unread = unary.server_streaming(Request::new(message), path, Plain).await;
    let unread = unread.expect("its headers come");
    must_hold(&cluster, SCANNED * MIB..=2 * SCANNED * MIB).await;

    // Each response exceeds the whole budget, so they are served in turn.
    let mut other = TikvClient::new(connect(&address).await).max_decoding_message_size(usize::MAX);
    let second = tokio::spawn(async move { other.raw_scan(scan).await });
    let deadline = MonoTime::now() + TIMEOUT;
    while cluster.nodes[0].metric("ferrite_server_responses_waiting") < 1.0 {
        assert!(MonoTime::now() < deadline, "the scan does not wait");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    drop(unread);
    let served = second.await.expect("no panic").expect("it gets its turn").into_inner();
    assert_eq!(served.kvs.len(), SCANNED);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_store_rejects_a_response_that_its_memory_cannot_hold() {
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(config.path(), "[server]\nmemory-limit = \"256MiB\"\n").expect("write");
    let cluster = Cluster::one(&["--config", &config.path().display().to_string()]);
    let (address, scan) = fill(&client_of(&cluster).await).await;
    let mut store = TikvClient::new(connect(&address).await).max_decoding_message_size(usize::MAX);
    let first = proto::kvrpcpb::RawScanRequest {
        limit: 1,
        ..scan.clone()
    };
    let key = store.raw_scan(first).await.expect("a pair").into_inner().kvs.remove(0).key;
    let repeated = proto::kvrpcpb::RawBatchGetRequest {
        context: scan.context,
        keys: vec![key; 200],
        ..Default::default()
    };
    let response = store.raw_batch_get(repeated).await.expect("a response").into_inner();
    let error = response.region_error.expect("200 MiB do not fit");
    assert!(error.message.contains("exceeds the limit of 67108864 bytes"), "{error:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_wait_or_are_rejected_while_requests_have_used_up_their_memory() {
    use tonic::codegen::Service as _;

    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(config.path(), "[server]\nmemory-limit = \"256MiB\"\n").expect("write");
    let cluster = Cluster::one(&["--config", &config.path().display().to_string()]);
    let client = client_of(&cluster).await;
    let (address, scan) = fill(&client).await;
    let must_reserve = async |bytes: usize| {
        let deadline = MonoTime::now() + TIMEOUT;
        while cluster.nodes[0].metric("ferrite_server_request_bytes") as usize != bytes {
            assert!(MonoTime::now() < deadline, "requests do not hold {bytes} bytes");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };

    // Only the prefix of a message of 8 MiB arrives.
    let (upload, frames) = futures::channel::mpsc::unbounded::<std::io::Result<Bytes>>();
    let prefix = Bytes::from_static(&[0, 0, 0x80, 0, 0]);
    upload.unbounded_send(Ok(prefix)).expect("it is open");
    let body = tonic::body::Body::new(axum::body::Body::from_stream(frames));
    let request = axum::http::Request::post("/tikvpb.Tikv/RawPut").header("content-type", "application/grpc");
    let mut channel = connect(&address).await;
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.expect("connected");
    let _call = tokio::spawn(channel.call(request.body(body).expect("a request")));
    must_reserve(8 * MIB).await;

    let put = RawPutRequest {
        context: scan.context,
        key: "unary".into(),
        value: vec![0_u8; MIB].into(),
        ..RawPutRequest::default()
    };
    let rejected = TikvClient::new(connect(&address).await).raw_put(put).await;
    let error = rejected.expect("is answered").into_inner().region_error.expect("it is busy");
    assert!(error.message.contains(net::request_memory::BUSY_REASON), "{error:?}");
    client.put("short", vec![0_u8; 32 << 10]).await.expect("put");
    let mut batched = std::pin::pin!(client.put("batched", vec![0_u8; MIB]));
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut batched).await.is_err());
    drop(upload);
    batched.await.expect("it gets the memory");
    must_reserve(0).await;
}

#[tokio::test]
async fn idle_connections_leave_descriptors_for_files_and_the_status_port() {
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(config.path(), "[engine]\nmemtable-size = \"1MiB\"\n").expect("write");
    let host = Host::on_loopback(1).remove(0);
    let [pd, store, status] = host.listens;
    let mut cluster = Cluster::stopped(vec![host], &[Part::Both], &[]);
    let (binary, config) = (env!("CARGO_BIN_EXE_ferrite"), config.path().display());
    let line = format!("--nofile=256 {binary} server --pd-addr {pd} --addr {store} --status-addr {status} --config {config}");
    cluster.nodes[0].set_command("prlimit", &line);
    cluster.start_all();
    let client = client_of(&cluster).await;
    client.put("first", "v").await.expect("put");

    // The listen backlogs hold what the server has not accepted yet.
    let mut idle = Vec::new();
    for address in [store, pd].repeat(150) {
        let mut connection = TcpStream::connect(address).await.expect("it is accepted or queued");
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        connection.write_all(preface).await.expect("it is open");
        idle.push(connection);
    }
    let deadline = MonoTime::now() + TIMEOUT;
    while cluster.nodes[0].metric("ferrite_server_connections_evicted_total") == 0.0 {
        assert!(MonoTime::now() < deadline, "the connections did not reach the limit");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for number in 0..30 {
        client.put(format!("k{number}"), vec![1; 200_000]).await.expect("put");
    }
    assert!(!cluster.logs().contains("Too many open files"), "{}", cluster.logs());
}

#[tokio::test]
async fn every_pd_rpc_rejects_malformed_messages() {
    let cluster = Cluster::one(&[]);
    let channel = connect(&cluster.endpoints()[0]).await;
    let files = prost_types::FileDescriptorSet::decode(proto::DESCRIPTORS).expect("made by the build");
    let mut refused = 0;
    for file in files
        .file
        .iter()
        .filter(|file| ["pdpb", "keyspacepb", "etcdserverpb"].contains(&file.package()))
    {
        for (service, rpc) in file
            .service
            .iter()
            .flat_map(|service| service.method.iter().map(move |rpc| (service, rpc)))
        {
            let path = format!("/{}.{}/{}", file.package(), service.name(), rpc.name());
            // Skip the last message, which is well-formed if the first field has type `bytes`.
            for message in BROKEN[..BROKEN.len() - 1].iter().filter(|_| !rpc.client_streaming()) {
                let answer = plain::send(&channel, &path, Bytes::from_static(message)).await;
                let status = answer.expect_err(&path);
                assert!(
                    matches!(status.code(), Code::Internal | Code::Unimplemented),
                    "{path}: {status:?}"
                );
                refused += usize::from(status.code() == Code::Internal);
            }
        }
    }
    assert!(refused > 200, "only {refused} reached an RPC");
    client_of(&cluster).await.put("k", "v").await.expect("it serves on");
}
