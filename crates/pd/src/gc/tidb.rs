//! Reads what TiDB keeps in etcd about GC, and builds the write that publishes the txn safe point there.

use proto::etcdserverpb::{PutRequest, RangeRequest};
use proto::ferrite_pd as record;
use proto::mvccpb::KeyValue;

use super::{Scope, Scopes};
use crate::etcd::Etcd;

/// Under this prefix each TiDB server keeps the start timestamp of its oldest transaction, in decimal, or 0.
const TIDB_READERS: &str = "/tidb/server/minstartts/";
/// TiDB keeps the txn safe point under this key, in decimal, and Go clients read it.
const SAVED_SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";
/// A TiDB that serves a keyspace prefixes its etcd keys with this and the keyspace id.
const KEYSPACE_PREFIX: &str = "/keyspaces/tidb/";

impl Scopes {
    /// Lowers the target of `command` to what TiDB's running transactions allow. This happens before the proposal, so that
    /// members of every version apply the entry alike.
    pub(super) fn hold_for_tidb(&self, etcd: &Etcd, command: &mut record::AdvanceTxnSafePoint) {
        if let Some(reader) = self.oldest_tidb_reader(etcd, command.keyspace) {
            self.hold(command, reader);
        }
    }

    /// The oldest transaction that TiDB servers report for `scope`. The shared scope also governs keyspaces without their own
    /// state.
    fn oldest_tidb_reader(&self, etcd: &Etcd, scope: Scope) -> Option<record::Pin> {
        let mut readers = etcd_prefix(etcd, &tidb_key(scope, TIDB_READERS));
        if scope.is_none() {
            let is_governed = |pair: &KeyValue| reader_keyspace(&pair.key).is_some_and(|id| !self.keyspaces.contains_key(&id));
            readers.extend(etcd_prefix(etcd, KEYSPACE_PREFIX).into_iter().filter(is_governed));
        }
        let safe_point = self.of(scope).txn_safe_point.0;
        let pin = |pair: &KeyValue| {
            // A key without a lease never expires. Below the safe point it protects nothing, and would only stop GC.
            let is_live = |ts: &u64| *ts > 0 && (pair.lease != 0 || *ts >= safe_point);
            Some(record::Pin {
                name: String::from_utf8_lossy(&pair.key).into_owned(),
                ts: decimal(pair).filter(is_live)?,
                ..record::Pin::default()
            })
        };
        readers.iter().filter_map(pin).min_by_key(|pin| pin.ts)
    }

    /// The etcd write that publishes the txn safe point of `scope`, unless etcd is up to date. Clients may write it themselves.
    pub fn safe_point_to_publish(&self, etcd: &Etcd, scope: Scope) -> Option<PutRequest> {
        let request = RangeRequest {
            key: tidb_key(scope, SAVED_SAFE_POINT).into(),
            ..RangeRequest::default()
        };
        let safe_point = self.of(scope).txn_safe_point.0;
        let published = etcd.range(&request).ok()?.kvs.first().and_then(decimal);
        (published.unwrap_or(0) < safe_point).then(|| PutRequest {
            key: request.key,
            value: safe_point.to_string().into(),
            ..PutRequest::default()
        })
    }
}

/// Returns true if a TiDB server of `scope` keeps its etcd session alive.
pub(super) fn has_running_tidb(etcd: &Etcd, scope: Scope) -> bool {
    etcd_prefix(etcd, &tidb_key(scope, TIDB_READERS))
        .iter()
        .any(|pair| pair.lease != 0)
}

fn etcd_prefix(etcd: &Etcd, prefix: &str) -> Vec<KeyValue> {
    let request = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: base::codec::prefix_end(prefix.as_bytes()).unwrap_or_default().into(),
        ..RangeRequest::default()
    };
    etcd.range(&request).map(|found| found.kvs).unwrap_or_default()
}

pub(crate) fn tidb_key(scope: Scope, key: &str) -> String {
    scope.map_or_else(|| key.to_owned(), |id| format!("{KEYSPACE_PREFIX}{id}{key}"))
}

/// The keyspace whose oldest transaction `key` reports, if it is such a key.
fn reader_keyspace(key: &[u8]) -> Option<u32> {
    let (id, _) = str::from_utf8(key)
        .ok()?
        .strip_prefix(KEYSPACE_PREFIX)?
        .split_once(TIDB_READERS)?;
    id.parse().ok()
}

fn decimal(pair: &KeyValue) -> Option<u64> {
    str::from_utf8(&pair.value).ok()?.parse().ok()
}
