//! The bugs that the recovery model must find. See [`base::injected_bugs`](mod@base::injected_bugs).

base::injected_bugs! {
    /// A bug in a job.
    pub enum Bug {
        /// A restored cluster accepts the certificates that the source had revoked.
        RestoreForgetsRevocations = "restore-forgets-revocations",
        /// A standby accepts the certificates that its primary has revoked.
        StandbyForgetsRevocations = "standby-forgets-revocations",
        /// A divided standby takes a recovery point before all parts have reached it.
        StandbyIgnoresSlowPart = "standby-ignores-slow-part",
        /// A primary that is told to follow its own standby asks for a confirmation to overwrite its keys.
        SwapIsNotNoticed = "swap-is-not-noticed",
        /// `backup schedule run` is satisfied by a resumed backup, whose snapshot is older than that command.
        ResumedBackupServesLaterRequest = "resumed-backup-serves-later-request",
        /// A copy of a cluster writes to the directory of its original.
        OwnerIsNotChecked = "owner-is-not-checked",
        /// `latest` replaces a cluster's data with a backup of its copy.
        LatestTrustsCopy = "latest-trusts-copy",
    }
}
