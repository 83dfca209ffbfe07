//! Snapshots whose data is compressed on the wire, and goes straight into the engine.

use std::path::Path;

use base::ByteSize;
use engine::bulk::BulkLoader;
use engine::disk::Disk;
use engine::{EngineConfig, LsmEngine};
use testkit::power::{self, Effort};

use super::*;

struct Receiver {
    disk: Disk,
    engine: Arc<LsmEngine>,
    snapshots: FileSnapshots,
}

impl Receiver {
    /// A column family of 16 KiB gets SSTs, and the long values of [`filled`] get blob files.
    fn open(dir: &Path) -> Receiver {
        let config = EngineConfig {
            memtable_size: ByteSize::kib(256),
            cache_size: ByteSize::mib(1),
            blob_threshold: ByteSize(500),
            ..EngineConfig::default()
        };
        let disk = Disk::new(dir);
        let engine = Arc::new(LsmEngine::open_inline_on(&disk, &dir.join("engine"), &config).unwrap());
        let snapshots = FileSnapshots::open_on(&disk, &dir.join("snapshots"), ByteSize::mib(8)).unwrap();
        snapshots.attach(&(engine.clone() as Arc<dyn Engine>));
        Receiver { disk, engine, snapshots }
    }

    /// Sends a snapshot of `source` to this store itself. Also returns the bytes on the wire.
    fn stream(&self, source: &MemEngine) -> io::Result<(Receiving, usize)> {
        let (key, region, data) = (KEY, region(), source.snapshot());
        let (mut receiving, mut bytes) = (self.snapshots.receive(key, &region)?, 0);
        let _kept = self.snapshots.generate(&Generate { key, region, data });
        let made = self.snapshots.made(key).unwrap();
        made.read(0, &mut |part| {
            let wire = part.into_compressed_wire();
            bytes += wire.encoded_len();
            receiving.part(&Part::from_wire(wire)?)
        })?;
        Ok((receiving, bytes))
    }

    fn receive(&self, source: &MemEngine) {
        self.stream(source).unwrap().0.finish().unwrap();
    }

    /// Does what the applier does before it removes the file.
    fn install(&self) {
        Cf::DATA
            .into_iter()
            .for_each(|cf| self.engine.delete_range(cf, b"zk", b"zl").unwrap());
        self.snapshots.load(KEY, &*self.engine).unwrap();
        self.engine.sync().unwrap();
    }

    fn must_have(&self, source: &MemEngine) {
        let expected = dump(source).into_iter().filter(|(_, key, _)| key.starts_with(b"zk"));
        assert!(expected.eq(dump(&*self.engine)));
    }

    fn must_have_no_leftovers(&self, dir: &Path) {
        self.engine.tick().unwrap();
        assert_eq!((self.engine.loads(), sizes(dir, "snapshots")), (vec![], vec![]));
        let used = self.engine.sst_paths(Cf::Default).len() + self.engine.blob_paths(Cf::Default).len();
        assert_eq!(sizes(dir, "engine/default/tables").len(), used);
    }
}

fn sizes(dir: &Path, name: &str) -> Vec<u64> {
    let files = dir.join(name).read_dir().unwrap();
    files.map(|file| file.unwrap().metadata().unwrap().len()).collect()
}

#[test]
fn a_snapshot_is_compressed_and_written_once_unless_it_has_no_load() {
    let (source, mut batch) = (filled(1000), Batch::new());
    let (key, ts, value) = ("k1".into(), base::Ts(5), Some(vec![1; 20_000].into()));
    let (key, value) = journal::Entry { key, ts, value }.encode();
    batch.put(journal::CF, key.clone(), value.clone());
    source.write(batch).unwrap();
    for has_load in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut receiver = Receiver::open(dir.path());
        if !has_load {
            receiver.snapshots = FileSnapshots::open_on(&receiver.disk, &dir.path().join("snapshots"), ByteSize::mib(8)).unwrap();
        }
        let (receiving, wire_bytes) = receiver.stream(&source).unwrap();
        receiving.finish().unwrap();
        let file_bytes = sizes(dir.path(), "snapshots")[0];
        receiver.disk.inject_free_bytes(Some(1 << 30));
        receiver.install();
        let install_bytes = (1 << 30) - receiver.disk.free_bytes().unwrap();
        let are_small = [wire_bytes < 100_000, file_bytes < 100, install_bytes < 2000];
        assert_eq!(
            are_small,
            [true, has_load, has_load],
            "{wire_bytes}, {file_bytes}, {install_bytes}"
        );
        assert_eq!(receiver.engine.get(journal::CF, &key).unwrap().unwrap(), value);
        journal::clear(&*receiver.engine, &region_range(&region())).unwrap();
        receiver.must_have(&source);
    }
}

