//! Plans unsafe recovery: which replica each region continues from, and which regions must wait. The plan is a pure function of
//! the surviving stores' state.

mod fork;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base::{PeerId, RegionId, StoreId};
use bytes::Bytes;
use proto::metapb::{Peer, PeerRole, Region, RegionEpoch};

pub use self::fork::{Fork, Side};
use super::log_order;
use crate::offline::{Facts, State};
use crate::region::quarantine::Quarantine;
use crate::region::recovery::{RecoveryStep, is_recovered_since};
use crate::region::{self, merge};

/// The quarantines of the stores that were rolled back.
pub type Quarantines = BTreeMap<StoreId, Quarantine>;

/// An invalid list of stores, for which there can be no plan.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PlanError {
    #[error("no store is listed as lost: pass --lost-stores")]
    NothingLost,
    #[error("store {0} is listed as lost, but its data was given: remove it from one of the two lists")]
    LostIsHere(StoreId),
    #[error("store {0} is given twice")]
    Twice(StoreId),
}

/// The next action for a region.
#[derive(Clone, Debug, PartialEq)]
pub enum Choice {
    /// The replica on this store applies its log. The region must then be planned again.
    ApplyLog { store: StoreId },
    /// The replica on this store becomes the only voter, under an epoch higher than `above`.
    OnlyVoter {
        store: StoreId,
        above: RegionEpoch,
        /// The replica rolls back its prepared merge.
        rolls_back: bool,
    },
    /// The replica on this store stops, because its region has forked.
    Stop { store: StoreId },
    /// The replica on this store is destroyed, because its side of a fork is given up.
    Discard { store: StoreId },
    /// The region cannot be recovered now, for this reason.
    Rejected(String),
}

/// A step for a region that has lost the majority of its voters, or has forked.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// The surviving replica with the most up-to-date log, or the one to stop or discard.
    pub best: Facts,
    /// The stores of the lost voters.
    pub lost: Vec<StoreId>,
    /// The stores of the other surviving replicas, which will be removed.
    pub others: Vec<StoreId>,
    pub choice: Choice,
}

impl Step {
    fn on(replica: &Facts, choice: impl FnOnce(StoreId) -> Choice) -> Step {
        Step {
            best: replica.clone(),
            lost: Vec::new(),
            others: Vec::new(),
            choice: choice(replica.store),
        }
    }

    /// Returns what the replica `best` must do, or the reason for a rejection.
    pub fn order(&self) -> Result<RecoveryStep, &str> {
        match self.choice {
            Choice::ApplyLog { .. } => Ok(RecoveryStep::ApplyLog),
            Choice::OnlyVoter { above, rolls_back, .. } => Ok(RecoveryStep::OnlyVoter { above, rolls_back }),
            Choice::Stop { .. } => Ok(RecoveryStep::Stop),
            Choice::Discard { .. } => Ok(RecoveryStep::Discard),
            Choice::Rejected(ref reason) => Err(reason),
        }
    }

    /// Returns the number of entries that recovery commits, although they may never have been acknowledged.
    pub fn doubtful_entries(&self) -> u64 {
        self.best.log.last.index.saturating_sub(self.best.commit())
    }
}

/// A recovery plan.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Ordered by region ID.
    pub steps: Vec<Step>,
    /// The number of regions that still have a majority of their voters.
    pub healthy: usize,
    /// The ranges that no given store has a replica of.
    pub holes: Vec<(Bytes, Bytes)>,
    /// Their regions are neither in `steps` nor healthy.
    pub forks: Vec<Fork>,
    /// The healthy regions that this or an earlier recovery has restored.
    pub recovered: Vec<Region>,
}

impl Plan {
    pub fn is_finished(&self) -> bool {
        self.steps.is_empty() && self.forks.is_empty()
    }

