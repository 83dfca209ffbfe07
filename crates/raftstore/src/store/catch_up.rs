//! Decides how and when each lagging follower of this store's leaders catches up.
//!
//! # Problem
//!
//! A store that returns lags in thousands of regions. If each leader served its follower at once, the entries would overflow the
//! receiver, which drops them. The Raft snapshots would wait in a queue, pin memory, and be outdated when they arrive.
//!
//! # Rules
//!
//! Leaders report their lagging followers (`peer::lag`), and [`CatchUp`] gives each a turn.
//!
//! - **Method.** A follower gets the log if that has its entries, unless a snapshot is several times smaller.
//! - **Order.** First come the followers without which a region cannot commit, then those that have just got a snapshot, then the
//!   other voters, and then the learners.
//! - **Replays.** Each receiving store has a window of bytes in flight. A long replay yields to those that wait.
//! - **Snapshots** share the store's slots. The receiver with the fewest transfers gets the next one, and each receiver can get one
//!   even if the others hold them all. Balancing comes last, and leaves a quarter of the slots free. A receiver gets no further
//!   snapshots while many of its followers still lack the entries after theirs.
//! - **Failed receivers.** A transfer to a dead or hung store holds no slot, and is soon cancelled.
//! - **Writes** are slowed if a healthy store cannot gain on them (`pace`).
//!
//! A leader takes a snapshot only in its turn, and keeps the log after it until the follower has that too. The
//! [log's budget](super::log_budget) gives up those entries last.
//!
//! # Why this is safe
//!
//! The rules only delay messages, and replace entries by a snapshot. Raft tolerates both at any time.
//!
//! # Example
//!
//! Store 3 returns after an hour. Of this store's 500 leaders, 400 still have the entries that it lacks. They replay them, a few at
//! a time. The other 100 keep no log for store 3 while they wait. Four of them send a snapshot, and then the next four.

mod pace;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{MonoTime, PeerId, RegionId, StoreId};
use proto::metapb::{PeerRole, Region};

use self::pace::Pace;
use crate::config::Config;
use crate::injected_bugs::{self, Bug};
use crate::peer::{Event, Lag, LagRole, Plan};

/// The default of PD's store limit, from which the slots derive.
const SLOTS_DEFAULT: usize = 4;
/// The most messages that one replay has in flight.
const REPLAY_MESSAGES_MAX: u64 = 4;
/// A replay yields to waiting ones after this many election timeouts.
const TURN_ELECTIONS: u64 = 2;
/// A transfer is cancelled once its receiver has been dead or hung for this many election timeouts.
const CANCEL_ELECTIONS: u64 = 10;
/// A snapshot replaces entries that are this many times as large, and that reach that part of `raft.log-bytes-max`.
const SNAPSHOT_ADVANTAGE: u64 = 4;
/// The learners that are remembered as balancing moves.
const BALANCING_MAX: usize = 1024;

/// What the store heartbeats say about a receiving store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReceiverState {
    #[default]
    Healthy,
    Slow,
    /// It gets only the entries that free space, and rejects most snapshots.
    LacksSpace,
    /// It is unreachable, or its disk hangs.
    Stalled,
}

/// How far another store's voters are behind this store's leaders.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct StoreLag {
    pub store: StoreId,
    pub replicas: u64,
    pub bytes: u64,
    /// The time that it needs at its recent rate. `None` if it is not gaining, or if that is not known yet.
    pub seconds_left: Option<u64>,
    /// For how long its lag has been growing, although it is reachable.
    pub growing_seconds: u64,
    /// The bytes per second to which writes are slowed for it.
    pub write_limit: Option<u64>,
}

type Key = (RegionId, PeerId);

/// The order of a queue, with the number of arrival last.
type Place = (Rank, u64, Key);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Quorum,
    AfterSnapshot,
    Voter,
    Learner,
    Balancing,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Method {
    Replay,
    Snapshot,
}

#[derive(Clone, Copy)]
struct Follower {
    lag: Lag,
    arrival: u64,
    rank: Rank,
    method: Method,
    turn: Option<Turn>,
}

#[derive(Clone, Copy)]
struct Turn {
    since_tick: u64,
    /// Its part of the receiver's window.
    bytes: u64,
}

/// The followers on one other store.
#[derive(Default)]
struct Receiver {
    state: ReceiverState,
    stalled_ticks: u64,
    followers: usize,
    replay_queue: BTreeSet<Place>,
    snapshot_queue: BTreeSet<Place>,
    replaying: BTreeSet<Key>,
    replay_bytes: u64,
    /// The snapshots that have a turn, and those of them that balance.
    snapshots: usize,
    balancing: usize,
    /// The ready followers that lack the entries after their snapshot.
    tails: usize,
    /// Of the voters: their number, their lag, and the part of it that ready ones get from the log.
    replicas: u64,
    bytes: u64,
    log_bytes: u64,
    pace: Pace,
}

