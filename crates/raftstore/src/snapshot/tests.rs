mod loads;

use super::*;
use engine::Batch;
use engine::MemEngine;

fn filled(pairs: usize) -> Arc<MemEngine> {
    let engine = Arc::new(MemEngine::new());
    let mut batch = Batch::new();
    for i in 0..pairs {
        let key = keys::data_key(format!("k{i:06}").as_bytes());
        batch.put(Cf::Default, key.clone(), vec![i as u8; 1000]);
        batch.put(Cf::Write, key, vec![7; 3]);
    }
    batch.put(Cf::Default, keys::data_key(b"x outside"), "not of the region");
    engine.write(batch).expect("memory takes it");
    engine
}

fn region() -> Region {
    Region {
        id: 1,
        start_key: "k".into(),
        end_key: "l".into(),
        ..Default::default()
    }
}

const KEY: Key = Key {
    region: RegionId(1),
    position: LogPosition { index: 9, term: 2 },
};

fn dump(engine: &dyn Engine) -> Vec<(Cf, Bytes, Bytes)> {
    let snapshot = engine.snapshot();
    let mut all = Vec::new();
    for cf in Cf::DATA {
        let mut cursor = snapshot.cursor(cf, b"", b"\xff").expect("cursor");
        while let Some((key, value)) = cursor.next().expect("next") {
            all.push((cf, key, value));
        }
    }
    all
}

#[test]
fn snapshot_round_trips_through_file() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (source, target) = (filled(1000), MemEngine::new());
    let snapshots = FileSnapshots::open(dir.path()).expect("open");
    let _kept = snapshots
        .generate(&Generate {
            key: KEY,
            region: region(),
            data: source.snapshot(),
        })
        .expect("generate");
    let mut receiving = snapshots.receive(KEY, &region()).expect("receive");
    let parts = |first_chunk| {
        let mut parts = Vec::new();
        let mut take = |part| {
            parts.push(part);
            Ok(())
        };
        let made = snapshots.made(KEY).expect("made");
        made.read(first_chunk, &mut take).expect("memory reads");
        parts
    };
    let (parts, rest) = (parts(0), parts(3));
    assert!(parts.len() > 4, "several chunks, got {}", parts.len());
    assert_eq!(parts[3..], rest);
    for part in &parts {
        receiving.part(part).expect("good part");
    }
    receiving.finish().expect("whole");
    assert!(snapshots.contains(KEY));
    snapshots.load(KEY, &target).expect("load");
    let expected: Vec<_> = dump(&*source)
        .into_iter()
        .filter(|(_, key, _)| key.starts_with(b"zk"))
        .collect();
    assert_eq!(dump(&target), expected);
    snapshots.remove(KEY);
    assert!(!snapshots.contains(KEY));
}

#[test]
fn discarded_snapshot_is_deleted_later_unless_it_is_received_again() {
    let dir = tempfile::tempdir().expect("temp dir");
    let snapshots = FileSnapshots::open(dir.path()).expect("open");
    let receive = || {
        let mut receiving = snapshots.receive(KEY, &region()).expect("receive");
        write_parts(&*filled(1).snapshot(), &region(), &mut |part| receiving.part(&part)).expect("good parts");
        receiving.finish().expect("whole");
    };
    let state = || (snapshots.contains(KEY), std::fs::read_dir(dir.path()).expect("list").count());
    receive();
    snapshots.discard(KEY);
    assert_eq!(state(), (false, 1));
    receive();
    snapshots.delete_discarded();
    assert_eq!(state(), (true, 1));
    snapshots.discard(KEY);
    snapshots.delete_discarded();
    assert_eq!(state(), (false, 0));
}

