//! [`Rollbacks`]: rejects a pessimistic lock request that its own rollback has overtaken.
//!
//! A pessimistic rollback stores nothing, because the transaction may lock the key again in a later statement. A request that
//! arrives afterwards would therefore take a lock that no client releases. The store remembers recent rollbacks in memory,
//! regardless of terms and epochs. If it has forgotten one or never received it, the late lock only delays other writers until it
//! is resolved.
//!
//! A rollback without keys covers only the locks that it finds. Its transaction may go on to lock other keys of the region with
//! the same `for_update_ts`, and such a request cannot be told from a late one.

use base::Ts;
use parking_lot::Mutex;

use crate::command::Command;
use crate::error::{ConflictReason, Error, Result};
use crate::injected_bugs::{self, Bug};
use crate::recent::Recent;

/// About 6 MiB when full.
const ROLLBACKS_MAX: usize = 65_536;
const TABLES: usize = 32;

/// The greatest `for_update_ts` that was rolled back, by `start_ts` and key hash. [`Ts::MAX`] ends the transaction.
type Table = Mutex<Recent<(Ts, u64), Ts>>;

/// The recent rollbacks of a store. All schedulers share them, because a key can move to another one. A table is locked after a
/// scheduler.
pub struct Rollbacks([Table; TABLES]);

impl Default for Rollbacks {
    fn default() -> Rollbacks {
        Rollbacks(std::array::from_fn(|_| Mutex::new(Recent::new(ROLLBACKS_MAX / TABLES))))
    }
}

impl Rollbacks {
    /// Remembers `command` if it is a rollback. Its outcome does not matter: the client has abandoned these locks in any case.
    pub fn record(&self, command: &Command) {
        let (keys, start_ts, for_update_ts) = match command {
            Command::PessimisticRollback {
                keys,
                start_ts,
                for_update_ts,
                ..
            } => (keys, *start_ts, *for_update_ts),
            // Its record may be replaced by that of a later rollback.
            Command::Rollback { keys, start_ts } => (keys, *start_ts, Ts::MAX),
            _ => return,
        };
        for key in keys {
            let id = (start_ts, key.fingerprint());
            self.table(id).lock().raise(id, for_update_ts);
        }
    }

    /// Fails if `command` requests a lock that was already rolled back.
    pub fn check(&self, command: &Command) -> Result<()> {
        let request = match command {
            Command::PessimisticLock(request) if !injected_bugs::on(Bug::LockGrantedAfterRollback) => request,
            _ => return Ok(()),
        };
        let start_ts = request.start_ts;
        for key in command.keys() {
            let id = (start_ts, key.fingerprint());
            match self.table(id).lock().get(&id) {
                Some(Ts::MAX) => {
                    let key = key.clone();
                    return Err(Error::PessimisticLockRolledBack { start_ts, key });
                }
                // A later statement may reuse the timestamp, as TiDB's do. A conflict makes it retry with a new one.
                Some(rolled_back) if request.for_update_ts <= rolled_back => {
                    return Err(Error::WriteConflict {
                        start_ts,
                        conflict_start_ts: start_ts,
                        conflict_commit_ts: rolled_back,
                        key: key.clone(),
                        primary: request.primary.clone(),
                        reason: ConflictReason::PessimisticRetry,
                    });
                }
                Some(_) | None => {}
            }
        }
        Ok(())
    }

    fn table(&self, (start_ts, key_hash): (Ts, u64)) -> &Table {
        let hash = (key_hash ^ start_ts.0).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        &self.0[hash as usize % TABLES]
    }
}
