//! Interprets a client's requests: what its version supports, and what it subscribes to.

use std::time::Duration;

use base::{RegionId, Ts, codec};
use bytes::Bytes;
use engine::kv::Range;
use proto::cdcpb::change_data_request::KvApi;
use proto::cdcpb::{ChangeDataRequest, Follower};
use proto::kvrpcpb::ExtraOp;

use crate::Error;

const NAME_BYTES_MAX: usize = 128;
/// Above the encoded length of any key.
const BOUND_BYTES_MAX: usize = 16 << 10;
/// The bits of a transaction's source with which TiCDC marks the writes that it replicates.
const REPLICATED_SOURCES: u64 = 0xff;
/// The other bits. TiDB sets bits 8 to 15 when a DDL statement rewrites a column, and Lightning's physical import sets bit 16.
const REWRITING_SOURCES: u64 = !REPLICATED_SOURCES;

/// The protocol features of a stream. Its first request decides them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dialect {
    /// The client understands Ferrite's extensions.
    pub has_extensions: bool,
    /// Each request ID gets its own resolved timestamps.
    pub is_multiplexed: bool,
    /// Resolved timestamps are sent as an event of each subscription.
    pub resolves_per_subscription: bool,
    /// An error also ends the stream. client-java ignores error events, and registers again only when its stream fails.
    pub closes_on_error: bool,
}

impl Dialect {
    pub fn of(first: &ChangeDataRequest, is_multiplexed: bool) -> Dialect {
        let has_extensions = first.extensions.is_some();
        let version = first.header.as_ref().map_or("", |header| &header.ticdc_version);
        let numbers = version.trim_start_matches('v').split(['.', '-']).take(3);
        let version: Vec<u64> = numbers.map_while(|number| number.parse().ok()).collect();
        let is_before = |release: [u64; 3]| !has_extensions && !is_multiplexed && version[..] < release[..];
        Dialect {
            has_extensions,
            is_multiplexed,
            resolves_per_subscription: is_before([4, 0, 8]),
            closes_on_error: is_before([5, 3, 0]),
        }
    }
}

/// A request to subscribe. It shares no memory with the message.
#[derive(Clone, Debug, Default)]
pub struct Registration {
    pub region: RegionId,
    pub request_id: u64,
    pub range: Range,
    pub is_raw: bool,
    /// The subscription receives the changes in `(checkpoint, end_ts]`.
    pub checkpoint: Ts,
    pub end_ts: Ts,
    pub needs_old_values: bool,
    /// The subscription does not receive a transaction whose source has one of these bits.
    pub omitted_sources: u64,
    pub name: String,
    pub follower: Follower,
    /// Whether most breaks in history are rows, instead of the end of the subscription.
    pub accepts_breaks: bool,
    /// Whether it belongs to a watch of all keyspaces.
    pub is_for_all_keyspaces: bool,
    pub resolve_interval: Option<Duration>,
}

impl Registration {
    pub fn of(request: &ChangeDataRequest) -> Registration {
        let is_raw = request.kv_api() == KvApi::RawKv;
        // client-java sends user keys as bounds, and filters the rows itself.
        let bounds = [&request.start_key, &request.end_key];
        let is_valid =
            is_raw || request.extensions.is_some() || bounds.iter().all(|key| key.is_empty() || codec::is_encoded(key));
        let [start, end] = bounds.map(|key| Bytes::copy_from_slice(if is_valid { key } else { &[] }));
        let extensions = request.extensions.clone().unwrap_or_default();
        let interval_ms = Some(extensions.resolve_interval_ms).filter(|ms| *ms > 0);
        Registration {
            region: RegionId(request.region_id),
            request_id: request.request_id,
            range: Range { start, end },
            is_raw,
            checkpoint: Ts(request.checkpoint_ts),
            end_ts: Some(Ts(extensions.end_ts)).filter(|ts| ts.is_some()).unwrap_or(Ts::MAX),
            needs_old_values: !is_raw && request.extra_op() == ExtraOp::ReadOldValue,
            omitted_sources: omitted_sources(request),
            name: extensions.name[..extensions.name.floor_char_boundary(NAME_BYTES_MAX)].to_owned(),
            follower: extensions.follower(),
            accepts_breaks: extensions.accepts_breaks,
            is_for_all_keyspaces: extensions.all_keyspaces,
            resolve_interval: interval_ms.map(|ms| Duration::from_millis(ms.into())),
        }
    }

    /// Returns true if the subscription receives the changes at `ts`.
    pub(crate) fn covers(&self, ts: Ts) -> bool {
        self.checkpoint < ts && ts <= self.end_ts
    }

    /// Returns true if the subscription receives the transactions of this source.
    pub(crate) fn accepts_source(&self, txn_source: u64) -> bool {
        txn_source & self.omitted_sources == 0
    }
}

/// Rejects a range that a client must not send.
pub fn check_bounds(range: &Range) -> Result<(), Error> {
    if range.start.len().max(range.end.len()) > BOUND_BYTES_MAX {
        Err(Error::Invalid("a bound of the range exceeds 16 KiB"))
    } else if range.is_empty() {
        Err(Error::Invalid("the range does not end after its start"))
    } else {
        Ok(())
    }
}

/// TiCDC replicates the statement that rewrites a table, instead of its rows. Ferrite's clients keep exact copies, so they need
/// them.
fn omitted_sources(request: &ChangeDataRequest) -> u64 {
    let rewriting = if request.extensions.is_some() { 0 } else { REWRITING_SOURCES };
    let replicated = if request.filter_loop { REPLICATED_SOURCES } else { 0 };
    rewriting | replicated
}

#[cfg(test)]
mod tests {
    use proto::cdcpb::{Extensions, Header};

    use super::*;

    #[test]
    fn the_version_decides_the_dialect() {
        let of = |version: &str, extensions| {
            let header = Some(Header {
                ticdc_version: version.to_owned(),
                ..Header::default()
            });
            let request = ChangeDataRequest {
                header,
                extensions,
                ..ChangeDataRequest::default()
            };
            let dialect = Dialect::of(&request, false);
            (dialect.resolves_per_subscription, dialect.closes_on_error)
        };
        assert_eq!(of("", None), (true, true));
        assert_eq!(of("4.0.7", None), (true, true));
        assert_eq!(of("5.0.0", None), (false, true));
        assert_eq!(of("v8.5.1-release", None), (false, false));
        assert_eq!(of("", Some(Extensions::default())), (false, false));
    }

    #[test]
    fn only_tikvs_clients_lose_rewrites_and_only_the_loop_filter_omits_replicated_writes() {
        let accepted = |extensions, filter_loop| {
            let registration = Registration::of(&ChangeDataRequest {
                extensions,
                filter_loop,
                ..ChangeDataRequest::default()
            });
            [0, 1, 1 << 8, 1 << 16].map(|source| registration.accepts_source(source))
        };
        assert_eq!(accepted(None, false), [true, true, false, false]);
        assert_eq!(accepted(None, true), [true, false, false, false]);
        assert_eq!(accepted(Some(Extensions::default()), false), [true; 4]);
    }

    #[test]
    fn bounds_that_are_not_encoded_mean_the_whole_region() {
        let mut request = ChangeDataRequest {
            start_key: codec::encode_bytes(b"a").into(),
            end_key: "b".into(),
            ..ChangeDataRequest::default()
        };
        assert_eq!(Registration::of(&request).range, Range::default());
        request.set_kv_api(KvApi::RawKv);
        assert_eq!(Registration::of(&request).range.end, "b");
    }
}
