//! Fault injection: random faults during the chaos phase, and the same faults on demand for scenario tests.

use std::time::Duration;

use base::{MonoTime, PeerId, RegionId};
use proto::metapb::{Peer, PeerRole, Region};
use raftstore::RaftMessage;
use raftstore::command::{ConfKind, ConfOne};
use raftstore::peer;
use raftstore::region::AdminReply;

use super::{Event, Failure, Input, State, World};
use crate::counts::Counts;
use crate::message::Message;
use crate::network::{Cut, NetworkOptions, Node};
use crate::observer::kind;
use crate::options::Recurring;
use crate::store;

/// The start or the end of a fault.
#[derive(Clone, Debug)]
pub enum Fault {
    /// The next occurrence of a recurring fault.
    Recurring(Kind),
    /// A store's process crashes.
    Crash(u64),
    Restart(u64),
    Resume(u64),
    /// A region is split.
    Split(base::RegionId),
    /// PD's leader crashes.
    PdLeaderCrash,
    DiskRecovers(u64),
    /// A full disk gets space again.
    DiskFreed(u64),
    /// Restores all cut links, or one at a time.
    Reconnect {
        all: bool,
    },
    Nothing,
}

/// The kinds of recurring faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Crash,
    Pause,
    Partition,
    SlowDisk,
    ClockJump,
    Transfer,
    Campaign,
    ConfChange,
    Split,
    Merge,
    /// All clients are idle for a while.
    IdlePeriod,
    /// A fault of a PD member.
    Member,
    /// An administrator requests a scheduling change from PD.
    AdminRequest,
    /// An operator compacts a key range on one store.
    Compaction,
    BitFlip,
    FullDisk,
}

/// The minimum number of voters that random membership changes leave in a region.
const VOTERS_MIN: usize = 3;
/// The share of pauses that stop only one peer, while its store could keep its sessions.
const STUCK_PEER_SHARE: f64 = 0.25;
/// Longer than the source of a merge waits for its replicas.
const MERGE_STALL: Duration = Duration::from_secs(5);

impl World {
    /// Starts injecting random faults.
    pub fn begin_chaos(&mut self) {
        self.chaos = true;
        if self.options.throttles_disks {
            self.throttle_some_disks();
        }
        for slot in self.stores.values() {
            slot.fail_points.set_share(self.options.failing_calls);
        }
        for kind in [
            Kind::Crash,
            Kind::Pause,
            Kind::Partition,
            Kind::SlowDisk,
            Kind::ClockJump,
            Kind::Transfer,
            Kind::Campaign,
            Kind::ConfChange,
            Kind::Split,
            Kind::Merge,
            Kind::IdlePeriod,
            Kind::Member,
            Kind::AdminRequest,
            Kind::Compaction,
            Kind::BitFlip,
            Kind::FullDisk,
        ] {
            self.schedule(kind);
        }
    }

    fn recurring(&self, kind: Kind) -> Option<Recurring> {
        match kind {
            Kind::Crash => self.options.crashes,
            Kind::Pause => self.options.pauses,
            Kind::Partition => self.options.partitions,
            Kind::SlowDisk => self.options.slow_disks,
            Kind::ClockJump => self.options.clock_jumps,
            Kind::Transfer => self.options.transfers,
            Kind::Campaign => self.options.campaigns,
            Kind::ConfChange => self.options.conf_changes,
            Kind::Split => self.options.splits,
            Kind::Merge => self.options.merges,
            Kind::IdlePeriod => self.options.idle_periods,
            Kind::Member => self.options.member_faults,
            Kind::AdminRequest => self.options.admin_requests,
            Kind::Compaction => self.options.compactions,
            Kind::BitFlip => self.options.bit_flips,
            Kind::FullDisk => self.options.full_disks,
        }
    }

    fn schedule(&mut self, kind: Kind) {
        if let Some(recurring) = self.recurring(kind) {
            let after = self.rng_faults.exponential(recurring.every);
            self.queue
                .push(self.queue.now() + after, Event::Fault(Fault::Recurring(kind)));
        }
    }

    /// Returns a random duration for a fault of this kind.
    fn draw_duration(&mut self, kind: Kind) -> Duration {
        let mean = self
            .recurring(kind)
            .map_or(Duration::from_millis(300), |recurring| recurring.lasts);
        self.rng_faults.exponential(mean)
    }

