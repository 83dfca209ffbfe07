//! How jobs read and change the keyspaces, grants and quotas of a cluster. All of it requires the admin role.

use std::cell::Cell;

use backup::log::clock;
use backup::remote::Route;
use backup::{Error, Result, policy, span};
use bytes::Bytes;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::restore_pd_client::RestorePdClient;
use proto::ferrite_backup::{Family, LogTenants, RestoreKeyspaceRequest, Span};
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::tenants_client::TenantsClient;
use proto::ferrite_tenant::{Change, ChangeRequest, ChangeResponse, DescribeRequest, Policy};
use proto::keyspacepb::KeyspaceMeta;

use crate::Connections;

const PROBES_AT_ONCE: usize = 16;

/// What PD knows about the tenants of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Tenants {
    /// In ascending order of their ids. Empty on API V1.
    pub keyspaces: Vec<KeyspaceMeta>,
    pub policy: Policy,
    /// Why the cluster cannot enforce grants, or empty.
    obstacle: String,
}

impl Tenants {
    pub async fn read(cluster: &Connections) -> Result<Tenants> {
        let request = DescribeRequest {
            cluster_id: cluster.id(),
        };
        let describe = async |channel| {
            TenantsClient::new(channel)
                .max_decoding_message_size(usize::MAX)
                .describe(request)
                .await
        };
        let described = cluster.call_pd(describe).await?;
        // PD names no obstacle to a caller without TLS. A simulated network has none either, but its clusters carry grants.
        let is_plain = described.obstacle.is_empty() && !cluster.pd().dialer().is_secure() && !base::runtime::is_simulated();
        Ok(Tenants {
            keyspaces: described.keyspaces,
            policy: described.policy.unwrap_or_default(),
            obstacle: if is_plain {
                "TLS is off".to_owned()
            } else {
                described.obstacle
            },
        })
    }

    /// Returns why a job that fills `spans` must not make this cluster enforce grants.
    pub async fn reason_to_stay_open(&self, cluster: &Connections, spans: &[Span]) -> Result<Option<String>> {
        if !self.obstacle.is_empty() {
            return Ok(Some(self.obstacle.clone()));
        }
        let is_shared = has_data_outside(cluster, spans).await?;
        Ok(is_shared.then(|| "it has other data, whose clients would lose their access".to_owned()))
    }

    /// Returns what a backup of `spans` stores.
    pub(crate) fn into_record(mut self, spans: &[Span]) -> LogTenants {
        self.keyspaces.retain(|keyspace| policy::has_keyspace(spans, keyspace.id));
        LogTenants {
            keyspaces: self.keyspaces,
            policy: Some(policy::narrow(&self.policy, spans)),
        }
    }
}

/// The warning for keys that had grants, and are copied into a cluster that enforces none.
pub fn open_warning(reason: &str) -> String {
    format!(
        "the source enforces grants, but this cluster will not, because {reason}; every client can read and change these keys, \
         see docs/operate/tenants.md"
    )
}

/// Applies a change, and returns the running nodes that have not confirmed it.
pub async fn change(cluster: &Connections, kind: Kind) -> Result<Vec<String>> {
    let mut changed = send(cluster, kind).await?;
    changed.unconfirmed.retain(|node| !changed.stopped.contains(node));
    Ok(changed.unconfirmed)
}

pub(crate) async fn send(cluster: &Connections, kind: Kind) -> Result<ChangeResponse> {
    let request = ChangeRequest {
        // A job holds the lease of its keys, and has checked their role.
        ignores_role: Some(true),
        cluster_id: cluster.id(),
        change: Some(Change {
            now_ms: 0,
            kind: Some(kind),
        }),
    };
    cluster
        .call_pd(async |channel| TenantsClient::new(channel).change(request.clone()).await)
        .await
}

/// Like [`change`], for one that may start enforcement. Fails if a node may still serve every client.
pub async fn enforce(cluster: &Connections, kind: Kind) -> Result<()> {
    match change(cluster, kind).await?.first() {
        Some(node) => Err(Error::Unfinished(format!(
            "{node} has not confirmed the grants; reconnect or stop it"
        ))),
        None => Ok(()),
    }
}

/// Creates an enabled keyspace with the id, the name and the configuration of `keyspace`.
pub async fn create_keyspace(cluster: &Connections, keyspace: &KeyspaceMeta) -> Result<()> {
    let request = RestoreKeyspaceRequest {
        cluster_id: cluster.id(),
        keyspace: Some(keyspace.clone()),
    };
    let create = async |channel| RestorePdClient::new(channel).restore_keyspace(request.clone()).await;
    cluster.call_pd(create).await.map(drop)
}

pub(crate) fn removed(keyspace: &KeyspaceMeta) -> Error {
    Error::Removed {
        name: keyspace.name.clone(),
        time: clock::format(clock::of_seconds(keyspace.state_changed_at)),
    }
}

/// Returns true if the cluster has live keys that are not in `spans`.
pub async fn has_data_outside(cluster: &Connections, spans: &[Span]) -> Result<bool> {
    let everything = [Family::Txn, Family::RawDefault].map(|family| span::new_span(family, Bytes::new(), Bytes::new()));
    let (others, is_found) = (
        Vec::from_iter(everything.iter().flat_map(|all| span::outside(all, spans))),
        Cell::new(false),
    );
    let visit = async |route: &Route| {
        let probe = async |channel| BackupStoreClient::new(channel).probe(cluster.region_span(route)).await;
        if !is_found.get() && cluster.call_store(route.leader.store_id, probe).await?.has_data {
            is_found.set(true);
        }
        Ok::<(), Error>(())
    };
    cluster.visit_regions(&others, PROBES_AT_ONCE, visit).await?;
    Ok(is_found.get())
}
