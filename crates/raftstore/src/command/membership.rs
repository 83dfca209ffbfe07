//! Reads membership changes from log entries that have not been applied.

use bytes::Bytes;
use prost::Message;
use proto::ferrite_raft::Command;
use proto::metapb::Region;
use raft::eraftpb::{Entry, EntryType};

use crate::command::{self, ConfKind};
use crate::{Error, Result};

/// Returns true if the entry changes the membership.
pub fn changes_conf(entry: &Entry) -> bool {
    entry.entry_type != EntryType::EntryNormal
}

/// Returns the IDs of the peers that a membership change removes.
fn removed_by(entry: &Entry) -> Result<Vec<u64>> {
    let command = Command::decode(Bytes::clone(&entry.context)).map_err(|source| Error::Decode {
        what: "raft entry",
        source,
    })?;
    let changes = command.conf_change.unwrap_or_default().changes;
    let removals = changes.into_iter().filter(|one| one.kind() == ConfKind::Remove);
    Ok(removals.filter_map(|one| Some(one.peer?.id)).collect())
}

/// Returns the region after `entry`, if the entry changes its membership.
pub fn members_after(region: &Region, entry: &Entry) -> Result<Option<Region>> {
    if !changes_conf(entry) {
        return Ok(None);
    }
    if entry.context.is_empty() {
        return Ok(Some(command::leave_joint(region)));
    }
    let command = Command::decode(Bytes::clone(&entry.context)).map_err(|source| Error::Decode {
        what: "raft entry",
        source,
    })?;
    let changes = command.conf_change.unwrap_or_default().changes;
    Ok(command::apply_conf_change(region, command.epoch.unwrap_or_default(), &changes).ok())
}

/// Returns true if the entry removes `peer`, or is a membership change that cannot be decoded.
pub fn removes(entry: &Entry, peer: u64) -> bool {
    changes_conf(entry) && removed_by(entry).map_or(true, |peers| peers.contains(&peer))
}
