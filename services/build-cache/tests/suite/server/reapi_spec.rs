//! The rules of the Remote Execution API and ByteStream, seen by a client with gRPC's default limits.

use build_cache::proto::bytestream::byte_stream_client::ByteStreamClient;
use build_cache::proto::bytestream::{ReadRequest, WriteRequest};
use build_cache::proto::reapi::action_cache_client::ActionCacheClient;
use build_cache::proto::reapi::capabilities_client::CapabilitiesClient;
use build_cache::proto::reapi::content_addressable_storage_client::ContentAddressableStorageClient as CasClient;
use build_cache::proto::reapi::*;
use futures::TryStreamExt as _;
use prost::Message as _;
use tonic::codec::CompressionEncoding;
use tonic::{Code, Response, Status};

use crate::common::{Server, digest, fresh, noise, wait_until};

fn outcome<T>(response: Result<Response<T>, Status>) -> Result<T, Code> {
    response.map(Response::into_inner).map_err(|status| status.code())
}

fn action_path() -> String {
    format!("/ac/{}", digest(b"action").hash)
}

/// A result whose files are named `0`, `1` and so on, and are inlined.
fn inlined(contents: &[Vec<u8>]) -> ActionResult {
    let files = contents.iter().enumerate().map(|(number, content)| OutputFile {
        path: number.to_string(),
        digest: Some(digest(content)),
        contents: content.clone().into(),
        ..Default::default()
    });
    ActionResult {
        output_files: files.collect(),
        ..Default::default()
    }
}

async fn update(server: &Server, result: &ActionResult) -> Result<ActionResult, Code> {
    let request = UpdateActionResultRequest {
        action_digest: Some(digest(b"action")),
        action_result: Some(result.encode_to_vec().into()),
        ..Default::default()
    };
    outcome(ActionCacheClient::new(server.channel()).update_action_result(request).await)
}

async fn get(server: &Server, inline: &[&str]) -> Result<ActionResult, Code> {
    let request = GetActionResultRequest {
        action_digest: Some(digest(b"action")),
        inline_output_files: inline.iter().map(|path| path.to_string()).collect(),
        ..Default::default()
    };
    outcome(ActionCacheClient::new(server.channel()).get_action_result(request).await)
}

/// The status of each blob of a batch read.
async fn batch_read(server: &Server, digests: Vec<Digest>) -> Result<Vec<Code>, Code> {
    let request = BatchReadBlobsRequest {
        digests,
        ..Default::default()
    };
    let batch = outcome(CasClient::new(server.channel()).batch_read_blobs(request).await)?;
    Ok(batch
        .responses
        .into_iter()
        .map(|blob| blob.status.expect("a status").code.into())
        .collect())
}

async fn read(server: &Server, kind: &str, blob: &Digest, read_offset: i64) -> Result<Vec<u8>, Code> {
    let resource_name = format!("{kind}/{}/{}", blob.hash, blob.size_bytes);
    let request = ReadRequest {
        resource_name,
        read_offset,
        read_limit: 0,
    };
    let stream = outcome(ByteStreamClient::new(server.channel()).read(request).await)?;
    stream
        .map_ok(|part| part.data.to_vec())
        .try_concat()
        .await
        .map_err(|status| status.code())
}

async fn tree(server: &Server, root: &Digest, page_size: i32, token: &str) -> Result<Vec<GetTreeResponse>, Code> {
    let request = GetTreeRequest {
        root_digest: Some(root.clone()),
        page_size,
        page_token: token.into(),
        ..Default::default()
    };
    let stream = outcome(CasClient::new(server.channel()).get_tree(request).await)?;
    stream.try_collect().await.map_err(|status| status.code())
}

#[tokio::test]
async fn batch_reads_fit_the_default_message_limit() {
    let (_dir, server) = fresh("");
    let found = CapabilitiesClient::new(server.channel())
        .get_capabilities(GetCapabilitiesRequest::default())
        .await;
    let advertised = outcome(found)
        .expect("responds")
        .cache_capabilities
        .expect("a cache")
        .max_batch_total_size_bytes;
    for count in [1, 10_000] {
        let blob = server.store(&noise(1, advertised as usize / count));
        assert_eq!(batch_read(&server, vec![blob; count]).await, Ok(vec![Code::Ok; count]));
    }
    let blob = server.store(&noise(1, 2 << 20));
    assert_eq!(
        batch_read(&server, vec![blob.clone(); 2]).await,
        Ok(vec![Code::Ok, Code::ResourceExhausted])
    );
    assert_eq!(batch_read(&server, vec![blob; 3]).await, Err(Code::InvalidArgument));
}

