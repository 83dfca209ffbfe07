//! End-to-end tests of the binary: every protocol, rejections, and crash recovery.

mod access;
mod bazel_remote;
mod clear;
mod cli;
mod clients;
mod compatibility;
mod disk_faults;
mod http_spec;
mod reapi_spec;
mod rejections;
mod sendfile;
mod turbo;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use blob_store::Key;
use build_cache::proto::bytestream::byte_stream_client::ByteStreamClient;
use build_cache::proto::bytestream::{QueryWriteStatusRequest, ReadRequest, WriteRequest};
use build_cache::proto::reapi::action_cache_client::ActionCacheClient;
use build_cache::proto::reapi::capabilities_client::CapabilitiesClient;
use build_cache::proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient;
use build_cache::proto::reapi::{
    ActionResult, BatchReadBlobsRequest, BatchUpdateBlobsRequest, Directory, FileNode, FindMissingBlobsRequest,
    GetActionResultRequest, GetCapabilitiesRequest, OutputDirectory, OutputFile, UpdateActionResultRequest,
    batch_update_blobs_request,
};
use bytes::Bytes;
use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::common::{digest, noise, start, start_with, try_call, wait_until};

#[test]
fn every_http_protocol_round_trips() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let hex = "ab".repeat(32);
    for (n, len) in [(0, 100), (1, 20_000), (2, 70_000), (3, 3_000_000)] {
        let body = noise(n, len);
        server.round_trip(&format!("/cas/{}", Key::sha256(&body)), 200, &body);
        server.round_trip(&format!("/cas/{}", Key::blake3(&body)), 200, &body);
        server.round_trip(&format!("/gradle/{n:032x}"), 200, &body);
        server.round_trip(&format!("/ccache/{n:033}"), 201, &body);
        server.round_trip(&format!("/x/ccache/ab/{n:031}"), 201, &body);
        server.round_trip(&format!("/dav/{n}/b/c/{hex}"), 201, &body);
        server.round_trip(&format!("/maven/v1/org.x/{n}/buildinfo.xml"), 201, &body);
        server.round_trip(&format!("/v1/cache/{n}77"), 200, &body);
        server.round_trip(&format!("/v8/artifacts/{n:016x}?slug=team"), 202, &body);
    }
    assert_eq!(server.status("PROPFIND", "/dav/3/b/", b""), 207);
    assert_eq!(server.status("PROPFIND", &format!("/dav/3/b/c/{hex}"), b""), 207);
    assert_eq!(server.status("PROPFIND", "/dav/none", b""), 404);
    assert_eq!(server.status("MKCOL", "/dav/new/", b""), 201);
    assert_eq!(server.status("DELETE", &format!("/dav/3/b/c/{hex}"), b""), 204);
    assert_eq!(server.status("GET", &format!("/dav/3/b/c/{hex}"), b""), 404);
    assert_eq!(server.status("GET", "/v8/artifacts/status", b""), 200);
    assert_eq!(
        server.status("GET", &format!("/cas/{}", Key::sha256(b"")), b""),
        200,
        "nothing is always there"
    );
}

/// An HTTP/2 stream that is reset with NO_ERROR must not count as a complete body.
#[test]
fn a_put_that_is_reset_stores_nothing() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let frame = |kind: u8, flags: u8, body: &[u8]| {
        let stream = u32::from(kind != 4);
        let head = [&(body.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes()].concat();
        [&head, body].concat()
    };
    let put = |path: &str, body: &[u8], is_whole: bool| {
        // Encode each header as an HPACK literal without indexing.
        let field = |(name, value): (&str, &str)| {
            let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
            [&[0][..], &text(name), &text(value)].concat()
        };
        let headers = [(":method", "PUT"), (":scheme", "http"), (":path", path), (":authority", "x")].map(field);
        let mut io = TcpStream::connect(&server.addr).expect("connects");
        let mut send = |bytes: &[u8]| io.write_all(bytes).expect("sends");
        send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        send(&frame(4, 0, b""));
        send(&frame(1, 4, &headers.concat()));
        let pieces: Vec<_> = body.chunks(16_000).collect();
        for (number, piece) in pieces.iter().enumerate() {
            send(&frame(0, u8::from(is_whole && number + 1 == pieces.len()), piece));
        }
        io
    };
    for len in [100, 50_000] {
        let body = noise(2, len);
        let _io = put("/gradle/whole", &body, true);
        wait_until("it is stored", || server.call("GET", "/gradle/whole", &[], b"").2 == body);
        let mut io = put("/gradle/reset", &body, false);
        wait_until("it comes in", || server.stats()["uploads"] == 1);
        io.write_all(&frame(3, 0, &[0; 4])).expect("sends");
        wait_until("it has ended", || server.stats()["uploads"] == 0);
        assert_eq!(server.status("GET", "/gradle/reset", b""), 404, "{len}");
    }
}

