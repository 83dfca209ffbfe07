//! [`RuleChanges`]: what a backup's placement rules would do to the target cluster.

use std::collections::BTreeSet;

use backup::{Error, Result};
use bytes::Bytes;
use pd::rules::{Rule, StoredRules};
use proto::metapb::{Store, StoreState};

use crate::metadata::Metadata;

pub struct RuleChanges {
    /// The rules that are new or different.
    pub names: Vec<String>,
    /// Why the operator has to confirm the changes.
    pub risk: Option<String>,
    /// The most replicas that a changed range requires.
    pub replicas_max: usize,
}

impl RuleChanges {
    /// Fails if PD would reject the combined rules.
    pub fn new(backup: &Metadata, cluster: &Metadata, stores: &[Store]) -> Result<RuleChanges> {
        let current = StoredRules::new(cluster.rules.clone(), cluster.rule_groups.clone());
        let mut combined = current.clone();
        let applied = combined.apply(&backup.rule_batch());
        applied.map_err(|error| Error::Incompatible(format!("{error}; pass --skip rules to omit its placement rules")))?;
        let [before, after] = [&current, &combined].map(|rules| rules.compile(cluster.placement.replicas));

        let changed = backup.rules.iter().filter(|rule| !cluster.rules.contains(rule));
        let mut changes = RuleChanges {
            names: changed.map(|rule| format!("{}/{}", rule.group, rule.id)).collect(),
            risk: after.first_with_fewer_voters(usize::MAX, &before).map(|(key, new, old)| {
                format!(
                    "its {} would lower the number of replicas from {old} to {new}",
                    describe(after.at(key))
                )
            }),
            replicas_max: 0,
        };
        let stores = Vec::from_iter(stores.iter().filter(|store| store.state() == StoreState::Up));
        let unbounded = Bytes::new();
        let mut starts = BTreeSet::from([&unbounded]);
        starts.extend(
            [&before, &after]
                .into_iter()
                .flat_map(|set| set.boundaries(&unbounded, &unbounded)),
        );
        for (old, new) in starts.into_iter().map(|key| (before.at(key), after.at(key))) {
            if old == new {
                continue;
            }
            changes.replicas_max = changes.replicas_max.max(replicas(new));
            // A cluster that is still smaller than its own rules require may take rules that require no more.
            if unplaceable(new, &stores) > unplaceable(old, &stores) {
                let risk = || format!("its {} cannot be met by the cluster's stores and labels", describe(new));
                changes.risk.get_or_insert_with(risk);
            }
        }
        Ok(changes)
    }
}

fn replicas(rules: &[Rule]) -> usize {
    rules.iter().map(|rule| rule.count).sum()
}

/// A lower bound on the number of a region's replicas for which no store qualifies.
fn unplaceable(rules: &[Rule], stores: &[&Store]) -> usize {
    let allowed = |rule: &Rule| stores.iter().filter(|store| rule.allows(&store.labels)).count();
    let by_labels = rules.iter().map(|rule| rule.count.saturating_sub(allowed(rule))).sum();
    replicas(rules).saturating_sub(stores.len()).max(by_labels)
}

fn describe(rules: &[Rule]) -> String {
    format!(
        "placement rule {}",
        Vec::from_iter(rules.iter().map(Rule::name)).join(" with ")
    )
}

#[cfg(test)]
mod tests {
    use proto::ferrite_pd::{LabelConstraint, PlacementRule};
    use proto::metapb::StoreLabel;

    use super::*;

    #[test]
    fn fewer_replicas_and_unmet_rules_require_confirmation() {
        let store = Store {
            labels: vec![StoreLabel {
                key: "zone".into(),
                value: "z1".into(),
            }],
            ..Store::default()
        };
        let mut cluster = Metadata::default();
        cluster.placement.replicas = 3;
        for (stores, count, zone, expected) in [
            (3, 3, "z1", None),
            (1, 3, "z1", None),
            (5, 5, "z1", None),
            (3, 1, "z1", Some("from 3 to 1")),
            (3, 5, "z1", Some("cannot be met")),
            (3, 3, "z2", Some("cannot be met")),
            (1, 3, "z2", Some("cannot be met")),
        ] {
            let rule = PlacementRule {
                group: "app".into(),
                id: "zoned".into(),
                start_key: "a".into(),
                end_key: "b".into(),
                count,
                constraints: vec![LabelConstraint {
                    key: "zone".into(),
                    values: vec![zone.into()],
                    ..LabelConstraint::default()
                }],
                ..PlacementRule::default()
            };
            let backup = Metadata {
                rules: vec![rule],
                ..Metadata::default()
            };
            let changes = RuleChanges::new(&backup, &cluster, &vec![store.clone(); stores]).unwrap();
            assert_eq!(changes.names, ["app/zoned"]);
            match (changes.risk, expected) {
                (Some(risk), Some(expected)) => assert!(risk.contains(expected), "{risk}"),
                (risk, expected) => assert_eq!(risk.as_deref(), expected, "{count} in {zone} on {stores} stores"),
            }
        }
    }
}
