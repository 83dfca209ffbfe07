//! Applies GC commands to their scope, and reads what TiDB keeps in etcd about GC.

use base::Ts;
use proto::etcdserverpb::{PutRequest, RangeRequest};
use proto::ferrite_pd as record;
use proto::mvccpb::KeyValue;

use super::State;
use crate::Error;
use crate::gc::{Advanced, GC_WORKER, Gc, Scope, ServiceSafePoint};

/// Under this prefix each TiDB server keeps the start timestamp of its oldest transaction, in decimal, or 0.
const TIDB_READERS: &str = "/tidb/server/minstartts/";
/// TiDB keeps the txn safe point under this key, in decimal, and Go clients read it.
const SAVED_SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";
/// A TiDB that serves a keyspace prefixes its etcd keys with this and the keyspace id.
const KEYSPACE_PREFIX: &str = "/keyspaces/tidb/";

impl State {
    /// The GC state that governs `scope`.
    pub fn gc_of(&self, scope: Scope) -> &Gc {
        scope.and_then(|id| self.keyspace_gc.get(&id)).unwrap_or(&self.gc)
    }

    /// A keyspace gets its own state with the first change, starting from the shared safe points.
    fn gc_mut(&mut self, scope: Scope) -> &mut Gc {
        match scope {
            Some(id) => self.keyspace_gc.entry(id).or_insert_with(|| self.gc.fork()),
            None => &mut self.gc,
        }
    }

    pub(super) fn advance_gc_safe_point(&mut self, command: &record::AdvanceGcSafePoint) -> Result<Advanced, Error> {
        self.gc_mut(command.keyspace).advance_gc(Ts(command.target))
    }

    pub(super) fn advance_txn_safe_point(&mut self, command: &record::AdvanceTxnSafePoint) -> Result<Advanced, Error> {
        let command = self.held_by_unscoped_pins(command);
        self.gc_mut(command.keyspace).advance_txn(&command)
    }

    /// Returns true if applying `command` would have no effect.
    pub fn is_futile(&self, command: &record::AdvanceTxnSafePoint) -> bool {
        let before = self.gc_of(command.keyspace);
        let mut after = before.clone();
        after.advance_txn(&self.held_by_unscoped_pins(command)).is_ok() && after == *before
    }

    fn held_by_unscoped_pins(&self, command: &record::AdvanceTxnSafePoint) -> record::AdvanceTxnSafePoint {
        let mut command = command.clone();
        if let Some(pin) = self.lowest_unscoped_pin(command.keyspace, command.now_seconds) {
            self.hold(&mut command, pin.clone());
        }
        command
    }

    /// The lowest pin of the shared scope that also holds for the keyspace `scope`.
    fn lowest_unscoped_pin(&self, scope: Scope, now_seconds: u64) -> Option<&record::Pin> {
        scope?;
        self.gc
            .living_pins(now_seconds)
            .filter(|pin| !pin.scoped)
            .min_by_key(|pin| pin.ts)
    }

    /// Lowers the target of `command` to `pin`, but not below the current txn safe point.
    fn hold(&self, command: &mut record::AdvanceTxnSafePoint, pin: record::Pin) {
        if pin.ts < command.target {
            command.target = command.target.min(pin.ts.max(self.gc_of(command.keyspace).txn_safe_point.0));
            command.reader = Some(pin);
        }
    }

    pub(super) fn put_pin(&mut self, command: &record::PutPin) -> Result<(), Error> {
        let pin = command.pin.clone().unwrap_or_default();
        if !pin.scoped {
            self.keyspace_gc.values().try_for_each(|gc| gc.check_can_hold(Ts(pin.ts)))?;
        }
        self.gc_mut(command.keyspace).put_pin(&pin, command.now_seconds)?;
        self.drop_legacy_pin(command.keyspace, &pin.name, command.now_seconds);
        Ok(())
    }

    pub(super) fn drop_pin(&mut self, command: &record::DropPin) -> Option<record::Pin> {
        let legacy = self.drop_legacy_pin(command.keyspace, &command.name, command.now_seconds);
        self.gc_mut(command.keyspace)
            .drop_pin(&command.name, command.now_seconds)
            .or(legacy)
    }

