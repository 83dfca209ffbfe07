//! TiKV's `ImportSST` service, and the internal service through which a leader pins files. See [`storage::import`].

use std::sync::Arc;
use std::time::Duration;

use backup::store::BackupService;
use base::{Ts, runtime};
use engine::kv;
use futures::{Stream, StreamExt, TryStreamExt};
use net::tenants::Registry;
use net::{limits, listen};
use proto::ferrite_raft::ingestion_server::{Ingestion, IngestionServer};
use proto::ferrite_raft::{Done, PinRequest};
use proto::import_sstpb::import_sst_server::{ImportSst, ImportSstServer};
use proto::import_sstpb::*;
use proto::{errorpb, kvrpcpb};
use storage::call::{Call, OpKind};
use storage::error::{UNDETERMINED, WireError, of_import, of_region};
use storage::import::{self, Duplicates, Importer, Writer, unblock};
use tokio::sync::oneshot;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming, async_trait};
use tracing::warn;

use super::envelope::Envelope;
use super::{Arrival, Identity};

const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// The default for callers that set no timeout. A store applies ingest commands one at a time, so they can queue for a long time.
const INGEST_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone)]
pub struct ImportService {
    importer: Arc<Importer>,
    backups: BackupService,
    identity: Identity,
    tenants: Registry,
}

/// A message of a `Write` or `RawWrite` stream.
enum Chunk<B> {
    Meta(SstMeta),
    Batch(B),
}

impl ImportService {
    pub fn new(importer: Arc<Importer>, backups: BackupService, identity: Identity, tenants: Registry) -> ImportService {
        ImportService {
            importer,
            backups,
            identity,
            tenants,
        }
    }

    pub fn server(&self) -> ImportSstServer {
        ImportSstServer::new(self.clone()).max_decoding_message_size(listen::MESSAGE_MAX)
    }

    pub fn peer_server(&self) -> IngestionServer {
        IngestionServer::new(self.clone())
    }

    /// Deletes abandoned files until aborted.
    pub async fn sweep(self) {
        loop {
            if let Err(error) = self.importer.sweep().await {
                warn!(error = %base::log::chain(&error), "failed to delete abandoned ingestion files");
            }
            runtime::sleep(SWEEP_INTERVAL).await;
        }
    }

    fn call(&self, context: Option<&kvrpcpb::Context>, timeout: Option<Duration>) -> import::Result<Call> {
        let envelope = Envelope::of(context);
        if envelope.ctx.cluster.is_some() && envelope.ctx.cluster != self.identity.cluster {
            return Err(import::Error::Invalid("the request is for another cluster"));
        }
        let (wanted, actual) = (envelope.store, self.identity.store.0);
        if wanted != 0 && wanted != actual {
            let (act, source) = (OpKind::Read, kv::Error::StoreNotMatch { wanted, actual });
            return Err(import::Error::Region { act, source });
        }
        Ok(envelope.into_call(Arrival::read(timeout.or(Some(INGEST_TIMEOUT))), runtime::wall()))
    }

    /// Stages the file of a stream, and returns the fields of the response.
    async fn receive<B: Send + 'static>(
        &self,
        mut chunks: impl Stream<Item = Result<Option<Chunk<B>>, Status>> + Unpin,
        add: fn(&mut Writer, B) -> import::Result<()>,
    ) -> Result<(Option<Error>, Vec<SstMeta>), Status> {
        let malformed = || Status::invalid_argument("the stream must have one file description, followed by batches");
        let Some(Some(Chunk::Meta(meta))) = chunks.try_next().await? else {
            return Err(malformed());
        };
        let importer = self.importer.clone();
        let mut writer = unblock(move || importer.writer(&meta)).await?;
        // After a failure the rest is discarded. Go clients would report an early response as "EOF", without its error.
        while let Some(chunk) = chunks.try_next().await? {
            let Some(Chunk::Batch(batch)) = chunk else {
                return Err(malformed());
            };
            writer = unblock(move || writer.and_then(|mut writer| add(&mut writer, batch).map(|()| writer))).await?;
        }
        Ok(match unblock(move || writer?.finish()).await? {
            Ok(meta) => (None, meta.into_iter().collect()),
            Err(error) => (Some(wire_error(error)), Vec::new()),
        })
    }
}

