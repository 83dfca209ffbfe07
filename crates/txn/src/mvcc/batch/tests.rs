//! Checks the scanner against gets.

mod dead_ranges;

use std::sync::Arc;

use base::WallTime;
use engine::kv::RegionView;
use engine::{Batch, Engine, MemEngine, keys};
use proptest::prelude::*;
use proto::metapb::Region;

use super::super::{Cutoff, Isolation, get};
use super::*;
use crate::lock::LockKind;
use crate::write::Write;

/// A user key with its value and times, or with `None` if it is locked.
type Row = (Vec<u8>, Option<(Vec<u8>, Times)>);

/// The cutoff of a read in these tests, where each timestamp is a second.
fn cutoff(ts: u64) -> Cutoff {
    Cutoff {
        time: WallTime(ts.min(1_000) * 1000),
        since: Ts(ts),
    }
}

/// Keys of 0 to 21 bytes, so that all paddings of the encoding occur.
fn key(number: usize) -> Key {
    Key::from_user(&vec![b'k'; number])
}

fn snapshot(records: &[(usize, u64, u8, usize)], locks: &[(usize, u64, u8)]) -> SnapshotRef {
    let mut batch = Batch::new();
    let mut put = |cf, key: &[u8], value: Bytes| batch.put(cf, keys::data_key(key), value);
    for &(number, ts, kind, len) in records {
        let kind = [
            WriteKind::Put,
            WriteKind::Put,
            WriteKind::Delete,
            WriteKind::Lock,
            WriteKind::Rollback,
        ][kind as usize];
        let value = Bytes::from(vec![ts as u8; len]);
        let mut write = Write::new(kind, Ts(ts - 1), (kind == WriteKind::Put && len < 300).then(|| value.clone()));
        write.overlapped_rollback = len % 7 == 0;
        write.expires_at = Expiry::from_seconds(u64::from(kind == WriteKind::Put && len % 3 == 0) * (len as u64 % 37));
        put(Cf::Default, &key(number).at(Ts(ts - 1)), value);
        put(Cf::Write, &key(number).at(Ts(ts)), write.encode());
    }
    for &(number, ts, kind) in locks {
        let kind = [LockKind::Put, LockKind::Delete, LockKind::Pessimistic][kind as usize];
        let mut lock = Lock::new(kind, Bytes::from_static(b"primary"), Ts(ts), 1000);
        lock.short_value = (kind == LockKind::Put).then(|| Bytes::from_static(b"locked"));
        lock.value_ttl = Expiry::from_seconds(u64::from(kind == LockKind::Put) * number as u64).into();
        put(Cf::Lock, key(number).encoded(), lock.encode());
    }
    let engine = MemEngine::new();
    engine.write(batch).expect("memory");
    Arc::new(RegionView::new(engine.snapshot(), Arc::new(Region::default()), 0))
}

/// Returns the rows that gets find in `ranges` before the first conflict, and that conflict. A range is the number of its
/// first key and its number of keys.
fn expected(snapshot: &SnapshotRef, ranges: &[(usize, usize)], scan: Scan, options: &ReadOptions) -> (Vec<Row>, Result<()>) {
    let mut numbers: Vec<_> = ranges.iter().flat_map(|&(start, len)| start..start + len).collect();
    if scan.reverse {
        numbers.reverse();
    }
    let mut rows = Vec::new();
    for number in numbers {
        let user = vec![b'k'; number];
        match get(&**snapshot, &key(number), options) {
            Ok(None) => {}
            Ok(Some(found)) => {
                let (commit_ts, expires_at) = (found.commit_ts, found.expires_at);
                let value = if scan.key_only { Vec::new() } else { found.value.to_vec() };
                rows.push((user, Some((value, Times { commit_ts, expires_at }))));
            }
            Err(Error::Locked(_)) => rows.push((user, None)),
            Err(error) => return (rows, Err(error)),
        }
    }
    (rows, Ok(()))
}

proptest! {
    #[test]
    fn agrees_with_gets(
        records in prop::collection::vec((0..22usize, 2..30u64, 0..5u8, 0..400usize), 0..60),
        locks in prop::collection::vec((0..22usize, 10..14u64, 0..3u8), 0..5),
        ranges in prop::collection::vec((0..22usize, 1..22usize), 0..4),
        (reverse, key_only, isolation, ts) in (any::<bool>(), any::<bool>(), 0..5usize, 1..34u64),
        batch_rows in 1..6usize,
    ) {
        let snapshot = snapshot(&records, &locks);
        let bounds = |&(start, len): &(usize, usize)| (key(start).encoded().clone(), key(start + len).encoded().clone());
        let options = ReadOptions {
            ts: Ts(ts),
            isolation: *[Isolation::ReadCommitted, Isolation::ReadCommittedCheckTs].get(isolation).unwrap_or(&Isolation::Snapshot),
            bypass_locks: [Ts(10)].into(),
            access_locks: [Ts(11), Ts(12)].into(),
            cutoff: cutoff(ts), history_ts: None };
        let scan = Scan { reverse, key_only };
        let (expected_rows, expected_outcome) = expected(&snapshot, &ranges, scan, &options);

        let mut scanner = BatchScanner::new(snapshot, ranges.iter().map(bounds).collect(), scan, options);
        let mut rows = Vec::new();
        let outcome = loop {
            let end = rows.len() + batch_rows;
            let outcome = scanner.read(&mut |key, value, times| {
                rows.push((key.to_vec(), Some((value.to_vec(), times))));
                rows.len() < end
            });
            prop_assert!(rows.len() <= end, "a pair was emitted after the pause");
            prop_assert!(!matches!(outcome, Err(Error::Locked(_))) || rows.len() + batch_rows == end);
            match outcome {
                Ok(true) => {}
                Err(Error::Locked(locked)) => rows.push((locked.key.user().expect("encoded").to_vec(), None)),
                ended => break ended,
            }
        };
        prop_assert_eq!(rows, expected_rows);
        match (outcome, expected_outcome) {
            (Ok(_), Ok(())) => {}
            (Err(Error::WriteConflict { key: found, .. }), Err(Error::WriteConflict { key, .. })) => prop_assert_eq!(found, key),
            outcomes => prop_assert!(false, "{outcomes:?}"),
        }
    }
}

#[test]
fn a_long_run_of_deleted_keys_returns_to_the_caller() {
    let deleted: Vec<_> = (0..STEPS_MAX + 1).map(|number| (number, 5, 2, 1)).collect();
    let whole = vec![(Bytes::new(), Bytes::new())];
    let mut scanner = BatchScanner::new(snapshot(&deleted, &[]), whole, Scan::default(), ReadOptions::snapshot(Ts(9)));
    let mut read = || scanner.read(&mut |_, _, _| panic!("all keys are deleted")).expect("no locks");
    assert!(read());
    while read() {}
}