    pub(super) fn put_service_safe_point(&mut self, command: &record::PutServiceSafePoint) -> Result<ServiceSafePoint, Error> {
        let mut command = command.clone();
        let pin = command.pin.get_or_insert_default();
        if pin.name == GC_WORKER
            && let Some(held) = self.lowest_unscoped_pin(command.keyspace, command.now_seconds)
        {
            pin.ts = pin.ts.min(held.ts);
        }
        let name = pin.name.clone();
        let lowest = self.gc_mut(command.keyspace).put_service(&command)?;
        self.drop_legacy_pin(command.keyspace, &name, command.now_seconds);
        Ok(lowest)
    }

    /// Release 0.1.0 stored the pins of all keyspaces in the shared scope. A keyspace that renews or deletes one takes it along.
    fn drop_legacy_pin(&mut self, scope: Scope, name: &str, now_seconds: u64) -> Option<record::Pin> {
        scope?;
        let is_legacy = |pin: &record::Pin| pin.name == name && !pin.scoped && !crate::gc::is_global(pin);
        let has_legacy_pin = self.gc.pins().any(is_legacy);
        has_legacy_pin.then(|| self.gc.drop_pin(name, now_seconds))?
    }

    /// Records a gap of the TSO. No TTL runs during a gap.
    pub(crate) fn skip_time(&mut self, gap: record::TsoGap) {
        for gc in self.keyspace_gc.values_mut().chain([&mut self.gc]) {
            gc.postpone(gap.from_ms / 1000, (gap.to_ms - gap.from_ms) / 1000);
        }
        self.tso_gaps.push(gap);
    }

    /// Lowers the target of `command` to what TiDB's running transactions allow. This happens before the proposal, so that
    /// members of every version apply the entry alike.
    pub fn hold_for_tidb(&self, command: &mut record::AdvanceTxnSafePoint) {
        if let Some(reader) = self.oldest_tidb_reader(command.keyspace) {
            self.hold(command, reader);
        }
    }

    /// The oldest transaction that TiDB servers report for `scope`. The shared scope also governs keyspaces without their own
    /// state.
    pub fn oldest_tidb_reader(&self, scope: Scope) -> Option<record::Pin> {
        let mut readers = self.etcd_prefix(&tidb_key(scope, TIDB_READERS));
        if scope.is_none() {
            let is_governed = |pair: &KeyValue| reader_keyspace(&pair.key).is_some_and(|id| !self.keyspace_gc.contains_key(&id));
            readers.extend(self.etcd_prefix(KEYSPACE_PREFIX).into_iter().filter(is_governed));
        }
        let safe_point = self.gc_of(scope).txn_safe_point.0;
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

    /// Returns true if a TiDB server of `scope` keeps its etcd session alive.
    pub fn has_running_tidb(&self, scope: Scope) -> bool {
        self.etcd_prefix(&tidb_key(scope, TIDB_READERS))
            .iter()
            .any(|pair| pair.lease != 0)
    }

    /// The etcd write that publishes the txn safe point of `scope`, unless etcd is up to date. Clients may write it themselves.
    pub fn safe_point_to_publish(&self, scope: Scope) -> Option<PutRequest> {
        let request = RangeRequest {
            key: tidb_key(scope, SAVED_SAFE_POINT).into(),
            ..RangeRequest::default()
        };
        let safe_point = self.gc_of(scope).txn_safe_point.0;
        let published = self.etcd.range(&request).ok()?.kvs.first().and_then(decimal);
        (published.unwrap_or(0) < safe_point).then(|| PutRequest {
            key: request.key,
            value: safe_point.to_string().into(),
            ..PutRequest::default()
        })
    }

    fn etcd_prefix(&self, prefix: &str) -> Vec<KeyValue> {
        let request = RangeRequest {
            key: prefix.to_owned().into(),
            range_end: base::codec::prefix_end(prefix.as_bytes()).unwrap_or_default().into(),
            ..RangeRequest::default()
        };
        self.etcd.range(&request).map(|found| found.kvs).unwrap_or_default()
    }
}

fn tidb_key(scope: Scope, key: &str) -> String {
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
