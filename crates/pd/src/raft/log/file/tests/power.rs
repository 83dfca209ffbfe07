//! Power cuts at every sync of a member's files.

use base::WallTime;
use testkit::power::{self, Effort};

use super::encrypted::open;
use super::*;

fn large_write(index: u64, term: u64) -> Write {
    let mut write = write(&[(index, term)]);
    write.entries[0].data = vec![index as u8; 6000].into();
    write
}

/// With `reset`, the snapshot is another member's.
fn snapshot(log: &FileLog, index: u64, term: u64, reset: bool) -> Write {
    let mut snapshot = log.stored().snapshot.clone();
    snapshot.position = LogPosition { index, term };
    Write {
        snapshot: Some(snapshot),
        reset,
        ..Write::default()
    }
}

/// Encryption is turned on at the second start, and off at the third.
#[test]
fn starts_snapshots_and_key_rotations_survive_cuts() {
    let (dir, mut history) = (tempfile::tempdir().unwrap(), vec![Stored::joining(ME, 0, Vec::new())]);
    let recording = power::record(dir.path(), |progress| {
        let mut on_durable = |log: &FileLog| {
            progress.raise(history.len() as u64);
            history.push(log.stored().clone());
        };
        on_durable(&must_begin(dir.path()));
        for (first, encrypts) in [(2, false), (12, true), (22, false)] {
            let (mut log, term) = (open(dir.path(), encrypts).unwrap(), first);
            let writes = [
                large_write(first, term),
                large_write(first + 1, term),
                large_write(first + 1, term + 1),
                snapshot(&log, first, term, false),
                large_write(first + 2, term + 1),
                snapshot(&log, first + 9, term + 1, true),
            ];
            for (number, write) in writes.iter().enumerate() {
                if number == 4 {
                    log.keyring().rotate(WallTime(0)).unwrap();
                }
                log.write(write).unwrap();
                on_durable(&log);
            }
        }
    });
    recording.check(Effort::EverySync { recoveries: 8 }, |dir, progress| {
        let log = open(dir, progress.get() % 2 == 1).unwrap();
        let writes = history.iter().position(|stored| stored == log.stored());
        let writes = writes.expect("the log once had these contents") as u64;
        assert!(writes >= progress.get(), "only {writes} writes are left");
        progress.raise(writes);
    });
}

/// A client can store any bytes in an etcd key.
#[test]
fn a_torn_write_that_contains_a_frame_is_truncated() {
    let (dir, mut torn) = (tempfile::tempdir().unwrap(), write(&[(2, 2)]));
    torn.entries[0].data = [frame::frame(3, b"value"), vec![1; 100]].concat().into();
    must_begin(dir.path()).write(&torn).unwrap();
    sync_in_place(&dir.path().join("log"), length(dir.path()) as u64 - 50).unwrap();
    assert_eq!(indexes(&must_open(dir.path())), []);
}
