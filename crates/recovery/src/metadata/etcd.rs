//! The keys that clients store without a lease through etcd's API, which a backup of the whole cluster holds.
//!
//! A key with a lease belongs to a running process, and the keys of Ferrite and of TiDB describe one cluster, so those are left
//! out. All others fit into PD's memory, so a backup has them in its manifest. A log has a [record](backup::log::etcd) of all of
//! them for each change.

use backup::{Result, stored};
use base::Ts;
use bytes::Bytes;
use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::kv_client::KvClient;
use proto::ferrite_backup::{EtcdKeys, EtcdPair};
use proto::mvccpb::KeyValue;

use crate::Connections;

/// Stands for no bound, at either end of a range.
pub const UNBOUNDED: Bytes = Bytes::from_static(&[0]);
const OWN_PREFIXES: [&str; 8] = [
    "/ferrite/",
    "/global/config/",
    "/keyspaces/tidb/",
    "/ms/",
    "/pd/",
    "/tidb/",
    "/topology/",
    "resource_group/",
];
/// How often a read tries to take its timestamp between two writes.
const READS_MAX: usize = 16;

/// The clients' keys at a timestamp.
pub struct State {
    pub ts: Ts,
    pub keys: EtcdKeys,
    /// Later changes have a higher revision.
    pub revision: i64,
    /// False if the keys have changed without a pause. They are then from just before the timestamp.
    pub is_exact: bool,
}

/// Takes a timestamp, and reads the keys as they were then. Revisions have no timestamps, so it reads before and after.
pub async fn read_state(cluster: &Connections) -> Result<State> {
    let of_clients = async || {
        let (mut pairs, revision) = read_all(cluster).await?;
        pairs.retain(is_backed_up);
        Ok::<_, backup::Error>((pairs, revision))
    };
    let (mut before, mut reads) = (of_clients().await?, 1);
    loop {
        let (ts, after) = (cluster.timestamp().await?, of_clients().await?);
        let is_exact = before.0 == after.0;
        if is_exact || reads == READS_MAX {
            let pairs = Vec::from_iter(
                before
                    .0
                    .into_iter()
                    .map(|KeyValue { key, value, .. }| EtcdPair { key, value }),
            );
            return Ok(State {
                ts,
                keys: stored::detach(&EtcdKeys { pairs }),
                revision: before.1,
                is_exact,
            });
        }
        (before, reads) = (after, reads + 1);
    }
}

/// Returns every pair of the etcd store in key order, and their revision.
pub async fn read_all(cluster: &Connections) -> Result<(Vec<KeyValue>, i64)> {
    let request = RangeRequest {
        key: UNBOUNDED,
        range_end: UNBOUNDED,
        ..RangeRequest::default()
    };
    let client = |channel| KvClient::new(channel).max_decoding_message_size(usize::MAX);
    let found = cluster
        .call_pd(async |channel| client(channel).range(request.clone()).await)
        .await?;
    Ok((found.kvs, found.header.map_or(0, |header| header.revision)))
}

pub fn is_backed_up(pair: &KeyValue) -> bool {
    pair.lease == 0 && !OWN_PREFIXES.iter().any(|prefix| pair.key.starts_with(prefix.as_bytes()))
}
