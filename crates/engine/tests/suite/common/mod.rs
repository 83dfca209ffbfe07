//! Helpers that open, close and reopen each engine.

pub mod keys;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use base::ByteSize;
use bytes::Bytes;
use engine::{BottomCompression, Cf, Cursor, Engine, EngineConfig, LsmEngine, MemEngine, Resources, Snapshot};
use tempfile::TempDir;

/// Memtables so small that a few hundred writes pass through flushes and compactions. Nearly all values go to blob files.
pub fn small() -> EngineConfig {
    testkit::reserve_core();
    EngineConfig {
        memtable_size: ByteSize::kib(64),
        cache_size: ByteSize::mib(4),
        blob_threshold: ByteSize(3),
        ..EngineConfig::default()
    }
}

/// Opens the engine, with its keys if it has any.
pub fn open(dir: &Path, config: &EngineConfig) -> engine::Result<LsmEngine> {
    LsmEngine::open_on(&keys::disk(dir), dir, config)
}

/// Opens the engine with the threads and the memtable stripes of a machine with 48 cores.
pub fn open_parallel(dir: &Path, config: &EngineConfig) -> LsmEngine {
    let resources = Resources {
        cores: 48,
        memory_bytes: 64 << 30,
    };
    LsmEngine::open_sized(&keys::disk(dir), dir, config, resources).unwrap()
}

pub fn without_blobs(config: EngineConfig) -> EngineConfig {
    EngineConfig {
        blob_threshold: ByteSize(0),
        ..config
    }
}

pub fn with_zstd(config: EngineConfig) -> EngineConfig {
    EngineConfig {
        bottom_compression: BottomCompression::Zstd,
        ..config
    }
}

/// A value of 90 bytes that compresses well.
pub fn text(number: u32) -> Bytes {
    format!("{number:010} is the number of an order that was paid in euros, and shipped in a green parcel").into()
}

/// Looks for the section's name, which is not encrypted.
pub fn has_dictionary(engine: &LsmEngine, cf: Cf) -> bool {
    // A compaction may delete a file meanwhile.
    let mut files = engine.sst_paths(cf).into_iter().flat_map(std::fs::read);
    files.any(|bytes| bytes.windows(10).rev().take(200).any(|name| name == b"dictionary"))
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    Memory,
    Lsm,
    /// With many threads, blob files, zstd in the bottom level, and encryption.
    ParallelLsm,
}

/// An engine that can be closed and opened again over the same data.
pub struct Fixture {
    kind: Kind,
    dir: TempDir,
    memory: MemEngine,
    engine: Option<Arc<dyn Engine>>,
}

impl Fixture {
    pub fn new(kind: Kind) -> Fixture {
        let mut fixture = Fixture {
            kind,
            dir: tempfile::tempdir().unwrap(),
            memory: MemEngine::new(),
            engine: None,
        };
        if kind == Kind::ParallelLsm {
            keys::encrypt(fixture.dir());
        }
        fixture.engine = Some(fixture.open());
        fixture
    }

    fn open(&self) -> Arc<dyn Engine> {
        match self.kind {
            Kind::Memory => Arc::new(self.memory.clone()),
            Kind::Lsm => Arc::new(LsmEngine::open(self.dir.path(), &without_blobs(small())).unwrap()),
            Kind::ParallelLsm => Arc::new(open_parallel(self.dir(), &with_zstd(small()))),
        }
    }

    pub fn engine(&self) -> &Arc<dyn Engine> {
        self.engine.as_ref().expect("open")
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Compacts the in-memory engine. The others compact automatically.
    pub fn let_compact(&self, cf: Cf) {
        self.memory.compact(cf, |_| true);
    }

    /// Closes the engine cleanly and reopens it. All snapshots must have been dropped.
    pub fn reopen(&mut self) {
        self.engine = None;
        self.memory = self.memory.crash(usize::MAX);
        self.engine = Some(self.open());
    }
}

/// All families as plain maps.
pub type Model = [BTreeMap<Vec<u8>, Vec<u8>>; Cf::ALL.len()];

/// Returns all pairs of a column family.
pub fn contents(snapshot: &dyn Snapshot, cf: Cf) -> BTreeMap<Vec<u8>, Vec<u8>> {
    walk(&mut *snapshot.cursor(cf, b"", b"").unwrap())
        .into_iter()
        .map(|(k, v)| (k.to_vec(), v.to_vec()))
        .collect()
}

pub fn walk(cursor: &mut dyn Cursor) -> Vec<(Bytes, Bytes)> {
    std::iter::from_fn(|| cursor.next().unwrap()).collect()
}

pub fn assert_same(snapshot: &dyn Snapshot, model: &Model, what: &str) {
    for cf in Cf::ALL {
        let found = contents(snapshot, cf);
        let expected = &model[cf as usize];
        if found != *expected {
            let lost: Vec<_> = expected
                .iter()
                .filter(|(k, v)| found.get(*k) != Some(v))
                .map(|(k, _)| k)
                .take(5)
                .collect();
            let extra: Vec<_> = found.keys().filter(|k| !expected.contains_key(*k)).take(5).collect();
            panic!(
                "{what}: {} has {} keys, expected {}; lost or wrong {lost:?}, extra {extra:?}",
                cf.name(),
                found.len(),
                expected.len()
            );
        }
    }
}
