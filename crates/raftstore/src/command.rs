//! The payload of Raft entries: a [`Command`], such as a batch of changes or a membership change.
//!
//! A membership change is stored in the entry's context, in our own encoding. The `raft` crate writes its own form to the entry's
//! data, which we never parse.
//!
//! The leader compresses a large batch of puts and deletes into a [frame], which is then sent, stored and cached as it is. No other
//! command is compressed. A frame can expand 250 times, so a limit on entries that wait to be applied or
//! replayed counts their [plain length](frame::plain_len). Only the queues of the disk and the network count the stored length.

pub(crate) mod membership;

use std::collections::BTreeSet;

use bytes::Bytes;
use engine::kv::{Context, Modify, feed_state};
use engine::{Cf, frame};
use prost::Message;
use proto::ferrite_raft::{Change, Command, ConfChange, Ingest, Stamp, change, conf_change};
use proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use crate::Error;
use crate::data::digest;
use crate::migrate::format_1;
use crate::region::AdminError;

pub use conf_change::{Kind as ConfKind, One as ConfOne};

/// Returns a slight overestimate of a change's encoded size.
pub fn weight(change: &Modify) -> usize {
    let (key, value) = match change {
        Modify::Put { key, value, .. } => (key.len(), value.len()),
        Modify::Delete { key, .. } => (key.len(), 0),
        Modify::DeleteRange { start, end, .. } => (start.len(), end.len()),
    };
    key + value + 24
}

/// Returns the data column family with this number. Store-local column families are never replicated.
pub(crate) fn cf_from_number(number: u32) -> Option<Cf> {
    Cf::DATA.into_iter().find(|cf| *cf as u32 == number)
}

/// The column family that a message between stores names by a [shared](Cf::shared) number and a flag.
pub(crate) fn cf_from_wire(number: u32, is_raw: bool) -> Option<Cf> {
    let shared = Cf::TXN.into_iter().find(|cf| *cf as u32 == number)?;
    Some(if is_raw { shared.raw() } else { shared })
}

fn change_to_wire(change: Modify) -> Change {
    let (kind, cf, key, value) = match change {
        Modify::Put { cf, key, value } => (change::Kind::Put, cf, key, value),
        Modify::Delete { cf, key } => (change::Kind::Delete, cf, key, Bytes::new()),
        Modify::DeleteRange { cf, start, end } => (change::Kind::DeleteRange, cf, start, end),
    };
    Change {
        kind: kind as i32,
        cf: cf.shared() as u32,
        raw: cf.is_raw(),
        key,
        value,
    }
}

/// Decodes a change. Returns `None` for an unknown kind or column family.
fn change_from_wire(change: Change) -> Option<Modify> {
    let cf = cf_from_wire(change.cf, change.raw)?;
    Some(match change::Kind::try_from(change.kind).ok()? {
        change::Kind::Put => Modify::Put {
            cf,
            key: change.key,
            value: change.value,
        },
        change::Kind::Delete => Modify::Delete { cf, key: change.key },
        change::Kind::DeleteRange => Modify::DeleteRange {
            cf,
            start: change.key,
            end: change.value,
        },
    })
}

/// Decodes the data of an entry, which may be compressed.
pub fn decode(data: &Bytes) -> Result<Command, Error> {
    // A corrupt frame is not valid protobuf either.
    let plain = frame::decompress(data).map_or_else(|| data.clone(), Bytes::from);
    Command::decode(plain).map_err(|source| Error::Decode {
        what: "raft entry",
        source,
    })
}

/// Decodes a command's changes. Returns `None` if one has an unknown kind or column family.
pub(crate) fn changes_of(command: Command) -> Option<Vec<Modify>> {
    let changes: Vec<Modify> = command.changes.into_iter().map(change_from_wire).collect::<Option<_>>()?;
    Some(if command.marks_raw {
        changes
    } else {
        format_1::separate_changes(&changes)
    })
}

/// The context of an entry that only deletes ranges or ingests files. It routes the entry to its own thread without decoding it.
pub const RANGE_CONTEXT: &[u8] = b"range";

/// Returns true if the changes consist only of range deletions.
pub fn is_range_deletion(changes: &[Modify]) -> bool {
    !changes.is_empty() && changes.iter().all(|change| matches!(change, Modify::DeleteRange { .. }))
}

/// Returns the context for an entry with these changes.
pub fn context_of(changes: &[Modify]) -> Vec<u8> {
    if is_range_deletion(changes) {
        RANGE_CONTEXT.to_vec()
    } else {
        Vec::new()
    }
}

