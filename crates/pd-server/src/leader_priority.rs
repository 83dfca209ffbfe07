//! Moves PD's leadership to the running member with the highest priority (`pd-ctl member leader_priority`).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use pd::{Handle, MemberId, Reply, Request};
use proto::ferrite_pd::{HelloRequest, Member};
use tls::Dialer;
use tracing::info;

use crate::{peers, service};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A member must be the best choice in this many consecutive checks, so that one that is starting or stopping is not chosen.
const CHECKS_MIN: u32 = 5;
/// A failed transfer stops timestamps until the next election, so it is not repeated within this time.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Returns every member's priority, as this member knows it.
pub(crate) async fn all(handle: &Handle) -> Result<BTreeMap<MemberId, i32>, pd::Error> {
    match service::ask(handle, Request::LeaderPriorities).await? {
        Reply::LeaderPriorities(all) => Ok(all),
        other => unreachable!("unexpected reply type: {other:?}"),
    }
}

/// Runs on every member until aborted.
pub async fn run(handle: Handle, dialer: Dialer) {
    let (mut previous, mut checks) = (None, 0);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let best = preferred_member(&handle, &dialer).await;
        checks = if best.is_some() && best == previous { checks + 1 } else { 0 };
        previous = best;
        if let Some(member) = best.filter(|_| checks >= CHECKS_MIN) {
            info!(
                member_id = member.0,
                "transferring PD leadership to a member with a higher priority"
            );
            if service::ask(&handle, Request::TransferLeader(member)).await.is_ok() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            checks = 0;
        }
    }
}

/// If this member leads, returns the responsive voter with the highest priority above its own.
async fn preferred_member(handle: &Handle, dialer: &Dialer) -> Option<MemberId> {
    let status = handle.status();
    if !status.leads() {
        return None;
    }
    let priorities = all(handle).await.ok()?;
    let (own, priority) = (priorities.get(&status.me)?, |member: &Member| {
        priorities.get(&MemberId(member.id))
    });
    let is_preferred = |member: &&Member| !member.is_learner && priority(member) > Some(own);
    let mut preferred: Vec<&Member> = status.members.iter().filter(is_preferred).collect();
    preferred.sort_by_key(|member| Reverse(priority(member)));
    for member in preferred {
        if tokio::time::timeout(CHECK_INTERVAL, responding_id(member, dialer)).await == Ok(Some(member.id)) {
            return Some(MemberId(member.id));
        }
    }
    None
}

/// Returns the ID of the process at a member's address. It differs if the member has lost its data.
async fn responding_id(member: &Member, dialer: &Dialer) -> Option<u64> {
    let mut link = peers::connect(member.peer_urls.first()?, dialer).await.ok()?;
    Some(link.hello(HelloRequest::default()).await.ok()?.into_inner().me?.id)
}
