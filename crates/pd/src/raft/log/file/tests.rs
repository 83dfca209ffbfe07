mod encrypted;
mod power;

use std::fs;
use std::path::Path;

use proto::ferrite_pd::command::Kind as Command;
use proto::ferrite_pd::{LogBatch, ReserveIds};
use proto::ferrite_raft::Entry;

use super::frame::SECTOR_BYTES;
use proto::ferrite_pd as record;

use super::*;

const ME: MemberId = MemberId(5);

fn founder() -> record::Member {
    record::Member {
        id: ME.0,
        name: "pd-1".to_owned(),
        ..record::Member::default()
    }
}

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        term,
        index,
        data: index.to_be_bytes().to_vec().into(),
        ..Entry::default()
    }
}

fn write(entries: &[(u64, u64)]) -> Write {
    let term = entries.last().map_or(2, |&(_, term)| term);
    Write {
        entries: entries.iter().map(|&(index, term)| entry(index, term)).collect(),
        hard_state: Some(HardState {
            term,
            vote: ME.0,
            commit: 1,
        }),
        ..Write::default()
    }
}

/// Creates the log of a new member, which starts at index 1.
fn must_begin(dir: &Path) -> FileLog {
    let mut log = FileLog::open(dir, ME).unwrap();
    assert!(log.is_new());
    log.begin(Stored::founding(ME, vec![founder()])).unwrap();
    log
}

fn must_open(dir: &Path) -> FileLog {
    let log = FileLog::open(dir, MemberId(99)).unwrap();
    assert_eq!(log.stored().identity.member, ME, "the id is the one of the first start");
    log
}

fn indexes(log: &FileLog) -> Vec<(u64, u64)> {
    log.stored().entries.iter().map(|entry| (entry.index, entry.term)).collect()
}

fn open_error(dir: &Path) -> Error {
    FileLog::open(dir, ME).map(|_| ()).unwrap_err()
}

fn length(dir: &Path) -> usize {
    fs::metadata(dir.join("log")).unwrap().len() as usize
}

/// Creates a log with three writes, and returns the end offset of each.
fn three_writes(dir: &Path) -> Vec<usize> {
    let mut log = must_begin(dir);
    let mut ends = vec![length(dir)];
    for entries in [&[(2, 2), (3, 2)][..], &[(4, 2)], &[(5, 3), (6, 3)]] {
        log.write(&write(entries)).unwrap();
        ends.push(length(dir));
    }
    ends
}

#[test]
fn writes_survive_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    three_writes(dir.path());
    let mut log = must_open(dir.path());
    assert_eq!(indexes(&log), [(2, 2), (3, 2), (4, 2), (5, 3), (6, 3)]);
    assert_eq!((log.stored().hard_state.term, log.stored().hard_state.vote), (3, ME.0));
    log.write(&write(&[(4, 4)])).unwrap();
    let stored = log.stored().clone();
    drop(log);
    let log = must_open(dir.path());
    assert_eq!(
        indexes(&log),
        [(2, 2), (3, 2), (4, 4)],
        "the entries from its index on are replaced"
    );
    assert_eq!(*log.stored(), stored);
}

/// After a failed sync, the file may show bytes that never reached the disk.
#[test]
fn opening_rewrites_and_syncs_the_log() {
    use std::os::unix::fs::MetadataExt;
    let dir = tempfile::tempdir().unwrap();
    three_writes(dir.path());
    let file = || fs::metadata(dir.path().join("log")).unwrap().ino();
    let before = file();
    let kept = File::open(dir.path().join("log")).unwrap();
    let log = must_open(dir.path());
    assert_eq!(indexes(&log).len(), 5);
    assert_ne!(file(), before, "it is another file, synced as a whole");
    drop(kept);
}

#[test]
fn a_truncated_log_recovers_its_complete_writes() {
    let dir = tempfile::tempdir().unwrap();
    let ends = three_writes(dir.path());
    let whole = fs::read(dir.path().join("log")).unwrap();
    for cut in ends[0]..=whole.len() {
        fs::write(dir.path().join("log"), &whole[..cut]).unwrap();
        let mut log = must_open(dir.path());
        let writes = ends.iter().filter(|&&end| end <= cut).count() - 1;
        let last = [1, 3, 4, 6][writes];
        assert_eq!(indexes(&log).len() as u64, last - 1, "cut at {cut}");
        log.write(&write(&[(last + 1, 9)])).unwrap();
        drop(log);
        assert_eq!(indexes(&must_open(dir.path())).last(), Some(&(last + 1, 9)), "cut at {cut}");
    }
}

