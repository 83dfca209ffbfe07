//! [`Error`]: why a transactional request failed.

use base::Ts;
use bytes::Bytes;
use engine::kv;
use proto::ferrite_raft::Cause;

use crate::command::Assertion;
use crate::key::Key;
use crate::lock::Locked;

pub type Result<T> = std::result::Result<T, Error>;

/// The check that found a write conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConflictReason {
    /// Prewrite of an optimistic transaction.
    Optimistic,
    /// A pessimistic lock request. The client should retry with a newer `for_update_ts`.
    PessimisticRetry,
    /// The transaction itself was rolled back.
    SelfRolledBack,
    /// A read with `ReadCommittedCheckTs` found a newer version.
    RcCheckTs,
    /// A constraint check that a pessimistic transaction deferred until prewrite.
    LazyUniquenessCheck,
    /// Prewrite of a pessimistic transaction, on a key that it never locked.
    NotLockedKeyConflict,
}

/// One edge of a deadlock: `waiter` waits for `holder` over `key` (a user key).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitFor {
    pub waiter: Ts,
    pub holder: Ts,
    pub key: Bytes,
    pub key_hash: u64,
    /// The tag from the client's request, returned unchanged.
    pub resource_group_tag: Bytes,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Another transaction's lock blocks the request. The client resolves it and retries.
    #[error("key is locked by transaction {}", .0.lock.start_ts)]
    Locked(Box<Locked>),
    /// The key has a record that is too new for the transaction.
    #[error("write conflict of transaction {start_ts} with {conflict_start_ts}, committed at {conflict_commit_ts}")]
    WriteConflict {
        start_ts: Ts,
        conflict_start_ts: Ts,
        conflict_commit_ts: Ts,
        key: Key,
        /// User key of the transaction's primary.
        primary: Bytes,
        reason: ConflictReason,
    },
    #[error("key already exists")]
    AlreadyExists { key: Key },
    #[error("deadlock: transaction {start_ts} waits for {holder}")]
    Deadlock {
        start_ts: Ts,
        holder: Ts,
        key: Key,
        /// Hash of the key over which the cycle was found.
        deadlock_key_hash: u64,
        /// The user key that the victim holds and another transaction in the chain waits for.
        deadlock_key: Bytes,
        chain: Vec<WaitFor>,
    },
    #[error("commit at {commit_ts} of transaction {start_ts} is below its min_commit_ts {min_commit_ts}")]
    CommitTsExpired {
        start_ts: Ts,
        commit_ts: Ts,
        min_commit_ts: Ts,
        key: Key,
    },
    /// The key has neither a lock nor a record of the transaction.
    #[error("transaction {start_ts} is not found")]
    TxnNotFound { start_ts: Ts, key: Key },
    /// A commit found no lock of the transaction.
    #[error("lock of transaction {start_ts} is not found")]
    TxnLockNotFound { start_ts: Ts, commit_ts: Ts, key: Key },
    /// The prewrite of a pessimistic transaction found that its lock is lost.
    #[error("pessimistic lock of transaction {start_ts} is not found")]
    PessimisticLockNotFound { start_ts: Ts, key: Key },
    /// A pessimistic lock request arrived after the transaction was rolled back on the key.
    #[error("pessimistic lock of transaction {start_ts} was rolled back")]
    PessimisticLockRolledBack { start_ts: Ts, key: Key },
    /// The transaction already holds a lock on the key, of a kind that the request cannot replace.
    #[error("lock of transaction {start_ts} is not of the expected kind")]
    LockKindMismatch { start_ts: Ts, key: Key },
    /// The request contradicts the transaction's commit, as a rollback does.
    #[error("transaction {start_ts} is committed at {commit_ts}")]
    Committed { start_ts: Ts, commit_ts: Ts, key: Key },
    #[error("assertion failed on a key of transaction {start_ts}")]
    AssertionFailed {
        start_ts: Ts,
        key: Key,
        assertion: Assertion,
        existing_start_ts: Ts,
        existing_commit_ts: Ts,
    },
    /// The transaction's lock on the checked key names another key as its primary.
    #[error("key is not the primary of transaction {}", .0.lock.start_ts)]
    PrimaryMismatch(Box<Locked>),
    /// The TSO has not issued this timestamp. Accepting it would push the store's later commits above all readers.
    #[error("timestamp {ts} is in the future (the limit is {limit}): use a timestamp issued by PD")]
    TsTooLarge { ts: Ts, limit: Ts },
    /// GC may have removed versions that the transaction or snapshot needs.
    #[error("timestamp {ts} is older than the GC safe point {safe_point}: start a new transaction, or read at a newer timestamp")]
    BelowSafePoint { ts: Ts, safe_point: Ts },
    /// A break in history has changed the keys without leaving versions.
    #[error(
        "the keys cannot be read at timestamp {ts}, because {cause} at {at} has changed their history: start a new \
         transaction, or read at a newer timestamp"
    )]
    BrokenHistory { ts: Ts, cause: Cause, at: Ts },
    /// The request contradicts itself.
    #[error("bad request: {reason}")]
    Invalid { reason: &'static str },
    /// A stored key, lock or record is corrupt or has an unknown format.
    #[error("stored {what} is corrupt")]
    Corrupt { what: &'static str },
    /// The region could not serve the request. If `proposed` is true, a write was in flight and its outcome may be unknown.
    #[error("region is unavailable")]
    Region { proposed: bool, source: kv::Error },
    #[error("storage engine failed")]
    Engine(#[from] engine::Error),
}
