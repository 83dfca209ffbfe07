//! [`Feeds`]: opens the change feeds of a log, and converts their changes to the stored form.

use std::cell::RefCell;
use std::time::Duration;

use backup::log::changes::Change;
use backup::remote::Route;
use backup::{Error, Result, span};
use base::expiry::Expiry;
use base::{Ts, runtime};
use bytes::Bytes;
use client::{Api, ChangeKind, ClientOptions, KeyRange, Keyspace, RawClient, TxnClient, Watch, WatchOptions};
use futures::StreamExt;
use proto::cdcpb::Follower;
use proto::ferrite_backup::{Family, Span};
use proto::ferrite_feed::feeds_client::FeedsClient;
use proto::ferrite_feed::{GetRawFeedRequest, RawFeedResponse, SetRawFeedRequest};
use proto::ferrite_raft::JournaledRange;
use storage::ApiVersion;
use storage::raw::api;
use storage::txn::keys::encode_boundary;

use super::spans::SpanSet;
use crate::Cluster;
use crate::follower::PROGRESS_INTERVAL;

/// The name of a log's feeds.
const FEED_NAME: &str = "backup follow";
/// A divided log reads its feeds in rounds, and the changes of the next round wait in this buffer.
const ROUND_BUFFER_BYTES: usize = 256 << 20;
/// For reading the changes of the last seconds.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Clients that see keys with their keyspace prefix.
pub struct Feeds {
    pub(super) api: ApiVersion,
    txn: TxnClient,
    raw: RawClient,
}

impl Feeds {
    /// The API version in `options` is ignored.
    pub async fn connect(cluster: &Cluster, endpoints: &[&str], options: ClientOptions) -> Result<Feeds> {
        let with = |api| ClientOptions { api, ..options.clone() };
        let raw_api = match cluster.api {
            ApiVersion::V1 | ApiVersion::V1Ttl => Api::V1,
            ApiVersion::V2 => Api::V2(Keyspace::Id(0)),
        };
        let txn = TxnClient::connect(endpoints, with(Api::V1)).await?;
        let raw = RawClient::connect(endpoints, with(raw_api)).await?;
        txn.watch_as(Follower::Backup);
        raw.watch_as(Follower::Backup);
        Ok(Feeds {
            api: cluster.api,
            txn,
            raw,
        })
    }

    pub(super) async fn watch(&self, span: &Span, after: Option<Ts>) -> Result<Watch> {
        self.open(span, after, WatchOptions::default().buffer_bytes_max).await
    }

    pub(super) async fn watch_in_rounds(&self, span: &Span, after: Ts) -> Result<Watch> {
        self.open(span, Some(after), ROUND_BUFFER_BYTES).await
    }

    /// Returns false unless the keys of `span` have certainly stayed as they were from `after` to `until`.
    pub(super) async fn is_unchanged(&self, span: &Span, after: Ts, until: Ts) -> bool {
        let read = async {
            let mut watch = self.watch(span, Some(after)).await.ok()?;
            loop {
                let batch = watch.next().await?.ok()?;
                let has_change = batch.changes.iter().any(|change| change.commit_ts <= until) || !watch.breaks().is_empty();
                if has_change || batch.checkpoint >= until {
                    return Some(!has_change);
                }
            }
        };
        matches!(runtime::timeout(CATCH_UP_TIMEOUT, read).await, Ok(Some(true)))
    }

    async fn open(&self, span: &Span, after: Option<Ts>, buffer_bytes_max: usize) -> Result<Watch> {
        let ([start, end], is_txn) = (span::user_bounds(self.api, span), span.family() == Family::Txn);
        let options = WatchOptions {
            buffer_bytes_max,
            ..watch_options(after, !is_txn && self.api == ApiVersion::V2)
        };
        let range = KeyRange { start, end };
        Ok(if is_txn {
            self.txn.watch(range, options).await?
        } else {
            self.raw.watch(range, options).await?
        })
    }
}

fn watch_options(after: Option<Ts>, all_keyspaces: bool) -> WatchOptions {
    WatchOptions {
        after: after.map(Into::into),
        progress_interval: PROGRESS_INTERVAL,
        split_transactions: true,
        // The log records a gap before each range deletion.
        skip_erased: true,
        all_keyspaces,
        name: FEED_NAME.to_owned(),
        ..WatchOptions::default()
    }
}

