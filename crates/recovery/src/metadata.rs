//! PD's part of a backup: keyspaces, placement rules and settings, the clients' [`etcd`] keys, and the TSO.

pub mod etcd;

use backup::stored::is_removed;
use backup::{Error, Result, policy, span};
use proto::ferrite_backup::restore_pd_client::RestorePdClient;
use proto::ferrite_backup::{Manifest, Placement, RaiseTsoRequest, Span};
use proto::ferrite_pd::pd_peers_client::PdPeersClient;
use proto::ferrite_pd::rule_change::Kind;
use proto::ferrite_pd::{
    KeyspacesRequest, LocationLabels, PlacementRule, RuleBatch, RuleChange, RuleGroup, Schedule, ScheduleRequest,
    SchedulingRequest, SettingsPatch, schedule,
};
use proto::keyspacepb::KeyspaceMeta;
use storage::ApiVersion;

use crate::Cluster;

#[derive(Clone, Default)]
pub struct Metadata {
    pub keyspaces: Vec<KeyspaceMeta>,
    pub rules: Vec<PlacementRule>,
    pub rule_groups: Vec<RuleGroup>,
    /// Empty unless the metadata describes a whole cluster.
    pub placement: Placement,
}

impl Metadata {
    pub async fn of_cluster(cluster: &Cluster) -> Result<Metadata> {
        let cluster_id = cluster.id();
        let client = |channel| PdPeersClient::new(channel).max_decoding_message_size(usize::MAX);
        let keyspaces = async |channel| client(channel).list_keyspaces(KeyspacesRequest { cluster_id }).await;
        let scheduling = async |channel| client(channel).get_scheduling(SchedulingRequest { cluster_id }).await;
        let answer = cluster.call_pd(scheduling).await?;
        let built_in = pd::rules::default_rule(1);
        let mut rules = answer.rules.iter();
        let default = rules.find(|rule| rule.group == built_in.group && rule.id == built_in.id);
        let scheduling = answer.scheduling.unwrap_or_default();
        Ok(Metadata {
            keyspaces: cluster.call_pd(keyspaces).await?.keyspaces,
            rules: scheduling.rules,
            rule_groups: scheduling.rule_groups,
            placement: Placement {
                replicas: default.map_or(1, |rule| rule.count),
                location_labels: scheduling.location_labels,
            },
        })
    }

    pub fn of_backup(manifest: &Manifest) -> Metadata {
        Metadata {
            keyspaces: manifest.keyspaces.clone(),
            rules: manifest.rules.clone(),
            rule_groups: manifest.rule_groups.clone(),
            placement: manifest.placement.clone().unwrap_or_default(),
        }
    }

    /// Keeps the keyspaces that overlap `spans`, and the rules and settings that affect no other keys.
    pub fn narrow(&mut self, api: ApiVersion, spans: &[Span]) {
        if !spans.iter().any(span::is_unbounded) {
            self.placement = Placement::default();
        }
        self.keyspaces
            .retain(|keyspace| api == ApiVersion::V2 && policy::has_keyspace(spans, keyspace.id));
        self.rules.retain(|rule| {
            let mut parts = spans
                .iter()
                .filter_map(|span| span::clip(span, &rule.start_key, &rule.end_key));
            parts.any(|part| part.start == rule.start_key && part.end == rule.end_key)
        });
        self.rule_groups
            .retain(|group| self.rules.iter().any(|rule| rule.group == group.id));
    }

    /// Drops the keyspaces that `target` already has. Keys contain their keyspace's id, so names and ids must agree.
    pub fn reconcile(&mut self, target: &Metadata) -> Result<()> {
        self.keyspaces.retain(|own| !is_removed(own));
        for existing in &target.keyspaces {
            // The stores would destroy the restored data.
            if is_removed(existing) && self.keyspaces.iter().any(|own| own.id == existing.id) {
                return Err(Error::Incompatible(format!(
                    "the cluster has deleted keyspace {:?} (id {}): restore it with --into-keyspace or into another cluster, or \
                     leave it out with --except-keyspace",
                    existing.name, existing.id
                )));
            }
            self.keyspaces
                .retain(|own| own.id != existing.id || own.name != existing.name);
            if let Some(own) = self
                .keyspaces
                .iter()
                .find(|own| own.id == existing.id || own.name == existing.name)
            {
                return Err(Error::Incompatible(format!(
                    "its keyspace {:?} (id {}) conflicts with the cluster's keyspace {:?} (id {})",
                    own.name, own.id, existing.name, existing.id
                )));
            }
        }
        Ok(())
    }

    /// The changes that install the rules and their groups.
    pub fn rule_batch(&self) -> RuleBatch {
        let groups = self.rule_groups.iter().cloned().map(Kind::PutGroup);
        let changes = groups.chain(self.rules.iter().cloned().map(Kind::Put));
        RuleBatch {
            changes: changes.map(|kind| RuleChange { kind: Some(kind) }).collect(),
            replace_all: false,
        }
    }

    /// Adds the placement settings and rules to the cluster. A rule replaces one of the same name.
    pub async fn apply_placement(&self, cluster: &Cluster) -> Result<()> {
        let Placement {
            replicas,
            location_labels: keys,
        } = self.placement.clone();
        let patch = SettingsPatch {
            max_peer_count: (replicas > 0).then_some(replicas),
            location_labels: (!keys.is_empty()).then_some(LocationLabels { keys }),
            ..SettingsPatch::default()
        };
        let settings = (patch != SettingsPatch::default()).then_some(schedule::Kind::Settings(patch));
        let rules = (!self.rules.is_empty()).then(|| schedule::Kind::RuleBatch(self.rule_batch()));
        for kind in settings.into_iter().chain(rules) {
            let request = ScheduleRequest {
                cluster_id: cluster.id(),
                change: Some(Schedule { kind: Some(kind) }),
            };
            let changed = cluster
                .call_pd(async |channel| PdPeersClient::new(channel).change_schedule(request.clone()).await)
                .await;
            changed.map_err(|error| Error::Incompatible(format!("{error}; pass --skip rules to omit its placement rules")))?;
        }
        Ok(())
    }
}

/// Makes all later timestamps of the cluster greater than `above`.
pub async fn raise_tso(cluster: &Cluster, above: u64) -> Result<()> {
    let request = RaiseTsoRequest {
        cluster_id: cluster.id(),
        above,
    };
    cluster
        .call_pd(async |channel| RestorePdClient::new(channel).raise_tso(request).await)
        .await
        .map(drop)
}
