//! Reads a key range from the replicas of one store, which needs no quorum.

use std::time::Duration;

use anyhow::Context;
use base::codec;
use bytes::Bytes;
use client::KeyRange;
use proto::ferrite_rescue::ScanReplicaRequest;
use raftstore::region;
use recovery::transfer::{Chunk, Dataset, Record, Totals};
use recovery::unsafe_recovery::{dial, report};

/// The mode and the keyspace that precede a key on API V2.
const PREFIX_BYTES: usize = 4;

/// Passes what `store` has applied in `range` to `write`, in key order. Also returns false, after a warning, if writes may be
/// missing.
pub(super) async fn copy(
    cluster: &Dataset,
    store: u64,
    range: KeyRange,
    keeps_ttl: bool,
    mut write: impl AsyncFnMut(&[Record]) -> anyhow::Result<()>,
) -> anyhow::Result<(Totals, bool)> {
    let pd = cluster.pd();
    let found = pd.stores(true).await?.into_iter().find(|known| known.id == store);
    let store = found.with_context(|| format!("store {store} does not exist"))?;
    let is_v2 = crate::inspect::api_version(pd).await?.is_some_and(|api| api == "v2");
    anyhow::ensure!(
        is_v2 == cluster.keyspace_id.is_some(),
        "pass --keyspace if, and only if, the cluster uses API V2"
    );
    let (start, end) = boundaries(cluster, range)?;
    let (mut replicas, _) = report(pd, &store, cluster.deadline).await?;
    let wanted = proto::metapb::Region {
        start_key: start.clone(),
        end_key: end.clone(),
        ..Default::default()
    };
    replicas.retain(|facts| region::overlap(&facts.region, &wanted));
    replicas.sort_by(|a, b| a.region.start_key.cmp(&b.region.start_key));
    let now = cluster.expiry_clock().await?.time_of(pd.timestamp().await?).seconds();
    let (mut link, mut totals) = (dial(pd, &store)?.max_decoding_message_size(usize::MAX), Totals::default());
    let mut is_complete = true;
    for facts in replicas {
        let (id, mut locks, mut next) = (facts.id(), 0, Some(start.clone()));
        while let Some(start) = next {
            let request = ScanReplicaRequest {
                cluster_id: pd.cluster_id(),
                region_id: id.0,
                version: region::epoch(&facts.region).version,
                start,
                end: end.clone(),
                is_txn: cluster.is_txn(),
            };
            let page = tokio::time::timeout(cluster.deadline, link.scan_replica(request)).await?;
            let page = page
                .with_context(|| format!("read region {id} on store {}", store.id))?
                .into_inner();
            let mut chunk = Chunk::default();
            for pair in page.pairs.into_iter().filter(|pair| !(1..=now).contains(&pair.expires_at)) {
                let key = pair.key.slice(if is_v2 { PREFIX_BYTES.min(pair.key.len()) } else { 0 }..);
                let ttl = pair
                    .expires_at
                    .checked_sub(now)
                    .filter(|_| keeps_ttl)
                    .map(Duration::from_secs);
                chunk.push(Record {
                    ttl,
                    ..Record::new(key, pair.value)
                });
            }
            write(&chunk.records).await?;
            totals.add(&chunk);
            (locks, next) = (locks + page.locks, Some(page.next).filter(|next| !next.is_empty()));
        }
        let unapplied = facts.log.last.index.saturating_sub(facts.applied.index + facts.idle_entries);
        if locks + unapplied > 0 {
            is_complete = false;
            eprintln!("warning: region {id}: the export lacks the writes of {locks} locks and {unapplied} unapplied log entries");
        }
    }
    Ok((totals, is_complete))
}

/// Converts a range to region keys. An unbounded one ends with its keyspace.
fn boundaries(cluster: &Dataset, range: KeyRange) -> anyhow::Result<(Bytes, Bytes)> {
    let end = match cluster.keyspace_id {
        _ if !range.end.is_empty() => cluster.boundary(range.end),
        None => Bytes::new(),
        Some(_) => {
            let (prefix, _) = codec::decode_bytes(&cluster.boundary(Bytes::new()))?;
            codec::encode_bytes(&codec::prefix_end(&prefix).expect("a keyspace starts with a letter")).into()
        }
    };
    Ok((cluster.boundary(range.start), end))
}
