//! [`Contention`]: short waits that keep clients from polling a hot key.
//!
//! # Problem
//!
//! A request that meets the lock of a commit in progress makes its client check and resolve that transaction. Those requests take
//! the key's latch, and may replicate a write, so they delay the commit itself. And when many optimistic transactions lose a
//! conflict on one key, they all retry at once, and all but one lose again.
//!
//! # Rule
//!
//! - A point read or optimistic prewrite that meets the lock of a small, live transaction waits for its release, and runs again
//!   ([`LockWatch`]). A prewrite waits only for older transactions, so these waits form no cycle.
//! - The losers of conflicts on a key get their responses one at a time ([`Contention::wait_for_turn`]). The first gets it at
//!   once. The next gets it when a commit of the key begins, or after a pause in which none did.
//!
//! # Why it is safe
//!
//! Both waits only delay a request or its response, as the network could. They hold no latch or snapshot, and have a short time
//! limit, after which the client gets the lock or conflict as usual. So keys may share a slot, and a notification may be missed.
//!
//! # Example
//!
//! ```text
//! 10 commits k             20, 30 and 40 have read k before, and their prewrites fail
//! 20 gets WriteConflict    30 and 40 wait for their turn
//! 20 retries and commits   30 gets WriteConflict as that write begins; its new read waits for the write
//! ```

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use base::metrics::counter;
use base::{MonoTime, runtime};
use prometheus::IntCounter;
use tokio::sync::futures::Notified;
use tokio::sync::{Mutex, Notify};
use txn::concurrency::ConcurrencyManager;
use txn::lock::Locked;
use txn::scheduler::Config;
use txn::{Command, Key};

use crate::call::Call;
use crate::trace::{self, Stage};

const SLOTS: usize = 1024;
/// A transaction with more keys than this in a region takes too long to wait for.
const TXN_KEYS_MAX: u64 = 256;
/// How often a request runs again before it reports the lock.
const RETRIES_MAX: u32 = 8;

static COMMIT_WAITS: LazyLock<IntCounter> = LazyLock::new(|| {
    let help = "Waits of reads and optimistic prewrites for another transaction's commit";
    counter("ferrite_txn_commit_waits_total", help)
});
static CONFLICT_DELAYS: LazyLock<IntCounter> = LazyLock::new(|| {
    let help = "Write conflicts that were reported late, so that an earlier loser on the key could retry first";
    counter("ferrite_txn_conflict_delays_total", help)
});

pub struct Contention {
    config: Config,
    concurrency: Arc<ConcurrencyManager>,
    /// By the hash of a key.
    slots: Vec<Slot>,
}

#[derive(Default)]
struct Slot {
    unlocked: Notify,
    committing: Notify,
    /// The number of commits that have begun.
    commits: AtomicU64,
    /// The next loser holds this while it waits for its turn, and the others queue behind it.
    last_turn: Mutex<Option<Turn>>,
}

/// The moment at which a loser got its response.
struct Turn {
    key_hash: u64,
    at: MonoTime,
    /// [`Slot::commits`] at that moment.
    commits: u64,
}

/// Notices the releases of locks on a key. Create it before the attempt that may meet the lock.
pub struct LockWatch<'a> {
    contention: &'a Contention,
    slot: &'a Slot,
    unlocked: Notified<'a>,
    until: MonoTime,
    retries: u32,
}

impl Contention {
    pub fn new(config: Config, concurrency: Arc<ConcurrencyManager>) -> Contention {
        Contention {
            config,
            concurrency,
            slots: (0..SLOTS).map(|_| Slot::default()).collect(),
        }
    }

    /// Call this when the write of `command`, which commits a transaction, begins.
    pub fn on_committing(&self, command: &Command) {
        for slot in command.keys().map(|key| self.slot(key)) {
            slot.commits.fetch_add(1, Ordering::SeqCst);
            slot.committing.notify_waiters();
        }
    }

