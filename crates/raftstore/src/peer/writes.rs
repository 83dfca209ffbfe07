//! Tracks a peer's Raft log writes until they are durable.

use std::collections::VecDeque;

use base::MonoTime;

use super::{Effects, Peer};
use crate::apply::ApplyTask;
use crate::log::RaftWrite;
use crate::snapshot::Key;

/// The Raft log writes that the peer has returned to the shell. Each has a number, derived from the `raft` crate's.
pub(super) struct Writes {
    /// The writes that wait for their sync, oldest first.
    pub pending: VecDeque<Pending>,
    /// The size of their entries.
    pub pending_bytes: usize,
    /// The last write that changed the term or the vote.
    pub last_with_term: u64,
    /// The last write whose commit index covers a new membership change.
    pub last_with_membership: u64,
    /// Added to the crate's numbers, which start at 1. Completions can still arrive for earlier peers of the region on this
    /// store, so a new peer starts above their numbers: at the time in nanoseconds.
    pub base: u64,
    pub last: u64,
}

pub(super) struct Pending {
    number: u64,
    /// The index of the write's first entry, if it has any.
    first_index: Option<u64>,
    bytes: usize,
    /// The tick at which it was submitted.
    tick: u64,
}

impl Writes {
    pub fn starting_after(base: u64) -> Writes {
        Writes {
            pending: VecDeque::new(),
            pending_bytes: 0,
            last_with_term: 0,
            last_with_membership: 0,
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
            pending_bytes: std::mem::take(&mut self.pending_bytes),
            ..Writes::starting_after(self.last)
        }
    }

    /// Returns true if the term and the vote are durable. `next` is the number of the write that is being prepared.
    pub fn has_synced_term(&self, next: u64) -> bool {
        self.last_with_term < self.pending.front().map_or(next, |first| first.number)
    }

    /// Returns true if a restart would know of every committed membership change that it is committed.
    pub fn has_synced_membership(&self) -> bool {
        self.pending
            .front()
            .is_none_or(|first| self.last_with_membership < first.number)
    }

    /// Returns the age at `tick` of the oldest write that is not durable.
    pub fn unsynced_ticks(&self, tick: u64) -> Option<u64> {
        self.pending.front().map(|first| tick.saturating_sub(first.tick))
    }
}

impl Peer {
    /// Returns the index up to which this peer's own log is durable. The crate's `persisted` can be higher (`peer::ahead`).
    pub(super) fn synced_index(&self) -> u64 {
        let persisted = self.node.raft.raft_log.persisted;
        let first_unsynced = self.writes.pending.iter().find_map(|write| write.first_index);
        first_unsynced.map_or(persisted, |first| persisted.min(first - 1))
    }

    /// Passes a write to the shell, if it needs a sync or has messages that must follow an earlier one.
    pub(super) fn submit_write(&mut self, write: RaftWrite, fx: &mut Effects) {
        if !write.sync && self.writes.pending.is_empty() {
            fx.send.extend(write.send_after);
            return self.node.on_persist_ready(write.ready - self.writes.base);
        }
        if !write.sync {
            // For the crate, the completion of any later write covers this one. Later messages need not follow it, or they could
            // wait behind the syncs of other regions indefinitely.
            if !write.send_after.is_empty() {
                fx.writes.push(write);
            }
            return;
        }
        let bytes: usize = write.entries.iter().map(|entry| entry.data.len()).sum();
        self.writes.pending_bytes += bytes;
        self.writes.pending.push_back(Pending {
            number: write.ready,
            first_index: write.entries.first().map(|entry| entry.index),
            bytes,
            tick: self.ticks,
        });
        fx.writes.push(write);
    }

    pub(super) fn on_persisted(&mut self, now: MonoTime, number: u64, fx: &mut Effects) {
        while let Some(write) = self.writes.pending.pop_front_if(|write| write.number <= number) {
            self.writes.pending_bytes -= write.bytes;
            self.election.sync_times.on_synced(self.ticks.saturating_sub(write.tick));
        }
        if number > self.writes.base {
            self.defer_commit_broadcast();
            self.node.on_persist_ready(number - self.writes.base);
            let synced = self.synced_index();
            self.proposals.on_synced(now, synced);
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