#[test]
fn a_write_whose_sectors_did_not_all_reach_the_disk_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    three_writes(dir.path());
    let mut log = must_open(dir.path());
    let last = length(dir.path());
    let entries: Vec<_> = (7..200).map(|index| (index, 3)).collect();
    log.write(&write(&entries)).unwrap();
    drop(log);
    let whole = fs::read(dir.path().join("log")).unwrap();
    for sector in last / SECTOR_BYTES..whole.len().div_ceil(SECTOR_BYTES) {
        let mut torn = whole.clone();
        let (from, to) = (
            (sector * SECTOR_BYTES).max(last),
            ((sector + 1) * SECTOR_BYTES).min(whole.len()),
        );
        torn[from..to].fill(0);
        fs::write(dir.path().join("log"), &torn).unwrap();
        assert_eq!(indexes(&must_open(dir.path())).len(), 5, "sector {sector}");
    }
}

#[test]
fn any_flipped_bit_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    three_writes(dir.path());
    for name in ["log", "snapshot"] {
        let whole = fs::read(dir.path().join(name)).unwrap();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            fs::write(dir.path().join(name), &flipped).unwrap();
            let error = open_error(dir.path());
            assert!(matches!(error, Error::Corrupt { .. }), "byte {at} of {name}: {error}");
        }
        fs::write(dir.path().join(name), &whole).unwrap();
    }
}

#[test]
fn a_missing_write_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let ends = three_writes(dir.path());
    let bytes = fs::read(dir.path().join("log")).unwrap();
    for gone in 0..2 {
        let without = [&bytes[..ends[gone]], &bytes[ends[gone + 1]..]].concat();
        fs::write(dir.path().join("log"), &without).unwrap();
        assert!(matches!(open_error(dir.path()), Error::Corrupt { .. }), "write {gone}");
    }
}

#[test]
fn a_missing_file_is_corruption() {
    for (gone, kept) in [("log", "snapshot"), ("snapshot", "log")] {
        let dir = tempfile::tempdir().unwrap();
        three_writes(dir.path());
        fs::remove_file(dir.path().join(gone)).unwrap();
        let error = open_error(dir.path()).to_string();
        assert!(
            error.ends_with(&format!("the {gone} is missing, but a {kept} exists")),
            "{error}"
        );
    }
}

#[test]
fn an_interrupted_first_start_is_repeated() {
    let dir = tempfile::tempdir().unwrap();
    must_begin(dir.path());
    fs::remove_file(dir.path().join("snapshot")).unwrap();
    let stored = must_begin(dir.path()).stored().clone();
    assert_eq!(*must_open(dir.path()).stored(), stored);
}

#[test]
fn one_process_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let _log = must_begin(dir.path());
    assert!(matches!(open_error(dir.path()), Error::Locked { .. }));
}

#[test]
fn a_newer_format_is_named() {
    let dir = tempfile::tempdir().unwrap();
    three_writes(dir.path());
    let mut bytes = fs::read(dir.path().join("log")).unwrap();
    bytes[8] = 4;
    let checksum = crc32fast::hash(&bytes[..12]).to_le_bytes();
    bytes[12..16].copy_from_slice(&checksum);
    fs::write(dir.path().join("log"), &bytes).unwrap();
    let error = open_error(dir.path()).to_string();
    assert!(error.ends_with("has format 4, this version reads up to 3"), "{error}");
}

#[test]
fn a_newer_cluster_level_is_rejected_in_the_log_and_in_the_snapshot() {
    let (dir, newer) = (tempfile::tempdir().unwrap(), u32::from(ClusterLevel::NEWEST) + 1);
    let kind = Some(record::command::Kind::RaiseClusterLevel(newer));
    let entry = proto::ferrite_raft::Entry {
        data: record::Command { kind }.encode_to_vec().into(),
        ..Default::default()
    };
    assert!(matches!(crate::log::command_of(&entry), Err(Error::UnknownCommand { .. })));
    let mut write = snapshot(5, 2, true);
    write.snapshot.as_mut().unwrap().state.feature_level = newer;
    must_begin(dir.path()).write(&write).unwrap();
    assert!(matches!(open_error(dir.path()), Error::Level { .. }));
}

/// Checks the exact bytes of a log. A change here breaks existing data.
#[test]
fn the_byte_format_is_stable() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = must_begin(dir.path());
    let end = length(dir.path());
    let mut write = write(&[(2, 3)]);
    write.entries[0].data = bytes::Bytes::from_static(b"hi");
    log.write(&write).unwrap();
    let bytes = fs::read(dir.path().join("log")).unwrap();
    assert_eq!(
        (&bytes[..8], hex::encode(&bytes[8..12])),
        (&b"FERRPDLG"[..], "02000000".to_owned())
    );
    assert_eq!(hex::encode(&bytes[36..end]), "0801180128013001");
    assert_eq!(hex::encode(&bytes[end..end + 12]), "100000000200000000000000");
    assert_eq!(
        hex::encode(&bytes[end + 20..]),
        "0803100518012208100318022202686".to_owned() + "9"
    );
}

