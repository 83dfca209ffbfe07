//! Checks that scans skip runs of deleted keys, and that no read can tell.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use base::{ByteSize, Ts};
use bytes::Bytes;
use engine::kv::{RegionView, SnapshotRef};
use engine::{Batch, Cf, Engine, EngineConfig, LsmEngine, MemEngine, keys};
use proptest::prelude::*;
use proto::metapb::Region;

use super::{cutoff, expected, key};
use crate::error::Error;
use crate::key::Key;
use crate::lock::{Lock, LockKind};
use crate::mvcc::{BatchScanner, Isolation, ReadOptions, Scan};
use crate::write::{Write, WriteKind};

const KEYS: usize = 48;
const TS_END: u64 = 24;

/// A step of the random test. Timestamps are arbitrary, so commits arrive late and in any order.
#[derive(Clone, Debug)]
enum Event {
    Commit(Range<usize>, u64, WriteKind),
    /// Commits puts at the first timestamp, which expire at the second.
    CommitExpiring(Range<usize>, u64, u64),
    Ingest(Range<usize>, u64),
    /// Removes the records of a key from a timestamp up, which can uncover a put.
    Uncover(usize, u64),
    DeleteRange(Range<usize>),
    Lock(usize, Option<LockKind>),
    Compact,
    KeepSnapshot,
    /// Reads a kept snapshot, or the current data.
    Read(usize, Range<usize>, bool, u64, Isolation),
}

fn open(dir: &Path, memtable_kib: u64) -> LsmEngine {
    let config = EngineConfig {
        memtable_size: ByteSize::kib(memtable_kib),
        cache_size: ByteSize::mib(64),
        ..EngineConfig::default()
    };
    LsmEngine::open_inline(dir, &config).unwrap()
}

fn view(engine: &dyn Engine) -> SnapshotRef {
    Arc::new(RegionView::new(engine.snapshot(), Arc::new(Region::default()), 0))
}

fn record(key: &Key, ts: u64, kind: WriteKind) -> (Bytes, Bytes) {
    let value = (kind == WriteKind::Put).then(|| Bytes::from(format!("{ts:100}")));
    (keys::data_key(&key.at(Ts(ts))), Write::new(kind, Ts(ts - 1), value).encode())
}

fn commit(engine: &dyn Engine, keys: impl IntoIterator<Item = Key>, ts: u64, kind: WriteKind) {
    let mut batch = Batch::new();
    for (versioned, record) in keys.into_iter().map(|key| record(&key, ts, kind)) {
        batch.put(Cf::Write, versioned, record);
    }
    engine.write(batch).unwrap();
}

fn commit_expiring(engine: &dyn Engine, keys: impl IntoIterator<Item = Key>, ts: u64, expires_at: u64) {
    let write = Write {
        expires_at: base::expiry::Expiry::from_seconds(expires_at),
        ..Write::new(WriteKind::Put, Ts(ts - 1), Some("v".into()))
    };
    let mut batch = Batch::new();
    for key in keys {
        batch.put(Cf::Write, keys::data_key(&key.at(Ts(ts))), write.encode());
    }
    engine.write(batch).unwrap();
}

fn event() -> impl Strategy<Value = Event> {
    let range = |len_max: usize| (0..KEYS, 1..=len_max).prop_map(|(start, len)| start..start + len);
    let kind = prop::sample::select(vec![WriteKind::Put, WriteKind::Put, WriteKind::Lock, WriteKind::Rollback]);
    let lock = prop::option::weighted(0.3, prop::sample::select(vec![LockKind::Put, LockKind::Delete]));
    let isolation = prop::sample::select(vec![
        Isolation::Snapshot,
        Isolation::Snapshot,
        Isolation::ReadCommitted,
        Isolation::ReadCommittedCheckTs,
    ]);
    let read_ts = prop_oneof![1..TS_END, Just(TS_END), Just(u64::MAX)];
    prop_oneof![
        8 => (range(KEYS), TS_END / 2..TS_END).prop_map(|(keys, ts)| Event::Commit(keys, ts, WriteKind::Delete)),
        10 => (range(2), 2..TS_END, kind).prop_map(|(keys, ts, kind)| Event::Commit(keys, ts, kind)),
        6 => (range(KEYS), 2..TS_END, 1..TS_END).prop_map(|(keys, ts, expiry)| Event::CommitExpiring(keys, ts, expiry)),
        2 => (range(16), 2..TS_END).prop_map(|(keys, ts)| Event::Ingest(keys, ts)),
        3 => (0..KEYS, 2..TS_END).prop_map(|(key, ts)| Event::Uncover(key, ts)),
        1 => range(16).prop_map(Event::DeleteRange),
        4 => (0..KEYS / 4, lock).prop_map(|(key, kind)| Event::Lock(4 * key, kind)),
        1 => Just(Event::Compact),
        3 => Just(Event::KeepSnapshot),
        50 => (0..8usize, (0..4usize, KEYS / 2..KEYS + 8), any::<bool>(), read_ts, isolation)
            .prop_map(|(kept, (start, end), reverse, ts, isolation)| Event::Read(kept, start..end, reverse, ts, isolation)),
    ]
}