    /// Ends all faults: stores run, and links, disks and clocks are healthy.
    pub fn heal(&mut self) {
        (self.chaos, self.are_faults_lasting) = (false, false);
        self.idle_until = MonoTime::default();
        self.network.reconnect_all();
        self.network.options = NetworkOptions::healthy();
        (self.options.crash_at_vote, self.options.crash_at_append) = (0.0, 0.0);
        (self.options.crash_at_split, self.options.crash_at_merge) = (0.0, 0.0);
        self.note("heal");
        self.with_members(|members, now, _, out| members.heal(now, out));
        for id in self.store_ids() {
            self.heal_store(id).expect("resuming a store violates no invariant");
        }
    }

    pub(super) fn heal_store(&mut self, id: u64) -> Result<(), Failure> {
        let slot = self.stores.get_mut(&id).expect("stores are never removed");
        slot.disk.heal();
        slot.fail_points.set_share(0.0);
        self.set_free_bytes(id, None);
        self.restart(id);
        self.resume(id)
    }

    pub(super) fn note(&mut self, what: &str) {
        self.trace.note(self.queue.now(), format_args!("{what}"));
    }

    pub(super) fn on_fault(&mut self, fault: Fault) -> Result<(), Failure> {
        match fault {
            _ if self.are_faults_lasting => {}
            Fault::Recurring(kind) if self.chaos => {
                self.schedule(kind);
                self.on_recurring(kind);
            }
            Fault::Recurring(_) | Fault::Nothing => {}
            Fault::Crash(store) if self.chaos => self.crash_and_restart(store),
            Fault::Crash(_) => {}
            Fault::Split(region) if self.chaos => self.split_region(region),
            Fault::Split(_) => {}
            Fault::PdLeaderCrash if self.chaos => {
                self.with_members(|members, now, _, out| members.crash_leader(now, out));
            }
            Fault::PdLeaderCrash => {}
            Fault::Restart(store) => self.restart(store),
            Fault::Resume(store) => self.resume(store)?,
            Fault::DiskRecovers(store) => self.set_disk_slowness(store, 1),
            Fault::DiskFreed(store) => self.set_free_bytes(store, None),
            Fault::Reconnect { all: true } => drop(self.reconnect()),
            Fault::Reconnect { all: false } => {
                if self.network.reconnect_one() {
                    self.after(Duration::from_millis(200), Fault::Reconnect { all: false });
                }
            }
        }
        Ok(())
    }

    pub(super) fn after(&mut self, span: Duration, fault: Fault) {
        self.queue.push(self.queue.now() + span, Event::Fault(fault));
    }

    fn on_recurring(&mut self, kind: Kind) {
        match kind {
            Kind::Crash => self.crash_some(),
            Kind::Pause if self.options.has_sessions && self.rng_faults.chance(STUCK_PEER_SHARE) => {
                let (store, region, lasts) = (self.pick_store(), self.pick_region(), self.draw_duration(kind));
                self.stall_peer(store, region);
                self.after(lasts, Fault::Resume(store));
            }
            Kind::Pause => {
                let store = self.pick_store();
                let lasts = self.draw_duration(kind);
                self.pause(store);
                if lasts > self.options.lease && !self.options.lease.is_zero() && self.leads_some(store) {
                    self.counts.add("pause_of_leader_over_lease");
                }
                self.after(lasts, Fault::Resume(store));
            }
            Kind::Partition => {
                let cut = *self.rng_faults.pick(&[Cut::Halves, Cut::OneWay, Cut::Ring, Cut::Isolate]);
                self.partition(cut);
                let lasts = self.draw_duration(kind);
                let all = !self.options.swizzle;
                self.after(lasts, Fault::Reconnect { all });
            }
            Kind::SlowDisk => {
                let store = self.pick_store();
                let slowness = self.rng_faults.between(10, 200) as u32;
                self.set_disk_slowness(store, slowness);
                self.counts.add("disk_slow");
                let lasts = self.draw_duration(kind);
                self.after(lasts, Fault::DiskRecovers(store));
            }
            Kind::ClockJump => {
                self.counts.add("clock_jump");
                self.with_members(|members, now, _, out| members.jump_some(now, out));
            }
            Kind::Transfer => self.transfer_some(),
            Kind::Campaign => self.campaign_some(),
            Kind::ConfChange => self.change_some_membership(),
            Kind::Split => self.split_some(),
            Kind::Merge => self.merge_some(),
            Kind::IdlePeriod => self.idle_until = self.queue.now() + self.draw_duration(kind),
            Kind::Member => {
                let stores: Vec<_> = self.stores.keys().map(|&id| Node::Store(id)).collect();
                self.with_members(|members, now, network, out| members.fail(now, network, &stores, out));
            }
            Kind::AdminRequest => self.send_random_admin_request(),
            Kind::Compaction => self.compact_some_rows(),
            Kind::BitFlip => self.flip_some_bit(),
            Kind::FullDisk => {
                let lasts = self.draw_duration(kind);
                self.fill_some_disk(lasts);
            }
        }
    }