/// The lagging followers of a store's leaders. After each call that changes it, call [`CatchUp::next_plan`].
pub struct CatchUp {
    config: Config,
    /// The bytes that replays may have in flight to one store, from all its neighbours together.
    memory_bytes: u64,
    neighbours: u64,
    slots: usize,
    ticks: u64,
    arrivals: u64,
    followers: BTreeMap<Key, Follower>,
    receivers: BTreeMap<StoreId, Receiver>,
    /// The learners that PD has most recently added for balancing.
    balancing: VecDeque<PeerId>,
    /// The replays that must be interrupted, with their tickets.
    interrupted: Vec<(Key, u64)>,
}

impl CatchUp {
    pub fn new(config: &Config, memory_bytes: u64) -> CatchUp {
        CatchUp {
            config: config.clone(),
            memory_bytes,
            neighbours: 1,
            slots: SLOTS_DEFAULT,
            ticks: 0,
            arrivals: 0,
            followers: BTreeMap::new(),
            receivers: BTreeMap::new(),
            balancing: VecDeque::new(),
            interrupted: Vec::new(),
        }
    }

    /// Sets the number of snapshots that are sent at once. Transfers in progress keep their slots.
    pub fn set_slots(&mut self, slots: usize) {
        self.slots = slots;
    }

    /// Notes that PD adds `learner` only to balance the stores. All other snapshots count as repairs.
    pub fn on_balancing(&mut self, learner: PeerId) {
        self.balancing.push_front(learner);
        self.balancing.truncate(BALANCING_MAX);
    }

    pub fn is_balancing(&self, region: RegionId, peer: PeerId) -> bool {
        let follower = self.followers.get(&(region, peer));
        follower.is_some_and(|follower| follower.rank == Rank::Balancing)
    }

    /// Replaces the lagging followers of a region. A destroyed peer has none.
    pub fn on_lags(&mut self, region: RegionId, lags: &[Lag]) {
        let known = self.followers.range((region, PeerId(0))..=(region, PeerId(u64::MAX)));
        let gone = known.filter(|((_, peer), _)| lags.iter().all(|lag| lag.peer != *peer));
        for key in Vec::from_iter(gone.map(|(key, _)| *key)) {
            self.replace(key, None);
        }
        for lag in lags {
            let key = (region, lag.peer);
            let same = self.followers.get(&key).filter(|known| known.lag.ticket == lag.ticket);
            let (arrival, turn) = same.map_or((self.arrivals, None), |known| (known.arrival, known.turn));
            let (rank, method) = match same.filter(|known| known.turn.is_some()) {
                Some(known) => (known.rank, known.method),
                None => (self.rank(lag), self.method(lag)),
            };
            self.arrivals += 1;
            let lag = *lag;
            self.replace(
                key,
                Some(Follower {
                    lag,
                    arrival,
                    rank,
                    method,
                    turn,
                }),
            );
        }
    }

    /// Returns true if [`CatchUp::on_written`] must be called.
    pub fn measures_writes(&self) -> bool {
        self.receivers.values().any(|receiver| receiver.log_bytes > 0)
    }

