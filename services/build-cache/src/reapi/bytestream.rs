//! The ByteStream service, which streams blobs in pieces.

use std::pin::Pin;

use base::MonoTime;
use blob_store::{Encoding, wrap_raw};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status, Streaming};

use super::parked::{Name, Running};
use super::resource::{Resource, parse_read, parse_write};
use super::{Reapi, caller};
use crate::access::Caller;
use crate::body;
use crate::cache::{self, Coding, Download};
use crate::error::Error;
use crate::metrics::Op;
use crate::proto::bytestream::byte_stream_server::ByteStream;
use crate::proto::bytestream::{
    QueryWriteStatusRequest, QueryWriteStatusResponse, ReadRequest, ReadResponse, WriteRequest, WriteResponse,
};
use crate::tier::Conflict;

/// A zstd frame without content.
const EMPTY_FRAME: &[u8] = &[0x28, 0xB5, 0x2F, 0xFD, 0x20, 0x00, 0x01, 0x00, 0x00];

type ReadStream = Pin<Box<dyn Stream<Item = Result<ReadResponse, Status>> + Send>>;

#[tonic::async_trait]
impl ByteStream for Reapi {
    type ReadStream = ReadStream;

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadStream>, Status> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let resource = parse_read(&request.resource_name)?;
        self.timed(&resource.instance, Op::Get, self.stream(caller, &resource, &request))
            .await
    }

    async fn write(&self, request: Request<Streaming<WriteRequest>>) -> Result<Response<WriteResponse>, Status> {
        let begin = MonoTime::now();
        let caller = caller(&request)?;
        let mut parts = request.into_inner();
        let first = self.cache.pace.next(begin, 0, parts.message()).await??;
        let first = first.ok_or(Error::Malformed("the Write stream has no messages"))?;
        let resource = parse_write(&first.resource_name)?;
        let name = (caller.name().to_owned(), first.resource_name.clone());
        let receive = self.receive(&caller, begin, name, &resource, first, &mut parts);
        self.timed(&resource.instance, Op::Put, receive).await
    }

    async fn query_write_status(
        &self,
        request: Request<QueryWriteStatusRequest>,
    ) -> Result<Response<QueryWriteStatusResponse>, Status> {
        let caller = caller(&request)?;
        caller.check_read()?;
        let resource = parse_write(&request.get_ref().resource_name)?;
        let complete = self.is_stored(&resource).await?;
        let name = (caller.name().to_owned(), request.into_inner().resource_name);
        let committed = if complete {
            resource.len
        } else {
            // The specification says NOT_FOUND for an unknown upload. Offset 0 lets the client start again instead of giving up.
            self.parked.received(&name).unwrap_or(0)
        };
        Ok(Response::new(QueryWriteStatusResponse {
            committed_size: committed as i64,
            complete,
        }))
    }
}

impl Reapi {
    async fn stream(&self, caller: Caller, resource: &Resource, request: &ReadRequest) -> Result<ReadStream, Status> {
        caller.check_read()?;
        let start = u64::try_from(request.read_offset).ok().filter(|start| *start <= resource.len);
        let start = start.ok_or(Error::OutOfRange("read_offset is negative or beyond the end of the blob"))?;
        let limit = u64::try_from(request.read_limit).map_err(|_| Error::Malformed("read_limit is negative"))?;
        if resource.coding == Coding::Zstd && limit > 0 {
            return Err(Error::Malformed("read_limit must be 0 for a compressed read").into());
        }
        let meter = self.meter(&resource.instance);
        if resource.len == 0 && cache::is_empty_digest(&resource.key) {
            meter.hits.inc();
            let frame = (resource.coding == Coding::Zstd).then_some(Bytes::from_static(EMPTY_FRAME));
            return Ok(Box::pin(futures::stream::iter(frame.map(|data| Ok(ReadResponse { data })))));
        }
        let found = self
            .cache
            .open(resource.id())
            .await?
            .filter(|blob| blob.content_len() == resource.len);
        let Some(blob) = found else {
            meter.misses.inc();
            return Err(Error::NotFound.into());
        };
        meter.hits.inc();
        let end = match limit {
            0 => resource.len,
            _ => start.saturating_add(limit).min(resource.len),
        };
        let pieces = match (blob, resource.coding) {
            (Download::Stored(blob), Coding::Identity) => body::stream(blob.range(start, end), Some(end - start), meter).boxed(),
            (Download::Stored(blob), Coding::Zstd) => {
                meter.bytes_saved.inc_by(blob.len().saturating_sub(blob.zstd_len()));
                // The length of a compressed read from a nonzero offset is not known in advance.
                let len = (start == 0).then(|| blob.zstd_len());
                body::stream(blob.from(start, Encoding::Zstd), len, meter).boxed()
            }
            (Download::Relayed(relay), Coding::Identity) => body::relayed(relay.range(start, end), meter),
            (Download::Relayed(relay), Coding::Zstd) => {
                let frames = relay.range(start, end).map_ok(|piece| Bytes::from(wrap_raw(&piece)));
                let empty = (start == end).then_some(Ok(Bytes::from_static(EMPTY_FRAME)));
                body::relayed(frames.chain(futures::stream::iter(empty)).boxed(), meter)
            }
        };
        let responses = pieces.map(|piece| match piece {
            Ok(data) => Ok(ReadResponse { data }),
            Err(error) => Err(Status::data_loss(error.to_string())),
        });
        Ok(Box::pin(responses))
    }

