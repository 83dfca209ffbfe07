//! The replicated GC state of all scopes, and how commands apply to it.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Ts;
use proto::ferrite_pd as record;

use super::clock::Gaps;
use super::{Advanced, GC_WORKER, Gc, Scope, ServiceSafePoint};
use crate::Error;

/// The GC part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scopes {
    pub shared: Gc,
    /// The keyspaces that have their own state. Replies share the map, so that polling it copies nothing.
    pub keyspaces: Arc<BTreeMap<u32, Gc>>,
    pub gaps: Gaps,
}

impl Scopes {
    /// The GC state that governs `scope`.
    pub fn of(&self, scope: Scope) -> &Gc {
        scope.and_then(|id| self.keyspaces.get(&id)).unwrap_or(&self.shared)
    }

    /// Whether a client controls `scope` itself. A keyspace does not inherit that when it gets its own state.
    pub(super) fn has_client(&self, scope: Scope) -> bool {
        let own = scope.map_or(Some(&self.shared), |id| self.keyspaces.get(&id));
        own.is_some_and(|gc| gc.client_until_seconds.is_some())
    }

    /// The GC safe point that holds for every key.
    pub(crate) fn lowest_gc_safe_point(&self) -> Ts {
        let of_keyspaces = self.keyspaces.values().map(|gc| gc.gc_safe_point);
        of_keyspaces.fold(self.shared.gc_safe_point, Ts::min)
    }

    /// A keyspace gets its own state with the first change, starting from the shared safe points.
    fn of_mut(&mut self, scope: Scope) -> &mut Gc {
        match scope {
            Some(id) => Arc::make_mut(&mut self.keyspaces)
                .entry(id)
                .or_insert_with(|| self.shared.fork()),
            None => &mut self.shared,
        }
    }

    /// Gives a keyspace its own state, unless it has one.
    pub(crate) fn separate(&mut self, keyspace: u32) {
        self.of_mut(Some(keyspace));
    }

    pub(crate) fn advance_gc_safe_point(&mut self, command: &record::AdvanceGcSafePoint) -> Result<Advanced, Error> {
        for id in &command.more_keyspaces {
            if let Some(gc) = Arc::make_mut(&mut self.keyspaces).get_mut(id) {
                // A keyspace that rejects the target stays as it is.
                let _advanced = gc.advance_gc(Ts(command.target));
            }
        }
        self.of_mut(command.keyspace).advance_gc(Ts(command.target))
    }

    pub(crate) fn advance_txn_safe_point(&mut self, command: &record::AdvanceTxnSafePoint) -> Result<Advanced, Error> {
        let mut command = command.clone();
        for id in std::mem::take(&mut command.more_keyspaces) {
            if self.keyspaces.contains_key(&id) {
                let keyspace = Some(id);
                // A keyspace that has passed the target stays as it is.
                let _advanced = self.advance_txn_safe_point(&record::AdvanceTxnSafePoint {
                    keyspace,
                    ..command.clone()
                });
            }
        }
        let command = self.held_by_unscoped_pins(&command);
        self.of_mut(command.keyspace).advance_txn(&command)
    }

    /// Returns true if applying `command` would have no effect.
    pub(super) fn is_noop(&self, command: &record::AdvanceTxnSafePoint) -> bool {
        let before = self.of(command.keyspace);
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
        self.shared
            .live_pins(now_seconds)
            .filter(|pin| !pin.scoped)
            .min_by_key(|pin| pin.ts)
    }

    /// Lowers the target of `command` to `pin`, but not below the current txn safe point.
    pub(super) fn hold(&self, command: &mut record::AdvanceTxnSafePoint, pin: record::Pin) {
        if pin.ts < command.target {
            command.target = command.target.min(pin.ts.max(self.of(command.keyspace).txn_safe_point.0));
            command.reader = Some(pin);
        }
    }

    pub(crate) fn put_pin(&mut self, command: &record::PutPin) -> Result<(), Error> {
        let pin = command.pin.clone().unwrap_or_default();
        if !pin.scoped {
            self.keyspaces.values().try_for_each(|gc| gc.check_can_hold(Ts(pin.ts)))?;
        }
        self.of_mut(command.keyspace).put_pin(&pin, command.now_seconds)?;
        self.drop_legacy_pin(command.keyspace, &pin.name, command.now_seconds);
        Ok(())
    }

    pub(crate) fn drop_pin(&mut self, command: &record::DropPin) -> Option<record::Pin> {
        let legacy = self.drop_legacy_pin(command.keyspace, &command.name, command.now_seconds);
        self.of_mut(command.keyspace)
            .drop_pin(&command.name, command.now_seconds)
            .or(legacy)
    }

    pub(crate) fn put_service_safe_point(&mut self, command: &record::PutServiceSafePoint) -> Result<ServiceSafePoint, Error> {
        let mut command = command.clone();
        let pin = command.pin.get_or_insert_default();
        if pin.name == GC_WORKER
            && let Some(held) = self.lowest_unscoped_pin(command.keyspace, command.now_seconds)
        {
            pin.ts = pin.ts.min(held.ts);
        }
        let name = pin.name.clone();
        let lowest = self.of_mut(command.keyspace).put_service(&command)?;
        self.drop_legacy_pin(command.keyspace, &name, command.now_seconds);
        Ok(lowest)
    }

    /// Records a gap of the TSO. No TTL runs during a gap.
    pub(crate) fn skip_time(&mut self, gap: record::TsoGap) {
        for gc in Arc::make_mut(&mut self.keyspaces).values_mut().chain([&mut self.shared]) {
            gc.postpone(gap.from_ms / 1000, (gap.to_ms - gap.from_ms) / 1000);
        }
        self.gaps.push(gap);
    }
}