fn run(engine: &dyn Engine, events: Vec<Event>) {
    let (mut snapshots, stored) = (Vec::new(), |number| keys::data_key(key(number).encoded()));
    for event in events {
        match event {
            Event::Commit(numbers, ts, kind) => commit(engine, numbers.map(key), ts, kind),
            Event::CommitExpiring(numbers, ts, expires_at) => commit_expiring(engine, numbers.map(key), ts, expires_at),
            Event::Ingest(numbers, ts) => {
                let mut records = numbers.map(|number| record(&key(number), ts, WriteKind::Put));
                engine.ingest(Cf::Write, &mut records).unwrap();
            }
            Event::Uncover(number, ts) => {
                let end = keys::data_key(&key(number).at(Ts(ts - 1)));
                engine.delete_range(Cf::Write, &stored(number), &end).unwrap();
            }
            Event::DeleteRange(numbers) => engine
                .delete_range(Cf::Write, &stored(numbers.start), &stored(numbers.end))
                .unwrap(),
            Event::Lock(number, kind) => {
                let mut batch = Batch::new();
                batch.delete(Cf::Lock, stored(number));
                if let Some(kind) = kind {
                    let mut lock = Lock::new(kind, Bytes::from_static(b"primary"), Ts(10 + number as u64 % 3), 1000);
                    lock.short_value = (kind == LockKind::Put).then(|| Bytes::from_static(b"locked"));
                    batch.put(Cf::Lock, stored(number), lock.encode());
                }
                engine.write(batch).unwrap();
            }
            Event::Compact => engine.compact_range(Cf::Write, b"", b"").unwrap(),
            Event::KeepSnapshot => {
                snapshots.insert(0, view(engine));
                snapshots.truncate(3);
            }
            Event::Read(kept, numbers, reverse, ts, isolation) => {
                let options = ReadOptions {
                    ts: Ts(ts),
                    isolation,
                    bypass_locks: [Ts(10)].into(),
                    access_locks: [Ts(11)].into(),
                    cutoff: cutoff(ts),
                    history_ts: None,
                };
                let snapshot = snapshots.get(kept).cloned().unwrap_or_else(|| view(engine));
                assert_agrees_with_gets(snapshot, numbers, reverse, options);
            }
        }
    }
}

fn assert_agrees_with_gets(snapshot: SnapshotRef, numbers: Range<usize>, reverse: bool, options: ReadOptions) {
    let scan = Scan {
        reverse,
        key_only: false,
    };
    let (expected_rows, expected_outcome) = expected(&snapshot, &[(numbers.start, numbers.len())], scan, &options);
    let bounds = (key(numbers.start).encoded().clone(), key(numbers.end).encoded().clone());
    let (mut scanner, mut rows) = (BatchScanner::new(snapshot, vec![bounds], scan, options), Vec::new());
    let outcome = loop {
        let outcome = scanner.read(&mut |key, value, times| {
            rows.push((key.to_vec(), Some((value.to_vec(), times))));
            true
        });
        match outcome {
            Ok(true) => {}
            Err(Error::Locked(locked)) => rows.push((locked.key.user().unwrap().to_vec(), None)),
            ended => break ended,
        }
    };
    assert_eq!((rows, outcome.is_ok()), (expected_rows, expected_outcome.is_ok()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn scans_agree_with_gets_in_memory(events in prop::collection::vec(event(), 150)) {
        run(&MemEngine::new(), events);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4))]

    #[test]
    fn scans_agree_with_gets_on_disk(events in prop::collection::vec(event(), 300)) {
        let dir = tempfile::tempdir().unwrap();
        run(&open(dir.path(), 16), events);
    }
}

/// A queue that is consumed from its lowest key, or from its highest if its number is odd.
#[derive(Clone, Copy)]
struct Queue(u8);

impl Queue {
    fn is_reverse(self) -> bool {
        self.0 % 2 == 1
    }

