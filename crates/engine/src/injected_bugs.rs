//! Injected bugs ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// A bug that the simulator must detect.
    pub enum Bug {
        /// A compaction filter also sees pairs that were deleted outside the compaction's inputs.
        FilterSeesDeletedPairs = "filter-sees-deleted-pairs",
    }
}