#[test]
fn turborepo_artifact_headers_round_trip() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let headers = [
        ("x-artifact-tag", "signature"),
        ("x-artifact-duration", "77"),
        ("x-artifact-sha", "abc"),
        ("x-artifact-dirty-hash", "def"),
    ];
    let path = "/v8/artifacts/00ff?teamId=t";
    assert_eq!(server.call("PUT", path, &headers, b"artifact").0, 202);
    let (_, fields, _) = server.call("GET", path, &[], b"");
    for (name, value) in headers {
        assert_eq!(fields[name], value, "{name}");
    }
    let (_, _, found) = server.call("POST", "/v8/artifacts?teamId=t", &[], br#"{"hashes":["00ff","11"]}"#);
    let found: serde_json::Value = serde_json::from_slice(&found).expect("JSON");
    assert_eq!(found["00ff"]["size"], 8);
    assert!(found["11"].is_null());
}

#[test]
fn zstd_round_trips_and_bombs_are_rejected() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start_with(dir.path(), "[store]\nblob-max = \"1MiB\"\n");
    let zstd = ("content-encoding", "zstd");
    let body = noise(2, 300_000);
    let path = format!("/cas/{}", Key::sha256(&body));
    let compressed = zstd::bulk::compress(&body, 3).expect("compresses");
    assert_eq!(server.call("PUT", &path, &[zstd], &compressed).0, 200);
    let (_, fields, got) = server.call("GET", &path, &[("accept-encoding", "gzip, zstd")], b"");
    assert_eq!(fields["content-encoding"], "zstd");
    assert_eq!(zstd::stream::decode_all(&got[..]).expect("is zstd"), body);
    assert_eq!(
        server.call("GET", &path, &[("range", "bytes=200000-200009")], b"").2,
        body[200_000..200_010]
    );
    // 64 MiB of zeros in a few kilobytes, and a truncated frame.
    let bomb = zstd::bulk::compress(&vec![0; 64 << 20], 3).expect("compresses");
    assert_eq!(server.call("PUT", "/dav/bomb", &[zstd], &bomb).0, 413);
    assert_eq!(
        server.call("PUT", "/dav/cut", &[zstd], &compressed[..compressed.len() / 2]).0,
        400
    );
    assert_eq!(server.status("GET", "/dav/cut", b""), 404);
    assert_eq!(
        server.status("PUT", "/gradle/aa", &noise(3, 2 << 20)),
        413,
        "Gradle knows too large"
    );
}

#[test]
fn invalid_requests_get_specific_statuses() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    assert_eq!(server.status("PUT", &format!("/cas/{}", Key::sha256(b"x")), b"y"), 400);
    assert_eq!(server.status("GET", "/dav/../../etc/passwd", b""), 400);
    assert_eq!(server.status("PUT", "/dav/%2e%2e/x", b"x"), 400);
    assert_eq!(server.call("GET", "/dav/x", &[("x-long", &"a".repeat(40_000))], b"").0, 431);
    assert_eq!(server.status("POST", "/gradle/ab", b""), 405);
    assert_eq!(server.status("DELETE", "/admin/instance/x", b""), 401);
}

