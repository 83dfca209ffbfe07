//! Decides whether the cluster would survive the loss of each zone. It does no I/O.
//!
//! The answer for a zone counts the nodes that are down and the links that are broken now. The conditions consider only the
//! placement, because those faults have their own.

use std::collections::BTreeSet;

use pd::links::BrokenLinks;
use serde::{Deserialize, Serialize};

use super::checks::count;
use super::{Condition, Finding, NAMES_MAX};
use crate::collector::{Cluster, Member};

/// With fewer zones, no placement survives the loss of each.
const ZONES_MIN: usize = 3;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Zone {
    pub name: String,
    pub stores: usize,
    pub members: usize,
    /// `None` if that depends on nodes whose zones are unknown.
    pub survives_loss: Option<bool>,
    /// Describes the result of its loss.
    pub outcome: String,
}

impl Cluster {
    /// Is empty if no store has a zone.
    pub fn zones(&self) -> Vec<Zone> {
        let survey = &self.topology.zones;
        if survey.regions.is_empty() {
            return Vec::new();
        }
        let voters = self.voter_zones();
        let id_of = |address: &String| Some(voters.iter().position(|(member, _)| member.address == *address)? as u64);
        let links = self.broken_links().into_iter();
        let links = BrokenLinks::from_iter(links.filter_map(|link| id_of(&link.from_address).zip(id_of(&link.to_address))));
        let has_quorum = |remains: &dyn Fn(Option<&String>) -> bool| {
            let up = (0..)
                .zip(&voters)
                .filter(|(_, (member, zone))| remains(*zone) && self.runs(&member.address));
            links.has_quorum(up.map(|(id, _)| id), voters.len())
        };
        let mut stores = self.topology.stores.iter();
        let are_stores_known = stores.all(|store| store.regions == 0 || store.labels.contains_key(&survey.label));
        let describe = |name: &String| {
            let regions = survey.regions.get(name).map_or(0, |regions| regions.now);
            let mut lost = Vec::from_iter((!has_quorum(&|zone| zone != Some(name))).then(|| "PD".to_owned()));
            lost.extend((regions > 0).then(|| count(regions, "region")));
            let (survives_loss, outcome) = if !lost.is_empty() {
                (
                    Some(false),
                    format!("its loss would leave {} without a quorum", lost.join(" and ")),
                )
            } else if are_stores_known && has_quorum(&|zone| zone.is_some_and(|zone| zone != name)) {
                (Some(true), "the cluster would survive its loss".to_owned())
            } else {
                (
                    None,
                    format!("unknown, because a node has no {} in server.labels", survey.label),
                )
            };
            let stores = self.topology.stores.iter();
            Zone {
                name: name.clone(),
                stores: stores.filter(|store| store.labels.get(&survey.label) == Some(name)).count(),
                members: voters.iter().filter(|(_, zone)| *zone == Some(name)).count(),
                survives_loss,
                outcome,
            }
        };
        let names = BTreeSet::from_iter(survey.regions.keys().chain(voters.iter().filter_map(|(_, zone)| *zone)));
        names.into_iter().map(describe).collect()
    }

    fn voter_zones(&self) -> Vec<(&Member, Option<&String>)> {
        let voters = self.members.iter().filter(|member| !member.is_learner);
        voters.map(|member| (member, self.zone_of(member))).collect()
    }

    /// A member has the zone of the store in its process, or else the one in its own configuration.
    fn zone_of(&self, member: &Member) -> Option<&String> {
        let (label, process) = (&self.topology.zones.label, self.journal.process_addresses(&member.address));
        match self.topology.stores.iter().find(|store| process.contains(&&store.address)) {
            Some(store) => store.labels.get(label),
            None => self.nodes.get(&member.address)?.report.as_ref()?.labels.get(label),
        }
    }
}

pub fn check(cluster: &Cluster, found: &mut Vec<Finding>) {
    let (survey, zones) = (&cluster.topology.zones, cluster.zones());
    if survey.is_spread && !zones.is_empty() {
        let stores = cluster.topology.stores.iter().filter(|store| !store.is_being_removed);
        for store in stores.filter(|store| !store.labels.contains_key(&survey.label)) {
            let text = format!("{} lacks the label `{}`", store.label(), survey.label);
            found.push(Finding::on_node(Condition::StoreWithoutZone, &store.address, text));
        }
    }
    let voters = cluster.members.iter().filter(|member| !member.is_learner).count();
    let describe = |zone: &Zone| {
        let regions = survey.regions.get(&zone.name).map_or(0, |regions| regions.misplaced);
        let mut held =
            Vec::from_iter((2 * zone.members >= voters).then(|| format!("{} of {}", zone.members, count(voters, "PD member"))));
        held.extend((regions > 0).then(|| format!("too many voters of {}", count(regions, "region"))));
        (!held.is_empty()).then(|| format!("{} {} has {}", survey.label, zone.name, held.join(" and ")))
    };
    let critical = Vec::from_iter(zones.iter().filter_map(describe).take(NAMES_MAX));
    if zones.len() > 1 && !critical.is_empty() {
        let is_avoidable = survey.is_spread && survey.regions.len() >= ZONES_MIN;
        let condition = if is_avoidable {
            Condition::ZoneDependency
        } else {
            Condition::ZonesNotSpread
        };
        found.push(Finding::with_detail(condition, critical.join("; ")));
    }
}
