//! What a region does about replicas on full, slow or hung disks: who leads, which writes it accepts, and what it replicates.
//!
//! # Rules
//!
//! - **Leaders.** Stores are ranked: healthy, cut off from PD, almost full, full, hung. A leader transfers to the best reachable
//!   voter if that is better than itself, and rejects a transfer to a worse one. Leaderships only move up, so they cannot move in
//!   circles.
//! - **Writes.** A leader rejects a write if its own disk should not take it, or if no majority has the space for it. Without a
//!   healthy majority, one full voter stops the deletes of single keys, because it could never catch up with them. Range deletions
//!   and GC are always accepted.
//! - **Write limits.** A leader ignores the limit of a follower with a slow or hung disk, while it has a majority without those.
//! - **Entries.** While the healthy voters are a majority, a follower that lacks space gets only entries that add no data. It
//!   rejects the reads that would wait for entries.
//! - **Snapshots.** A log has no gaps, so one withheld put also blocks all later deletes. The leader therefore offers the
//!   follower a snapshot from time to time. The follower accepts one that is clearly smaller than the replica that it replaces.
//!   An almost full store also accepts one without which the region has no majority.
//!
//! # Why this is safe
//!
//! The rules only drop messages, reject requests before they are proposed, and start leader transfers and snapshots. Raft
//! tolerates each of these at any time, so the stores need not agree about each other's disks.
//!
//! # Example
//!
//! Store 3 becomes almost full, with 90 MB of a region. Stores 1 and 2 take another 5 MB without it. It rejects their offers,
//! because 95 MB would not free anything. A client then deletes 80 MB. Store 3 accepts the next offer, and frees 75 MB.

use std::collections::BTreeSet;

use base::{PeerId, RegionId, StoreId};
use engine::Cf;
use engine::kv::{Context, Error, Modify};
use proto::ferrite_raft::{Command, Entry};
use proto::metapb::{Peer, PeerRole, Region};
use raft::eraftpb::EntryType;

use super::StoreLiveness;
use crate::RaftMessage;
use crate::region::AdminError;
use crate::space::{DiskSpace, Reserve};

/// The minimum number of ticks between two offers to one follower. A store makes at most one offer per tick.
const OFFER_TICKS: u64 = 30;
/// The ticks for which a peer counts as quarantined after its last request to be removed.
const QUARANTINE_TICKS: u64 = 100;

/// The followers that lack space and entries, each with its region and store. There is at most one element per follower.
#[derive(Default)]
pub(super) struct Offers {
    /// Those from which entries were withheld since the current round began.
    withheld: BTreeSet<(RegionId, PeerId, StoreId)>,
    /// Those that have not had their offer in the current round.
    due: BTreeSet<(RegionId, PeerId, StoreId)>,
}

