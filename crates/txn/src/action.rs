//! The logic of each command: a pure function of a snapshot that returns the changes to write.
//!
//! The caller holds the latches of the command's keys from before the snapshot until the changes are applied. So what an action
//! reads about its keys stays true until then.

mod apply;
mod commit;
mod expiry;
mod gc;
mod lock;
mod prewrite;
mod resolve;
mod rollback;
mod shared;
mod size;
mod status;
mod validate;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::collections::BTreeMap;

use base::{Ts, WallTime};
use bytes::Bytes;
use engine::Cf;
use engine::kv::{Modify, SnapshotRef};

pub use self::size::Allowance;
pub(crate) use self::size::too_large;
use crate::SHORT_VALUE_MAX;
use crate::command::{Command, Output, ResolveLock};
use crate::concurrency::{ConcurrencyManager, Guard};
use crate::error::Result;
use crate::key::Key;
use crate::lock::{Lock, Locked};
use crate::mvcc::{ReadStats, Reader};
use crate::write::{Write, WriteKind};

/// The state that an action can read.
#[derive(Clone, Copy)]
pub struct Input<'a> {
    /// A snapshot of the command's region.
    pub snapshot: &'a SnapshotRef,
    pub concurrency: &'a ConcurrencyManager,
    /// The in-memory pessimistic locks that the command may meet. They count as if they were in the lock column family.
    pub memory: &'a BTreeMap<Key, Lock>,
    /// Whether to keep new pessimistic locks in memory.
    pub in_memory_pessimistic: bool,
    /// For a rollback or status check: the store has seen a prewrite of the transaction that any newer record rejects.
    pub is_known_optimistic: bool,
    /// False if the store has no break in history that could concern the command.
    pub checks_breaks: bool,
    /// For a one-step commit: its timestamp, at which reads of the snapshot are final.
    pub commit_ts: Option<Ts>,
    pub allowance: &'a dyn Allowance,
    /// Counts what the action reads, even if it fails.
    pub stats: &'a Cell<ReadStats>,
}

/// A lock that the changes release. Its waiters can wake once the changes are applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Released {
    pub key: Key,
    /// The transaction that held the lock.
    pub start_ts: Ts,
    /// Set if a commit released the lock.
    pub commit_ts: Option<Ts>,
}

/// The result of an action: the changes to make and the response.
#[derive(Debug)]
#[must_use]
pub struct Outcome {
    /// The changes to replicate as one entry. Empty if there is nothing to write.
    pub changes: Vec<Modify>,
    /// The in-memory pessimistic locks to insert (`Some`) or remove (`None`) once the changes are applied.
    pub memory: Vec<(Key, Option<Lock>)>,
    /// Drop it once the changes are applied or have failed.
    pub guard: Option<Guard>,
    /// An error only for a failure that must be stored before it is reported.
    pub output: Result<Output>,
    /// For a group of atomic batches: the outputs of all but the first.
    pub followers: Vec<Result<Output>>,
    pub released: Vec<Released>,
    /// The shared locks that the command joins, as they were before.
    pub joined: Vec<Locked>,
    /// The rest of the command. It runs with new latches and a new snapshot, and the client gets the output of the last step.
    pub next: Option<Command>,
}

/// Runs a command. If a pessimistic lock request fails with `Error::Locked`, the caller may wait for that lock.
pub fn run(command: &Command, input: &Input) -> Result<Outcome> {
    let mut action = Action::new(command, input);
    let output = match action.run(command) {
        Err(error) if !action.writes_on_failure => return Err(error),
        output => output,
    };
    action.write_shared_locks()?;
    Ok(Outcome {
        changes: action.changes,
        memory: action.memory,
        guard: action.guard,
        output,
        followers: action.followers,
        released: action.released,
        joined: action.joined,
        next: action.next,
    })
}

/// A running action: its input and the changes so far. Each command is implemented in its own file.
struct Action<'a> {
    input: &'a Input<'a>,
    reader: Reader<'a>,
    changes: Vec<Modify>,
    memory: Vec<(Key, Option<Lock>)>,
    /// An upper bound for the timestamp of the newest record, for each key whose records this action has read.
    newest_record_ts: BTreeMap<Key, Ts>,
    /// For a prewrite: see [`Prewritten::commit_ts_limit`](crate::command::Prewritten::commit_ts_limit).
    commit_ts_limit: Option<(Ts, Key)>,
    guard: Option<Guard>,
    followers: Vec<Result<Output>>,
    released: Vec<Released>,
    /// The shared locks that this action has read or created.
    shared: BTreeMap<Key, shared::Holders>,
    joined: Vec<Locked>,
    next: Option<Command>,
    /// The changes are written although the command fails.
    writes_on_failure: bool,
    size: size::Size,
}

