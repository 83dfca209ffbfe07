//! Closes a region for a flashback, and reopens it. `txn::flashback` describes the whole protocol.
//!
//! # Rule
//!
//! Both steps are log entries. They set the region's `is_in_flashback` and `flashback_start_ts`, and increase its version. The
//! parts of a split inherit the state. A closed region neither merges nor ingests files. This crate still serves its reads and
//! writes: the transaction layer decides which of them a closed region allows, and raw data is not affected.
//!
//! # Why this is safe
//!
//! - The state is part of the region's metadata, so it survives restarts and elections, and Raft snapshots carry it.
//! - A write applies only under the version at which it was checked. A write that saw the region open can therefore not follow
//!   the closing entry, and a delayed write of the flashback cannot follow the reopening entry.
//! - The new version also ends everything else that depends on the old one: read delegates, cached resolved timestamps,
//!   in-memory pessimistic locks, and merges that were prepared with this region as their target.

use base::{RegionId, Ts};
use engine::kv::Error;
use engine::kv::view::check_open;
use prost::Message;
use proto::ferrite_raft::{Command, SetFlashback};
use proto::metapb::{Region, RegionEpoch};

use crate::region;

/// Encodes the command that closes a region with this epoch. A zero `start_ts` reopens it.
pub fn encode(epoch: RegionEpoch, start_ts: Ts) -> Vec<u8> {
    Command {
        epoch: Some(epoch),
        set_flashback: Some(SetFlashback { start_ts: start_ts.0 }),
        ..Command::default()
    }
    .encode_to_vec()
}

/// Returns the region after a command that was proposed under `epoch`. The result depends only on the arguments.
pub fn set(region: &Region, epoch: RegionEpoch, start_ts: Ts) -> Result<Region, Error> {
    let current = region::epoch(region);
    if epoch.version != current.version {
        let current = vec![region.clone()];
        return Err(Error::EpochNotMatch { current });
    }
    if start_ts.is_some() {
        check_open(region)?;
    } else if !region.is_in_flashback {
        let region = RegionId(region.id);
        return Err(Error::FlashbackNotPrepared { region });
    }
    Ok(Region {
        is_in_flashback: start_ts.is_some(),
        flashback_start_ts: start_ts.0,
        region_epoch: Some(RegionEpoch {
            version: current.version + 1,
            ..current
        }),
        ..region.clone()
    })
}