#[async_trait]
impl ImportSst for ImportService {
    async fn write(&self, request: Request<Streaming<WriteRequest>>) -> Result<Response<WriteResponse>, Status> {
        let chunks = request.into_inner().map_ok(|request| match request.chunk? {
            write_request::Chunk::Meta(meta) => Some(Chunk::Meta(meta)),
            write_request::Chunk::Batch(batch) => Some(Chunk::Batch(batch)),
        });
        let (error, metas) = self.receive(chunks, add_txn_batch).await?;
        Ok(Response::new(WriteResponse { error, metas }))
    }

    async fn raw_write(&self, request: Request<Streaming<RawWriteRequest>>) -> Result<Response<RawWriteResponse>, Status> {
        let chunks = request.into_inner().map_ok(|request| match request.chunk? {
            raw_write_request::Chunk::Meta(meta) => Some(Chunk::Meta(meta)),
            raw_write_request::Chunk::Batch(batch) => Some(Chunk::Batch(batch)),
        });
        let (error, metas) = self.receive(chunks, add_raw_batch).await?;
        Ok(Response::new(RawWriteResponse { error, metas }))
    }

    async fn download(&self, request: Request<DownloadRequest>) -> Result<Response<DownloadResponse>, Status> {
        self.backups.download(request.into_inner()).await
    }

    async fn set_download_speed_limit(
        &self,
        request: Request<SetDownloadSpeedLimitRequest>,
    ) -> Result<Response<SetDownloadSpeedLimitResponse>, Status> {
        self.backups.set_download_speed_limit(request.into_inner())?;
        Ok(Response::new(SetDownloadSpeedLimitResponse {}))
    }

    async fn ingest(&self, request: Request<IngestRequest>) -> Result<Response<IngestResponse>, Status> {
        let request = request.map(|request| MultiIngestRequest {
            context: request.context,
            ssts: vec![request.sst.unwrap_or_default()],
        });
        self.multi_ingest(request).await
    }

    async fn multi_ingest(&self, request: Request<MultiIngestRequest>) -> Result<Response<IngestResponse>, Status> {
        let timeout = limits::grpc_timeout(request.metadata());
        let MultiIngestRequest { context, ssts } = request.into_inner();
        // Tools send an empty request to find out whether the RPC is served.
        if ssts.is_empty() {
            return Ok(Response::new(IngestResponse::default()));
        }
        // A restore ignores the state and the quotas of a keyspace, but an import must not.
        let keyspace = context
            .as_ref()
            .filter(|context| context.api_version() == kvrpcpb::ApiVersion::V2);
        let is_limited = keyspace.is_some_and(|context| self.tenants.rules().keyspace(context.keyspace_id).is_some());
        if is_limited && ssts.iter().any(|sst| sst.ferrite_is_import) {
            return Err(Status::failed_precondition(
                "the keyspace has a quota or is not enabled: use transactions",
            ));
        }
        let (importer, call) = (self.importer.clone(), self.call(context.as_deref(), timeout));
        // Spawned, so that a client that disconnects does not leave pinned files behind.
        let (ingest, (sender, receiver)) = (async move { importer.ingest(&call?, &ssts).await }, oneshot::channel());
        runtime::spawn(async move { drop(sender.send(ingest.await)) });
        let result = receiver
            .await
            .map_err(|_| Status::unavailable("the store is shutting down"))?;
        if let Some(status) = result.as_ref().err().and_then(status_of) {
            return Err(status);
        }
        let error = result.err().map(wire_error).map(|Error { message, store_error }| {
            store_error.unwrap_or_else(|| {
                Box::new(errorpb::Error {
                    message,
                    ..Default::default()
                })
            })
        });
        Ok(Response::new(IngestResponse { error }))
    }

