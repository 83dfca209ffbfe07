//! Linearizable reads. A leader with a lease serves them immediately. Otherwise they wait for a read index that a quorum has
//! confirmed (Ongaro's thesis, section 6.4).

use std::collections::VecDeque;

use base::MonoTime;
use bytes::Bytes;
use engine::kv::{Context, Error, Reply, SnapshotRef};
use raft::StateRole;

use super::{Effects, Peer, ServeRead};
use crate::injected_bugs::{self, Bug};

/// A pending read and the region version under which it was checked. The region may split before it is served.
struct Waiting {
    version: u64,
    reply: Reply<SnapshotRef>,
}

/// Reads that share one read index.
struct Round {
    id: u64,
    /// The peer's term when the round started. The read reports this term even if it is served later. A write that depends on the
    /// read, as in a transaction, is then rejected if there may have been another leader in between.
    term: u64,
    asked: MonoTime,
    /// The ticks since the round started.
    ticks: u32,
    replies: Vec<Waiting>,
    /// The confirmed read index, which must be applied before the reads are served.
    index: Option<u64>,
}

#[derive(Default)]
pub(super) struct Reads {
    next_id: u64,
    /// Identifies this incarnation of the peer in read contexts. The leader and late responses identify a round only by its
    /// context.
    incarnation: (u64, u64),
    /// The reads of the current step, which will share a read index.
    new: Vec<Waiting>,
    /// The reads that wait for the leader to apply an entry of its term.
    before_term: Vec<Waiting>,
    rounds: VecDeque<Round>,
    /// The highest index that a read of the current step has brought, unless an earlier read already waits for it.
    awaited_index: u64,
}

impl Reads {
    /// `draw` must differ at each start of the peer.
    pub fn new(peer: u64, draw: u64) -> Reads {
        Reads {
            incarnation: (peer, draw),
            ..Reads::default()
        }
    }

    /// Returns true if no read is pending.
    pub fn is_empty(&self) -> bool {
        self.new.is_empty() && self.before_term.is_empty() && self.rounds.is_empty()
    }

    fn begin(&mut self, term: u64, asked: MonoTime, replies: Vec<Waiting>) -> &mut Round {
        let id = self.next_id;
        self.next_id += 1;
        self.rounds.push_back(Round {
            id,
            term,
            asked,
            ticks: 0,
            replies,
            index: None,
        });
        self.rounds.back_mut().expect("just pushed")
    }

    /// Returns a round's context, which is unique across peers and restarts.
    fn context(&self, id: u64) -> Vec<u8> {
        [self.incarnation.0, self.incarnation.1, id].map(u64::to_be_bytes).concat()
    }

    /// Returns the round with this context, unless it belongs to another peer or incarnation.
    fn round_id(&self, context: &[u8]) -> Option<u64> {
        let id = u64::from_be_bytes(*context.last_chunk()?);
        (self.context(id) == context).then_some(id)
    }

    /// Makes the context of a follower's read index request unique when it reaches the leader.
    ///
    /// A heartbeat response confirms its context and all requests before it. Without this, a late confirmation of a request would
    /// also confirm its duplicate, and with it the reads that arrived between the two.
    pub fn number(&mut self, context: &mut Bytes) {
        *context = [context, &self.next_id.to_be_bytes()[..]].concat().into();
        self.next_id += 1;
    }

    /// Undoes [`Reads::number`] for the response.
    pub fn unnumber(context: &mut Bytes) {
        context.truncate(context.len().saturating_sub(size_of::<u64>()));
    }
}

/// The election timeouts after which a read fails, if its index is unconfirmed or confirmed but unapplied, respectively. The
/// client has timed out by then.
const UNCONFIRMED_ELECTIONS: u32 = 2;
const CONFIRMED_ELECTIONS: u32 = 60;

impl Peer {
    pub(super) fn on_read(&mut self, now: MonoTime, ctx: Context, at: Option<u64>, reply: Reply<SnapshotRef>, fx: &mut Effects) {
        if let Err(error) = self.check_read(&ctx, at) {
            return fx.read_errors.push((reply, error));
        }
        let reply = Waiting {
            version: crate::region::epoch(&self.region).version,
            reply,
        };
        if let Some(index) = at {
            if self.reads.rounds.back().is_none_or(|earlier| earlier.index < at) {
                self.reads.awaited_index = self.reads.awaited_index.max(index);
            }
            self.reads.begin(self.node.raft.term, now, vec![reply]).index = at;
            return;
        }
        if !self.is_leader() {
            return self.reads.new.push(reply);
        }
        if !self.applied_in_term() {
            return self.reads.before_term.push(reply);
        }
        if self.lease.end().holds(now) {
            return self.serve_committed(now, reply, fx);
        }
        self.reads.new.push(reply);
    }

    fn check_read(&self, ctx: &Context, at: Option<u64>) -> Result<(), Error> {
        if self.is_leader() {
            return self.check_leader(ctx);
        }
        if !ctx.replica_read {
            return Err(self.not_leader());
        }
        if !self.is_initialized() {
            return Err(Error::NotInitialized {
                region: self.region_id(),
            });
        }
        self.check_not_merging()?;
        if self.needs_rebuild() {
            return Err(self.not_leader());
        }
        // A read that brings its own index needs no leader.
        if self.node.raft.leader_id == 0 && at.is_none() {
            return Err(Error::ReadIndexNotReady {
                region: self.region_id(),
            });
        }
        crate::region::check_context(&self.region, self.peer_id(), ctx).map_err(|error| self.with_siblings(error))
    }

    /// Serves a read under the lease, once everything that is committed now has been applied.
    fn serve_committed(&mut self, now: MonoTime, reply: Waiting, fx: &mut Effects) {
        if !self.is_behind() {
            return self.serve(reply, fx);
        }
        let round = self.reads.begin(self.node.raft.term, now, vec![reply]);
        round.index = Some(self.node.raft.raft_log.committed);
    }

