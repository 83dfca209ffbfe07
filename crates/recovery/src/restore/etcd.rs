//! [`Changes`]: makes the clients' [etcd keys](crate::metadata::etcd) equal to those of a backup of the whole cluster.
//!
//! A key that has a lease in the target belongs to a running process, and stays as it is.

use std::collections::BTreeMap;

use backup::{Error, Result};
use base::ByteSize;
use pd::etcd::{ORDINARY_BYTES_MAX, OVERHEAD};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use proto::ferrite_backup::{EtcdKeys, EtcdPair};
use proto::mvccpb::KeyValue;

use crate::metadata::etcd;
use crate::{Cluster, lease};

/// These keep a transaction within PD's limits. A larger pair has one of its own, as it had when it was written.
const OPS_PER_TXN: usize = 128;
const BYTES_PER_TXN: usize = 512 << 10;

#[derive(Debug, Default, PartialEq)]
pub struct Changes {
    /// The writes that free space come first, so the store never needs more than it does before or after.
    writes: Vec<(EtcdPair, Write)>,
    /// The keys that the target lacks.
    pub added: u64,
    /// The keys that lose their value.
    pub replaced: u64,
    /// What the etcd store holds afterwards, as PD counts it.
    bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Write {
    Delete,
    Shrink,
    Grow,
}

impl Changes {
    /// Fails if PD has no space for the `saved` keys.
    pub async fn plan(cluster: &Cluster, saved: Option<&EtcdKeys>) -> Result<Changes> {
        let Some(saved) = saved else { return Ok(Changes::default()) };
        let changes = Changes::between(&etcd::read_all(cluster).await?.0, saved);
        if changes.bytes > ORDINARY_BYTES_MAX && changes.writes.iter().any(|(_, write)| *write == Write::Grow) {
            return Err(Error::Infeasible(format!(
                "PD would hold {} with the backup's etcd keys, and has space for {}; delete etcd keys, or restore each \
                 keyspace or prefix by itself",
                ByteSize(changes.bytes as u64),
                ByteSize(ORDINARY_BYTES_MAX as u64),
            )));
        }
        Ok(changes)
    }

    pub async fn apply(self, cluster: &Cluster) -> Result<()> {
        let (mut ops, mut bytes) = (Vec::new(), 0);
        for (EtcdPair { key, value }, write) in self.writes {
            let size = key.len() + value.len();
            if ops.len() == OPS_PER_TXN || (!ops.is_empty() && bytes + size > BYTES_PER_TXN) {
                lease::transact(cluster, None, std::mem::take(&mut ops)).await?;
                bytes = 0;
            }
            bytes += size;
            ops.push(match write {
                Write::Delete => Op::RequestDeleteRange(DeleteRangeRequest {
                    key,
                    ..DeleteRangeRequest::default()
                }),
                Write::Shrink | Write::Grow => Op::RequestPut(PutRequest {
                    key,
                    value,
                    ..PutRequest::default()
                }),
            });
        }
        if !ops.is_empty() {
            lease::transact(cluster, None, ops).await?;
        }
        Ok(())
    }

    fn between(current: &[KeyValue], saved: &EtcdKeys) -> Changes {
        let weight = |key: &[u8], value: &[u8]| key.len() + value.len() + OVERHEAD;
        let mut missing = BTreeMap::from_iter(saved.pairs.iter().map(|pair| (&pair.key, pair)));
        let mut changes = Changes::default();
        for own in current {
            let wanted = missing.remove(&own.key);
            if !etcd::is_backed_up(own) || wanted.is_some_and(|pair| pair.value == own.value) {
                // Each key may have a lease of its own, which takes space too.
                changes.bytes += weight(&own.key, &own.value) + if own.lease == 0 { 0 } else { OVERHEAD };
                continue;
            }
            changes.replaced += 1;
            changes.bytes += wanted.map_or(0, |pair| weight(&pair.key, &pair.value));
            let (key, value) = (own.key.clone(), Default::default());
            changes.writes.push(match wanted {
                None => (EtcdPair { key, value }, Write::Delete),
                Some(pair) if pair.value.len() <= own.value.len() => (pair.clone(), Write::Shrink),
                Some(pair) => (pair.clone(), Write::Grow),
            });
        }
        for pair in missing.into_values() {
            changes.added += 1;
            changes.bytes += weight(&pair.key, &pair.value);
            changes.writes.push((pair.clone(), Write::Grow));
        }
        changes.writes.sort_by_key(|(_, write)| *write);
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_clients_keys_without_a_lease_change() {
        let current = [
            ("/tidb/a", 0),
            ("equal", 0),
            ("extra", 0),
            ("held", 7),
            ("long", 0),
            ("short", 0),
        ];
        let current = current.map(|(key, lease)| KeyValue {
            key: key.into(),
            value: "12".into(),
            lease,
            ..KeyValue::default()
        });
        let pair = |(key, value): (&'static str, &'static str)| EtcdPair {
            key: key.into(),
            value: value.into(),
        };
        let saved = [("added", ""), ("equal", "12"), ("held", "0"), ("long", "123"), ("short", "1")];
        let changes = Changes::between(
            &current,
            &EtcdKeys {
                pairs: saved.map(pair).into(),
            },
        );
        let expected = [
            (pair(("extra", "")), Write::Delete),
            (pair(("short", "1")), Write::Shrink),
            (pair(("long", "123")), Write::Grow),
            (pair(("added", "")), Write::Grow),
        ];
        assert_eq!((changes.writes, changes.added, changes.replaced), (expected.into(), 1, 3));
        assert_eq!(changes.bytes, 7 * OVERHEAD + 40);
    }
}
