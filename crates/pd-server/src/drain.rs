//! Transfers PD leadership before a graceful shutdown, so that clients do not wait for an election.

use net::drain::soon;
use pd::{MemberId, Request};
use tracing::info;

use crate::service;

/// Hands the leadership of the placement driver to another member, if this one has it.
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
        // Refused only by a member that does not lead any more.
        let _told = service::ask(handle, Request::TransferLeader(MemberId(member.id))).await;
        if soon(|| !handle.status().leads()).await {
            info!(to = member.name, "transferred PD leadership");
            return;
        }
    }
}
