//! Counts the regions that would have no quorum after the loss of each zone. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use pd::links::BrokenLinks;
use pd::{Liveness, RegionInfo, StoreView};
use proto::metapb::{PeerRole, StoreState};

const ZONE: &str = "zone";
/// With fewer voters, a region depends on one zone wherever they are.
const VOTERS_MIN: usize = 3;

/// The regions that depend on one zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dependents {
    /// With the stores and links as they are now.
    pub now: usize,
    /// Even if all other stores are up and connected, although they have enough voters.
    pub misplaced: usize,
}

#[derive(Clone, Default)]
pub struct ZoneSurvey {
    /// The store label that names a zone: `zone`, or else the first location label, such as `rack`.
    pub label: String,
    /// PD spreads replicas by that label.
    pub is_spread: bool,
    pub dependents: BTreeMap<String, Dependents>,
    zone_of: BTreeMap<u64, String>,
    up: BTreeSet<u64>,
    links: BrokenLinks,
}

impl ZoneSurvey {
    pub fn new(stores: &[StoreView], location_labels: &[String], links: BrokenLinks) -> ZoneSurvey {
        let spread_by = location_labels.iter().find(|key| *key == ZONE);
        let spread_by = spread_by.or(location_labels.first().filter(|key| *key != "host"));
        let label = spread_by.map_or(ZONE, String::as_str);
        let stores = stores.iter().filter(|view| view.store.state() != StoreState::Tombstone);
        let with_zone = |view: &StoreView| {
            let zone = view.store.labels.iter().find(|found| found.key == label)?;
            Some((view.store.id, zone.value.clone()))
        };
        let zone_of: BTreeMap<u64, String> = stores.clone().filter_map(with_zone).collect();
        ZoneSurvey {
            label: label.to_owned(),
            is_spread: spread_by.is_some(),
            dependents: zone_of.values().map(|zone| (zone.clone(), Dependents::default())).collect(),
            zone_of,
            up: stores
                .filter(|view| view.liveness == Liveness::Up)
                .map(|view| view.store.id)
                .collect(),
            links,
        }
    }

    /// During a joint change, the new voters count.
    pub fn add(&mut self, info: &RegionInfo) {
        let voters = info.region.peers.iter();
        let voters = voters.filter(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter));
        let (count, voters) = (voters.clone().count(), voters.map(|peer| peer.store_id));
        for zone in BTreeSet::from_iter(voters.clone().filter_map(|store| self.zone_of.get(&store))) {
            let others = voters.clone().filter(|store| self.zone_of.get(store) != Some(zone));
            let dependents = self.dependents.get_mut(zone).expect("each store's zone is listed");
            dependents.misplaced += usize::from(count >= VOTERS_MIN && 2 * others.clone().count() <= count);
            dependents.now += usize::from(!self.links.has_quorum(others.filter(|store| self.up.contains(store)), count));
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::metapb::{Peer, Store, StoreLabel};

    use super::*;

    #[test]
    fn a_region_depends_on_a_zone_by_its_placement_or_by_a_fault() {
        // The stores 1 to 5 are in the racks a, a, b, c and c. Store 5 is down.
        let view = |(id, rack): (u64, char)| StoreView {
            store: Store {
                id,
                labels: vec![StoreLabel {
                    key: "rack".into(),
                    value: rack.into(),
                }],
                ..Store::default()
            },
            stats: None,
            liveness: if id == 5 { Liveness::Disconnected } else { Liveness::Up },
            load: Default::default(),
        };
        let stores = Vec::from_iter((1..).zip("aabcc".chars()).map(view));
        let count = |label: &str, voters: &[u64]| {
            let mut survey = ZoneSurvey::new(&stores, &[label.to_owned()], BrokenLinks::from_iter([(2, 4)]));
            let mut info = RegionInfo::default();
            info.region.peers.extend(voters.iter().map(|&store_id| Peer {
                store_id,
                ..Peer::default()
            }));
            survey.add(&info);
            Vec::from_iter(survey.dependents.values().map(|found| (found.now, found.misplaced)))
        };
        assert_eq!(count("rack", &[1, 3, 4]), [(0, 0); 3]);
        assert_eq!(count("rack", &[1, 2, 3]), [(1, 1), (0, 0), (0, 0)]);
        assert_eq!(count("rack", &[1, 3, 5]), [(1, 0), (1, 0), (0, 0)]);
        assert_eq!(count("rack", &[2, 3, 4]), [(0, 0), (1, 0), (0, 0)]);
        assert_eq!(count("rack", &[1]), [(1, 0), (0, 0), (0, 0)]);
        assert_eq!(count("host", &[1, 2, 3]), []);
    }
}