/// Encodes a batch of changes that were checked under `epoch`. Propose it with their [context](context_of).
pub fn encode_changes(epoch: RegionEpoch, changes: Vec<Modify>) -> Vec<u8> {
    encode_stamped_changes(epoch, changes, Vec::new(), 0)
}

/// Like [`encode_changes`], with the timestamps of some of the changes, and [`Context::checked_fences`].
pub fn encode_stamped_changes(epoch: RegionEpoch, changes: Vec<Modify>, stamps: Vec<Stamp>, checked_fences: u32) -> Vec<u8> {
    let changes = changes.into_iter().map(change_to_wire).collect();
    Command {
        epoch: Some(epoch),
        changes,
        stamps,
        checked_fences,
        marks_raw: true,
        ..Command::default()
    }
    .encode_to_vec()
}

/// Encodes an ingest command. Propose it with [`RANGE_CONTEXT`].
pub fn encode_ingest(ctx: &Context, ingest: Ingest) -> Vec<u8> {
    Command {
        epoch: Some(ctx.epoch),
        ingest: Some(ingest),
        stamps: stamp_of(0..0, ctx.stamp).into_iter().collect(),
        checked_fences: ctx.checked_fences,
        ..Command::default()
    }
    .encode_to_vec()
}

/// Returns the stamp of the changes at `positions`, unless `ts` is zero.
pub fn stamp_of(positions: std::ops::Range<usize>, ts: base::Ts) -> Option<Stamp> {
    ts.is_some().then_some(Stamp {
        start: positions.start as u32,
        end: positions.end as u32,
        ts: ts.0,
    })
}

/// Encodes a command that changes a region's journaled ranges, breaks or fences.
pub fn encode_feed_state(epoch: RegionEpoch, change: feed_state::Change, stamp: base::Ts) -> Vec<u8> {
    let mut command = Command {
        epoch: Some(epoch),
        stamps: stamp_of(0..0, stamp).into_iter().collect(),
        ..Command::default()
    };
    match change {
        feed_state::Change::Journal(change) => command.set_journal = Some(change),
        feed_state::Change::Breaks(update) => command.update_breaks = Some(update),
    }
    command.encode_to_vec()
}

/// Returns the timestamp of a command that has no changes, or zero.
pub(crate) fn own_stamp(command: &Command) -> base::Ts {
    base::Ts(command.stamps.first().map_or(0, |stamp| stamp.ts))
}

/// Encodes a command that makes every replica compute a digest at this entry.
pub fn encode_digest(wanted: digest::Request) -> Vec<u8> {
    Command {
        digest: wanted.number,
        digest_safe_point: wanted.safe_point.0,
        ..Command::default()
    }
    .encode_to_vec()
}

/// Encodes a membership change. Returns the entry's context and the change in the `raft` crate's form.
pub fn encode_conf_change(epoch: RegionEpoch, changes: Vec<ConfOne>) -> (Vec<u8>, ConfChangeV2) {
    let raft = raft_conf_change(&changes);
    let command = Command {
        epoch: Some(epoch),
        conf_change: Some(ConfChange { changes }),
        ..Command::default()
    };
    (command.encode_to_vec(), raft)
}

/// Converts a membership change to the `raft` crate's form. Several changes use joint consensus, which is left automatically.
pub(crate) fn raft_conf_change(changes: &[ConfOne]) -> ConfChangeV2 {
    let mut raft = ConfChangeV2::default();
    if changes.len() > 1 {
        raft.set_transition(ConfChangeTransition::Implicit);
    }
    let singles = changes.iter().map(|one| ConfChangeSingle {
        node_id: one.peer.as_ref().map_or(0, |peer| peer.id),
        change_type: match one.kind() {
            ConfKind::AddVoter => ConfChangeType::AddNode,
            ConfKind::AddLearner => ConfChangeType::AddLearnerNode,
            ConfKind::Remove => ConfChangeType::RemoveNode,
        },
        ..Default::default()
    });
    raft.set_changes(singles.collect::<Vec<_>>().into());
    raft
}

