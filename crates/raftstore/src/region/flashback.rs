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

#[cfg(test)]
mod tests {
    use engine::kv::memory;

    use super::*;
    use crate::region::{AdminError, merge, split};

    fn change(region: &Region, start_ts: u64) -> Result<Region, Error> {
        set(region, region::epoch(region), Ts(start_ts))
    }

    #[test]
    fn each_step_increases_the_version_and_cannot_be_repeated() {
        let open = memory::region(1, b"", b"");
        let closed = change(&open, 7).expect("closes");
        let reopened = change(&closed, 0).expect("reopens");
        let state = |region: &Region| {
            (
                region.is_in_flashback,
                region.flashback_start_ts,
                region::epoch(region).version,
            )
        };
        assert_eq!([state(&closed), state(&reopened)], [(true, 7, 2), (false, 0, 3)]);

        let (region, start_ts) = (RegionId(1), Ts(7));
        assert_eq!(change(&closed, 8), Err(Error::FlashbackInProgress { region, start_ts }));
        assert_eq!(change(&reopened, 0), Err(Error::FlashbackNotPrepared { region }));
        let delayed = set(&reopened, region::epoch(&open), start_ts);
        assert!(matches!(delayed, Err(Error::EpochNotMatch { .. })), "{delayed:?}");
    }

    #[test]
    fn the_parts_of_a_split_stay_closed() {
        let closed = change(&memory::region(1, b"", b""), 7).expect("closes");
        let new_regions = split::new_regions(&closed, vec!["m".into()], 10);
        let parts = split::split(&closed, region::epoch(&closed), &new_regions).expect("splits");
        for part in [&parts.region, &parts.children[0]] {
            assert_eq!((part.is_in_flashback, part.flashback_start_ts), (true, 7));
        }
    }

    #[test]
    fn a_closed_region_is_neither_source_nor_target_of_a_merge() {
        let (open, neighbor) = (memory::region(1, b"", b"m"), memory::region(2, b"m", b""));
        let closed = change(&open, 7).expect("closes");
        let prepare = |source: &Region, target: &Region| merge::prepare(source, region::epoch(source), target);
        let prepared = prepare(&neighbor, &open).expect("open regions merge");
        for rejected in [prepare(&closed, &neighbor), prepare(&neighbor, &closed)] {
            assert!(matches!(rejected, Err(AdminError::Rejected { .. })), "{rejected:?}");
        }
        assert!(merge::commit(&closed, region::epoch(&open), &prepared).is_err());
    }
}
