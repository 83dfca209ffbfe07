//! [`GetGroup`]: serves consecutive gets of a `BatchCommands` message from one snapshot, without a future for each.
//!
//! A group answers only the gets that succeed without a wait. Every other get runs alone through its [`Handler`], so that waits,
//! retries and errors have one implementation.
//!
//! [`Handler`]: super::Handler

use std::sync::Arc;

use base::{MonoTime, RegionId, Ts, runtime};
use proto::batch::Command;
use proto::kvrpcpb::RawGetResponse;
use proto::tikvpb::batch_commands_request::request::Cmd as Request;
use proto::tikvpb::batch_commands_response::response::Cmd as Response;
use storage::ApiVersion;
use storage::trace::Trace;
use txn::mvcc::{ReadOptions, ReadStats};

use super::{Handlers, raw, reads};
use crate::service::Arrival;
use crate::service::envelope::Envelope;
use crate::service::exec_details::Timeline;
use crate::service::methods::{Method, Reply as _};
use crate::service::metrics;
use crate::service::tidb_flashback::SchemaRead;

/// The shared snapshot of some gets. Dropping it records their latency.
pub struct GetGroup<'a> {
    api: ApiVersion,
    gets: SharedGets<'a>,
    /// The timestamp of the first get, if the store has taken one for each.
    first_ts: Option<Ts>,
    region: RegionId,
    arrived: MonoTime,
    /// When the previous get ended, if the group answered it and read the clock.
    clock: Option<MonoTime>,
    answered: usize,
    /// What the answered gets have read, and their first key.
    trace: Trace,
}

enum SharedGets<'a> {
    Raw(storage::raw::SharedGets),
    Txn(storage::txn::SharedGets<'a>),
}

/// Returns true if `next` is a get of the same kind as `first`, for the same region and with the same options.
pub fn may_share_snapshot(first: &Command, next: &Command) -> bool {
    let (Some(context), Some(other)) = (&first.shared_context, &next.shared_context) else {
        return false;
    };
    let is_raw = |get: &Command| matches!(get.request, Some(Request::RawGet(_)));
    let envelope = |get: &Command| Envelope::of(get.shared_context.as_deref());
    is_raw(first) == is_raw(next) && (Arc::ptr_eq(context, other) || envelope(first) == envelope(next))
}

impl Handlers {
    /// Takes one snapshot for `gets`, which must satisfy [`may_share_snapshot`]. Returns `None` if all of them must run alone.
    pub fn share_snapshot<'c>(&self, gets: impl ExactSizeIterator<Item = &'c Command>, arrival: Arrival) -> Option<GetGroup<'_>> {
        let mut gets = gets.peekable();
        let first = *gets.peek()?;
        let envelope = Envelope::of(first.shared_context.as_deref());
        let is_target = self.is_for_cluster(&envelope) && self.is_for_store(&envelope);
        if !is_target || !self.admission.has_capacity(envelope.ctx.priority) {
            return None;
        }
        let mut first_ts = None;
        if envelope.takes_ts {
            first_ts = Some(self.txn.try_take_timestamps(gets.len() as u32)?);
        }
        let gets = gets.enumerate().map(|(index, get)| txn_get(get, nth(first_ts, index)));
        let call = envelope.into_call(arrival, self.txn.expiry_clock().time_at(arrival.now));
        let (gets, key) = match &first.request {
            Some(Request::RawGet(get)) => (SharedGets::Raw(self.raw.share_snapshot(&call)?), &get.key),
            Some(Request::Get(get)) => (SharedGets::Txn(self.txn.share_snapshot(&call, gets)?), &get.key),
            _ => return None,
        };
        Some(GetGroup {
            api: self.api,
            gets,
            first_ts,
            region: call.ctx.region,
            arrived: arrival.now,
            clock: None,
            answered: 0,
            trace: Trace::without_waits(key, ReadStats::default()),
        })
    }
}

impl GetGroup<'_> {
    /// Returns the response to `get`, which is at `index` in the group, or `None` if it must run alone.
    pub fn answer(&mut self, index: usize, get: &Request) -> Option<Response> {
        let previous_end = self.clock.take();
        let response = match (&mut self.gets, get) {
            (SharedGets::Raw(gets), Request::RawGet(get)) => {
                let mut response = RawGetResponse::default();
                raw::fill_get(&mut response, gets.get(&get.cf, get.key.clone())?);
                Response::RawGet(response)
            }
            (SharedGets::Txn(gets), Request::Get(get)) => {
                if SchemaRead::of(self.api, &get.key, Ts(get.version)).is_some() {
                    return None;
                }
                let started = previous_end.unwrap_or_else(runtime::now);
                let (found, read) = gets.get(index)?;
                let timeline = Timeline::ending_now(self.arrived, started);
                let mut response =
                    storage::txn::wire::get_response(found, get.need_commit_ts, nth(self.first_ts, index).map_or(0, |ts| ts.0));
                response.set_details(timeline, &Trace::without_waits(b"", read));
                self.clock = Some(timeline.ended);
                self.trace.work.read += read;
                Response::Get(response)
            }
            _ => return None,
        };
        self.answered += 1;
        Some(response)
    }
}

impl Drop for GetGroup<'_> {
    fn drop(&mut self) {
        let method = match self.gets {
            SharedGets::Raw(_) => Method::raw_get,
            SharedGets::Txn(_) => Method::kv_get,
        };
        if self.answered > 0 {
            let took = self.clock.unwrap_or_else(runtime::now).since(self.arrived);
            metrics::record(method, self.region, self.answered, took, &self.trace);
        }
    }
}

fn nth(first: Option<Ts>, index: usize) -> Option<Ts> {
    first.map(|first| Ts(first.0 + index as u64))
}

fn txn_get(command: &Command, taken: Option<Ts>) -> (&[u8], ReadOptions) {
    let Some(Request::Get(get)) = &command.request else {
        unreachable!("a group has gets of one kind")
    };
    let mut options = reads::get_options(get, command.shared_context.as_deref());
    options.ts = taken.unwrap_or(options.ts);
    (&get.key[..], options)
}
