//! Deletes the data of ranges that no replica owns.
//!
//! # Problem
//!
//! A replica that catches up from a Raft snapshot skips the splits before it. If its region has shrunk, the rest of its old range
//! stays in the engine. The same happens to the part of a split whose peer was already removed. No entry ever deletes that data.
//!
//! # Rule
//!
//! After the start, and after the store's ranges have changed, a pass looks into each gap between them. If a gap has data:
//!
//! 1. The sweep reserves it in the [registry](crate::registry), unless a replica or an incoming snapshot has taken it meanwhile.
//! 2. It leaves out the ranges of received snapshots, and then those of stored region states, other than tombstones.
//! 3. It syncs the engine, deletes the data in the rest, and releases the gap.
//!
//! If a read, a listing or the sync fails, or the store's own records are corrupt, it deletes nothing and the next pass retries.
//!
//! # Why this is safe
//!
//! - Splits, merges, writes and ingestions stay within the ranges of replicas. A replica holds its range until it is destroyed,
//!   also while it is corrupt or waits for a rebuild.
//! - A peer learns of a split after its applier, and serves follower reads of the old range meanwhile. The registry keeps that
//!   range until then.
//! - Only a snapshot gives an unowned range to a replica, and it cannot reserve the range after step 1. The file of an earlier
//!   snapshot exists until its region state is stored, so step 2 sees at least one of the two.
//! - The registry can be ahead of the disk. Steps 2 and 3 prove that no replica owns the gap after a crash either.
//! - A partly deleted gap is harmless, because a snapshot and unsafe recovery both clear a range before they use it.
//!
//! # Example
//!
//! A store is down while `[a, z)` splits at `m`, and the left half moves away. It gets a snapshot of `[m, z)`, and the next
//! pass deletes `[a, m)`. If it is killed first, the pass after its start does.

use bytes::Bytes;
use engine::kv::journal;
use engine::{Cf, Snapshot};
use proto::ferrite_raft::{RegionState, region_state};
use proto::metapb::Region;

use crate::data::records::read_region_states;
use crate::registry::{engine_ranges, gaps_between};
use crate::store::Store;
use crate::{Error, Result};

/// The checks between two passes on a small store.
const PAUSE_CHECKS: u32 = 40;
/// The start of a pass visits all regions. The pause grows by one check for this many, so that the cost per check stays the same.
const REGIONS_PER_CHECK: usize = 25;
/// The gaps that one check looks into. Each costs a seek per column family.
const GAPS_PER_CHECK: usize = 8;

#[derive(Default)]
pub struct Sweep {
    /// The gaps that the current pass has not looked into.
    gaps: Vec<Gap>,
    /// The registry's version at the start of the last pass, unless that pass had to skip a gap.
    version: Option<u64>,
    /// The checks until the next pass may start.
    pause: u32,
    obstacle: Option<Obstacle>,
}