#[test]
fn status_names_the_commit() {
    let dir = tempfile::tempdir().expect("a folder");
    let status = start(dir.path(), &[]).stats();
    assert_ne!(status["commit"].as_str().expect("text"), "unknown");
}

#[test]
fn stalled_upload_gets_408() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start_with(dir.path(), "[server]\nidle = \"1s\"\n");
    let mut io = TcpStream::connect(&server.addr).expect("connects");
    io.write_all(b"PUT /dav/slow HTTP/1.1\r\nhost: x\r\ncontent-length: 1000\r\n\r\nsome")
        .expect("sends");
    let mut response = String::new();
    io.read_to_string(&mut response).expect("is answered");
    assert!(response.starts_with("HTTP/1.1 408"), "{response}");
    assert_eq!(server.status("GET", "/dav/slow", b""), 404);
    let mut silent = TcpStream::connect(&server.addr).expect("connects");
    silent.write_all(b"GET /dav/slow HTT").expect("sends");
    let mut rest = Vec::new();
    silent.read_to_end(&mut rest).expect("headers that never end are cut off");
}

#[test]
fn permissions_apply_per_instance_with_tolerated_statuses() {
    let dir = tempfile::tempdir().expect("a folder");
    let text = "[access]\nanonymous = \"read\"\n[[access.users]]\nname = \"ci\"\npassword = \"p\"\ntoken = \"t\"\nrole = \"write\"\ninstances = [\"ci/*\"]\n\
                [[access.users]]\nname = \"boss\"\ntoken = \"b\"\nrole = \"admin\"\n";
    let server = start_with(dir.path(), text);
    let basic = ("authorization", "Basic Y2k6cA==");
    let put = |path: &str, headers: &[(&str, &str)]| server.call("PUT", path, headers, b"x").0;
    assert_eq!(put("/ci/main/dav/a", &[]), 401);
    assert_eq!(put("/ci/main/dav/a", &[("authorization", "Bearer wrong")]), 401);
    assert_eq!(put("/release/dav/a", &[basic]), 403);
    assert_eq!(put("/ci/main/dav/a", &[basic]), 201);
    assert_eq!(put("/ci/main/dav/b", &[("authorization", "Bearer t")]), 201);
    assert_eq!(put("/release/gradle/aa", &[basic]), 200);
    assert_eq!(put("/release/gradle/aa", &[]), 200);
    // The client gets the status after sending the whole body, however large.
    assert_eq!(server.status("PUT", "/release/gradle/aa", &vec![0; 100 << 20]), 200);
    assert_eq!(server.status("GET", "/release/gradle/aa", b""), 404);
    assert_eq!(put("/release/v8/artifacts/aa", &[basic]), 413);
    assert_eq!(put("/release/gradle/aa", &[("authorization", "Bearer wrong")]), 401);
    assert_eq!(server.status("GET", "/ci/main/dav/a", b""), 200);
    let admin = ("authorization", "Bearer b");
    let (status, _, purged) = server.call("DELETE", "/admin/instance/ci/main", &[admin], b"");
    assert_eq!((status, purged.as_slice()), (200, br#"{"purged":2}"#.as_slice()));
    assert_eq!(server.status("GET", "/ci/main/dav/a", b""), 404);
}

/// Bazel sends this for `--remote_cache=grpc://ci:p@CACHE`.
#[tokio::test]
async fn accepts_credentials_in_the_authority() {
    let dir = tempfile::tempdir().expect("a folder");
    let text = "[access]\nanonymous = \"none\"\n[[access.users]]\nname = \"ci\"\npassword = \"p\"\n";
    let server = start_with(dir.path(), text);
    for (user, is_known) in [("ci:p@", true), ("ci:q@", false), ("", false)] {
        let cas = ContentAddressableStorageClient::connect(format!("http://{user}{}", server.addr)).await;
        let response = cas
            .expect("connects")
            .find_missing_blobs(FindMissingBlobsRequest::default())
            .await;
        let code = response.map_or_else(|status| status.code(), |_| tonic::Code::Ok);
        let expected = if is_known {
            tonic::Code::Ok
        } else {
            tonic::Code::Unauthenticated
        };
        assert_eq!(code, expected, "{user:?}");
    }
}

#[tokio::test]
async fn the_remote_execution_api_works_end_to_end() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let instance_name = "a/b".to_owned();
    let mut capabilities = CapabilitiesClient::connect(server.url()).await.expect("connects");
    let found = capabilities
        .get_capabilities(GetCapabilitiesRequest::default())
        .await
        .expect("answers")
        .into_inner();
    let versions = [found.low_api_version, found.high_api_version];
    let versions = versions.map(|version| version.map(|version| (version.major, version.minor)));
    assert_eq!(versions, [Some((2, 0)), Some((2, 12))]);

    let mut cas = ContentAddressableStorageClient::connect(server.url())
        .await
        .expect("connects");
    let (small, large, other) = (noise(2, 5_000), noise(4, 1_500_000), noise(6, 9_000));
    let missing = async |cas: &mut ContentAddressableStorageClient<_>| {
        let request = FindMissingBlobsRequest {
            instance_name: "a/b".into(),
            blob_digests: vec![digest(&small), digest(&large), digest(b"")],
            ..Default::default()
        };
        cas.find_missing_blobs(request)
            .await
            .expect("answers")
            .into_inner()
            .missing_blob_digests
    };
    assert_eq!(missing(&mut cas).await, [digest(&small), digest(&large)]);
    let request = |bytes: &[u8], data: Vec<u8>, compressor| batch_update_blobs_request::Request {
        digest: Some(digest(bytes)),
        data: data.into(),
        compressor,
    };
    let compressed = zstd::bulk::compress(&small, 1).expect("compresses");
    let update = BatchUpdateBlobsRequest {
        instance_name: instance_name.clone(),
        requests: vec![request(&small, compressed, 1), request(&other, b"wrong".to_vec(), 0)],
        ..Default::default()
    };
    let stored = cas.batch_update_blobs(update).await.expect("answers").into_inner().responses;
    let codes: Vec<i32> = stored
        .iter()
        .map(|one| one.status.as_ref().map_or(-1, |status| status.code))
        .collect();
    assert_eq!(codes, [0, tonic::Code::InvalidArgument as i32]);

    // A result that references a missing blob is a miss.
    let mut actions = ActionCacheClient::connect(server.url()).await.expect("connects");
    let result = ActionResult {
        output_files: vec![OutputFile {
            path: "out".into(),
            digest: Some(digest(&large)),
            ..Default::default()
        }],
        execution_metadata: Bytes::from_static(b"\x0a\x01w"),
        ..Default::default()
    };
    let update = UpdateActionResultRequest {
        instance_name: instance_name.clone(),
        action_digest: Some(digest(b"action")),
        action_result: Some(result.encode_to_vec().into()),
        ..Default::default()
    };
    actions.update_action_result(update).await.expect("stores");
    let get = GetActionResultRequest {
        instance_name: instance_name.clone(),
        action_digest: Some(digest(b"action")),
        ..Default::default()
    };
    let miss = actions.get_action_result(get.clone()).await.expect_err("is held back");
    assert_eq!(miss.code(), tonic::Code::NotFound);
    let over_http = format!("/a/b/ac/{}", Key::sha256(b"action"));
    assert_eq!(server.status("GET", &over_http, b""), 404, "over HTTP too");

    // So is a result whose directory exists but contains a missing file.
    let folder = Directory {
        files: vec![FileNode {
            name: "out".into(),
            digest: Some(digest(&large)),
            ..Default::default()
        }],
        ..Default::default()
    }
    .encode_to_vec();
    assert_eq!(server.status("PUT", &format!("/cas/{}", Key::sha256(&folder)), &folder), 200);
    let bare = ActionResult {
        output_directories: vec![OutputDirectory {
            root_directory_digest: Some(digest(&folder)),
            ..Default::default()
        }],
        ..Default::default()
    };
    let with_folder = format!("/a/b/ac/{}", Key::sha256(b"folder"));
    assert_eq!(server.status("PUT", &with_folder, &bare.encode_to_vec()), 200);
    assert_eq!(server.status("GET", &with_folder, b""), 404, "its file is missing");

    let mut streams = ByteStreamClient::connect(server.url()).await.expect("connects");
    let name = format!("a/b/uploads/u/compressed-blobs/zstd/{}/{}", Key::sha256(&large), large.len());
    let compressed = zstd::bulk::compress(&large, 3).expect("compresses");
    let (mut parts, mut offset) = (Vec::new(), 0);
    for piece in compressed.chunks(100_000) {
        parts.push(WriteRequest {
            resource_name: if offset == 0 { name.clone() } else { String::new() },
            write_offset: offset as i64,
            finish_write: offset + piece.len() == compressed.len(),
            data: Bytes::copy_from_slice(piece),
        });
        offset += piece.len();
    }
    let written = streams.write(tokio_stream::iter(parts)).await.expect("stores").into_inner();
    assert_eq!(written.committed_size, compressed.len() as i64);
    assert!(missing(&mut cas).await.is_empty());
    assert_eq!(
        actions.get_action_result(get).await.expect("is complete").into_inner(),
        result
    );
    assert_eq!(server.status("GET", &over_http, b""), 200);
    assert_eq!(server.status("GET", &with_folder, b""), 200);

    for (start, coding) in [
        (0, "blobs"),
        (200_000, "blobs"),
        (0, "compressed-blobs/zstd"),
        (200_000, "compressed-blobs/zstd"),
    ] {
        let request = ReadRequest {
            resource_name: format!("a/b/{coding}/{}/{}", Key::sha256(&large), large.len()),
            read_offset: start as i64,
            read_limit: 0,
        };
        let mut responses = streams.read(request).await.expect("reads").into_inner();
        let mut got = Vec::new();
        while let Some(response) = responses.message().await.expect("whole") {
            got.extend_from_slice(&response.data);
        }
        if coding != "blobs" {
            got = zstd::stream::decode_all(&got[..]).expect("is zstd");
        }
        assert_eq!(got, large[start..], "{coding} from {start}");
    }
    let read = BatchReadBlobsRequest {
        instance_name,
        digests: vec![digest(&small), digest(&other)],
        ..Default::default()
    };
    let read = cas.batch_read_blobs(read).await.expect("answers").into_inner().responses;
    assert_eq!(read[0].data, small);
    assert_eq!(
        read[1].status.as_ref().map(|status| status.code),
        Some(tonic::Code::NotFound as i32)
    );

    let long = FindMissingBlobsRequest {
        instance_name: "long".repeat(1 << 20),
        ..Default::default()
    };
    let error = cas.find_missing_blobs(long).await.expect_err("is refused");
    assert_eq!(error.code(), tonic::Code::InvalidArgument);

    let metrics = String::from_utf8(server.call("GET", "/metrics", &[], b"").2).expect("text");
    assert!(!metrics.contains("longlong"), "and leaves nothing");
    let assert_metric = |line: &str| assert!(metrics.lines().any(|other| other == line), "{line} in {metrics}");
    let labels = "instance=\"a/b\",op=";
    for (op, count) in [("get", 7), ("put", 3), ("find", 2)] {
        assert_metric(&format!(
            "ferrite_build_cache_request_seconds_count{{{labels}\"{op}\",protocol=\"reapi\"}} {count}"
        ));
    }
    assert!(metrics.contains("ferrite_build_cache_store_disk_free_bytes "));
    assert_metric("ferrite_build_cache_requests_total{instance=\"a/b\",outcome=\"refused\",protocol=\"reapi\"} 1");
}

#[test]
fn small_zstd_frames_are_stored_unchanged() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let pack = |bytes: &[u8]| zstd::bulk::compress(bytes, 15).expect("compresses");
    let frames = |bytes: &[u8]| bytes.chunks(128 << 10).flat_map(pack).collect::<Vec<u8>>();
    let (small, large) = (noise(2, 20_000), noise(4, 900_000));
    for (body, compressed, is_unchanged) in [
        (&small, pack(&small), true),
        (&large, frames(&large), true),
        (&large[..800_000].to_vec(), pack(&large[..800_000]), false),
    ] {
        let path = format!("/cas/{}", Key::sha256(body));
        assert_eq!(server.call("PUT", &path, &[("content-encoding", "zstd")], &compressed).0, 200);
        let got = server.call("GET", &path, &[("accept-encoding", "zstd")], b"").2;
        assert_eq!(got == compressed, is_unchanged, "{} bytes", body.len());
        assert!(zstd::stream::decode_all(&got[..]).expect("is zstd") == *body);
        assert!(server.call("GET", &path, &[], b"").2 == *body);
        let range = server.call("GET", &path, &[("range", "bytes=15000-15999")], b"").2;
        assert!(range == body[15_000..16_000]);
    }
}

