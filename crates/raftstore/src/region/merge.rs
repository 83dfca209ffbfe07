//! Region merges: the state transitions, as pure functions of regions and requests.
//!
//! # Problem
//!
//! A merge moves the range of a source region to an adjacent target region on the same stores. The two have separate Raft logs,
//! yet every store must agree on whether the merge happened, and each key must have one owner at all times.
//!
//! # Rule
//!
//! 1. The source applies `prepare`, which records the target's epoch. From then on it serves no requests.
//! 2. When every source peer has that entry, the source's leader asks the target's leader to propose `commit`. If a peer stays
//!    unreachable, it asks for `abort`, which only increments the target's epoch.
//! 3. To apply `commit`, a store first applies the source's log up to `prepare`. One engine batch then extends the target and
//!    writes the source's tombstone. The entry is rejected if the target's epoch differs from the recorded one.
//! 4. If a store applies a change of the target's epoch and still has the source, the source's leader proposes a rollback.
//!
//! # Why this is safe
//!
//! - Only the target's log decides. Epochs never repeat, so after any other epoch change the commit fails on every store.
//! - A store that had applied the commit would no longer have the source. A rollback therefore never follows a commit. An epoch
//!   change that arrived in a snapshot proves nothing, because the snapshot may include the commit.
//! - Every source peer has the log up to `prepare`, so each store can finish the merge without the source's leader.
//! - A snapshot cannot record a merge, but a rollback may need a peer that only a snapshot can update. So a prepared source keeps
//!   `prepare` in its log, and its snapshots show the state just before that entry. Its data has not changed since.
//!
//! # Example
//!
//! Source `[m, z)` and target `[a, m)` both have version 4. `prepare` gives the source version 5, and `commit` makes the target
//! `[a, z)` with version 6. If the target splits first, the commit fails, and the source rolls back to serve `[m, z)` again.

use std::collections::BTreeSet;

use engine::kv::Error;
use prost::Message;
use proto::ferrite_raft::{Command, MergeSource, RegionState, region_state};
use proto::metapb::{PeerRole, Region, RegionEpoch};

use crate::injected_bugs::{self, Bug};
use crate::log::LogPosition;
use crate::region::{self, AdminError};

/// The state of a source region that has prepared a merge.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Merging {
    /// The target region at the time of the prepare.
    pub target: Region,
    /// The position of the prepare entry.
    pub at: LogPosition,
}

impl Merging {
    /// Returns the position before the prepare entry. A leader proposes that only after another entry of its term.
    pub fn position_before(&self) -> LogPosition {
        LogPosition {
            index: self.at.index - 1,
            term: self.at.term,
        }
    }
}

/// Returns the prepared merge that a region's state records, if any.
pub(crate) fn merging_of(state: &RegionState) -> Option<Merging> {
    let target = state
        .target
        .clone()
        .filter(|_| state.state() == region_state::State::Merging)?;
    let (index, term) = (state.merge_index, state.merge_term);
    Some(Merging {
        target,
        at: LogPosition { index, term },
    })
}

/// Encodes the command that prepares a region with this epoch to merge into `target`.
pub fn encode_prepare(epoch: RegionEpoch, target: Region) -> Vec<u8> {
    let prepare_merge = Some(target);
    encode(Command {
        prepare_merge,
        ..under(epoch)
    })
}

/// The context of a commit entry. It identifies the entry without decoding it.
pub const COMMIT_CONTEXT: &[u8] = b"merge";

/// Encodes the command that merges `source` into a target that still has this epoch. Propose it with [`COMMIT_CONTEXT`].
pub fn encode_commit(epoch: RegionEpoch, source: MergeSource) -> Vec<u8> {
    let commit_merge = Some(source);
    encode(Command {
        commit_merge,
        ..under(epoch)
    })
}

/// Encodes the command that aborts all merges into a target with this epoch.
pub fn encode_abort(epoch: RegionEpoch) -> Vec<u8> {
    encode(Command {
        give_up_merge: true,
        ..under(epoch)
    })
}

/// Encodes the command that rolls back the prepare of a source with this epoch.
pub fn encode_rollback(epoch: RegionEpoch) -> Vec<u8> {
    encode(Command {
        rollback_merge: true,
        ..under(epoch)
    })
}

fn under(epoch: RegionEpoch) -> Command {
    Command {
        epoch: Some(epoch),
        ..Command::default()
    }
}

fn encode(command: Command) -> Vec<u8> {
    command.encode_to_vec()
}

fn check_epoch(region: &Region, epoch: RegionEpoch) -> Result<(), AdminError> {
    if epoch == region::epoch(region) || injected_bugs::on(Bug::MergeOverEpoch) {
        return Ok(());
    }
    let current = vec![region.clone()];
    Err(Error::EpochNotMatch { current }.into())
}

/// Checks that `source` can be merged into `target`.
fn check_pair(source: &Region, target: &Region) -> Result<(), AdminError> {
    let reject = |reason| {
        let region = base::RegionId(source.id);
        Err(AdminError::Rejected { region, reason })
    };
    let stores = |region: &Region| -> BTreeSet<u64> { region.peers.iter().map(|peer| peer.store_id).collect() };
    let touches = |a: &Region, b: &Region| !a.end_key.is_empty() && a.end_key == b.start_key;
    let is_steady = |region: &Region| region.peers.iter().all(|peer| peer.role() == PeerRole::Voter);
    if source.id == target.id || !(touches(source, target) || touches(target, source)) {
        return reject("the regions to merge are not adjacent");
    }
    if stores(source) != stores(target) {
        return reject("the regions to merge are not on the same stores");
    }
    if source.is_in_flashback || target.is_in_flashback {
        return reject("a region to merge is closed for a flashback");
    }
    if !is_steady(source) || !is_steady(target) {
        return reject("a region to merge has learners or a membership change in progress");
    }
    Ok(())
}

