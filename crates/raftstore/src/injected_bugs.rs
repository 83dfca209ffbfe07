//! The bugs that the simulator can inject into replication ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// An injectable bug.
    pub enum Bug {
        /// A follower acknowledges an append before its entries are durable.
        AckBeforeFsync = "ack-before-fsync",
        /// A leader counts its own copy of an entry towards the quorum before that copy is durable.
        LeaderCountsUnsynced = "leader-counts-unsynced",
        /// A vote is sent before it is durable.
        VoteBeforePersist = "vote-before-persist",
        /// The leader checks its lease against the time of its last tick instead of now.
        LeaseOverPause = "lease-over-pause",
        /// A session extends a lease from the arrival of an echo, instead of from the heartbeat that it echoes.
        LeaseFromEchoArrival = "lease-from-echo-arrival",
        /// Sessions extend a lease although they are one short of a quorum.
        LeaseFromMinority = "lease-from-minority",
        /// A hibernated leader keeps its lease until it learns that its followers are unreachable.
        LeaseUntilWake = "lease-until-wake",
        /// Requests are served without checking their epoch, term and range.
        NoEpochCheck = "no-epoch-check",
        /// Entries already covered by a raft snapshot are applied again on top of it.
        ApplyTwiceAfterSnapshot = "apply-twice-after-snapshot",
        /// A snapshot's file is deleted before its data is durable. This shows only if the store crashes within that step.
        SnapshotRemovedBeforeSync = "snapshot-removed-before-sync",
        /// A read index is answered without asking a quorum.
        ReadIndexWithoutQuorum = "read-index-without-quorum",
        /// A write that was proposed before a split is applied after it, even if its keys now belong to another region.
        WriteOverSplit = "write-over-split",
        /// A leader serves lease reads while committed entries, such as a split, are unapplied.
        LeaseOverSplit = "lease-over-split",
        /// A source requests the merge commit before all its peers have its log.
        MergeWithoutAll = "merge-without-all",
        /// A target commits a merge although its epoch has changed since the prepare.
        MergeOverEpoch = "merge-over-epoch",
        /// Files are ingested although the region's range or members changed after they were pinned.
        IngestOverEpoch = "ingest-over-epoch",
        /// The feeds of a region do not learn of an import.
        ImportSkipsFeeds = "import-skips-feeds",
        /// An ingested file is deleted before its pairs and the applied index are durable.
        IngestedFileRemovedBeforeSync = "ingested-file-removed-before-sync",
        /// All peers wake at once, and a store that is behind still handles every tick.
        ElectionsNotPaced = "elections-not-paced",
        /// A region stays awake while one of its stores is unreachable.
        HibernationNeedsAll = "hibernation-needs-all",
        /// A response to a heartbeat waits for the follower's unsynced entries, in regions and in PD.
        HeartbeatWaitsForSync = "heartbeat-waits-for-sync",
        /// A campaign is repeated however long the votes take to sync, in regions and in PD.
        ElectionIgnoresSyncTime = "election-ignores-sync-time",
        /// The new regions of a split forget that their parent is closed for a flashback.
        SplitReopensRegion = "split-reopens-region",
        /// A leader compacts the entries that a follower needs in its turn, such as those after its snapshot.
        LogAfterSnapshotNotKept = "log-after-snapshot-not-kept",
        /// The snapshots to a dead or hung store keep their slots.
        StalledReceiverHoldsSlots = "stalled-receiver-holds-slots",
    }
}