#[tokio::test]
async fn interrupted_upload_resumes() {
    let dir = tempfile::tempdir().expect("a folder");
    let text = "[[access.users]]\nname = \"boss\"\ntoken = \"boss\"\nrole = \"admin\"\n";
    let server = start_with(dir.path(), text);
    let mut streams = ByteStreamClient::connect(server.url()).await.expect("connects");
    let body = noise(4, 1_500_000);
    let compressed = zstd::bulk::compress(&body, 1).expect("compresses");
    for (kind, sent) in [("blobs", &body), ("compressed-blobs/zstd", &compressed)] {
        let name = format!("ci/uploads/some-id/{kind}/{}/{}", Key::sha256(&body), body.len());
        let part = |start: usize, end: usize| WriteRequest {
            resource_name: name.clone(),
            write_offset: start as i64,
            finish_write: end == sent.len(),
            data: Bytes::copy_from_slice(&sent[start..end]),
        };
        let middle = sent.len() / 2;
        // The stream ends before the upload does.
        let broken = streams
            .write(tokio_stream::iter(vec![part(0, 1000), part(1000, middle)]))
            .await;
        let query = QueryWriteStatusRequest {
            resource_name: name.clone(),
        };
        let status = streams.query_write_status(query.clone()).await.expect("answers").into_inner();
        // Offsets refer to uncompressed content, so a compressed upload restarts.
        let committed = if kind == "blobs" { middle } else { 0 };
        assert_eq!((status.committed_size, status.complete), (committed as i64, false), "{kind}");
        assert_eq!(broken.expect("can be resumed").into_inner().committed_size, committed as i64);
        let gap = streams.write(tokio_stream::iter(vec![part(middle + 1, sent.len())])).await;
        assert_eq!(gap.expect_err("is a gap").code(), tonic::Code::OutOfRange);
        let other_upload = QueryWriteStatusRequest {
            resource_name: name.replace("some-id", "another"),
        };
        let status = streams.query_write_status(other_upload).await.expect("answers").into_inner();
        assert_eq!(status.committed_size, 0, "another upload");
        let rest = streams
            .write(tokio_stream::iter(vec![part(committed, sent.len())]))
            .await
            .expect("stores");
        assert_eq!(rest.into_inner().committed_size, sent.len() as i64);
        let status = streams.query_write_status(query).await.expect("answers").into_inner();
        assert_eq!((status.committed_size, status.complete), (body.len() as i64, true));
        let path = format!("/cas/{}", Key::sha256(&body));
        assert!(server.call("GET", &path, &[], b"").2 == body, "{kind}");
        // Purge it, so that the next encoding starts from scratch.
        let admin = ("authorization", "Bearer boss");
        assert_eq!(server.call("DELETE", &format!("/admin/key{path}"), &[admin], b"").0, 200);
    }
}