    /// Multiplies the latency of a store's syncs.
    pub fn set_disk_slowness(&mut self, store: u64, slowness: u32) {
        self.stores.get_mut(&store).expect("stores are never removed").disk.slowness = slowness;
    }

    /// Picks a random store, with a bias towards those that lead a region.
    pub(super) fn pick_store(&mut self) -> u64 {
        let ids = self.store_ids();
        let leading: Vec<u64> = ids.iter().copied().filter(|&id| self.leads_some(id)).collect();
        if !leading.is_empty() && self.rng_faults.chance(0.5) {
            *self.rng_faults.pick(&leading)
        } else {
            *self.rng_faults.pick(&ids)
        }
    }

    fn leads_some(&self, store: u64) -> bool {
        self.running(store)
            .is_some_and(|running| running.peers().any(raftstore::peer::Peer::is_leader))
    }

    fn crash_some(&mut self) {
        let mut victims = vec![self.pick_store()];
        if self.rng_faults.chance(self.options.crashes_of_all) {
            victims = self.store_ids();
            self.counts.add("crash_of_all");
        }
        for store in victims {
            self.crash(store);
            let down = self.draw_duration(Kind::Crash);
            self.after(down, Fault::Restart(store));
        }
    }

    pub(super) fn crash_and_restart(&mut self, store: u64) {
        self.crash(store);
        self.restart_soon(store);
    }

    pub(super) fn restart_soon(&mut self, store: u64) {
        let down = Duration::from_millis(self.rng_faults.between(5, 500));
        self.after(down, Fault::Restart(store));
    }

    /// Kills a store's process. A random suffix of its unsynced writes is lost.
    pub fn crash(&mut self, store: u64) {
        let slot = self.stores.get_mut(&store).expect("only known stores crash");
        let State::Up(running) = &slot.state else { return };
        self.counts.merge(&running.counts);
        let is_merging = running.peers().any(|peer| peer.merging().is_some());
        self.counts.add_many("crash_while_merging", u64::from(is_merging));
        let is_joint = running.peers().any(|peer| raftstore::region::is_joint(peer.region()));
        self.counts.add_many("crash_in_joint_state", u64::from(is_joint));
        self.counts
            .add_many("crash_during_snapshot", u64::from(running.streams_snapshot()));
        let is_installing = running.peers().any(|peer| running.is_installing(peer.region_id()));
        self.counts.add_many("crash_while_installing", u64::from(is_installing));
        let has_hibernated_leader = running.peers().any(|peer| peer.is_leader() && peer.is_hibernating());
        self.counts
            .add_many("crash_of_hibernating_leader", u64::from(has_hibernated_leader));
        self.counts.add("crash");
        let data = running.data().crash(&mut self.rng_faults, &mut self.counts);
        slot.state = State::Down(data);
        slot.inbox = None;
        slot.incarnation += 1;
        slot.disk.reset();
        self.note(&format!("store{store} crashes"));
    }

    pub fn restart(&mut self, store: u64) {
        if self.running(store).is_none() && !self.switched_off.contains(&store) {
            self.counts.add("restart");
            self.start(store);
        }
    }

    /// Pauses a store's process, like SIGSTOP. Its inputs are queued and none is lost.
    pub fn pause(&mut self, store: u64) {
        let slot = self.stores.get_mut(&store).expect("only known stores pause");
        if matches!(slot.state, State::Up(_)) && slot.inbox.is_none() {
            slot.inbox = Some(Vec::new());
            self.counts.add("pause");
            self.note(&format!("store{store} pauses"));
        }
    }