/// Why the sweep has skipped a gap.
#[derive(Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("the store's own records are corrupt")]
    CorruptRecords,
    #[error("list the received raft snapshots")]
    Listing(#[source] std::io::Error),
    #[error(transparent)]
    Records(#[from] Error),
    #[error(transparent)]
    Engine(#[from] engine::Error),
}

/// A range of engine keys that had no owner at the start of the pass.
struct Gap {
    families: &'static [Cf],
    start: Bytes,
    end: Bytes,
}

impl Sweep {
    /// Continues the sweep, and returns the number of ranges that it has deleted. It may block on the disk.
    ///
    /// Call it about once per tick after [`Store::recover`], on the thread that runs [`Repair`](super::repair::Repair).
    pub fn check(&mut self, store: &Store) -> Result<u64> {
        if self.gaps.is_empty() {
            self.maybe_start_pass(store);
        }
        let mut deleted = 0;
        for gap in self.gaps.split_off(self.gaps.len().saturating_sub(GAPS_PER_CHECK)) {
            if self.has_data(store, &gap) {
                deleted += self.sweep(store, &gap)?;
            }
        }
        Ok(deleted)
    }

    /// Returns a version of the registry if further checks would do nothing until it changes.
    pub fn finished_version(&self) -> Option<u64> {
        self.version.filter(|_| self.gaps.is_empty() && self.pause == 0)
    }

    /// Returns the last reason for skipping a gap since the previous call.
    pub fn take_obstacle(&mut self) -> Option<Obstacle> {
        self.obstacle.take()
    }

    fn maybe_start_pass(&mut self, store: &Store) {
        self.pause = self.pause.saturating_sub(1);
        let version = Some(store.registry.version());
        if self.pause > 0 || self.version == version {
            return;
        }
        let pause = PAUSE_CHECKS.max((store.registry.count() / REGIONS_PER_CHECK) as u32);
        (self.version, self.pause) = (version, pause);
        let families: [&'static [Cf]; 2] = [&[journal::CF], &Cf::DATA];
        for (families, (start, end)) in families.into_iter().zip(engine_ranges(&Region::default())) {
            let gaps = store.registry.unowned(&start, &end).into_iter();
            self.gaps.extend(gaps.map(|(start, end)| Gap { families, start, end }));
        }
    }

    /// Deletes the parts of `gap` that still have no owner, and returns their number.
    fn sweep(&mut self, store: &Store, gap: &Gap) -> Result<u64> {
        let mut deleted = 0;
        let delete = |start: &[u8], end: &[u8]| -> engine::Result<()> {
            let reserved = (Bytes::copy_from_slice(start), Bytes::copy_from_slice(end));
            for (start, end) in self.unowned_on_disk(store, reserved) {
                let part = Gap { start, end, ..*gap };
                if self.has_data(store, &part) {
                    store.engine.sync()?;
                    part.delete(store)?;
                    deleted += 1;
                }
            }
            Ok(())
        };
        let outcome = store.registry.with_unowned(&gap.start, &gap.end, delete);
        match outcome {
            Ok(()) => {}
            Err(source) if source.is_transient() => self.skip(source.into()),
            Err(source) => {
                let act = "delete an unowned range of";
                return Err(Error::Engine { act, source });
            }
        }
        Ok(deleted)
    }

    /// Returns the parts of a range of engine keys that certainly have no owner on disk.
    fn unowned_on_disk(&mut self, store: &Store, range: (Bytes, Bytes)) -> Vec<(Bytes, Bytes)> {
        let parts = match owners_on_disk(store) {
            Ok(owners) => gaps_between(&owners, &range.0, &range.1),
            Err(obstacle) => {
                self.skip(obstacle);
                return Vec::new();
            }
        };
        if parts != [range] {
            // The registry does not change when such an owner goes away.
            self.version = None;
        }
        parts
    }

    /// Returns false for a gap that cannot be read. [`Repair`](super::repair::Repair) deletes it if it is corrupt.
    fn has_data(&mut self, store: &Store, gap: &Gap) -> bool {
        gap.has_data(&*store.engine.snapshot()).unwrap_or_else(|error| {
            self.skip(error.into());
            false
        })
    }

    fn skip(&mut self, obstacle: Obstacle) {
        (self.version, self.obstacle) = (None, Some(obstacle));
    }
}

impl Gap {
    fn has_data(&self, snapshot: &dyn Snapshot) -> engine::Result<bool> {
        for cf in self.families {
            let mut cursor = snapshot.cursor(*cf, &self.start, &self.end)?;
            cursor.bypass_cache();
            cursor.omit_values();
            if cursor.next()?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn delete(&self, store: &Store) -> engine::Result<()> {
        let mut families = self.families.iter();
        families.try_for_each(|cf| store.engine.delete_range(*cf, &self.start, &self.end))
    }
}

/// Returns the regions of the received snapshots and of the stored replicas.
fn owners_on_disk(store: &Store) -> std::result::Result<Vec<Region>, Obstacle> {
    // The files come first, because an installation stores its region state before it deletes its file.
    let received = store.snapshots.received().map_err(Obstacle::Listing)?;
    let regions = received.into_iter().map(|key| store.snapshots.region(key));
    let mut owners = regions.collect::<Result<Vec<_>>>()?;
    let states = read_region_states(&*store.engine)?;
    if store.engine.corruptions().iter().any(|corruption| corruption.cf == Cf::Local) {
        return Err(Obstacle::CorruptRecords);
    }
    let is_live = |state: &RegionState| state.state() != region_state::State::Tombstone;
    // A state without a region owns all keys.
    owners.extend(
        states
            .into_iter()
            .filter(is_live)
            .map(|state| state.region.unwrap_or_default()),
    );
    Ok(owners)
}

#[cfg(test)]
mod tests;