#[test]
fn acknowledged_blobs_survive_kills() {
    run_kill_test("always", 8);
}

/// Killing the process does not lose the page cache.
#[test]
#[ignore = "slow: a model, repeated kills, or waits for timeouts"]
fn acknowledged_blobs_survive_kills_without_fsync() {
    run_kill_test("never", 4);
}

/// Repeatedly kills the server during uploads and reads, then checks every byte. `FERRITE_KILLS` sets the number of kills.
fn run_kill_test(sync: &str, kills: u64) {
    let kills = std::env::var("FERRITE_KILLS").map_or(kills, |text| text.parse().expect("a number"));
    let args = ["--sync", sync, "--size-max", "8GiB"];
    let dir = tempfile::tempdir().expect("a folder");
    let mut acknowledged: Vec<(u64, usize)> = Vec::new();
    let mut rng = SmallRng::seed_from_u64(11);
    let mut reads = 0;
    for round in 0..kills {
        let mut server = start(dir.path(), &args);
        let uploads = rng.random_range(1..40);
        let workers: Vec<_> = (0..3u64)
            .map(|worker| {
                let (addr, known) = (server.addr.clone(), acknowledged.clone());
                base::thread::spawn("worker", move || work(&addr, (round * 3 + worker) * 1_000_000, &known))
            })
            .collect();
        // Kill after a random number of uploads from this thread, which is an arbitrary moment for the workers.
        for n in 0..uploads {
            let body = noise(round * 1000 + n + 900_000_000, 3_000);
            let _outcome = try_call(&server.addr, "PUT", &format!("/cas/{}", Key::sha256(&body)), &[], &body);
        }
        server.child.kill().expect("is killed");
        for worker in workers {
            let (put, read) = worker.join().expect("no wrong byte");
            acknowledged.extend(put);
            reads += read;
        }
    }
    let server = start(dir.path(), &args);
    for (seed, len) in &acknowledged {
        let body = noise(*seed, *len);
        let (status, _, got) = server.call("GET", &format!("/cas/{}", Key::sha256(&body)), &[], b"");
        assert_eq!(
            (status, got == body),
            (200, true),
            "blob {seed} of {len} bytes was acknowledged"
        );
    }
    drop(server);
    // Verifying with a smaller size limit must not evict anything.
    let mut verify = Command::new(env!("CARGO_BIN_EXE_ferrite-build-cache"));
    let verify = verify.args(["verify", "--size-max", "16MiB", "--data-dir"]).arg(dir.path());
    let text = String::from_utf8_lossy(&verify.output().expect("runs").stdout).into_owned();
    let blobs: Option<usize> = text.split([' ', ',']).nth(1).and_then(|count| count.parse().ok());
    assert!(blobs >= Some(acknowledged.len()), "{text}");
    println!(
        "--sync {sync}: {kills} kills, {} blobs acknowledged, {reads} read meanwhile; {text}",
        acknowledged.len()
    );
    assert!(text.contains("damaged 0, missing 0, leftover 0"), "{text}");
    assert!(acknowledged.len() as u64 > kills, "the kills came before anything was stored");
}