/// Makes the stores record the changes of a raw span.
pub(crate) async fn enable_raw(cluster: &Cluster, span: &Span) -> Result<()> {
    enable_raw_keys(cluster, raw_keys(cluster.api, span), cluster.concurrency()).await
}

/// Like [`enable_raw`], for a span that is within [`raw_keys`].
pub(crate) async fn enable_raw_keys(cluster: &crate::Connections, span: Span, concurrency: usize) -> Result<()> {
    let spans = [span];
    let enabled = cluster.visit_regions(&spans, concurrency, async |route| {
        let request = SetRawFeedRequest {
            context: Some(Box::new(cluster.context(route))),
            start: route.span.start.clone(),
            end: route.span.end.clone(),
            enable: true,
        };
        let call = async |channel| FeedsClient::new(channel).set_raw_feed(request).await;
        journaled(route, cluster.call_store(route.leader.store_id, call).await?).map(drop)
    });
    enabled.await
}

/// Returns the parts of an enabled raw span whose journal has started later than `after`.
pub(super) async fn unjournaled(cluster: &Cluster, span: &Span, after: Ts) -> Result<SpanSet> {
    let (spans, late) = ([raw_keys(cluster.api, span)], RefCell::new(SpanSet::default()));
    let visit = async |route: &Route| {
        let context = Some(Box::new(cluster.context(route)));
        let call = async |channel| FeedsClient::new(channel).get_raw_feed(GetRawFeedRequest { context }).await;
        let ranges = journaled(route, cluster.call_store(route.leader.store_id, call).await?)?;
        for range in ranges.iter().filter(|range| range.since_ts > after.0) {
            if let Some(part) = span::clip(&route.span, &range.start, &range.end) {
                late.borrow_mut().insert(part, Ts(range.since_ts));
            }
        }
        Ok::<(), Error>(())
    };
    cluster.for_each_region(&spans, visit).await?;
    Ok(late.into_inner())
}

/// The part of a followed raw span that can hold raw keys.
pub(crate) fn raw_keys(api: ApiVersion, span: &Span) -> Span {
    // In API v2, the raw keys end where the keyspace after the last one would start.
    let bounds: [&[u8]; 2] = if api == ApiVersion::V2 {
        [b"r", b"s\0\0\0"]
    } else {
        [b"", b""]
    };
    let [start, end] = bounds.map(encode_boundary);
    span::clip(span, &start, &end).unwrap_or_else(|| span.clone())
}

fn journaled(route: &Route, response: RawFeedResponse) -> Result<Vec<JournaledRange>> {
    match response.region_error {
        Some(error) => Err(Error::Region {
            region: route.region.id,
            reason: error.message,
        }),
        None if response.error.is_empty() => Ok(response.ranges),
        None => Err(Error::RawFeed(response.error)),
    }
}

/// Converts a put or a delete.
pub(super) fn stored_change(api: ApiVersion, family: Family, change: client::Change) -> Change {
    let (user, expiry) = (change.value, Expiry::from(change.expires_at).seconds());
    let value = (change.kind == ChangeKind::Put).then(|| match family {
        Family::Txn => user,
        _ => api::encode_value(api, api::Value { user, expiry }),
    });
    Change {
        key: if span::is_encoded(api, family) {
            base::codec::encode_bytes(&change.key).into()
        } else {
            change.key
        },
        value,
        start_ts: change.start_ts,
        commit_ts: change.commit_ts,
        expires_at: change.expires_at.filter(|_| family == Family::Txn).into(),
    }
}

/// The part of `followed` that is between the user keys of a range deletion, an ingestion or a break.
pub(super) fn changed_span(api: ApiVersion, followed: &Span, [start, end]: [&Bytes; 2]) -> Option<Span> {
    let bound = |key: &Bytes| {
        if span::is_encoded(api, followed.family()) {
            encode_boundary(key)
        } else {
            key.clone()
        }
    };
    span::clip(followed, &bound(start), &bound(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feeds_keep_the_name_that_stores_of_0_3_0_recognize() {
        assert_eq!(watch_options(None, false).name, "backup follow");
    }
}
