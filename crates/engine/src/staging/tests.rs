//! Tests of both implementations and of the file format.

use base::ByteSize;
use bytes::Bytes;
use proto::metapb::Region;

use super::*;
use crate::{Batch, MemEngine};

const PIN: Pin = Pin {
    region: RegionId(1),
    version: 2,
    conf_ver: 3,
    term: 4,
    number: 5,
};

fn encoder(staging: &dyn Staging) -> Encoder {
    Encoder::new(staging.create().expect("create")).expect("write")
}

fn small_file(staging: &dyn Staging) -> Box<dyn Staged> {
    let mut encoder = encoder(staging);
    encoder.add(Cf::RawDefault, b"a", Value::Delete).expect("add");
    let (value, from_end) = (b"v\0\0\0\0\0\0\0\x07!", 9);
    encoder
        .add(Cf::RawDefault, b"b", Value::PutWithTtl { value, from_end })
        .expect("add");
    encoder.finish().expect("finish").expect("not empty").0
}

#[test]
fn interleaved_column_families_round_trip() {
    let dir = tempfile::tempdir().expect("a directory");
    let on_disk = DirStaging::open(dir.path(), ByteSize(0)).expect("open");
    let summaries = [&on_disk as &dyn Staging, &MemStaging::default()].map(|staging| {
        let pairs =
            || (0..2000u32).flat_map(|n| [Cf::Write, Cf::Default].map(|cf| (cf, n.to_be_bytes(), [n as u8 ^ cf as u8; 300])));
        let mut encoder = encoder(staging);
        pairs().for_each(|(cf, key, value)| encoder.add(cf, &key, Value::Put(&value)).expect("add"));
        let (file, summary) = encoder.finish().expect("finish").expect("not empty");
        file.pin(PIN).expect("pin");
        assert_eq!(staging.pinned().expect("list"), [PIN]);
        let engine = MemEngine::new();
        assert_eq!(load(staging, PIN, Times::default(), &engine).expect("load").keys, 4000);
        for (cf, key, value) in pairs() {
            assert_eq!(
                engine.get(cf, &keys::data_key(&key)).expect("get").as_deref(),
                Some(&value[..])
            );
        }
        staging.remove(PIN);
        assert_eq!(staging.pinned().expect("list"), []);
        summary
    });
    assert_eq!(summaries[0], summaries[1]);
    assert_eq!(summaries[0].last, 1999u32.to_be_bytes()[..]);
}

#[test]
fn loading_applies_deletes_and_resolves_ttls() {
    let (staging, engine, mut batch) = (MemStaging::default(), MemEngine::new(), Batch::new());
    batch.put(Cf::RawDefault, "za", "old");
    engine.write(batch).expect("write");
    small_file(&staging).pin(PIN).expect("pin");
    let times = Times {
        now_seconds: 0x100,
        ..Times::default()
    };
    load(&staging, PIN, times, &engine).expect("load");
    let found = [b"za", b"zb"].map(|key| engine.get(Cf::RawDefault, key).expect("get"));
    assert_eq!(found, [None, Some(Bytes::from_static(b"v\0\0\0\0\0\0\x01\x07!"))]);
}

#[test]
fn pairs_that_could_not_be_loaded_are_rejected() {
    let mut encoder = encoder(&MemStaging::default());
    encoder.add(Cf::Write, b"b", Value::Put(b"")).expect("add");
    let long = [b'c'; crate::KEY_BYTES_MAX];
    for (cf, key) in [
        (Cf::Write, &b"b"[..]),
        (Cf::Write, b"a"),
        (Cf::Write, &long),
        (Cf::Local, b"c"),
    ] {
        let error = encoder.add(cf, key, Value::Delete).expect_err("invalid");
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }
}

#[test]
fn every_bit_flip_and_truncation_is_detected() {
    let (staging, mut content) = (MemStaging::default(), Vec::new());
    small_file(&staging).pin(PIN).expect("pin");
    staging.open(PIN).expect("open").read_to_end(&mut content).expect("read");
    for bit in 0..content.len() * 8 {
        let mut flipped = content.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        for corrupt in [&flipped[..], &content[..bit / 8]] {
            let mut file = staging.create().expect("create");
            file.write_all(corrupt).and_then(|()| file.pin(PIN)).expect("pin");
            assert!(load(&staging, PIN, Times::default(), &MemEngine::new()).is_err(), "bit {bit}");
        }
    }
}

#[test]
fn a_restart_keeps_only_pinned_files_and_the_reserve_is_respected() {
    let dir = tempfile::tempdir().expect("a directory");
    let staging = DirStaging::open(dir.path(), ByteSize(0)).expect("open");
    small_file(&staging).pin(PIN).expect("pin");
    std::mem::forget(small_file(&staging));
    let staging = DirStaging::open(dir.path(), ByteSize(u64::MAX)).expect("open");
    let full = Encoder::new(staging.create().expect("create"))
        .err()
        .map(|error| error.kind());
    assert_eq!(full, Some(io::ErrorKind::StorageFull));
    assert_eq!(staging.pinned().expect("list"), [PIN]);
    assert_eq!(std::fs::read_dir(dir.path().join("ingest")).expect("list").count(), 1);
}

