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
//! 2. It checks that no received snapshot overlaps the gap, and then that no stored region state does, other than a tombstone.
//! 3. It syncs the engine, deletes the data, and releases the gap.
//!
//! # Why this is safe
//!
//! - Splits, merges, writes and ingestions stay within the ranges of replicas. A replica holds its range until it is destroyed,
//!   also while it is corrupt or waits for a rebuild.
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
use proto::ferrite_raft::region_state;
use proto::metapb::Region;

use crate::data::records::read_region_states;
use crate::registry::{engine_ranges, has_engine_keys};
use crate::store::Store;
use crate::{Error, Result};

/// The checks between two passes. The start of a pass visits all regions.
const PAUSE_CHECKS: u32 = 40;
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
            if gap.has_data(&*store.engine.snapshot()) {
                deleted += self.delete(store, &gap)?;
            }
        }
        Ok(deleted)
    }

    fn maybe_start_pass(&mut self, store: &Store) {
        self.pause = self.pause.saturating_sub(1);
        let version = Some(store.registry.version());
        if self.pause > 0 || self.version == version {
            return;
        }
        (self.version, self.pause) = (version, PAUSE_CHECKS);
        let families: [&'static [Cf]; 2] = [&[journal::CF], &Cf::DATA];
        for (families, (start, end)) in families.into_iter().zip(engine_ranges(&Region::default())) {
            let gaps = store.registry.unowned(&start, &end).into_iter();
            self.gaps.extend(gaps.map(|(start, end)| Gap { families, start, end }));
        }
    }

    /// Deletes the parts of `gap` that still have no owner, and returns their number.
    fn delete(&mut self, store: &Store, gap: &Gap) -> Result<u64> {
        let mut deleted = 0;
        let delete = |start: &[u8], end: &[u8]| -> engine::Result<()> {
            // Records that cannot be read prove nothing.
            if is_owned_on_disk(store, start, end).unwrap_or(true) {
                self.version = None;
                return Ok(());
            }
            store.engine.sync()?;
            for cf in gap.families {
                store.engine.delete_range(*cf, start, end)?;
            }
            deleted += 1;
            Ok(())
        };
        let outcome = store.registry.with_unowned(&gap.start, &gap.end, delete);
        match outcome {
            Ok(()) => {}
            Err(source) if source.is_transient() => self.version = None,
            Err(source) => {
                let act = "delete an unowned range of";
                return Err(Error::Engine { act, source });
            }
        }
        Ok(deleted)
    }
}

impl Gap {
    /// Unreadable data counts too.
    fn has_data(&self, snapshot: &dyn Snapshot) -> bool {
        self.families.iter().any(|cf| {
            let first = snapshot.cursor(*cf, &self.start, &self.end).and_then(|mut cursor| {
                cursor.bypass_cache();
                cursor.next()
            });
            !matches!(first, Ok(None))
        })
    }
}

/// Returns true if a received snapshot or a stored replica has any of the engine keys `[start, end)`.
fn is_owned_on_disk(store: &Store, start: &[u8], end: &[u8]) -> Result<bool> {
    // The files come first, because an installation stores its region state before it deletes its file.
    for key in store.snapshots.received() {
        if has_engine_keys(&store.snapshots.region(key)?, start, end) {
            return Ok(true);
        }
    }
    let states = read_region_states(&*store.engine)?;
    let live = states.iter().filter(|state| state.state() != region_state::State::Tombstone);
    let mut regions = live.filter_map(|state| state.region.as_ref());
    Ok(regions.any(|region| has_engine_keys(region, start, end)))
}

#[cfg(test)]
mod tests;
