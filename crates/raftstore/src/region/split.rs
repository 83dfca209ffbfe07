//! Region splits: the resulting regions, as a pure function of the region and the request.
//!
//! # Problem
//!
//! All replicas must split at the same point in the log, while clients still send requests for the old range.
//!
//! # Rule
//!
//! A split is a log entry. The region keeps its ID and the rightmost part. Each new region takes the range that ends at its split
//! key, and has peers on the same stores in the same roles. The version of every part increases by the number of new regions.
//!
//! # Why this is safe
//!
//! - The result depends only on the region and the entry, so all replicas agree. No data moves.
//! - Every part rejects the old version. That includes writes that were proposed before the split applied, but follow it in the
//!   log.
//! - The split is synced before a new peer writes to its log, so a crash cannot leave a log for a region that does not exist.
//!
//! # Example
//!
//! Region 1 is `[a, z)` with version 4. A split at `f` and `m` creates region 2 `[a, f)` and region 3 `[f, m)`, and leaves region
//! 1 with `[m, z)`. All have version 6. A request with version 4 gets `EpochNotMatch`, which lists the three regions.

use std::collections::BTreeSet;

use bytes::Bytes;
use engine::kv::Error;
use prost::Message;
use proto::ferrite_raft::{Command, Split, split};
use proto::metapb::{Peer, Region, RegionEpoch};

pub use split::One as SplitOne;

use crate::injected_bugs::{self, Bug};
use crate::region::{self, AdminError};

/// The maximum number of new regions per split. Each immediately needs a peer, a mailbox and an election.
pub const SPLIT_MAX: usize = 128;

/// Encodes a split of the region with this epoch.
pub fn encode(epoch: RegionEpoch, regions: Vec<SplitOne>) -> Vec<u8> {
    Command {
        epoch: Some(epoch),
        split: Some(Split { regions }),
        ..Command::default()
    }
    .encode_to_vec()
}

/// Shortens `key` to the memcomparable key with which it starts, if any. A longer boundary could separate the lock and versions
/// of that transactional key, even if it was chosen among raw keys.
pub fn safe_boundary(mut key: Bytes) -> Bytes {
    key.truncate(base::codec::encoded_prefix_len(&key).unwrap_or(key.len()));
    key
}

/// Returns the valid split keys among `keys`, in ascending order. The region's start key is already a boundary, and is omitted.
pub fn split_keys(region: &Region, keys: Vec<Bytes>) -> Result<Vec<Bytes>, Error> {
    let mut keys: Vec<Bytes> = keys.into_iter().map(safe_boundary).collect();
    keys.sort();
    keys.dedup();
    keys.retain(|key| *key != region.start_key);
    keys.truncate(SPLIT_MAX);
    match keys.iter().find(|key| !engine::kv::view::contains(region, key)) {
        Some(key) => Err(Error::KeyNotInRegion {
            key: key.clone(),
            region: region.clone(),
        }),
        None => Ok(keys),
    }
}

/// Returns the number of region and peer IDs that a split at this many keys needs.
pub fn ids_needed(region: &Region, split_keys: usize) -> u64 {
    split_keys as u64 * (1 + region.peers.len() as u64)
}

/// Describes the new regions that end at these split keys. It uses [`ids_needed`] consecutive IDs, starting at `first`.
pub fn new_regions(region: &Region, split_keys: Vec<Bytes>, first: u64) -> Vec<SplitOne> {
    let each = ids_needed(region, 1);
    let one = |(key, first): (Bytes, u64)| SplitOne {
        key,
        region_id: first,
        peer_ids: (first + 1..first + each).collect(),
    };
    let firsts = (first..).step_by(each as usize);
    split_keys.into_iter().zip(firsts).map(one).collect()
}

/// The result of a split.
#[derive(Clone, Debug, PartialEq)]
pub struct Parts {
    /// The original region, which keeps its ID and the rightmost part.
    pub region: Region,
    /// The new regions, in key order. They precede `region`.
    pub children: Vec<Region>,
}

/// Validates a split that was proposed under `epoch` and returns the resulting regions. The result depends only on the arguments,
/// so the proposing leader and every applier agree.
pub fn split(region: &Region, epoch: RegionEpoch, new_regions: &[SplitOne]) -> Result<Parts, AdminError> {
    let reject = |reason| {
        Err(AdminError::Rejected {
            region: base::RegionId(region.id),
            reason,
        })
    };
    if epoch != region::epoch(region) {
        return Err(Error::EpochNotMatch {
            current: vec![region.clone()],
        }
        .into());
    }
    if new_regions.is_empty() || new_regions.len() > SPLIT_MAX {
        return reject("it creates no new region, or too many regions");
    }
    let ids: BTreeSet<u64> = new_regions.iter().flat_map(|one| &one.peer_ids).copied().collect();
    let regions: BTreeSet<u64> = new_regions.iter().map(|one| one.region_id).chain([region.id, 0]).collect();
    if ids.len() != new_regions.len() * region.peers.len() || ids.contains(&0) || regions.len() != new_regions.len() + 2 {
        return reject("it needs an id for each new region, and one for each of their peers");
    }
    if new_regions.iter().any(|one| one.peer_ids.len() != region.peers.len()) {
        return reject("each new region needs as many peers as the region has");
    }
    let inside = |key: &Bytes| *key > region.start_key && (region.end_key.is_empty() || *key < region.end_key);
    let ascending = new_regions.windows(2).all(|pair| pair[0].key < pair[1].key);
    if !ascending || !new_regions.iter().all(|one| inside(&one.key)) {
        return reject("its split keys must be ascending, inside the region, and greater than its start key");
    }
    Ok(cut(region, new_regions))
}

