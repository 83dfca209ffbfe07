//! Power cuts at every sync of the log: its creation, overlapping writes, rotations, purges, resealing, closing and recovery.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Barrier};

use base::WallTime;
use crypto::Keyring;
use testkit::power::{self, Effort, Progress};

use super::encrypted::{keyring, retire};
use super::*;
use crate::log::ledger::Ledger;

/// A few writes fill a file, and a few files start a purge.
const TINY_FILES: LogConfig = LogConfig {
    file_size: ByteSize::kib(32),
    purge_threshold: ByteSize::kib(128),
};

type Contents = BTreeMap<RegionId, (RaftState, Vec<Entry>)>;

thread_local!(static PAUSE: Cell<Option<Arc<Barrier>>> = const { Cell::new(None) });

/// Writes to a log, and keeps its expected contents after each write. Progress is a position in that history.
struct Writer<'a> {
    log: Arc<EngineLog>,
    keyring: Keyring,
    model: MemLog,
    history: &'a mut Vec<Contents>,
    progress: &'a Progress,
}

impl Writer<'_> {
    /// Each write has a new term, so no two contents are equal.
    fn write(&mut self, region: u64, sync: bool, fill: impl FnOnce(&mut RaftWrite, &mut RaftState, u64)) {
        let (mut state, last) = self.model.peek(RegionId(region)).unwrap_or_default();
        state.term = self.history.len() as u64;
        let mut write = append(region, &[]);
        fill(&mut write, &mut state, last);
        write.state = Some(state);
        let batch = prepared(&*self.log, write);
        self.model.write(batch.writes(), true).unwrap();
        self.history.push(contents(&self.model));
        if sync {
            self.log.write(batch.writes(), true).unwrap();
            self.progress.raise(state.term);
        } else {
            self.log.append(&mut [batch]).unwrap();
        }
    }

    fn append(&mut self, region: u64, bytes: usize, sync: bool) {
        self.write(region, sync, |write, state, last| {
            write.entries.push(sized(last + 1, state.term, bytes))
        });
    }

    fn compact(&mut self, region: u64, sync: bool) {
        self.write(region, sync, |write, state, last| {
            (write.compact_to, state.truncated_index) = (Some(last), last)
        });
    }

    fn reset(&mut self, region: u64) {
        self.write(region, false, |write, state, last| {
            (write.reset, state.truncated_index) = (true, last + 9)
        });
    }

    /// Runs `writes` during a sync, too late for the disk to include them. They must not start a new file, which waits for the
    /// sync.
    fn overlap_sync(&mut self, writes: impl FnOnce(&mut Self)) {
        let (log, pause, covered) = (self.log.clone(), Arc::new(Barrier::new(2)), self.history.len() - 1);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                PAUSE.set(Some(pause.clone()));
                log.sync().unwrap();
            });
            pause.wait();
            writes(self);
            pause.wait();
        });
        self.progress.raise(covered as u64);
    }

    /// Fills `count` files with entries, and compacts them.
    fn fill_files(&mut self, count: usize) {
        (0..3 * count).for_each(|_| self.append(9, 11_000, false));
        self.compact(9, true);
    }
}

fn pausing_sync(fd: &files::Fd) -> std::io::Result<()> {
    let synced = raft_engine::env::Handle::sync(fd);
    if let Some(pause) = PAUSE.take() {
        pause.wait();
        pause.wait();
    }
    synced
}

fn sized(index: u64, term: u64, bytes: usize) -> Entry {
    Entry {
        data: vec![index as u8 | 0x80; bytes].into(),
        ..entry(index, term)
    }
}

fn contents(log: &dyn RaftLog) -> Contents {
    let read = |region| {
        let Found { state, last_index, .. } = log.find(region).unwrap()?;
        let first = state.truncated_index + 1;
        let entries = (first <= last_index).then(|| log.entries(region, first, last_index + 1, u64::MAX).unwrap());
        Some((region, (state, entries.unwrap_or_default())))
    };
    log.regions().into_iter().filter_map(read).collect()
}

