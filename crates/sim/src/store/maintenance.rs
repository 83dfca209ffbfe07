//! The engine's background work, which has no threads in the simulator, and what a store does about corruption and a full disk.

use std::sync::Arc;

use base::{MonoTime, RegionId, StoreId, WallTime};
use crypto::Keyring;
use engine::{Cf, Engine};
use parking_lot::Mutex;
use raftstore::peer::Event;
use raftstore::space::{DiskSpace, Space};
use raftstore::store::repair::{Repair, Status};
use raftstore::store::shrinkage::Shrinkage;
use raftstore::store::sweep::Sweep;

use super::{Data, Out, Store};
use crate::fail::FailPoints;
use crate::rng::Rng;

/// The engine's background threads look for work once in this many Raft ticks, which is a second.
const ENGINE_TICKS: u64 = 10;
/// An encrypted store starts a new data key once in this many ticks.
const ROTATION_TICKS: u64 = 3 * ENGINE_TICKS;
/// A store measures its free space once in this many ticks, so some writes hit a full disk before it is detected.
const SPACE_TICKS: u64 = 3;
/// A disk with less free space is full, and one with less than [`ALMOST_FULL_BYTES`] is almost full.
const FULL_BYTES: u64 = 1 << 20;
const ALMOST_FULL_BYTES: u64 = 8 << 20;
/// Per tick. A pass takes about a second, so that readers and compactions often find a flipped bit first.
const SCRUB_BYTES: u64 = 48 << 10;
/// The share of writes that wait for space and are ended by a crash.
const CRASHES_WHILE_WAITING: f64 = 0.5;

/// The search for corruption, unowned data and shrunk regions since the store started.
#[derive(Default)]
pub struct Integrity {
    repair: Repair,
    sweep: Sweep,
    shrinkage: Shrinkage,
    /// The scrub passes that have ended since a bit was flipped or corruption was seen.
    clean_passes: u32,
}

/// A write that waits for space blocks a thread, which the simulator cannot do. The wait ends at once instead: either the disk
/// gets space, or the process is killed.
pub fn wait_for_space(data: &Data, points: &Arc<FailPoints>, rng: Rng) -> Space {
    let (data, points, rng) = (data.clone(), points.clone(), Mutex::new(rng));
    Space::new(move |_| {
        if points.has_failed() {
            return false;
        }
        assert!(
            data.free_bytes().is_some(),
            "a write waits for space on a disk that has enough"
        );
        if rng.lock().chance(CRASHES_WHILE_WAITING) {
            points.fail("crash_while_waiting_for_space");
            return false;
        }
        data.set_free_bytes(None);
        true
    })
}

impl Store {
    pub(super) fn tick_engine(&mut self, now: MonoTime, out: &mut Out) {
        let swept = self.integrity.sweep.check(&self.control);
        let swept = swept.unwrap_or_else(|error| self.stop(&error));
        self.counts.add_many("unowned_range_swept", swept);
        let Some(engine) = self.data.real_engine().cloned() else {
            return;
        };
        if self.ticks.is_multiple_of(SPACE_TICKS) {
            self.liveness.set_space(match self.data.free_bytes() {
                Some(..FULL_BYTES) => DiskSpace::Full,
                Some(FULL_BYTES..ALMOST_FULL_BYTES) => DiskSpace::AlmostFull,
                _ => DiskSpace::Enough,
            });
            let is_short = self.liveness.space(self.id) != DiskSpace::Enough;
            self.data.set_short_of_space(is_short);
        }
        engine.overlap_compactions();
        let overlap = engine.running_compactions() >= 2;
        self.counts.add_many("compaction_pieces_overlapped", u64::from(overlap));
        if self.ticks.is_multiple_of(ENGINE_TICKS) {
            engine.tick().unwrap_or_else(|error| self.stop(&error));
            for (region, event) in self.integrity.shrinkage.check(&*self.data.engine, self.control.registry()) {
                self.post(now, region, event, out);
            }
            if let Some(keyring) = self.data.keyring() {
                self.tick_keys(&*engine, &keyring);
            }
            let has_blobs = !engine.blob_paths(Cf::RawDefault).is_empty();
            self.counts.add_many("raw_values_in_blob_files", u64::from(has_blobs));
            for (cf, site) in [
                (Cf::Write, "txn_data_in_three_levels"),
                (Cf::RawDefault, "raw_data_in_three_levels"),
            ] {
                let levels = engine.level_bytes(cf).into_iter().filter(|&bytes| bytes > 0);
                self.counts.add_many(site, u64::from(levels.count() >= 3));
            }
        }
        if self.data.may_be_corrupt {
            self.scrub();
            self.repair(now, out);
        } else {
            assert_eq!(engine.corruptions(), [], "store {} is corrupt without a flipped bit", self.id);
        }
    }

