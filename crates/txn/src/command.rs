//! Transactional commands and their outputs. Reads are not commands, because they bypass the scheduler.
//!
//! Every command is idempotent, because a client sends it again when the response is lost.

use base::Ts;
use base::expiry::Ttl;
use bytes::Bytes;

use crate::apply::{Apply, Verdict};
use crate::gc::SafePoints;
use crate::key::Key;
use crate::lock::Locked;
use crate::read_set::ReadSet;
use crate::scheduler::TaskId;

/// A command on one region.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    Prewrite(Prewrite),
    Commit(Commit),
    Apply(Apply),
    /// Rolls back one key. If `current_ts` is not zero, the lock must have expired by then.
    Cleanup {
        key: Key,
        start_ts: Ts,
        current_ts: Ts,
    },
    /// Rolls back keys of one transaction.
    Rollback {
        keys: Vec<Key>,
        start_ts: Ts,
    },
    PessimisticLock(PessimisticLock),
    /// Releases pessimistic locks of the transaction up to `for_update_ts`.
    PessimisticRollback {
        keys: Vec<Key>,
        start_ts: Ts,
        for_update_ts: Ts,
        /// If set, the command continues to scan the region's locks from this encoded key after it has processed `keys`. A
        /// command without keys only scans: it writes nothing and needs no latches. Its `Outcome::next` holds the keys that it
        /// found, which are then processed under their latches.
        scan: Option<Bytes>,
    },
    /// Extends the TTL of the primary lock.
    HeartBeat {
        primary: Key,
        start_ts: Ts,
        advise_ttl_ms: u64,
        /// Raises the lock's `min_commit_ts`, unless it is zero.
        min_commit_ts: Ts,
        /// Sets [`Lock::stops_pushes`](crate::Lock::stops_pushes).
        stops_pushes: bool,
    },
    CheckTxnStatus(CheckTxnStatus),
    /// Returns the status of the secondary keys of an async commit. Rolls back a key that is neither prewritten nor committed.
    CheckSecondaryLocks {
        keys: Vec<Key>,
        start_ts: Ts,
        /// See [`CheckTxnStatus::conflicts_after`].
        conflicts_after: Ts,
    },
    ResolveLock(ResolveLock),
    /// Deletes the records of `keys` that no read at or above `safe_point` needs, as far as they fit one write.
    Gc {
        safe_point: SafePoints,
        keys: Vec<Key>,
    },
    /// Persists the in-memory pessimistic locks before the region's leader or range changes, and disables new ones for a while.
    /// Without keys it only scans, as [`Command::PessimisticRollback`] does.
    PersistLocks {
        keys: Vec<Key>,
    },
    /// Deletes all versions in the encoded range `[start, end)`, outside of any transaction. An empty end means the end of the
    /// region. With `notify_only`, it deletes nothing.
    DeleteRange {
        start: Bytes,
        end: Bytes,
        notify_only: bool,
    },
    /// Keeps all other commands out of the region, from its response until [`Event::Release`](crate::scheduler::Event::Release).
    Hold,
}