    /// Stops one peer until [`World::resume`], as a stuck Raft thread would. Reads under its lease continue.
    pub fn stall_peer(&mut self, store: u64, region: RegionId) {
        if let Some(running) = self.running_mut(store) {
            running.set_stuck_peer(Some(region));
            self.counts.add("peer_stuck");
            self.note(&format!("store{store} is stuck in r{region}"));
        }
    }

    /// Resumes a paused store, which handles its queued inputs. Threads resume in any order, so client requests may be handled
    /// before or after the Raft thread runs.
    pub fn resume(&mut self, store: u64) -> Result<(), Failure> {
        if let Some(running) = self.running_mut(store) {
            running.set_stuck_peer(None);
        }
        let slot = self.stores.get_mut(&store).expect("only known stores resume");
        let Some(mut inbox) = slot.inbox.take() else { return Ok(()) };
        self.note(&format!("store{store} resumes"));
        if self.rng_faults.chance(0.7) {
            inbox.sort_by_key(|input| !matches!(input, Input::Message(_, Message::Request(_))));
        }
        inbox.into_iter().try_for_each(|input| self.store_input(store, input))
    }

    /// Partitions the stores.
    pub fn partition(&mut self, cut: Cut) {
        let stores: Vec<_> = self.stores.keys().map(|&id| Node::Store(id)).collect();
        self.network.cut(cut, &stores);
        self.counts.add("partition");
        match cut {
            Cut::OneWay => self.counts.add("partition_one_way"),
            Cut::Ring => self.counts.add("partition_ring"),
            Cut::Halves | Cut::Isolate => {}
        }
        self.note(&format!("partition {cut:?}"));
    }

    /// Restores all links, and returns whether any was cut.
    pub fn reconnect(&mut self) -> bool {
        self.note("reconnect");
        self.network.reconnect_all()
    }

    /// May crash a store just after it sends a vote or an append response, when the acknowledged state must already be durable.
    pub(super) fn maybe_crash_at(&mut self, store: u64, message: &RaftMessage) {
        let (share, site) = match message.kind {
            kind::VOTE if !message.reject => (self.options.crash_at_vote, "crash_at_vote"),
            kind::APPEND_RESPONSE if !message.reject => (self.options.crash_at_append, "crash_at_append_response"),
            _ => return,
        };
        if self.chaos && self.rng_faults.chance(share) {
            self.counts.add(site);
            let after = Duration::from_micros(self.rng_faults.between(0, 500));
            self.after(after, Fault::Crash(store));
        }
    }

    /// May crash a leader that has just acknowledged a write before its own sync. A power cut also crashes the followers.
    pub(super) fn maybe_crash_ahead_of_log(&mut self, store: u64) {
        if !self.chaos || !self.rng_faults.chance(self.options.crash_ahead_of_log) {
            return;
        }
        self.counts.add("crash_ahead_of_log");
        let is_power_cut = self.rng_faults.chance(self.options.crashes_of_all);
        for victim in if is_power_cut { self.store_ids() } else { vec![store] } {
            self.after(Duration::ZERO, Fault::Crash(victim));
        }
    }

    /// May crash PD's leader around the time at which it allocates the ids for a split.
    pub(super) fn maybe_crash_pd_leader(&mut self) {
        if self.chaos && self.rng_faults.chance(self.options.crash_at_split) {
            let after = Duration::from_millis(self.rng_faults.between(0, 20));
            self.after(after, Fault::PdLeaderCrash);
        }
    }

    /// May crash a store just after a split, before the new regions have logged anything.
    pub(super) fn maybe_crash_after_split(&mut self, store: u64) {
        if self.chaos && self.rng_faults.chance(self.options.crash_at_split) {
            self.counts.add("crash_after_split");
            let after = Duration::from_micros(self.rng_faults.between(0, 3_000));
            self.after(after, Fault::Crash(store));
        }
    }

    /// May crash a store just after it prepares or commits a merge.
    pub(super) fn maybe_crash_in_merge(&mut self, store: u64) {
        if self.chaos && self.rng_faults.chance(self.options.crash_at_merge) {
            self.counts.add("crash_in_merge");
            let after = Duration::from_micros(self.rng_faults.between(0, 3_000));
            self.after(after, Fault::Crash(store));
        }
    }

