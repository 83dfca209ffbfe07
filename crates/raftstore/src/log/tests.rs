//! A contract test for both implementations, and tests of disk faults.

mod encrypted;
mod power;

use super::*;
use base::{ByteSize, ClusterLevel};

/// Returns a sync failure handler that fails the test.
fn unexpected() -> OnFailedSync {
    Box::new(|error| panic!("{error}"))
}

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        index,
        term,
        data: vec![index as u8; 100].into(),
        ..Default::default()
    }
}

fn append(region: u64, entries: &[Entry]) -> RaftWrite {
    let state = Some(RaftState {
        term: 9,
        truncated_index: 5,
        truncated_term: 5,
        ..Default::default()
    });
    RaftWrite {
        region: RegionId(region),
        entries: entries.to_vec(),
        state,
        ..RaftWrite::default()
    }
}

fn prepared(log: &dyn RaftLog, write: RaftWrite) -> WriteBatch {
    let mut batch = WriteBatch::new(vec![write]);
    log.prepare(&mut batch);
    batch
}

fn indexes(log: &dyn RaftLog, region: u64, low: u64, high: u64) -> Vec<(u64, u64)> {
    let entries = log.entries(RegionId(region), low, high, u64::MAX).expect("entries");
    entries.iter().map(|e| (e.index, e.term)).collect()
}

/// Checks the contract of [`RaftLog`].
fn suite(log: &dyn RaftLog) {
    assert!(log.find(RegionId(1)).expect("find").is_none());
    let first: Vec<_> = [(6, 5), (7, 5), (8, 6), (9, 6), (10, 8)].map(|(i, t)| entry(i, t)).to_vec();
    log.write(&[append(1, &first), append(2, &[entry(6, 5)])], true)
        .expect("write");
    assert_eq!(log.regions(), [RegionId(1), RegionId(2)]);
    let found = log.find(RegionId(1)).expect("find").expect("there");
    assert_eq!((found.last_index, found.state.truncated_index), (10, 5));
    let runs: Vec<_> = found.term_runs.iter().map(|run| (run.index, run.term)).collect();
    assert_eq!(runs, [(6, 5), (8, 6), (10, 8)]);
    assert_eq!(indexes(log, 1, 7, 9), [(7, 5), (8, 6)]);
    assert_eq!(log.entries(RegionId(1), 6, 11, 1).expect("entries").len(), 1, "at least one");

    log.write(&[append(1, &[entry(8, 7)])], false)
        .expect("replace a conflicting tail");
    assert_eq!(indexes(log, 1, 6, 9), [(6, 5), (7, 5), (8, 7)]);
    assert_eq!(log.find(RegionId(1)).expect("find").expect("there").last_index, 8);

    let state = Some(RaftState {
        truncated_index: 7,
        truncated_term: 5,
        ..Default::default()
    });
    let compact = RaftWrite {
        region: RegionId(1),
        compact_to: Some(7),
        state,
        ..RaftWrite::default()
    };
    log.write(&[compact], false).expect("compact");
    assert_eq!(indexes(log, 1, 6, 8), []);
    assert_eq!(indexes(log, 1, 8, 9), [(8, 7)]);
    assert_eq!(log.find(RegionId(1)).expect("find").expect("there").term_runs.len(), 1);

    let state = Some(RaftState {
        truncated_index: 50,
        truncated_term: 9,
        ..Default::default()
    });
    let reset = RaftWrite {
        region: RegionId(1),
        reset: true,
        state,
        ..RaftWrite::default()
    };
    log.write(&[reset], true).expect("reset");
    assert_eq!(log.find(RegionId(1)).expect("find").expect("there").last_index, 50);
    assert_eq!(indexes(log, 1, 8, 9), []);
    log.write(
        &[RaftWrite {
            state: None,
            ..append(1, &[entry(51, 9)])
        }],
        true,
    )
    .expect("append behind the reset");
    assert_eq!(indexes(log, 1, 51, 52), [(51, 9)]);

    log.remove(RegionId(2)).expect("remove");
    log.sync().expect("sync");
    assert!(log.find(RegionId(2)).expect("find").is_none());
    log.purge().expect("purge");
}

