//! Region metadata: helpers, checks of requests against it, and how a [`split`], a [`merge`] or a [`flashback`] changes it.

pub mod flashback;
pub(crate) mod map;
pub mod merge;
pub mod quarantine;
pub(crate) mod recovery;
pub mod split;

use std::collections::BTreeSet;

use base::{PeerId, RegionId, StoreId};
use engine::kv::{Context, Error, Modify};
use proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use raft::eraftpb::ConfState;

/// The reason why an administrative request failed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum AdminError {
    #[error(transparent)]
    Region(#[from] Error),
    #[error("change of region {region} is rejected: {reason}")]
    Rejected { region: RegionId, reason: &'static str },
}

/// Receives the result of an administrative request.
pub type AdminReply = Box<dyn FnOnce(Result<(), AdminError>) + Send>;

/// Returns the region's epoch, or the zero epoch if it has none.
pub fn epoch(region: &Region) -> RegionEpoch {
    region.region_epoch.unwrap_or_default()
}

/// Returns the region's peer on `store`.
pub fn peer_on(region: &Region, store: StoreId) -> Option<&Peer> {
    region.peers.iter().find(|peer| peer.store_id == store.0)
}

/// Returns the region's peer with this ID.
pub fn peer_of(region: &Region, id: PeerId) -> Option<&Peer> {
    region.peers.iter().find(|peer| peer.id == id.0)
}

/// Returns true if the regions' ranges overlap.
pub fn overlap(a: &Region, b: &Region) -> bool {
    let before = |x: &Region, y: &Region| !x.end_key.is_empty() && x.end_key <= y.start_key;
    !before(a, b) && !before(b, a)
}

/// Checks a request's context against the region. Reads and writes tolerate a changed membership, but not a changed range.
pub fn check_context(region: &Region, me: PeerId, ctx: &Context) -> Result<(), Error> {
    if crate::injected_bugs::on(crate::injected_bugs::Bug::NoEpochCheck) {
        return Ok(());
    }
    if ctx.peer.is_some() && ctx.peer != me {
        return Err(Error::MismatchPeer {
            wanted: ctx.peer.0,
            actual: me.0,
        });
    }
    engine::kv::view::check_epoch(region, ctx)
}

/// Adds the regions that the last split created to an `EpochNotMatch` error.
pub fn with_siblings(mut error: Error, siblings: &[Region]) -> Error {
    if let Error::EpochNotMatch { current } = &mut error {
        current.extend_from_slice(siblings);
    }
    error
}

/// Checks that all changes are within the region's range.
pub fn check_changes(region: &Region, changes: &[Modify]) -> Result<(), Error> {
    if crate::injected_bugs::on(crate::injected_bugs::Bug::NoEpochCheck) {
        return Ok(());
    }
    changes
        .iter()
        .try_for_each(|change| engine::kv::view::check_change(region, change))
}

fn role(peer: &Peer) -> PeerRole {
    PeerRole::try_from(peer.role).unwrap_or(PeerRole::Voter)
}

/// Returns true if the region is in a joint configuration, where both the old and the new voters must agree.
pub fn is_joint(region: &Region) -> bool {
    let changes = |peer: &Peer| matches!(role(peer), PeerRole::IncomingVoter | PeerRole::DemotingVoter);
    region.peers.iter().any(changes)
}

/// Returns the region's membership in the `raft` crate's form.
pub fn conf_state(region: &Region) -> ConfState {
    let joint = is_joint(region);
    let mut state = ConfState {
        auto_leave: joint,
        ..Default::default()
    };
    for peer in &region.peers {
        match role(peer) {
            PeerRole::Voter => {
                state.voters.push(peer.id);
                if joint {
                    state.voters_outgoing.push(peer.id);
                }
            }
            PeerRole::Learner => state.learners.push(peer.id),
            PeerRole::IncomingVoter => state.voters.push(peer.id),
            PeerRole::DemotingVoter => {
                state.voters_outgoing.push(peer.id);
                state.learners_next.push(peer.id);
            }
        }
    }
    state
}

/// Returns true if two memberships are equal, ignoring the order of their peers.
pub fn same_members(a: &ConfState, b: &ConfState) -> bool {
    let sorted = |ids: &[u64]| -> BTreeSet<u64> { ids.iter().copied().collect() };
    sorted(&a.voters) == sorted(&b.voters)
        && sorted(&a.learners) == sorted(&b.learners)
        && sorted(&a.voters_outgoing) == sorted(&b.voters_outgoing)
        && sorted(&a.learners_next) == sorted(&b.learners_next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(start: &str, end: &str) -> Region {
        Region {
            id: 1,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            region_epoch: Some(RegionEpoch { conf_ver: 2, version: 3 }),
            ..Default::default()
        }
    }

    #[test]
    fn ranges_are_half_open() {
        assert!(overlap(&region("a", "c"), &region("b", "")));
        assert!(!overlap(&region("a", "b"), &region("b", "")));
    }

    #[test]
    fn context_check_rejects_stale_version_but_not_stale_conf_ver() {
        let r = region("", "");
        let ctx = |conf_ver, version, peer| Context {
            epoch: RegionEpoch { conf_ver, version },
            peer: PeerId(peer),
            ..Default::default()
        };
        assert_eq!(check_context(&r, PeerId(7), &ctx(1, 3, 7)), Ok(()));
        assert_eq!(check_context(&r, PeerId(7), &ctx(2, 3, 0)), Ok(()));
        assert!(matches!(
            check_context(&r, PeerId(7), &ctx(2, 2, 7)),
            Err(Error::EpochNotMatch { .. })
        ));
        assert!(matches!(
            check_context(&r, PeerId(7), &ctx(2, 4, 7)),
            Err(Error::EpochNotMatch { .. })
        ));
        assert!(matches!(
            check_context(&r, PeerId(7), &ctx(2, 3, 8)),
            Err(Error::MismatchPeer { .. })
        ));
    }

    #[test]
    fn joint_membership_has_two_voter_sets() {
        let mut r = region("", "");
        let peer = |id, role: PeerRole| Peer {
            id,
            store_id: id,
            role: role as i32,
            ..Default::default()
        };
        r.peers = vec![
            peer(1, PeerRole::Voter),
            peer(2, PeerRole::IncomingVoter),
            peer(3, PeerRole::DemotingVoter),
            peer(4, PeerRole::Learner),
        ];
        let state = conf_state(&r);
        assert_eq!((&state.voters[..], &state.voters_outgoing[..]), (&[1, 2][..], &[1, 3][..]));
        assert_eq!((&state.learners[..], &state.learners_next[..]), (&[4][..], &[3][..]));
    }
}