fn cut(region: &Region, new_regions: &[SplitOne]) -> Parts {
    let epoch = Some(RegionEpoch {
        version: region::epoch(region).version + new_regions.len() as u64,
        ..region::epoch(region)
    });
    let mut start = region.start_key.clone();
    let mut children = Vec::with_capacity(new_regions.len());
    for one in new_regions {
        let peer = |(peer, id): (&Peer, &u64)| Peer { id: *id, ..*peer };
        // Copy the key, because a slice would keep the whole message in memory.
        let key = Bytes::copy_from_slice(&one.key);
        children.push(Region {
            id: one.region_id,
            start_key: std::mem::replace(&mut start, key.clone()),
            end_key: key,
            region_epoch: epoch,
            peers: region.peers.iter().zip(&one.peer_ids).map(peer).collect(),
            is_in_flashback: region.is_in_flashback && !injected_bugs::on(Bug::SplitReopensRegion),
            flashback_start_ts: region.flashback_start_ts,
        });
    }
    let region = Region {
        start_key: start,
        region_epoch: epoch,
        ..region.clone()
    };
    Parts { region, children }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::metapb::PeerRole;

    const NOW: RegionEpoch = RegionEpoch { conf_ver: 3, version: 4 };

    fn region(start: &str, end: &str) -> Region {
        let peer = |id: u64, role: PeerRole| Peer {
            id,
            store_id: id,
            role: role as i32,
            ..Peer::default()
        };
        Region {
            id: 1,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            region_epoch: Some(NOW),
            peers: vec![peer(11, PeerRole::Voter), peer(12, PeerRole::Learner)],
            ..Region::default()
        }
    }

    fn one(key: &str, id: u64) -> SplitOne {
        SplitOne {
            key: key.to_owned().into(),
            region_id: id,
            peer_ids: vec![id * 10 + 1, id * 10 + 2],
        }
    }

    #[test]
    fn requested_keys_become_valid_split() {
        let r = region("a", "t");
        let keys = |keys: &[&str]| keys.iter().map(|key| Bytes::from(key.to_string())).collect::<Vec<_>>();
        assert!(matches!(split_keys(&r, keys(&["f", "t"])), Err(Error::KeyNotInRegion { .. })));
        let split_keys = split_keys(&r, keys(&["m", "a", "f", "m"])).expect("all inside");
        assert_eq!(split_keys, keys(&["f", "m"]));
        assert_eq!(ids_needed(&r, 2), 6);
        let new_regions = new_regions(&r, split_keys, 20);
        let ids: Vec<_> = new_regions.iter().map(|one| (one.region_id, &one.peer_ids[..])).collect();
        assert_eq!(ids, [(20, &[21, 22][..]), (23, &[24, 25])]);
        split(&r, NOW, &new_regions).expect("a good split");
    }

    #[test]
    fn parts_cover_the_range_and_keep_the_roles() {
        let parts = split(&region("a", ""), NOW, &[one("f", 2), one("m", 3)]).expect("a good split");
        let all: Vec<_> = parts.children.iter().chain([&parts.region]).collect();
        let ranges: Vec<_> = all.iter().map(|r| (r.id, &r.start_key[..], &r.end_key[..])).collect();
        assert_eq!(ranges, [(2, &b"a"[..], &b"f"[..]), (3, b"f", b"m"), (1, b"m", b"")]);
        for part in &all {
            assert_eq!(region::epoch(part), RegionEpoch { conf_ver: 3, version: 6 });
            let roles: Vec<_> = part.peers.iter().map(|p| (p.store_id, p.role())).collect();
            assert_eq!(roles, [(11, PeerRole::Voter), (12, PeerRole::Learner)]);
        }
        assert_eq!(parts.children[1].peers[0].id, 31);
    }

    #[test]
    fn invalid_splits_are_rejected() {
        let r = region("a", "t");
        let stale = RegionEpoch { version: 3, ..NOW };
        assert!(matches!(split(&r, stale, &[one("f", 2)]), Err(AdminError::Region(_))));
        let membership = RegionEpoch { conf_ver: 2, ..NOW };
        assert!(matches!(split(&r, membership, &[one("f", 2)]), Err(AdminError::Region(_))));
        let short = SplitOne {
            peer_ids: vec![7],
            ..one("f", 2)
        };
        for new_regions in [
            vec![],
            vec![one("a", 2)],
            vec![one("t", 2)],
            vec![one("u", 2)],
            vec![one("", 2)],
            vec![one("m", 2), one("f", 3)],
            vec![one("f", 2), one("f", 3)],
            vec![one("f", 2), one("m", 2)],
            vec![one("f", 1)],
            vec![one("f", 0)],
            vec![short],
        ] {
            assert!(
                matches!(split(&r, NOW, &new_regions), Err(AdminError::Rejected { .. })),
                "{new_regions:?}"
            );
        }
    }

    /// Checks the encoding that `docs/reference/formats.md` documents.
    #[test]
    fn golden_bytes() {
        let one = SplitOne {
            key: "f".into(),
            region_id: 2,
            peer_ids: vec![21, 150],
        };
        let bytes = hex::encode(encode(NOW, vec![one]));
        assert_eq!(bytes, "0a0408031004220c0a0a0a01661002 1a03159601".replace(' ', ""));
    }

    #[test]
    fn split_command_round_trips() {
        let bytes = encode(NOW, vec![one("f", 2)]);
        let command = Command::decode(&bytes[..]).expect("own encoding");
        assert_eq!(
            (command.epoch, command.split.map(|s| s.regions)),
            (Some(NOW), Some(vec![one("f", 2)]))
        );
    }
}