#[test]
fn memory_log_satisfies_contract() {
    suite(&MemLog::new());
}

#[test]
fn file_log_satisfies_contract() {
    let dir = tempfile::tempdir().expect("temp dir");
    suite(&EngineLog::open(dir.path(), &LogConfig::default(), unexpected()).expect("open"));
    let again = EngineLog::open(dir.path(), &LogConfig::default(), unexpected()).expect("open again");
    assert_eq!(indexes(&again, 1, 51, 52), [(51, 9)]);
    assert_eq!(again.regions(), [RegionId(1)]);
}

/// The crate forgets compactions when it deletes old files. That must not prevent the store from starting.
#[test]
fn lost_compaction_is_repeated_on_open() {
    let dir = tempfile::tempdir().expect("temp dir");
    let open = || EngineLog::open(dir.path(), &LogConfig::default(), unexpected()).expect("open");
    let entries: Vec<_> = (6..30).map(|index| entry(index, 5)).collect();
    let write = |truncated_index| {
        let mut write = append(1, &entries);
        let state = write.state.as_mut().expect("it has one");
        state.truncated_index = truncated_index;
        write
    };
    for (truncated, left) in [(20, 9), (29, 0)] {
        open().write(&[write(truncated)], true).expect("write");
        let log = open();
        assert_eq!(log.find(RegionId(1)).expect("find").expect("there").last_index, 29);
        assert_eq!(indexes(&log, 1, truncated + 1, 30).len(), left);
        log.write(&[append(1, &[entry(30, 5)])], true)
            .expect("the log continues without a gap");
        log.remove(RegionId(1)).expect("remove");
    }
}

#[test]
fn memory_crash_keeps_a_prefix() {
    let log = MemLog::new();
    log.write(&[append(1, &[entry(6, 5)])], true).expect("write");
    for index in 7..10 {
        log.write(&[append(1, &[entry(index, 5)])], false).expect("write");
    }
    assert_eq!(log.unsynced(), 3);
    for keep in 0..=3 {
        assert_eq!(indexes(&log.crash(keep), 1, 6, 7 + keep as u64).len(), 1 + keep);
        assert_eq!(
            log.crash(keep).find(RegionId(1)).expect("find").expect("there").last_index,
            6 + keep as u64
        );
    }
    log.fail_next();
    assert!(log.write(&[append(1, &[entry(10, 5)])], true).is_err());
    assert!(matches!(log.sync(), Err(Error::Poisoned)));
}