    /// Pauses another store, which may not have acknowledged the step of a merge that `store` just applied.
    pub(super) fn maybe_stall_merge(&mut self, store: u64) {
        if !self.chaos || !self.options.stalls_merges || self.stores.values().any(|slot| slot.inbox.is_some()) {
            return;
        }
        // A store that is still syncing its log is the likeliest one.
        let others = self.stores.keys().copied().filter(|&other| other != store);
        let syncing = others.max_by_key(|&other| self.running(other).is_some_and(store::Store::is_syncing));
        if let Some(other) = syncing {
            self.pause(other);
            self.after(MERGE_STALL, Fault::Resume(other));
        }
    }

    pub(super) fn pick_region(&mut self) -> RegionId {
        let ids: Vec<_> = self.region_ids().into_iter().collect();
        if ids.is_empty() {
            RegionId(self.regions[0].id)
        } else {
            *self.rng_faults.pick(&ids)
        }
    }

    /// Returns the store and peer that lead a region. If several claim to, returns the one with the highest term.
    pub fn leader(&self, region: RegionId) -> Option<(u64, &peer::Peer)> {
        let peers = self
            .stores
            .keys()
            .filter_map(|&id| Some((id, self.running(id)?.peer(region)?)));
        peers.filter(|(_, peer)| peer.is_leader()).max_by_key(|(_, peer)| peer.term())
    }

    fn transfer_some(&mut self) {
        let region = self.pick_region();
        let Some((_, leader)) = self.leader(region) else { return };
        let peers = leader.region().peers.clone();
        let to = PeerId(self.rng_faults.pick(&peers).id);
        self.transfer(region, to);
    }

    /// Asks the region's leader to transfer leadership to a peer.
    pub fn transfer(&mut self, region: RegionId, to: PeerId) {
        let began = self.admin(region, |reply| peer::Event::TransferLeader { to, reply });
        self.counts.add_many("transfer_requested", u64::from(began));
    }

    /// Makes several peers of a leaderless region campaign at once. A region with a leader is skipped, because its lease relies
    /// on followers not campaigning early, which real peers never do.
    fn campaign_some(&mut self) {
        let region = self.pick_region();
        if self.is_led(region) {
            return;
        }
        let stores: Vec<u64> = self
            .store_ids()
            .into_iter()
            .filter(|&id| self.running(id).is_some_and(|s| s.peer(region).is_some()))
            .collect();
        for store in stores {
            if self.rng_faults.chance(0.6) {
                self.campaign(store, region);
            }
        }
    }

    /// Whether any store leads a region that overlaps this one.
    fn is_led(&self, region: RegionId) -> bool {
        let stores = self.store_ids();
        let running: Vec<_> = stores.into_iter().filter_map(|id| self.running(id)).collect();
        let range = running.iter().find_map(|store| Some(store.peer(region)?.region()));
        let mut peers = running.iter().flat_map(|store| store.peers());
        range.is_some_and(|range| peers.any(|peer| peer.is_leader() && raftstore::region::overlap(peer.region(), range)))
    }

    /// Makes a store's peer campaign immediately.
    pub fn campaign(&mut self, store: u64, region: RegionId) {
        self.post(store, region, peer::Event::Campaign);
    }

    pub(super) fn post(&mut self, store: u64, region: RegionId, event: peer::Event) {
        let Some(slot) = self.stores.get(&store) else { return };
        let (now, paused) = (slot.clock.read(self.now()), slot.inbox.is_some());
        let Some(running) = self.running_mut(store).filter(|_| !paused) else {
            return;
        };
        let mut out = store::Out::default();
        running.post(now, region, event, &mut out);
        self.apply_store_effects(store, out)
            .expect("an event in a mailbox sends nothing yet");
    }

    /// Sends an admin request to the region's leader. Returns false if there is none.
    fn admin(&mut self, region: RegionId, event: impl FnOnce(AdminReply) -> peer::Event) -> bool {
        let Some((store, _)) = self.leader(region) else { return false };
        let outcomes = self.admin_outcomes.clone();
        let reply = Box::new(move |result: Result<(), raftstore::region::AdminError>| {
            outcomes
                .lock()
                .add(if result.is_ok() { "admin_ok" } else { "admin_rejected" });
        });
        self.post(store, region, event(reply));
        true
    }

