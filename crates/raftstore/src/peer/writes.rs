//! Tracks a peer's Raft log writes until they are durable.

use std::collections::VecDeque;

use base::MonoTime;

use super::{Effects, Peer};
use crate::apply::ApplyTask;
use crate::log::RaftWrite;
use crate::snapshot::Key;

/// The Raft log writes that the peer has returned to the shell. Each has a number, derived from the `raft` crate's.
pub(super) struct Writes {
    /// The numbers of the writes that are not durable yet, oldest first.
    pub pending: VecDeque<u64>,
    /// The last write that changed the term or the vote.
    pub last_with_term: u64,
    /// Added to the crate's numbers, which start at 1. Completions can still arrive for earlier peers of the region on this
    /// store, so a new peer starts above their numbers: at the time in nanoseconds.
    pub base: u64,
    pub last: u64,
}

impl Writes {
    pub fn starting_after(base: u64) -> Writes {
        Writes {
            pending: VecDeque::new(),
            last_with_term: 0,
            base,
            last: base,
        }
    }

    /// Takes a number for a write that does not come from the crate. Only valid just before [`Writes::take_for_replacement`].
    pub fn reserve(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    /// Returns the state for a peer that replaces this one and waits for the same pending writes.
    pub fn take_for_replacement(&mut self) -> Writes {
        Writes {
            pending: std::mem::take(&mut self.pending),
            ..Writes::starting_after(self.last)
        }
    }
}

impl Peer {
    /// Passes a write to the shell. It completes immediately if it needs no sync and no earlier write is pending.
    pub(super) fn submit_write(&mut self, write: RaftWrite, fx: &mut Effects) {
        if write.sync || !self.writes.pending.is_empty() {
            self.writes.pending.push_back(write.ready);
            return fx.writes.push(write);
        }
        fx.send.extend(write.send_after);
        self.node.on_persist_ready(write.ready - self.writes.base);
    }

    pub(super) fn on_persisted(&mut self, now: MonoTime, number: u64, fx: &mut Effects) {
        while self.writes.pending.front().is_some_and(|&first| first <= number) {
            self.writes.pending.pop_front();
        }
        if number > self.writes.base {
            self.defer_commit_broadcast(self.last_index());
            self.node.on_persist_ready(number - self.writes.base);
            self.proposals.on_synced(now, self.node.raft.raft_log.persisted);
        }
        if let Some(incoming) = self
            .snapshots
            .incoming
            .take_if(|incoming| incoming.ready.is_some_and(|ready| ready <= number))
        {
            let key = Key {
                region: self.region_id(),
                position: incoming.position,
            };
            fx.apply.push(ApplyTask::Install {
                key,
                region: incoming.region,
            });
        }
    }
}