#[test]
fn restart_keeps_only_complete_snapshots() {
    let dir = tempfile::tempdir().expect("temp dir");
    let source = filled(10);
    let snapshots = FileSnapshots::open(dir.path()).expect("open");
    let _kept = snapshots
        .generate(&Generate {
            key: KEY,
            region: region(),
            data: source.snapshot(),
        })
        .expect("generate");
    let mut receiving = snapshots.receive(KEY, &region()).expect("receive");
    let made = snapshots.made(KEY).expect("made");
    made.read(0, &mut |part| receiving.part(&part)).expect("good parts");
    receiving.finish().expect("whole");
    std::mem::forget(snapshots.receive(KEY, &region()).expect("half done"));
    let snapshots = FileSnapshots::open(dir.path()).expect("open again");
    assert!(snapshots.contains(KEY));
    assert_eq!(
        std::fs::read_dir(dir.path()).expect("list").count(),
        1,
        "the half done one is gone"
    );
}

#[test]
fn corruption_is_detected() {
    let source = filled(300);
    let snapshots = MemSnapshots::default();
    let _kept = snapshots
        .generate(&Generate {
            key: KEY,
            region: region(),
            data: source.snapshot(),
        })
        .expect("generate");
    let good = snapshots.made(KEY).expect("made");
    for at in (0..good.len()).step_by(997) {
        let mut bytes = good.to_vec();
        bytes[at] ^= 1;
        snapshots.receive(KEY, bytes.into());
        assert!(
            snapshots.load(KEY, &MemEngine::new()).is_err(),
            "bit flipped at {at} went unseen"
        );
    }
    for len in [0, 1, good.len() / 2, good.len() - 1] {
        snapshots.receive(KEY, good.slice(..len));
        assert!(
            snapshots.load(KEY, &MemEngine::new()).is_err(),
            "cut to {len} bytes went unseen"
        );
    }
}

/// A snapshot that reflects later changes, as RocksDB's do when a compaction filter drops data.
struct Shifting(Arc<MemEngine>);

impl Snapshot for Shifting {
    fn get(&self, cf: Cf, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.0.get(cf, key)
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<Box<dyn engine::Cursor>> {
        self.0.snapshot().cursor(cf, start, end)
    }
}

/// The chunks would shift by one pair but keep their sizes, so a resuming receiver would miss a pair without noticing.
#[test]
fn resuming_fails_after_data_changes() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (source, snapshots) = (filled(1000), FileSnapshots::open(dir.path()).expect("open"));
    let job = Generate {
        key: KEY,
        region: region(),
        data: Arc::new(Shifting(source.clone())),
    };
    let _kept = snapshots.generate(&job).expect("generate");
    let made = snapshots.made(KEY).expect("made");
    made.read(0, &mut |_| Ok(())).expect("memory reads");
    let mut batch = Batch::new();
    batch.delete(Cf::Default, keys::data_key(b"k000001"));
    source.write(batch).expect("memory takes it");
    let error = made
        .read(2, &mut |_| panic!("a part is given"))
        .expect_err("the data changed");
    assert!(error.to_string().contains("GC changed its data"), "{error}");
}

#[test]
fn the_journal_and_the_feed_state_move_with_their_region() {
    use engine::kv::{breaks, feed_state};
    use proto::ferrite_raft::Cause;

    let (source, target, mut batch) = (filled(1), MemEngine::new(), Batch::new());
    let entry = |key: &'static str| {
        let (key, ts, value) = (key.into(), base::Ts(5), None);
        journal::Entry { key, ts, value }.encode()
    };
    for (key, value) in [entry("k1"), entry("outside")] {
        batch.put(journal::CF, key, value);
    }
    let (mut own, mut of_store) = (FeedState::default(), FeedState::default());
    own.enable_journal(&region_range(&region()), base::Ts(1));
    own.write(KEY.region, &mut batch);
    of_store.record(breaks::new(
        Cause::Destruction,
        false,
        &base::KeyRange::default(),
        base::Ts(3),
    ));
    of_store.write(feed_state::STORE, &mut batch);
    source.write(batch).expect("memory takes it");

    let mut file = Vec::new();
    let mut transfer = |part: Part| write_part(&Part::from_wire(part.into_wire())?, &mut file);
    write_parts(&*source.snapshot(), &region(), &mut transfer).expect("memory reads");
    let mut input = &file[..];
    load_parts(KEY, &region(), &target, &mut || read_part(&mut input)).expect("load");
    let has = |key| target.get(journal::CF, &entry(key).0).expect("memory reads").is_some();
    assert!(has("k1") && !has("outside"));
    own.absorb(of_store.clipped(&region_range(&region())));
    assert_eq!(FeedState::read(&*target.snapshot(), KEY.region).expect("memory reads"), own);
}

