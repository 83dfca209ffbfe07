//! Compares the result of a revert with reads of the old snapshot.

use std::collections::BTreeSet;
use std::sync::Arc;

use engine::kv::{RegionView, memory};
use engine::{Engine, MemEngine, keys};
use proptest::prelude::*;

use super::*;
use crate::mvcc::{self, ReadOptions};
use crate::resolved_ts::{MinCommitTsCache, ResolvedTs};

const START_TS: Ts = Ts(100);
const COMMIT_TS: Ts = Ts(110);
const BATCH_BYTES_MAX: u64 = 4096;
const KINDS: [WriteKind; 5] = [
    WriteKind::Put,
    WriteKind::Put,
    WriteKind::Delete,
    WriteKind::Lock,
    WriteKind::Rollback,
];

fn flashback(to_ts: u64) -> Flashback {
    Flashback {
        to_ts: Ts(to_ts),
        start_ts: START_TS,
        commit_ts: COMMIT_TS,
    }
}

fn key(number: usize) -> Key {
    Key::from_user(format!("{number:05}").as_bytes())
}

fn closed() -> Region {
    Region {
        is_in_flashback: true,
        flashback_start_ts: START_TS.0,
        ..memory::region(1, b"", b"")
    }
}

fn view(engine: &MemEngine) -> RegionView {
    RegionView::new(engine.snapshot(), Arc::new(closed()), 0)
}

fn apply(engine: &MemEngine, changes: Vec<Modify>) {
    let mut batch = engine::Batch::new();
    for change in changes {
        let Modify::Put { cf, key, value } = change else {
            panic!("a flashback removes nothing, but got {change:?}");
        };
        batch.put(cf, keys::data_key(&key), value);
    }
    engine.write(batch).expect("memory");
}

/// Stores records, each given as the key's number, the commit timestamp, the kind and the value's length.
fn engine_with(records: impl IntoIterator<Item = (usize, u64, WriteKind, usize)>) -> MemEngine {
    let engine = MemEngine::new();
    for (number, ts, kind, len) in records {
        let (value, start_ts) = (Bytes::from(vec![ts as u8 % 3; len]), Ts(ts - 1));
        let short_value = (kind == WriteKind::Put && len <= SHORT_VALUE_MAX).then(|| value.clone());
        let put = |cf, key, value| Modify::Put { cf, key, value };
        let record = put(
            Cf::Write,
            key(number).at(Ts(ts)),
            Write::new(kind, start_ts, short_value).encode(),
        );
        apply(&engine, vec![put(Cf::Default, key(number).at(start_ts), value), record]);
    }
    engine
}

fn read(engine: &MemEngine, number: usize, ts: Ts) -> Option<Bytes> {
    let found = mvcc::get(&view(engine), &key(number), &ReadOptions::snapshot(ts));
    found.expect("no locks").map(|found| found.value)
}

/// Reverts the whole region. Returns the keys that each batch has changed.
fn revert_all(engine: &MemEngine, flashback: Flashback) -> Vec<BTreeSet<Key>> {
    let (mut batches, mut next) = (Vec::new(), Some(Bytes::new()));
    while let Some(start) = next {
        let batch = flashback
            .revert(&view(engine), &start, BATCH_BYTES_MAX, true)
            .expect("memory");
        let key_of = |change: &Modify| match change {
            Modify::Put { key, .. } => Key::split(key).expect("versioned").0,
            other => panic!("unexpected {other:?}"),
        };
        batches.push(batch.changes.iter().map(key_of).collect());
        apply(engine, batch.changes);
        next = batch.next;
    }
    batches
}

proptest! {
    #[test]
    fn exactly_the_keys_that_differ_are_rewritten_and_history_stays(
        records in prop::collection::vec(
            (
                0..4usize,
                2..60u64,
                prop::sample::select(&KINDS[..]),
                prop::sample::select(&[0, 1, SHORT_VALUE_MAX, SHORT_VALUE_MAX + 1][..]),
            ),
            0..120,
        ),
        to_ts in 1..62u64,
    ) {
        let engine = engine_with(records);
        let snapshot = |ts| Vec::from_iter((0..4).map(|number| read(&engine, number, ts)));
        let (old, current) = (snapshot(Ts(to_ts)), snapshot(START_TS));
        let differing = (0..4).filter(|number| old[*number] != current[*number]).map(key);

        prop_assert_eq!(revert_all(&engine, flashback(to_ts)), [BTreeSet::from_iter(differing)]);
        prop_assert_eq!(&snapshot(COMMIT_TS), &old);
        prop_assert_eq!(snapshot(Ts(COMMIT_TS.0 - 1)), current);
        prop_assert_eq!(snapshot(Ts(to_ts)), old);
        prop_assert_eq!(revert_all(&engine, flashback(to_ts)), [BTreeSet::new()], "a repetition writes nothing");
    }
}

#[test]
fn a_large_value_gets_a_batch_of_its_own() {
    let lens = [10, BATCH_BYTES_MAX as usize, 10, 10];
    let versions = |(number, len)| [(number, 10, WriteKind::Put, len), (number, 30, WriteKind::Delete, 0)];
    let engine = engine_with(lens.into_iter().enumerate().flat_map(versions));
    let batches = revert_all(&engine, flashback(20));
    assert_eq!(Vec::from_iter(batches.iter().map(BTreeSet::len)), [1, 1, 2]);
    assert_eq!(read(&engine, 1, COMMIT_TS).map(|value| value.len()), Some(lens[1]));
}

#[test]
fn a_batch_ends_among_unchanged_keys() {
    let unchanged = (0..KEYS_MAX).map(|number| (number, 10, WriteKind::Put, 1));
    let engine = engine_with(unchanged.chain([(KEYS_MAX, 30, WriteKind::Put, 1)]));
    assert_eq!(revert_all(&engine, flashback(20)), [[].into(), [key(KEYS_MAX)].into()]);
}

#[test]
fn a_closed_region_is_readable_and_resolved_up_to_the_start_ts() {
    assert!(check_read(&closed(), START_TS).is_ok());
    assert!(check_read(&closed(), Ts(START_TS.0 + 1)).is_err());
    assert!(check_read(&memory::region(1, b"", b""), Ts::MAX).is_ok());
    let resolved = ResolvedTs::of(&view(&MemEngine::new()), Ts(500), &MinCommitTsCache::default());
    assert_eq!(resolved.expect("memory").safe_ts, START_TS);
}

#[test]
fn a_value_returns_with_its_expiry() {
    let engine = MemEngine::new();
    let put = |ts: u64, expires_at| Modify::Put {
        cf: Cf::Write,
        key: key(0).at(Ts(ts)),
        value: Write {
            expires_at: Expiry::from_ms(expires_at),
            ..Write::new(WriteKind::Put, Ts(ts - 1), Some("same".into()))
        }
        .encode(),
    };
    apply(&engine, vec![put(10, 7), put(30, 0)]);
    revert_all(&engine, flashback(20));
    let found = mvcc::get(&view(&engine), &key(0), &ReadOptions::snapshot(COMMIT_TS)).expect("no locks");
    assert_eq!(
        found.map(|found| (found.commit_ts, found.expires_at)),
        Some((COMMIT_TS, Expiry::from_ms(7)))
    );
}
