//! The bugs that tests can inject into this crate ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// An injectable bug in change feeds.
    pub enum Bug {
        /// The incremental scan sends only the newest version of each key.
        FeedScanSkipsVersions = "feed-scan-skips-versions",
        /// The resolved timestamp ignores the locks that existed before a region was observed.
        FeedResolvesPastLocks = "feed-resolves-past-locks",
        /// A region keeps the resolved timestamp of the idle regions although its replicas have woken or do not respond.
        FeedIgnoresWakes = "feed-ignores-wakes",
    }
}