#[test]
fn release_0_2_0_takes_the_feed_state_for_an_empty_chunk() {
    let WirePart::Chunk(mut chunk) = Part::FeedState("state".into()).into_wire() else {
        panic!("the feed state is sent as a chunk");
    };
    chunk.feed_state = Bytes::new();
    let (part, mut checker) = (Part::from_wire(WirePart::Chunk(chunk)).expect("a chunk"), Checker::default());
    checker.check(&part).expect("its checksum is right");
    checker.check(&Part::Tail { chunks: 1, bytes: 0 }).expect("it has no pairs");
}

#[test]
fn an_encrypted_snapshot_has_no_plain_text_and_holds_its_key() {
    let (dir, source, target) = (tempfile::tempdir().expect("temp dir"), filled(1000), MemEngine::new());
    let masters = crypto::MasterKeys::of(crypto::MasterKey::from_bytes(&[1; 32]).expect("32 bytes"));
    let keyring = crypto::Keyring::open(dir.path(), &masters, false, base::WallTime(0)).expect("keys");
    let (disk, path) = (
        engine::disk::Disk::with_keyring(dir.path(), keyring.clone()),
        dir.path().join("snapshots"),
    );
    let snapshots = FileSnapshots::open_on(&disk, &path, base::ByteSize(0)).expect("open");
    let rotate_and_retire = || {
        keyring.rotate(base::WallTime(0)).expect("rotate");
        keyring.retire(|| snapshots.key_usage(), || Ok(())).expect("retire");
        keyring.ids().len()
    };
    let mut receiving = snapshots.receive(KEY, &region()).expect("receive");
    assert_eq!(rotate_and_retire(), 2, "the file is still empty");
    write_parts(&*source.snapshot(), &region(), &mut |part| receiving.part(&part)).expect("good parts");
    receiving.finish().expect("whole");
    assert_eq!(rotate_and_retire(), 2);

    let file = std::fs::read_dir(&path).expect("list").next().expect("one").expect("entry");
    let stored = std::fs::read(file.path()).expect("read");
    assert!(!stored.windows(7).any(|window| window == b"k000500"));
    snapshots.load(KEY, &target).expect("load");
    assert_eq!(dump(&target).len(), 2000);
    snapshots.remove(KEY);
    assert_eq!(rotate_and_retire(), 1);
}

#[test]
fn a_snapshot_may_use_most_of_the_reserve_if_it_is_allowed_to() {
    use crate::space::Reserve;

    let (dir, source) = (tempfile::tempdir().expect("temp dir"), filled(1000));
    let disk = engine::disk::Disk::new(dir.path());
    let snapshots = FileSnapshots::open_on(&disk, dir.path(), base::ByteSize::mib(32)).expect("open");
    for (free_mib, reserve, fits) in [(24, Reserve::Keep, false), (24, Reserve::Use, true), (8, Reserve::Use, false)] {
        disk.inject_free_bytes(Some(free_mib << 20));
        let mut receiving = snapshots.receive(KEY, &region()).expect("receive").with_reserve(reserve);
        let received = write_parts(&*source.snapshot(), &region(), &mut |part| receiving.part(&part));
        assert_eq!(received.is_ok(), fits, "{free_mib} MiB free, {reserve:?}");
    }
}