impl<'a> Action<'a> {
    fn new(command: &Command, input: &'a Input<'a>) -> Action<'a> {
        let reader = Reader {
            snapshot: &**input.snapshot,
            memory: input.memory,
            stats: input.stats,
        };
        Action {
            input,
            reader,
            changes: Vec::new(),
            memory: Vec::new(),
            newest_record_ts: BTreeMap::new(),
            commit_ts_limit: None,
            guard: None,
            followers: Vec::new(),
            released: Vec::new(),
            shared: BTreeMap::new(),
            joined: Vec::new(),
            next: None,
            writes_on_failure: false,
            size: size::Size::of(command, input.allowance.write_bytes_max()),
        }
    }

    fn run(&mut self, command: &Command) -> Result<Output> {
        match command {
            Command::Prewrite(prewrite) => self.prewrite(prewrite),
            Command::Commit(commit) => self.commit(commit),
            Command::Apply(apply) => self.apply(apply),
            Command::Cleanup {
                key,
                start_ts,
                current_ts,
            } => self.cleanup(key, *start_ts, *current_ts),
            Command::Rollback { keys, start_ts } => self.rollback(keys, *start_ts),
            Command::PessimisticLock(lock) => self.pessimistic_lock(lock),
            Command::PessimisticRollback {
                keys,
                start_ts,
                for_update_ts,
                scan,
            } => self.pessimistic_rollback(keys, *start_ts, *for_update_ts, scan.as_ref()),
            Command::HeartBeat {
                primary,
                start_ts,
                advise_ttl_ms,
                min_commit_ts,
                stops_pushes,
            } => self.heart_beat(primary, *start_ts, *advise_ttl_ms, *min_commit_ts, *stops_pushes),
            Command::CheckTxnStatus(check) => self.check_txn_status(check),
            Command::CheckSecondaryLocks {
                keys,
                start_ts,
                conflicts_after,
            } => self.check_secondary_locks(keys, *start_ts, *conflicts_after),
            Command::ResolveLock(ResolveLock::Lite {
                start_ts,
                commit_ts,
                keys,
            }) => self.resolve_keys(keys, *start_ts, *commit_ts),
            Command::ResolveLock(ResolveLock::Region { txns, found, scan }) => self.resolve_region(txns, found, scan.as_ref()),
            Command::Gc { safe_point, keys } => self.gc(safe_point, keys),
            Command::PersistLocks { keys } => Ok(self.persist_locks(keys)),
            Command::DeleteRange { start, end, notify_only } => self.delete_range(start, end, *notify_only),
            Command::Hold => unreachable!("a hold has no job"),
        }
    }

    /// Returns true if this action has already read that `key` has no record at or above `ts`.
    fn has_no_record_from(&self, key: &Key, ts: Ts) -> bool {
        self.newest_record_ts.get(key).is_some_and(|newest| *newest < ts)
    }

    /// Returns the lock on `key` if it belongs to the transaction `start_ts`.
    fn own_lock(&mut self, key: &Key, start_ts: Ts) -> Result<Option<Lock>> {
        Ok(self.lock_for(key, start_ts)?.filter(|lock| lock.start_ts == start_ts))
    }

    /// Writes a lock, replacing the current one. A pessimistic lock that replaces an in-memory lock stays in memory.
    fn put_lock(&mut self, key: &Key, lock: Lock) {
        if lock.is_shared {
            return self.shared.entry(key.clone()).or_default().put(lock);
        }
        let in_memory = self.input.memory.contains_key(key);
        if lock.is_pessimistic() && in_memory {
            self.memory.push((key.clone(), Some(lock)));
            return;
        }
        if in_memory {
            self.memory.push((key.clone(), None));
        }
        let value = lock.encode();
        let key = key.encoded().clone();
        self.changes.push(Modify::Put {
            cf: Cf::Lock,
            key,
            value,
        });
    }

    /// Removes the lock on `key`. `commit_ts` is set if the transaction commits.
    fn unlock(&mut self, key: &Key, start_ts: Ts, commit_ts: Option<Ts>) {
        if let Some(holders) = self.shared.get_mut(key) {
            if !holders.remove(start_ts) {
                return;
            }
        } else if self.input.memory.contains_key(key) {
            self.memory.push((key.clone(), None));
        } else {
            let key = key.encoded().clone();
            self.changes.push(Modify::Delete { cf: Cf::Lock, key });
        }
        self.released.push(Released {
            key: key.clone(),
            start_ts,
            commit_ts,
        });
    }

    fn put_record(&mut self, key: &Key, commit_ts: Ts, write: &Write) {
        let (key, value) = (key.at(commit_ts), write.encode());
        self.changes.push(Modify::Put {
            cf: Cf::Write,
            key,
            value,
        });
    }

    /// Writes a commit record. If it overwrites a rollback record with the same timestamp, a flag preserves that rollback. Only a
    /// `computed` timestamp, which the TSO did not issue, can equal another transaction's `start_ts`.
    fn put_commit(&mut self, key: &Key, commit_ts: Ts, mut write: Write, computed: bool) -> Result<()> {
        write.overlapped_rollback =
            computed && !self.has_no_record_from(key, commit_ts) && self.reader.is_rolled_back(key, commit_ts)?;
        if write.kind == WriteKind::Lock && records_last_version(key, commit_ts) {
            write.last_version = self.reader.last_version(key, commit_ts)?;
        }
        self.put_record(key, commit_ts, &write);
        Ok(())
    }

    /// Writes a long value to the default column family. Returns a short value, which the caller inlines in the lock or record.
    fn put_value(&mut self, key: &Key, start_ts: Ts, value: &Bytes) -> Option<Bytes> {
        if value.len() <= SHORT_VALUE_MAX {
            return Some(value.clone());
        }
        self.changes.push(Modify::Put {
            cf: Cf::Default,
            key: key.at(start_ts),
            value: value.clone(),
        });
        None
    }

    /// Returns the time that expiries are compared with at `ts`.
    fn time_of(&self, ts: Ts) -> WallTime {
        self.input.concurrency.expiry_clock().time_of(ts)
    }

    /// Returns true if `version` is a put that has not expired at `ts`.
    fn exists(&self, version: Option<&(Ts, Write)>, ts: Ts) -> bool {
        version.is_some_and(|(_, write)| write.is_live(self.time_of(ts)))
    }

    /// Returns the newest put or delete, given the newest record of any kind.
    fn newest_version(&self, key: &Key, newest: Option<&(Ts, Write)>) -> Result<Option<(Ts, Write)>> {
        match newest {
            None => Ok(None),
            Some((_, write)) if write.is_version() => Ok(newest.cloned()),
            Some((ts, write)) => {
                let before = write.last_version.unwrap_or(Ts(ts.0.saturating_sub(1)));
                self.reader.version(key, before)
            }
        }
    }

    /// Deletes all versions and locks of a range.
    fn delete_range(&mut self, start: &Bytes, end: &Bytes, notify_only: bool) -> Result<Output> {
        if notify_only {
            return Ok(Output::Done);
        }
        // Clients know a boundary among raw keys only as the next encoded key, so their range can exceed the region by raw keys.
        let region = self.input.snapshot.region();
        let is_first = start.is_empty() && region.start_key[..] <= base::codec::MIN_ENCODED[..];
        let is_last = base::codec::round_up_boundary(&region.end_key).is_some_and(|rounded| *end == rounded);
        let start = if is_first { &region.start_key } else { start };
        let end = if is_last { &region.end_key } else { end };
        for cf in Cf::TXN {
            self.changes.push(Modify::DeleteRange {
                cf,
                start: start.clone(),
                end: end.clone(),
            });
        }
        let inside = |key: &Key| key.encoded() >= start && (end.is_empty() || key.encoded() < end);
        let deleted = self.input.memory.keys().filter(|key| inside(key));
        self.memory.extend(deleted.map(|key| (key.clone(), None)));
        Ok(Output::Done)
    }
}

/// Returns true if a record without data should point to the previous version. One record in sixteen does. That is often enough
/// for a row that is locked repeatedly, and cheap for other rows. In tests, every record does.
fn records_last_version(key: &Key, commit_ts: Ts) -> bool {
    let hash = key.fingerprint() ^ commit_ts.0;
    cfg!(test) || hash.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 60 == 0
}