    async fn duplicate_detect(
        &self,
        request: Request<DuplicateDetectRequest>,
    ) -> Result<Response<BoxStream<DuplicateDetectResponse>>, Status> {
        let timeout = limits::grpc_timeout(request.metadata());
        let request = request.into_inner();
        let search = async {
            self.importer
                .duplicates(&self.call(request.context.as_deref(), timeout)?, &request)
                .await
        };
        let batches = futures::stream::try_unfold(search.await, |search: import::Result<Duplicates>| async move {
            let mut search = search?;
            unblock(move || search.next_batch().map(|batch| batch.map(|pairs| (pairs, Ok(search))))).await?
        });
        Ok(Response::new(Box::pin(batches.map(|batch| {
            let mut response = DuplicateDetectResponse::default();
            match batch.map_err(wire_error) {
                Ok(pairs) => response.pairs = pairs,
                Err(error) if error.store_error.is_some() => response.region_error = error.store_error,
                Err(error) => response.key_error = Some(error),
            }
            Ok(response)
        }))))
    }

    /// The engine needs no import mode, so the store stays in normal mode.
    async fn switch_mode(&self, _: Request<SwitchModeRequest>) -> Result<Response<SwitchModeResponse>, Status> {
        Ok(Response::new(SwitchModeResponse {}))
    }

    async fn get_mode(&self, _: Request<GetModeRequest>) -> Result<Response<GetModeResponse>, Status> {
        Ok(Response::new(GetModeResponse::default()))
    }

    /// A hint for RocksDB's compactions, which is ignored.
    async fn add_force_partition_range(
        &self,
        _: Request<AddPartitionRangeRequest>,
    ) -> Result<Response<AddPartitionRangeResponse>, Status> {
        Ok(Response::new(AddPartitionRangeResponse {}))
    }

    async fn remove_force_partition_range(
        &self,
        _: Request<RemovePartitionRangeRequest>,
    ) -> Result<Response<RemovePartitionRangeResponse>, Status> {
        Ok(Response::new(RemovePartitionRangeResponse {}))
    }
}

#[async_trait]
impl Ingestion for ImportService {
    async fn pin(&self, request: Request<PinRequest>) -> Result<Response<Done>, Status> {
        let request = request.into_inner();
        if (request.cluster_id, request.store_id) != (self.identity.cluster.0, self.identity.store.0) {
            return Err(Status::unavailable("this address now belongs to another store"));
        }
        self.importer.pin(request).await?;
        Ok(Response::new(Done {}))
    }
}

fn add_txn_batch(writer: &mut Writer, batch: WriteBatch) -> import::Result<()> {
    let ts = Ts(batch.commit_ts);
    (batch.pairs.iter()).try_for_each(|pair| writer.put_txn(&pair.key, is_put(pair)?.then_some(&pair.value), ts, ts))
}

fn add_raw_batch(writer: &mut Writer, batch: RawWriteBatch) -> import::Result<()> {
    batch.pairs.into_iter().try_for_each(|pair| {
        let value = is_put(&pair)?.then_some(pair.value);
        writer.put_raw(pair.key, value, batch.ttl)
    })
}

fn is_put(pair: &Pair) -> import::Result<bool> {
    let op = pair::Op::try_from(pair.op).map_err(|_| import::Error::Invalid("a pair must be a put or a delete"))?;
    Ok(op == pair::Op::Put)
}

/// Returns the status for an error that must not be in the response, where tools would take it for a rejection to retry.
pub(super) fn status_of(error: &import::Error) -> Option<Status> {
    let import::Error::Region { act, source } = error else {
        return None;
    };
    if matches!(source, kv::Error::Closed(_) | kv::Error::FenceLost) {
        return Some(Status::failed_precondition(source.to_string()));
    }
    (of_region(source.clone(), *act) == WireError::Undetermined).then(|| Status::unavailable(UNDETERMINED))
}

fn wire_error(error: import::Error) -> Error {
    let message = base::log::chain(&error).to_string();
    Error {
        message,
        store_error: of_import(error),
    }
}
