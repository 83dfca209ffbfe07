//! Bugs that can be injected into the client ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// A bug that the client could have.
    pub enum Bug {
        /// `run` repeats the function after a commit with an unknown outcome, without settling it.
        UnknownCommitRetried = "unknown-commit-retried",
    }
}
