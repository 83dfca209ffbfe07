//! What a cluster's security requires of a node that has no data yet (RFC 51).

use anyhow::{Context, bail, ensure};
use base::ClusterId;
use crypto::Method;
use kv_server::pd_client::{PdLink, deadline};
use proto::ferrite_tenant::{Policy, SyncRequest};

use crate::config::Config;

/// Asks PD's leader. `store_id` is zero for a node that has none.
pub(super) async fn ask_policy(link: &dyn PdLink, store_id: u64) -> anyhow::Result<Policy> {
    let ClusterId(cluster_id) = link.cluster();
    let mut request = SyncRequest {
        cluster_id,
        store_id,
        ..SyncRequest::default()
    };
    let response = link.sync_tenants(&mut request, deadline()).await;
    Ok(response.context("get the grants from PD")?.policy.unwrap_or_default())
}

/// Fails if the node would write the data of a cluster that encrypts in plain text, without having been asked to.
pub(super) fn check_key(config: &Config, policy: &Policy) -> anyhow::Result<()> {
    let encryption = &config.security.encryption;
    ensure!(
        !policy.requires_encryption() || encryption.is_on() || encryption.data_encryption_method == Method::Plaintext,
        "the cluster encrypts its data, but this node has no master key: set security.encryption.master-key, or for plain text \
         on this node, security.encryption.data-encryption-method = \"plaintext\""
    );
    Ok(())
}

/// Fails if the node would create a closed cluster, and could not serve in it.
pub(super) fn check_founder(config: &Config) -> anyhow::Result<()> {
    let security = &config.security;
    let founds_closed = security.is_on() && !security.open_access && config.pd.join.is_empty();
    if let Some(obstacle) = security.grant_obstacle().filter(|_| founds_closed) {
        bail!("a new cluster enforces grants, but {obstacle}: correct that, or set security.open-access = true");
    }
    Ok(())
}
