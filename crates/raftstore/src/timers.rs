//! The one owner of a peer's election timer, of its quorum check, and of the decision whether it may vote.
//!
//! # Problem
//!
//! A leader's lease is safe only if its followers neither vote nor campaign until it has expired. The `raft` crate ensures that for
//! a follower that gets every tick and heartbeat. Hibernation, sessions, slow disks and restarts each break that assumption, so
//! each must adjust the crate's timers. They do so only through this module, and a test enforces that.
//!
//! # Rules
//!
//! A peer is *bound* in each of these cases:
//!
//! | Since | Until |
//! |---|---|
//! | A message from its leader | An election timeout has passed in ticks |
//! | Its restart | An election timeout has passed |
//! | It agreed to support its leader during a session | The session has ended, and its last heartbeat is too old for a lease |
//!
//! A bound peer votes only in a leader transfer, for which the leader has revoked its lease. [`Timers::admits`] drops the other
//! requests, and [`Timers::step`] asserts the result.
//!
//! # Example
//!
//! A follower gets a heartbeat at tick 0, and a response with a later term at tick 3. The crate now knows no leader, and would vote.
//! The old leader's lease is still valid, so vote requests are dropped until tick 10.

use std::time::Duration;

use base::MonoTime;
use raft::eraftpb::{Message, MessageType};
use raft::{CAMPAIGN_TRANSFER, INVALID_ID, Raft, RawNode, StateRole, Storage};

use crate::RaftMessage;
use crate::config::Config;

/// A time on both of a peer's clocks.
#[derive(Clone, Copy, Debug)]
pub struct Moment {
    pub time: MonoTime,
    pub tick: u64,
}

#[derive(Debug)]
pub struct Timers {
    /// The randomized election timeout in ticks: 1 to 1.5 times the configured one.
    wait: u32,
    /// The tick of the last message from a leader since this peer started.
    leader_contact: Option<u64>,
    /// A lease may depend on what this peer did before its restart until this time.
    votes_from: MonoTime,
    /// A session that has not ended extends the leader's lease.
    is_supporting: bool,
    /// A lease may depend on an ended session until this time.
    supported_until: Option<MonoTime>,
    /// The last append, heartbeat or restart. Only the assertion uses it, so that it does not repeat what it checks.
    promised: Option<Moment>,
}

impl Timers {
    /// `restarted` is the time of the start, if the peer may have followed a leader before.
    pub fn new(config: &Config, wait: u32, restarted: Option<MonoTime>) -> Timers {
        Timers {
            wait,
            leader_contact: None,
            votes_from: restarted.map_or(MonoTime::default(), |time| time + config.election_timeout()),
            is_supporting: false,
            supported_until: None,
            promised: restarted.map(|time| Moment { time, tick: 0 }),
        }
    }

    /// Takes over from the uninitialized peer that this one replaces, which is not a restart.
    pub fn succeed(&mut self, replaced: &Timers) {
        (self.votes_from, self.promised) = (replaced.votes_from, None);
    }

    pub fn set_wait(&mut self, ticks: u32) {
        self.wait = ticks;
    }

    /// Overrides the crate's random timeout, which cannot be seeded. Call it before each tick.
    pub fn arm(&self, raft: &mut Raft<impl Storage>) {
        raft.set_randomized_election_timeout(self.wait as usize);
    }

    pub fn record_leader_contact(&mut self, tick: u64) {
        self.leader_contact = Some(tick);
    }

    /// Returns the ticks since the last message from a leader.
    pub fn silence(&self, tick: u64) -> u64 {
        tick - self.leader_contact.unwrap_or(0)
    }

    /// Returns true if the peer has had no leader for an election timeout, or none since it started.
    pub fn has_expired(&self, raft: &Raft<impl Storage>, tick: u64) -> bool {
        !self.had_recent_leader(raft, tick) && (raft.leader_id == INVALID_ID || raft.election_elapsed >= raft.election_timeout())
    }

    /// Sets the election timer to at least `waited`, a time without ticks in which no leader sent a message, and advances `tick` to
    /// match. Earlier ticks are not added, because each stretch of ticks can be almost a tick shorter than its count.
    pub fn count_as_silence(&self, raft: &mut Raft<impl Storage>, config: &Config, tick: &mut u64, waited: Duration) {
        let ticks = waited.min(config.election_timeout()).as_nanos() / config.tick.0.as_nanos();
        raft.election_elapsed = raft.election_elapsed.max(ticks as usize);
        *tick += (ticks as u64).saturating_sub(self.silence(*tick));
    }

    pub fn begin_support(&mut self) {
        self.is_supporting = true;
    }

    /// A lease may still depend on the support up to `until`.
    pub fn end_support(&mut self, until: Option<MonoTime>) {
        (self.is_supporting, self.supported_until) = (false, self.supported_until.max(until));
    }

    /// Call it at the start of a step.
    pub fn expire_support(&mut self, now: MonoTime) {
        self.supported_until.take_if(|until| *until <= now);
    }

