//! Checks the reader against the writer of the `lsm-tree` crate, and the writer against the reader.

use std::collections::BTreeMap;

use bytes::Bytes;
use lsm_tree::table::Writer;
use lsm_tree::{CompressionType, InternalValue, ValueType};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

const CF: Cf = Cf::Default;
const KEYS: usize = 1500;

type Model = BTreeMap<Bytes, Option<Bytes>>;

fn key(number: usize) -> Bytes {
    format!("key-{number:06}{}", "x".repeat(number % 150)).into()
}

/// Odd keys, with tombstones, empty values and blocks above 64 KiB.
fn model() -> Model {
    let value = |number: usize| vec![number as u8; if number % 500 == 1 { 70_000 } else { number % 301 }].into();
    let entry = |number: usize| (key(number), (!number.is_multiple_of(5)).then(|| value(number)));
    (1..KEYS).step_by(2).map(entry).collect()
}

fn files(dir: &Path) -> Files {
    fs::create_dir_all(tables_dir(dir, CF)).unwrap();
    Files::new(&Disk::new(dir), dir, 1 << 20)
}

fn check_reads(sst: &Arc<Sst>, model: &Model) {
    for key in (0..=KEYS).map(key) {
        assert_eq!(sst.get(&key, key_hash(&key)).unwrap().as_ref(), model.get(&key));
    }
    for (start, end) in (0..=KEYS).map(|start| (start, start + start % 7)).chain([(0, KEYS)]) {
        let (start, end) = (key(start), key(end));
        for access in [Access::Forward, Access::Reverse, Access::Uncached] {
            let mut found = Vec::new();
            let mut open = SstCursor::open(sst.clone(), &start, &end, access).unwrap();
            while let Some(mut cursor) = open {
                let value = cursor.entry.value().map(|(value, block)| block.slice_ref(value));
                found.push((Bytes::copy_from_slice(cursor.entry.key()), value));
                open = cursor.advance().unwrap().then_some(cursor);
            }
            if access == Access::Reverse {
                found.reverse();
            }
            let expected = model.range(start.clone()..end.clone());
            assert!(
                found.iter().map(|(key, value)| (key, value)).eq(expected),
                "{start:?}..{end:?}"
            );
        }
    }
}

#[test]
fn reads_the_newest_entries_of_every_layout() {
    for (versions, partitioned, pin) in [(1, false, true), (1, true, false), (4, false, false), (4, true, true)] {
        let (dir, model) = (tempfile::tempdir().unwrap(), model());
        let files = files(dir.path());
        let mut writer = Writer::new(files.path(CF, 7), 7, 0).unwrap();
        if partitioned {
            writer = (writer.use_partitioned_index().use_partitioned_filter())
                .use_meta_partition_size(512)
                .use_data_block_compression(CompressionType::Lz4)
                .use_index_block_compression(CompressionType::Lz4);
        }
        for (key, newest) in &model {
            for age in 0..versions {
                let seqno = (versions - 1 - age) << 20;
                let entry = match if age == 0 { newest.as_deref() } else { Some(&[9; 200][..]) } {
                    Some(value) => InternalValue::from_components(&**key, value, seqno, ValueType::Value),
                    None => InternalValue::new_tombstone(&**key, seqno),
                };
                writer.write(entry).unwrap();
            }
        }
        writer.finish().unwrap();
        let mut sst = files.open(CF, 7, &Expected::default()).unwrap();
        if pin {
            sst.pin();
        }
        check_reads(&Arc::new(sst), &model);
    }
}

#[test]
fn written_files_are_read_with_every_codec() {
    let (mut model, mut rng) = (model(), SmallRng::seed_from_u64(1));
    // Enough keys for several partitions, with values that do not compress.
    for number in 2 * KEYS..8 * KEYS {
        let value: Vec<u8> = (0..number % 300).map(|_| rng.random()).collect();
        model.insert(format!("later-{number}").into(), Some(value.into()));
    }
    for (codec, partitioned) in [
        (Codec::Lz4, true),
        (Codec::None, false),
        (Codec::Zstd, true),
        (Codec::Adaptive, true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let files = files(dir.path());
        let mut output = Output::new(
            &files,
            CF,
            Layout {
                table_bytes: 1 << 30,
                partitioned,
                codec,
                is_auto: false,
                blob_threshold: None,
            },
        );
        for (key, value) in &model {
            output.add(key, value.as_deref()).unwrap();
        }
        let sst = output.take().unwrap().remove(0);
        check_reads(&sst, &model);
        for (key, value) in &model {
            assert_eq!(sst.get(key, key_hash(key)).unwrap().as_ref(), Some(value));
        }
    }
}
