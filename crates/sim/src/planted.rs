//! The injected bugs of all crates. Each is enabled by name to show that the simulator detects it.

use crate::options::Workload;

/// An injected bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    Raft(raftstore::planted::Bug),
    Engine(engine::planted::Bug),
    Pd(pd::planted::Bug),
    Txn(txn::planted::Bug),
    Storage(storage::planted::Bug),
    /// The simulator's own transactional clients commit secondary keys before the primary.
    SecondaryBeforePrimary,
}

impl Bug {
    pub fn all() -> Vec<Bug> {
        let raft = raftstore::planted::Bug::ALL.iter().copied().map(Bug::Raft);
        let txn = txn::planted::Bug::ALL.iter().copied().map(Bug::Txn);
        let pd = pd::planted::Bug::ALL.iter().copied().map(Bug::Pd);
        let storage = storage::planted::Bug::ALL.iter().copied().map(Bug::Storage);
        let engine = engine::planted::Bug::ALL.iter().copied().map(Bug::Engine);
        raft.chain(txn)
            .chain(engine)
            .chain(storage)
            .chain(pd)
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
            Bug::SecondaryBeforePrimary => "secondary-before-primary",
        }
    }

    pub fn named(name: &str) -> Option<Bug> {
        Bug::all().into_iter().find(|bug| bug.name() == name)
    }

    /// Returns the workload that must expose the bug.
    pub fn workload(self) -> Workload {
        match self {
            // This bug is rare, and the append workload exposes it soonest.
            Bug::Raft(raftstore::planted::Bug::MergeOverEpoch) => Workload::Append,
            Bug::Raft(raftstore::planted::Bug::IngestOverEpoch | raftstore::planted::Bug::IngestedFileRemovedBeforeSync) => {
                Workload::Elastic
            }
            Bug::Raft(_) => Workload::All,
            Bug::Engine(_) => Workload::Combined,
            Bug::Pd(pd::planted::Bug::TsoBoundNotPersisted) => Workload::Txn,
            Bug::Pd(_) => Workload::Members,
            Bug::Storage(storage::planted::Bug::SwapWithoutLatch) => Workload::Append,
            Bug::Txn(txn::planted::Bug::LatePrewriteLocksAgain) => Workload::Rows,
            Bug::Txn(_) | Bug::Storage(_) | Bug::SecondaryBeforePrimary => Workload::Txn,
        }
    }

    /// The seed at which the search starts. Rare bugs need hundreds of seeds, so their search starts near one that shows them.
    pub fn first_seed(self) -> u64 {
        match self {
            Bug::Raft(raftstore::planted::Bug::MergeOverEpoch) => 1640,
            Bug::Raft(raftstore::planted::Bug::LeaseOverPause) => 300,
            _ => 0,
        }
    }

    /// Whether the bug is enabled on this thread.
    pub(crate) fn is_planted(self) -> bool {
        base::planted::is_planted(self.name())
    }
}