impl Command {
    /// Returns the keys that the command reads and writes. A range delete and the scan step of a sweep have none.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let (mut mutations, mut locks): (&[Mutation], &[LockKey]) = (&[], &[]);
        let (mut found, mut keys): (&[(Key, Ts)], &[Key]) = (&[], &[]);
        match self {
            Command::Prewrite(prewrite) => mutations = &prewrite.mutations,
            Command::Apply(apply) => keys = apply.keys(),
            Command::PessimisticLock(lock) => locks = &lock.keys,
            Command::Commit(Commit { keys: all, .. })
            | Command::Rollback { keys: all, .. }
            | Command::PessimisticRollback { keys: all, .. }
            | Command::CheckSecondaryLocks { keys: all, .. }
            | Command::Gc { keys: all, .. }
            | Command::PersistLocks { keys: all }
            | Command::ResolveLock(ResolveLock::Lite { keys: all, .. }) => keys = all,
            Command::ResolveLock(ResolveLock::Region { found: all, .. }) => found = all,
            Command::Cleanup { key, .. }
            | Command::HeartBeat { primary: key, .. }
            | Command::CheckTxnStatus(CheckTxnStatus { primary: key, .. }) => keys = std::slice::from_ref(key),
            Command::DeleteRange { .. } | Command::Hold => {}
        }
        // At most one of the lists has keys. Chaining them gives one iterator type without an allocation.
        let mutations = mutations.iter().map(|mutation| &mutation.key);
        let (locks, found) = (locks.iter().map(|lock| &lock.key), found.iter().map(|(key, _)| key));
        mutations.chain(locks).chain(found).chain(keys)
    }

    /// Returns the reads of a one-step commit, which are not among [`Command::keys`].
    pub(crate) fn reads(&self) -> Option<&ReadSet> {
        match self {
            Command::Prewrite(prewrite) => prewrite.reads.as_deref(),
            _ => None,
        }
    }

    /// Whether the command can store new values or take locks for them. Only such commands are rejected on an almost full disk:
    /// readers and GC depend on the others.
    pub fn adds_data(&self) -> bool {
        match self {
            Command::Prewrite(prewrite) => prewrite.mutations.iter().any(|mutation| mutation.op.value().is_some()),
            Command::Apply(apply) => apply.adds_data(),
            Command::PessimisticLock(_) => true,
            _ => false,
        }
    }

    /// Whether the command removes garbage, or locks that keep GC from advancing. Only such commands run on a full disk. A client's
    /// rollback does not, because each rejected prewrite would leave records.
    pub fn serves_gc(&self) -> bool {
        matches!(
            self,
            Command::Gc { .. }
                | Command::Commit(_)
                | Command::Cleanup { .. }
                | Command::PessimisticRollback { .. }
                | Command::CheckTxnStatus(_)
                | Command::CheckSecondaryLocks { .. }
                | Command::ResolveLock(_)
        )
    }

    /// Returns the encoded keys that the command writes, locks or checks.
    pub fn ranges(&self) -> impl Iterator<Item = engine::kv::Range> {
        let keys = self.keys().map(|key| engine::kv::Range::key(key.encoded().clone()));
        keys.chain(self.reads().into_iter().flat_map(ReadSet::read_ranges))
    }

    /// Whether the command starts new work. The others only end transactions or remove garbage, which a closed range must allow.
    pub fn starts_work(&self) -> bool {
        matches!(
            self,
            Command::Prewrite(_) | Command::Apply(_) | Command::PessimisticLock(_) | Command::DeleteRange { .. }
        )
    }

    /// The greatest of the timestamps that the command reads at or stores. PD must have issued it.
    pub fn max_ts(&self) -> Ts {
        // In these fields, the maximum timestamp stands for "now" or "all".
        let given = |ts: Ts| if ts == Ts::MAX { Ts::default() } else { ts };
        match self {
            Command::Prewrite(prewrite) => prewrite.start_ts.max(prewrite.for_update_ts).max(prewrite.min_commit_ts),
            Command::Apply(apply) => apply.start_timestamps().max().unwrap_or_default(),
            Command::PessimisticLock(lock) => lock.start_ts.max(lock.for_update_ts).max(lock.min_commit_ts),
            Command::Commit(Commit { start_ts, commit_ts, .. })
            | Command::ResolveLock(ResolveLock::Lite { start_ts, commit_ts, .. }) => *start_ts.max(commit_ts),
            Command::ResolveLock(ResolveLock::Region { txns, .. }) => {
                let greatest = txns.iter().map(|(start_ts, commit_ts)| *start_ts.max(commit_ts)).max();
                greatest.unwrap_or_default()
            }
            Command::CheckTxnStatus(check) => check.start_ts.max(given(check.caller_start_ts)).max(given(check.current_ts)),
            Command::Cleanup {
                start_ts, current_ts, ..
            } => given(*current_ts).max(*start_ts),
            Command::HeartBeat { min_commit_ts, .. } => *min_commit_ts,
            Command::Rollback { start_ts, .. } | Command::CheckSecondaryLocks { start_ts, .. } => *start_ts,
            Command::PessimisticRollback { .. }
            | Command::Gc { .. }
            | Command::PersistLocks { .. }
            | Command::DeleteRange { .. }
            | Command::Hold => Ts::default(),
        }
    }

    /// Returns the approximate size of the command's keys and values.
    pub fn bytes(&self) -> u64 {
        let keys: usize = self.keys().map(|key| key.encoded().len()).sum();
        let values = match self {
            Command::Prewrite(prewrite) => {
                let secondaries = prewrite.secondaries.iter().flatten().map(Bytes::len);
                let values = prewrite
                    .mutations
                    .iter()
                    .map(|mutation| mutation.op.value().map_or(0, Bytes::len));
                secondaries.chain(values).chain(self.reads().map(ReadSet::bytes)).sum()
            }
            Command::Apply(apply) => apply.value_bytes(),
            _ => 0,
        };
        (keys + values) as u64
    }

    /// Returns the name for logs and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Command::Prewrite(_) => "prewrite",
            Command::Commit(_) => "commit",
            Command::Apply(_) => "apply",
            Command::Cleanup { .. } => "cleanup",
            Command::Rollback { .. } => "rollback",
            Command::PessimisticLock(_) => "pessimistic_lock",
            Command::PessimisticRollback { .. } => "pessimistic_rollback",
            Command::HeartBeat { .. } => "heart_beat",
            Command::CheckTxnStatus(_) => "check_txn_status",
            Command::CheckSecondaryLocks { .. } => "check_secondary_locks",
            Command::ResolveLock(_) => "resolve_lock",
            Command::Gc { .. } => "collect",
            Command::PersistLocks { .. } => "store_locks",
            Command::DeleteRange { .. } => "delete_range",
            Command::Hold => "hold",
        }
    }
}

