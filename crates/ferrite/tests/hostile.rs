//! A real process before clients that mean harm, or are broken: it neither ends nor grows without bound, and serves others.

mod common;
#[path = "wire/plain.rs"]
mod plain;

use std::time::Duration;

use base::{MonoTime, StoreId};
use bytes::Bytes;
use client::{ClientOptions, RawClient};
use common::{Cluster, PATIENCE};
use net::limits::{ANSWERS_BYTES_MAX, ANSWERS_WAIT};
use plain::{BROKEN, Plain};
use prost::Message;
use proto::kvrpcpb::{Context, RawGetRequest, RawScanRequest};
use proto::tikvpb::BatchCommandsRequest;
use proto::tikvpb::batch_commands_request::{Request as Command, request::Cmd};
use proto::tikvpb::batch_commands_response::{Response as Answer, response::Cmd as Told};
use proto::tikvpb::tikv_client::TikvClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request};

const MIB: usize = 1 << 20;
/// Of a scan, in values of one MiB.
const SCANNED: usize = 32;
/// Scans that ask for three times the memory that answers have.
const SCANS: usize = 3 * ANSWERS_BYTES_MAX / (SCANNED * MIB);

async fn connect(address: &str) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    endpoint.connect().await.expect("the server listens")
}

async fn client_of(cluster: &Cluster) -> RawClient {
    let options = ClientOptions {
        deadline: PATIENCE,
        ..ClientOptions::default()
    };
    RawClient::connect(&cluster.endpoints(), options).await.expect("connect")
}

/// Puts large values; gives the address of their store, and a scan of all of them.
async fn fill(client: &RawClient) -> (String, RawScanRequest) {
    for number in 0..SCANNED {
        client.put(format!("large{number:02}"), vec![0; MIB]).await.expect("put");
    }
    let told = client.pd().region(Bytes::new()).await.expect("there is one");
    let (region, leader) = (told.region.expect("is told"), told.leader.expect("is told"));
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

/// One message of as many gets as are done together, in the region of `scan`.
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
    let deadline = MonoTime::now() + PATIENCE;
    loop {
        let held = cluster.nodes[0].metric("ferrite_server_answer_bytes") as usize;
        if wanted.contains(&held) && cluster.nodes[0].metric("ferrite_server_requests_in_flight") == 0.0 {
            return;
        }
        assert!(MonoTime::now() < deadline, "answers hold {held} bytes, wanted {wanted:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_that_nobody_takes_have_a_bound() {
    let cluster = Cluster::one(&[]);
    let client = client_of(&cluster).await;
    let (address, scan) = fill(&client).await;
    let mut other = TikvClient::new(connect(&address).await).max_decoding_message_size(usize::MAX);
    let full = ANSWERS_BYTES_MAX - 2 * SCANNED * MIB..=ANSWERS_BYTES_MAX + SCANNED * MIB;

    let mut unary = tonic::client::Grpc::new(connect(&address).await);
    let mut unread = Vec::new();
    for _ in 0..SCANS {
        unary.ready().await.expect("connected");
        let (message, path) = (Request::new(scan.encode_to_vec().into()), "/tikvpb.Tikv/RawScan".parse());
        let begun = unary.server_streaming(message, path.expect("a path"), Plain).await;
        unread.push(begun.expect("its headers come"));
    }
    must_hold(&cluster, full).await;
    let peak = cluster.nodes[0].peak_memory_mib() as usize;
    assert!(peak < 2 * ANSWERS_BYTES_MAX / MIB, "{peak} MiB at most");
    let refused = other.raw_scan(scan.clone()).await.expect("is answered").into_inner();
    let error = refused.region_error.expect("there is no room");
    assert!(
        error.stale_command.is_some() && error.message.contains(ANSWERS_WAIT),
        "{error:?}"
    );
    client.put("small", vec![0; 1000]).await.expect("put");
    let mut answers = other.batch_commands(gets(&scan, |_| "small".into())).await.expect("begins");
    let answers = answers.get_mut().message().await.expect("ends well").expect("is answered");
    let is_served = |answer: &Answer| matches!(&answer.cmd, Some(Told::RawGet(get)) if get.value.len() == 1000);
    assert_eq!(answers.responses.iter().filter(|answer| is_served(answer)).count(), 256);
    drop(unread);
    must_hold(&cluster, 0..=0).await;

    // All gets of one message are done before any leaves. Small ones count too.
    client.put("middling", vec![0; 60 << 10]).await.expect("put");
    let large: fn(usize) -> String = |number| format!("large{:02}", number % SCANNED);
    for (key, streams) in [(large, 12), (|_| "middling".into(), 200)] {
        let (mut batched, mut unread) = (TikvClient::new(connect(&address).await), Vec::new());
        for _ in 0..streams {
            unread.push(batched.batch_commands(gets(&scan, key)).await.expect("its headers come"));
        }
        must_hold(&cluster, ANSWERS_BYTES_MAX * 3 / 4..=ANSWERS_BYTES_MAX * 3 / 2).await;
        drop(unread);
        must_hold(&cluster, 0..=0).await;
    }

    let served = other.raw_scan(scan).await.expect("is answered").into_inner();
    assert_eq!(served.kvs.len(), SCANNED);
}

#[tokio::test]
async fn no_rpc_of_the_placement_driver_takes_a_malformed_message() {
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
            // The last is well-formed where the first field holds bytes.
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
