//! The repair queue: the regions that lack a replica, and the stores that they wait for.
//!
//! # Problem
//!
//! A lost store leaves tens of thousands of regions without a replica, and each other store has only a few *slots* for incoming
//! replicas. If only heartbeats started repairs, a free slot would stay empty until a suitable region reported, and a region with
//! one replica left would have the same chance as any other. One list for all stores would not do either: the regions at its
//! head may all wait for another zone, and a store would have to search past them for every slot.
//!
//! # Rule
//!
//! Each store has its own *line* of regions, with the fewest live voters first. A region stands in the lines of up to four stores
//! that could take its new replica. When a store has a free slot, the head of its line starts, and leaves all lines. A repair
//! therefore costs a few map operations and passes over the stores, however many regions wait.
//!
//! Each heartbeat updates its region's entry. When stores or rules change, a *patrol* updates all regions from the directory, a
//! page at a time.
//!
//! # Why it is safe
//!
//! The queue only decides whose turn it is. The [`checker`](crate::schedule::checker) plans the step at that time, and the
//! region's leader rejects it at any other epoch. The queue starts nothing but the addition of a learner, which no quorum depends
//! on. All later steps respond to heartbeats. A new PD leader starts with an empty queue.
//!
//! # Example
//!
//! 1. Store 3 drains, and store 4 has one slot. The patrol puts regions 7, 8 and 9 into the line of store 4, and region 7 starts.
//! 2. Region 9 reports that another of its peers is down, and moves ahead of region 8.
//! 3. Region 7 reports that its learner has caught up. In the same step, PD pushes an `AddLearner` to the leader of region 9.

mod progress;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use base::{MonoTime, RegionId, StoreId};
use bytes::Bytes;
use proto::metapb::{Peer, PeerRole};

pub use self::progress::RepairProgress;
use self::progress::{Tally, Work};
use crate::cluster::rules::Rule;
use crate::schedule::checker::rule_awaiting_peer;
use crate::schedule::fit::Fit;
use crate::schedule::fleet::{Candidate, Fleet};

/// The most lines that one region stands in. With several, a fast store takes over the regions of a slow one.
const LINES_MAX: usize = 4;

/// The regions that lack a replica. Each is in the directory, which therefore limits their number.
#[derive(Debug, Default)]
pub struct RepairQueue {
    entries: BTreeMap<RegionId, Entry>,
    /// Each region with the number of its live voters. No line is empty.
    lines: BTreeMap<StoreId, BTreeSet<(usize, RegionId)>>,
    tally: Tally,
    /// The region key at which the running patrol continues.
    patrol: Option<Bytes>,
    /// Stores or rules have changed since the last patrol began.
    is_patrol_due: bool,
}

#[derive(Debug)]
struct Entry {
    live_voters: usize,
    work: Work,
    stage: Stage,
}

#[derive(Debug, PartialEq)]
enum Stage {
    /// In the lines of these stores.
    Waiting(Vec<StoreId>),
    /// An operator is running, or a learner is catching up.
    Running,
    /// The region has no quorum or no connected leader, or no store can take a replica.
    Blocked,
}

impl RepairQueue {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns true if any region waits for a slot.
    pub fn has_waiting(&self) -> bool {
        !self.lines.is_empty()
    }

    pub fn is_waiting(&self, region: RegionId) -> bool {
        self.entries
            .get(&region)
            .is_some_and(|entry| matches!(entry.stage, Stage::Waiting(_)))
    }

    /// Adds, updates or removes the entry of a region. Call [`RepairQueue::set_running`] next if the region has an operator.
    pub fn update(&mut self, now: MonoTime, fit: &Fit<'_>) {
        let id = fit.info.id();
        // The peers of a joint change match no rule, although they are not missing.
        if fit.is_joint() {
            return self.set_running(id);
        }
        self.tally.advance(now);
        let (replicas, region_bytes) = (missing_replicas(fit), fit.info.approximate_bytes);
        if let Some(old) = self.take(id).filter(|old| old.stage == Stage::Running) {
            let replicas = old.work.replicas.saturating_sub(replicas);
            self.tally.on_repaired(Work { replicas, region_bytes });
        }
        if replicas > 0 {
            let is_live = |peer: &&Peer| fit.is_connected(peer) && fit.has_caught_up(peer);
            let entry = Entry {
                live_voters: fit.voters().filter(is_live).count(),
                work: Work { replicas, region_bytes },
                stage: stage(fit),
            };
            self.insert(id, entry);
        }
    }