/// The first phase: locks keys and writes their values (Percolator, section 2.2). With 1PC, it commits immediately.
#[derive(Clone, Debug, PartialEq)]
pub struct Prewrite {
    pub mutations: Vec<Mutation>,
    /// User key.
    pub primary: Bytes,
    pub start_ts: Ts,
    pub ttl_ms: u64,
    pub txn_size: u64,
    /// Above zero in pessimistic transactions.
    pub for_update_ts: Ts,
    /// The client's lower bound for the commit timestamp, or zero.
    pub min_commit_ts: Ts,
    /// The upper bound for the commit timestamp of async commit and 1PC, or zero.
    pub max_commit_ts: Ts,
    /// Set for async commit. It lists the user keys of all secondaries, which are stored only in the primary lock.
    pub secondaries: Option<Vec<Bytes>>,
    pub one_phase: bool,
    /// The client guarantees that no other transaction writes these keys.
    pub skip_constraint_check: bool,
    pub assertion_level: AssertionLevel,
    /// An earlier attempt of this request may have succeeded.
    pub is_retry: bool,
    /// The number of this flush in a pipelined transaction, and otherwise zero. Such a transaction is optimistic and flushes its
    /// writes while it runs. A later flush replaces the writes of an earlier one.
    pub generation: u64,
    /// Marks writes that a change feed may omit, such as those of TiCDC itself, or is zero. It is stored in the locks and commit
    /// records.
    pub txn_source: u64,
    /// Set for a one-step commit, which is a 1PC at a timestamp at which these reads still hold.
    pub reads: Option<Box<ReadSet>>,
    /// Unless this is zero, the transaction never commits a key after another one has committed that key above this timestamp. It
    /// is stored in the locks.
    pub conflicts_after: Ts,
}

impl Prewrite {
    pub fn is_pessimistic(&self) -> bool {
        self.for_update_ts.is_some()
    }
}

/// What a transaction does with one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    Put(Bytes),
    Delete,
    Lock,
    /// A put that fails if the key exists.
    Insert(Bytes),
    /// Fails if the key exists; leaves no lock.
    CheckNotExists,
    /// The sweep's delete of the put with this commit timestamp. It does nothing unless that put has expired, is still the newest
    /// version, and has no lock or conflicting record above it. So it never fails a prewrite.
    Expire {
        commit_ts: Ts,
    },
}