#[tokio::test]
async fn inlined_outputs_reach_the_cas_and_are_returned_on_request() {
    let (_dir, server) = fresh("");
    let contents = [1, 2, 3, 4].map(|seed| noise(seed, 1 << 20));
    let result = ActionResult {
        stdout_raw: "log".into(),
        ..inlined(&contents)
    };
    update(&server, &result).await.expect("stores");
    for content in contents.iter().map(Vec::as_slice).chain([&b"log"[..]]) {
        assert!(read(&server, "blobs", &digest(content), 0).await.expect("is in the CAS") == content);
    }
    for (requested, expected) in [
        (&["1"][..], [false, true, false, false]),
        (&["0", "1", "2", "3"], [true, true, true, false]),
    ] {
        let found = get(&server, requested).await.expect("a hit");
        let files = found.output_files.iter().zip(&contents);
        assert_eq!(
            files.map(|(file, content)| file.contents == *content).collect::<Vec<_>>(),
            expected
        );
        assert_eq!(
            (found.stdout_digest, &found.stdout_raw[..]),
            (Some(digest(b"log")), &b"log"[..])
        );
    }

    let long_log = ActionResult {
        stderr_raw: noise(5, 5 << 20).into(),
        ..Default::default()
    };
    assert_eq!(server.status("PUT", &action_path(), &long_log.encode_to_vec()), 200);
    let stderr = get(&server, &[]).await.expect("fits").stderr_digest.expect("has a digest");
    assert!(read(&server, "blobs", &stderr, 0).await.expect("is in the CAS") == long_log.stderr_raw);
}

#[tokio::test]
async fn malformed_results_do_not_replace_a_valid_one() {
    let (_dir, server) = fresh("");
    let valid = inlined(&[b"content".to_vec()]);
    let stored = update(&server, &valid).await.expect("stores");
    let defects: [fn(&mut ActionResult); 9] = [
        |result| result.output_files[0].path.clear(),
        |result| result.output_files[0].path = "/absolute".into(),
        |result| result.output_files[0].contents = "changed".into(),
        |result| {
            result.output_files[0] = OutputFile {
                path: "no digest".into(),
                ..Default::default()
            }
        },
        |result| result.stdout_digest = Some(Digest::default()),
        |result| {
            result.stderr_digest = Some(Digest {
                size_bytes: -1,
                ..digest(b"")
            })
        },
        |result| result.output_directories.push(OutputDirectory::default()),
        |result| {
            result.output_symlinks.push(OutputSymlink {
                path: "no target".into(),
                ..Default::default()
            })
        },
        |result| result.execution_metadata = "\x0a\x05a".into(),
    ];
    for defect in defects {
        let mut result = valid.clone();
        defect(&mut result);
        assert_eq!(update(&server, &result).await, Err(Code::InvalidArgument), "{result:?}");
        assert_eq!(
            server.status("PUT", &action_path(), &result.encode_to_vec()),
            400,
            "{result:?}"
        );
    }
    assert_eq!(get(&server, &[]).await, Ok(stored));
}

#[tokio::test]
async fn a_hit_survives_the_loss_of_the_upstream() {
    let tier = tempfile::tempdir().expect("a directory");
    let config = format!(
        "[upstream]\nurl = 'file://{}'\nmode = 'write-through'\n",
        tier.path().display()
    );
    let [(_a, writer), (_b, reader)] = [fresh(&config), fresh(&config)];
    let output = writer.store(&noise(1, 5000));
    update(
        &writer,
        &ActionResult {
            stdout_digest: Some(output.clone()),
            ..Default::default()
        },
    )
    .await
    .expect("stores");
    let (_c, too_small) = fresh(&format!("{config}[store]\nblob-max = '1KiB'"));
    assert_eq!(
        get(&too_small, &[]).await,
        Err(Code::NotFound),
        "it could not serve the output"
    );
    get(&reader, &[]).await.expect("a hit");
    tier.close().expect("removes");
    assert_eq!(batch_read(&reader, vec![output]).await, Ok(vec![Code::Ok]));
}