#[test]
fn a_small_region_changes_no_manifest() {
    let (dir, source) = (tempfile::tempdir().unwrap(), filled(10));
    let receiver = Receiver::open(dir.path());
    let manifest = || std::fs::read(dir.path().join("engine/MANIFEST")).unwrap();
    let before = manifest();
    receiver.receive(&source);
    receiver.install();
    receiver.must_have(&source);
    assert_eq!(manifest(), before);
}

#[test]
fn abandoned_duplicate_and_oversized_snapshots_leave_nothing() {
    let (dir, source) = (tempfile::tempdir().unwrap(), filled(1000));
    let receiver = Receiver::open(dir.path());
    drop(receiver.stream(&source).unwrap());
    receiver.receive(&source);
    receiver.receive(&source);
    receiver.snapshots.discard(KEY);
    receiver.snapshots.delete_discarded();
    receiver.must_have_no_leftovers(dir.path());
    // There is space for the first chunk beyond the reserve.
    let free_bytes = (8 << 20) + CHUNK_BYTES as u64 + 2000;
    receiver.disk.inject_free_bytes(Some(free_bytes));
    assert_eq!(receiver.stream(&source).err().unwrap().kind(), io::ErrorKind::StorageFull);
    receiver.must_have_no_leftovers(dir.path());
    assert_eq!(receiver.disk.unreserved_bytes().unwrap(), receiver.disk.free_bytes().unwrap());
}

#[test]
fn malformed_chunks_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let receiver = Receiver::open(dir.path());
    let chunk = |cf, key: &str| Part::chunk(cf, format!("\0\0\0\x02{key}\0\0\0\0").into());
    for (last, defect) in [
        (chunk(Cf::Lock, "k1"), "do not ascend"),
        (chunk(Cf::Lock, "l1"), "outside the region"),
        (chunk(Cf::Write, "j1"), "outside the region"),
        (chunk(Cf::Default, "k2"), "not adjacent"),
        (chunk(Cf::Lock, "k"), "truncated"),
    ] {
        let mut receiving = receiver.snapshots.receive(KEY, &region()).unwrap();
        receiving.part(&chunk(Cf::Default, "k1")).unwrap();
        receiving.part(&chunk(Cf::Lock, "k1")).unwrap();
        assert!(receiving.part(&last).unwrap_err().to_string().contains(defect), "{defect}");
    }
    let compressed = Bytes::from(engine::lz4::compress(&[1; 100]));
    assert!(decompress(compressed.clone(), 99).is_err() && decompress(compressed, CHUNK_BYTES_MAX + 1).is_err());
}

#[test]
fn an_installation_can_be_repeated_after_a_cut_at_any_sync() {
    let (dir, source) = (tempfile::tempdir().unwrap(), filled(20));
    let receiver = Receiver::open(dir.path());
    receiver.receive(&filled(30));
    receiver.install();
    receiver.snapshots.remove(KEY);
    let recording = power::record(dir.path(), |progress| {
        receiver.receive(&source);
        progress.raise(1);
        receiver.install();
        // The levels no longer use the files of the load.
        receiver.engine.compact_range(Cf::Default, b"", b"").unwrap();
        receiver.snapshots.remove(KEY);
        receiver.must_have_no_leftovers(dir.path());
    });
    recording.check(Effort::EverySync { recoveries: 2 }, |dir, progress| {
        let receiver = Receiver::open(dir);
        receiver.engine.tick().unwrap();
        if receiver.snapshots.contains(KEY) {
            receiver.install();
            progress.raise(1);
            receiver.snapshots.remove(KEY);
        }
        if progress.get() == 1 {
            receiver.must_have(&source);
        }
        receiver.must_have_no_leftovers(dir);
    });
}
