//! A store forwards requests for a client that cannot reach the leader's store.

use bytes::Bytes;
use client::TxnOptions;
use futures::{StreamExt, stream};
use proto::kvrpcpb::GetRequest;
use proto::tikvpb::batch_commands_request::{self, request};
use proto::tikvpb::{BatchCommandsRequest, batch_commands_response::response};
use tonic::{Code, Request};

use super::Setup;
use super::replica::{ReadMode, Replicas};

fn forwarded_to<T>(address: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let address = address.parse().expect("an address is a valid header value");
    request.metadata_mut().insert("tikv-forwarded-host", address);
    request
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_forwards_requests_only_to_known_stores() {
    let mut setup = Setup::v1();
    setup.spread_leaders().await;
    let mut txn = setup.own().await.begin(TxnOptions::default());
    txn.put("a", "far").await.expect("put");
    let commit_ts = txn.commit().await.expect("commit").expect("something was written");
    let replicas = Replicas::of(&setup, "a").await;
    let (leader, mut follower) = (replicas.peers[0].0.store_id, replicas.peers[1].1.clone());
    let stores = setup.cluster.ctl_json(&["store"]);
    let address = stores
        .iter()
        .find(|store| store["id"] == leader)
        .and_then(|store| store["address"].as_str());
    let address = address.expect("the leader's store has an address");
    let get = GetRequest {
        context: replicas.context(0, ReadMode::Leader),
        key: Bytes::from_static(b"a"),
        version: commit_ts.0,
        ..Default::default()
    };

    let not_forwarded = follower.kv_get(get.clone()).await.expect("answers").into_inner();
    assert!(
        not_forwarded
            .region_error
            .is_some_and(|error| error.store_not_match.is_some())
    );
    let answer = follower.kv_get(forwarded_to(address, get.clone())).await.expect("answers");
    assert_eq!(answer.into_inner().value, "far");

    // Responses arrive while the stream is still open.
    let batch = BatchCommandsRequest {
        requests: vec![batch_commands_request::Request {
            cmd: Some(request::Cmd::Get(get.clone())),
        }],
        request_ids: vec![7],
    };
    let commands = forwarded_to(address, stream::iter([batch]).chain(stream::pending()));
    let mut answers = follower.batch_commands(commands).await.expect("opens").into_inner();
    let first = answers.message().await.expect("answers").expect("goes on");
    assert!(matches!(&first.responses[0].cmd, Some(response::Cmd::Get(answer)) if answer.value == "far"));

    let elsewhere = setup.cluster.nodes[0].status.to_string();
    let refused = follower.kv_get(forwarded_to(&elsewhere, get.clone())).await;
    assert_eq!(refused.expect_err("no store is there").code(), Code::PermissionDenied);

    let node = setup.node_of(leader);
    setup.cluster.nodes[node].kill();
    assert!(answers.message().await.is_err(), "the stream ends with the store");
    let lost = follower.kv_get(forwarded_to(address, get)).await;
    assert_eq!(lost.expect_err("it is dead").code(), Code::Unavailable);
}
