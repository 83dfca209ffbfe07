//! Bugs that can be injected into the client ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// A bug that the client could have.
    pub enum Bug {
        /// `run` repeats the function after a commit with an unknown outcome, without settling it.
        UnknownCommitRetried = "unknown-commit-retried",
        /// A request uses the timestamps of a commit token that another request or a settlement has claimed.
        TokenClaimedTwice = "token-claimed-twice",
        /// A commit that a reader has pushed does not validate its reads and guards again.
        PushedCommitNotValidated = "pushed-commit-not-validated",
        /// A batch with a hot counter rolls its other keys back after a lost response, without settling its outcome.
        UnsettledBatchReleased = "unsettled-batch-released",
    }
}