    /// Keeps a supporter's election timer from expiring at the next tick. `has_leader`: it supports the leader that it follows.
    pub fn hold_for_support(&mut self, raft: &mut Raft<impl Storage>, tick: u64, has_leader: bool) {
        if has_leader {
            restart(raft);
            self.record_leader_contact(tick);
        } else if self.is_bound_by_session() && raft.state != StateRole::Leader {
            raft.election_elapsed = raft.election_elapsed.min(self.wait as usize - 2);
        }
    }

    /// Campaigns without waiting for the timer, unless a session forbids it. The caller knows that no other lease is valid.
    pub fn maybe_campaign(&mut self, node: &mut RawNode<impl Storage>) {
        if !self.is_bound_by_session() {
            self.promised = None;
            // The crate fails only while a membership change is unapplied. The election timeout then retries.
            drop(node.campaign());
        }
    }

    /// Returns false if a vote or pre-vote request must be dropped. The crate ignores such requests only while it knows a leader,
    /// and it forgets the leader on a restart or when a response carries a later term.
    pub fn admits(&self, raft: &Raft<impl Storage>, now: Moment, request: &RaftMessage) -> bool {
        let had_leader = self.had_recent_leader(raft, now.tick) || now.time < self.votes_from;
        let has_forgotten_leader = had_leader && raft.leader_id == INVALID_ID;
        let is_harmless = request.term < raft.term || request.context == CAMPAIGN_TRANSFER;
        !has_forgotten_leader && (is_harmless || !self.is_bound_by_session())
    }

    /// Passes a message to the crate.
    ///
    /// # Panics
    ///
    /// If the message makes a bound peer vote, for another peer or for itself.
    pub fn step(&mut self, node: &mut RawNode<impl Storage>, config: &Config, now: Moment, message: Message) {
        let (kind, term, ballot) = (message.msg_type, message.term, (node.raft.term, node.raft.vote));
        let is_transfer = kind == MessageType::MsgTimeoutNow || message.context == CAMPAIGN_TRANSFER;
        // Raft rejects messages that are invalid for this sender or state. Dropping them is correct.
        let _dropped = node.step(message);
        let raft = &node.raft;
        if raft.vote != INVALID_ID && (raft.term, raft.vote) != ballot {
            let binds = |promised: Moment| {
                now.tick < promised.tick + u64::from(config.election_ticks) && now.time < promised.time + config.lease.0
            };
            assert!(
                is_transfer || !(self.is_bound_by_session() || self.promised.is_some_and(binds)),
                "peer {} voted in term {} while a lease depended on it: {self:?} at {now:?}",
                raft.id,
                raft.term
            );
            self.promised = None;
        } else if matches!(kind, MessageType::MsgAppend | MessageType::MsgHeartbeat) && term == raft.term {
            self.promised = Some(now);
        }
    }

    fn is_bound_by_session(&self) -> bool {
        self.is_supporting || self.supported_until.is_some()
    }

    fn had_recent_leader(&self, raft: &Raft<impl Storage>, tick: u64) -> bool {
        self.leader_contact
            .is_some_and(|contact| tick < contact + raft.election_timeout() as u64)
    }
}

/// Starts a full election timeout before a follower's campaign, or before a leader's quorum check. This is always safe.
pub fn restart(raft: &mut Raft<impl Storage>) {
    raft.election_elapsed = 0;
}

/// Lets a leader's next quorum check count a follower that has a reason not to respond. This extends no lease.
pub fn excuse(raft: &mut Raft<impl Storage>, follower: u64) {
    if let Some(progress) = raft.mut_prs().get_mut(follower) {
        progress.recent_active = true;
    }
}

/// Makes the next quorum check count a follower only if it responds, provided that there is time for that.
pub fn require_response(raft: &mut Raft<impl Storage>, follower: u64) {
    let has_time = raft.election_elapsed < raft.election_timeout() / 2;
    if let Some(progress) = raft.mut_prs().get_mut(follower).filter(|_| has_time) {
        progress.recent_active = false;
    }
}

#[cfg(test)]
mod tests {
    use raft::storage::MemStorage;

    use super::*;

    #[test]
    #[should_panic(expected = "voted in term 3 while a lease depended on it")]
    fn a_vote_that_bypasses_the_gate_fails_the_assertion() {
        let (config, time) = (Config::default(), MonoTime(1));
        let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut node = RawNode::new(&config.of_raft(1, 0), storage, &logger).unwrap();
        let mut timers = Timers::new(&config, 10, None);
        let kinds = [
            MessageType::MsgHeartbeat,
            MessageType::MsgAppendResponse,
            MessageType::MsgRequestVote,
        ];
        for (msg_type, term) in kinds.into_iter().zip(1..) {
            let message = Message {
                msg_type,
                term,
                from: 2,
                to: 1,
                ..Message::default()
            };
            timers.step(&mut node, &config, Moment { time, tick: term }, message);
        }
    }
}
