//! Bugs that can be planted here ([`base::planted`]).

base::planted_bugs! {
    /// A fault that replication could have.
    pub enum Bug {
        /// A follower's answer to an append leaves before its entries are durable.
        AckBeforeFsync = "ack-before-fsync",
        /// A vote leaves before it is durable.
        VoteBeforePersist = "vote-before-persist",
        /// The leader checks its lease against the time of its last tick instead of now.
        LeaseOverPause = "lease-over-pause",
        /// Requests are served whatever epoch, term and range they carry.
        NoEpochCheck = "no-epoch-check",
        /// Entries already covered by a raft snapshot are applied again on top of it.
        ApplyTwiceAfterSnapshot = "apply-twice-after-snapshot",
        /// The file of a raft snapshot goes before its data is durable: shows only if the store ends within that step.
        SnapshotRemovedBeforeSync = "snapshot-removed-before-sync",
        /// A read index is answered without asking a quorum.
        ReadIndexWithoutQuorum = "read-index-without-quorum",
        /// A write that was proposed before a split is applied after it, wherever its keys lie now.
        WriteOverSplit = "write-over-split",
        /// A leader answers reads under its lease although what is committed, a split say, is not applied yet.
        LeaseOverSplit = "lease-over-split",
        /// A source asks to be taken over before all its peers hold its log.
        MergeWithoutAll = "merge-without-all",
        /// A target takes a region over whatever happened to it since that was prepared.
        MergeOverEpoch = "merge-over-epoch",
        /// Files are ingested although the region's range or members changed after they were pinned.
        IngestOverEpoch = "ingest-over-epoch",
        /// An ingested file is deleted before its pairs and the applied index are durable.
        IngestedFileRemovedBeforeSync = "ingested-file-removed-before-sync",
    }
}
