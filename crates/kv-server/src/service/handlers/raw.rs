//! Handlers of the raw RPCs.

use bytes::Bytes;
use proto::batch::Pairs;
use proto::kvrpcpb::*;
use storage::call::Call;
use storage::raw::{self, Scan, Swap};
use tonic::Status;

use super::{Handler, Handlers};
use crate::service::Arrival;
use crate::service::guard::Use::{Change, Put, Read};
use crate::service::guard::{Check, Verdict};
use crate::service::methods::Reply;

impl Handler for RawGetRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Read, &self.key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawGetResponse, Status> {
        let RawGetRequest { context, key, cf } = self;
        let work = |call| async move { handlers.raw.get(&call, &cf, key).await };
        handlers.run(context, arrival, work, fill_get).await
    }
}

impl Handler for RawBatchGetRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keys(Read, &self.keys)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawBatchGetResponse, Status> {
        let RawBatchGetRequest { context, keys, cf } = self;
        let work = |call| async move { handlers.raw.batch_get(&call, &cf, keys).await };
        handlers
            .run(context, arrival, work, |response: &mut RawBatchGetResponse, pairs| {
                response.pairs = pairs
            })
            .await
    }

    fn needs_region_error(&self) -> bool {
        true
    }
}

impl Handler for RawPutRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Put, &self.key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawPutResponse, Status> {
        // Every write is serialized with compare-and-swap operations, so `for_cas` has no effect.
        let RawPutRequest {
            context,
            key,
            value,
            cf,
            ttl,
            for_cas: _,
        } = self;
        let work = |call| async move { handlers.raw.put(&call, &cf, key, value, ttl).await };
        handlers.run(context, arrival, work, done).await
    }
}

impl Handler for RawBatchPutRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keys(Put, self.pairs.iter().map(|pair| &pair.key))
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawBatchPutResponse, Status> {
        #[allow(deprecated)] // Older TiKV clients still send one TTL for all pairs.
        let RawBatchPutRequest {
            context,
            pairs,
            cf,
            ttl,
            for_cas: _,
            mut ttls,
        } = self;
        if ttls.is_empty() && ttl != 0 {
            ttls.push(ttl);
        }
        let work = |call| async move { handlers.raw.batch_put(&call, &cf, pairs, &ttls).await };
        handlers.run(context, arrival, work, done).await
    }
}

impl Handler for RawDeleteRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Change, &self.key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawDeleteResponse, Status> {
        let RawDeleteRequest {
            context,
            key,
            cf,
            for_cas: _,
        } = self;
        let work = |call| async move { handlers.raw.delete(&call, &cf, key).await };
        handlers.run(context, arrival, work, done).await
    }
}

impl Handler for RawBatchDeleteRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.keys(Change, &self.keys)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawBatchDeleteResponse, Status> {
        let RawBatchDeleteRequest {
            context,
            keys,
            cf,
            for_cas: _,
        } = self;
        let work = |call| async move { handlers.raw.batch_delete(&call, &cf, keys).await };
        handlers.run(context, arrival, work, done).await
    }
}

impl Handler for RawBatchScanRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        // A range without an end ends where the next one starts.
        self.ranges.iter().enumerate().try_for_each(|(at, range)| {
            let next = self.ranges.get(at + 1).filter(|_| range.end_key.is_empty());
            let end = next.map_or(&range.end_key, |next| &next.start_key);
            check.scan(&range.start_key, end, self.reverse)
        })
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawBatchScanResponse, Status> {
        let RawBatchScanRequest {
            context,
            ranges,
            each_limit,
            key_only,
            cf,
            reverse,
        } = self;
        let scan = Scan {
            limit: each_limit as usize,
            key_only,
            reverse,
            page_bytes: usize::MAX,
            with_ttl: false,
        };
        let work = |call| async move { handlers.raw.batch_scan(&call, &cf, ranges, scan).await };
        handlers
            .run_raw_range(context, arrival, work, |response: &mut RawBatchScanResponse, pairs: Pairs| {
                response.kvs = pairs.decode()
            })
            .await
    }

    fn needs_region_error(&self) -> bool {
        true
    }
}

impl Handler for RawDeleteRangeRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.range(Change, &self.start_key, &self.end_key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawDeleteRangeResponse, Status> {
        let RawDeleteRangeRequest {
            context,
            start_key,
            end_key,
            cf,
        } = self;
        let work = |call| async move { handlers.raw.delete_range(&call, &cf, start_key, end_key).await };
        handlers.run_raw_range(context, arrival, work, done).await
    }
}

impl Handler for RawGetKeyTtlRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(Read, &self.key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawGetKeyTtlResponse, Status> {
        let RawGetKeyTtlRequest { context, key, cf } = self;
        let work = |call| async move { handlers.raw.ttl(&call, &cf, key).await };
        handlers
            .run(context, arrival, work, |response: &mut RawGetKeyTtlResponse, ttl| match ttl {
                Some(ttl) => response.ttl = ttl,
                None => response.not_found = true,
            })
            .await
    }
}

impl Handler for RawCasRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.key(if self.delete { Change } else { Put }, &self.key)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawCasResponse, Status> {
        let RawCasRequest {
            context,
            key,
            value,
            previous_not_exist,
            previous_value,
            cf,
            ttl,
            delete,
        } = self;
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
            handlers.raw.compare_and_swap(&call, &cf, swap).await
        };
        handlers
            .run(context, arrival, work, |response: &mut RawCasResponse, swapped| {
                response.succeed = swapped.swapped;
                response.previous_not_exist = swapped.previous.is_none();
                response.previous_value = swapped.previous.unwrap_or_default();
            })
            .await
    }
}

impl Handler for RawChecksumRequest {
    fn check(&self, check: &mut Check<'_>) -> Verdict {
        self.ranges
            .iter()
            .try_for_each(|range| check.range(Read, &range.start_key, &range.end_key))
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawChecksumResponse, Status> {
        let RawChecksumRequest {
            context,
            algorithm,
            ranges,
        } = self;
        let work = |call| async move { handlers.raw.checksum(&call, algorithm, ranges).await };
        handlers
            .run_raw_range(context, arrival, work, |response: &mut RawChecksumResponse, sum| {
                (response.checksum, response.total_kvs, response.total_bytes) = (sum.crc64_xor, sum.pairs, sum.bytes);
            })
            .await
    }

    fn needs_region_error(&self) -> bool {
        true
    }
}

impl Handlers {
    /// Like [`Handlers::run`], for raw operations whose client relies on the region's boundaries.
    pub(super) async fn run_raw_range<A: Reply, T>(
        &self,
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
        self.run(context, arrival, work, fill).await
    }
}

pub(super) fn fill_get(response: &mut RawGetResponse, value: Option<Bytes>) {
    match value {
        Some(value) => response.value = value,
        None => response.not_found = true,
    }
}

/// The `fill` function for responses without a payload.
fn done<A>(_: &mut A, (): ()) {}
