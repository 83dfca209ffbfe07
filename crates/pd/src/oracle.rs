//! Serves timestamps, as a state machine of its own.
//!
//! # Problem
//!
//! Every transaction waits for timestamps. The [`Machine`](crate::Machine) can be busy for seconds with heartbeats, scheduling
//! or listings, which is longer than the leader's lease and the reserved bound last.
//!
//! # Rule
//!
//! The [`Oracle`] gets the log's events before the machine does, and proposes its own bounds. It takes from those events all that
//! it needs: leadership, the lease, the durable bound and the jumps. The machine applies the same commands later, for snapshots
//! and GC. [`tso`] explains why no timestamp is issued twice.
//!
//! A shell must pass the events to the oracle before it sends the messages of the same step, because a leadership transfer ends
//! the lease. It must also queue them for the machine before the oracle serves another request. A request to the machine then
//! finds a bound above every timestamp that its caller has.
//!
//! # Example
//!
//! 1. At 10,000 ms the bound is 12,000, and the machine starts a step that takes five seconds.
//! 2. At 11,100 ms the oracle proposes the bound 13,100. It sees the commit, and goes on issuing timestamps.
//! 3. At 15,000 ms the machine applies the bounds that were committed meanwhile.

use std::collections::VecDeque;

use base::{ClockMap, MonoTime, Ts, WallTime};
use proto::ferrite_pd::command::Kind as Command;
use proto::ferrite_pd::{GroupMessage, ReserveTso};

use crate::Error;
use crate::gc::clock::gap_between;
use crate::injected_bugs::{self, Bug};
use crate::machine::{Effects, LogEvent, Proposal, ProposalId};
use crate::request::{Reply, Request};
use crate::state::State;
use crate::tso::{self, Tso};

/// The most requests that wait. Further ones are rejected as busy.
pub const WAITING_MAX: usize = 1 << 16;
/// The oracle numbers its proposals from here on, and the machine from one.
const PROPOSALS_FROM: u64 = 1 << 63;

/// One member's timestamp service. `T` is the token by which the shell identifies the caller.
pub struct Oracle<T> {
    committed: Committed,
    tso: Tso,
    leads: bool,
    /// If this member leads, no other member leads before this time.
    lease_until: MonoTime,
    /// The requests that arrived without a valid lease.
    parked: VecDeque<(T, Request)>,
    /// The requests that wait for the end of a pause, each with its count.
    paused: VecDeque<(T, u32)>,
    /// The requests that wait for a higher bound, each with its count and last timestamp.
    assigned: VecDeque<(T, u32, Ts)>,
    last_proposal: ProposalId,
    was_refused: bool,
    /// From [`LogEvent::HandedOver`].
    handed_over_ms: Option<u64>,
}

/// The part of the replicated state that timestamps depend on.
struct Committed {
    is_initialized: bool,
    bound_ms: u64,
    clock_map: ClockMap,
    /// Decides which jumps a full clock map forgets. It may be out of date.
    safe_point: Ts,
    /// The index of the last command with jumps, until [`Oracle::on_applied`] has covered it.
    jumps_index: Option<u64>,
}

impl Committed {
    fn of(state: &State) -> Committed {
        Committed {
            is_initialized: state.cluster.is_some(),
            bound_ms: state.tso_bound_ms,
            clock_map: state.clock_map.clone(),
            safe_point: state.gc.lowest_gc_safe_point(),
            jumps_index: None,
        }
    }
}

impl<T> Oracle<T> {
    /// Creates an oracle whose log continues after `state`.
    pub fn new(state: &State) -> Oracle<T> {
        Oracle {
            committed: Committed::of(state),
            tso: Tso::new(state.tso_bound_ms, state.clock_map.jumps()),
            leads: false,
            lease_until: MonoTime::default(),
            parked: VecDeque::new(),
            paused: VecDeque::new(),
            assigned: VecDeque::new(),
            last_proposal: ProposalId(PROPOSALS_FROM),
            was_refused: false,
            handed_over_ms: None,
        }
    }

    /// Serves a request for which [`Request::is_for_oracle`] holds. The oracle's effects are only proposals and replies.
    pub fn on_request(&mut self, now: MonoTime, wall: WallTime, token: T, request: Request) -> Effects<T> {
        let mut effects = Effects::default();
        self.admit(now, wall, token, request, &mut effects);
        self.maybe_reserve(&mut effects);
        effects
    }

