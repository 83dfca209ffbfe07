//! Transfers PD leadership before a graceful shutdown, so that clients do not wait for an election.

use net::drain::poll_until;
use pd::{MemberId, Request};
use tracing::info;

use crate::service;

/// Transfers PD leadership to another member, if this one is the leader.
pub async fn leadership(handle: &pd::Handle) {
    let status = handle.status();
    let others = status
        .members
        .iter()
        .filter(|member| member.id != status.me.0 && !member.is_learner);
    for member in others {
        if !handle.status().leads() {
            return;
        }
        // This fails only if the member is no longer the leader.
        let _outcome = service::ask(handle, Request::TransferLeader(MemberId(member.id))).await;
        if poll_until(|| !handle.status().leads()).await {
            info!(to = member.name, "transferred PD leadership");
            return;
        }
    }
}
