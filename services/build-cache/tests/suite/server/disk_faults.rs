//! A cache whose disk is full or whose files were deleted by hand. The blob store's own tests cover eviction on a small disk.

use std::fs;
use std::path::Path;

use blob_store::Key;
use build_cache::proto::bytestream::byte_stream_client::ByteStreamClient;
use build_cache::proto::bytestream::{ReadRequest, WriteRequest};
use build_cache::proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient;
use build_cache::proto::reapi::{ActionResult, FindMissingBlobsRequest};
use futures::TryStreamExt as _;
use prost::Message as _;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::common::{Server, digest, fresh, noise, try_call, wait_until};

const FULL: &str = "store.disk-free-min = '1000000GiB'\n";

fn upstream(tier: &Path) -> String {
    format!("[upstream]\nurl = 'file://{}'\nmode = 'write-through'\n", tier.display())
}

fn cas_path(blob: &[u8]) -> String {
    format!("/cas/{}", Key::sha256(blob))
}

async fn read(server: &Server, kind: &str, blob: &[u8], read_offset: i64) -> Vec<u8> {
    let request = ReadRequest {
        resource_name: format!("{kind}/{}/{}", Key::sha256(blob), blob.len()),
        read_offset,
        read_limit: 0,
    };
    let response = ByteStreamClient::new(server.channel()).read(request).await.expect("starts");
    let pieces: Vec<_> = response
        .into_inner()
        .map_ok(|part| part.data)
        .try_collect()
        .await
        .expect("reads");
    pieces.concat()
}

#[tokio::test]
async fn a_full_cache_serves_from_its_tier() {
    let tier = tempfile::tempdir().expect("a directory");
    let (_a, writer) = fresh(&upstream(tier.path()));
    let (_b, full) = fresh(&format!("{FULL}{}", upstream(tier.path())));
    for blob in [noise(1, 3000), noise(2, 3000), noise(3, 1_300_000), noise(4, 1_300_000)] {
        let result = ActionResult {
            stdout_digest: Some(writer.store(&blob)),
            ..Default::default()
        };
        let action = format!("/ac/{}", Key::sha256(&blob));
        assert_eq!(writer.status("PUT", &action, &result.encode_to_vec()), 200);
        assert_eq!(full.call("GET", &action, &[], b"").2, result.encode_to_vec());
        assert!(full.call("GET", &cas_path(&blob), &[], b"").2 == blob);
        let (status, _, part) = full.call("GET", &cas_path(&blob), &[("range", "bytes=100-1999")], b"");
        assert!(status == 206 && part == blob[100..2000]);
        assert!(read(&full, "blobs", &blob, 7).await == blob[7..]);
        let frames = read(&full, "compressed-blobs/zstd", &blob, 7).await;
        assert!(zstd::decode_all(&frames[..]).expect("is zstd") == blob[7..]);
    }
    assert_eq!(full.status("GET", &cas_path(b"nowhere"), b""), 404);
    let stats = full.stats();
    assert!(stats["store"]["blobs"] == 0 && stats["tiers"][0]["relayed"] == 20, "{stats}");
}

#[test]
fn a_blob_that_is_larger_than_the_cache_is_served_from_the_tier() {
    let tier = tempfile::tempdir().expect("a directory");
    let (_a, writer) = fresh(&upstream(tier.path()));
    let (_b, small) = fresh(&format!("store.size-max = '16MiB'\n{}", upstream(tier.path())));
    let blob = vec![7; 17 << 20];
    assert_eq!(writer.status("PUT", "/dav/large", &blob), 201);
    assert_eq!(small.status("PUT", "/dav/kept", b"kept"), 201);
    assert!(small.call("GET", "/dav/large", &[], b"").2 == blob);
    assert_eq!(small.stats()["store"]["blobs"], 1);
}

#[test]
fn a_corrupt_blob_is_never_relayed_completely() {
    let tier = tempfile::tempdir().expect("a directory");
    let (_a, writer) = fresh(&upstream(tier.path()));
    let (_b, full) = fresh(&format!("{FULL}{}", upstream(tier.path())));
    let large = noise(3, 1_500_000);
    for (blob, headers, expected) in [
        (&noise(1, 3000), &[][..], Some(404)),
        (&large, &[], None),
        (&large, &[("range", "bytes=0-99")], None),
    ] {
        let hash = writer.store(blob).hash;
        let object = tier.path().join(format!("cas/{}/{hash}", &hash[..2]));
        let mut bytes = fs::read(&object).expect("was sent");
        bytes[50] ^= 1;
        fs::write(&object, bytes).expect("writes");
        let response = try_call(&full.addr, "GET", &cas_path(blob), headers, b"");
        assert_eq!(response.ok().map(|(status, ..)| status), expected, "{headers:?}");
        assert!(!object.exists(), "a corrupt object is removed");
    }
}

#[tokio::test]
async fn health_checks_fail_while_nothing_can_be_stored() {
    let grpc_status = async |server: &Server| {
        let response = HealthClient::new(server.channel()).check(HealthCheckRequest::default()).await;
        response.expect("responds").into_inner().status()
    };
    let (_dir, full) = fresh(FULL);
    let (status, _, body) = full.call("GET", "/health", &[], b"");
    assert_eq!((status, &body[..]), (503, &b"cannot store uploads: the store is full\n"[..]));
    assert_eq!(grpc_status(&full).await, ServingStatus::NotServing);

    let (dir, server) = fresh("");
    let tmp = dir.path().join("tmp");
    wait_until("tmp is replaced", || {
        fs::remove_dir_all(&tmp).and_then(|()| fs::write(&tmp, b"")).is_ok()
    });
    wait_until("the fault is reported", || server.status("GET", "/health", b"") == 503);
    fs::remove_file(&tmp).expect("deletes");
    wait_until("it has recovered", || server.status("GET", "/health", b"") == 200);
}

#[tokio::test]
async fn every_protocol_stores_a_blob_again_after_its_file_was_deleted() {
    let (dir, server) = fresh("");
    let blob = noise(1, 200_000);
    let delete_files = || fs::remove_dir_all(dir.path().join("files")).expect("deletes");
    for path in [cas_path(&blob), "/v1/cache/1".to_owned()] {
        assert_eq!(server.status("PUT", &path, &blob), 200);
        delete_files();
        assert_eq!(server.status("PUT", &path, &blob), 200);
        assert!(server.call("GET", &path, &[], b"").2 == blob, "{path}");
    }
    let write = WriteRequest {
        resource_name: format!("uploads/1/blobs/{}/{}", Key::sha256(&blob), blob.len()),
        write_offset: 0,
        data: blob.clone().into(),
        finish_write: true,
    };
    let written = ByteStreamClient::new(server.channel())
        .write(tokio_stream::iter([write]))
        .await;
    written.expect("is acknowledged");
    assert!(server.call("GET", &cas_path(&blob), &[], b"").2 == blob);
    delete_files();
    let find = FindMissingBlobsRequest {
        blob_digests: vec![digest(&blob)],
        ..Default::default()
    };
    let missing = ContentAddressableStorageClient::new(server.channel())
        .find_missing_blobs(find)
        .await;
    assert_eq!(missing.expect("responds").into_inner().missing_blob_digests, [digest(&blob)]);
}
