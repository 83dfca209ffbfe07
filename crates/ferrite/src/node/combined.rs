//! Checks the store of a process that also runs PD, before the PD member starts and writes to its directory.
//!
//! The only member of a group decides from its own state. A member of a larger group may have missed changes, so it asks the
//! others. If they have no leader, the member must start before anyone can decide, because they may need its vote. The store
//! checks again when it starts, so its own directory is safe in that case too.

use std::time::Duration;

use base::ClusterId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kv_server::pd_client::StorePd;
use net::security::Security;
use tls::Dialer;

use super::is_tombstone;
use super::pd::PreparedPd;
use super::store::{ClusterView, PreparedStore, check_admission};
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
            Some(link) => {
                let asked = tokio::time::timeout(ASK_TIMEOUT, ClusterView::ask(&link, store)).await;
                (asked.ok().and_then(Result::ok), pd.is_removed(&link.endpoints()))
            }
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