fn next_version(region: &Region, version: u64) -> Region {
    let mut next = region.clone();
    next.region_epoch = Some(RegionEpoch {
        version,
        ..region::epoch(region)
    });
    next
}

/// Returns the source after the prepare. Its new version makes clients look up the range's owner again.
pub fn prepare(source: &Region, epoch: RegionEpoch, target: &Region) -> Result<Region, AdminError> {
    check_epoch(source, epoch)?;
    check_pair(source, target)?;
    Ok(next_version(source, epoch.version + 1))
}

/// Returns a prepared source as it was before the prepare.
pub fn unprepared(source: &Region) -> Region {
    next_version(source, region::epoch(source).version - 1)
}

/// Returns the target extended by the range of the prepared `source`.
pub fn commit(target: &Region, epoch: RegionEpoch, source: &Region) -> Result<Region, AdminError> {
    check_epoch(target, epoch)?;
    check_pair(source, target)?;
    let version = epoch.version.max(region::epoch(source).version) + 1;
    let mut next = next_version(target, version);
    if !source.end_key.is_empty() && source.end_key == target.start_key {
        next.start_key = source.start_key.clone()
    } else {
        next.end_key = source.end_key.clone()
    }
    Ok(next)
}

/// Returns the target after an abort, or the source after a rollback.
pub fn abort(region: &Region, epoch: RegionEpoch) -> Result<Region, AdminError> {
    check_epoch(region, epoch)?;
    Ok(next_version(region, epoch.version + 1))
}

/// Returns true if the epoch `now` is later than `then`.
pub fn is_later_epoch(now: RegionEpoch, then: RegionEpoch) -> bool {
    now != then && now.version >= then.version && now.conf_ver >= then.conf_ver
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::metapb::Peer;

    const NOW: RegionEpoch = RegionEpoch { conf_ver: 3, version: 4 };

    fn region(id: u64, start: &str, end: &str, stores: &[u64]) -> Region {
        let peer = |store: &u64| Peer {
            id: 10 * id + store,
            store_id: *store,
            ..Peer::default()
        };
        Region {
            id,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            region_epoch: Some(NOW),
            peers: stores.iter().map(peer).collect(),
            ..Region::default()
        }
    }

    #[test]
    fn merges_left_or_right_neighbour() {
        for (source, range) in [
            (region(2, "", "f", &[2, 1]), ("", "m")),
            (region(2, "m", "", &[1, 2]), ("f", "")),
        ] {
            let target = region(1, "f", "m", &[1, 2]);
            let source = prepare(&source, NOW, &target).expect("neighbours on the same stores");
            assert_eq!(region::epoch(&source), RegionEpoch { conf_ver: 3, version: 5 });
            let merged = commit(&target, NOW, &source).expect("neighbours on the same stores");
            assert_eq!(
                (merged.id, &merged.start_key[..], &merged.end_key[..]),
                (1, range.0.as_bytes(), range.1.as_bytes())
            );
            assert_eq!(region::epoch(&merged), RegionEpoch { conf_ver: 3, version: 6 });
            assert_eq!(merged.peers, target.peers);
        }
    }

    #[test]
    fn incompatible_regions_are_rejected() {
        let target = region(1, "f", "m", &[1, 2]);
        let mut learning = region(2, "", "f", &[1, 2]);
        learning.peers[1].set_role(PeerRole::Learner);
        for source in [
            region(2, "", "e", &[1, 2]),
            region(2, "m", "", &[1, 3]),
            region(2, "m", "", &[1, 2, 3]),
            region(1, "m", "", &[1, 2]),
            learning,
        ] {
            let prepared = prepare(&source, NOW, &target);
            assert!(matches!(prepared, Err(AdminError::Rejected { .. })), "{source:?}");
            assert!(
                matches!(commit(&target, NOW, &source), Err(AdminError::Rejected { .. })),
                "{source:?}"
            );
        }
        // An empty end key equals an empty start key, but the regions are not adjacent.
        assert!(prepare(&region(2, "m", "", &[1]), NOW, &region(1, "", "f", &[1])).is_err());
    }

    #[test]
    fn any_target_epoch_change_aborts_merge() {
        let (source, target) = (region(2, "", "f", &[1, 2]), region(1, "f", "m", &[1, 2]));
        for other in [RegionEpoch { conf_ver: 4, ..NOW }, RegionEpoch { version: 5, ..NOW }] {
            let mut changed = target.clone();
            changed.region_epoch = Some(other);
            assert!(matches!(commit(&changed, NOW, &source), Err(AdminError::Region(_))));
            assert!(is_later_epoch(other, NOW) && !is_later_epoch(NOW, other));
        }
        assert!(!is_later_epoch(NOW, NOW));
        let aborted = abort(&target, NOW).expect("of this epoch");
        assert!(commit(&aborted, NOW, &source).is_err());
        assert!(abort(&aborted, NOW).is_err(), "an abort applies only once");
    }
}
