//! The contents of a simulated store's disk.

use std::sync::Arc;

use base::{StoreId, WallTime};
use crypto::{Keyring, MasterKey, MasterKeys};
use engine::disk::Disk;
use engine::staging::MemStaging;
use engine::{Cf, Engine, EngineConfig, LsmEngine, MemEngine};
use proto::metapb::Region;
use raftstore::log::MemLog;
use raftstore::snapshot::MemSnapshots;
use tempfile::TempDir;

use super::CLUSTER;
use crate::counts::Counts;
use crate::rng::Rng;

/// The preferred directory for the real engine's files. Syncs are free there, and the simulator decides what a crash keeps.
const IN_MEMORY: &str = "/dev/shm";

/// The free space of a healthy disk. The engine chooses compactions by it, so the machine's own figure would break determinism.
const HEALTHY_FREE_BYTES: u64 = 1 << 40;

/// The state that survives a crash of the store's process.
#[derive(Clone)]
pub struct Data {
    pub engine: Arc<dyn Engine>,
    pub log: Arc<MemLog>,
    pub snapshots: Arc<MemSnapshots>,
    pub staging: MemStaging,
    /// A bit was flipped, and the store has not finished its repair.
    pub may_be_corrupt: bool,
    kind: Kind,
}

/// The concrete engine.
#[derive(Clone)]
enum Kind {
    Memory(MemEngine),
    Real {
        engine: Arc<LsmEngine>,
        config: EngineConfig,
        disk: Disk,
        _dir: Arc<TempDir>,
    },
}

impl Kind {
    /// Opens the real engine in a new directory, which `fill` populates first.
    fn real(config: &EngineConfig, free_bytes: Option<u64>, fill: impl FnOnce(&TempDir)) -> Kind {
        let dir = TempDir::with_prefix_in("ferrite-sim-", IN_MEMORY).or_else(|_| TempDir::with_prefix("ferrite-sim-"));
        let dir = dir.expect("a temporary directory");
        fill(&dir);
        let keyring = Keyring::open_unchanged(dir.path(), &master_keys(), engine::is_encrypted(dir.path()));
        let disk = Disk::with_keyring(dir.path(), keyring.expect("the keys survive a crash"));
        disk.inject_free_bytes(Some(free_bytes.unwrap_or(HEALTHY_FREE_BYTES)));
        let engine = LsmEngine::open_inline_on(&disk, dir.path(), config);
        let engine = engine.unwrap_or_else(|error| panic!("the engine does not open: {}", base::log::chain(&error)));
        Kind::Real {
            engine: Arc::new(engine),
            config: config.clone(),
            disk,
            _dir: Arc::new(dir),
        }
    }
}

impl Data {
    fn new(kind: Kind, log: MemLog, snapshots: Arc<MemSnapshots>, staging: MemStaging) -> Data {
        let engine: Arc<dyn Engine> = match &kind {
            Kind::Memory(engine) => Arc::new(engine.clone()),
            Kind::Real { engine, .. } => engine.clone(),
        };
        Data {
            engine,
            log: Arc::new(log),
            snapshots,
            staging,
            may_be_corrupt: false,
            kind,
        }
    }

    /// Creates a store's data with its peers of `regions`. Uses the real engine if `real` configures one, and otherwise the
    /// in-memory one.
    pub fn bootstrap(store: StoreId, regions: &[Region], real: Option<&EngineConfig>, is_encrypted: bool) -> Data {
        let create_keys = |dir: &TempDir| {
            let masters = master_keys().encrypting(is_encrypted);
            Keyring::open(dir.path(), &masters, false, WallTime(0)).expect("write the keys");
        };
        let kind = match real {
            Some(config) => Kind::real(config, None, create_keys),
            None => Kind::Memory(MemEngine::new()),
        };
        let data = Data::new(kind, MemLog::new(), Arc::default(), MemStaging::default());
        let mine: Vec<_> = regions
            .iter()
            .filter(|region| raftstore::region::peer_on(region, store).is_some())
            .cloned()
            .collect();
        raftstore::store::write_ident(&*data.engine, CLUSTER, store).expect("write the store identity");
        raftstore::store::write_regions(&*data.engine, &*data.log, store, &mine).expect("write the initial regions");
        data
    }