/// The bytes of format 1 for one command, `ReserveIds` of 300.
#[test]
fn the_first_format_is_still_read() {
    let dir = tempfile::tempdir().unwrap();
    let payload = [0x0a, 0x05, 0x2a, 0x03, 0x08, 0xac, 0x02];
    let mut bytes = frame::head(LOG_MAGIC, 1);
    bytes.extend(frame::frame(1, &payload));
    assert_eq!(hex::encode(&bytes[16..28]), "070000000100000000000000");
    fs::write(dir.path().join("log"), &bytes).unwrap();
    let log = FileLog::open(dir.path(), ME).unwrap();
    assert_eq!(log.stored().snapshot.state.id_next, 301);
    assert_eq!(log.stored().identity.member, ME);
}

fn snapshot(index: u64, term: u64, reset: bool) -> Write {
    Write {
        snapshot: Some(Snapshot {
            position: LogPosition { index, term },
            state: record::State {
                id_next: index,
                ..record::State::default()
            },
            ..Snapshot::default()
        }),
        reset,
        ..Write::default()
    }
}

#[test]
fn a_snapshot_replaces_earlier_entries() {
    for (index, term, left) in [(3, 2, vec![(4, 2), (5, 3), (6, 3)]), (6, 3, vec![])] {
        let dir = tempfile::tempdir().unwrap();
        three_writes(dir.path());
        let mut log = must_open(dir.path());
        log.write(&snapshot(index, term, false)).unwrap();
        log.write(&write(&[(7, 3)])).unwrap();
        let stored = log.stored().clone();
        drop(log);
        let log = must_open(dir.path());
        assert_eq!(indexes(&log), [left, vec![(7, 3)]].concat());
        assert_eq!(log.stored().snapshot.state.id_next, index);
        assert_eq!(*log.stored(), stored);
    }
}

#[test]
fn a_crash_between_snapshot_and_log_keeps_what_belongs_to_it() {
    // First the member's own snapshot, then one from a leader whose log diverged at index 5.
    for (write, left) in [(snapshot(4, 2, false), vec![(5, 3), (6, 3)]), (snapshot(5, 4, true), vec![])] {
        let dir = tempfile::tempdir().unwrap();
        three_writes(dir.path());
        let old = fs::read(dir.path().join("log")).unwrap();
        must_open(dir.path()).write(&write).unwrap();
        fs::write(dir.path().join("log"), old).unwrap();
        fs::write(dir.path().join("snapshot.tmp"), b"half a snapsh").unwrap();
        let log = must_open(dir.path());
        assert_eq!(indexes(&log), left);
        assert_eq!(log.stored().snapshot, write.snapshot.unwrap());
    }
}

/// Writes files of format 1: a log with two batches, and optionally a snapshot.
fn write_old(dir: &Path, with_snapshot: bool) {
    let command = |kind| record::Command { kind: Some(kind) };
    let reserve = |count| command(Command::ReserveIds(ReserveIds { count }));
    let member = command(Command::PutMember(record::PutMember { member: Some(founder()) }));
    let batches = [(1, vec![member, reserve(10)]), (3, vec![reserve(20)])];
    let mut bytes = frame::head(LOG_MAGIC, 1);
    for (first, commands) in batches {
        bytes.extend(frame::frame(first, &LogBatch { commands }.encode_to_vec()));
    }
    fs::write(dir.join("log"), bytes).unwrap();
    if with_snapshot {
        let state = record::State {
            members: vec![founder()],
            id_next: 11,
            ..record::State::default()
        };
        let mut bytes = frame::head(SNAPSHOT_MAGIC, 1);
        bytes.extend(frame::frame(2, &state.encode_to_vec()));
        fs::write(dir.join("snapshot"), bytes).unwrap();
    }
}

#[test]
fn data_of_the_first_format_becomes_a_group_of_one() {
    for with_snapshot in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        write_old(dir.path(), with_snapshot);
        let old_log = fs::read(dir.path().join("log")).unwrap();
        for round in 0..3 {
            let log = must_open(dir.path());
            let Stored { identity, snapshot, .. } = log.stored();
            assert_eq!((identity.member, identity.founders.len()), (ME, 1));
            assert_eq!(snapshot.position, LogPosition { index: 3, term: 1 });
            assert_eq!((snapshot.state.id_next, &snapshot.state.members[..]), (31, &[founder()][..]));
            assert_eq!(snapshot.conf_state.voters, [ME.0]);
            drop(log);
            if round == 1 {
                // Simulate a crash during the conversion: the snapshot is written, but the log is not.
                fs::write(dir.path().join("log"), &old_log).unwrap();
            }
        }
    }
}
