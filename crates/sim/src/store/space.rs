//! Applies the rules of [`raftstore::store::liveness`] for full disks to leaderships, entries and Raft snapshots, and the budget
//! of the Raft log.

use base::{MonoTime, RegionId};
use raftstore::RaftMessage;
use raftstore::data::size;
use raftstore::log::RaftLog;
use raftstore::peer::Event;
use raftstore::region::AdminReply;
use raftstore::store::liveness::admit_snapshot;
use raftstore::store::log_budget::Allowance;

use super::{Out, Store};

/// The ticks between two attempts to transfer the leaderships.
const YIELD_TICKS: u64 = 10;

impl Store {
    pub(super) fn check_log_budget(&mut self, now: MonoTime, out: &mut Out) {
        let Some(threshold_bytes) = self.options.log_threshold_bytes else {
            return;
        };
        let allowance = Allowance {
            threshold_bytes,
            spare_bytes: self.data.free_bytes().unwrap_or(u64::MAX),
            memory_bytes: u64::MAX,
        };
        let usage = self.data.log.purge().expect("memory reads").unwrap_or_default();
        for (region, event) in self.log_budget.check(&*self.data.log, &usage, allowance) {
            self.counts.add_many(
                "log_limited_by_budget",
                u64::from(matches!(event, Event::LimitLog(_) | Event::CutLog(_))),
            );
            self.post(now, region, event, out);
        }
    }

    /// Transfers the leaderships to stores that have more space, or that reach PD.
    pub(super) fn maybe_yield_leaderships(&mut self, now: MonoTime, out: &mut Out) {
        if !self.ticks.is_multiple_of(YIELD_TICKS) || !self.liveness.is_impaired() {
            return;
        }
        let attempt = self.ticks / YIELD_TICKS;
        let transfers: Vec<_> = self
            .peers()
            .filter(|peer| peer.is_leader())
            .filter_map(|peer| Some((peer.region_id(), self.liveness.successor(peer.region(), attempt)?)))
            .collect();
        for (region, to) in transfers {
            self.counts.add("leadership_left_impaired_store");
            let reply: AdminReply = Box::new(drop);
            self.post(now, region, Event::TransferLeader { to, reply }, out);
        }
    }

    /// Drops the entries for full followers that `region` can commit without.
    pub(super) fn withhold_from_full_stores(&mut self, region: RegionId, messages: &mut Vec<RaftMessage>) {
        let Some(cell) = self.cells.get(&region).filter(|_| self.liveness.is_any_full()) else {
            return;
        };
        let withheld = messages
            .extract_if(.., |message| self.liveness.withholds(cell.peer.region(), message))
            .count();
        self.counts.add_many("entries_withheld_from_full_store", withheld as u64);
    }

    pub(super) fn describe_snapshot(&self, message: &mut RaftMessage) {
        self.liveness
            .describe_snapshot(message, |region| size::stored_bytes(&*self.data.engine, region));
    }

    /// Takes the space for a snapshot's file, or returns false if the store rejects the snapshot. Nothing is reserved for its
    /// SSTs, so that installations meet a full disk, as they do when another program fills it.
    pub(super) fn take_space_for_snapshot(&mut self, message: &RaftMessage, file_bytes: u64) -> bool {
        let replaced_bytes = || {
            let replica = self.region(RegionId(message.region_id));
            let replica = replica.filter(|region| !region.peers.is_empty());
            replica.map_or(0, |region| size::stored_bytes(&*self.data.engine, region))
        };
        let is_admitted = admit_snapshot(self.liveness.space(self.id), message, replaced_bytes).is_some();
        let free_bytes = self.data.free_bytes();
        if !is_admitted || free_bytes.is_some_and(|free| free < file_bytes) {
            self.counts.add("snapshot_rejected_on_full_disk");
            return false;
        }
        if let Some(free) = free_bytes {
            self.counts.add("snapshot_received_on_full_disk");
            self.data.set_free_bytes(Some(free - file_bytes));
        }
        true
    }
}
