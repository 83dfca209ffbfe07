//! Rejected requests: what clients receive, and what the access log adds.

use std::io::{Read, Write};
use std::net::TcpStream;

use blob_store::Key;
use build_cache::proto::reapi::action_cache_client::ActionCacheClient;
use build_cache::proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient;
use build_cache::proto::reapi::{
    BatchUpdateBlobsRequest, FindMissingBlobsRequest, GetActionResultRequest, UpdateActionResultRequest,
    batch_update_blobs_request,
};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::common::{digest, noise, start, start_with, wait_until};

#[tokio::test]
async fn full_store_rejects_uploads_but_serves_reads() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &["--size-max", "16MiB"]);
    let small = noise(2, 1000);
    let path = format!("/cas/{}", Key::sha256(&small));
    assert_eq!(server.status("PUT", &path, &small), 200);
    // An unfinished upload reserves the space.
    let mut hog = TcpStream::connect(&server.addr).expect("connects");
    let head = format!("PUT /dav/hog HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n", 13 << 20);
    hog.write_all(head.as_bytes()).expect("sends");
    hog.write_all(&noise(3, 300_000)).expect("sends");
    wait_until("it has the room", || {
        server.stats()["store"]["used_bytes"].as_u64() > Some(13 << 20)
    });
    let large = noise(5, 3 << 20);
    assert_eq!(server.status("PUT", "/dav/large", &large), 507);
    let update = BatchUpdateBlobsRequest {
        requests: vec![batch_update_blobs_request::Request {
            digest: Some(digest(&large)),
            data: large.into(),
            compressor: 0,
        }],
        ..Default::default()
    };
    let cas = ContentAddressableStorageClient::connect(server.url()).await;
    let response = cas.expect("connects").batch_update_blobs(update).await.expect("answers");
    let status = response.into_inner().responses.remove(0).status.expect("a status");
    assert_eq!(status.code, tonic::Code::ResourceExhausted as i32);
    assert!(server.call("GET", &path, &[], b"").2 == small);
}

/// Each takes two bytes on the wire and fifty times as much in memory.
#[tokio::test]
async fn rejects_a_request_with_too_many_empty_fields() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let mut cas = ContentAddressableStorageClient::connect(server.url())
        .await
        .expect("connects");
    let mut update = async |blobs: usize| {
        let requests = vec![batch_update_blobs_request::Request::default(); blobs];
        let update = BatchUpdateBlobsRequest {
            requests,
            ..Default::default()
        };
        cas.batch_update_blobs(update).await
    };
    update(100).await.expect("each has a status of its own");
    let error = update(100_000).await.expect_err("is refused as a whole");
    assert_eq!(error.code(), tonic::Code::InvalidArgument);
}

/// Otherwise the client might send gigabytes for nothing.
#[test]
fn expect_continue_is_rejected_before_the_body() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start_with(dir.path(), "[access]\nanonymous = \"read\"\n");
    for (path, expected) in [("/dav/a", "HTTP/1.1 401 "), ("/gradle/a", "HTTP/1.1 200 ")] {
        let mut io = TcpStream::connect(&server.addr).expect("connects");
        let head = format!("PUT {path} HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 1000\r\n\r\n");
        io.write_all(head.as_bytes()).expect("asks");
        let mut response = String::new();
        io.read_to_string(&mut response).expect("is answered");
        assert!(response.starts_with(expected), "{path}: {response}");
    }
}

#[tokio::test]
async fn access_log_records_the_real_outcome() {
    let dir = tempfile::tempdir().expect("a folder");
    let config = "[access]\nanonymous = \"read\"\n[log]\naccess = true\nformat = \"json\"\n";
    let server = start_with(dir.path(), config);
    let (instance_name, action_digest) = ("ci/main".to_owned(), Some(digest(b"action")));
    let mut cas = ContentAddressableStorageClient::connect(server.url())
        .await
        .expect("connects");
    let find = FindMissingBlobsRequest {
        instance_name: instance_name.clone(),
        ..Default::default()
    };
    cas.find_missing_blobs(find).await.expect("answers");
    let mut actions = ActionCacheClient::connect(server.url()).await.expect("connects");
    let get = GetActionResultRequest {
        instance_name: instance_name.clone(),
        action_digest: action_digest.clone(),
        ..Default::default()
    };
    actions.get_action_result(get).await.expect_err("is not there");
    let update = UpdateActionResultRequest {
        instance_name,
        action_digest,
        action_result: Some(Bytes::new()),
        ..Default::default()
    };
    actions.update_action_result(update).await.expect_err("may not write");
    assert_eq!(server.status("PUT", "/gradle/a", b"x"), 200);
    assert_eq!(server.status("PUT", "/dav/a", b"x"), 401);

    let log = server.log();
    let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let calls = lines.filter(|line| line["target"] == "access").map(|line| {
        let fields = &line["fields"];
        let path = fields["path"].as_str().and_then(|path| path.rsplit('/').next());
        json!([path, fields["instance"], fields["status"], fields["code"]])
    });
    let expected = [
        json!(["FindMissingBlobs", "ci/main", 200, "Ok"]),
        json!(["GetActionResult", "ci/main", 200, "NotFound"]),
        json!(["UpdateActionResult", "ci/main", 200, "Unauthenticated"]),
        json!(["a", null, 200, "Unauthenticated"]),
        json!(["a", null, 401, null]),
    ];
    assert_eq!(calls.collect::<Vec<_>>(), expected);
}

/// A stalled download would pin its blob on disk.
#[test]
fn a_client_that_stops_reading_is_disconnected() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start_with(dir.path(), "[server]\nidle = \"3s\"\n");
    assert_eq!(server.status("PUT", "/dav/large", &noise(3, 40_000_000)), 201);
    let mut io = TcpStream::connect(&server.addr).expect("connects");
    io.write_all(b"GET /dav/large HTTP/1.1\r\nhost: x\r\n\r\n").expect("asks");
    io.peek(&mut [0]).expect("is answered");
    wait_until("it is disconnected", || server.stats()["connections"] == 1);
}