fn log_files(dir: &std::path::Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .expect("list")
        .map(|entry| entry.expect("entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "raftlog"))
        .collect();
    files.sort();
    files
}

/// Writes entries 6 to 29, syncing those before `unsynced`, and leaves the files as `kill -9` would. Returns the log file, its
/// contents, and the end of the written data.
fn write_and_crash(dir: &std::path::Path, unsynced: u64) -> (PathBuf, Vec<u8>, usize) {
    write_and_crash_at(ClusterLevel::OLDEST, dir, unsynced)
}

fn write_and_crash_at(level: ClusterLevel, dir: &std::path::Path, unsynced: u64) -> (PathBuf, Vec<u8>, usize) {
    let living = tempfile::tempdir().expect("temp dir");
    let log = EngineLog::open(living.path(), &LogConfig::default(), unexpected()).expect("open");
    log.adopt_level(level).expect("adopt");
    for index in 6..30 {
        log.write(&[append(1, &[entry(index, 5)])], index < unsynced).expect("write");
    }
    for file in std::fs::read_dir(living.path()).expect("list") {
        let file = file.expect("entry");
        std::fs::copy(file.path(), dir.join(file.file_name())).expect("copy");
    }
    let file = log_files(dir).pop().expect("a log file");
    let bytes = std::fs::read(&file).expect("read");
    let end = bytes.iter().rposition(|&b| b != 0).expect("something was written") + 1;
    (file, bytes, end)
}

#[test]
fn torn_tail_is_truncated() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (file, bytes, end) = write_and_crash(dir.path(), 12);
    let mut last = 29;
    for cut in (end / 2..end).rev().step_by(37) {
        std::fs::write(&file, &bytes[..cut]).expect("cut");
        let log = EngineLog::open(dir.path(), &LogConfig::default(), unexpected()).expect("a torn tail does not prevent opening");
        let found = log.find(RegionId(1)).expect("find").expect("there").last_index;
        assert!(found <= last, "cutting more may not bring entries back");
        assert_eq!(
            indexes(&log, 1, 6, found + 1).len() as u64,
            found - 5,
            "what is left has no hole"
        );
        last = found;
    }
    assert!(last < 29, "cutting must have lost something");
}

/// Truncating this tail would start the store without writes that it has acknowledged.
#[test]
fn corrupt_synced_tail_fails_open_and_is_kept() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (file, bytes, end) = write_and_crash(dir.path(), 30);
    let open = || EngineLog::open(dir.path(), &LogConfig::default(), unexpected());
    let flipped = |at: usize| {
        let mut bytes = bytes.clone();
        bytes[at] ^= 4;
        bytes
    };
    let zeroed = [&bytes[..end / 2], &vec![0; bytes.len() - end / 2]].concat();
    let cut = |at: usize| bytes[..at].to_vec();
    for (case, corrupt) in [flipped(end - 1), flipped(end - 100), flipped(3), zeroed, cut(end - 9), cut(0)]
        .iter()
        .enumerate()
    {
        std::fs::write(&file, corrupt).expect("damage");
        let error = open().expect_err("it was synced");
        assert!(matches!(error, Error::Corrupt { .. }), "case {case}: {error}");
        assert!(std::fs::read(&file).expect("read") == *corrupt, "case {case} was cut off");
    }
    std::fs::remove_file(&file).expect("remove");
    let error = open().expect_err("its file is gone");
    assert!(error.to_string().contains("if there is no other replica, remove"), "{error}");

    std::fs::write(&file, flipped(end - 1)).expect("damage");
    std::fs::remove_file(dir.path().join(synced_marker::FILE)).expect("as the error says");
    let found = open().expect("opens").find(RegionId(1)).expect("find").expect("there");
    assert_eq!(found.last_index, 28);
}

/// A power cut has lost the marker's records, so only the log can show that its tail was synced.
#[test]
fn no_wrong_bit_and_no_lost_sector_drops_synced_entries_after_a_power_cut() {
    let source = tempfile::tempdir().unwrap();
    let (file, bytes, end) = write_and_crash_at(ClusterLevel::NEWEST, source.path(), 30);
    let bytes = &bytes[..end.next_multiple_of(4096)];
    let flipped = (0..8).chain((512..end).step_by(97)).map(|at| (at..at + 1, bytes[at] ^ 4));
    let zeroed = (512..end - 1024).step_by(512).map(|at| (at..at + 512, 0));
    for (range, value) in flipped.chain(zeroed) {
        let (dir, mut damaged) = (tempfile::tempdir().unwrap(), bytes.to_vec());
        damaged[range.clone()].fill(value);
        let (copy, marker) = (
            dir.path().join(file.file_name().unwrap()),
            dir.path().join(synced_marker::FILE),
        );
        std::fs::write(&copy, &damaged).unwrap();
        std::fs::write(&marker, []).unwrap();
        let open = || EngineLog::open(dir.path(), &SMALL_FILES, unexpected());
        match open() {
            // A trailer is no data.
            Ok(log) => assert_eq!(indexes(&log, 1, 6, 30).len(), 24, "{range:?}"),
            Err(error) => {
                assert!(matches!(error, Error::Corrupt { .. }), "{range:?}: {error}");
                assert!(std::fs::read(&copy).unwrap() == damaged, "{range:?} was changed");
                if range.start >= 1024 {
                    assert!(error.to_string().contains("if there is no other replica, remove"), "{error}");
                    std::fs::remove_file(marker).unwrap();
                    assert!(open().unwrap().find(RegionId(1)).unwrap().is_some());
                }
            }
        }
    }
}

const SMALL_FILES: LogConfig = LogConfig {
    file_size: ByteSize::mib(1),
    purge_threshold: ByteSize::mib(64),
};

