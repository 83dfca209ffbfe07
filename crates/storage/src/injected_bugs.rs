//! Bugs that can be injected into request handling ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// A bug that request handling could have.
    pub enum Bug {
        /// A compare-and-swap takes no latch.
        SwapWithoutLatch = "swap-without-latch",
        /// A read does not raise `max_ts`, so an async commit can land below it.
        ReadNotRecorded = "read-not-recorded",
        /// A follower read does not wait until the leader's read index is applied.
        FollowerReadBeforeApply = "follower-read-before-apply",
        /// A stale read does not wait until the index of the resolved timestamp is applied.
        StaleReadBeforeApply = "stale-read-before-apply",
        /// A transactional scan that starts after its end fails.
        InvertedScanFails = "inverted-scan-fails",
    }
}