    /// Returns the steps to execute before the next plan. See [`Fork::choose`] for `keep`.
    pub fn next_round(&self, keep: &[StoreId]) -> Vec<Step> {
        let mut steps = self.steps.clone();
        steps.extend(self.forks.iter().flat_map(|fork| fork.steps(keep)));
        // A log may contain a split, so the regions' ranges are known only after all logs are applied.
        if steps.iter().any(|step| matches!(step.choice, Choice::ApplyLog { .. })) {
            steps.retain(|step| !matches!(step.choice, Choice::OnlyVoter { .. }));
        }
        steps
    }
}

/// Plans the recovery from the permanent loss of the stores in `lost`. `stores` holds the state of the surviving stores. If
/// `gives_up_merges` is set, prepared merges are rolled back even if the state of their targets is unknown.
///
/// A quarantined peer counts as a lost voter, but its region can still continue from it.
pub fn plan(
    stores: &[(StoreId, Vec<Facts>)],
    lost: &BTreeSet<StoreId>,
    quarantines: &Quarantines,
    gives_up_merges: bool,
) -> Result<Plan, PlanError> {
    let given = check_stores(stores, lost)?;
    let mut replicas: BTreeMap<RegionId, Vec<&Facts>> = BTreeMap::new();
    for facts in stores
        .iter()
        .flat_map(|(_, facts)| facts)
        .filter(|facts| facts.state.holds_range() && !facts.is_removed())
    {
        replicas.entry(facts.id()).or_default().push(facts);
    }
    let best: BTreeMap<RegionId, &Facts> = replicas.iter().map(|(id, all)| (*id, best_of(all))).collect();
    let mut plan = Plan {
        holes: holes(&best),
        ..Plan::default()
    };
    let view = View {
        lost,
        given: &given,
        replicas: &replicas,
        best: &best,
        overlaps: overlaps(&best),
        gives_up_merges,
    };
    let forked;
    (plan.forks, forked) = fork::find(&view, quarantines);
    for facts in best.values().filter(|facts| !forked.contains(&facts.id())) {
        let all = || living(&replicas[&facts.id()]);
        let is_forked = all().any(Facts::is_forked);
        match lost_voters(&facts.known, lost, quarantines) {
            _ if is_forked && !all().all(|facts| facts.lineage.is_stopped) => plan.steps.extend(fork::stop(all())),
            None if !is_forked => {
                plan.healthy += 1;
                let is_recovered = is_recovered_since(region::epoch(&facts.region), RegionEpoch::default());
                plan.recovered.extend(is_recovered.then(|| facts.region.clone()));
            }
            gone => plan.steps.push(Step {
                best: (*facts).clone(),
                lost: gone.unwrap_or_default(),
                others: view.others(facts),
                choice: view.choose(facts).unwrap_or_else(Choice::Rejected),
            }),
        }
    }
    if lost.is_empty() && quarantines.is_empty() && plan.is_finished() && plan.recovered.is_empty() {
        return Err(PlanError::NothingLost);
    }
    Ok(plan)
}

fn check_stores(stores: &[(StoreId, Vec<Facts>)], lost: &BTreeSet<StoreId>) -> Result<BTreeSet<StoreId>, PlanError> {
    let mut given = BTreeSet::new();
    for (store, _) in stores {
        if lost.contains(store) {
            return Err(PlanError::LostIsHere(*store));
        }
        if !given.insert(*store) {
            return Err(PlanError::Twice(*store));
        }
    }
    Ok(given)
}

/// Returns the replica with the most up-to-date log, by its last term and index, unless another one [`supersedes`] it.
///
/// That log has an entry that was committed in term T if any survivor holds that entry and a last entry of term T or later. That
/// covers every surviving entry that was committed in its own term. A higher commit index must not decide, because a more
/// up-to-date log usually has those entries and further acknowledged ones.
fn best_of<'a>(all: &[&'a Facts]) -> &'a Facts {
    let rank = |facts: &&Facts| {
        let is_current = !living(all).any(|other| supersedes(other, facts));
        (
            is_current,
            log_order(facts.log.last),
            facts.applied.index,
            Reverse(facts.store),
        )
    };
    living(all)
        .max_by_key(rank)
        .expect("a region is noted with its first replica")
}

