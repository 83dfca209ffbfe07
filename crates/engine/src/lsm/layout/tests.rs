//! Which files get zstd and dictionaries, whichever way their data arrives.

use std::ops::Range;
use std::sync::Arc;

use base::ByteSize;
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::bulk::BulkLoader;
use crate::lsm::migrate::tests::close_as_format_2;
use crate::{Batch, Engine, EngineConfig, LsmEngine};

const CF: Cf = Cf::Default;
const KEYS: Range<u32> = 0..2000;

fn open(change: impl FnOnce(&mut EngineConfig)) -> (TempDir, LsmEngine) {
    let mut config = EngineConfig {
        memtable_size: ByteSize::kib(256),
        ..EngineConfig::default()
    };
    change(&mut config);
    let dir = tempfile::tempdir().unwrap();
    let engine = LsmEngine::open_inline(dir.path(), &config).unwrap();
    (dir, engine)
}

fn pair(number: u32) -> (Bytes, Bytes) {
    let mut rng = SmallRng::seed_from_u64(number.into());
    let mut order = |_| {
        let (id, amount): (u32, u16) = rng.random();
        format!(
            r#"{{"order_id":{id},"tenant":"name-{}","currency":"EUR","amount":{amount}}},"#,
            number / 1000
        )
    };
    (
        format!("key{number:05}").into(),
        String::from_iter((0..8).map(&mut order)).into(),
    )
}

fn write(engine: &LsmEngine, numbers: impl Iterator<Item = u32>) {
    let mut batch = Batch::new();
    numbers.map(pair).for_each(|(key, value)| batch.put(CF, key, value));
    engine.write(batch).and_then(|()| engine.core.flush_now()).unwrap();
}

fn ssts(engine: &LsmEngine) -> Vec<Arc<Sst>> {
    engine.core.readers.version()[CF]
        .extents()
        .map(|extent| extent.sst.clone())
        .collect()
}

/// Returns the stored size.
fn must_have(engine: &LsmEngine, numbers: Range<u32>) -> u64 {
    for (key, value) in numbers.step_by(7).map(pair) {
        assert_eq!(engine.get(CF, &key).unwrap(), Some(value));
    }
    engine.level_bytes(CF).iter().sum()
}

#[test]
fn sorted_data_gets_dictionaries_without_a_rewrite() {
    let ways: [fn(&LsmEngine); 3] = [
        |engine| write(engine, KEYS),
        |engine| engine.ingest(CF, &mut KEYS.map(pair)).unwrap(),
        |engine| {
            let mut load = engine.begin();
            load.start_run(CF).unwrap();
            KEYS.map(pair)
                .for_each(|(key, value)| load.add(b"", &[(&key, &value)]).unwrap());
            engine.install(load.finish().unwrap().unwrap()).unwrap();
        },
    ];
    for load in ways {
        let [lz4, zstd] = [BottomCompression::Inherit, BottomCompression::Auto].map(|bottom| {
            let (_dir, engine) = open(|config| config.bottom_compression = bottom);
            load(&engine);
            engine.scrub(u64::MAX).and_then(|_| engine.tick()).unwrap();
            let first = &ssts(&engine)[0];
            assert_eq!((first.id, first.has_dictionary()), (0, bottom == BottomCompression::Auto));
            must_have(&engine, KEYS)
        });
        assert!(zstd < lz4 * 3 / 4, "{zstd} of {lz4}");
    }
}

#[test]
fn explicit_settings_keep_their_codec() {
    for (compression, bottom, codec) in [
        (Compression::Lz4, BottomCompression::Auto, Some(Codec::Adaptive)),
        (Compression::Lz4, BottomCompression::Inherit, Some(Codec::Lz4)),
        (Compression::Lz4, BottomCompression::Zstd, Some(Codec::Zstd)),
        (Compression::None, BottomCompression::Auto, None),
    ] {
        let (_dir, engine) = open(|config| (config.compression, config.bottom_compression) = (compression, bottom));
        write(&engine, 0..300);
        engine.compact_range(CF, b"", b"").unwrap();
        let mut codecs = [Codec::Lz4, Codec::Zstd, Codec::Adaptive].into_iter();
        assert_eq!(codecs.find(|codec| ssts(&engine)[0].is_shrunk_by(*codec)), codec);
    }
}

#[test]
fn lz4_does_not_stay_in_the_bottom_level() {
    let (_dir, engine) = open(|_| {});
    write(&engine, 0..1);
    // Only the first SST of this flush overlaps older data.
    write(&engine, KEYS);
    engine.tick().unwrap();
    let ssts = ssts(&engine);
    assert!(ssts[0].is_shrunk_by(Codec::Lz4) && ssts[2].has_dictionary());
    assert!(ssts[2..].iter().all(|sst| sst.is_shrunk_by(Codec::Adaptive)));
    must_have(&engine, KEYS);
}

#[test]
fn the_scrub_converts_once_after_an_upgrade_or_a_new_setting() {
    for close in [close_as_format_2, drop] {
        let (dir, engine) = open(|config| config.bottom_compression = BottomCompression::Inherit);
        write(&engine, KEYS);
        let config = EngineConfig {
            bottom_compression: BottomCompression::Auto,
            ..engine.core.config.clone()
        };
        close(engine);
        let engine = LsmEngine::open_inline(dir.path(), &config).unwrap();
        let [first, second] = [(); 2].map(|()| {
            engine.scrub(u64::MAX).and_then(|_| engine.tick()).unwrap();
            engine.sst_paths(CF)
        });
        assert!(first == second && ssts(&engine).iter().all(|sst| sst.is_shrunk_by(Codec::Adaptive)));
        must_have(&engine, KEYS);
    }
}

#[test]
fn blob_files_get_zstd_at_their_flush() {
    let [lz4, zstd] = [BottomCompression::Inherit, BottomCompression::Auto].map(|bottom| {
        let (_dir, engine) = open(|config| (config.blob_threshold, config.bottom_compression) = (ByteSize(100), bottom));
        write(&engine, 0..1);
        write(&engine, 0..300);
        must_have(&engine, 0..300);
        ssts(&engine)[0].files().nth(1).unwrap().file_bytes()
    });
    assert!(zstd < lz4 * 3 / 4, "{zstd} of {lz4}");
}

/// A store removes a keyspace in these two steps. The small one is deleted with tombstones.
#[test]
fn no_dictionary_keeps_a_removed_range() {
    for first in [980, 800] {
        let (_dir, engine) = open(|_| {});
        // The keys before the range place it in the dictionary's text.
        let before = (0..if first == 980 { 90 } else { 0 }).map(|number| (pair(number).0, pair(number + 5000).1));
        engine.ingest(CF, &mut before.chain((first..1500).map(pair))).unwrap();
        let has_order = || {
            let (order, dir) = (
                br#""name-0","currency":"EUR","amount":"#,
                ssts(&engine)[0].path().with_file_name(""),
            );
            let mut files = std::fs::read_dir(dir)
                .unwrap()
                .map(|file| std::fs::read(file.unwrap().path()).unwrap());
            files.any(|bytes| bytes.windows(order.len()).any(|window| window == order))
        };
        assert!(has_order());
        let (start, end) = (pair(first).0, pair(1000).0);
        engine.delete_range(CF, &start, &end).unwrap();
        engine.compact_range(CF, &start, &end).and_then(|()| engine.tick()).unwrap();
        assert!(!has_order() && ssts(&engine).iter().any(|sst| sst.has_dictionary()));
        must_have(&engine, 1000..1500);
    }
}