impl StoreLiveness {
    /// The store because of whose disk a region led by this store must reject a write.
    pub fn rejects_write(&self, region: &Region, ctx: &Context, changes: &[Modify]) -> Option<StoreId> {
        if ctx.allow_full || crate::command::is_range_deletion(changes) {
            return None;
        }
        let short = self.blocking_store(region, DiskSpace::AlmostFull)?;
        if !ctx.allow_almost_full && adds_data(changes) {
            return Some(short);
        }
        let voters = region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner);
        let mut stores = voters.map(|voter| StoreId(voter.store_id));
        stores.find(|store| self.space(*store) == DiskSpace::Full)
    }

    /// A store whose disk is at least as full as `limit`, and without which a region led by this store cannot commit.
    pub fn blocking_store(&self, region: &Region, limit: DiskSpace) -> Option<StoreId> {
        if self.space(self.me) >= limit {
            return Some(self.me);
        }
        let mut stores = region.peers.iter().map(|peer| StoreId(peer.store_id));
        let full = stores.find(|store| self.space(*store) >= limit)?;
        (!self.has_majority(region, |store| self.space(store) < limit)).then_some(full)
    }

    /// Whether `region` commits without its replica on `store`, because that lacks space and a majority has enough.
    pub fn is_left_behind(&self, region: &Region, store: StoreId) -> bool {
        let has_space = |store| self.space(store) == DiskSpace::Enough;
        !has_space(store) && self.has_majority(region, has_space)
    }

    /// Whether `store` is another store, and has a slow or hung disk.
    pub fn is_sick_neighbour(&self, store: StoreId) -> bool {
        store != self.me && (self.slow.contains(&store) || self.is_hung(store))
    }

    /// Whether a region led by this store ignores the write limit of `store`. A sick store must cost no more than a dead one.
    pub fn ignores_write_limit(&self, region: &Region, store: StoreId) -> bool {
        let keeps_up = |other| !self.is_sick_neighbour(other) && self.space(other) == DiskSpace::Enough;
        self.is_sick_neighbour(store) && self.has_majority(region, keeps_up)
    }

    /// Whether the leader of `region` must drop an append. Raft sends the entries again later.
    pub fn withholds(&mut self, region: &Region, message: &RaftMessage) -> bool {
        let has_entries = crate::message::is_append(message.kind) && !message.entries.is_empty();
        let Some(to) = message.to.filter(|_| has_entries) else {
            return false;
        };
        let store = StoreId(to.store_id);
        let is_withheld = self.is_left_behind(region, store) && message.entries.iter().any(entry_adds_data);
        // A full store may itself drop entries that the region has committed without it.
        let is_late = self.space(store) == DiskSpace::Full && message.index < message.commit;
        if is_withheld || is_late {
            self.offers.withheld.insert((RegionId(region.id), PeerId(to.id), store));
        }
        is_withheld
    }

    /// Returns the follower that is offered a snapshot in this tick.
    pub(super) fn next_offer(&mut self) -> Option<(RegionId, PeerId)> {
        if self.offers.due.is_empty() && self.ticks.is_multiple_of(OFFER_TICKS) {
            self.offers.due = std::mem::take(&mut self.offers.withheld);
        }
        let (region, peer, store) = self.offers.due.pop_first()?;
        (self.space(store) != DiskSpace::Enough).then_some((region, peer))
    }

    /// Adds what [`admit_snapshot`] needs to an outgoing snapshot. `stored_bytes` estimates a region's size on this store.
    pub fn describe_snapshot(&self, message: &mut RaftMessage, stored_bytes: impl FnOnce(&Region) -> u64) {
        let region = message.snapshot.as_ref().and_then(|meta| meta.region.as_ref());
        let (Some(region), Some(to)) = (region, message.to) else {
            return;
        };
        let receiver = StoreId(to.store_id);
        let is_needed = to.role() != PeerRole::Learner
            && !self.has_majority(region, |store| store != receiver && self.space(store) == DiskSpace::Enough);
        let needs_size = self.space(receiver) != DiskSpace::Enough;
        message.region_bytes = if needs_size { stored_bytes(region).max(1) } else { 0 };
        message.is_needed = is_needed;
    }

    /// Notes that a peer has asked to be removed because it is [quarantined](crate::region::quarantine). It acknowledges nothing,
    /// so even its removal may need a follower that lacks space.
    pub fn note_quarantined(&mut self, peer: PeerId) {
        self.quarantined.insert(peer, self.ticks + QUARANTINE_TICKS);
    }

    /// Whether this store has a reason to give up its leaderships.
    pub fn is_impaired(&self) -> bool {
        self.space(self.me) != DiskSpace::Enough || self.is_hung(self.me) || self.lacks_pd(self.me)
    }

    /// The voter that should lead `region` instead of this store. Successive `attempt`s take turns among equally good ones.
    pub fn successor(&self, region: &Region, attempt: u64) -> Option<PeerId> {
        let voters = region.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
        let mut candidates: Vec<_> = voters
            .filter(|peer| self.takes_part(peer))
            .map(|peer| (self.rank(StoreId(peer.store_id)), PeerId(peer.id)))
            .collect();
        let best = candidates.iter().map(|(rank, _)| *rank).min()?;
        candidates.retain(|(rank, _)| *rank == best);
        let (_, successor) = candidates[(attempt % candidates.len() as u64) as usize];
        (best < self.rank(self.me)).then_some(successor)
    }

    /// Fails if the peer `to` must not receive the leadership, because its store ranks below this one.
    pub fn check_transfer(&self, region: &Region, to: PeerId) -> Result<(), AdminError> {
        let store = crate::region::peer_of(region, to).map(|peer| StoreId(peer.store_id));
        match store.filter(|store| self.rank(*store) > self.rank(self.me)) {
            Some(store) if self.is_hung(store) => Err(AdminError::Rejected {
                region: RegionId(region.id),
                reason: "the peer's disk is hung",
            }),
            Some(store) if self.space(store) == self.space(self.me) => Err(AdminError::Rejected {
                region: RegionId(region.id),
                reason: "the peer's store cannot reach PD",
            }),
            Some(store) => Err(Error::DiskFull { store: store.0 }.into()),
            None => Ok(()),
        }
    }

    /// Whether a peer can answer its leader.
    fn takes_part(&self, peer: &Peer) -> bool {
        !self.is_unreachable(StoreId(peer.store_id)) && !self.quarantined.contains_key(&PeerId(peer.id))
    }

    /// Lower is better.
    fn rank(&self, store: StoreId) -> (bool, DiskSpace, bool) {
        (self.is_hung(store), self.space(store), self.lacks_pd(store))
    }

    /// Whether the voters on the stores that `counts` accepts form a majority, in both halves of a joint configuration.
    /// Voters that are unreachable, quarantined or on a hung disk never count.
    fn has_majority(&self, region: &Region, counts: impl Fn(StoreId) -> bool) -> bool {
        let is_counted = |id: &&u64| {
            let peer = crate::region::peer_of(region, PeerId(**id)).filter(|peer| self.takes_part(peer));
            let store = peer.map(|peer| StoreId(peer.store_id));
            store.is_some_and(|store| counts(store) && !self.is_hung(store))
        };
        let conf = crate::region::conf_state(region);
        [&conf.voters, &conf.voters_outgoing]
            .iter()
            .all(|voters| voters.is_empty() || 2 * voters.iter().filter(is_counted).count() > voters.len())
    }
}

