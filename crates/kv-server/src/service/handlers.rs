//! RPC handlers, shared by unary calls and `BatchCommands`. They translate between protobuf messages and the storage layer.

use std::pin::pin;
use std::sync::Arc;

use base::MonoTime;
use bytes::Bytes;
use engine::kv::{self, Kv};
use net::limits::{self, Admission};
use proto::kvrpcpb::*;
use proto::metapb::Region;
use storage::ApiVersion;
use storage::call::{Call, OpKind};
use storage::error::{self, WireError};
use storage::raw::{self, Fetch, Get, Raw, Scan, Swap};
use storage::read_pool::ReadPool;
use storage::trace::{self, Stage, Trace};
use storage::txn::Txn;
use tonic::Status;

use super::envelope::Envelope;
use super::error_response::ErrorResponse;
use super::exec_details::{self, Timeline, TxnResponse};
use super::guard::Guard;
use super::metrics::{REJECTED, Timed, count_error};
use super::{Arrival, Identity, Rpc, Splits};

/// Runs requests. A method returns `Err` only for a failure that ends the call or the stream. Other failures are in the response.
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
    pub(super) flashback: Option<Box<dyn storage::txn::flashback::FlashbackHost>>,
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
            flashback: None,
        }
    }

    pub async fn raw_get(&self, request: RawGetRequest, arrival: Arrival) -> Result<RawGetResponse, Status> {
        let RawGetRequest { context, key, cf } = request;
        let work = |call| async move { self.raw.get(&call, &cf, key).await };
        self.run(Rpc::RawGet, context, arrival, work, fill_get).await
    }

    /// Runs a batch of gets that share an envelope. Returns one response per get, in order.
    pub async fn raw_gets(
        &self,
        envelope: Envelope,
        gets: Vec<Get>,
        arrival: Arrival,
    ) -> Result<Vec<Fetch<RawGetResponse>>, Status> {
        let count = gets.len();
        let mut timed = Timed::several(Rpc::RawGet, arrival.now, count);
        self.check_cluster(&envelope)?;
        let to_response = |outcome: Result<_, WireError>| {
            let mut response = RawGetResponse::default();
            match outcome.inspect_err(count_error) {
                Ok(found) => fill_get(&mut response, found),
                Err(failure) => response.set_error(failure),
            }
            response
        };
        let work = |call| async move {
            let outcomes = self.raw.get_each(&call, gets).await;
            Ok::<_, WireError>(
                outcomes
                    .map(|fetch| fetch.map(move |outcome| to_response(outcome.map_err(Into::into))))
                    .collect(),
            )
        };
        let responses = timed
            .follow(envelope.ctx.region, pin!(self.try_run(envelope, arrival, count, work)))
            .await;
        Ok(responses.unwrap_or_else(|failure| (0..count).map(|_| Fetch::Ready(to_response(Err(failure.clone())))).collect()))
    }

    pub async fn raw_batch_get(&self, request: RawBatchGetRequest, arrival: Arrival) -> Result<RawBatchGetResponse, Status> {
        let RawBatchGetRequest { context, keys, cf } = request;
        let work = |call| async move { self.raw.batch_get(&call, &cf, keys).await };
        self.run(
            Rpc::RawBatchGet,
            context,
            arrival,
            work,
            |response: &mut RawBatchGetResponse, pairs| response.pairs = pairs,
        )
        .await
    }

    pub async fn raw_put(&self, request: RawPutRequest, arrival: Arrival) -> Result<RawPutResponse, Status> {
        // Every write is serialized with compare-and-swap operations, so `for_cas` has no effect.
        let RawPutRequest {
            context,
            key,
            value,
            cf,
            ttl,
            for_cas: _,
        } = request;
        let work = |call| async move { self.raw.put(&call, &cf, key, value, ttl).await };
        self.run(Rpc::RawPut, context, arrival, work, done).await
    }

    pub async fn raw_batch_put(&self, request: RawBatchPutRequest, arrival: Arrival) -> Result<RawBatchPutResponse, Status> {
        #[allow(deprecated)] // Old clients still send one TTL for all pairs.
        let RawBatchPutRequest {
            context,
            pairs,
            cf,
            ttl,
            for_cas: _,
            mut ttls,
        } = request;
        if ttls.is_empty() && ttl != 0 {
            ttls.push(ttl);
        }
        let work = |call| async move { self.raw.batch_put(&call, &cf, pairs, &ttls).await };
        self.run(Rpc::RawBatchPut, context, arrival, work, done).await
    }

    pub async fn raw_delete(&self, request: RawDeleteRequest, arrival: Arrival) -> Result<RawDeleteResponse, Status> {
        let RawDeleteRequest {
            context,
            key,
            cf,
            for_cas: _,
        } = request;
        let work = |call| async move { self.raw.delete(&call, &cf, key).await };
        self.run(Rpc::RawDelete, context, arrival, work, done).await
    }

    pub async fn raw_batch_delete(
        &self,
        request: RawBatchDeleteRequest,
        arrival: Arrival,
    ) -> Result<RawBatchDeleteResponse, Status> {
        let RawBatchDeleteRequest {
            context,
            keys,
            cf,
            for_cas: _,
        } = request;
        let work = |call| async move { self.raw.batch_delete(&call, &cf, keys).await };
        self.run(Rpc::RawBatchDelete, context, arrival, work, done).await
    }

    pub async fn raw_scan(&self, request: RawScanRequest, arrival: Arrival) -> Result<RawScanResponse, Status> {
        let RawScanRequest {
            context,
            start_key,
            limit,
            key_only,
            cf,
            reverse,
            end_key,
        } = request;
        let range = KeyRange { start_key, end_key };
        let scan = Scan {
            limit: limit as usize,
            key_only,
            reverse,
        };
        let work = |call| async move { self.raw.scan(&call, &cf, range, scan).await };
        self.run_raw_range(
            Rpc::RawScan,
            context,
            arrival,
            work,
            |response: &mut RawScanResponse, pairs| response.kvs = pairs,
        )
        .await
    }

    pub async fn raw_batch_scan(&self, request: RawBatchScanRequest, arrival: Arrival) -> Result<RawBatchScanResponse, Status> {
        let RawBatchScanRequest {
            context,
            ranges,
            each_limit,
            key_only,
            cf,
            reverse,
        } = request;
        let scan = Scan {
            limit: each_limit as usize,
            key_only,
            reverse,
        };
        let work = |call| async move { self.raw.batch_scan(&call, &cf, ranges, scan).await };
        self.run_raw_range(
            Rpc::RawBatchScan,
            context,
            arrival,
            work,
            |response: &mut RawBatchScanResponse, pairs| response.kvs = pairs,
        )
        .await
    }

    pub async fn raw_delete_range(
        &self,
        request: RawDeleteRangeRequest,
        arrival: Arrival,
    ) -> Result<RawDeleteRangeResponse, Status> {
        let RawDeleteRangeRequest {
            context,
            start_key,
            end_key,
            cf,
        } = request;
        let work = |call| async move { self.raw.delete_range(&call, &cf, start_key, end_key).await };
        self.run_raw_range(Rpc::RawDeleteRange, context, arrival, work, done).await
    }

    pub async fn raw_get_key_ttl(&self, request: RawGetKeyTtlRequest, arrival: Arrival) -> Result<RawGetKeyTtlResponse, Status> {
        let RawGetKeyTtlRequest { context, key, cf } = request;
        let work = |call| async move { self.raw.ttl(&call, &cf, key).await };
        self.run(
            Rpc::RawGetKeyTtl,
            context,
            arrival,
            work,
            |response: &mut RawGetKeyTtlResponse, ttl| match ttl {
                Some(ttl) => response.ttl = ttl,
                None => response.not_found = true,
            },
        )
        .await
    }

    pub async fn raw_compare_and_swap(&self, request: RawCasRequest, arrival: Arrival) -> Result<RawCasResponse, Status> {
        let RawCasRequest {
            context,
            key,
            value,
            previous_not_exist,
            previous_value,
            cf,
            ttl,
            delete,
        } = request;
        let expected = (!previous_not_exist).then_some(previous_value);
        let swap = Swap {
            key,
            expected,
            value: (!delete).then_some(value),
            ttl,
        };
        let work = |mut call: Call| async move {
            // A follower may not have the latest value.
            call.ctx.replica_read = false;
            self.raw.compare_and_swap(&call, &cf, swap).await
        };
        self.run(
            Rpc::RawCompareAndSwap,
            context,
            arrival,
            work,
            |response: &mut RawCasResponse, swapped| {
                response.succeed = swapped.swapped;
                response.previous_not_exist = swapped.previous.is_none();
                response.previous_value = swapped.previous.unwrap_or_default();
            },
        )
        .await
    }

    pub async fn raw_checksum(&self, request: RawChecksumRequest, arrival: Arrival) -> Result<RawChecksumResponse, Status> {
        let RawChecksumRequest {
            context,
            algorithm,
            ranges,
        } = request;
        let work = |call| async move { self.raw.checksum(&call, algorithm, ranges).await };
        self.run_raw_range(
            Rpc::RawChecksum,
            context,
            arrival,
            work,
            |response: &mut RawChecksumResponse, sum| {
                (response.checksum, response.total_kvs, response.total_bytes) = (sum.crc64_xor, sum.pairs, sum.bytes);
            },
        )
        .await
    }

    pub async fn split_region(&self, request: SplitRegionRequest, arrival: Arrival) -> Result<SplitRegionResponse, Status> {
        let SplitRegionRequest {
            context,
            split_key,
            mut split_keys,
            is_raw_kv,
        } = request;
        let Some(splits) = &self.splits else {
            return Err(Status::unimplemented("this server does not support region splits"));
        };
        if !split_key.is_empty() {
            split_keys.push(split_key);
        }
        let region_key = |key: Bytes| {
            if is_raw_kv {
                raw::api::region_key(self.api, key)
                    .map_err(|error| Status::invalid_argument(base::log::chain(&error).to_string()))
            } else {
                match limits::check_key(&key) {
                    Ok(()) => Ok(base::codec::encode_bytes(&key).into()),
                    Err(error) => Err(Status::invalid_argument(error.to_string())),
                }
            }
        };
        let keys = split_keys.into_iter().map(region_key).collect::<Result<Vec<_>, Status>>()?;
        let work = |call: Call| async move {
            let result = splits.split(call.ctx, keys, call.deadline).await;
            result.map_err(|source| error::of_region(source, OpKind::Read))
        };
        self.run(
            Rpc::SplitRegion,
            context,
            arrival,
            work,
            |response: &mut SplitRegionResponse, mut regions: Vec<Region>| {
                if !is_raw_kv {
                    regions.iter_mut().for_each(round_boundaries);
                }
                if let [left, right] = &regions[..] {
                    (response.left, response.right) = (Some(left.clone()), Some(right.clone()));
                }
                response.regions = regions;
            },
        )
        .await
    }

    /// Ferrite computes no slow score. A store that responds reports the lowest, so that clients do not avoid it.
    pub async fn get_health_feedback(
        &self,
        _request: GetHealthFeedbackRequest,
        arrival: Arrival,
    ) -> Result<GetHealthFeedbackResponse, Status> {
        let _timed = Timed::new(Rpc::GetHealthFeedback, arrival.now);
        let health_feedback = Some(HealthFeedback {
            store_id: self.identity.store.0,
            // Must keep growing across restarts.
            feedback_seq_no: arrival.wall.0,
            slow_score: 1,
        });
        Ok(GetHealthFeedbackResponse {
            health_feedback,
            region_error: None,
        })
    }

    /// Runs a request whose response `fill` builds from the result of `work`.
    fn run<A: ErrorResponse, T, E: Into<WireError>>(
        &self,
        rpc: Rpc,
        context: Option<Box<Context>>,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> Result<T, E>,
        fill: impl FnOnce(&mut A, T),
    ) -> impl Future<Output = Result<A, Status>> {
        self.run_traced(rpc, context, arrival, work, fill, |_, _| {})
    }

    /// Runs a transactional request whose response `work` builds, and adds its execution details.
    pub(super) fn run_txn<A: TxnResponse, E: Into<WireError>>(
        &self,
        rpc: Rpc,
        context: Option<Box<Context>>,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> Result<A, E>,
    ) -> impl Future<Output = Result<A, Status>> {
        let (arrived, started) = (arrival.now, MonoTime::now());
        let add_details = move |response: &mut A, trace: &Trace| {
            if let Some(details) = response.details() {
                let ended = MonoTime::now();
                *details = Some(exec_details::of(rpc, Timeline { arrived, started, ended }, trace));
            }
        };
        self.run_traced(rpc, context, arrival, work, |response, built| *response = built, add_details)
    }

    /// Checks that a request is addressed to this store, waits for admission, runs `work` and records the latency. `finish` gets
    /// the response, whether or not it reports an error.
    async fn run_traced<A: ErrorResponse, T, E: Into<WireError>>(
        &self,
        rpc: Rpc,
        context: Option<Box<Context>>,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> Result<T, E>,
        fill: impl FnOnce(&mut A, T),
        finish: impl FnOnce(&mut A, &Trace),
    ) -> Result<A, Status> {
        let mut timed = Timed::new(rpc, arrival.now);
        let envelope = Envelope::of(context.as_deref());
        drop(context);
        self.check_cluster(&envelope)?;
        let outcome = timed
            .follow(envelope.ctx.region, pin!(self.try_run(envelope, arrival, 1, work)))
            .await;
        let mut response = A::default();
        match outcome.inspect_err(count_error) {
            Ok(found) => fill(&mut response, found),
            Err(failure) if arrival.batched => response.set_error(failure),
            Err(failure) => response.set_error(failure.for_unary()),
        }
        finish(&mut response, timed.trace());
        Ok(response)
    }

    /// Like [`Handlers::run`], for raw operations whose client relies on the region's boundaries.
    async fn run_raw_range<A: ErrorResponse, T>(
        &self,
        rpc: Rpc,
        context: Option<Box<Context>>,
        arrival: Arrival,
        work: impl AsyncFnOnce(Call) -> raw::Result<T>,
        fill: impl FnOnce(&mut A, T),
    ) -> Result<A, Status> {
        let peer = context.as_ref().and_then(|context| context.peer);
        let has_txn_view = peer.is_some_and(|peer| peer.role == proto::TXN_VIEW_ROLE);
        let work = |call: Call| async move {
            if has_txn_view {
                self.raw.reject_txn_view(&call).await?;
            }
            work(call).await
        };
        self.run(rpc, context, arrival, work, fill).await
    }

    async fn try_run<T, E: Into<WireError>>(
        &self,
        envelope: Envelope,
        arrival: Arrival,
        permits: usize,
        work: impl AsyncFnOnce(Call) -> Result<T, E>,
    ) -> Result<T, WireError> {
        // Nothing has been written yet, so report these as read failures, which clients may retry.
        let reject = |source| Err(error::of_region(source, OpKind::Read));
        let (wanted, actual) = (envelope.store, self.identity.store.0);
        if wanted != 0 && wanted != actual {
            return reject(kv::Error::StoreNotMatch { wanted, actual });
        }
        let priority = envelope.ctx.priority;
        let Some(_permit) = trace::wait(Stage::Queue, pin!(self.admission.enter(priority, permits))).await else {
            REJECTED.with_label_values(&["queue"]).inc();
            return reject(kv::Error::Busy {
                reason: "too many requests in flight",
            });
        };
        work(envelope.into_call(arrival)).await.map_err(Into::into)
    }

    /// Rejects a request for another cluster with a gRPC status. A region error would make the client reload the region and
    /// retry.
    fn check_cluster(&self, envelope: &Envelope) -> Result<(), Status> {
        let (wanted, actual) = (envelope.ctx.cluster, self.identity.cluster);
        if !wanted.is_some() || wanted == actual {
            return Ok(());
        }
        REJECTED.with_label_values(&["cluster"]).inc();
        Err(Status::invalid_argument(format!(
            "request for cluster {wanted} reached cluster {actual}"
        )))
    }
}

/// Makes the boundaries decodable for a transactional client, as PD does.
fn round_boundaries(region: &mut Region) {
    for boundary in [&mut region.start_key, &mut region.end_key] {
        if let Some(rounded) = base::codec::round_up_boundary(boundary) {
            *boundary = rounded.into();
        }
    }
}

fn fill_get(response: &mut RawGetResponse, value: Option<Bytes>) {
    match value {
        Some(value) => response.value = value,
        None => response.not_found = true,
    }
}

/// The `fill` function for responses without a payload.
fn done<A>(_: &mut A, (): ()) {}
