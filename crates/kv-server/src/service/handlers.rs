//! RPC handlers, shared by unary calls and `BatchCommands`. They translate between protobuf messages and the storage layer.

mod commands;
mod coprocessor;
mod flashback;
pub(super) mod gets;
mod raw;
mod reads;
pub(super) mod scans;
mod store;

use std::pin::pin;
use std::sync::Arc;

use base::runtime;
use engine::kv::{self, Kv};
use futures::future::BoxFuture;
use net::limits::Admission;
use net::tenants::Rights;
use proto::kvrpcpb::Context;
use storage::ApiVersion;
use storage::call::{Call, OpKind};
use storage::error::{self, WireError};
use storage::raw::Raw;
use storage::read_pool::ReadPool;
use storage::trace::{self, Stage, Trace};
use storage::txn::{Result as TxnResult, Txn};
use tonic::Status;

use super::envelope::Envelope;
use super::exec_details::Timeline;
use super::guard::{Check, Guard, Verdict};
use super::methods::{Reply, Unary};
use super::metrics::{REJECTED, Timed, count_error};
use super::{Arrival, Identity, Splits, StoreParts};

/// The code of one RPC, implemented for its request. Its row in [`net::rpcs::tikv`] provides everything else.
pub(super) trait Handler: Unary {
    /// Names the request in the denial of a batched command whose caller lacks the role.
    const DESCRIPTION: &str = "this request";

    /// Narrows the open bounds of a tenant's scan to its grant, before the check.
    fn clamp_bounds(&mut self, _: &Rights) {}

    /// Passes all keys and ranges of the request to `check`. What its context claims does not matter.
    fn check(&self, check: &mut Check<'_>) -> Verdict;

    /// Returns `UNAVAILABLE` if the outcome of a write is unknown, and another status only for a failure that ends the call or
    /// the stream. Other failures are in the response.
    fn handle(self, handlers: &Handlers, arrival: Arrival) -> impl Future<Output = Result<Self::Response, Status>> + Send;

    /// Returns true if a client would misread a rejection by the guard in the response's own error field.
    fn needs_region_error(&self) -> bool {
        false
    }

    /// Serves a tenant's request whose effect depends on its rights, such as one for a whole region.
    fn confine<'a>(self, _: &'a Handlers, _: &Arc<Rights>, _: Arrival) -> Confined<'a, Self> {
        Err(self)
    }

    /// Removes other tenants' keys from a response that can have some outside its region error.
    fn redact(_: &mut Self::Response, _: &Rights) {}
}

/// A tenant's form of a request, or the request itself if [`Handler::handle`] can serve it.
type Confined<'a, Q> = Result<BoxFuture<'a, Result<<Q as Unary>::Response, Status>>, Q>;

/// What the handlers of one store share.
pub struct Handlers {
    pub(super) raw: Arc<Raw>,
    pub(super) txn: Arc<Txn>,
    pub(super) read_pool: Arc<ReadPool>,
    identity: Identity,
    admission: Admission,
    pub(super) api: ApiVersion,
    pub(super) guard: Guard,
    /// Absent if the server cannot split regions.
    pub(super) splits: Option<Arc<dyn Splits>>,
    /// Absent without Raft.
    pub(super) resolved_ts: Option<Arc<crate::tasks::resolved_ts::StoreResolvedTs>>,
    /// Absent without Raft.
    flashbacks: Option<flashback::Flashbacks>,
}

impl Handlers {
    pub fn new(kv: Arc<dyn Kv>, txn: Arc<Txn>, identity: Identity, api: ApiVersion, admission: Admission) -> Handlers {
        Handlers {
            raw: Arc::new(Raw::new(kv, api)),
            txn,
            read_pool: Arc::new(ReadPool::new(Default::default())),
            identity,
            admission,
            api,
            guard: Guard::default(),
            splits: None,
            resolved_ts: None,
            flashbacks: None,
        }
    }

    pub fn for_store(parts: StoreParts) -> Handlers {
        Handlers {
            raw: parts.raw,
            txn: parts.txn,
            read_pool: parts.read_pool,
            identity: parts.identity,
            admission: Admission::default(),
            api: parts.api,
            guard: Guard {
                registry: parts.tenants,
                quotas: parts.quotas,
                resolver: Some(parts.resolver),
            },
            splits: Some(parts.splits),
            resolved_ts: parts.resolved_ts,
            flashbacks: Some(flashback::Flashbacks::new(parts.flashback, parts.api)),
        }
    }

    /// Runs a request whose response `fill` builds from the result of `work`.
    fn run<A: Reply, T, E: Into<WireError>>(
        &self,
        context: Option<Box<Context>>,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> Result<T, E>,
        fill: impl FnOnce(&mut A, T),
    ) -> impl Future<Output = Result<A, Status>> {
        self.run_traced(context, arrival, work, fill, |_, _| {})
    }

