//! Operators: the changes that PD has sent to region leaders and that are not done yet.
//!
//! # Problem
//!
//! A command to a region's leader may be lost, and PD sees the result only in a later heartbeat. Until
//! then the stores look unchanged. PD could add two peers where one is missing, or send every region to the same empty store.
//!
//! # Rule
//!
//! A scheduler ([`checker`](crate::schedule::checker), [`balance`](crate::schedule::balance), [`hot`](crate::schedule::hot),
//! [`manual`](crate::schedule::manual)) derives a [`Plan`] from a heartbeat. [`Operators`] turns it into an [`Operator`], and
//! keeps at most one per region. It repeats that operator, with the same peer id, until the region's `conf_ver` changes, a leader
//! transfer completes, or it times out. Running operators count towards their stores' load. Recent results are kept for clients
//! that poll them.
//!
//! # Why it is safe
//!
//! Each response carries the region's epoch, and a membership change raises the epoch, so a repeated operator takes effect at
//! most once. Operators are not replicated: a new PD leader derives the next step from the region's next heartbeat.
//!
//! These invariants are asserted, in release builds too:
//!
//! - A new peer goes to a store without a peer of the region. Every other plan names existing peers.
//! - Each running operator is counted once, and no count becomes negative.
//! - A recorded result is final.
//!
//! # Example
//!
//! 1. Region 7 reports two of three peers at `conf_ver` 3. PD issues `AddLearner` with peer 50 on store 4, which now counts one
//!    incoming peer.
//! 2. The response is lost. The next heartbeat still has `conf_ver` 3, so PD repeats the operator with peer 50.
//! 3. A heartbeat has `conf_ver` 4 and lists peer 50 as pending. The operator is done, but the peer counts against the snapshot
//!    limit of store 4 until it has caught up.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{MonoTime, PeerId, RegionId, StoreId};
use bytes::Bytes;
use proto::eraftpb::ConfChangeType;
use proto::metapb::{Peer, PeerRole, RegionEpoch};

use crate::cluster::regions::RegionInfo;
use crate::schedule::fleet::{Candidate, Fleet, REGION_WEIGHT};
use crate::schedule::settings::Settings;

/// An operator that is not done within this time is dropped, and the region is planned again.
pub const MOVE_TIMEOUT: Duration = Duration::from_secs(600);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of operator results that are kept.
const ENDED_MAX: usize = 4096;
const HISTORY_MAX: usize = 1000;

/// One change of a region, for its leader to execute.
#[derive(Clone, Debug, PartialEq)]
pub enum Operator {
    AddLearner(Peer),
    /// Promotes a learner that has caught up. `instead_of` is a voter that becomes a learner in the same joint change.
    Promote {
        peer: Peer,
        instead_of: Option<Peer>,
    },
    Remove(Peer),
    /// Splits the region at these region keys, which are ascending and inside it. Without keys, the leader splits it in half.
    Split(Vec<Bytes>),
    /// Merges the region into this neighbour.
    Merge(proto::metapb::Region),
    /// Transfers leadership to this peer.
    TransferLeader(Peer),
    /// Any other membership change. Only TiKV's PD sends it.
    ChangePeers(Vec<(ConfChangeType, Peer)>),
}

/// An [`Operator`], addressed to the leader of its region.
#[derive(Clone, Debug, PartialEq)]
pub struct Dispatch {
    pub region: RegionId,
    /// The operator is valid only at this epoch.
    pub epoch: RegionEpoch,
    pub leader: Peer,
    pub operator: Operator,
    /// The operator adds a peer that is not a repair, so its Raft snapshot yields to those of repairs.
    pub is_balancing: bool,
}

impl Dispatch {
    pub fn new(info: &RegionInfo, operator: Operator) -> Dispatch {
        Dispatch {
            region: info.id(),
            epoch: info.region.region_epoch.unwrap_or_default(),
            leader: info.leader,
            operator,
            is_balancing: false,
        }
    }
}