#[test]
fn a_pinned_file_stays_while_its_entry_can_be_applied() {
    use region_state::State::{Normal, Tombstone};
    for (state, version, conf_ver, applied_term, removed) in [
        (Normal, 2, 3, 3, 0),
        (Normal, 2, 3, 4, 0),
        (Normal, 2, 3, 5, 1),
        (Normal, 3, 3, 4, 1),
        (Normal, 2, 4, 4, 1),
        (Tombstone, 2, 3, 4, 1),
    ] {
        let (staging, engine, mut batch) = (MemStaging::default(), MemEngine::new(), Batch::new());
        let region = RegionState {
            state: state.into(),
            region: Some(Region {
                region_epoch: Some(RegionEpoch { conf_ver, version }),
                ..Region::default()
            }),
            ..RegionState::default()
        };
        let applied = ApplyState {
            applied_index: 9,
            applied_term,
            ..ApplyState::default()
        };
        batch.put(Cf::Local, keys::region_state(PIN.region), region.encode_to_vec());
        batch.put(Cf::Local, keys::apply_state(PIN.region), applied.encode_to_vec());
        engine.write(batch).expect("write");
        small_file(&staging).pin(PIN).expect("pin");
        assert_eq!(
            remove_obsolete(&staging, &engine).expect("sweep"),
            removed,
            "{region:?} {applied:?}"
        );
        assert_eq!(staging.open(PIN).is_ok(), removed == 0);
    }
}

#[test]
fn files_reserve_the_space_for_their_ssts_until_they_are_removed() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk = crate::disk::Disk::new(dir.path());
    let staging = DirStaging::open_on(&disk, dir.path(), ByteSize(1000)).expect("open");
    let stage = || {
        let mut file = staging.create()?;
        file.write_all(&[0; 1000]).and_then(|()| file.finish()).map(|()| file)
    };
    let reserved = || disk.free_bytes().expect("free") - disk.unreserved_bytes().expect("unreserved");
    disk.inject_free_bytes(Some(6000));
    let (first, second) = (stage().expect("fits"), stage().expect("fits"));
    assert_eq!(stage().err().map(|error| error.kind()), Some(io::ErrorKind::StorageFull));
    first.pin(PIN).expect("pin");
    drop(second);
    assert_eq!(reserved(), 1000);

    disk.inject_free_bytes(Some(1100));
    assert_eq!(
        staging.open(PIN).err().map(|error| error.kind()),
        Some(io::ErrorKind::StorageFull)
    );
    staging.remove(PIN);
    assert_eq!(reserved(), 0);
}

#[test]
fn an_encrypted_file_has_the_checksum_of_a_plain_one_and_holds_its_key() {
    let dir = tempfile::tempdir().expect("a directory");
    let masters = crypto::MasterKeys::of(crypto::MasterKey::from_bytes(&[1; 32]).expect("32 bytes"));
    let keyring = crypto::Keyring::open(dir.path(), &masters, false, base::WallTime(0)).expect("keys");
    let disk = crate::disk::Disk::with_keyring(dir.path(), keyring.clone());
    let (staging, key) = (
        DirStaging::open_on(&disk, dir.path(), ByteSize(0)).expect("open"),
        keyring.epoch(),
    );
    let write = |staging: &dyn Staging| {
        let mut encoder = encoder(staging);
        for number in 0..20_000u32 {
            encoder
                .add(Cf::Write, &number.to_be_bytes(), Value::Put(b"marker"))
                .expect("add");
        }
        encoder.finish().expect("finish").expect("not empty")
    };
    let (file, summary) = write(&staging);
    assert_eq!(summary, write(&MemStaging::default()).1);
    file.pin(PIN).expect("pin");
    let stored = std::fs::read(dir.path().join("ingest").join(dir::name(PIN))).expect("read");
    assert!(!stored.windows(6).any(|window| window == b"marker"));

    keyring.rotate(base::WallTime(0)).expect("rotate");
    let retire = || keyring.retire(|| staging.key_usage(), || Ok(())).expect("retire");
    retire();
    assert_eq!(
        load(&staging, PIN, Times::default(), &MemEngine::new()).expect("load").keys,
        20_000
    );
    staging.remove(PIN);
    retire();
    assert!(!keyring.ids().contains(&key));
}

#[test]
fn the_range_of_the_commit_records_is_known_before_loading() {
    let staging = MemStaging::default();
    let mut encoder = encoder(&staging);
    for number in 0..2000u32 {
        let versioned = [&number.to_be_bytes()[..], &[0; 8][..]].concat();
        encoder.add(Cf::Write, &versioned, Value::Put(&[0; 300])).expect("add");
    }
    encoder.finish().expect("finish").expect("not empty").0.pin(PIN).expect("pin");
    let range = txn_range(&staging, PIN).expect("read").expect("it has commit records");
    assert_eq!(range, (vec![0u8, 0, 0, 0]..vec![0u8, 0, 7, 207, 0]).into());
}