    /// Rotates and retires data keys. A key that is retired too early fails a read, or the start after the next crash.
    fn tick_keys(&mut self, engine: &dyn Engine, keyring: &Keyring) {
        if self.ticks.is_multiple_of(ROTATION_TICKS) {
            keyring.rotate(WallTime(0)).expect("write the keys");
        } else {
            // Resealing comes a second later, so that crashes find a WAL with two keys.
            match engine.reseal() {
                Err(error) if !error.is_transient() => self.stop(&error),
                _ => {}
            }
        }
        let secrets = || keyring.ids().into_iter().filter(|id| *id != crypto::KeyId::PLAIN).count();
        let before = secrets();
        let retired = keyring.retire(|| Ok::<_, crypto::Error>(engine.key_usage()), || Ok(()));
        retired.expect("write the keys");
        self.counts.add_many("data_key_retired", (before - secrets()) as u64);
    }

    /// Compacts the engine keys `[start, end)` into the bottom level. A snapshot from before must stay readable.
    pub fn compact_range(&mut self, cf: Cf, start: &[u8], end: &[u8]) {
        let before = self.data.engine.snapshot();
        let read_before = |()| -> engine::Result<()> {
            let mut cursor = before.cursor(cf, start, end)?;
            cursor.bypass_cache();
            cursor.walk(true, &mut |_, _| true)
        };
        match self.data.engine.compact_range(cf, start, end).and_then(read_before) {
            Ok(()) => self.counts.add("range_compacted"),
            Err(error) if error.is_transient() || self.data.may_be_corrupt && matches!(error, engine::Error::Corrupt { .. }) => {}
            Err(error) => self.stop(&error),
        }
    }

    /// Flips a bit in an SST or blob file of user data. The store's own records have no replica from which they could be
    /// repaired.
    pub fn flip_bit(&mut self, choice: u64) {
        let engine = self.data.real_engine().expect("runs with bit flips use the real engine");
        if engine.flip_bit(&Cf::DATA, choice).expect("the engine's files are writable") {
            (self.data.may_be_corrupt, self.integrity.clean_passes) = (true, 0);
            self.counts.add("bit_flipped");
        }
    }

    fn scrub(&mut self) {
        let was_intact = self.data.engine.corruptions().is_empty();
        let scrubbed = self.data.engine.scrub(SCRUB_BYTES).unwrap_or_else(|error| self.stop(&error));
        let is_intact = self.data.engine.corruptions().is_empty();
        self.counts
            .add_many("corruption_found_by_scrub", u64::from(was_intact && !is_intact));
        let awaits_rewrite = self.data.real_engine().is_some_and(|engine| engine.has_pending_rewrite());
        self.integrity.clean_passes = if is_intact && !awaits_rewrite && self.integrity.repair.status() == Status::default() {
            self.integrity.clean_passes + u32::from(scrubbed.is_pass_complete)
        } else {
            0
        };
        // The first pass may have begun before the flip.
        self.data.may_be_corrupt = self.integrity.clean_passes < 2;
    }

    fn repair(&mut self, now: MonoTime, out: &mut Out) {
        let events = self.integrity.repair.check(&self.control);
        for (region, event) in events.unwrap_or_else(|error| self.stop(&error)) {
            self.counts
                .add(match (&event, self.peer(region).is_some_and(|peer| peer.is_leader())) {
                    (Event::Corrupt(true), true) => "leader_corrupt",
                    (Event::Corrupt(true), false) => "follower_corrupt",
                    _ => "replica_repaired",
                });
            self.post(now, region, event, out);
        }
    }

    /// Returns the store whose full disk requires a request to `region` to be rejected.
    pub(super) fn full_store(&self, region: RegionId, event: &Event) -> Option<StoreId> {
        let region = self.peer(region).filter(|peer| peer.is_leader())?.region();
        match event {
            Event::Write { ctx, changes, .. } => self.liveness.rejects_write(region, ctx, changes),
            Event::Ingest { .. } => self.liveness.blocking_store(region, DiskSpace::Full),
            _ => None,
        }
    }
}
