//! How jobs read and change the keyspaces, grants and quotas of a cluster. All of it requires the admin role.

mod enact;
mod timeline;

use std::cell::Cell;

use backup::log::clock;
use backup::remote::Route;
use backup::stored::is_removed;
use backup::{Error, Location, Result, policy, span};
use base::Ts;
use bytes::Bytes;
use proto::ferrite_backup::backup_store_client::BackupStoreClient;
use proto::ferrite_backup::restore_pd_client::RestorePdClient;
use proto::ferrite_backup::{Family, LogTenants, Manifest, RestoreKeyspaceRequest, Span};
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::tenants_client::TenantsClient;
use proto::ferrite_tenant::{Change, ChangeRequest, ChangeResponse, DescribeRequest, DescribeResponse, Edit, Policy, Survey};
use proto::keyspacepb::KeyspaceMeta;

pub use self::enact::enact;
pub use self::timeline::{News, Timeline};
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
    pub fn new(keyspaces: Vec<KeyspaceMeta>, policy: Policy) -> Tenants {
        Tenants {
            keyspaces,
            policy,
            obstacle: String::new(),
        }
    }

    pub async fn read(cluster: &Connections) -> Result<Tenants> {
        let request = DescribeRequest {
            cluster_id: cluster.id(),
            ..DescribeRequest::default()
        };
        Ok(Tenants::of(describe(cluster, request).await?, cluster))
    }

    /// Returns the tenants at the snapshot of a backup that has read all its keys. A keyspace that was removed since then counts as
    /// removed, because the backup may lack its keys.
    pub async fn of_backup(cluster: &Connections, header: &Manifest) -> Result<Tenants> {
        // A standby gets the tenants of a recovery point after that point's timestamp.
        let ts = if header.standby_points.is_empty() {
            Ts(header.snapshot_ts)
        } else {
            Ts::MAX
        };
        let mut timeline = Timeline::new(ts);
        timeline.refresh(cluster).await?;
        if timeline.last_event(Ts::MAX) <= ts {
            return Ok(timeline.latest().clone());
        }
        let removals = Edit {
            keyspaces: Vec::from_iter(timeline.latest().keyspaces.iter().filter(|own| is_removed(own)).cloned()),
            ..Edit::default()
        };
        let mut then = timeline.at_with(ts, Some(&removals));
        // With the latest version, the absence of a later grant would count as its revocation.
        then.policy.version = then.policy.version.min(header.snapshot_time_ms);
        Ok(then)
    }

    fn of(described: DescribeResponse, cluster: &Connections) -> Tenants {
        // PD names no obstacle to a caller without TLS. A simulated network has none either, but its clusters carry grants.
        let is_plain = described.obstacle.is_empty() && !cluster.pd().dialer().is_secure() && !base::runtime::is_simulated();
        Tenants {
            keyspaces: described.keyspaces,
            policy: described.policy.unwrap_or_default(),
            obstacle: if is_plain {
                "TLS is off".to_owned()
            } else {
                described.obstacle
            },
        }
    }

    pub fn keyspace(&self, id: u32) -> Option<&KeyspaceMeta> {
        let found = self.keyspaces.binary_search_by_key(&id, |keyspace| keyspace.id);
        found.ok().map(|at| &self.keyspaces[at])
    }

    /// Returns why a job that fills `spans` must not make this cluster enforce grants.
    pub async fn reason_to_stay_open(&self, cluster: &Connections, spans: &[Span]) -> Result<Option<String>> {
        if self.policy.enforces_grants() {
            return Ok(None);
        }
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

/// Describes keys that had grants, and are copied into a cluster that enforces none.
pub fn exposure(reason: &str) -> String {
    format!(
        "the source enforces grants, but this cluster cannot, because {reason}; every client could read and change these keys"
    )
}

/// Fails if the cluster encrypts, and a backup or a log at `to` would not.
pub(crate) async fn check_key(cluster: &Connections, to: &Location) -> Result<()> {
    if to.key().is_none() && Tenants::read(cluster).await?.policy.requires_encryption() {
        return Err(Error::Unencrypted(
            "pass a key with --encryption-key-file, or --allow-unencrypted",
        ));
    }
    Ok(())
}

/// Returns a node that may write plain text. A node that does not respond counts, unless the cluster requires encryption.
pub(crate) async fn find_plain_node(cluster: &Connections) -> Result<Option<String>> {
    let request = DescribeRequest {
        cluster_id: cluster.id(),
        surveys_nodes: true,
        ..DescribeRequest::default()
    };
    let DescribeResponse { policy, survey, .. } = describe(cluster, request).await?;
    let Some(Survey {
        plain_nodes,
        silent_nodes,
        ..
    }) = survey
    else {
        return Ok(Some("PD's leader, which runs the previous release,".to_owned()));
    };
    let is_required = policy.unwrap_or_default().requires_encryption();
    Ok(plain_nodes
        .into_iter()
        .chain(silent_nodes.into_iter().filter(|_| !is_required))
        .next())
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
            kind: Some(kind),
            ..Change::default()
        }),
    };
    cluster
        .call_pd(async |channel| TenantsClient::new(channel).change(request.clone()).await)
        .await
}

async fn describe(cluster: &Connections, request: DescribeRequest) -> Result<DescribeResponse> {
    let client = |channel| TenantsClient::new(channel).max_decoding_message_size(usize::MAX);
    cluster.call_pd(async |channel| client(channel).describe(request).await).await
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
    has_data(
        cluster,
        &Vec::from_iter(everything.iter().flat_map(|all| span::outside(all, spans))),
    )
    .await
}

/// Returns true if the cluster has live keys in `spans`.
pub async fn has_data(cluster: &Connections, spans: &[Span]) -> Result<bool> {
    let is_found = Cell::new(false);
    let visit = async |route: &Route| {
        let probe = async |channel| BackupStoreClient::new(channel).probe(cluster.region_span(route)).await;
        if !is_found.get() && cluster.call_store(route.leader.store_id, probe).await?.has_data {
            is_found.set(true);
        }
        Ok::<(), Error>(())
    };
    cluster.visit_regions(spans, PROBES_AT_ONCE, visit).await?;
    Ok(is_found.get())
}
