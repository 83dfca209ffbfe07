//! The bugs that the simulator can inject into PD ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// A bug that the simulator must detect.
    pub enum Bug {
        /// Timestamps are issued before their bound is durable.
        TsoBoundNotPersisted = "tso-bound-not-persisted",
        /// A leader serves requests after its lease has expired.
        LeaseIgnored = "pd-lease-ignored",
        /// A restarted member votes immediately, although its previous leader may still have a lease.
        VoteAfterRestart = "pd-vote-after-restart",
        /// A copy of a cluster at new addresses continues the schedules of its original.
        MovedClusterKeepsSchedules = "moved-cluster-keeps-schedules",
        /// Ids are issued before their reservation is durable.
        IdsNotReserved = "pd-ids-not-reserved",
        /// A member's removal is acknowledged while the remaining members may still need its vote.
        RemovalNotConfirmed = "pd-removal-not-confirmed",
        /// A leader's timestamps follow its own clock, whatever the other members' clocks show.
        OwnClockTrusted = "pd-own-clock-trusted",
        /// A new leader issues timestamps from the bound on at once, which skips time.
        ElectionSkipsTime = "pd-election-skips-time",
        /// Each reservation of ids covers only the oldest waiting request.
        IdsNotBatched = "pd-ids-not-batched",
    }
}