    /// Returns the data after a crash: all synced writes and a random prefix of the others. The real engine's log may end within
    /// a batch.
    pub fn crash(&self, rng: &mut Rng, counts: &mut Counts) -> Data {
        let mut keep_of = |count: usize, site: &'static str| {
            let kept = keep(rng, count);
            counts.add_many(site, u64::from(kept < count));
            kept
        };
        let log = self.log.crash(keep_of(self.log.unsynced(), "crash_lost_log_writes"));
        let kind = match &self.kind {
            Kind::Memory(engine) => Kind::Memory(engine.crash(keep_of(engine.unsynced(), "crash_lost_engine_batches"))),
            Kind::Real { engine, config, .. } => Kind::real(config, self.free_bytes(), |dir| {
                let keep = |bytes| keep_of(bytes as usize, "crash_cut_log_of_real_engine") as u64;
                engine.copy_as_cut(dir.path(), keep).expect("the disk has space for a copy");
            }),
        };
        Data {
            may_be_corrupt: self.may_be_corrupt,
            ..Data::new(kind, log, self.snapshots.clone(), self.staging.clone())
        }
    }

    /// Starts an engine sync, and returns the mark to pass to [`Data::end_sync`].
    pub fn begin_sync(&self) -> u64 {
        match &self.kind {
            Kind::Memory(engine) => engine.written(),
            Kind::Real { .. } => 0,
        }
    }

    /// Completes an engine sync. The real engine also syncs the writes made after `mark`.
    pub fn end_sync(&self, mark: u64) -> engine::Result<()> {
        match &self.kind {
            Kind::Memory(engine) => engine.sync_to(mark),
            Kind::Real { engine, .. } => engine.sync(),
        }
    }

    /// The real engine, if the store has it.
    pub fn real_engine(&self) -> Option<&Arc<LsmEngine>> {
        match &self.kind {
            Kind::Memory(_) => None,
            Kind::Real { engine, .. } => Some(engine),
        }
    }

    /// The keys of the real engine, if it is encrypted.
    pub fn keyring(&self) -> Option<Keyring> {
        let Kind::Real { disk, .. } = &self.kind else { return None };
        Some(disk.keyring().clone()).filter(Keyring::exists)
    }

    /// Returns the free space while a full disk is injected.
    pub fn free_bytes(&self) -> Option<u64> {
        let Kind::Real { disk, .. } = &self.kind else { return None };
        let bytes = disk.free_bytes().expect("the figure is injected");
        (bytes < HEALTHY_FREE_BYTES / 2).then_some(bytes)
    }

    /// Leaves only `bytes` free on the real engine's disk. `None` restores the free space.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        if let Kind::Real { disk, .. } = &self.kind {
            disk.inject_free_bytes(Some(bytes.unwrap_or(HEALTHY_FREE_BYTES)));
        }
    }

    pub fn set_short_of_space(&self, is_short: bool) {
        if let Kind::Real { disk, .. } = &self.kind {
            disk.set_short_of_space(is_short);
        }
    }

    /// Calls [`MemEngine::compact`]. Does nothing for the real engine, which schedules its own compactions.
    pub fn compact(&self, cf: Cf, takes: impl FnMut(&[u8]) -> bool) -> usize {
        match &self.kind {
            Kind::Memory(engine) => engine.compact(cf, takes),
            Kind::Real { .. } => 0,
        }
    }
}

/// Data keys and salts are random. They change the contents of files but not their sizes, so a run stays deterministic.
fn master_keys() -> MasterKeys {
    MasterKeys::of(MasterKey::from_bytes(&[7; 32]).expect("32 bytes"))
}

/// Chooses how many of `count` unsynced writes reached the disk, with a bias towards none and all.
fn keep(rng: &mut Rng, count: usize) -> usize {
    match rng.below(3) {
        0 => 0,
        1 => count,
        _ => rng.below(count + 1),
    }
}
