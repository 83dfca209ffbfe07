//! Checks the store of a process that also runs PD, before the PD member starts and writes to its directory.
//!
//! The only member of a group decides from its own state. A member of a larger group may have missed changes, so it asks the
//! others. If they have no leader, the member must start before anyone can decide, because they may need its vote. The store
//! checks again when it starts, so its own directory is safe in that case too.
//!
//! A member that joins has no vote, so it waits for the decision. Otherwise a node that boots without its volume would replace its
//! own member, before the cluster rejects its store.

use std::time::Duration;

use base::ClusterId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kv_server::pd_client::StorePd;
use kv_server::tasks::tenants::check_can_enforce;
use net::security::Security;
use pd_server::peers::bootstrap::{LOG_EVERY, PAUSE};
use tls::Dialer;
use tracing::info;

use super::pd::PreparedPd;
use super::store::{ClusterView, PreparedStore, check_admission};
use super::{is_tombstone, newcomer, with_advice};
use crate::config::Config;

/// How long the leader of the other members has to describe the cluster.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Fails if the cluster is known to reject `store`. Otherwise prepares its upgrade, which can fail too.
pub async fn prepare_store(
    config: &Config,
    security: &Security,
    pd: &PreparedPd,
    store: &mut PreparedStore,
) -> anyhow::Result<()> {
    let (view, is_member_removed) = match pd.current_state() {
        Some(state) => (Some(ClusterView::of_state(state, store)), false),
        None => match connect(&pd.other_members(config), pd.cluster(), &security.dialer).await {
            Some(link) => (ask(&link, store).await, pd.is_removed(&link.endpoints())),
            None => (None, false),
        },
    };
    if let Some(view) = view.or_else(|| pd.cluster().map(ClusterView::of_id)) {
        match check_admission(config, security, store, &view).await {
            // The process runs without its store.
            Err(error) if is_tombstone(&error) && !is_member_removed => return Ok(()),
            checked => checked?,
        }
    }
    store.stage_upgrade(config).await
}

/// Waits until the leader of `members` has described the cluster, and fails if that rejects this member or its `store`. The member
/// takes the leader's policy, without which it might not accept that leader as a peer.
pub async fn wait_for_admission(
    config: &Config,
    security: &Security,
    members: &[String],
    store: Option<&PreparedStore>,
) -> anyhow::Result<()> {
    for round in 1_u32.. {
        if let Some(link) = connect(members, store.and_then(PreparedStore::cluster), &security.dialer).await
            && let Ok(Ok(policy)) = tokio::time::timeout(ASK_TIMEOUT, newcomer::ask_policy(&link, 0)).await
        {
            newcomer::check_key(config, &policy)?;
            security.tenants.assume(&policy);
            check_can_enforce(&security.tenants)?;
            let Some(store) = store else { return Ok(()) };
            if let Some(view) = ask(&link, store).await {
                return match check_admission(config, security, store, &view).await {
                    Err(error) if is_tombstone(&error) => Ok(()),
                    checked => checked.map_err(|error| with_advice(error, true)),
                };
            }
        }
        if round.is_multiple_of(LOG_EVERY) {
            info!(?members, "waiting for a PD leader before this member joins");
        }
        tokio::time::sleep(PAUSE).await;
    }
    unreachable!("the loop never ends")
}

async fn ask(link: &StorePd, store: &PreparedStore) -> Option<ClusterView> {
    tokio::time::timeout(ASK_TIMEOUT, ClusterView::ask(link, store))
        .await
        .ok()?
        .ok()
}

/// Connects through whichever of `members` names a leader first.
async fn connect(members: &[String], cluster: Option<ClusterId>, dialer: &Dialer) -> Option<StorePd> {
    let attempts = members.iter().map(|member| StorePd::try_connect(cluster, member, dialer));
    let mut attempts: FuturesUnordered<_> = attempts.collect();
    while let Some(attempt) = attempts.next().await {
        if attempt.is_some() {
            return attempt;
        }
    }
    None
}
