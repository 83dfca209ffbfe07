//! Decides which placement settings of a backup a restore installs. It is pure.
//!
//! The new cluster may have other machines than the old one. A setting is therefore installed only if the cluster is empty, its
//! stores can meet the setting, and the data gets no less protection. Any other difference becomes a warning.

use proto::ferrite_backup::Placement;
use proto::metapb::{Store, StoreState};

#[derive(Default)]
pub struct PlacementChanges {
    /// A field with its default value leaves that setting as it is.
    pub install: Placement,
    /// As `NAME=VALUE`.
    pub names: Vec<String>,
    pub warnings: Vec<String>,
}

impl PlacementChanges {
    pub fn new(saved: &Placement, current: &Placement, stores: &[Store], is_empty: bool) -> PlacementChanges {
        let stores = Vec::from_iter(stores.iter().filter(|store| store.state() == StoreState::Up));
        let in_use = (!is_empty).then(|| "the cluster already has data".to_owned());
        let mut changes = PlacementChanges::default();
        if let Some(widest) = saved
            .location_labels
            .first()
            .filter(|_| saved.location_labels != current.location_labels)
        {
            // `zone,host` keeps everything apart that `host` does.
            let obstacle = if saved.location_labels.ends_with(&current.location_labels) {
                let unlabeled = stores
                    .iter()
                    .find(|store| !store.labels.iter().any(|label| label.key == *widest));
                unlabeled.map(|store| format!("store {} has no label `{widest}`", store.id))
            } else {
                Some(format!("the cluster has its own, {}", current.location_labels.join(",")))
            };
            if changes.consider(
                format!("location-labels={}", saved.location_labels.join(",")),
                obstacle.or(in_use.clone()),
            ) {
                changes.install.location_labels.clone_from(&saved.location_labels);
            }
        }
        if saved.replicas > current.replicas {
            let obstacle = (stores.len() < saved.replicas as usize).then(|| "the cluster has too few stores".to_owned());
            if changes.consider(format!("max-replicas={}", saved.replicas), obstacle.or(in_use)) {
                changes.install.replicas = saved.replicas;
            }
        }
        changes
    }

    /// Records the decision about a setting. Returns true if it is installed.
    fn consider(&mut self, setting: String, obstacle: Option<String>) -> bool {
        match &obstacle {
            None => self.names.push(setting),
            Some(reason) => self.warnings.push(format!(
                "the backup's setting {setting} is not restored, because {reason}; see docs/operate/place-replicas.md"
            )),
        }
        obstacle.is_none()
    }
}

#[cfg(test)]
mod tests {
    use proto::metapb::StoreLabel;

    use super::*;

    fn placement((replicas, labels): (u32, &str)) -> Placement {
        Placement {
            replicas,
            location_labels: labels.split_terminator(',').map(str::to_owned).collect(),
        }
    }

    #[test]
    fn only_an_empty_cluster_takes_the_settings_that_it_can_meet() {
        for (current, stores, label, is_empty, installed, warning) in [
            ((3, ""), 5, "zone", true, (5, "zone,host"), None),
            ((7, "host"), 7, "zone", true, (0, "zone,host"), None),
            ((5, "zone,host"), 1, "host", false, (0, ""), None),
            ((3, "host"), 3, "zone", true, (0, "zone,host"), Some("too few stores")),
            ((3, "host"), 5, "host", true, (5, ""), Some("no label `zone`")),
            ((5, "rack"), 5, "zone", true, (0, ""), Some("its own, rack")),
            ((3, ""), 5, "zone", false, (0, ""), Some("already has data")),
        ] {
            let labels = vec![StoreLabel {
                key: label.into(),
                value: "a".into(),
            }];
            let stores = vec![
                Store {
                    labels,
                    ..Store::default()
                };
                stores
            ];
            let PlacementChanges { install, warnings, .. } =
                PlacementChanges::new(&placement((5, "zone,host")), &placement(current), &stores, is_empty);
            assert_eq!(install, placement(installed), "{current:?}");
            assert!(
                warning.map_or(warnings.is_empty(), |text| warnings[0].contains(text)),
                "{warnings:?}"
            );
        }
    }
}
