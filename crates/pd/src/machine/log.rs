//! The machine's interface to the replicated log: the proposals that it sends and the events that it receives.

use base::MonoTime;
use proto::ferrite_pd as record;
use proto::ferrite_pd::command::Kind as Command;

use crate::MemberId;

/// Identifies a proposal within one run of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProposalId(pub u64);

/// A command that is proposed to the log.
#[derive(Clone, Debug, PartialEq)]
pub struct Proposal {
    pub id: ProposalId,
    pub command: Command,
}

/// An event that the log delivers to the machine.
#[derive(Clone, Debug, PartialEq)]
pub enum LogEvent {
    /// A committed entry. Indexes are consecutive. `proposal` is set if this run proposed the entry. An entry may have no
    /// command; if this run proposed such an entry, it confirms an earlier membership change.
    Committed {
        index: u64,
        proposal: Option<ProposalId>,
        command: Option<Command>,
    },
    /// A snapshot from another member replaces all commands up to `index`.
    Restored { index: u64, state: Box<record::State> },
    /// The previous leader has transferred its leadership, and issued no timestamp from `next_ms` on. `Leads` follows.
    HandedOver { next_ms: u64 },
    /// This member is now the leader. All commands that were committed earlier have been delivered.
    Leads,
    /// This member is not the leader, and uncommitted proposals may be lost. `leader` is the known leader.
    Follows { leader: Option<MemberId> },
    /// If this member leads, no other member leads before `until`. A new lease replaces the old one, even if it is shorter.
    Lease { until: MonoTime },
    /// A proposal was rejected before it entered the log.
    Refused { proposal: ProposalId, error: crate::Error },
    /// The group needs a snapshot of the machine's current state.
    SnapshotRequested,
    /// This member was removed from the group.
    Removed,
}
