//! Bugs that can be planted here ([`base::planted`]).

base::planted_bugs! {
    /// A fault that transactions could have.
    pub enum Bug {
        /// A prewrite does not look for records newer than its transaction.
        NoWriteConflictCheck = "no-write-conflict-check",
        /// Reads and prewrites go past others' locks.
        NoLockCheck = "no-lock-check",
        /// A rollback leaves no record.
        LostRollbackRecord = "lost-rollback-record",
        /// A commit goes below the `min_commit_ts` of its lock.
        MinCommitTsIgnored = "min-commit-ts-ignored",
        /// A new leader answers async commits without asking up to which timestamp others read.
        MaxTsForgotten = "max-ts-forgotten",
        /// A leader promises that a time is over although locks are there.
        SafeTsPastLocks = "safe-ts-past-locks",
        /// Of the versions at or below a safe point not even the newest is kept.
        NewestVersionCollected = "newest-version-collected",
        /// A delete is collected with what it hides at the leader, though other copies may hold more.
        DeleteCollectedAlone = "delete-collected-alone",
    }
}
