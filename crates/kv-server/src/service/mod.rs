//! A store's gRPC services. The main one is `tikvpb.Tikv`, which serves clients' requests as unary calls or through
//! `BatchCommands`.
//!
//! Each RPC has a row in [`net::rpcs::tikv`], which `methods` turns into code, and a `Handler` in `handlers`. A request gets a
//! deadline, passes the `guard` and admission control, and goes to [`storage::raw`] or [`storage::txn`]. The result becomes the
//! fields of the response or a wire error ([`storage::error`]). Unary and batched requests run the same handlers. No task is
//! spawned for a unary request, or for a batched command that completes immediately. Unsupported RPCs return UNIMPLEMENTED, which
//! makes clients fall back to other RPCs.
//!
//! Invariant: a response never has both a region error and another error, except where `error_response::both` repeats the other
//! error as a region error. A write whose outcome is unknown gets no response of its type, because clients read every error in
//! one as "not written". A unary call fails with `UNAVAILABLE`, and a batched command gets a response without a command.

mod batch_commands;
pub mod debug;
mod envelope;
mod error_response;
mod exec_details;
mod feed;
pub mod forward;
mod guard;
mod handlers;
mod import;
mod methods;
mod metrics;
#[cfg(test)]
mod tests;
mod tidb_flashback;
pub mod unsafe_recovery;

use std::sync::Arc;
use std::time::Duration;

use base::priority::Priority;
use base::{ClusterId, MonoTime, StoreId, runtime};
use engine::kv::Kv;
use net::limits::{self, Admission};
use net::listen;
use net::tenants::Registry;
use proto::ferrite_read::replica_reads_server::{ReplicaReads, ReplicaReadsServer};
use proto::ferrite_read::{
    LockFreeRangesRequest, LockFreeRangesResponse, ProgressRequest, ProgressResponse, SafeTsRequest, SafeTsResponse,
};
use proto::tikvpb::tikv_server::TikvServer;
use storage::ApiVersion;
use storage::raw::Raw;
use storage::read_pool::ReadPool;
use storage::txn::Txn;
use tonic::{Request, Response, Status, async_trait};

pub use self::feed::FeedService;
use crate::adapters::flashback::StoreFlashbackHost;
use crate::store_client::lock_resolver::LockResolver;
use crate::tasks::resolved_ts::StoreResolvedTs;
use crate::tasks::split::Splits;
use crate::tasks::tenants::Quotas;
use handlers::Handlers;
pub use import::ImportService;

/// Identifies this store. Requests for another store or cluster are rejected.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    pub cluster: ClusterId,
    pub store: StoreId,
}

/// The dependencies of [`TikvService`] in a cluster.
pub struct StoreParts {
    pub identity: Identity,
    pub api: ApiVersion,
    pub raw: Arc<Raw>,
    pub txn: Arc<Txn>,
    /// Runs coprocessor requests.
    pub read_pool: Arc<ReadPool>,
    pub splits: Arc<dyn Splits>,
    /// Absent without Raft.
    pub resolved_ts: Option<Arc<StoreResolvedTs>>,
    pub flashback: Box<StoreFlashbackHost>,
    /// The grants and the states of keyspaces.
    pub tenants: Registry,
    pub quotas: Arc<Quotas>,
    /// Verifies the outcomes of transactions under grants.
    pub resolver: Arc<LockResolver>,
}

/// Serves the clients of one store. Cheap to clone.
#[derive(Clone)]
pub struct TikvService {
    handlers: Arc<Handlers>,
}

/// The arrival time and timeout of a request.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    now: MonoTime,
    timeout: Option<Duration>,
    /// Whether the request came through `BatchCommands`.
    batched: bool,
    /// Whether the guard has already admitted and charged it.
    is_admitted: bool,
    /// The priority of its keyspace, if the guard has found one.
    priority: Option<Priority>,
}

impl Arrival {
    /// Reads the clock. Requests that arrive together share one reading.
    fn read(timeout: Option<Duration>) -> Arrival {
        Arrival {
            now: runtime::now(),
            timeout,
            batched: false,
            is_admitted: false,
            priority: None,
        }
    }

    /// Returns the arrival of a request that has waited for a quota. Its deadline stays the same.
    fn after_delay(self, time_allowed: Duration) -> Arrival {
        let read = Arrival::read(None);
        let timeout = Some(time_allowed.saturating_sub(read.now.since(self.now)));
        Arrival {
            timeout,
            batched: self.batched,
            ..read
        }
    }

    /// Returns the arrival of batched commands, which have no timeout header of their own.
    fn of_batch() -> Arrival {
        Arrival {
            batched: true,
            ..Arrival::read(None)
        }
    }
}

impl TikvService {
    /// Creates a service without a cluster, and so without splits, flashback, resolved timestamps or tenants. `kv` gives access
    /// to the regions, `txn` runs transactions on them, and `api` selects the data encoding.
    pub fn new(kv: Arc<dyn Kv>, txn: Arc<Txn>, identity: Identity, api: ApiVersion) -> TikvService {
        TikvService::with_admission(kv, txn, identity, api, Admission::default())
    }

    /// Creates the service of a store that belongs to a cluster.
    pub fn for_store(parts: StoreParts) -> TikvService {
        TikvService {
            handlers: Arc::new(Handlers::for_store(parts)),
        }
    }

    fn with_admission(kv: Arc<dyn Kv>, txn: Arc<Txn>, identity: Identity, api: ApiVersion, admission: Admission) -> TikvService {
        TikvService {
            handlers: Arc::new(Handlers::new(kv, txn, identity, api, admission)),
        }
    }

    /// Returns the internal service that other stores call.
    pub fn replica_reads(&self) -> ReplicaReadsServer {
        ReplicaReadsServer::new(self.clone())
    }

    /// Returns the gRPC server, with its message size limits set.
    pub fn into_server(self) -> TikvServer {
        TikvServer::new(self)
            .max_decoding_message_size(listen::MESSAGE_MAX)
            // Go clients batch up to 128 requests of any size. Rejecting the message would fail all of them.
            .max_joined_message_size(JOINED_MAX)
            .max_encoding_message_size(usize::MAX)
            .with_meter(net::request_memory::METER)
    }
}

/// The maximum size of an uncompressed `BatchCommands` message.
const JOINED_MAX: usize = 32 * listen::MESSAGE_MAX;

/// The RPCs between stores that support follower reads, stale reads and GC.
#[async_trait]
impl ReplicaReads for TikvService {
    async fn progress(&self, request: Request<ProgressRequest>) -> Result<Response<ProgressResponse>, Status> {
        let response = self.handlers.resolved_ts()?.progress(request.into_inner()).await;
        response.map(Response::new).map_err(unavailable)
    }

    async fn lock_free_ranges(
        &self,
        request: Request<LockFreeRangesRequest>,
    ) -> Result<Response<LockFreeRangesResponse>, Status> {
        let response = self.handlers.resolved_ts()?.lock_free_ranges(request.into_inner()).await;
        response.map(Response::new).map_err(unavailable)
    }

    async fn safe_ts(&self, request: Request<SafeTsRequest>) -> Result<Response<SafeTsResponse>, Status> {
        let arrival = Arrival::read(limits::grpc_timeout(request.metadata()));
        self.handlers.safe_ts(request.into_inner(), arrival).await.map(Response::new)
    }
}

fn unavailable(error: anyhow::Error) -> Status {
    Status::unavailable(format!("{error:#}"))
}
