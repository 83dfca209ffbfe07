//! The ContentAddressableStorage service: missing blobs, batches and trees.

use std::pin::Pin;

use blob_store::{Encoding, Form, Step};
use bytes::Bytes;
use futures::Stream;
use prost::Message as _;
use tonic::{Code, Request, Response, Status};

use super::{BATCH_BYTES_MAX, RESPONSE_MAX, Reapi, caller};
use crate::access::Caller;
use crate::action;
use crate::cache::{self, Coding, Download};
use crate::error::Error;
use crate::metrics::Op;
use crate::proto::reapi::content_addressable_storage_server::ContentAddressableStorage;
use crate::proto::reapi::{
    BatchReadBlobsRequest, BatchReadBlobsResponse, BatchUpdateBlobsRequest, BatchUpdateBlobsResponse, Digest,
    FindMissingBlobsRequest, FindMissingBlobsResponse, GetTreeRequest, GetTreeResponse, batch_read_blobs_response,
    batch_update_blobs_request, batch_update_blobs_response, compressor,
};
use crate::proto::rpc;
use crate::tier::Id;

/// The maximum number of directories in one `GetTree` page.
const TREE_PAGE: usize = 1000;
/// Bytes of directories in one message. The rest is for their tags and lengths, and for the page token.
const TREE_PAGE_BYTES: usize = RESPONSE_MAX - 8 * TREE_PAGE;

type TreeStream = Pin<Box<dyn Stream<Item = Result<GetTreeResponse, Status>> + Send>>;

#[tonic::async_trait]
impl ContentAddressableStorage for Reapi {
    async fn find_missing_blobs(
        &self,
        request: Request<FindMissingBlobsRequest>,
    ) -> Result<Response<FindMissingBlobsResponse>, Status> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let instance = request.instance_name.clone();
        self.timed(&instance, Op::Find, self.missing(caller, request)).await
    }

    async fn batch_update_blobs(
        &self,
        request: Request<BatchUpdateBlobsRequest>,
    ) -> Result<Response<BatchUpdateBlobsResponse>, Status> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let instance = request.instance_name.clone();
        self.timed(&instance, Op::Put, self.update_all(caller, request)).await
    }

    async fn batch_read_blobs(
        &self,
        request: Request<BatchReadBlobsRequest>,
    ) -> Result<Response<BatchReadBlobsResponse>, Status> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let instance = request.instance_name.clone();
        self.timed(&instance, Op::Get, self.read_all(caller, request)).await
    }

    type GetTreeStream = TreeStream;

    async fn get_tree(&self, request: Request<GetTreeRequest>) -> Result<Response<Self::GetTreeStream>, Status> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let instance = request.instance_name.clone();
        self.timed(&instance, Op::Get, self.tree(caller, request)).await
    }
}

impl Reapi {
    async fn missing(&self, caller: Caller, request: FindMissingBlobsRequest) -> Result<FindMissingBlobsResponse, Status> {
        caller.check_read()?;
        let (mut ids, mut lens) = (Vec::new(), Vec::new());
        for digest in &request.blob_digests {
            let (key, len, content) = Self::digest(Some(digest), request.digest_function)?;
            let instance = &request.instance_name;
            ids.push(Id { key, content, instance });
            lens.push(len);
        }
        let found = self.cache.renew(&ids).await?;
        let missing = lens.iter().zip(found).map(|(len, found)| found != Some(*len));
        let digests = request.blob_digests.iter().zip(missing).filter(|(_, missing)| *missing);
        Ok(FindMissingBlobsResponse {
            missing_blob_digests: digests.map(|(digest, _)| digest.clone()).collect(),
        })
    }

    async fn update_all(&self, caller: Caller, request: BatchUpdateBlobsRequest) -> Result<BatchUpdateBlobsResponse, Status> {
        caller.check_write(&request.instance_name)?;
        let bytes: usize = request.requests.iter().map(|blob| blob.data.len()).sum();
        if bytes > BATCH_BYTES_MAX {
            return Err(Error::Malformed("the batch is larger than max_batch_total_size_bytes").into());
        }
        let meter = self.meter(&request.instance_name);
        let mut responses = Vec::with_capacity(request.requests.len());
        for blob in request.requests {
            let digest = blob.digest.clone();
            let stored = self.update_one(&request.instance_name, request.digest_function, blob).await;
            meter.fail(stored.as_ref().err().and_then(Error::failure));
            responses.push(batch_update_blobs_response::Response {
                digest,
                status: Some(status_of(&stored)),
            });
        }
        Ok(BatchUpdateBlobsResponse { responses })
    }

    async fn read_all(&self, caller: Caller, request: BatchReadBlobsRequest) -> Result<BatchReadBlobsResponse, Status> {
        caller.check_read()?;
        let bytes = request.digests.iter().map(|digest| digest.size_bytes.max(0) as u64);
        if bytes.fold(0, u64::saturating_add) > BATCH_BYTES_MAX as u64 {
            return Err(Error::Malformed("the batch is larger than max_batch_total_size_bytes").into());
        }
        let meter = self.meter(&request.instance_name);
        let accepts_zstd = request.acceptable_compressors.contains(&(compressor::Value::Zstd as i32));
        let mut responses = Vec::with_capacity(request.digests.len());
        for digest in request.digests {
            let read = self
                .read_one(&request.instance_name, request.digest_function, &digest, accepts_zstd)
                .await;
            meter.fail(read.as_ref().err().and_then(Error::failure));
            let status = Some(status_of(&read));
            let (data, compressor) = read.unwrap_or_default();
            responses.push(batch_read_blobs_response::Response {
                digest: Some(digest),
                data,
                status,
                compressor,
            });
        }
        Ok(fit_batch(BatchReadBlobsResponse { responses })?)
    }

