//! Finds the key ranges that GC must scan for locks. A scan wakes its region, so the stores first name the hibernated regions that
//! have none.

use std::time::Duration;

use base::{Ts, runtime};
use bytes::Bytes;
use client::KeyRange;
use futures::future::join_all;
use proto::ferrite_read::replica_reads_client::ReplicaReadsClient;
use proto::ferrite_read::{LockFreeRangesRequest, RegionKeyRange};
use proto::metapb::Store;
use tls::Dialer;
use tracing::debug;

/// The first request after a store has started reads all its regions.
const TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the ranges that may have locks of transactions up to `max_ts`. A store that fails excludes nothing.
pub async fn to_scan(dialer: &Dialer, cluster_id: u64, stores: &[Store], max_ts: Ts) -> Vec<KeyRange> {
    let responses = join_all(stores.iter().map(|store| ask(dialer, cluster_id, store, max_ts))).await;
    let mut lock_free = Vec::new();
    for (store, response) in stores.iter().zip(responses) {
        match response {
            Ok(ranges) => lock_free.extend(ranges),
            Err(error) => debug!(
                store_id = store.id,
                error = format!("{error:#}"),
                "get the ranges without locks"
            ),
        }
    }
    // There can be a range per replica. Sorting millions of them must not hold up a thread that serves timestamps.
    let gaps = runtime::unblock(move || complement(lock_free)).await;
    gaps.unwrap_or_else(|| vec![KeyRange::default()])
}

/// Returns the parts of the ascending `ranges` that have transactional keys of these keyspaces.
pub(super) fn within_keyspaces(ranges: &[KeyRange], ids: &[u32]) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    for id in ids {
        let [_, keys] = net::tenants::keyspace_ranges(*id);
        let [start, end] = [keys.start, keys.end].map(|bound| Bytes::from(base::codec::encode_bytes(&bound)));
        let first = ranges.partition_point(|range| !range.end.is_empty() && range.end <= start);
        let keys = KeyRange { start, end };
        parts.extend(ranges[first..].iter().map_while(|range| range.intersection(&keys)));
    }
    parts
}

async fn ask(dialer: &Dialer, cluster_id: u64, store: &Store, max_ts: Ts) -> anyhow::Result<Vec<RegionKeyRange>> {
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

    #[test]
    fn a_round_for_keyspaces_scans_only_their_keys() {
        let key = |id, rest: &[u8]| Bytes::from(base::codec::encode_bytes(&[&[b'x', 0, 0, id], rest].concat()));
        let range = |start, end| KeyRange { start, end };
        let awake = [
            range(Bytes::new(), key(1, b"a")),
            range(key(1, b"c"), key(2, b"")),
            range(key(3, b"a"), Bytes::new()),
        ];
        let expected = [
            range(key(1, b""), key(1, b"a")),
            awake[1].clone(),
            range(key(4, b""), key(5, b"")),
        ];
        assert_eq!(within_keyspaces(&awake, &[1, 2, 4]), expected);
    }
}