impl Op {
    /// Returns the value of a put or insert.
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            Op::Put(value) | Op::Insert(value) => Some(value),
            Op::Delete | Op::Lock | Op::CheckNotExists | Op::Expire { .. } => None,
        }
    }

    pub(crate) fn must_not_exist(&self) -> bool {
        matches!(self, Op::Insert(_) | Op::CheckNotExists)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Mutation {
    pub key: Key,
    pub op: Op,
    /// Only a put or an insert has one.
    pub ttl: Ttl,
    /// Unless this is zero, the transaction relies on the value that the key had then, and must commit before that expires.
    pub read_ts: Ts,
    pub assertion: Assertion,
    pub check: PessimisticCheck,
    /// The pessimistic lock must have exactly this `for_update_ts`.
    pub expected_for_update_ts: Option<Ts>,
}

/// How a pessimistic transaction's prewrite checks a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PessimisticCheck {
    /// The key was not locked, and needs no lock.
    #[default]
    Skip,
    /// The key must have the transaction's pessimistic lock.
    Locked,
    /// The key was not locked, and is checked as in an optimistic transaction.
    Constraint,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Assertion {
    #[default]
    None,
    Exists,
    NotExists,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AssertionLevel {
    #[default]
    Off,
    /// Checks only the keys whose records are read anyway.
    Fast,
    Strict,
}

/// The second phase: replaces locks with commit records.
#[derive(Clone, Debug, PartialEq)]
pub struct Commit {
    pub keys: Vec<Key>,
    pub start_ts: Ts,
    pub commit_ts: Ts,
}

#[derive(Clone, Debug, PartialEq)]
pub struct PessimisticLock {
    pub keys: Vec<LockKey>,
    /// User key.
    pub primary: Bytes,
    pub start_ts: Ts,
    pub ttl_ms: u64,
    pub for_update_ts: Ts,
    /// The transaction holds no lock yet, so it cannot be part of a deadlock.
    pub is_first_lock: bool,
    pub wait: Wait,
    pub return_values: bool,
    pub check_existence: bool,
    /// Does not lock keys that do not exist.
    pub lock_only_if_exists: bool,
    pub min_commit_ts: Ts,
    /// Fair locking: if the key has a newer record, grants the lock and reports the conflict instead of failing.
    pub allow_conflict: bool,
    /// A time that snapshots have reached. A value that has expired between `for_update_ts` and then conflicts, as a delete would.
    pub expiry_time: base::WallTime,
    pub resource_group_tag: Bytes,
}

#[derive(Clone, Debug, PartialEq)]
pub struct LockKey {
    pub key: Key,
    /// Fails if the key exists. Used before an insert.
    pub should_not_exist: bool,
    /// Requests a shared lock, which excludes writers but not other shared locks.
    pub is_shared: bool,
}

/// How long a pessimistic lock request waits for another transaction's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    No,
    /// The store's configured timeout.
    Default,
    Millis(u64),
}

/// Reads the status of a transaction from its primary key, and rolls it back if it is abandoned.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckTxnStatus {
    pub primary: Key,
    pub start_ts: Ts,
    /// The timestamp of a reader that needs to bypass the lock, or zero. `min_commit_ts` is pushed above it.
    pub caller_start_ts: Ts,
    /// The time against which the TTL is checked. At the maximum timestamp, every lock has expired.
    pub current_ts: Ts,
    /// Rolls back instead of returning `TxnNotFound` if the key has neither a lock nor a record of the transaction.
    pub rollback_if_not_exist: bool,
    /// Treats an async commit as a 2PC transaction.
    pub force_sync_commit: bool,
    /// The caller met a pessimistic lock. An expired pessimistic primary lock is then released without a rollback record.
    pub resolving_pessimistic_lock: bool,
    pub verify_is_primary: bool,
    /// The transaction's [`Prewrite::conflicts_after`], or zero. It limits the search for its record.
    pub conflicts_after: Ts,
}