    fn serve(&self, waiting: Waiting, fx: &mut Effects) {
        self.serve_of_term(self.term(), waiting, fx);
    }

    fn serve_of_term(&self, term: u64, waiting: Waiting, fx: &mut Effects) {
        let Waiting { version, reply } = waiting;
        if version != crate::region::epoch(&self.region).version {
            let current = std::iter::once(&*self.region).chain(&*self.siblings).cloned().collect();
            return fx.read_errors.push((reply, Error::EpochNotMatch { current }));
        }
        fx.serve.push(ServeRead {
            region: self.region.clone(),
            term,
            reply,
        });
    }

    /// Requests one read index for all reads of this step.
    pub(super) fn flush_reads(&mut self, now: MonoTime, fx: &mut Effects) {
        if self.is_leader() && self.applied_in_term() && !self.reads.before_term.is_empty() {
            let waited = std::mem::take(&mut self.reads.before_term);
            self.reads.new.extend(waited);
        }
        let awaited_index = std::mem::take(&mut self.reads.awaited_index);
        if self.reads.new.is_empty() {
            return self.maybe_ask_for_commit(awaited_index);
        }
        let replies = std::mem::take(&mut self.reads.new);
        if injected_bugs::on(Bug::ReadIndexWithoutQuorum) && self.is_leader() {
            replies.into_iter().for_each(|reply| self.serve(reply, fx));
            return;
        }
        let id = self.reads.begin(self.node.raft.term, now, replies).id;
        self.node.read_index(self.reads.context(id));
    }

    /// Asks the leader for its commit index, which the next heartbeat would otherwise bring, if a read waits for `index`. The
    /// leader answers any read index request with its commit index. This one belongs to no round, and is not repeated.
    fn maybe_ask_for_commit(&mut self, index: u64) {
        if index > self.committed_index() && !self.is_leader() && !self.is_destroyed() {
            let id = self.reads.next_id;
            self.reads.next_id += 1;
            self.node.read_index(self.reads.context(id));
        }
    }

    /// Records a quorum's confirmation that no write after `index` had been acknowledged when the round started.
    pub(super) fn on_read_index(&mut self, context: &[u8], index: u64) {
        let Some(id) = self.reads.round_id(context) else { return };
        for round in self.reads.rounds.iter_mut().filter(|round| round.id == id) {
            round.index = Some(index);
            self.lease.renew(round.asked);
        }
    }

    /// Serves the rounds whose index is applied, unless a Raft snapshot is replacing the data.
    pub(super) fn serve_ready_reads(&mut self, fx: &mut Effects) {
        if self.is_installing() {
            return;
        }
        let applied = self.applied.index;
        let mut served = Vec::new();
        self.reads.rounds.retain_mut(|round| {
            let ready = round.index.is_some_and(|index| index <= applied);
            if ready {
                let term = round.term;
                served.extend(round.replies.drain(..).map(|waiting| (term, waiting)));
            }
            !ready
        });
        for (term, waiting) in served {
            self.serve_of_term(term, waiting, fx);
        }
    }

    /// Fails the unconfirmed reads after a change of role or term, because the crate has dropped its read rounds.
    ///
    /// Reads that were sent to this peer as the leader cannot continue as replica reads. The new leader must record their
    /// timestamps, so that no transaction commits below them.
    pub(super) fn fail_reads(&mut self, fx: &mut Effects) {
        let error = self.not_leader();
        let (confirmed, lost): (VecDeque<_>, VecDeque<_>) = std::mem::take(&mut self.reads.rounds)
            .into_iter()
            .partition(|round| round.index.is_some());
        // A confirmed index stays valid under any leader. Those reads only wait for it to be applied.
        self.reads.rounds = confirmed;
        let asked = if self.observed.0 == StateRole::Leader {
            self.reads.new.len()
        } else {
            0
        };
        let waiting = lost
            .into_iter()
            .flat_map(|round| round.replies)
            .chain(self.reads.before_term.drain(..))
            .chain(self.reads.new.drain(..asked));
        fx.read_errors.extend(waiting.map(|waiting| (waiting.reply, error.clone())));
    }

    /// Repeats read index requests that may have been lost, and fails the reads that have timed out.
    pub(super) fn tick_reads(&mut self, fx: &mut Effects) {
        let election = self.config.election_ticks;
        let error = Error::ReadIndexNotReady {
            region: self.region_id(),
        };
        let follower = !self.is_leader();
        let mut again = Vec::new();
        self.reads.rounds.retain_mut(|round| {
            round.ticks += 1;
            let timeout_elections = if round.index.is_some() {
                CONFIRMED_ELECTIONS
            } else {
                UNCONFIRMED_ELECTIONS
            };
            if round.ticks < timeout_elections * election {
                // A leader repeats its request with every heartbeat.
                if follower && round.index.is_none() && round.ticks % 3 == 0 {
                    again.push(round.id);
                }
                return true;
            }
            fx.read_errors
                .extend(round.replies.drain(..).map(|waiting| (waiting.reply, error.clone())));
            false
        });
        for id in again {
            self.node.read_index(self.reads.context(id));
        }
    }

    pub(super) fn fail_all_reads(&mut self, error: &Error, fx: &mut Effects) {
        let rounds = std::mem::take(&mut self.reads.rounds)
            .into_iter()
            .flat_map(|round| round.replies);
        let waiting = rounds.chain(self.reads.before_term.drain(..)).chain(self.reads.new.drain(..));
        fx.read_errors.extend(waiting.map(|waiting| (waiting.reply, error.clone())));
    }
}
