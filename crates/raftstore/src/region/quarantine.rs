//! Decides which peers of a rolled-back store must not take part in Raft.
//!
//! Such a store has forgotten votes, entries, and even whole peers. It cannot know which, so it distrusts every peer whose ID was
//! allocated before it noticed the rollback. A peer with a later ID has no past, and is safe.
//!
//! Unsafe recovery can continue a region from a quarantined peer. It then raises the region's `conf_ver` above a floor that no
//! region had reached, which releases the peer. A quarantine therefore needs no list of peers, and never has to end.

use base::PeerId;
use proto::metapb::RegionEpoch;

use super::recovery::{OFFLINE_IDS, RAISE};

/// Each recovery and each new member uses up an ID, and adds much less than this to a region's `conf_ver`.
const CONF_VER_PER_ID: u64 = 16 * RAISE;

/// An ID that PD allocated when the store last noticed a rollback. Zero covers no peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quarantine(pub u64);

impl Quarantine {
    /// Returns true if the store's `peer`, in a region with this `epoch`, may have forgotten what it acknowledged.
    pub fn covers(self, peer: PeerId, epoch: RegionEpoch) -> bool {
        epoch.conf_ver < self.conf_ver_floor() && !(self.0..OFFLINE_IDS).contains(&peer.0)
    }

    /// Raises `epoch`, so that this quarantine covers no peer of a region that has it.
    pub(crate) fn release(self, epoch: RegionEpoch) -> RegionEpoch {
        RegionEpoch {
            conf_ver: epoch.conf_ver.max(self.conf_ver_floor()),
            ..epoch
        }
    }

    fn conf_ver_floor(self) -> u64 {
        self.0.saturating_mul(CONF_VER_PER_ID)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarantine_covers_older_peers_until_a_recovery_releases_them() {
        let (quarantine, epoch) = (Quarantine(50), RegionEpoch { conf_ver: 9, version: 3 });
        let mut recovered = quarantine.release(epoch);
        recovered.conf_ver += RAISE;
        for old in [PeerId(49), PeerId(OFFLINE_IDS + 7)] {
            assert!(quarantine.covers(old, epoch) && !Quarantine::default().covers(old, epoch));
            assert!(!quarantine.covers(old, recovered));
            assert!(Quarantine(51).covers(old, recovered), "a second rollback");
        }
        assert!(!quarantine.covers(PeerId(51), epoch));
    }
}
