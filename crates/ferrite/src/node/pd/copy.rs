//! Starts a PD member whose directory is a copy. It first learns from the other members what it may have forgotten.

use std::time::Duration;

use base::MonoTime;
use kv_server::disk::fingerprint::Fingerprint;
use pd::group::VoteFloor;
use pd::{Handle, Request, State};
use pd_server::peers::bootstrap::{self, LOG_EVERY, PAUSE};
use pd_server::peers::progress_of;
use proto::ferrite_pd::{HelloAnswer, Member};
use tls::Dialer;
use tracing::{info, warn};

/// How long a new leader has to pause the backups.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(30);

/// What a copy has learned.
#[derive(Clone, Copy, Default)]
pub(super) struct Findings {
    pub floor: VoteFloor,
    /// Every member is a copy, so the original cluster may still be running elsewhere.
    pub is_cluster_copy: bool,
}

/// Waits until every other voter in `state` has responded, or one that has a leader, or until the operator accepts the copy.
pub(super) async fn ask_members(
    fingerprint: &Fingerprint,
    me: &Member,
    group: u64,
    state: &State,
    dialer: &Dialer,
) -> anyhow::Result<Findings> {
    let others = state
        .members
        .values()
        .filter(|member| member.id != me.id && !member.is_learner);
    let mut missing = Vec::from_iter(others.filter_map(|member| member.peer_urls.first().cloned()));
    let mut responses: Vec<HelloAnswer> = Vec::new();
    for round in 0_u32.. {
        for (url, response) in bootstrap::hello(&missing, me, dialer).await {
            missing.retain(|other| response.is_none() || *other != url);
            responses.extend(response);
        }
        missing.retain(|url| !me.peer_urls.contains(url));
        let has_leader = responses
            .iter()
            .any(|response| response.group == group && response.has_leader);
        if missing.is_empty() || has_leader || !fingerprint.is_copy()? {
            break;
        }
        if round.is_multiple_of(LOG_EVERY) {
            warn!(
                ?missing,
                "this PD member's directory is a copy, so it waits for all other members; start them, or if they are lost, delete {} to \
                 accept that writes may be missing",
                fingerprint.path().display()
            );
        }
        tokio::time::sleep(PAUSE).await;
    }
    let of_group = responses.iter().filter(|response| response.group == group);
    Ok(Findings {
        floor: of_group.map(progress_of).fold(VoteFloor::default(), VoteFloor::max),
        is_cluster_copy: responses.iter().all(|response| response.is_copy),
    })
}

/// Completes the start of a member that has a leader. A copy remains one until it has caught up, in case it restarts.
pub(super) async fn settle(fingerprint: Fingerprint, findings: Findings, handle: Handle) {
    let deadline = MonoTime::now() + SUSPEND_TIMEOUT;
    while findings.is_cluster_copy && handle.status().leads() && MonoTime::now() < deadline {
        match pd_server::service::ask(&handle, Request::SuspendBackups).await {
            Ok(_) => info!("the whole cluster is a copy, so its backups are paused; see `ferrite ctl status`"),
            Err(error @ pd::Error::Invalid { .. }) => warn!(%error, "failed to pause the backups of a copied cluster"),
            Err(_) => {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        }
        break;
    }
    while !findings.floor.is_reached_by(handle.progress().log_end) {
        tokio::time::sleep(PAUSE).await;
    }
    fingerprint.renew_unblocked().await;
}