    /// Takes a region out of its lines until its next update.
    pub fn set_running(&mut self, region: RegionId) {
        if let Some(mut entry) = self.take(region) {
            if entry.stage != Stage::Blocked {
                entry.stage = Stage::Running;
            }
            self.insert(region, entry);
        }
    }

    /// Removes a region that has left the directory.
    pub fn forget(&mut self, region: RegionId) {
        self.take(region);
    }

    /// Returns the most urgent region that waits for a store with a free slot.
    pub fn next_to_start(&self, fleet: &Fleet) -> Option<RegionId> {
        let has_slot = |store: StoreId| fleet.get(store).is_some_and(Candidate::takes_peers);
        let free = self.lines.iter().filter(|(store, _)| has_slot(**store));
        free.filter_map(|(_, line)| line.first()).min().map(|(_, region)| *region)
    }

    /// Returns true if a more urgent region waits for `store`. Every repair is more urgent than a region that needs none.
    pub fn is_outranked(&self, region: RegionId, store: StoreId) -> bool {
        let own = self.entries.get(&region).map_or(usize::MAX, |entry| entry.live_voters);
        let head = self.lines.get(&store).and_then(BTreeSet::first);
        head.is_some_and(|(live_voters, _)| *live_voters < own)
    }

    pub fn progress(&mut self, now: MonoTime) -> RepairProgress {
        self.tally.advance(now);
        self.tally.progress(now)
    }

    /// Requests a patrol. A running one finishes first, so that frequent changes cannot keep it from the last regions.
    pub fn request_patrol(&mut self) {
        self.is_patrol_due = true;
    }

    pub fn is_patrolling(&self) -> bool {
        self.is_patrol_due || self.patrol.is_some()
    }

    /// Returns the start of the patrol's next page. The patrol ends unless [`RepairQueue::continue_patrol_at`] follows.
    pub fn take_patrol_start(&mut self) -> Option<Bytes> {
        self.patrol
            .take()
            .or_else(|| std::mem::take(&mut self.is_patrol_due).then(Bytes::new))
    }

    pub fn continue_patrol_at(&mut self, start: Bytes) {
        self.patrol = Some(start);
    }

    fn insert(&mut self, region: RegionId, entry: Entry) {
        if let Stage::Waiting(stores) = &entry.stage {
            for store in stores {
                self.lines.entry(*store).or_default().insert((entry.live_voters, region));
            }
        }
        self.tally.add(entry.work, entry.stage == Stage::Blocked);
        assert!(
            self.entries.insert(region, entry).is_none(),
            "region {region} is queued twice"
        );
    }

    fn take(&mut self, region: RegionId) -> Option<Entry> {
        let entry = self.entries.remove(&region)?;
        if let Stage::Waiting(stores) = &entry.stage {
            for store in stores {
                let line = self.lines.get_mut(store).expect("a line stays while a region waits in it");
                assert!(line.remove(&(entry.live_voters, region)), "region {region} left its line");
                if line.is_empty() {
                    self.lines.remove(store);
                }
            }
        }
        self.tally.subtract(entry.work, entry.stage == Stage::Blocked);
        Some(entry)
    }
}

/// Returns the number of replicas that the rules still require. A learner that must vote counts only once it does.
fn missing_replicas(fit: &Fit<'_>) -> u64 {
    // A single store is a valid setup, although the default rule asks for three.
    if fit.fleet.all().len() == 1 {
        return 0;
    }
    let is_ready = |peer: &Peer, rule: &Rule| fit.is_healthy(peer) && rule.votes() == (peer.role() == PeerRole::Voter);
    let required: usize = fit.rules.iter().map(|rule| rule.count).sum();
    (required - fit.assigned().filter(|(_, peer, rule)| is_ready(peer, rule)).count()) as u64
}

fn stage(fit: &Fit<'_>) -> Stage {
    if !fit.has_quorum() || !fit.is_connected(&fit.info.leader) {
        return Stage::Blocked;
    }
    let Some(rule) = rule_awaiting_peer(fit) else {
        return Stage::Running;
    };
    let mut targets = fit.targets(rule, fit.staying_of(rule));
    // A store that was added for the repair is the emptiest, or has the highest limit. It may take every region.
    let rank = |store: &&Candidate| (Reverse(store.arriving_max), store.region_score());
    let Some(best) = targets.iter().copied().min_by_key(rank) else {
        return Stage::Blocked;
    };
    // The other stores get equal shares. Region ids rise in regular steps, so they are hashed.
    let first = (fit.info.region.id.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33) as usize % targets.len();
    targets.rotate_left(first);
    let others = targets.iter().map(|target| target.store).filter(|store| *store != best.store);
    Stage::Waiting(others.take(LINES_MAX - 1).chain([best.store]).collect())
}
