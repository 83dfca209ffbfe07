//! The injected bugs of all crates. Each is enabled by name to show that the simulator detects it.

use crate::options::Workload;

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    Raft(raftstore::injected_bugs::Bug),
    Engine(engine::injected_bugs::Bug),
    Pd(pd::injected_bugs::Bug),
    Txn(txn::injected_bugs::Bug),
    Storage(storage::injected_bugs::Bug),
    Feed(feed::injected_bugs::Bug),
    Client(client::injected_bugs::Bug),
    /// The simulator's own transactional clients commit secondary keys before the primary.
    SecondaryBeforePrimary,
}

impl Bug {
    pub fn all() -> Vec<Bug> {
        let raft = raftstore::injected_bugs::Bug::ALL.iter().copied().map(Bug::Raft);
        let txn = txn::injected_bugs::Bug::ALL.iter().copied().map(Bug::Txn);
        // Only the recovery model moves a cluster, and its tests catch that bug.
        let is_simulated = |bug: &pd::injected_bugs::Bug| *bug != pd::injected_bugs::Bug::MovedClusterKeepsSchedules;
        let pd = pd::injected_bugs::Bug::ALL.iter().copied().filter(is_simulated).map(Bug::Pd);
        let storage = storage::injected_bugs::Bug::ALL.iter().copied().map(Bug::Storage);
        let engine = engine::injected_bugs::Bug::ALL.iter().copied().map(Bug::Engine);
        raft.chain(txn)
            .chain(engine)
            .chain(storage)
            .chain(pd)
            .chain(feed::injected_bugs::Bug::ALL.iter().copied().map(Bug::Feed))
            .chain(client::injected_bugs::Bug::ALL.iter().copied().map(Bug::Client))
            .chain([Bug::SecondaryBeforePrimary])
            .collect()
    }

    pub fn name(self) -> &'static str {
        match self {
            Bug::Raft(bug) => bug.name(),
            Bug::Engine(bug) => bug.name(),
            Bug::Pd(bug) => bug.name(),
            Bug::Txn(bug) => bug.name(),
            Bug::Storage(bug) => bug.name(),
            Bug::Feed(bug) => bug.name(),
            Bug::Client(bug) => bug.name(),
            Bug::SecondaryBeforePrimary => "secondary-before-primary",
        }
    }

    pub fn named(name: &str) -> Option<Bug> {
        Bug::all().into_iter().find(|bug| bug.name() == name)
    }

    /// Returns the workload that must expose the bug.
    pub fn workload(self) -> Workload {
        match self {
            Bug::Raft(
                raftstore::injected_bugs::Bug::ApplyTwiceAfterSnapshot
                | raftstore::injected_bugs::Bug::IngestedFileRemovedBeforeSync
                | raftstore::injected_bugs::Bug::LeaderCountsUnsynced
                | raftstore::injected_bugs::Bug::LeaseOverSplit
                | raftstore::injected_bugs::Bug::MergeOverEpoch
                | raftstore::injected_bugs::Bug::ReadIndexWithoutQuorum
                | raftstore::injected_bugs::Bug::VoteBeforePersist
                | raftstore::injected_bugs::Bug::WriteOverSplit,
            )
            | Bug::Storage(storage::injected_bugs::Bug::ReadNotRecorded)
            | Bug::Txn(
                txn::injected_bugs::Bug::ExpiredLockAwaited
                | txn::injected_bugs::Bug::LockGrantedAfterRollback
                | txn::injected_bugs::Bug::MaxTsForgotten
                | txn::injected_bugs::Bug::MinCommitTsIgnored
                | txn::injected_bugs::Bug::PrimaryRollbackErased,
            ) => Workload::Races,
            Bug::Raft(raftstore::injected_bugs::Bug::IngestOverEpoch) => Workload::Elastic,
            Bug::Raft(raftstore::injected_bugs::Bug::ElectionsNotPaced | raftstore::injected_bugs::Bug::HibernationNeedsAll)
            | Bug::Pd(pd::injected_bugs::Bug::IdsNotBatched) => Workload::Overload,
            Bug::Raft(raftstore::injected_bugs::Bug::SplitReopensRegion)
            | Bug::Txn(txn::injected_bugs::Bug::ReadDuringFlashback) => Workload::Flashback,
            Bug::Raft(
                raftstore::injected_bugs::Bug::HeartbeatWaitsForSync | raftstore::injected_bugs::Bug::ElectionIgnoresSyncTime,
            ) => Workload::Progress,
            Bug::Raft(
                raftstore::injected_bugs::Bug::LeaseFromEchoArrival
                | raftstore::injected_bugs::Bug::LeaseFromMinority
                | raftstore::injected_bugs::Bug::LeaseOverPause
                | raftstore::injected_bugs::Bug::LeaseUntilWake,
            ) => Workload::Leases,
            Bug::Raft(
                raftstore::injected_bugs::Bug::LogAfterSnapshotNotKept | raftstore::injected_bugs::Bug::StalledReceiverHoldsSlots,
            ) => Workload::Absence,
            Bug::Raft(raftstore::injected_bugs::Bug::ImportSkipsFeeds) => Workload::Feeds,
            Bug::Raft(_) => Workload::All,
            Bug::Feed(_) | Bug::Storage(storage::injected_bugs::Bug::AwaitedCheckSkipsWrites) => Workload::Feeds,
            Bug::Client(_)
            | Bug::Storage(
                storage::injected_bugs::Bug::FirstReadReusesTimestamp | storage::injected_bugs::Bug::ReleaseWakesNobody,
            )
            | Bug::Txn(
                txn::injected_bugs::Bug::BatchAppliedTwice
                | txn::injected_bugs::Bug::FailedBatchForgotten
                | txn::injected_bugs::Bug::SpareIssuedTwice
                | txn::injected_bugs::Bug::CommitAfterExpiry
                | txn::injected_bugs::Bug::OneStepMissesWritesInFlight
                | txn::injected_bugs::Bug::ExpiryUncoversOlderValue,
            ) => Workload::Apps,
            Bug::Engine(_) => Workload::Combined,
            Bug::Pd(pd::injected_bugs::Bug::TsoBoundNotPersisted) => Workload::Txn,
            Bug::Pd(_) => Workload::Members,
            Bug::Storage(storage::injected_bugs::Bug::SwapWithoutLatch) => Workload::Append,
            Bug::Txn(
                txn::injected_bugs::Bug::FairInsertUnchecked
                | txn::injected_bugs::Bug::FairLockNotTaken
                | txn::injected_bugs::Bug::LatePrewriteLocksAgain
                | txn::injected_bugs::Bug::LostLockFailsAssertion,
            ) => Workload::Rows,
            Bug::Txn(_) | Bug::Storage(_) | Bug::SecondaryBeforePrimary => Workload::Txn,
        }
    }

    /// Whether the bug is enabled on this thread.
    pub(crate) fn is_injected(self) -> bool {
        base::injected_bugs::is_injected(self.name())
    }
}