/// An [`Operator`] whose new peer has no id yet.
#[derive(Clone, Debug, PartialEq)]
pub enum Plan {
    AddLearner {
        to: StoreId,
        /// The store whose peer the new one replaces, if this is a move.
        instead_of: Option<StoreId>,
    },
    Promote {
        peer: Peer,
        instead_of: Option<Peer>,
    },
    Remove(Peer),
    TransferLeader(Peer),
}

/// The origin of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperatorKind {
    Repair,
    Promote,
    Remove,
    LeaderRule,
    Spread,
    EvictLeader,
    GrantLeader,
    BalanceLeader,
    BalanceRegion,
    HotLeader,
    HotPeer,
    Scatter,
    /// An administrator requested it.
    Manual,
    Merge,
    ShuffleLeader,
    ShuffleRegion,
}

impl OperatorKind {
    /// Returns the display name. Clients match `scatter-region`.
    pub fn name(self) -> &'static str {
        match self {
            OperatorKind::Repair => "add-lacking-peer",
            OperatorKind::Promote => "promote-learner",
            OperatorKind::Remove => "remove-spare-peer",
            OperatorKind::LeaderRule => "leader-rule",
            OperatorKind::Spread => "spread-by-location",
            OperatorKind::EvictLeader => "evict-leader",
            OperatorKind::GrantLeader => "grant-leader",
            OperatorKind::BalanceLeader => "balance-leader",
            OperatorKind::BalanceRegion => "balance-region",
            OperatorKind::HotLeader => "move-hot-leader",
            OperatorKind::HotPeer => "move-hot-peer",
            OperatorKind::Scatter => "scatter-region",
            OperatorKind::Manual => "admin",
            OperatorKind::Merge => "merge-region",
            OperatorKind::ShuffleLeader => "shuffle-leader",
            OperatorKind::ShuffleRegion => "shuffle-region",
        }
    }
}

/// The status of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Running,
    Done,
    TimedOut,
    /// It was cancelled, or is no longer useful.
    Cancelled,
    /// Another operator replaced it.
    Replaced,
}

/// The moves in flight to and from a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Moving {
    pub arriving: u64,
    pub arriving_weight: u64,
    /// Peers that were added but have no data yet.
    pub catching_up: u64,
    /// Peers that will be removed once their replacements are ready.
    pub departing: u64,
    pub departing_weight: u64,
    /// Incoming minus outgoing leader transfers.
    pub leading: i64,
}

/// The running operators and their effect on each store.
#[derive(Debug, Default)]
pub struct Operators {
    issued: BTreeMap<RegionId, Issued>,
    moving: BTreeMap<StoreId, Moving>,
    /// The number of entries in `issued`, by origin.
    running: BTreeMap<OperatorKind, u64>,
    /// The source store and the weight of each moving peer, until the old peer is removed.
    moves: BTreeMap<RegionId, (StoreId, u64)>,
    /// The stores of new peers that have no data yet. Each is a Raft snapshot in flight.
    catching_up: BTreeMap<RegionId, StoreId>,
    /// The result of each region's last operator, and the order in which the results were added.
    ended: BTreeMap<RegionId, (OperatorKind, Progress)>,
    ends: VecDeque<RegionId>,
    /// The latest operators that have ended, oldest first.
    history: VecDeque<(RegionId, Issued, Progress)>,
    /// Stores whose counts have changed.
    touched: Vec<StoreId>,
}

/// A running operator.
#[derive(Clone, Debug, PartialEq)]
pub struct Issued {
    /// The region's `conf_ver`, leader and weight when the operator was issued.
    conf_ver: u64,
    leader: StoreId,
    weight: u64,
    since: MonoTime,
    plan: Plan,
    pub kind: OperatorKind,
    pub operator: Operator,
}

impl Issued {
    fn is_expired(&self, now: MonoTime) -> bool {
        let bound = match self.plan {
            Plan::TransferLeader(_) => TRANSFER_TIMEOUT,
            _ => MOVE_TIMEOUT,
        };
        now.since(self.since) >= bound
    }

    /// Returns the time since the operator was issued.
    pub fn age(&self, now: MonoTime) -> Duration {
        now.since(self.since)
    }

    fn arrives_at(&self) -> Option<StoreId> {
        match &self.plan {
            Plan::AddLearner { to, .. } => Some(*to),
            _ => None,
        }
    }

