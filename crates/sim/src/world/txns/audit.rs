//! Checks that late requests leave no locks. Resolvers usually remove such a lock before a reader gets a wrong result from it, so
//! the history alone rarely shows one.
//!
//! - A prewrite never locks a key on which its transaction has ended.
//! - A store never grants a pessimistic lock whose rollback it has acknowledged. It remembers rollbacks only in memory, so this
//!   check compares requests that one process handled between two restarts.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::Ts;
use engine::kv::RegionView;
use txn::{Command, Key, mvcc};

use crate::message::{TxnAction, TxnRequest, TxnResponse};
use crate::world::{Failure, World};

/// A store and the number of times that it has started.
type Process = (u64, u64);

/// One per client.
#[derive(Default)]
pub(super) struct LockAudit {
    /// By request id.
    pending: BTreeMap<u64, (Process, Pending)>,
    /// The greatest acknowledged `for_update_ts`, by process, `start_ts` and key.
    rolled_back: BTreeMap<(Process, Ts, Key), Ts>,
}

enum Pending {
    Prewrite {
        keys: Vec<Key>,
        start_ts: Ts,
    },
    Rollback {
        keys: Vec<Key>,
        start_ts: Ts,
        for_update_ts: Ts,
    },
    LateLock {
        key: Key,
        start_ts: Ts,
    },
}

impl World {
    pub(super) fn audit_request(&mut self, client: u64, store: u64, request: &TxnRequest) {
        let (TxnAction::Command(command), Some(slot)) = (&request.action, self.stores.get(&store)) else {
            return;
        };
        let (process, audit) = ((store, slot.incarnation), &mut self.txn_clients[client as usize].audit);
        let pending = match command {
            Command::Prewrite(prewrite) => Pending::Prewrite {
                keys: command.keys().cloned().collect(),
                start_ts: prewrite.start_ts,
            },
            Command::PessimisticRollback {
                keys,
                start_ts,
                for_update_ts,
                ..
            } => Pending::Rollback {
                keys: keys.clone(),
                start_ts: *start_ts,
                for_update_ts: *for_update_ts,
            },
            Command::PessimisticLock(lock) => {
                let start_ts = lock.start_ts;
                let is_late = |key: &Key| audit.rolled_back.get(&(process, start_ts, key.clone())) >= Some(&lock.for_update_ts);
                let Some(key) = command.keys().find(|key| is_late(key)).cloned() else {
                    return;
                };
                self.counts.add("lock_requested_after_rollback");
                Pending::LateLock { key, start_ts }
            }
            _ => return,
        };
        audit.pending.insert(request.id, (process, pending));
    }

    pub(super) fn audit_response(&mut self, client: u64, response: &TxnResponse) -> Result<(), Failure> {
        let audit = &mut self.txn_clients[client as usize].audit;
        let Some((process @ (store, incarnation), pending)) = audit.pending.remove(&response.id) else {
            return Ok(());
        };
        if response.result.is_err() || self.stores[&store].incarnation != incarnation {
            return Ok(());
        }
        match pending {
            Pending::Prewrite { keys, start_ts } => match keys.iter().find(|key| self.is_locked_again(store, key, start_ts)) {
                None => Ok(()),
                Some(key) => Err(Failure::Records {
                    what: format!("store {store} has both a lock and a record of transaction {start_ts} on {key:?}"),
                }),
            },
            Pending::Rollback {
                keys,
                start_ts,
                for_update_ts,
            } => {
                for key in keys {
                    let greatest = audit.rolled_back.entry((process, start_ts, key)).or_default();
                    *greatest = for_update_ts.max(*greatest);
                }
                Ok(())
            }
            Pending::LateLock { key, start_ts } => Err(Failure::Guarantee {
                client,
                what: format!("store {store} locked {key:?} for transaction {start_ts} after the rollback of that lock"),
            }),
        }
    }

    /// Returns false if the store cannot read the key, which an injected fault may cause.
    fn is_locked_again(&self, store: u64, key: &Key, start_ts: Ts) -> bool {
        let Some(running) = self.running(store) else { return false };
        let view = RegionView::new(running.data().engine.snapshot(), Arc::default(), 0);
        let Ok(Some(history)) = mvcc::history(&view, key, usize::MAX) else {
            return false;
        };
        let has_record = history.writes.iter().any(|(_, write)| write.start_ts == start_ts);
        has_record && history.lock.is_some_and(|lock| lock.start_ts == start_ts)
    }
}