    /// Returns the last of `count` new timestamps, unless a request for them would wait or fail.
    pub fn try_issue(&mut self, now: MonoTime, wall: WallTime, count: u32) -> (Option<Ts>, Effects<T>) {
        let is_next = self.paused.is_empty() && self.assigned.is_empty();
        let may_issue = self.is_ready() && self.has_lease(now) && is_next && (1..=tso::BATCH_MAX).contains(&count);
        let (last, mut effects) = (may_issue.then(|| self.tso.grant(now, wall, count)), Effects::default());
        self.maybe_reserve(&mut effects);
        (last.flatten(), effects)
    }

    /// Handles the log's events, which the machine must get too.
    pub fn on_log(&mut self, now: MonoTime, wall: WallTime, events: &[LogEvent]) -> Effects<T> {
        let mut effects = Effects::default();
        for event in events {
            match event {
                LogEvent::Committed { index, command, .. } => self.on_committed(*index, command.as_ref()),
                LogEvent::Restored { state, .. } => self.committed = Committed::of(&State::from_record((**state).clone())),
                LogEvent::Leads => {
                    (self.leads, self.lease_until) = (true, MonoTime::default());
                    self.tso = Tso::new(self.committed.bound_ms, self.committed.clock_map.jumps());
                    // A leader that was still in its own pause hands over a millisecond beyond the bound.
                    match self
                        .handed_over_ms
                        .take()
                        .filter(|next_ms| *next_ms <= self.committed.bound_ms)
                    {
                        Some(next_ms) => self.tso.resume_at(next_ms),
                        None if injected_bugs::on(Bug::ElectionSkipsTime) => {}
                        None => self.tso.maybe_pause(now, wall),
                    }
                }
                LogEvent::HandedOver { next_ms } => self.handed_over_ms = Some(*next_ms),
                LogEvent::Follows { .. } => {
                    self.leads = false;
                    let waiting = self.take_waiting().into_iter();
                    effects.reply.extend(waiting.map(|token| (token, Err(Error::NotLeader))));
                }
                LogEvent::Lease { until } => self.lease_until = *until,
                LogEvent::Refused { proposal, .. } => self.was_refused |= *proposal == self.last_proposal,
                LogEvent::SnapshotRequested | LogEvent::Removed => {}
            }
        }
        if self.has_lease(now) {
            self.serve(now, wall, &mut effects);
            for (token, request) in std::mem::take(&mut self.parked) {
                self.admit(now, wall, token, request, &mut effects);
            }
        }
        self.maybe_reserve(&mut effects);
        effects
    }

    /// Adopts the machine's clock map once that has all committed jumps, so that both forget the same ones when they are full.
    /// `state` has the commands up to `index`.
    pub fn on_applied(&mut self, index: u64, state: &State) {
        if self.committed.jumps_index.take_if(|last| *last <= index).is_some() {
            self.committed.clock_map = state.clock_map.clone();
            self.committed.safe_point = state.gc.lowest_gc_safe_point();
        }
    }

    /// Completes a message for which [`Group::ends_term`](crate::group::Group::ends_term) holds. The oracle must have the events of
    /// the same step.
    pub fn hand_over(&self, message: &mut GroupMessage) {
        if self.leads && self.lease_until == MonoTime::default() {
            message.tso_next_ms = self.tso.next_ms();
        }
    }

    /// Returns the unused part of the bound, so that the next leader need not wait for it. The oracle must serve no further request,
    /// and the proposal is valid only until the group's next step.
    pub fn last_proposal(&self) -> Option<Proposal> {
        let command = Command::ReserveTso(ReserveTso {
            bound_ms: self.tso.next_ms(),
            is_final: true,
            ..ReserveTso::default()
        });
        let id = ProposalId(self.last_proposal.0 + 1);
        self.is_ready().then_some(Proposal { id, command })
    }

    /// Removes and returns all waiting callers. The oracle will not reply to them.
    pub fn take_waiting(&mut self) -> Vec<T> {
        let assigned = self.assigned.drain(..).map(|(token, ..)| token);
        let paused = self.paused.drain(..).map(|(token, _)| token);
        let parked = self.parked.drain(..).map(|(token, _)| token);
        assigned.chain(paused).chain(parked).collect()
    }

    fn is_ready(&self) -> bool {
        self.leads && self.committed.is_initialized
    }