    /// Returns the source and the target store of a leader transfer.
    fn leads(&self) -> Option<(StoreId, StoreId)> {
        match &self.plan {
            Plan::TransferLeader(to) => Some((self.leader, StoreId(to.store_id))),
            _ => None,
        }
    }
}

impl Operators {
    /// Returns all running operators.
    pub fn all(&self) -> impl Iterator<Item = (RegionId, &Issued)> {
        self.issued.iter().map(|(region, issued)| (*region, issued))
    }

    /// Returns the latest operators that have ended, oldest first.
    pub fn history(&self) -> impl Iterator<Item = &(RegionId, Issued, Progress)> {
        self.history.iter()
    }

    /// Addresses the region's current operator to its leader.
    pub fn address(&self, info: &RegionInfo, operator: Operator) -> Dispatch {
        let is_balancing = |issued: &Issued| issued.arrives_at().is_some() && issued.kind != OperatorKind::Repair;
        Dispatch {
            is_balancing: self.issued.get(&info.id()).is_some_and(is_balancing),
            ..Dispatch::new(info, operator)
        }
    }

    /// Returns the moves in flight to and from a store.
    pub fn moving(&self, store: StoreId) -> Moving {
        self.moving.get(&store).copied().unwrap_or_default()
    }

    /// Returns true if `settings` allow another operator of this origin. Manual operators and the later steps of a move have no
    /// limit.
    pub fn admits(&self, kind: OperatorKind, settings: &Settings) -> bool {
        let running = |kind| self.running.get(&kind).copied().unwrap_or(0);
        match kind {
            OperatorKind::Spread if settings.location_replacement == 0 => false,
            OperatorKind::Repair | OperatorKind::Spread => {
                running(OperatorKind::Repair) + running(OperatorKind::Spread) + (self.catching_up.len() as u64)
                    < settings.replica_limit
            }
            OperatorKind::BalanceLeader => running(kind) < settings.leader_limit,
            OperatorKind::BalanceRegion => (self.moves.len() as u64) < settings.region_limit,
            OperatorKind::HotLeader | OperatorKind::HotPeer => {
                running(OperatorKind::HotLeader) + running(OperatorKind::HotPeer) < settings.hot_limit
            }
            _ => true,
        }
    }

    /// Returns the source store of the region's move in progress.
    pub fn moves_from(&self, region: RegionId) -> Option<StoreId> {
        self.moves.get(&region).map(|(from, _)| *from)
    }