/// Writes entries 6 to 39, which fill several files.
fn write_several_files(dir: &std::path::Path) {
    let log = EngineLog::open(dir, &SMALL_FILES, unexpected()).expect("open");
    for index in 6..40 {
        let big = Entry {
            index,
            term: 5,
            data: vec![1; 100_000].into(),
            ..Default::default()
        };
        log.write(&[append(1, &[big])], true).expect("write");
    }
    let files = log_files(dir);
    assert!(files.len() > 2, "several files, got {}", files.len());
}

/// After a failed sync, the page cache can hold entries that never reached the disk and that later syncs skip.
#[test]
fn open_rewrites_newest_file() {
    use std::os::unix::fs::MetadataExt;
    let dir = tempfile::tempdir().expect("temp dir");
    write_several_files(dir.path());
    let inodes = || {
        let inode = |file: &PathBuf| std::fs::metadata(file).expect("there").ino();
        log_files(dir.path()).iter().map(inode).collect::<Vec<_>>()
    };
    let before = inodes();
    let log = EngineLog::open(dir.path(), &SMALL_FILES, unexpected()).expect("open");
    let (after, newest) = (inodes(), before.len() - 1);
    assert_eq!(after[..newest], before[..newest], "these were synced when they were closed");
    assert_ne!(after[newest..], before[newest..]);
    assert_eq!(indexes(&log, 1, 6, 40).len(), 34);
}

#[test]
fn corruption_in_older_file_is_detected() {
    let dir = tempfile::tempdir().expect("temp dir");
    write_several_files(dir.path());
    let files = log_files(dir.path());
    let mut bytes = std::fs::read(&files[0]).expect("read");
    bytes[300_000] ^= 1;
    std::fs::write(&files[0], bytes).expect("write");
    let error = match EngineLog::open(dir.path(), &SMALL_FILES, unexpected()) {
        Err(error) => error.to_string(),
        // The crate may verify entries only when they are read, so the read must fail instead.
        Ok(log) => log
            .entries(RegionId(1), 6, 40, u64::MAX)
            .expect_err("a flipped bit went unseen")
            .to_string(),
    };
    assert!(!error.is_empty());
}

thread_local!(static DISK_FAILS: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });

#[test]
fn failed_sync_is_reported_once_before_write_returns() {
    let dir = tempfile::tempdir().expect("a directory");
    let (sender, errors) = std::sync::mpsc::channel();
    let on_failed_sync: OnFailedSync = Box::new(move |error| {
        sender.send(error.to_string()).expect("the test listens");
        DISK_FAILS.set(false);
        std::panic::resume_unwind(Box::new("the process ends here"));
    });
    let sync = |fd: &files::Fd| {
        if DISK_FAILS.get() {
            Err(std::io::Error::other("the disk is gone"))
        } else {
            raft_engine::env::Handle::sync(fd)
        }
    };
    let log = EngineLog::open_with(dir.path(), &LogConfig::default(), on_failed_sync, Default::default(), sync).expect("open");
    // In production the process exits in the handler, so destructors never sync.
    let log = std::mem::ManuallyDrop::new(log);
    log.write(&[append(1, &[entry(6, 5)])], true).expect("the disk works");
    assert!(errors.try_recv().is_err(), "nothing failed yet");
    DISK_FAILS.set(true);
    let write = || log.write(&[append(1, &[entry(7, 5)])], true);
    let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(write));
    assert!(ended.is_err(), "a write whose sync failed must not return");
    let expected = format!("sync in {} failed: the disk is gone", dir.path().display());
    assert_eq!(errors.try_iter().collect::<Vec<_>>(), [expected]);
}

/// The kernel reports a failure only once, so a second sync would succeed without the lost data.
#[test]
fn no_sync_succeeds_after_a_failed_one() {
    let dir = tempfile::tempdir().unwrap();
    let sync = |_: &files::Fd| {
        if DISK_FAILS.take() {
            Err(std::io::Error::other("lost"))
        } else {
            Ok(())
        }
    };
    // The handler ends its thread before the log is poisoned.
    let on_failed_sync: OnFailedSync = Box::new(|_| std::panic::resume_unwind(Box::new(())));
    let log = EngineLog::open_with(dir.path(), &LogConfig::default(), on_failed_sync, Default::default(), sync).unwrap();
    // The crate would panic when it closes the file.
    let log = std::mem::ManuallyDrop::new(log);
    log.write(&[append(1, &[entry(6, 5)])], false).unwrap();
    DISK_FAILS.set(true);
    assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| log.sync())).is_err());
    assert!(log.sync().is_err());
    assert!(matches!(log.write(&[append(1, &[entry(7, 5)])], false), Err(Error::Poisoned)));
}