/// Returns the replicas of a region that no earlier recovery has made obsolete.
fn living<'a>(all: &[&'a Facts]) -> impl Iterator<Item = &'a Facts> {
    let epoch = |facts: &Facts| region::epoch(&facts.region);
    all.iter()
        .copied()
        .filter(move |facts| !all.iter().any(|other| is_recovered_since(epoch(other), epoch(facts))))
}

/// Returns true if `other` knows of a committed entry that the log of `facts` lacks.
///
/// A leader can commit an entry of an older term, and a follower can learn that before it receives an entry of the leader's term.
/// Its log then ranks below the uncommitted log of a leader from a term in between (figure 8 of the Raft paper). Such a follower
/// has seen a later term than that log. Otherwise its commit index proves nothing, because [`Choice::ApplyLog`] raises it too.
fn supersedes(other: &Facts, facts: &Facts) -> bool {
    let lacks = |index: u64| {
        let terms = other.term_at(index).zip(facts.term_at(index));
        index > facts.log.last.index || terms.is_some_and(|(committed, held)| committed != held)
    };
    other.log.term > facts.log.last.term && (lacks(other.commit()) || lacks(other.applied.index))
}

/// Returns the stores of the lost voters, if the rest are not a majority of either half of the configuration.
pub fn lost_voters(region: &Region, lost: &BTreeSet<StoreId>, quarantines: &Quarantines) -> Option<Vec<StoreId>> {
    let is_lost = |peer: &&Peer| {
        let store = StoreId(peer.store_id);
        let quarantine = quarantines.get(&store).copied().unwrap_or_default();
        lost.contains(&store) || quarantine.covers(PeerId(peer.id), region::epoch(region))
    };
    let lacks_majority = |without: PeerRole| {
        let votes = |peer: &&Peer| peer.role() != PeerRole::Learner && peer.role() != without;
        let (all, gone) = (
            region.peers.iter().filter(votes),
            region.peers.iter().filter(votes).filter(is_lost),
        );
        2 * gone.count() >= all.count()
    };
    let is_lacking = lacks_majority(PeerRole::IncomingVoter) || lacks_majority(PeerRole::DemotingVoter);
    let voters = region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
    is_lacking.then(|| voters.filter(is_lost).map(|peer| StoreId(peer.store_id)).collect())
}

/// The state of all regions.
struct View<'a> {
    lost: &'a BTreeSet<StoreId>,
    given: &'a BTreeSet<StoreId>,
    replicas: &'a BTreeMap<RegionId, Vec<&'a Facts>>,
    best: &'a BTreeMap<RegionId, &'a Facts>,
    overlaps: BTreeMap<RegionId, BTreeSet<RegionId>>,
    gives_up_merges: bool,
}