    /// Returns the stores whose counts have changed since the last call.
    pub fn take_touched(&mut self) -> std::vec::Drain<'_, StoreId> {
        self.touched.drain(..)
    }

    /// Returns the status of the region's running operator, or the result of its last one.
    pub fn progress(&self, region: RegionId) -> Option<(OperatorKind, Progress)> {
        let running = self.issued.get(&region).map(|issued| (issued.kind, Progress::Running));
        running.or_else(|| self.ended.get(&region).copied())
    }

    pub fn is_running(&self, region: RegionId) -> bool {
        self.issued.contains_key(&region)
    }

    /// Stops counting the region's new peer against the limit of its store.
    pub fn free_slot(&mut self, region: RegionId) {
        if self.issued.get(&region).is_some_and(|issued| issued.arrives_at().is_some()) {
            self.settle(region, Progress::Cancelled);
        }
        self.end_catching_up(region);
    }

    /// Ends the region's move, because it is complete or was abandoned.
    pub fn end_move(&mut self, region: RegionId) {
        if let Some((from, weight)) = self.moves.remove(&region) {
            self.depart(from, weight, -1);
        }
    }

    fn begin_move(&mut self, region: RegionId, from: StoreId, weight: u64) {
        self.end_move(region);
        self.moves.insert(region, (from, weight));
        self.depart(from, weight, 1);
    }

    fn depart(&mut self, from: StoreId, weight: u64, by: i64) {
        let moving = self.moving.entry(from).or_default();
        moving.departing = adjusted(moving.departing, by);
        moving.departing_weight = moving.departing_weight.saturating_add_signed(by * weight as i64);
        self.touched.push(from);
    }

    /// Finishes the region's operator if it is done or has timed out, and returns true if so. Call it before planning.
    pub fn review(&mut self, now: MonoTime, info: &RegionInfo) -> bool {
        self.check_caught_up(info);
        let Some(issued) = self.issued.get(&info.id()) else {
            return false;
        };
        let arrives_at = issued.arrives_at();
        let done = issued.conf_ver != conf_ver(info) || (issued.leads().is_some() && issued.leader.0 != info.leader.store_id);
        let is_expired = issued.is_expired(now);
        if done || is_expired {
            self.settle(info.id(), if done { Progress::Done } else { Progress::TimedOut });
        }
        if is_expired && !done {
            self.end_move(info.id());
        }
        if let Some(store) = arrives_at.filter(|store| done && is_pending(info, *store)) {
            // Only one new peer per region is tracked: the latest.
            self.end_catching_up(info.id());
            self.catching_up.insert(info.id(), store);
            self.moving.entry(store).or_default().catching_up += 1;
            self.touched.push(store);
        }
        done || is_expired
    }

    /// Stops counting a new peer that has caught up or was removed.
    fn check_caught_up(&mut self, info: &RegionInfo) {
        if self
            .catching_up
            .get(&info.id())
            .is_some_and(|store| !is_pending(info, *store))
        {
            self.end_catching_up(info.id());
        }
    }

    fn end_catching_up(&mut self, region: RegionId) {
        if let Some(store) = self.catching_up.remove(&region) {
            let moving = self.moving.entry(store).or_default();
            moving.catching_up = adjusted(moving.catching_up, -1);
            self.touched.push(store);
        }
    }

    /// Returns the operator to repeat: a new peer on a store that is still usable, or a transfer to a store that may still lead.
    pub fn to_repeat(&self, info: &RegionInfo, fleet: &Fleet) -> Option<Operator> {
        let issued = self.issued.get(&info.id())?;
        let waits = match (issued.arrives_at(), issued.leads()) {
            (Some(target), _) => fleet.get(target).is_some_and(Candidate::stays) && fleet.leader_reaches(info, target),
            (None, Some((_, target))) => {
                fleet.get(target).is_some_and(Candidate::may_lead) && fleet.links_allow_leader(info, target)
            }
            (None, None) => false,
        };
        waits.then(|| issued.operator.clone())
    }

    /// Turns a plan into an operator, or returns the operator that was already made from it. One membership change therefore adds
    /// one peer, however often it is repeated. Returns `None` if a peer id is needed and none is available.
    pub fn issue(
        &mut self,
        now: MonoTime,
        info: &RegionInfo,
        (plan, kind): (Plan, OperatorKind),
        new_id: impl FnOnce() -> Option<PeerId>,
    ) -> Option<Operator> {
        if let Some(issued) = self.issued.get(&info.id()).filter(|issued| issued.conf_ver == conf_ver(info)) {
            let same_kind = matches!((&issued.plan, &plan), (Plan::AddLearner { .. }, Plan::AddLearner { .. }));
            if same_kind || issued.plan == plan {
                return Some(issued.operator.clone());
            }
        }
        assert_applies_to(&plan, info);
        let weight = info.approximate_bytes + REGION_WEIGHT;
        let operator = match plan.clone() {
            Plan::AddLearner { to, instead_of } => {
                let id = new_id()?;
                if let Some(from) = instead_of {
                    self.begin_move(info.id(), from, weight);
                }
                Operator::AddLearner(Peer {
                    id: id.0,
                    store_id: to.0,
                    role: PeerRole::Learner as i32,
                    is_witness: false,
                })
            }
            Plan::Promote { peer, instead_of } => {
                let with_role = |peer, role: PeerRole| Peer {
                    role: role as i32,
                    ..peer
                };
                Operator::Promote {
                    peer: with_role(peer, PeerRole::Voter),
                    instead_of: instead_of.map(|old| with_role(old, PeerRole::Learner)),
                }
            }
            Plan::Remove(peer) => Operator::Remove(peer),
            Plan::TransferLeader(peer) => Operator::TransferLeader(peer),
        };
        self.settle(info.id(), Progress::Replaced);
        let issued = Issued {
            conf_ver: conf_ver(info),
            leader: StoreId(info.leader.store_id),
            weight,
            since: now,
            plan,
            kind,
            operator: operator.clone(),
        };
        self.count(&issued, 1);
        self.issued.insert(info.id(), issued);
        assert_eq!(
            self.running.values().sum::<u64>(),
            self.issued.len() as u64,
            "each running operator must be counted once"
        );
        Some(operator)
    }

    /// Finishes the region's running operator, if it has one, with the result `end`.
    pub fn settle(&mut self, region: RegionId, end: Progress) {
        if let Some(issued) = self.issued.remove(&region) {
            self.count(&issued, -1);
            self.remember(region, issued.kind, end);
            if self.history.len() == HISTORY_MAX {
                self.history.pop_front();
            }
            self.history.push_back((region, issued, end));
        }
    }

    /// Drops the operators and moves of regions that no longer exist.
    pub fn prune(&mut self, exists: impl Fn(RegionId) -> bool) {
        let gone = |region: &&RegionId| !exists(**region);
        let operators: Vec<RegionId> = self.issued.keys().filter(gone).copied().collect();
        operators
            .into_iter()
            .for_each(|region| self.settle(region, Progress::Cancelled));
        let moves: Vec<RegionId> = self.moves.keys().filter(gone).copied().collect();
        moves.into_iter().for_each(|region| self.end_move(region));
        let waiting: Vec<RegionId> = self.catching_up.keys().filter(gone).copied().collect();
        waiting.into_iter().for_each(|region| self.end_catching_up(region));
    }

    /// Records the result of an operator.
    pub fn remember(&mut self, region: RegionId, kind: OperatorKind, end: Progress) {
        assert_ne!(end, Progress::Running, "region {region}: a result must be final");
        if self.ended.insert(region, (kind, end)).is_none() {
            self.ends.push_back(region);
        }
        if self.ends.len() > ENDED_MAX
            && let Some(oldest) = self.ends.pop_front()
        {
            self.ended.remove(&oldest);
        }
        assert_eq!(
            self.ended.len(),
            self.ends.len(),
            "each result must be queued for eviction once"
        );
    }

    fn count(&mut self, issued: &Issued, by: i64) {
        let running = self.running.entry(issued.kind).or_default();
        *running = adjusted(*running, by);
        if let Some(store) = issued.arrives_at() {
            let moving = self.moving.entry(store).or_default();
            moving.arriving = adjusted(moving.arriving, by);
            moving.arriving_weight = moving.arriving_weight.saturating_add_signed(by * issued.weight as i64);
            self.touched.push(store);
        }
        if let Some((from, to)) = issued.leads() {
            self.moving.entry(from).or_default().leading -= by;
            self.moving.entry(to).or_default().leading += by;
            self.touched.extend([from, to]);
        }
    }
}

