//! [`Hibernated`]: confirms that hibernated regions have not changed, without waking or visiting them.
//!
//! If a majority of a region's voters hibernate at the leader's applied index, no later entry has committed. The stores of those
//! voters are the region's *witnesses*. Each store also lists the replicas that have woken since its last response, so a region
//! that stays asleep is named in no further request. A store that cannot give that list is no longer a witness of any region.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::RegionId;
use bytes::Bytes;
use engine::kv::view;
use proto::ferrite_read::{ProgressRequest, ProgressResponse, ReplicaProgress, WakeCursor};
use proto::metapb::{PeerRole, Region};

use crate::injected_bugs::{self, Bug};

/// The responses to [`Hibernated::requests`], by store ID. That of a store that has failed is empty.
pub type Responses = BTreeMap<u64, ProgressResponse>;

/// The hibernating replicas in some [`Responses`], by region ID and store ID.
pub struct Reports<'a>(BTreeMap<(u64, u64), &'a ReplicaProgress>);

/// The hibernated regions that one store leads and has witnesses for.
pub struct Hibernated {
    own: u64,
    regions: BTreeMap<RegionId, Asleep>,
    by_start_key: BTreeSet<(Bytes, RegionId)>,
    /// The witnesses of at least one region, by store ID.
    stores: BTreeMap<u64, Witness>,
}

struct Asleep {
    region: Arc<Region>,
    witnesses: Vec<u64>,
}

struct Witness {
    /// How far its wake log has been read.
    cursor: Option<WakeCursor>,
    regions: usize,
}

impl Reports<'_> {
    pub fn of(responses: &Responses) -> Reports<'_> {
        let mut reports = BTreeMap::new();
        for (store, response) in responses {
            let hibernating = response.replicas.iter().filter(|replica| replica.is_hibernating);
            reports.extend(hibernating.map(|replica| ((replica.region_id, *store), replica)));
        }
        Reports(reports)
    }
}

impl Hibernated {
    pub fn new(own_store: u64) -> Hibernated {
        Hibernated {
            own: own_store,
            regions: BTreeMap::new(),
            by_start_key: BTreeSet::new(),
            stores: BTreeMap::new(),
        }
    }

    pub fn count(&self) -> usize {
        self.regions.len()
    }

    pub fn contains(&self, region: RegionId) -> bool {
        self.regions.contains_key(&region)
    }

    /// Returns the region that has this region key.
    pub fn find(&self, key: &Bytes) -> Option<RegionId> {
        let (_, id) = self.by_start_key.range(..=(key.clone(), RegionId(u64::MAX))).next_back()?;
        view::contains(&self.regions[id].region, key).then_some(*id)
    }

    /// Asks each witness what has woken, and the stores of `candidates` for their reports. The cluster ID is not set.
    pub fn requests<'a>(&self, candidates: impl Iterator<Item = &'a Region>) -> Vec<ProgressRequest> {
        let mut by_store: BTreeMap<u64, Vec<u64>> = self.stores.keys().map(|store| (*store, Vec::new())).collect();
        for region in candidates {
            (region.peers.iter()).for_each(|peer| by_store.entry(peer.store_id).or_default().push(region.id));
        }
        let request = |(store_id, regions)| ProgressRequest {
            store_id,
            regions,
            woken_since: self.stores.get(&store_id).and_then(|witness| witness.cursor),
            ..ProgressRequest::default()
        };
        by_store.into_iter().map(request).collect()
    }

    /// Drops the witnesses on which a region may have woken. Returns the regions that have too few left, which the caller must
    /// remove.
    pub fn on_responses(&mut self, responses: &Responses) -> BTreeSet<RegionId> {
        let mut unconfirmed = BTreeSet::new();
        for (store, witness) in &mut self.stores {
            let response = responses.get(store);
            witness.cursor = response.and_then(|response| response.cursor);
            if injected_bugs::on(Bug::FeedIgnoresWakes) {
                continue;
            }
            let woken: Vec<RegionId> = match response.and_then(|response| response.woken.as_ref()) {
                Some(woken) => woken.regions.iter().copied().map(RegionId).collect(),
                None => self.regions.keys().copied().collect(),
            };
            for id in woken {
                let Some(asleep) = self.regions.get_mut(&id) else { continue };
                witness.regions -= asleep.witnesses.extract_if(.., |other| other == store).count();
                if *store == self.own || !is_quorum(&asleep.region, &asleep.witnesses) {
                    unconfirmed.insert(id);
                }
            }
        }
        self.stores.retain(|_, witness| witness.regions > 0);
        unconfirmed
    }

    /// Returns the witnesses of a candidate, if they confirm it. `region` must have the members that its leader had when it reported.
    pub fn witnesses_of(&self, region: &Region, reports: &Reports) -> Option<Vec<u64>> {
        let report = |store: u64| reports.0.get(&(region.id, store));
        let own = report(self.own).filter(|own| own.is_leader)?;
        let agrees = |store: &u64| report(*store).is_some_and(|other| other.applied == own.applied);
        let witnesses: Vec<u64> = region.peers.iter().map(|peer| peer.store_id).filter(agrees).collect();
        (witnesses.contains(&self.own) && is_quorum(region, &witnesses)).then_some(witnesses)
    }

    /// Adds a candidate, after [`Hibernated::on_responses`] for the responses that have confirmed it.
    pub fn insert(&mut self, region: Arc<Region>, witnesses: Vec<u64>, responses: &Responses) {
        for store in &witnesses {
            let cursor = responses[store].cursor;
            self.stores.entry(*store).or_insert(Witness { cursor, regions: 0 }).regions += 1;
        }
        let id = RegionId(region.id);
        self.by_start_key.insert((region.start_key.clone(), id));
        let replaced = self.regions.insert(id, Asleep { region, witnesses });
        assert!(
            replaced.is_none(),
            "region {id}: it was a candidate although it had witnesses"
        );
    }

    pub fn remove(&mut self, id: RegionId) {
        let Some(asleep) = self.regions.remove(&id) else { return };
        self.by_start_key.remove(&(asleep.region.start_key.clone(), id));
        for store in asleep.witnesses {
            let witness = self.stores.get_mut(&store).expect("each witness is counted");
            witness.regions -= 1;
            if witness.regions == 0 {
                self.stores.remove(&store);
            }
        }
    }
}

/// Returns true if `stores` hold a majority of the voters, outside a joint configuration.
fn is_quorum(region: &Region, stores: &[u64]) -> bool {
    let is_joint = (region.peers.iter()).any(|peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter));
    let voters = || region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
    !is_joint && 2 * voters().filter(|voter| stores.contains(&voter.store_id)).count() > voters().count()
}