/// Checks that each cut during `operation` leaves a prefix of its writes, which includes all synced ones.
fn check_cuts(keys: fn(&Path) -> Keyring, operation: impl FnOnce(&mut Writer<'_>) + Send) {
    check_cuts_at(ClusterLevel::NEWEST, keys, operation);
}

fn check_cuts_at(level: ClusterLevel, keys: fn(&Path) -> Keyring, operation: impl FnOnce(&mut Writer<'_>) + Send) {
    let open = |dir: &Path| {
        let keyring = keys(dir);
        let log = EngineLog::open_with(&dir.join("log"), &TINY_FILES, unexpected(), Default::default(), pausing_sync).unwrap();
        log.adopt_level(level).unwrap();
        (log.with_keyring(keyring.clone()), keyring)
    };
    let (dir, mut history) = (tempfile::tempdir().unwrap(), vec![Contents::new()]);
    let recording = power::record(dir.path(), |progress| {
        let ((log, keyring), model, history) = (open(dir.path()), MemLog::new(), &mut history);
        operation(&mut Writer {
            log: Arc::new(log),
            keyring,
            model,
            history,
            progress,
        });
    });
    recording.check(Effort::EverySync { recoveries: 3 }, |dir, progress| {
        let (log, _) = open(dir);
        let found = contents(&log);
        let Some(writes) = history.iter().position(|contents| *contents == found) else {
            let summary = Vec::from_iter(found.iter().map(|(region, (state, entries))| (region, state, entries.len())));
            panic!("the log never had these contents: {summary:?}");
        };
        assert!(writes as u64 >= progress.get(), "only {writes} writes are left");
        progress.raise(writes as u64);
        log.write_ledger(&Ledger::default()).unwrap();
    });
}

fn plain(_: &Path) -> Keyring {
    Keyring::default()
}

#[test]
fn the_first_start_and_new_files_survive_cuts() {
    check_cuts(plain, |writer| {
        (0..20_u64).for_each(|n| writer.append(1 + n % 3, 6000, n.is_multiple_of(5)))
    });
}

#[test]
fn purges_and_recycled_files_survive_cuts() {
    for level in [ClusterLevel::OLDEST, ClusterLevel::NEWEST] {
        check_cuts_at(level, plain, |writer| {
            for (round, files) in [8, 4, 4].into_iter().enumerate() {
                (1..5).for_each(|region| writer.append(region, 5000, false));
                writer.compact(2, false);
                writer.fill_files(files);
                // These unsynced writes replace records in the files that the purge deletes.
                writer.write(2, false, |_, state, last| state.commit = last);
                if round > 0 {
                    writer.compact(3, false);
                    writer.reset(4);
                }
                writer.log.purge().unwrap();
            }
        });
    }
}

/// Plain files wait to be recycled when the level rises, and their old contents are no sectors.
#[test]
fn a_rise_of_the_level_survives_cuts() {
    check_cuts_at(ClusterLevel::OLDEST, plain, |writer| {
        writer.fill_files(8);
        writer.log.purge().unwrap();
        writer.append(1, 5000, false);
        writer.log.adopt_level(ClusterLevel::NEWEST).unwrap();
        (0..12_u64).for_each(|n| writer.append(1, 6000, n.is_multiple_of(5)));
    });
}

/// Each round starts a file, and its last write fills it. The purge makes the later rounds use recycled files.
#[test]
fn writes_that_overlap_a_sync_survive_cuts() {
    for keys in [plain, keyring] {
        check_cuts(keys, |writer| {
            for round in 0..3 {
                writer.append(1, 2000, false);
                writer.overlap_sync(|writer| (1..4).for_each(|region| writer.append(region, 2000, false)));
                writer.log.sync().unwrap();
                writer.progress.raise(writer.history.len() as u64 - 1);
                writer.compact(2, false);
                writer.overlap_sync(|writer| {
                    writer.append(2, 2000, false);
                    writer.append(9, 33_000, false);
                });
                if round == 0 {
                    writer.fill_files(4);
                    writer.append(9, 33_000, false);
                    writer.log.purge().unwrap();
                }
            }
        });
    }
}

/// The crate copies a region of over 128 KiB in several batches, which must take effect together.
#[test]
fn a_rewrite_of_the_rewrite_queue_survives_cuts() {
    check_cuts(plain, |writer| {
        (0..4).for_each(|_| writer.append(1, 50_000, false));
        (0..20).for_each(|_| writer.append(2, 100, false));
        writer.fill_files(4);
        writer.log.purge().unwrap();
        writer.compact(2, false);
        let before = writer.log.disk_bytes();
        writer.log.purge().unwrap();
        assert_ne!(writer.log.disk_bytes(), before, "the second purge rewrites the queue");
    });
}

#[test]
fn key_rotations_survive_cuts() {
    check_cuts(keyring, |writer| {
        (1..7).for_each(|region| writer.append(region, 7000, false));
        writer.fill_files(4);
        writer.log.purge().unwrap();
        writer.append(1, 7000, false);
        writer.keyring.rotate(WallTime(0)).unwrap();
        writer.log.reseal().unwrap();
        retire(&writer.log, &writer.keyring);
        assert_eq!(writer.keyring.ids().len(), 1);
        writer.fill_files(1);
    });
}

#[test]
fn erasing_a_keyspace_survives_cuts() {
    check_cuts(plain, |writer| {
        (1..9).for_each(|region| writer.append(region, 7000, false));
        writer.compact(1, true);
        writer.log.erase_compacted().unwrap();
    });
}

fn open(dir: &Path) -> EngineLog {
    EngineLog::open(dir, &TINY_FILES, unexpected()).unwrap()
}

/// Returns the last log file with the data of `entry`, its contents, and the last position of that data.
fn locate(dir: &Path, entry: &Entry) -> (PathBuf, Vec<u8>, Range<usize>) {
    let search = |path: PathBuf| {
        let bytes = fs::read(&path).unwrap();
        let at = bytes.windows(entry.data.len()).rposition(|window| window == entry.data)?;
        Some((path, bytes, at..at + entry.data.len()))
    };
    log_files(dir).into_iter().rev().find_map(search).unwrap()
}

fn zero_a_sector(dir: &Path, entry: &Entry) {
    let (path, mut bytes, data) = locate(dir, entry);
    bytes[data.start.next_multiple_of(512)..][..512].fill(0);
    fs::write(path, bytes).unwrap();
}

/// A start of release 0.5.0 synced a ledger behind the torn copy before it failed. With the larger entry, that began a new file.
/// Either the commit index or the term shows that the batch is a copy.
#[test]
fn a_torn_copy_that_release_0_5_has_synced_is_dropped() {
    for (other_bytes, commit, term) in [(100, 6, 5), (14_000, 5, 9)] {
        let (dir, torn) = (tempfile::tempdir().unwrap(), sized(7, term, 3000));
        let (log, mut ledger) = (open(dir.path()), Ledger::default());
        let mut writes = [
            append(1, &[entry(6, 5), torn.clone()]),
            append(2, &[sized(6, 5, other_bytes)]),
        ];
        writes[0].state.as_mut().unwrap().commit = commit;
        log.write(&writes, true).unwrap();
        (1..3).for_each(|region| log.copy_region(RegionId(region)).unwrap());
        ledger.set_behind();
        log.write_ledger(&ledger).unwrap();
        let expected = contents(&log);
        drop(log);
        zero_a_sector(dir.path(), &torn);
        let check = |dir: &Path| {
            let log = open(dir);
            assert!(contents(&log) == expected && log.read_ledger().unwrap().0 == ledger.0);
        };
        power::record(dir.path(), |_| check(dir.path())).check(Effort::EverySync { recoveries: 0 }, |dir, _| check(dir));
    }
}

/// The damaged write adds an entry, or replaces the whole log as a new leader's does. A ledger makes `SYNCED` durable.
#[test]
fn damage_to_synced_entries_stays_an_error_after_a_cut() {
    for (index, term) in [(7, Some(9)), (6, Some(9)), (6, Some(10)), (6, None)] {
        let (dir, damaged) = (tempfile::tempdir().unwrap(), sized(index, 6, 3000));
        let recording = power::record(dir.path(), |progress| {
            let (log, mut write) = (open(dir.path()), append(1, std::slice::from_ref(&damaged)));
            write.state = write.state.zip(term).map(|(state, term)| RaftState { term, ..state });
            log.write(&[append(1, &[entry(6, 5)])], true).unwrap();
            log.write(&[write], true).unwrap();
            log.write_ledger(&Ledger::default()).unwrap();
            progress.raise(1);
        });
        recording.check(Effort::EverySync { recoveries: 0 }, |dir, progress| {
            if progress.get() == 1 {
                zero_a_sector(dir, &damaged);
                assert!(matches!(open(dir).find(RegionId(1)), Err(Error::Corrupt { .. })));
            }
        });
    }
}

/// In a recycled file, a lost sector can show the intact entries of an older batch with the same position and size.
#[test]
fn old_entries_under_a_new_footer_are_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let (file, mut bytes, _) = write_and_crash(dir.path(), 12);
    let [old, previous, torn] = [8, 19, 20].map(|index| locate(dir.path(), &entry(index, 5)).2);
    assert_eq!(
        torn.end - old.end,
        12 * (torn.end - previous.end),
        "all batches have one size"
    );
    // The data is between the entry's other fields and the checksum.
    bytes.copy_within(old.start - 6..old.end + 4, torn.start - 6);
    fs::write(file, bytes).unwrap();
    assert_eq!(contents(&open(dir.path()))[&RegionId(1)].1.last(), Some(&entry(19, 5)));
}

/// Release 0.5.0 recorded the header of a new file before it synced the directory.
#[test]
fn a_marker_of_release_0_5_may_name_a_file_that_was_lost() {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).write(&[append(1, &[entry(6, 5)])], true).unwrap();
    let record = [2, crate::log_file::HEAD_BYTES_MAX].map(u64::to_le_bytes).concat();
    let marker = [&record[..], &crc32fast::hash(&record).to_le_bytes()].concat();
    fs::write(dir.path().join(synced_marker::FILE), marker).unwrap();
    assert_eq!(indexes(&open(dir.path()), 1, 6, 7), [(6, 5)]);

    let (path, mut bytes, data) = locate(dir.path(), &entry(6, 5));
    bytes[data.start] ^= 1;
    fs::write(path, bytes).unwrap();
    let opened = EngineLog::open(dir.path(), &TINY_FILES, unexpected());
    assert!(matches!(opened, Err(Error::Corrupt { .. })), "the previous file was synced");
}