#[tokio::test]
async fn trees_are_paged_and_omit_missing_directories() {
    let (_dir, server) = fresh("");
    let child = |name: &str| {
        let symlinks = vec![SymlinkNode {
            name: name.repeat(1 << 20),
            ..Default::default()
        }];
        let bytes = Directory {
            symlinks,
            ..Default::default()
        }
        .encode_to_vec();
        let digest = if name == "b" { digest(&bytes) } else { server.store(&bytes) };
        DirectoryNode {
            name: name.into(),
            digest: Some(digest),
        }
    };
    let directories = ["a", "b", "c", "d", "e"].map(child).into();
    let root = server.store(
        &Directory {
            directories,
            ..Default::default()
        }
        .encode_to_vec(),
    );
    for (page_size, expected) in [(0, &[4, 1][..]), (2, &[2, 2, 1])] {
        let pages = tree(&server, &root, page_size, "").await.expect("responds");
        assert_eq!(pages.iter().map(|page| page.directories.len()).collect::<Vec<_>>(), expected);
        assert_eq!(pages[pages.len() - 1].next_page_token, "");
        assert!(
            tree(&server, &root, page_size, &pages[0].next_page_token)
                .await
                .expect("resumes")
                == pages[1..]
        );
    }
    assert_eq!(tree(&server, &root, 0, "x").await, Err(Code::InvalidArgument));
    assert_eq!(tree(&server, &digest(b"missing"), 0, "").await, Err(Code::NotFound));
}

#[tokio::test]
async fn gzip_requests_are_accepted_up_to_the_message_limit() {
    let (_dir, server) = fresh("");
    let mut cas = CasClient::new(server.channel()).send_compressed(CompressionEncoding::Gzip);
    let mut request = FindMissingBlobsRequest {
        blob_digests: vec![digest(b"a")],
        ..Default::default()
    };
    let found = outcome(cas.find_missing_blobs(request.clone()).await).expect("responds");
    assert_eq!(found.missing_blob_digests, request.blob_digests);
    request.instance_name = "a".repeat(17 << 20);
    assert_eq!(outcome(cas.find_missing_blobs(request).await), Err(Code::ResourceExhausted));
}

#[tokio::test]
async fn the_empty_blob_is_available_on_a_full_disk() {
    let (_dir, server) = fresh("store.disk-free-min = '1000000GiB'");
    assert_eq!(server.status("PUT", "/dav/a", b"x"), 507);
    let empty = digest(b"");
    assert_eq!(server.status("GET", &format!("/cas/{}", empty.hash), b""), 200);
    assert_eq!(read(&server, "blobs", &empty, 0).await, Ok(Vec::new()));
    let frame = read(&server, "compressed-blobs/zstd", &empty, 0).await.expect("reads");
    assert_eq!(zstd::decode_all(&frame[..]).expect("is zstd"), b"");
    assert_eq!(batch_read(&server, vec![empty]).await, Ok(vec![Code::Ok]));
}

#[tokio::test(flavor = "multi_thread")]
async fn bytestream_checks_its_arguments_and_ends_a_redundant_upload() {
    let (_dir, server) = fresh("");
    let blob = digest(b"aaa");
    let part = |id: &str, write_offset| WriteRequest {
        resource_name: format!("uploads/{id}/blobs/{}/3", blob.hash),
        write_offset,
        data: "a".into(),
        finish_write: false,
    };
    let mut client = ByteStreamClient::new(server.channel());
    let renamed = client.write(tokio_stream::iter([part("1", 0), part("2", 1)])).await;
    assert_eq!(outcome(renamed), Err(Code::InvalidArgument));

    let (sender, parts) = futures::channel::mpsc::unbounded();
    let write = tokio::spawn(async move { outcome(client.write(parts).await) });
    sender.unbounded_send(part("3", 0)).expect("sends");
    wait_until("the upload has started", || server.stats()["protocols"][0]["bytes_in"] == 2);
    server.store(b"aaa");
    sender.unbounded_send(part("3", 1)).expect("sends");
    assert_eq!(write.await.expect("joins").expect("succeeds").committed_size, 3);
    for offset in [-1, 4] {
        assert_eq!(read(&server, "blobs", &blob, offset).await, Err(Code::OutOfRange));
    }
}
