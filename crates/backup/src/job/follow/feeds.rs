//! [`Feeds`]: opens the change feeds of a log, and converts their changes to the stored form.

use base::Ts;
use bytes::Bytes;
use client::{Api, ChangeKind, ClientOptions, KeyRange, Keyspace, RawClient, TxnClient, Watch, WatchOptions};
use proto::cdcpb::Follower;
use proto::ferrite_backup::{Family, Span};
use proto::ferrite_feed::SetRawFeedRequest;
use proto::ferrite_feed::feeds_client::FeedsClient;
use storage::ApiVersion;
use storage::raw::api;
use storage::txn::keys::encode_boundary;

use crate::job::Cluster;
use crate::job::follower::PROGRESS_INTERVAL;
use crate::log::changes::Change;
use crate::{Error, Result, span};

/// The name of a log's feeds. Stores of release 0.3.0 ignore [`Follower::Backup`], and recognize them by it.
const FEED_NAME: &str = "backup follow";

/// Clients that see keys with their keyspace prefix.
pub struct Feeds {
    api: ApiVersion,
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
        let ([start, end], is_txn) = (span::user_bounds(self.api, span), span.family() == Family::Txn);
        let options = watch_options(after, !is_txn && self.api == ApiVersion::V2);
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
        after,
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
pub(super) async fn enable_raw(cluster: &Cluster, span: &Span) -> Result<()> {
    // In API v2, the raw keys end where the keyspace after the last one would start.
    let bounds: [&[u8]; 2] = if cluster.api == ApiVersion::V2 {
        [b"r", b"s\0\0\0"]
    } else {
        [b"", b""]
    };
    let [start, end] = bounds.map(encode_boundary);
    let spans = Vec::from_iter(span::clip(span, &start, &end));
    let enabled = cluster.for_each_region(&spans, async |route| {
        let request = SetRawFeedRequest {
            context: Some(Box::new(cluster.context(route))),
            start: route.span.start.clone(),
            end: route.span.end.clone(),
            enable: true,
        };
        let call = async |channel| FeedsClient::new(channel).set_raw_feed(request).await;
        let response = cluster.call_store(route.leader.store_id, call).await?;
        match response.region_error {
            Some(error) => Err(Error::Region {
                region: route.region.id,
                reason: error.message,
            }),
            None if response.error.is_empty() => Ok(()),
            None => Err(Error::RawFeed(response.error)),
        }
    });
    enabled.await
}

/// Converts a put or a delete.
pub(super) fn stored_change(api: ApiVersion, family: Family, change: client::Change) -> Change {
    let (user, expiry) = (change.value, change.expires_at.unwrap_or(0));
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
    }
}

/// The part of `followed` that a range deletion or an ingestion affects.
pub(super) fn changed_span(api: ApiVersion, followed: &Span, change: &client::Change) -> Option<Span> {
    let bound = |key: &Bytes| {
        if span::is_encoded(api, followed.family()) {
            encode_boundary(key)
        } else {
            key.clone()
        }
    };
    span::clip(followed, &bound(&change.key), &bound(&change.end_key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feeds_keep_the_name_that_stores_of_0_3_0_recognize() {
        assert_eq!(watch_options(None, false).name, "backup follow");
    }
}
