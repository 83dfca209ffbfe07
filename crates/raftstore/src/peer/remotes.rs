//! What a peer has learned about the region's other peers from their messages.

use std::collections::{BTreeMap, BTreeSet};

use base::{MonoTime, PeerId, StoreId};
use proto::metapb::{self, Region, RegionEpoch};

use crate::region;

#[derive(Default)]
pub(super) struct Remotes {
    /// Senders that the applied region does not list, by peer ID. Responses need their store IDs.
    pub unlisted: BTreeMap<u64, metapb::Peer>,
    /// The newest epoch in any message. An uninitialized peer has no other.
    pub epoch: RegionEpoch,
    /// The ID of the last known leader, and its term.
    pub leader: (u64, u64),
    /// When each peer last responded, by peer ID.
    pub last_contact: BTreeMap<u64, MonoTime>,
    /// The stores to or from which the link is broken.
    unreachable: BTreeSet<StoreId>,
}

impl Remotes {
    pub fn on_message(&mut self, region: &Region, from: metapb::Peer, epoch: Option<RegionEpoch>) {
        if let Some(epoch) = epoch.filter(|epoch| epoch.conf_ver > self.epoch.conf_ver) {
            self.epoch = epoch;
        }
        if region::peer_of(region, PeerId(from.id)).is_none() {
            self.unlisted.insert(from.id, from);
        }
    }

    /// Records that the store of `peer` sent its last heartbeat at about `last_alive`. `is_watched`: the peer would have
    /// responded to Raft heartbeats for as long as it was alive.
    pub fn on_unreachable(&mut self, peer: &metapb::Peer, last_alive: MonoTime, is_watched: bool) {
        let is_new = self.unreachable.insert(StoreId(peer.store_id));
        let contact = self.last_contact.entry(peer.id).or_insert(last_alive);
        if is_new && !is_watched {
            *contact = last_alive.max(*contact);
        }
    }

    /// Returns true if the store was unreachable until now.
    pub fn on_reachable(&mut self, store: StoreId) -> bool {
        self.unreachable.remove(&store)
    }

    pub fn is_unreachable(&self, peer: &metapb::Peer) -> bool {
        self.unreachable.contains(&StoreId(peer.store_id))
    }

    /// Counts the silence of the peers on reachable stores from now, because they have had no reason to send a message.
    pub fn assume_contact(&mut self, now: MonoTime, region: &Region) {
        self.last_contact
            .retain(|id, _| region::peer_of(region, PeerId(*id)).is_some());
        for peer in &region.peers {
            if !self.is_unreachable(peer) {
                self.last_contact.insert(peer.id, now);
            }
        }
    }

    /// Forgets the unlisted peers that the region now lists, and counts the silence of new members from now.
    pub fn on_membership_changed(&mut self, now: MonoTime, region: &Region) {
        for peer in &region.peers {
            self.last_contact.entry(peer.id).or_insert(now);
        }
        self.unlisted.retain(|id, _| region::peer_of(region, PeerId(*id)).is_none());
    }

    /// Returns the peer with this ID, whether or not the region lists it.
    pub fn find(&self, region: &Region, id: u64) -> Option<metapb::Peer> {
        region::peer_of(region, PeerId(id))
            .or_else(|| self.unlisted.get(&id))
            .copied()
    }
}