    /// Counts the entries that the leader of `region` has appended.
    pub fn on_written(&mut self, region: &Region, bytes: u64) {
        for voter in region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner) {
            if let Some(receiver) = self.receivers.get_mut(&StoreId(voter.store_id)) {
                receiver.pace.on_written(bytes);
            }
        }
    }

    /// Advances by one tick. Returns the stores to which all transfers must be cancelled.
    pub fn on_tick(&mut self, now: MonoTime, neighbours: usize, state: impl Fn(StoreId) -> ReceiverState) -> Vec<StoreId> {
        (self.ticks, self.neighbours) = (self.ticks + 1, neighbours.max(1) as u64);
        let election_ticks = u64::from(self.config.election_ticks);
        let (mut cancelled, mut interrupted) = (Vec::new(), Vec::new());
        for (store, receiver) in &mut self.receivers {
            receiver.state = state(*store);
            let is_stalled = receiver.state == ReceiverState::Stalled && receiver.snapshots > 0;
            receiver.stalled_ticks = if is_stalled { receiver.stalled_ticks + 1 } else { 0 };
            if receiver.stalled_ticks >= CANCEL_ELECTIONS * election_ticks && !injected_bugs::on(Bug::StalledReceiverHoldsSlots) {
                receiver.stalled_ticks = 0;
                cancelled.push(*store);
            }
            let sample = pace::Sample {
                state: receiver.state,
                bytes: receiver.bytes,
                log_bytes: receiver.log_bytes,
            };
            receiver.pace.on_tick(now, &self.config, sample);
        }
        for receiver in self.receivers.values().filter(|_| self.ticks.is_multiple_of(election_ticks)) {
            interrupted.extend(receiver.replaying.iter().filter(|key| self.must_yield(receiver, key)));
        }
        let tickets = interrupted.into_iter().map(|key: Key| (key, self.followers[&key].lag.ticket));
        self.interrupted.extend(tickets);
        self.receivers
            .retain(|_, receiver| receiver.followers > 0 || receiver.pace.has_history());
        cancelled
    }

    /// Returns an event for the leader of a region. Call it until it returns `None`.
    pub fn next_plan(&mut self) -> Option<(RegionId, Event)> {
        let event = |(region, to): Key, ticket, plan| Some((region, Event::Plan { to, ticket, plan }));
        if let Some((key, ticket)) = self.interrupted.pop() {
            return event(key, ticket, Plan::Wait);
        }
        let key = self.next_snapshot().or_else(|| self.next_replay())?;
        let follower = self.followers[&key];
        let message_bytes = self.config.message_max.0;
        // Two replays share a small window, so that the probe of one leaves no pause.
        let messages = (self.window_bytes() / message_bytes / 2).clamp(1, REPLAY_MESSAGES_MAX);
        let (plan, bytes) = match follower.method {
            Method::Replay => {
                let bytes = follower.lag.log_bytes.unwrap_or(0).min(messages * message_bytes);
                (
                    Plan::Replay {
                        messages: messages as usize,
                    },
                    bytes,
                )
            }
            Method::Snapshot => (Plan::Snapshot, 0),
        };
        let turn = Some(Turn {
            since_tick: self.ticks,
            bytes,
        });
        self.replace(key, Some(Follower { turn, ..follower }));
        event(key, follower.lag.ticket, plan)
    }

    /// Returns the stores that have lagging voters.
    pub fn lags(&self) -> impl Iterator<Item = StoreLag> {
        let lagging = self.receivers.iter().filter(|(_, receiver)| receiver.replicas > 0);
        lagging.map(|(store, receiver)| StoreLag {
            store: *store,
            replicas: receiver.replicas,
            bytes: receiver.bytes,
            seconds_left: receiver.pace.seconds_left(receiver.bytes),
            growing_seconds: receiver.pace.growing_seconds(),
            write_limit: receiver.pace.limit(),
        })
    }

    fn window_bytes(&self) -> u64 {
        (self.memory_bytes / self.neighbours).max(1)
    }

    fn rank(&self, lag: &Lag) -> Rank {
        match lag.role {
            LagRole::Quorum => Rank::Quorum,
            _ if lag.is_after_snapshot && lag.log_bytes.is_some() => Rank::AfterSnapshot,
            LagRole::Voter => Rank::Voter,
            LagRole::Learner if self.balancing.contains(&lag.peer) => Rank::Balancing,
            LagRole::Learner => Rank::Learner,
        }
    }

    fn method(&self, lag: &Lag) -> Method {
        let Some(log_bytes) = lag.log_bytes else {
            return Method::Snapshot;
        };
        let receiver = self.receivers.get(&lag.store);
        let lacks_space = receiver.is_some_and(|receiver| receiver.state == ReceiverState::LacksSpace);
        let is_smaller = lag.region_bytes.is_some_and(|bytes| bytes <= log_bytes / SNAPSHOT_ADVANTAGE);
        let is_large = log_bytes >= self.config.log_bytes_max.0 / SNAPSHOT_ADVANTAGE;
        // A region that cannot commit must not depend on a snapshot's many steps while it has the entries.
        if is_smaller && is_large && !lacks_space && !lag.is_after_snapshot && lag.role != LagRole::Quorum {
            Method::Snapshot
        } else {
            Method::Replay
        }
    }

    fn must_yield(&self, receiver: &Receiver, key: &Key) -> bool {
        let follower = &self.followers[key];
        let turn_ticks = TURN_ELECTIONS * u64::from(self.config.election_ticks);
        let is_long = follower.turn.is_some_and(|turn| self.ticks >= turn.since_tick + turn_ticks);
        // Also to a lower rank. It has the window at least until this follower has queued again.
        let is_awaited = !receiver.replay_queue.is_empty();
        is_long && (is_awaited || self.method(&follower.lag) == Method::Snapshot)
    }

    fn next_replay(&self) -> Option<Key> {
        self.receivers.values().find_map(|receiver| {
            let (rank, _, key) = receiver.replay_queue.first()?;
            let window_bytes = self.window_bytes().saturating_mul(if *rank == Rank::Quorum { 2 } else { 1 });
            // Most entries are withheld from a store that lacks space, so its replays would never end.
            (receiver.replay_bytes < window_bytes || receiver.state == ReceiverState::LacksSpace).then_some(*key)
        })
    }

    fn next_snapshot(&self) -> Option<Key> {
        let holds_slots =
            |receiver: &&Receiver| receiver.state != ReceiverState::Stalled || injected_bugs::on(Bug::StalledReceiverHoldsSlots);
        let live = || self.receivers.values().filter(holds_slots);
        let (taken, balancing) = live().fold((0, 0), |sums, it| (sums.0 + it.snapshots, sums.1 + it.balancing));
        let admits = |receiver: &Receiver, rank| match rank {
            _ if injected_bugs::on(Bug::StalledReceiverHoldsSlots) => taken < self.slots,
            Rank::Quorum if receiver.snapshots == 0 => taken < 2 * self.slots,
            _ if receiver.state == ReceiverState::Stalled => false,
            Rank::Quorum => taken < self.slots,
            _ if receiver.tails >= 2 * self.slots => false,
            Rank::Balancing => taken < self.slots && balancing < (self.slots * 3 / 4).max(1),
            _ => taken < self.slots * if receiver.snapshots == 0 { 2 } else { 1 },
        };
        let candidates = self.receivers.values().filter_map(|receiver| {
            let (rank, arrival, key) = *receiver.snapshot_queue.first()?;
            let order = (rank != Rank::Quorum, rank == Rank::Balancing, receiver.snapshots, arrival);
            admits(receiver, rank).then_some((order, key))
        });
        candidates.min().map(|(_, key)| key)
    }

    /// Makes every change of a follower, so that its receiver's queues and sums follow.
    fn replace(&mut self, key: Key, new: Option<Follower>) {
        let old = match new {
            Some(new) => self.followers.insert(key, new),
            None => self.followers.remove(&key),
        };
        let Some(store) = new.or(old).map(|follower| follower.lag.store) else {
            return;
        };
        let receiver = self.receivers.entry(store).or_default();
        old.inspect(|old| receiver.count(key, old, -1));
        new.inspect(|new| receiver.count(key, new, 1));
        // Neither the return of a follower nor a change of its method is a gain or a loss.
        let replayed = |follower: Option<Follower>| follower.map_or(Some(0), |follower| follower.replayed_bytes());
        let is_tail = |follower: Option<Follower>| follower.is_some_and(|follower| follower.lag.is_after_snapshot);
        let before = replayed(old).or((is_tail(new) && !is_tail(old)).then_some(0));
        if let Some((before, after)) = before.zip(replayed(new)) {
            receiver.pace.on_grown(after as i64 - before as i64);
        }
    }
}