    fn item(self, number: u64) -> Key {
        let place = if self.is_reverse() { !number } else { number };
        Key::from_user(&[&[self.0][..], &place.to_be_bytes()[..]].concat())
    }

    /// Checks that `number` is the first item at `ts`, and returns the records that the scan has examined.
    fn read_head(self, snapshot: SnapshotRef, ts: u64, number: u64) -> u64 {
        let bound = |queue: u8| Key::from_user(&[queue]).encoded().clone();
        let scan = Scan {
            reverse: self.is_reverse(),
            key_only: true,
        };
        let (ranges, mut head) = (vec![(bound(self.0), bound(self.0 + 1))], None);
        let options = ReadOptions {
            cutoff: cutoff(ts),
            ..ReadOptions::snapshot(Ts(ts))
        };
        let mut scanner = BatchScanner::new(snapshot, ranges, scan, options);
        while head.is_none() {
            let has_more = scanner.read(&mut |key, _, _| {
                head = Some(Key::from_user(key));
                false
            });
            assert!(has_more.unwrap() || head.is_some(), "the queue is empty");
        }
        assert_eq!(head, Some(self.item(number)));
        scanner.records()
    }
}

#[test]
fn the_heads_of_live_queues_take_few_records() {
    const CONSUMED: u64 = 1_000;
    const ITEMS: u64 = CONSUMED + 120;
    let (dir, queues) = (tempfile::tempdir().unwrap(), [0, 1, 2, 3].map(Queue));
    let engine = open(dir.path(), 1 << 10);
    for queue in queues {
        commit(&engine, (0..ITEMS).map(|number| queue.item(number)), 2, WriteKind::Put);
        commit(&engine, (0..CONSUMED).map(|number| queue.item(number)), 4, WriteKind::Delete);
        assert!(queue.read_head(view(&engine), 4, CONSUMED) >= 2 * CONSUMED);
        // Each scan leaves a part of its last stretch unrecorded.
        for _ in 0..5 {
            queue.read_head(view(&engine), 4, CONSUMED);
        }
    }
    for number in CONSUMED..ITEMS - 1 {
        if number == CONSUMED + 60 {
            engine.compact_range(Cf::Write, b"", b"").unwrap();
        }
        for queue in queues {
            let (before, ts) = (view(&engine), 2 * number);
            commit(&engine, [queue.item(number)], ts, WriteKind::Delete);
            let records = queue.read_head(view(&engine), ts, number + 1);
            assert!(records < 100, "{records} records before item {number}");
            // Other consumers have an older snapshot or an older timestamp.
            for snapshot in [before, view(&engine)] {
                let records = queue.read_head(snapshot, ts - 1, number);
                assert!(records < CONSUMED, "{records} records before item {number}");
            }
        }
    }
    for queue in queues {
        queue.read_head(view(&engine), 3, 0);
    }
}

#[test]
fn keys_that_never_had_a_value_are_skipped_at_any_timestamp_and_after_more_deletes() {
    const HEAD: u64 = 2_000;
    for queue in [0, 1].map(Queue) {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), 1 << 10);
        let every_other = |first: u64| (first..HEAD).step_by(2).map(move |number| queue.item(number));
        commit(&engine, [queue.item(HEAD)], 2, WriteKind::Put);
        commit(&engine, every_other(0), 10, WriteKind::Delete);
        queue.read_head(view(&engine), 5, HEAD);
        commit(&engine, every_other(1), 20, WriteKind::Delete);
        for ts in [5, 15, 25] {
            let records = queue.read_head(view(&engine), ts, HEAD);
            assert!(records < 200, "{records} records at {ts}");
        }
        commit(&engine, [queue.item(HEAD / 2)], 30, WriteKind::Put);
        queue.read_head(view(&engine), 25, HEAD);
        queue.read_head(view(&engine), 30, HEAD / 2);
    }
}

#[test]
fn expired_keys_are_skipped_only_from_their_expiry_on() {
    const HEAD: u64 = 2_000;
    for queue in [0, 1].map(Queue) {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path(), 1 << 10);
        commit_expiring(&engine, (0..HEAD).map(|number| queue.item(number)), 2, 10);
        commit(&engine, [queue.item(HEAD)], 2, WriteKind::Put);
        // A scan does not record its last stretch, which is up to half of the rest.
        for _ in 0..5 {
            queue.read_head(view(&engine), 10, HEAD);
        }
        let records = queue.read_head(view(&engine), 11, HEAD);
        assert!(records < 200, "{records} records");
        queue.read_head(view(&engine), 9, 0);
    }
}