    /// Runs a transactional request whose response `work` builds, and adds its execution details.
    fn run_txn<A: Reply, E: Into<WireError>>(
        &self,
        context: Option<Box<Context>>,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> Result<A, E>,
    ) -> impl Future<Output = Result<A, Status>> {
        let (arrived, started) = (arrival.now, runtime::now());
        let add_details =
            move |response: &mut A, trace: &Trace| response.set_details(Timeline::ending_now(arrived, started), trace);
        self.run_traced(context, arrival, work, |response, built| *response = built, add_details)
    }

    /// Runs `work`, which builds the response, and requires this store to be the region's leader.
    pub(super) fn run_on_leader<A: Reply>(
        &self,
        mut context: Option<Box<Context>>,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> TxnResult<A>,
    ) -> impl Future<Output = Result<A, Status>> {
        if let Some(context) = &mut context {
            (context.replica_read, context.stale_read) = (false, false);
        }
        self.run_txn(context, arrival, work)
    }

    /// Runs a request on the leader that may wait for minutes. It takes no admission, and its time is no latency.
    async fn run_wait<A: Reply>(
        &self,
        context: Option<Box<Context>>,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> TxnResult<A>,
    ) -> Result<A, Status> {
        let envelope = Envelope::of(context.as_deref());
        drop(context);
        self.check_cluster(&envelope)?;
        let outcome = async {
            self.check_store(&envelope)?;
            let mut call = envelope.into_call(arrival, self.txn.expiry_clock().time_at(arrival.now));
            (call.ctx.replica_read, call.stale) = (false, false);
            Ok(work(call).await?)
        };
        let failed = |failure: WireError| A::failed(if arrival.batched { failure } else { failure.for_unary() });
        Ok(outcome.await.inspect_err(count_error).unwrap_or_else(failed))
    }

    /// Checks that a request is addressed to this store, waits for admission, runs `work` and records the latency. `finish` gets
    /// the response, whether or not it reports an error.
    async fn run_traced<A: Reply, T, E: Into<WireError>>(
        &self,
        context: Option<Box<Context>>,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> Result<T, E>,
        fill: impl FnOnce(&mut A, T),
        finish: impl FnOnce(&mut A, &Trace),
    ) -> Result<A, Status> {
        let mut timed = Timed::new(A::METHOD, arrival.now);
        let envelope = Envelope::of(context.as_deref()).in_keyspace(arrival.priority);
        drop(context);
        self.check_cluster(&envelope)?;
        let outcome = timed
            .follow(envelope.ctx.region, pin!(self.try_run(envelope, arrival, work)))
            .await;
        let mut response = A::default();
        match outcome.inspect_err(count_error) {
            Ok(found) => fill(&mut response, found),
            Err(WireError::Undetermined) => return Err(Status::unavailable(error::UNDETERMINED)),
            Err(failure) if arrival.batched => response = A::failed(failure),
            Err(failure) => response = A::failed(failure.for_unary()),
        }
        finish(&mut response, timed.trace());
        Ok(response)
    }

    async fn try_run<T, E: Into<WireError>>(
        &self,
        envelope: Envelope,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> Result<T, E>,
    ) -> Result<T, WireError> {
        self.check_store(&envelope)?;
        let priority = envelope.ctx.priority;
        let Some(_permit) = trace::wait(Stage::Queue, pin!(self.admission.enter(priority))).await else {
            REJECTED.with_label_values(&["queue"]).inc();
            let reason = "too many requests in flight";
            return Err(not_started(kv::Error::Busy { reason }));
        };
        work(envelope.into_call(arrival, self.txn.expiry_clock().time_at(arrival.now)))
            .await
            .map_err(Into::into)
    }

    /// Rejects a request for another cluster with a gRPC status. A region error would make the client reload the region and
    /// retry.
    fn check_cluster(&self, envelope: &Envelope) -> Result<(), Status> {
        if self.is_for_cluster(envelope) {
            return Ok(());
        }
        let (wanted, actual) = (envelope.ctx.cluster, self.identity.cluster);
        REJECTED.with_label_values(&["cluster"]).inc();
        Err(Status::invalid_argument(format!(
            "request for cluster {wanted} reached cluster {actual}"
        )))
    }

    fn check_store(&self, envelope: &Envelope) -> Result<(), WireError> {
        if self.is_for_store(envelope) {
            return Ok(());
        }
        let (wanted, actual) = (envelope.store, self.identity.store.0);
        Err(not_started(kv::Error::StoreNotMatch { wanted, actual }))
    }

    fn is_for_cluster(&self, envelope: &Envelope) -> bool {
        !envelope.ctx.cluster.is_some() || envelope.ctx.cluster == self.identity.cluster
    }

    fn is_for_store(&self, envelope: &Envelope) -> bool {
        envelope.store == 0 || envelope.store == self.identity.store.0
    }
}

/// Nothing has been written yet, so this is the failure of a read, which clients may retry.
fn not_started(source: kv::Error) -> WireError {
    error::of_region(source, OpKind::Read)
}