/// Each batch replaces the last entry of the previous one. The bits of a region's ID select which are prepared, and which large.
#[test]
fn prepared_and_unprepared_batches_keep_their_order() {
    let dir = tempfile::tempdir().unwrap();
    let on_disk = EngineLog::open(dir.path(), &LogConfig::default(), unexpected()).unwrap();
    for log in [&on_disk as &dyn RaftLog, &MemLog::new()] {
        for region in 1..=64_u64 {
            let mut batches = [0, 1, 2].map(|n| {
                let mut write = append(region, &[entry(6 + n, 5 + n), entry(7 + n, 5 + n)]);
                if region & (8 << n) == 0 {
                    write.entries[0].data = vec![1; 70_000].into();
                }
                if region & (1 << n) == 0 {
                    prepared(log, write)
                } else {
                    WriteBatch::new(vec![write])
                }
            });
            log.append(&mut batches).unwrap();
            assert_eq!(indexes(log, region, 6, 10), [(6, 5), (7, 6), (8, 7), (9, 7)]);
        }
    }
}

thread_local!(static PURGE_DURING_READ: std::cell::RefCell<Option<std::rc::Rc<EngineLog>>> = const { std::cell::RefCell::new(None) });

/// Purges the log after the first entry of a read was decoded.
struct PurgingEntries;

impl raft_engine::MessageExt for PurgingEntries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        if let Some(log) = PURGE_DURING_READ.take() {
            log.purge().expect("purge");
        }
        entry.index
    }
}

#[test]
fn a_read_survives_a_purge_that_moves_its_entries() {
    let dir = tempfile::tempdir().expect("temp dir");
    let config = LogConfig {
        purge_threshold: ByteSize::mib(4),
        ..SMALL_FILES
    };
    let log = std::rc::Rc::new(EngineLog::open(dir.path(), &config, unexpected()).expect("open"));
    for index in 6..11 {
        log.write(&[append(1, &[entry(index, 5)])], false).expect("write");
    }
    for index in 6..86 {
        let filler = Entry {
            data: vec![1; 100_000].into(),
            ..entry(index, 5)
        };
        log.write(&[append(2, &[filler])], false).expect("write");
    }
    log.remove(RegionId(2)).expect("remove");
    let rewritten = || std::fs::read(dir.path().join("0000000000000001.rewrite")).expect("the rewrite queue");
    let before = rewritten();
    PURGE_DURING_READ.set(Some(log.clone()));
    let read = log.fetch::<PurgingEntries>(RegionId(1), 6, 11, u64::MAX).expect("read");
    assert!(rewritten() != before, "the purge must move the entries");
    assert_eq!(read, (6..11).map(|index| entry(index, 5)).collect::<Vec<_>>());
}

#[test]
fn a_log_shrinks_only_if_its_remaining_entries_fit_into_the_room() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || EngineLog::open(dir.path(), &LogConfig::default(), unexpected()).expect("opens");
    let large = |index| Entry {
        data: vec![1; 1 << 20].into(),
        ..entry(index, 5)
    };
    let (log, mut compaction) = (open(), append(1, &[]));
    log.write(&[append(1, &Vec::from_iter((6..16).map(large)))], true)
        .expect("write");
    (
        compaction.compact_to,
        compaction.state.get_or_insert_default().truncated_index,
    ) = (Some(14), 14);
    let mib_after = |room_bytes| log.shrink(room_bytes).map(|()| log.disk_bytes() >> 20).expect("shrinks");
    assert!(mib_after(u64::MAX) >= 10);
    log.write(&[compaction], true).expect("write");
    assert!(mib_after(1 << 19) >= 10);
    assert!(mib_after(2 << 20) <= 5);
    drop(log);
    assert_eq!(indexes(&open(), 1, 15, 16), [(15, 5)]);
}
