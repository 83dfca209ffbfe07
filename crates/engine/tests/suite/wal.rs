//! Compressed batches in the WAL.

use std::path::Path;

use base::ClusterLevel;
use engine::{Batch, Cf, Engine, LsmEngine};
use testkit::power::{self, Effort};

use crate::common::{keys, small};

const VALUE_BYTES: usize = 10_000;

fn open(dir: &Path) -> LsmEngine {
    LsmEngine::open_inline_on(&keys::disk(dir), dir, &small()).unwrap()
}

/// Writes and syncs a value. Returns true if the WAL has compressed it.
fn put(engine: &LsmEngine, number: u8) -> bool {
    let (before, mut batch) = (engine.disk_bytes(), Batch::new());
    batch.put(Cf::Default, vec![number], vec![number; VALUE_BYTES]);
    engine.write(batch).and_then(|()| engine.sync()).unwrap();
    engine.disk_bytes() - before < VALUE_BYTES as u64 / 10
}

#[test]
fn batches_are_compressed_from_format_6_on_and_survive_cuts() {
    for is_encrypted in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        if is_encrypted {
            keys::encrypt(dir.path());
        }
        let engine = open(dir.path());
        engine.set_cluster_level(ClusterLevel::V0_5);
        assert!(!put(&engine, 0));
        engine.compact_range(Cf::Default, b"", b"").unwrap();
        engine.set_cluster_level(ClusterLevel::V0_6);
        assert!(!put(&engine, 1), "the directory still has format 5");
        engine.compact_range(Cf::Default, b"", b"").unwrap();
        assert!(put(&engine, 2));
        drop(engine);

        let engine = open(dir.path());
        let recording = power::record(dir.path(), |progress| {
            for number in 3..6 {
                assert!(put(&engine, number));
                progress.raise(number.into());
            }
            drop(engine);
        });
        recording.check(Effort::EverySync { recoveries: 2 }, |dir, progress| {
            let engine = open(dir);
            for number in 0..=progress.get().max(2) as u8 {
                let found = engine.get(Cf::Default, &[number]).unwrap();
                assert_eq!(found, Some(vec![number; VALUE_BYTES].into()));
            }
        });
    }
}