    async fn tree(&self, caller: Caller, request: GetTreeRequest) -> Result<TreeStream, Status> {
        caller.check_read()?;
        let root = request.root_digest.ok_or(Error::Malformed("root_digest is missing"))?;
        let scope = action::Scope {
            instance: &request.instance_name,
            content: action::function(request.digest_function, &root.hash)?,
        };
        let page_size = match usize::try_from(request.page_size) {
            Ok(0) => TREE_PAGE,
            Ok(size) => size.min(TREE_PAGE),
            Err(_) => return Err(Error::Malformed("page_size is negative").into()),
        };
        let directories = action::directories(&self.cache, scope, &root).await?.directories;
        let start = match request.page_token.as_str() {
            "" => Some(0),
            token => token.parse().ok().filter(|start| *start < directories.len()),
        };
        let start = start.ok_or(Error::Malformed("page_token is not valid for this tree"))?;
        Ok(Box::pin(futures::stream::iter(
            tree_pages(directories, start, page_size).map(Ok),
        )))
    }

    async fn update_one(&self, instance: &str, function: i32, blob: batch_update_blobs_request::Request) -> Result<(), Error> {
        let (key, len, content) = Self::digest(blob.digest.as_ref(), function)?;
        let meter = self.meter(instance);
        meter.bytes_in.inc_by(blob.data.len() as u64);
        let coding = match compressor::Value::try_from(blob.compressor) {
            Ok(compressor::Value::Identity) => Coding::Identity,
            Ok(compressor::Value::Zstd) => Coding::Zstd,
            _ => return Err(Error::Malformed("unsupported compressor: use IDENTITY or ZSTD")),
        };
        let id = Id { key, content, instance };
        let mut incoming = self.cache.upload(id, Some(len), coding)?;
        incoming.write(blob.data).await?;
        incoming.finish().await?;
        meter.stored.inc();
        Ok(())
    }

    async fn read_one(&self, instance: &str, function: i32, digest: &Digest, accepts_zstd: bool) -> Result<(Bytes, i32), Error> {
        let (key, len, content) = Self::digest(Some(digest), function)?;
        let meter = self.meter(instance);
        if len == 0 && cache::is_empty_digest(&key) {
            meter.hits.inc();
            return Ok((Bytes::new(), compressor::Value::Identity as i32));
        }
        let id = Id { key, content, instance };
        let Some(blob) = self.cache.open(id).await?.filter(|blob| blob.content_len() == len) else {
            meter.misses.inc();
            return Err(Error::NotFound);
        };
        meter.hits.inc();
        let (data, compressor) = match blob {
            Download::Stored(blob) if accepts_zstd && blob.form() == Form::Zstd => {
                meter.bytes_saved.inc_by(blob.len().saturating_sub(blob.zstd_len()));
                let mut cursor = blob.from(0, Encoding::Zstd);
                let read = move || {
                    let mut all = Vec::new();
                    while let Step::Data(piece) = cursor.next(true)? {
                        all.extend_from_slice(&piece);
                    }
                    Ok(Bytes::from(all))
                };
                (cache::blocking::<_, Error>(read).await?, compressor::Value::Zstd)
            }
            other => (other.read_whole().await?.ok_or(Error::NotFound)?, compressor::Value::Identity),
        };
        meter.bytes_out.inc_by(data.len() as u64);
        Ok((data, compressor as i32))
    }
}

/// Splits `directories[start..]` into pages. A page token is the index of the next directory.
fn tree_pages(directories: Vec<Bytes>, mut start: usize, page_size: usize) -> impl Iterator<Item = GetTreeResponse> {
    std::iter::from_fn(move || {
        let mut bytes = directories.get(start)?.len();
        let more = directories[start + 1..].iter().take(page_size - 1).take_while(|directory| {
            bytes += directory.len();
            bytes <= TREE_PAGE_BYTES
        });
        let end = start + 1 + more.count();
        let page = GetTreeResponse {
            directories: directories[start..end].to_vec(),
            next_page_token: if end < directories.len() {
                end.to_string()
            } else {
                String::new()
            },
        };
        start = end;
        Some(page)
    })
}

/// Replaces blobs at the end of an oversized batch with `RESOURCE_EXHAUSTED`, so that the client receives the others.
fn fit_batch(mut batch: BatchReadBlobsResponse) -> Result<BatchReadBlobsResponse, Error> {
    let mut len = batch.encoded_len();
    for blob in batch.responses.iter_mut().rev() {
        if len <= RESPONSE_MAX {
            break;
        }
        let omitted = batch_read_blobs_response::Response {
            digest: blob.digest.clone(),
            status: Some(rpc::Status {
                code: Code::ResourceExhausted as i32,
                message: "batch too large".to_owned(),
            }),
            ..Default::default()
        };
        if !blob.data.is_empty()
            && let Some(saved) = blob.encoded_len().checked_sub(omitted.encoded_len())
        {
            len -= saved;
            *blob = omitted;
        }
    }
    if len <= RESPONSE_MAX {
        Ok(batch)
    } else {
        Err(Error::Malformed(
            "the batch has too many digests for a 4 MiB response; split it",
        ))
    }
}

fn status_of<T>(outcome: &Result<T, Error>) -> rpc::Status {
    match outcome {
        Ok(_) => rpc::Status {
            code: Code::Ok as i32,
            message: String::new(),
        },
        Err(error) => {
            error.log();
            rpc::Status {
                code: error.code() as i32,
                message: error.message(),
            }
        }
    }
}