/// Decides whether a store with this much `space` starts to receive a snapshot, and whether that may use the reserve.
/// `replaced_bytes` estimates the size of the store's present replica.
pub fn admit_snapshot(space: DiskSpace, message: &RaftMessage, replaced_bytes: impl FnOnce() -> u64) -> Option<Reserve> {
    // Equal replicas differ in size, because each store compacts on its own schedule.
    let frees_space = || message.region_bytes > 0 && message.region_bytes < replaced_bytes() / 4 * 3;
    match space {
        _ if frees_space() => Some(Reserve::UseBallast),
        DiskSpace::Full => None,
        _ if message.is_needed => Some(Reserve::Use),
        DiskSpace::AlmostFull => None,
        DiskSpace::Enough => Some(Reserve::Keep),
    }
}

/// Deletes add no data, and neither does a commit record that replaces a lock.
fn adds_data(changes: &[Modify]) -> bool {
    let unlocks = changes
        .iter()
        .any(|change| matches!(change, Modify::Delete { cf: Cf::Lock, .. }));
    changes.iter().any(|change| match change {
        Modify::Put { cf: Cf::Write, .. } => !unlocks,
        Modify::Put { .. } => true,
        Modify::Delete { .. } | Modify::DeleteRange { .. } => false,
    })
}

fn entry_adds_data(entry: &Entry) -> bool {
    let is_harmless = |command: Command| {
        command.ingest.is_none() && crate::command::changes_of(command).is_some_and(|changes| !adds_data(&changes))
    };
    // The data of a membership change is not a command.
    entry.kind == EntryType::EntryNormal as u32 && !crate::command::decode(&entry.data).is_ok_and(is_harmless)
}

#[cfg(test)]
mod tests;
