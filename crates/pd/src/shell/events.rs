//! Logs and counts PD's elections and membership changes.

use base::log::Throttle;
use raft::StateRole;
use tracing::info;

use crate::machine::Status;
use crate::{MemberId, metrics};

static THROTTLE: Throttle = Throttle::new(50);

/// Counts an event, and returns true if the caller may log it.
pub fn count(kind: &'static str) -> bool {
    metrics::EVENTS.with_label_values(&[kind]).inc();
    THROTTLE.admit(kind)
}

/// Compares this member's role and term before and after a step.
pub(super) fn on_step(old: (StateRole, u64), new: (StateRole, u64)) {
    let (kind, message) = match (old.0, new.0) {
        _ if old == new => return,
        (_, StateRole::PreCandidate) => ("pre_vote", "no PD leader is reachable: requesting pre-votes"),
        (_, StateRole::Candidate) => ("election", "started a PD election"),
        (_, StateRole::Leader) => ("elected", "became the PD leader"),
        (StateRole::Leader, _) if old.1 == new.1 => (
            "stepped_down",
            "stepped down as PD leader: lost contact with a majority, or is no longer a voter",
        ),
        (StateRole::Leader, _) => ("stepped_down", "stepped down as PD leader: a newer term has started"),
        _ if old.1 == new.1 => return,
        _ => ("new_term", "a new PD term has started"),
    };
    if count(kind) {
        info!(term = new.1, "{message}");
    }
}

pub(super) fn on_status(old: &Status, new: &Status, term: u64) {
    match (old.leader, new.leader) {
        (before, after) if before == after || new.leads() => {}
        (_, Some(leader)) if count("new_leader") => info!(term, leader = name(new, leader), "following a new PD leader"),
        (Some(last), None) if count("leader_lost") => info!(term, last_leader = name(old, last), "PD has lost its leader"),
        _ => {}
    }
    let members @ [voters, learners] = &membership(new);
    if *members != membership(old) && !old.members.is_empty() && count("membership") {
        info!(?voters, ?learners, "PD membership changed");
    }
    if new.cluster_level > old.cluster_level && old.cluster.is_some() {
        info!(level = %new.cluster_level, "the cluster level was raised");
    }
}

pub(super) fn on_transfer(status: &Status, to: MemberId) {
    if count("leader_transfer") {
        info!(to = name(status, to), "transferring PD leadership");
    }
}

pub(super) fn on_snapshot(index: u64) {
    if count("snapshot_installed") {
        info!(index, "installed a PD snapshot");
    }
}

fn name(status: &Status, id: MemberId) -> String {
    status
        .member(id)
        .map_or_else(|| id.0.to_string(), |member| member.name.clone())
}

/// The names of the voters and of the learners.
fn membership(status: &Status) -> [Vec<&str>; 2] {
    [false, true].map(|is_learner| {
        let members = status.members.iter().filter(|member| member.is_learner == is_learner);
        members.map(|member| member.name.as_str()).collect()
    })
}