    /// Returns true if the blob is stored locally. Tiers are not queried, because the client is already sending it.
    async fn is_stored(&self, resource: &Resource) -> Result<bool, Error> {
        let found = self.cache.renew_local(vec![resource.key]).await?;
        Ok(found[0].is_some_and(|used| used.len == resource.len))
    }

    /// Ends an upload early, because the blob is already stored.
    async fn already_stored(&self, resource: &Resource) -> Result<WriteResponse, Status> {
        self.cache.settle().await?;
        // Use a separate task, as in `Incoming::finish`.
        let (tiers, id) = (self.cache.tiers.clone(), resource.id().to_owned());
        let sent = tokio::spawn(async move { tiers.stored(id.as_id(), Conflict::Replace).await });
        sent.await.expect("a panic ends the process");
        // The client may stop sending. For a compressed upload, the size on the wire is unknown.
        self.meter(&resource.instance).stored.inc();
        Ok(WriteResponse {
            committed_size: match resource.coding {
                Coding::Zstd => -1,
                Coding::Identity => resource.len as i64,
            },
        })
    }

    /// Receives or resumes an upload whose first message is `first`. The committed size in the response counts bytes on the wire.
    async fn receive(
        &self,
        caller: &Caller,
        begin: MonoTime,
        name: Name,
        resource: &Resource,
        first: WriteRequest,
        parts: &mut Streaming<WriteRequest>,
    ) -> Result<WriteResponse, Status> {
        caller.check_write(&resource.instance)?;
        if self.is_stored(resource).await? {
            return self.already_stored(resource).await;
        }
        let parked = self.parked.take(&name).filter(|_| first.write_offset != 0);
        let incoming = match (first.write_offset, parked) {
            // Any parked upload has been dropped by now, which freed its permit.
            (0, _) => self.cache.upload(resource.id(), Some(resource.len), resource.coding)?,
            (offset, Some(incoming)) if offset == incoming.received() as i64 => incoming,
            (_, parked) => {
                // Park it again, so that the client can query its progress.
                parked
                    .into_iter()
                    .for_each(|incoming| drop(Running::new(&self.parked, name.clone(), incoming)));
                let message = "write_offset differs from the committed size; call QueryWriteStatus or start at 0";
                return Err(Error::OutOfRange(message).into());
            }
        };
        let start = incoming.received();
        let mut running = Running::new(&self.parked, name, incoming);
        let meter = self.meter(&resource.instance);
        let resource_name = first.resource_name.clone();
        let mut part = first;
        loop {
            let incoming = running.get();
            if part.write_offset != incoming.received() as i64 {
                return Err(Error::Malformed("write_offset must equal the number of bytes sent so far").into());
            }
            meter.bytes_in.inc_by(part.data.len() as u64);
            incoming.write(part.data).await?;
            if part.finish_write {
                break;
            }
            let bytes_read = incoming.received() - start;
            let next = incoming.next(begin, bytes_read, parts.message()).await??;
            let Some(next) = next else {
                // A client may close the stream without `finish_write` and continue in another call.
                let committed_size = if incoming.is_resumable() {
                    incoming.received() as i64
                } else {
                    0
                };
                return Ok(WriteResponse { committed_size });
            };
            if !next.resource_name.is_empty() && next.resource_name != resource_name {
                return Err(Error::Malformed("resource_name differs from the first message of the stream").into());
            }
            if !next.finish_write && self.is_stored(resource).await? {
                drop(running.finish());
                return self.already_stored(resource).await;
            }
            part = next;
        }
        let incoming = running.finish();
        let committed_size = incoming.received() as i64;
        incoming.finish().await?;
        meter.stored.inc();
        Ok(WriteResponse { committed_size })
    }
}