/// Validates a membership change that was proposed under `epoch` and returns the resulting region. The result depends only on the
/// arguments, so the proposing leader and every applier agree. For joint consensus, see Ongaro's thesis, section 4.3.
pub fn apply_conf_change(region: &Region, epoch: RegionEpoch, changes: &[ConfOne]) -> Result<Region, AdminError> {
    let reject = |reason| {
        Err(AdminError::Rejected {
            region: base::RegionId(region.id),
            reason,
        })
    };
    if epoch.conf_ver != crate::region::epoch(region).conf_ver {
        return Err(engine::kv::Error::EpochNotMatch {
            current: vec![region.clone()],
        }
        .into());
    }
    if changes.is_empty() {
        return reject("it changes nothing");
    }
    if crate::region::is_joint(region) {
        return reject("the previous change has not left its joint state yet");
    }
    let stores: BTreeSet<u64> = changes
        .iter()
        .filter_map(|one| one.peer.as_ref())
        .map(|peer| peer.store_id)
        .collect();
    if stores.len() != changes.len() {
        return reject("it lists a store twice, or has a change without a peer");
    }
    let joint = changes.len() > 1;
    let mut next = region.clone();
    for one in changes {
        let Some(peer) = &one.peer else {
            return reject("a change has no peer");
        };
        let at = next.peers.iter().position(|p| p.store_id == peer.store_id);
        match at {
            Some(at) if next.peers[at].id != peer.id => return reject("the store holds another peer of the region"),
            None if one.kind() == ConfKind::Remove => return reject("the peer to remove does not exist"),
            None if peer.id == 0 || peer.store_id == 0 => return reject("a peer requires a peer id and a store id"),
            _ => {}
        }
        let role_now = at.map(|at| next.peers[at].role());
        let role_next = match (one.kind(), role_now) {
            (ConfKind::AddVoter, Some(PeerRole::Voter)) => return reject("the peer is already a voter"),
            (ConfKind::AddVoter, _) if joint => PeerRole::IncomingVoter,
            (ConfKind::AddVoter, _) => PeerRole::Voter,
            (ConfKind::AddLearner, Some(PeerRole::Learner)) => return reject("the peer is already a learner"),
            (ConfKind::AddLearner, Some(_)) if joint => PeerRole::DemotingVoter,
            (ConfKind::AddLearner, _) => PeerRole::Learner,
            (ConfKind::Remove, _) if !joint || role_now == Some(PeerRole::Learner) => {
                next.peers.remove(at.expect("checked above: the peer to remove is there"));
                continue;
            }
            (ConfKind::Remove, _) => return reject("a joint change must demote a voter to learner before it is removed"),
        };
        match at {
            Some(at) => next.peers[at].set_role(role_next),
            None => {
                let mut peer: Peer = *peer;
                peer.set_role(role_next);
                next.peers.push(peer);
            }
        }
    }
    if !next
        .peers
        .iter()
        .any(|p| matches!(p.role(), PeerRole::Voter | PeerRole::IncomingVoter))
    {
        return reject("no voter would be left");
    }
    if joint && !crate::region::is_joint(&next) {
        return reject("learners must be changed one at a time");
    }
    bump_conf_ver(&mut next, changes.len() as u64);
    Ok(next)
}

/// Returns the region after it leaves its joint configuration.
pub fn leave_joint(region: &Region) -> Region {
    let mut next = region.clone();
    let mut changed = 0;
    for peer in &mut next.peers {
        let role = match peer.role() {
            PeerRole::IncomingVoter => PeerRole::Voter,
            PeerRole::DemotingVoter => PeerRole::Learner,
            _ => continue,
        };
        peer.set_role(role);
        changed += 1;
    }
    bump_conf_ver(&mut next, changed);
    next
}

