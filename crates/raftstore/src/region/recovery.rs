//! What [unsafe recovery](crate::unsafe_recovery) does to a region, on a running store or a stopped one.

use proto::metapb::{Peer, PeerRole, Region, RegionEpoch};

use crate::region;

/// The amount by which recovery raises the epoch and the term. The lost peers may have changed the membership, range or leader
/// without this replica, and PD rejects a region with a lower epoch or term than it has seen. Regions change at most a few times
/// per hour, and the counters have 64 bits.
pub const RAISE: u64 = 1 << 16;

/// The first of the IDs that offline recovery gives to new regions and peers. PD's own IDs count from 1.
pub const OFFLINE_IDS: u64 = 1 << 52;

/// A recovery step for a replica on a running store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryStep {
    /// Treat the whole log as committed and apply it.
    ApplyLog,
    /// Become the only voter, with an epoch higher than `above`. If `rolls_back` is set, roll back a prepared merge.
    OnlyVoter { above: RegionEpoch, rolls_back: bool },
    /// Take no further part in Raft, so that the sides of a fork stop changing.
    Stop,
    /// Destroy the replica, which must have stopped.
    Discard,
}

/// Returns true if a recovery lies between the epochs `later` and `earlier` of one region. The replicas that did not take part in
/// it are obsolete, whatever their logs have.
pub fn is_recovered_since(later: RegionEpoch, earlier: RegionEpoch) -> bool {
    later.conf_ver.saturating_sub(earlier.conf_ver) >= RAISE / 2
}

/// Returns the region with `me` as its only voter, and an epoch above both its own and `above`.
pub fn only_voter(region: &Region, me: &Peer, above: RegionEpoch) -> Region {
    let known = region::epoch(region);
    let mut me = *me;
    me.set_role(PeerRole::Voter);
    Region {
        peers: vec![me],
        region_epoch: Some(RegionEpoch {
            conf_ver: known.conf_ver.max(above.conf_ver) + RAISE,
            version: known.version.max(above.version) + RAISE,
        }),
        ..region.clone()
    }
}
