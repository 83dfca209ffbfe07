//! The bugs that tests can inject into this crate ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// An injectable bug in the transaction layer.
    pub enum Bug {
        /// A prewrite does not look for records newer than its transaction.
        NoWriteConflictCheck = "no-write-conflict-check",
        /// Reads and prewrites ignore other transactions' locks.
        NoLockCheck = "no-lock-check",
        /// A rollback leaves no record.
        LostRollbackRecord = "lost-rollback-record",
        /// A commit goes below the `min_commit_ts` of its lock.
        MinCommitTsIgnored = "min-commit-ts-ignored",
        /// A new leader serves async commits without first raising `max_ts` to a fresh timestamp.
        MaxTsForgotten = "max-ts-forgotten",
        /// A leader advances the resolved timestamp past existing locks.
        SafeTsPastLocks = "safe-ts-past-locks",
        /// GC drops even the newest version at or below the safe point.
        NewestVersionCollected = "newest-version-collected",
        /// GC drops a delete with only the older records that the leader has, although other replicas may have more.
        DeleteCollectedAlone = "delete-collected-alone",
        /// A prewrite that needs no conflict check does not look for its own transaction's records either.
        LatePrewriteLocksAgain = "late-prewrite-locks-again",
        /// A pessimistic lock is granted after its own rollback.
        LockGrantedAfterRollback = "lock-granted-after-rollback",
        /// A fair lock that meets a newer record skips the must-not-exist check.
        FairInsertUnchecked = "fair-insert-unchecked",
        /// A fair lock on a deleted key is reported although `lock_only_if_exists` left it unlocked.
        FairLockNotTaken = "fair-lock-not-taken",
        /// A read that needs the commit timestamp reads through a lock.
        CommitTsMissing = "commit-ts-missing",
        /// A later rollback erases the rollback record of a primary key.
        PrimaryRollbackErased = "primary-rollback-erased",
        /// A write that was possible only because of a lost lock is reported as a failed assertion.
        LostLockFailsAssertion = "lost-lock-fails-assertion",
        /// A pessimistic lock request waits for an expired lock.
        ExpiredLockAwaited = "expired-lock-awaited",
        /// A region that is closed for a flashback serves every read.
        ReadDuringFlashback = "read-during-flashback",
        /// A read passes over an expired put, and returns the value before it.
        ExpiryUncoversOlderValue = "expiry-uncovers-older-value",
        /// An atomic batch does not look for the record of an earlier attempt.
        BatchAppliedTwice = "batch-applied-twice",
        /// The batches of a group get the same spare start timestamp.
        SpareIssuedTwice = "spare-issued-twice",
        /// An atomic batch that fails leaves no record.
        FailedBatchForgotten = "failed-batch-forgotten",
        /// A prewrite ignores the expiry of a value that its transaction has read.
        CommitAfterExpiry = "commit-after-expiry",
        /// A one-step commit validates its reads in its first snapshot, without a check of the in-memory locks.
        OneStepMissesWritesInFlight = "one-step-misses-writes-in-flight",
    }
}