    fn change_some_membership(&mut self) {
        let region = self.pick_region();
        self.change_membership_somehow(region);
    }

    pub(super) fn change_membership_somehow(&mut self, region: RegionId) {
        let Some((_, leader)) = self.leader(region) else { return };
        let current = (**leader.region()).clone();
        // Sometimes use a stale epoch, which must be rejected.
        let epoch = if self.rng_faults.chance(0.1) {
            self.regions
                .iter()
                .find(|first| first.id == region.0)
                .and_then(|first| first.region_epoch)
                .unwrap_or_default()
        } else {
            raftstore::region::epoch(&current)
        };
        let changes = self.draw_changes(&current);
        if !changes.is_empty() {
            self.change_membership(region, epoch, changes);
        }
    }

    /// Asks the region's leader for a membership change.
    pub fn change_membership(&mut self, region: RegionId, epoch: proto::metapb::RegionEpoch, changes: Vec<ConfOne>) {
        self.admin(region, |reply| peer::Event::ConfChange { epoch, changes, reply });
    }

    /// Picks a change that leaves enough voters: add a learner or voter, promote, remove, or atomically replace one voter with
    /// another.
    fn draw_changes(&mut self, region: &Region) -> Vec<ConfOne> {
        let role = |role: PeerRole| {
            region
                .peers
                .iter()
                .filter(|peer| peer.role() == role)
                .cloned()
                .collect::<Vec<_>>()
        };
        let (voters, learners) = (role(PeerRole::Voter), role(PeerRole::Learner));
        let free: Vec<u64> = self
            .store_ids()
            .into_iter()
            .filter(|id| region.peers.iter().all(|peer| peer.store_id != *id))
            .collect();
        let mut choices: Vec<Vec<ConfOne>> = Vec::new();
        let target = (!free.is_empty()).then(|| *self.rng_faults.pick(&free));
        if let Some(peer) = target.and_then(|store| self.maybe_new_peer(store)) {
            choices.push(vec![one(ConfKind::AddLearner, &peer)]);
            choices.push(vec![one(ConfKind::AddVoter, &peer)]);
            if voters.len() >= VOTERS_MIN {
                let out = *self.rng_faults.pick(&voters);
                choices.push(vec![one(ConfKind::AddVoter, &peer), one(ConfKind::AddLearner, &out)]);
            }
        }
        for learner in &learners {
            choices.push(vec![one(ConfKind::AddVoter, learner)]);
            choices.push(vec![one(ConfKind::Remove, learner)]);
        }
        if voters.len() > VOTERS_MIN {
            choices.push(vec![one(ConfKind::Remove, self.rng_faults.pick(&voters))]);
        }
        if choices.is_empty() {
            Vec::new()
        } else {
            choices.swap_remove(self.rng_faults.below(choices.len()))
        }
    }

    /// Returns a peer with a new id on this store. PD must have a leader.
    pub fn new_peer(&mut self, store: u64) -> Peer {
        self.maybe_new_peer(store).expect("PD allocates an id")
    }

    fn maybe_new_peer(&mut self, store: u64) -> Option<Peer> {
        Some(Peer {
            id: self.take_ids(1)?,
            store_id: store,
            ..Default::default()
        })
    }

    /// Returns the sum of all counters.
    pub fn all_counts(&self) -> Counts {
        let mut counts = self.counts.clone();
        for id in self.store_ids() {
            if let Some(running) = self.running(id) {
                counts.merge(&running.counts);
            }
        }
        counts.merge(&self.admin_outcomes.lock());
        counts.merge(&self.members.counts);
        self.table_clients.values().for_each(|client| counts.merge(&client.counts()));
        counts.add_many("message_lost", self.network.lost);
        counts.add_many("message_duplicated", self.network.duplicated);
        counts.add_many("leader_elected", self.leaders());
        counts
    }
}

/// Builds a single membership change.
pub fn one(kind: ConfKind, peer: &Peer) -> ConfOne {
    ConfOne {
        kind: kind as i32,
        peer: Some(*peer),
    }
}