    fn has_lease(&self, now: MonoTime) -> bool {
        now < self.lease_until || injected_bugs::on(Bug::LeaseIgnored)
    }

    fn admit(&mut self, now: MonoTime, wall: WallTime, token: T, request: Request, effects: &mut Effects<T>) {
        let count = match request {
            Request::ClockMap => return effects.reply.push((token, Ok(Reply::ClockMap(self.clock_map())))),
            _ if !self.is_ready() => Err(Error::NotLeader),
            _ if self.parked.len() + self.paused.len() + self.assigned.len() >= WAITING_MAX => Err(Error::Busy),
            _ if !self.has_lease(now) => return self.parked.push_back((token, request)),
            Request::Tso { count } if (1..=tso::BATCH_MAX).contains(&count) => Ok(count),
            Request::Tso { count } => {
                let reason = format!("{count} timestamps were requested: expected 1 to {}", tso::BATCH_MAX);
                Err(Error::Invalid { reason })
            }
            Request::RaiseTso { above } => self.tso.raise(now, wall, above).map(|()| 1),
            _ => unreachable!("the machine serves all other requests"),
        };
        match count {
            Ok(count) => {
                self.paused.push_back((token, count));
                self.serve(now, wall, effects);
            }
            Err(error) => effects.reply.push((token, Err(error))),
        }
    }

    /// The leader includes the jumps that are not durable yet, because it may have issued their timestamps.
    fn clock_map(&self) -> ClockMap {
        let (map, unrecorded) = (&self.committed.clock_map, self.tso.unrecorded());
        if !self.leads || unrecorded.is_empty() {
            return map.clone();
        }
        map.with(unrecorded.iter().copied(), self.committed.safe_point)
    }

    /// Serves waiting requests in order, as far as the bound allows.
    fn serve(&mut self, now: MonoTime, wall: WallTime, effects: &mut Effects<T>) {
        assert!(self.has_lease(now), "another member may have issued greater timestamps");
        while let Some((token, count, last)) = self.assigned.pop_front_if(|(.., last)| self.tso.covers(*last)) {
            effects.reply.push((token, Ok(Reply::Timestamps { last, count })));
        }
        while let Some((token, count)) = self.paused.pop_front() {
            if injected_bugs::on(Bug::TsoBoundNotPersisted) {
                self.tso.on_bound(wall.0 + tso::BOUND_AHEAD_MS);
            }
            if let Some(last) = self.tso.grant(now, wall, count) {
                effects.reply.push((token, Ok(Reply::Timestamps { last, count })));
            } else if let Some(last) = self.tso.assign(now, wall, count) {
                self.assigned.push_back((token, count, last));
            } else {
                return self.paused.push_front((token, count));
            }
        }
    }

    fn on_committed(&mut self, index: u64, command: Option<&Command>) {
        // The log accepts proposals again.
        if std::mem::take(&mut self.was_refused) {
            self.tso.forget_bound_in_flight();
        }
        let committed = &mut self.committed;
        match command {
            Some(Command::Init(_)) => committed.is_initialized = true,
            Some(Command::ReserveTso(reserve)) => {
                committed.bound_ms = tso::bound_after(committed.bound_ms, reserve);
                // After `Leads`, every bound is this leader's own. Before it, the `Tso` is unused and will be replaced.
                self.tso.on_bound(committed.bound_ms);
                if !reserve.jumps.is_empty() {
                    let jumps = tso::decode_jumps(&reserve.jumps);
                    self.tso.on_recorded(&jumps);
                    committed.clock_map = committed.clock_map.with(jumps, committed.safe_point);
                    committed.jumps_index = Some(index);
                }
            }
            _ => {}
        }
    }

    /// Proposes the next bound in advance. At most one is in flight.
    fn maybe_reserve(&mut self, effects: &mut Effects<T>) {
        if self.is_ready()
            && let Some(bound_ms) = self.tso.take_due_bound()
        {
            let gap = gap_between(self.committed.bound_ms, bound_ms);
            let jumps = tso::encode_jumps(self.tso.unrecorded());
            let command = Command::ReserveTso(ReserveTso {
                bound_ms,
                gap,
                jumps,
                is_final: false,
            });
            self.last_proposal.0 += 1;
            let id = self.last_proposal;
            effects.propose.push(Proposal { id, command });
        }
    }
}
