//! Handlers of the scans of one range.
//!
//! The storage layer encodes the pairs while it reads them. [`Encoded`] is the form of a request whose response keeps them that
//! way, which `BatchCommands` uses. A unary call runs the same code, and decodes the pairs into its response.

use base::Ts;
use bytes::Bytes;
use net::limits::KEY_BYTES_MAX;
use net::tenants::Rights;
use proto::batch::Pairs;
use proto::ferrite_tenant::Access;
use proto::kvrpcpb::*;
use storage::error::WireError;
use storage::txn::wire;
use tonic::Status;

use super::{Handler, Handlers};
use crate::service::Arrival;
use crate::service::guard::{Check, Verdict};
use crate::service::methods::{Method, Reply, Unary};

/// A scan that is answered with [`WithPairs`].
pub struct Encoded<Q>(pub Q);

/// A response, and the encoded pairs that belong to it.
#[derive(Default)]
pub struct WithPairs<A> {
    pub response: A,
    pub pairs: Pairs,
}

impl<Q: Unary> Unary for Encoded<Q> {
    type Response = WithPairs<Q::Response>;

    fn context(&self) -> Option<&Context> {
        self.0.context()
    }
}

impl<A> From<A> for WithPairs<A> {
    fn from(response: A) -> WithPairs<A> {
        let pairs = Pairs::default();
        WithPairs { response, pairs }
    }
}

/// The responses to scans have no execution details.
impl<A: Reply> Reply for WithPairs<A> {
    const METHOD: Method = A::METHOD;

    fn failed(error: WireError) -> Self {
        WithPairs::from(A::failed(error))
    }

    fn has_failed(&self) -> bool {
        self.response.has_failed()
    }

    fn mask_regions(&mut self, rights: &Rights) {
        self.response.mask_regions(rights);
    }
}

impl Handler for ScanRequest {
    fn clamp_bounds(&mut self, rights: &Rights) {
        clamp(rights, &mut self.start_key, &mut self.end_key, self.reverse);
    }

    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.scan(&self.start_key, &self.end_key, self.reverse)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<ScanResponse, Status> {
        let WithPairs { mut response, pairs } = Encoded(self).handle(handlers, arrival).await?;
        response.pairs.extend(pairs.decode());
        Ok(response)
    }
}

impl Handler for Encoded<ScanRequest> {
    fn clamp_bounds(&mut self, rights: &Rights) {
        self.0.clamp_bounds(rights);
    }

    fn check(&self, check: &mut Check<'_>) -> Verdict {
        self.0.check(check)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<WithPairs<ScanResponse>, Status> {
        let ScanRequest {
            context,
            start_key,
            limit,
            version,
            key_only,
            reverse,
            end_key,
            sample_step,
            ferrite_need_commit_ts,
            ferrite_changed_since,
            ferrite_page_bytes,
        } = self.0;
        let mut options = wire::read_options(context.as_deref(), version);
        if ferrite_need_commit_ts {
            options.require_commit_ts();
        }
        let scan = storage::txn::read::Scan {
            start: start_key,
            end: end_key,
            limit: limit as usize,
            page_bytes: page_bytes(ferrite_page_bytes),
            key_only,
            reverse,
            sample_step: sample_step as usize,
            changed_since: Ts(ferrite_changed_since),
        };
        let takes_ts = super::reads::takes_ts(context.as_deref());
        let work = |call| async move {
            let Some(read_ts) = handlers.txn.begin_read(&call, takes_ts, &mut options).await else {
                return Ok(Default::default());
            };
            handlers.txn.scan(&call, scan, options).await.map(|pairs| (pairs, read_ts))
        };
        let fill = |found: &mut WithPairs<ScanResponse>, read| (found.pairs, found.response.ferrite_read_ts) = read;
        handlers.run(context, arrival, work, fill).await
    }
}

impl Handler for RawScanRequest {
    fn clamp_bounds(&mut self, rights: &Rights) {
        clamp(rights, &mut self.start_key, &mut self.end_key, self.reverse);
    }

    fn check(&self, check: &mut Check<'_>) -> Verdict {
        check.scan(&self.start_key, &self.end_key, self.reverse)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<RawScanResponse, Status> {
        let WithPairs { mut response, pairs } = Encoded(self).handle(handlers, arrival).await?;
        response.kvs.extend(pairs.decode());
        Ok(response)
    }

    fn needs_region_error(&self) -> bool {
        true
    }
}

impl Handler for Encoded<RawScanRequest> {
    fn clamp_bounds(&mut self, rights: &Rights) {
        self.0.clamp_bounds(rights);
    }

    fn check(&self, check: &mut Check<'_>) -> Verdict {
        self.0.check(check)
    }

    async fn handle(self, handlers: &Handlers, arrival: Arrival) -> Result<WithPairs<RawScanResponse>, Status> {
        let RawScanRequest {
            context,
            start_key,
            limit,
            key_only,
            cf,
            reverse,
            end_key,
            ferrite_need_ttl,
            ferrite_page_bytes,
        } = self.0;
        let range = KeyRange { start_key, end_key };
        let scan = storage::raw::Scan {
            limit: limit as usize,
            page_bytes: page_bytes(ferrite_page_bytes),
            key_only,
            reverse,
            with_ttl: ferrite_need_ttl,
        };
        let work = |call| async move { handlers.raw.scan(&call, &cf, range, scan).await };
        handlers.run_raw_range(context, arrival, work, fill).await
    }

    fn needs_region_error(&self) -> bool {
        self.0.needs_region_error()
    }
}

fn page_bytes(wire: u32) -> usize {
    if wire == 0 { usize::MAX } else { wire as usize }
}

/// A reverse scan starts at its upper bound. If that is open, Ferrite's client sends a bound above every valid key.
pub(super) fn clamp(rights: &Rights, start: &mut Bytes, end: &mut Bytes, is_reverse: bool) {
    let (lower, upper) = if is_reverse { (end, start) } else { (start, end) };
    let is_above_all = upper.len() > KEY_BYTES_MAX && upper.iter().all(|byte| *byte == u8::MAX);
    let mut clamped = if is_above_all { Bytes::new() } else { upper.clone() };
    rights.keys(Access::Read).clamp_scan(lower, &mut clamped);
    if !clamped.is_empty() {
        *upper = clamped;
    }
}

fn fill<A>(response: &mut WithPairs<A>, pairs: Pairs) {
    response.pairs = pairs;
}