impl Follower {
    /// Returns its lag, if it is a voter that gets it from the log now or soon.
    fn replayed_bytes(&self) -> Option<u64> {
        let is_replayed = self.lag.is_ready && self.method == Method::Replay && self.lag.role != LagRole::Learner;
        self.lag.log_bytes.filter(|_| is_replayed)
    }
}

impl Receiver {
    /// Adds a follower if `sign` is 1, and removes it if that is -1.
    fn count(&mut self, key: Key, follower: &Follower, sign: i8) {
        fn toggle<T: Ord>(set: &mut BTreeSet<T>, item: T, sign: i8) {
            if sign > 0 {
                set.insert(item);
            } else {
                set.remove(&item);
            }
        }
        let count =
            |sum: &mut usize, is_counted: bool| *sum = sum.wrapping_add_signed(isize::from(sign) * isize::from(is_counted));
        let add = |sum: &mut u64, amount: u64| *sum = sum.wrapping_add_signed(i64::from(sign) * amount as i64);
        let Follower {
            lag,
            arrival,
            rank,
            method,
            turn,
        } = *follower;
        count(&mut self.followers, true);
        count(
            &mut self.tails,
            lag.is_ready && lag.is_after_snapshot && method == Method::Replay,
        );
        match (method, turn) {
            (_, None) if !lag.is_ready => {}
            (Method::Replay, None) => toggle(&mut self.replay_queue, (rank, arrival, key), sign),
            (Method::Snapshot, None) => toggle(&mut self.snapshot_queue, (rank, arrival, key), sign),
            (Method::Replay, Some(turn)) => {
                toggle(&mut self.replaying, key, sign);
                add(&mut self.replay_bytes, turn.bytes);
            }
            (Method::Snapshot, Some(_)) => {
                count(&mut self.snapshots, true);
                count(&mut self.balancing, rank == Rank::Balancing);
            }
        }
        if lag.role != LagRole::Learner {
            let bytes = lag.log_bytes.filter(|_| method == Method::Replay).or(lag.region_bytes);
            add(&mut self.replicas, 1);
            add(&mut self.bytes, bytes.unwrap_or(0));
            add(&mut self.log_bytes, follower.replayed_bytes().unwrap_or(0));
        }
    }
}

#[cfg(test)]
mod tests;
