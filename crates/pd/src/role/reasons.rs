//! What the status reports about the roles.
//!
//! One cluster cannot know whether the other one is lost. So no advice here is a promotion or the removal of a fence, either of
//! which can leave two primaries. Repeating a switchover is always safe.

use std::collections::BTreeSet;

use super::injected_bugs::{self, Bug};
use super::{Entry, Extent, Role, Roles};

/// The status has this many reasons of each kind. `ferrite ctl job` lists all records.
const REASONS_MAX: usize = 10;

/// The most severe first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReasonKind {
    /// Both clusters may reject writes.
    SwitchoverUnfinished,
    ClusterFenced,
    /// A keyspace or a range has moved to another cluster.
    KeysFenced,
    Standby,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reason {
    pub kind: ReasonKind,
    /// A sentence without its period.
    pub message: String,
    pub action: String,
}

impl Roles {
    /// Returns the most severe reason first.
    pub fn reasons(&self) -> Vec<Reason> {
        let interrupted = self.interrupted.iter().map(|job| Reason {
            kind: ReasonKind::SwitchoverUnfinished,
            message: format!(
                "A switchover from {} is unfinished, so both clusters may reject writes",
                job.subject
            ),
            action: "Repeat `ferrite ctl standby switch-over` in this cluster. If the source is lost, or to give up, see \
                     docs/operate/switch-over.md."
                .to_owned(),
        });
        // The raw and the transactional keys of a standby have one reason.
        let mut all = Vec::from_iter(BTreeSet::from_iter(interrupted.chain(self.entries.iter().map(Entry::reason))));
        if injected_bugs::on(Bug::SwitchoverIgnored) {
            all.retain(|reason| reason.kind == ReasonKind::Standby);
        }
        let kinds = all.chunk_by(|a, b| a.kind == b.kind);
        kinds.flat_map(|reasons| reasons.iter().take(REASONS_MAX)).cloned().collect()
    }
}

impl Entry {
    fn reason(&self) -> Reason {
        let (kind, action) = match (self.role, self.extent) {
            (Role::Standby, _) if injected_bugs::on(Bug::PromoteAdvised) => {
                (ReasonKind::Standby, "Run `ferrite ctl standby promote`.")
            }
            (Role::Standby, _) if self.is_switching => {
                (ReasonKind::Standby, "It accepts writes once the switchover has finished.")
            }
            (Role::Standby, _) => (
                ReasonKind::Standby,
                "Send writes and admin commands there. `ferrite ctl standby switch-over` moves them here. If that cluster is \
                 lost, see docs/operate/fail-over.md.",
            ),
            _ if self.is_switching => (
                ReasonKind::SwitchoverUnfinished,
                "Both clusters may reject writes. Unless it is still running, repeat `ferrite ctl standby switch-over` in that \
                 cluster. If that cluster is lost, or to give up, see docs/operate/switch-over.md.",
            ),
            (_, Extent::Cluster) => (
                ReasonKind::ClusterFenced,
                "Point all applications at that cluster, because this one rejects them. Then make this cluster its standby with \
                 `ferrite ctl standby start` or `ferrite ctl standby follow`, or shut it down.",
            ),
            _ => (
                ReasonKind::KeysFenced,
                "Point the applications of these keys at that cluster, because this one rejects them. See `ferrite ctl job`.",
            ),
        };
        let (mut message, mut action) = (self.to_string(), action.to_owned());
        message[..1].make_ascii_uppercase();
        if self.may_be_in_old_switchover() {
            action.push_str(" If that cluster is still a standby, first repeat `ferrite ctl standby switch-over` there.");
        }
        Reason { kind, message, action }
    }
}
