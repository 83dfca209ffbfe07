//! The injected bugs of all crates. Each is enabled by name to show that the simulator detects it.

use crate::options::Workload;

/// A seed that shows each of the rarer bugs, which saves minutes of searching. When a change to the simulator moves one, the search
/// continues from there.
const FIRST_SEEDS: &[(&str, u64)] = &[
    ("blob-freed-under-snapshot", 4),
    ("commit-after-expiry", 14),
    ("commit-ts-missing", 64),
    ("dead-range-survives-write", 24),
    ("delete-collected-alone", 38),
    ("election-ignores-sync-time", 13),
    ("expired-lock-awaited", 87),
    ("expiry-uncovers-older-value", 12),
    ("feed-ignores-wakes", 52),
    ("feed-resolves-past-locks", 5),
    ("filter-sees-deleted-pairs", 7),
    ("hibernation-needs-all", 1),
    ("ingest-over-epoch", 120),
    ("lease-from-echo-arrival", 5),
    ("lease-until-wake", 7),
    ("lost-lock-fails-assertion", 60),
    ("merge-without-all", 80),
    ("min-commit-ts-ignored", 93),
    ("newest-version-collected", 26),
    ("pd-ids-not-reserved", 31),
    ("pd-lease-ignored", 3),
    ("pd-vote-after-restart", 11),
    ("pushed-commit-not-validated", 16),
    ("read-during-flashback", 35),
    ("safe-ts-past-locks", 7),
    ("snapshot-removed-before-sync", 98),
    ("split-reopens-region", 183),
    ("tso-bound-not-persisted", 10),
    ("unsettled-batch-released", 25),
];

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
        let pd = pd::injected_bugs::Bug::ALL.iter().copied().map(Bug::Pd);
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
            | Bug::Txn(txn::injected_bugs::Bug::MaxTsForgotten | txn::injected_bugs::Bug::PrimaryRollbackErased) => {
                Workload::Races
            }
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
            Bug::Raft(_) => Workload::All,
            Bug::Feed(_) => Workload::Feeds,
            Bug::Client(_)
            | Bug::Txn(
                txn::injected_bugs::Bug::BatchAppliedTwice
                | txn::injected_bugs::Bug::FailedBatchForgotten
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

    /// The seed at which the search starts.
    pub fn first_seed(self) -> u64 {
        let listed = FIRST_SEEDS.iter().find(|(name, _)| *name == self.name());
        listed.map_or(0, |(_, seed)| *seed)
    }

    /// Whether the bug is enabled on this thread.
    pub(crate) fn is_injected(self) -> bool {
        base::injected_bugs::is_injected(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_seeds_name_existing_bugs() {
        for (name, seed) in FIRST_SEEDS {
            assert_eq!(Bug::named(name).map(Bug::first_seed), Some(*seed), "{name}");
        }
    }
}
