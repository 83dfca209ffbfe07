//! Finds the key ranges that GC or a restore must scan for locks. A scan wakes its region, so the stores first name the hibernated regions that
//! have none.

use std::time::Duration;

use base::{Ts, runtime};
use bytes::Bytes;
use futures::future::join_all;
use proto::ferrite_read::replica_reads_client::ReplicaReadsClient;
use proto::ferrite_read::{LockFreeRangesRequest, RegionKeyRange};
use proto::metapb::Store;
use tls::Dialer;
use tracing::debug;

use crate::keys::KeyRange;

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The first request after a store has started reads all its regions.
const TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the ranges that may have locks of transactions up to `max_ts`. A store that fails excludes nothing.
#[doc(hidden)]
pub async fn ranges_to_scan(dialer: &Dialer, cluster_id: u64, stores: &[Store], max_ts: Ts) -> Vec<KeyRange> {
    let responses = join_all(stores.iter().map(|store| ask(dialer, cluster_id, store, max_ts))).await;
    let mut lock_free = Vec::new();
    for (store, response) in stores.iter().zip(responses) {
        match response {
            Ok(ranges) => lock_free.extend(ranges),
            Err(error) => debug!(
                store_id = store.id,
                error = %base::log::chain(&*error),
                "get the ranges without locks"
            ),
        }
    }
    // There can be a range per replica. Sorting millions of them must not hold up a thread that serves timestamps.
    let gaps = runtime::unblock(move || complement(lock_free)).await;
    gaps.unwrap_or_else(|| vec![KeyRange::default()])
}

async fn ask(dialer: &Dialer, cluster_id: u64, store: &Store, max_ts: Ts) -> Result<Vec<RegionKeyRange>, Failure> {
    let channel = dialer.channel(dialer.endpoint(&store.address)?.connect_timeout(CONNECT_TIMEOUT));
    let mut client = ReplicaReadsClient::new(channel);
    let request = LockFreeRangesRequest {
        cluster_id,
        store_id: store.id,
        max_ts: max_ts.0,
    };
    let response = runtime::timeout(TIMEOUT, client.lock_free_ranges(request)).await??;
    Ok(response.into_inner().ranges)
}

/// Returns the parts of the key space that none of `ranges` covers.
fn complement(mut ranges: Vec<RegionKeyRange>) -> Vec<KeyRange> {
    ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    let (mut gaps, mut start) = (Vec::new(), Bytes::new());
    for range in ranges {
        if start < range.start {
            gaps.push(KeyRange {
                start: start.clone(),
                end: range.start,
            });
        }
        if range.end.is_empty() {
            return gaps;
        }
        start = start.max(range.end);
    }
    gaps.push(KeyRange {
        start,
        end: Bytes::new(),
    });
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_that_no_store_has_excluded_is_scanned() {
        let gaps = |ranges: &[(&'static str, &'static str)]| {
            let range = |&(start, end): &(&'static str, &'static str)| RegionKeyRange {
                start: start.into(),
                end: end.into(),
            };
            complement(ranges.iter().map(range).collect())
        };
        assert_eq!(gaps(&[]), [KeyRange::default()]);
        assert_eq!(gaps(&[("m", ""), ("", "m"), ("x", "y")]), []);
        assert_eq!(
            gaps(&[("k", "m"), ("b", "f"), ("c", "d"), ("e", "g")]),
            ["".."b", "g".."k", "m"..""].map(KeyRange::from)
        );
    }
}
