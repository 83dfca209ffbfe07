//! [`Hibernated`]: confirms that hibernated regions have not changed, without waking them.
//!
//! If a majority of a region's voters hibernate at the leader's applied index, no later entry has committed. A later leader takes
//! a fresh timestamp after its first entry, so its writes are above any timestamp from before the reports. The stores of those
//! voters are the region's *witnesses*. Each store also lists the replicas that have woken since its last response, so a region
//! that stays asleep is named in no further request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto::ferrite_read::{ProgressRequest, ProgressResponse, WakeCursor};
use proto::metapb::{PeerRole, Region};

/// What a pass has found out about a region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No entry had committed after the leader's applied index when the pass began.
    Unchanged,
    /// It has lost witnesses. The next pass asks all its stores again.
    Unknown,
    /// Too few of its replicas hibernate. Only a read index can confirm its leader.
    Awake,
}

/// The hibernated regions that one store leads.
pub struct Hibernated {
    own: u64,
    /// The witnesses of the regions that are known to be asleep.
    asleep: BTreeMap<u64, Vec<u64>>,
    cursors: BTreeMap<u64, WakeCursor>,
}

impl Hibernated {
    pub fn new(own_store: u64) -> Hibernated {
        Hibernated {
            own: own_store,
            asleep: BTreeMap::new(),
            cursors: BTreeMap::new(),
        }
    }

    /// Returns the requests of a pass over `regions`. Their cluster ID is not set.
    pub fn requests(&self, regions: &[Arc<Region>]) -> Vec<ProgressRequest> {
        let mut by_store: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for region in regions {
            match self.asleep.get(&region.id) {
                Some(witnesses) => witnesses.iter().for_each(|store| _ = by_store.entry(*store).or_default()),
                None => (region.peers.iter()).for_each(|peer| by_store.entry(peer.store_id).or_default().push(region.id)),
            }
        }
        let request = |(store_id, regions)| ProgressRequest {
            store_id,
            regions,
            woken_since: self.cursors.get(&store_id).copied(),
            ..ProgressRequest::default()
        };
        by_store.into_iter().map(request).collect()
    }

    /// Takes the responses to [`Hibernated::requests`] by store, and returns a verdict for each region. A store that has failed
    /// has an empty response.
    pub fn on_responses(&mut self, regions: &[Arc<Region>], responses: &[(u64, ProgressResponse)]) -> Vec<Verdict> {
        let was_asleep: Vec<bool> = regions.iter().map(|region| self.asleep.contains_key(&region.id)).collect();
        let mut reports = BTreeMap::new();
        for (store, response) in responses {
            self.on_wakes(*store, response);
            let hibernating = response.replicas.iter().filter(|replica| replica.is_hibernating);
            reports.extend(hibernating.map(|replica| ((replica.region_id, *store), replica)));
        }
        let judge = |(region, was_asleep): (&Arc<Region>, bool)| {
            let witnesses = self.asleep.entry(region.id).or_default();
            if !was_asleep && let Some(own) = reports.get(&(region.id, self.own)).filter(|own| own.is_leader) {
                let agrees = |store: &u64| {
                    reports
                        .get(&(region.id, *store))
                        .is_some_and(|other| other.applied == own.applied)
                };
                witnesses.extend(region.peers.iter().map(|peer| peer.store_id).filter(agrees));
            }
            if witnesses.contains(&self.own) && is_quorum(region, witnesses) {
                return Verdict::Unchanged;
            }
            self.asleep.remove(&region.id);
            if was_asleep { Verdict::Unknown } else { Verdict::Awake }
        };
        regions.iter().zip(was_asleep).map(judge).collect()
    }

    /// Removes a store from the witnesses of the regions that may have woken on it.
    fn on_wakes(&mut self, store: u64, response: &ProgressResponse) {
        match response.cursor {
            Some(cursor) => self.cursors.insert(store, cursor),
            None => self.cursors.remove(&store),
        };
        let woken = response
            .woken
            .as_ref()
            .map(|woken| woken.regions.iter().collect::<BTreeSet<_>>());
        if woken.as_ref().is_some_and(BTreeSet::is_empty) {
            return;
        }
        self.asleep.retain(|region, witnesses| {
            let has_woken = woken.as_ref().is_none_or(|woken| woken.contains(region));
            witnesses.retain(|witness| !has_woken || *witness != store);
            !has_woken || store != self.own
        });
    }
}

/// Returns true if `stores` hold a majority of the voters, outside a joint configuration.
fn is_quorum(region: &Region, stores: &[u64]) -> bool {
    let is_joint = (region.peers.iter()).any(|peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter));
    let voters = || region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
    !is_joint && 2 * voters().filter(|voter| stores.contains(&voter.store_id)).count() > voters().count()
}

#[cfg(test)]
mod tests {
    use proto::ferrite_read::{ReplicaProgress, WokenRegions};
    use proto::metapb::Peer;

    use super::*;

    /// Runs a pass over region 7, which store 1 leads. Each store has the index at which it hibernates, and whether the region
    /// has woken since the last pass, or `None` if it is down. Returns the verdict and whether any request named the region.
    fn pass(hibernated: &mut Hibernated, stores: [Option<(u64, bool)>; 3]) -> (Verdict, bool) {
        let peer = |store_id| Peer {
            store_id,
            ..Peer::default()
        };
        let regions = [Arc::new(Region {
            id: 7,
            peers: [1, 2, 3].map(peer).into(),
            ..Region::default()
        })];
        let requests = hibernated.requests(&regions);
        let respond = |request: &ProgressRequest| {
            let response = stores[request.store_id as usize - 1].map(|(applied, has_woken)| ProgressResponse {
                replicas: Vec::from_iter(request.regions.iter().map(|region_id| ReplicaProgress {
                    region_id: *region_id,
                    applied,
                    is_leader: request.store_id == 1,
                    is_hibernating: true,
                })),
                resolved: Vec::new(),
                cursor: Some(WakeCursor::default()),
                woken: request.woken_since.map(|_| WokenRegions {
                    regions: Vec::from_iter(has_woken.then_some(7)),
                }),
            });
            (request.store_id, response.unwrap_or_default())
        };
        let verdicts = hibernated.on_responses(&regions, &requests.iter().map(respond).collect::<Vec<_>>());
        (verdicts[0], requests.iter().any(|request| !request.regions.is_empty()))
    }

    #[test]
    fn a_region_stays_confirmed_while_a_majority_sleeps() {
        let (mut hibernated, asleep) = (Hibernated::new(1), Some((5, false)));
        assert_eq!(pass(&mut hibernated, [asleep; 3]), (Verdict::Unchanged, true));
        assert_eq!(pass(&mut hibernated, [asleep; 3]), (Verdict::Unchanged, false));
        assert_eq!(pass(&mut hibernated, [asleep, asleep, None]), (Verdict::Unchanged, false));
        assert_eq!(pass(&mut hibernated, [asleep, None, asleep]), (Verdict::Unknown, false));
        assert_eq!(pass(&mut hibernated, [asleep, None, asleep]), (Verdict::Unchanged, true));
    }

    #[test]
    fn a_deposed_leader_is_not_confirmed() {
        let (mut hibernated, old, new) = (Hibernated::new(1), Some((5, false)), Some((6, true)));
        assert_eq!(pass(&mut hibernated, [old; 3]).0, Verdict::Unchanged);
        assert_eq!(pass(&mut hibernated, [old, new, new]).0, Verdict::Unknown);
        assert_eq!(pass(&mut hibernated, [old, new, new]).0, Verdict::Awake);
    }
}
