//! Injected bugs ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// A bug that the simulator must detect.
    pub enum Bug {
        /// A compaction filter also sees pairs that were deleted outside the compaction's inputs.
        FilterSeesDeletedPairs = "filter-sees-deleted-pairs",
        /// A blob file is deleted as soon as the current version stops listing it, although a snapshot may need it.
        BlobFreedUnderSnapshot = "blob-freed-under-snapshot",
        /// An SST and its manifest are synced, but its blob file is not.
        SstDurableBeforeBlob = "sst-durable-before-blob",
        /// A write does not cut its key out of a dead range, so scans skip it.
        DeadRangeSurvivesWrite = "dead-range-survives-write",
    }
}