/// Adds `by` to a count. Every decrement undoes one earlier increment, so the count cannot become negative.
fn adjusted(count: u64, by: i64) -> u64 {
    count.checked_add_signed(by).expect("an operator is uncounted only once")
}

/// Asserts that a scheduler's plan fits the heartbeat that it was derived from, whatever that heartbeat contains.
fn assert_applies_to(plan: &Plan, info: &RegionInfo) {
    let peers = &info.region.peers;
    let is_member = |peer: &Peer| peers.iter().any(|member| member.id == peer.id);
    let applies = match plan {
        Plan::AddLearner { to, .. } => peers.iter().all(|peer| peer.store_id != to.0),
        Plan::Promote { peer, instead_of } => is_member(peer) && instead_of.as_ref().is_none_or(is_member),
        Plan::Remove(peer) | Plan::TransferLeader(peer) => is_member(peer),
    };
    assert!(
        applies,
        "{plan:?} does not apply to region {} with the peers {peers:?}",
        info.id()
    );
}

fn is_pending(info: &RegionInfo, store: StoreId) -> bool {
    info.pending_peers.iter().any(|peer| peer.store_id == store.0)
}

fn conf_ver(info: &RegionInfo) -> u64 {
    info.region.region_epoch.unwrap_or_default().conf_ver
}

#[cfg(test)]
mod tests;
