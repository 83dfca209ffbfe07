//! The log with a keyring.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use base::WallTime;
use crypto::{KeyId, Keyring, MasterKey, MasterKeys};

use super::*;

const MARKER: &[u8] = b"marker-5f1c";
const CONFIG: LogConfig = LogConfig {
    file_size: ByteSize::mib(1),
    purge_threshold: ByteSize::mib(4),
};

pub fn keyring(dir: &Path) -> Keyring {
    let masters = MasterKeys::of(MasterKey::from_bytes(&[1; 32]).unwrap());
    Keyring::open(dir, &masters, false, WallTime(0)).unwrap()
}

fn open(dir: &Path, keyring: &Keyring) -> EngineLog {
    let log = EngineLog::open(&dir.join("log"), &CONFIG, unexpected()).unwrap();
    log.with_keyring(keyring.clone())
}

fn marked(index: u64, bytes: usize) -> Entry {
    Entry {
        data: [vec![1; bytes], MARKER.to_vec()].concat().into(),
        context: MARKER.into(),
        ..entry(index, 5)
    }
}

fn has_marker(dir: &Path) -> bool {
    let files = std::fs::read_dir(dir.join("log")).unwrap();
    let mut contents = files.map(|file| std::fs::read(file.unwrap().path()).unwrap());
    contents.any(|bytes| bytes.windows(MARKER.len()).any(|window| window == MARKER))
}

pub fn retire(log: &EngineLog, keyring: &Keyring) {
    let usage = || Ok::<_, crypto::Error>(log.key_usage());
    keyring.retire(usage, || Ok(())).unwrap();
}

fn assert_entries(log: &EngineLog, region: u64, last: u64, bytes: usize) {
    assert_eq!(log.find(RegionId(region)).unwrap().unwrap().last_index, last);
    let entries = log.entries(RegionId(region), 6, last + 1, u64::MAX).unwrap();
    assert!(entries.into_iter().eq((6..=last).map(|index| marked(index, bytes))));
}

#[test]
fn keeps_the_contract() {
    let dir = tempfile::tempdir().unwrap();
    suite(&open(dir.path(), &keyring(dir.path())));
}

#[test]
fn a_prepared_batch_survives_the_retirement_of_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let keyring = keyring(dir.path());
    let log = open(dir.path(), &keyring);
    let old = prepared(&log, append(1, &[marked(6, 100)]));
    keyring.rotate(WallTime(0)).unwrap();
    log.reseal().unwrap();
    retire(&log, &keyring);
    assert_eq!(keyring.ids().len(), 1);
    log.append(&mut [old, prepared(&log, append(1, &[marked(7, 100)]))]).unwrap();
    assert_entries(&log, 1, 7, 100);
    assert!(!has_marker(dir.path()));
}

#[test]
fn entries_need_their_key() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path(), &keyring(dir.path()));
    log.write(&[append(1, &[marked(6, 10)])], true).unwrap();
    drop(log);
    assert!(!has_marker(dir.path()));
    let read = open(dir.path(), &Keyring::default()).entries(RegionId(1), 6, 7, 1);
    assert!(matches!(read, Err(Error::Key { .. })), "{read:?}");
    assert_entries(&open(dir.path(), &keyring(dir.path())), 1, 6, 10);
}

/// Plain text is in the files of both queues, which the crate recycles once they are obsolete.
#[test]
fn resealing_leaves_no_plain_text() {
    let dir = tempfile::tempdir().unwrap();
    let fill = |log: &EngineLog| {
        (6..66).for_each(|index| log.write(&[append(2, &[marked(index, 100_000)])], false).unwrap());
        log.remove(RegionId(2)).unwrap();
    };
    let log = open(dir.path(), &Keyring::default());
    log.write(&[append(1, &[marked(6, 10)])], false).unwrap();
    fill(&log);
    log.purge().unwrap();
    fill(&log);
    log.write(&[append(1, &[marked(7, 10)])], true).unwrap();
    drop(log);

    // An attempt that ends before it has deleted the originals.
    let keyring = keyring(dir.path());
    open(dir.path(), &keyring).copy_region(RegionId(1)).unwrap();
    let log = open(dir.path(), &keyring);
    assert_entries(&log, 1, 7, 10);
    retire(&log, &keyring);
    assert!(has_marker(dir.path()) && log.key_usage().bytes(KeyId::PLAIN) > Some(1 << 20));
    for last in 8..10 {
        assert!(keyring.ids().len() == 2 && log.bytes_to_reseal().is_some());
        log.reseal().unwrap();
        retire(&log, &keyring);
        assert_eq!((keyring.ids(), log.bytes_to_reseal()), (vec![keyring.epoch()], None));
        assert!(!has_marker(dir.path()) && log.disk_bytes() < 3 << 20);
        log.write(&[append(1, &[marked(last, 10)])], true).unwrap();
        fill(&log);
        log.purge().unwrap();
        keyring.rotate(WallTime(0)).unwrap();
    }
    drop(log);
    let log = open(dir.path(), &keyring);
    assert_eq!(log.regions(), [RegionId(1)]);
    assert_entries(&log, 1, 9, 10);
}

#[test]
fn writes_and_reads_continue_while_keys_rotate() {
    let dir = tempfile::tempdir().unwrap();
    let (keyring, is_done) = (keyring(dir.path()), AtomicBool::new(false));
    let log = open(dir.path(), &keyring);
    let last = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 6.. {
                let writes = [1, 2].map(|region| append(region, &[marked(index, 10)]));
                log.write(&writes, true).unwrap();
                assert_eq!(log.entries(RegionId(1), 6, 7, 1).unwrap(), [marked(6, 10)]);
                if is_done.load(Ordering::Acquire) || index == 2000 {
                    return index;
                }
            }
            unreachable!("the loop returns")
        });
        for _ in 0..10 {
            keyring.rotate(WallTime(0)).unwrap();
            log.reseal().unwrap();
            retire(&log, &keyring);
        }
        is_done.store(true, Ordering::Release);
        writer.join().unwrap()
    });
    retire(&log, &keyring);
    assert_eq!(keyring.ids().len(), 1);
    drop(log);
    let log = open(dir.path(), &keyring);
    [1, 2].into_iter().for_each(|region| assert_entries(&log, region, last, 10));
}
