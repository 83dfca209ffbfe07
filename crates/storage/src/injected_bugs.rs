//! Bugs that can be injected into request handling ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// A bug that request handling could have.
    pub enum Bug {
        /// A compare-and-swap takes no latch.
        SwapWithoutLatch = "swap-without-latch",
        /// A read does not raise `max_ts`, so an async commit can land below it.
        ReadNotRecorded = "read-not-recorded",
        /// A read without a timestamp gets the store's latest one, instead of a new one from PD.
        FirstReadReusesTimestamp = "first-read-reuses-timestamp",
        /// A release wakes no waiter for the lease.
        ReleaseWakesNobody = "release-wakes-nobody",
        /// A feed that has waited for the commits below a consumer's timestamp ignores the other writes in flight.
        AwaitedCheckSkipsWrites = "awaited-check-skips-writes",
        /// Reads do not wait for an import that commits below them.
        ImportLocksNothing = "import-locks-nothing",
        /// A follower read does not wait until the leader's read index is applied.
        FollowerReadBeforeApply = "follower-read-before-apply",
        /// A stale read does not wait until the index of the resolved timestamp is applied.
        StaleReadBeforeApply = "stale-read-before-apply",
        /// A transactional scan that starts after its end fails.
        InvertedScanFails = "inverted-scan-fails",
    }
}