impl View<'_> {
    /// Returns the best replicas of the other regions in a region's range, in the order of their IDs.
    fn overlapping(&self, id: RegionId) -> impl Iterator<Item = &Facts> {
        self.overlaps.get(&id).into_iter().flatten().map(|other| self.best[other])
    }

    fn others(&self, best: &Facts) -> Vec<StoreId> {
        let all = self.replicas.get(&best.id()).into_iter().flatten();
        all.map(|facts| facts.store).filter(|&store| store != best.store).collect()
    }

    /// Returns the action for a region that has lost its majority, or the reason why there is none.
    fn choose(&self, best: &Facts) -> Result<Choice, String> {
        self.check_replicas(best)?;
        let store = best.store;
        if best.applied != best.log.last {
            // The range and membership are known only once the log is applied.
            return Ok(Choice::ApplyLog { store });
        }
        self.check_range(best)?;
        let rolls_back = self.check_merge(best)?;
        let epochs = self.replicas[&best.id()].iter().map(|facts| region::epoch(&facts.region));
        let above = epochs.fold(RegionEpoch::default(), |above, epoch| RegionEpoch {
            conf_ver: above.conf_ver.max(epoch.conf_ver),
            version: above.version.max(epoch.version),
        });
        Ok(Choice::OnlyVoter {
            store,
            above,
            rolls_back,
        })
    }

    /// Checks that every surviving replica was examined, and that the best one is consistent.
    fn check_replicas(&self, best: &Facts) -> Result<(), String> {
        let unseen = |peer: &&Peer| {
            let store = StoreId(peer.store_id);
            !self.lost.contains(&store) && !self.given.contains(&store)
        };
        let unseen: Vec<String> = best
            .known
            .peers
            .iter()
            .filter(unseen)
            .map(|peer| peer.store_id.to_string())
            .collect();
        if !unseen.is_empty() {
            let stores = unseen.join(", ");
            return Err(format!(
                "store {stores} also holds a peer: give its data or report, or list it as lost"
            ));
        }
        if best.me().is_none() {
            return Err(format!("the replica on store {} is not listed by its region", best.store));
        }
        let is_applying = best.state == State::Applying;
        if !is_applying && best.applied.index > best.log.last.index {
            return Err(format!("the replica on store {} has a corrupt raft log", best.store));
        }
        Ok(())
    }

    /// Checks that no region with an equal or newer version overlaps this one, as a later split or merge would cause.
    fn check_range(&self, best: &Facts) -> Result<(), String> {
        let version = region::epoch(&best.region).version;
        match self
            .overlapping(best.id())
            .find(|other| region::epoch(&other.region).version >= version)
        {
            Some(other) => Err(format!(
                "region {} overlaps its range and is newer: the remaining replicas of this region are stale",
                other.id()
            )),
            None => Ok(()),
        }
    }

    /// Returns true if a prepared merge must be rolled back. That is allowed once the target can no longer commit it.
    fn check_merge(&self, best: &Facts) -> Result<bool, String> {
        let Some(merging) = &best.merging else { return Ok(false) };
        let target = RegionId(merging.target.id);
        let then = region::epoch(&merging.target);
        let now = self.best.get(&target).map(|facts| region::epoch(&facts.region));
        // No newer region overlaps the source, so a target with a later epoch has aborted the merge.
        let is_aborted = now.is_some_and(|now| merge::is_later_epoch(now, then));
        if is_aborted || self.gives_up_merges {
            Ok(true)
        } else {
            Err(format!(
                "it is merging into region {target}, which must be recovered first: repeat this command, with --give-up-merges if no store has a replica of {target}"
            ))
        }
    }
}

/// Finds the regions that overlap each region, in one pass over the key space.
fn overlaps(best: &BTreeMap<RegionId, &Facts>) -> BTreeMap<RegionId, BTreeSet<RegionId>> {
    let mut regions = Vec::from_iter(best.values().map(|facts| &facts.region));
    regions.sort_by(|a, b| a.start_key.cmp(&b.start_key));
    let (mut found, mut open) = (BTreeMap::<_, BTreeSet<_>>::new(), Vec::<&Region>::new());
    for next in regions {
        open.retain(|earlier| region::overlap(earlier, next));
        for (one, other) in open.iter().flat_map(|earlier| [(earlier.id, next.id), (next.id, earlier.id)]) {
            found.entry(RegionId(one)).or_default().insert(RegionId(other));
        }
        open.push(next);
    }
    found
}

/// The ranges between the regions, as the best replicas know them.
fn holes(best: &BTreeMap<RegionId, &Facts>) -> Vec<(Bytes, Bytes)> {
    let mut ranges: Vec<(&Bytes, &Bytes)> = best
        .values()
        .map(|facts| (&facts.region.start_key, &facts.region.end_key))
        .collect();
    ranges.sort();
    let (mut holes, mut reached) = (Vec::new(), Some(Bytes::new()));
    for (start, end) in ranges {
        let Some(from) = reached.take() else { break };
        if *start > from {
            holes.push((from.clone(), start.clone()));
        }
        reached = (!end.is_empty()).then(|| from.max(end.clone()));
    }
    holes.extend(reached.map(|from| (from, Bytes::new())));
    holes
}

#[cfg(test)]
mod tests;