/// Commits or rolls back the locks of transactions whose outcome is known.
#[derive(Clone, Debug, PartialEq)]
pub enum ResolveLock {
    /// Resolves the given keys of one transaction. A `commit_ts` of zero rolls back.
    Lite { start_ts: Ts, commit_ts: Ts, keys: Vec<Key> },
    /// Resolves all locks in the region that belong to `txns`, a list of `(start_ts, commit_ts)` sorted by `start_ts`.
    Region {
        txns: Vec<(Ts, Ts)>,
        /// The locks that the scan found or the request named, each with its `start_ts`.
        found: Vec<(Key, Ts)>,
        /// If set, the scan continues from this encoded key (empty at first) after `found`, as in
        /// [`Command::PessimisticRollback`].
        scan: Option<Bytes>,
    },
}

/// The result of a [`Command`].
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// The output of a cleanup, rollback, resolve or range delete.
    Done,
    /// The task that must be released.
    Held(TaskId),
    /// `commit_ts` is the actual commit timestamp. It differs from the requested one if an earlier 1PC attempt committed.
    Committed {
        commit_ts: Ts,
    },
    Prewritten(Prewritten),
    /// `spare` is the first of the timestamps that the batch has asked for.
    Applied {
        verdict: Verdict,
        spare: Option<Ts>,
    },
    /// In the order of the request's keys.
    PessimisticLocked(Vec<LockResult>),
    /// The lock's TTL in milliseconds, counted from the physical part of `start_ts`.
    HeartBeat {
        ttl_ms: u64,
    },
    Status(TxnStatus),
    Secondaries(SecondaryStatus),
    GcProgress {
        /// The number of deleted records, not counting their values.
        deleted: u64,
        /// This many of the first keys have no garbage left.
        keys_done: usize,
    },
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Prewritten {
    /// The conflicting locks of other transactions. If there are any, nothing was written.
    pub locked: Vec<Locked>,
    /// Not zero exactly when async commit was used.
    pub min_commit_ts: Ts,
    /// Not zero exactly when the transaction was committed with 1PC.
    pub one_phase_commit_ts: Ts,
    /// The last timestamp at which the transaction may commit, and the key that then expires; see [`Mutation::read_ts`].
    pub commit_ts_limit: Option<(Ts, Key)>,
}

impl Prewritten {
    pub(crate) fn blocked_by(locked: Vec<Locked>) -> Prewritten {
        Prewritten {
            locked,
            ..Prewritten::default()
        }
    }
}

/// The result of locking one key.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LockResult {
    /// Set only if the request asked for values.
    pub value: Option<Bytes>,
    /// Valid only if the request asked for values or existence.
    pub exists: bool,
    /// Whether the existing value will expire.
    pub has_expiry: bool,
    /// If not zero, the lock was granted despite a record at this timestamp, above `for_update_ts`. `value` is as of that record.
    pub conflict_ts: Ts,
}

/// The status of a transaction according to its primary key.
#[derive(Clone, Debug, PartialEq)]
pub enum TxnStatus {
    /// The primary is still locked. `pushed` is true if the transaction can commit only above the caller.
    Locked {
        locked: Locked,
        pushed: bool,
    },
    Committed {
        commit_ts: Ts,
    },
    /// The transaction was already rolled back.
    RolledBack,
    /// The lock had expired, and this command rolled it back.
    TtlExpired,
    /// This command released an expired pessimistic lock. The transaction may still commit without it.
    PessimisticReleased,
    /// There was no lock or record, and this command wrote a rollback record.
    NotExistRolledBack,
    /// There was no lock or record. Nothing was written, because the caller is resolving a pessimistic lock.
    NotExistIgnored,
}

#[derive(Clone, Debug, PartialEq)]
pub enum SecondaryStatus {
    /// All keys are still locked.
    Locked(Vec<Locked>),
    Committed {
        commit_ts: Ts,
    },
    RolledBack,
}