    /// Call this when new snapshots show that `command` has removed its locks.
    pub fn on_unlocked(&self, command: &Command) {
        command.keys().for_each(|key| self.slot(key).unlocked.notify_waiters());
    }

    /// Returns a future that completes when a lock on `key` may have been released after this call.
    pub fn unlocked(&self, key: &Key) -> Notified<'_> {
        self.slot(key).unlocked.notified()
    }

    /// Starts to watch `key`, the request's first key.
    pub fn watch(&self, call: &Call, key: &Key) -> LockWatch<'_> {
        let slot = self.slot(key);
        // Only the leader's scheduler reports releases.
        let may_wait = !(call.stale || call.ctx.replica_read);
        LockWatch {
            contention: self,
            slot,
            unlocked: slot.unlocked.notified(),
            until: wait_limit(call, self.config.commit_wait_max),
            retries: if may_wait { RETRIES_MAX } else { 0 },
        }
    }

    /// Waits until the transaction that has lost a conflict on `key` has a good chance to win its retry.
    pub async fn wait_for_turn(&self, call: &Call, key: &Key) {
        let (slot, key_hash) = (self.slot(key), key.fingerprint());
        let take_turn = async {
            let mut last_turn = slot.last_turn.lock().await;
            let committing = slot.committing.notified();
            if let Some(last) = &*last_turn
                && (last.key_hash, last.commits) == (key_hash, slot.commits.load(Ordering::SeqCst))
                && last.at + self.config.conflict_pause > runtime::now()
            {
                runtime::timeout_at(last.at + self.config.conflict_pause, committing).await;
            }
            *last_turn = Some(Turn {
                key_hash,
                at: runtime::now(),
                commits: slot.commits.load(Ordering::SeqCst),
            });
        };
        let until = wait_limit(call, self.config.conflict_delay_max);
        if runtime::now() >= until {
            return;
        }
        let mut take_turn = pin!(runtime::timeout_at(until, take_turn));
        if futures::poll!(&mut take_turn).is_pending() {
            CONFLICT_DELAYS.inc();
            runtime::reach("conflict_delayed");
            trace::wait(Stage::LockWait, take_turn).await;
        }
    }

    fn slot(&self, key: &Key) -> &Slot {
        &self.slots[key.fingerprint() as usize % SLOTS]
    }

    /// Returns true if the holder is probably about to release the lock. The holder of a pessimistic lock is not committing yet.
    fn is_short_lived(&self, Locked { lock, .. }: &Locked) -> bool {
        let now = self.concurrency.max_ts().max(self.concurrency.max_ts_limit());
        !lock.is_pessimistic() && !lock.is_shared && lock.txn_size <= TXN_KEYS_MAX && !lock.is_expired(now)
    }
}

impl<'a> LockWatch<'a> {
    /// Waits until `locked` may have been released. Returns the watch for the next attempt, or `None` if the request should
    /// report the lock.
    pub async fn wait(self, locked: &Locked) -> Option<LockWatch<'a>> {
        let LockWatch { contention, until, .. } = self;
        let retries = self.retries.checked_sub(1)?;
        if !contention.is_short_lived(locked) || runtime::now() >= until {
            return None;
        }
        // The release of a key that was not watched may have been missed, so the request first runs again.
        let slot = contention.slot(&locked.key);
        if std::ptr::eq(slot, self.slot) {
            COMMIT_WAITS.inc();
            trace::wait(Stage::LockWait, Box::pin(runtime::timeout_at(until, self.unlocked))).await?;
            runtime::reach("commit_awaited");
        }
        Some(LockWatch {
            contention,
            slot,
            unlocked: slot.unlocked.notified(),
            until,
            retries,
        })
    }
}

/// Returns when a wait of `call` must end. It leaves half of the call's time, so that the response still arrives in time.
fn wait_limit(call: &Call, wait_max: Duration) -> MonoTime {
    call.now + wait_max.min(call.deadline.since(call.now) / 2)
}

#[cfg(test)]
mod tests;
