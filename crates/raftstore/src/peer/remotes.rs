//! What a peer has learned about the region's other peers from their messages.

use std::collections::BTreeMap;

use base::{MonoTime, PeerId};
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
    /// When each peer last sent a message, by peer ID.
    pub last_contact: BTreeMap<u64, MonoTime>,
}

impl Remotes {
    pub fn on_message(&mut self, now: MonoTime, region: &Region, from: metapb::Peer, epoch: Option<RegionEpoch>) {
        self.last_contact.insert(from.id, now);
        if let Some(epoch) = epoch.filter(|epoch| epoch.conf_ver > self.epoch.conf_ver) {
            self.epoch = epoch;
        }
        if region::peer_of(region, PeerId(from.id)).is_none() {
            self.unlisted.insert(from.id, from);
        }
    }

    /// Forgets the unlisted peers that the region now lists.
    pub fn on_membership_changed(&mut self, region: &Region) {
        self.unlisted.retain(|id, _| region::peer_of(region, PeerId(*id)).is_none());
    }

    /// Returns the peer with this ID, whether or not the region lists it.
    pub fn find(&self, region: &Region, id: u64) -> Option<metapb::Peer> {
        region::peer_of(region, PeerId(id))
            .or_else(|| self.unlisted.get(&id))
            .copied()
    }
}