fn bump_conf_ver(region: &mut Region, by: u64) {
    let mut epoch = crate::region::epoch(region);
    epoch.conf_ver += by;
    region.region_epoch = Some(epoch);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(kind: ConfKind, id: u64) -> ConfOne {
        ConfOne {
            kind: kind as i32,
            peer: Some(Peer {
                id,
                store_id: id,
                ..Default::default()
            }),
        }
    }

    fn region(voters: &[u64], learners: &[u64]) -> Region {
        let peer = |id: &u64, role: PeerRole| Peer {
            id: *id,
            store_id: *id,
            role: role as i32,
            ..Default::default()
        };
        let voters = voters.iter().map(|id| peer(id, PeerRole::Voter));
        let learners = learners.iter().map(|id| peer(id, PeerRole::Learner));
        Region {
            id: 1,
            region_epoch: Some(RegionEpoch { conf_ver: 5, version: 1 }),
            peers: voters.chain(learners).collect(),
            ..Default::default()
        }
    }

    const NOW: RegionEpoch = RegionEpoch { conf_ver: 5, version: 1 };

    #[test]
    fn changes_round_trip() {
        let changes = vec![
            Modify::Put {
                cf: Cf::Default,
                key: "k".into(),
                value: "v".into(),
            },
            Modify::Delete {
                cf: Cf::Lock,
                key: "k".into(),
            },
            Modify::DeleteRange {
                cf: Cf::Write,
                start: "a".into(),
                end: "b".into(),
            },
        ];
        let bytes = encode_changes(NOW, changes.clone());
        let command = Command::decode(&bytes[..]).expect("own encoding");
        assert_eq!(command.epoch, Some(NOW));
        let back: Option<Vec<_>> = command.changes.into_iter().map(change_from_wire).collect();
        assert_eq!(back, Some(changes));
    }

    #[test]
    fn local_column_family_and_unknown_kind_are_rejected() {
        assert_eq!(
            change_from_wire(Change {
                cf: Cf::Local as u32,
                ..Default::default()
            }),
            None
        );
        assert_eq!(
            change_from_wire(Change {
                kind: 9,
                ..Default::default()
            }),
            None
        );
    }

    #[test]
    fn one_change_is_simple() {
        let r = apply_conf_change(&region(&[1], &[]), NOW, &[one(ConfKind::AddLearner, 2)]).expect("add learner");
        assert_eq!((r.peers[1].role(), crate::region::epoch(&r).conf_ver), (PeerRole::Learner, 6));
        let next = RegionEpoch { conf_ver: 6, version: 1 };
        let r = apply_conf_change(&r, next, &[one(ConfKind::AddVoter, 2)]).expect("promote learner");
        assert_eq!((r.peers.len(), r.peers[1].role()), (2, PeerRole::Voter));
        let next = RegionEpoch { conf_ver: 7, version: 1 };
        let r = apply_conf_change(&r, next, &[one(ConfKind::Remove, 1)]).expect("remove voter");
        assert_eq!(r.peers.iter().map(|p| p.id).collect::<Vec<_>>(), [2]);
    }

    #[test]
    fn several_changes_are_joint() {
        let changes = [
            one(ConfKind::AddVoter, 3),
            one(ConfKind::AddLearner, 1),
            one(ConfKind::Remove, 4),
        ];
        let r = apply_conf_change(&region(&[1, 2], &[3, 4]), NOW, &changes).expect("joint change");
        let roles: Vec<_> = r.peers.iter().map(|p| (p.id, p.role())).collect();
        assert_eq!(
            roles,
            [
                (1, PeerRole::DemotingVoter),
                (2, PeerRole::Voter),
                (3, PeerRole::IncomingVoter)
            ]
        );
        assert!(
            apply_conf_change(&r, crate::region::epoch(&r), &changes[..1]).is_err(),
            "joint already"
        );
        let left = leave_joint(&r);
        let roles: Vec<_> = left.peers.iter().map(|p| (p.id, p.role())).collect();
        assert_eq!(roles, [(1, PeerRole::Learner), (2, PeerRole::Voter), (3, PeerRole::Voter)]);
        assert_eq!(crate::region::epoch(&left).conf_ver, 10);
    }

    #[test]
    fn invalid_membership_changes_are_rejected() {
        let r = region(&[1, 2], &[3]);
        let stale = RegionEpoch { conf_ver: 4, version: 1 };
        assert!(matches!(
            apply_conf_change(&r, stale, &[one(ConfKind::Remove, 3)]),
            Err(AdminError::Region(_))
        ));
        let mut moved = one(ConfKind::AddVoter, 9);
        moved.peer.as_mut().expect("made with a peer").store_id = 1;
        for changes in [
            vec![],
            vec![one(ConfKind::Remove, 9)],
            vec![one(ConfKind::AddVoter, 1)],
            vec![one(ConfKind::AddLearner, 3)],
            vec![one(ConfKind::AddVoter, 0)],
            vec![one(ConfKind::Remove, 1), one(ConfKind::AddVoter, 4)],
            vec![one(ConfKind::AddVoter, 4), one(ConfKind::AddVoter, 4)],
            // Raft would enter a joint configuration that the peers' roles do not show.
            vec![one(ConfKind::AddLearner, 4), one(ConfKind::Remove, 3)],
            vec![moved],
        ] {
            assert!(
                matches!(apply_conf_change(&r, NOW, &changes), Err(AdminError::Rejected { .. })),
                "{changes:?}"
            );
        }
        assert!(
            apply_conf_change(&region(&[1], &[]), NOW, &[one(ConfKind::Remove, 1)]).is_err(),
            "last voter"
        );
    }
}