/// Uploads and reads until the server dies. Returns the acknowledged blobs and the number of correct reads.
fn work(addr: &str, seeds: u64, known: &[(u64, usize)]) -> (Vec<(u64, usize)>, u64) {
    let mut rng = SmallRng::seed_from_u64(seeds);
    let (mut put, mut reads) = (Vec::new(), 0);
    for seed in seeds.. {
        let len = if rng.random_bool(0.3) {
            rng.random_range(70_000..600_000)
        } else {
            rng.random_range(0..30_000)
        };
        let body = noise(seed, len);
        match try_call(addr, "PUT", &format!("/cas/{}", Key::sha256(&body)), &[], &body) {
            Ok((200, ..)) => put.push((seed, len)),
            Ok((status, ..)) => panic!("put answered {status}"),
            Err(_) => break,
        }
        let all = known.len() + put.len();
        let at = rng.random_range(0..all);
        let (seed, len) = if at < known.len() { known[at] } else { put[at - known.len()] };
        let body = noise(seed, len);
        match try_call(addr, "GET", &format!("/cas/{}", Key::sha256(&body)), &[], b"") {
            Ok((status, _, got)) => assert!(status == 200 && got == body, "blob {seed} answered {status}"),
            Err(_) => break,
        }
        reads += 1;
    }
    (put, reads)
}
