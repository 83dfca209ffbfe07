//! The conformance suite, which runs on every engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use engine::{Batch, Cf, Engine, Error, KEY_BYTES_MAX, Snapshot};
use proptest::prelude::*;

use crate::common::{Fixture, Kind, Model, assert_same, contents, walk};

macro_rules! suite {
    ($($test:ident)*) => {
        mod memory { $(#[test] fn $test() { super::$test(super::Kind::Memory); })* }
        mod lsm { $(#[test] fn $test() { super::$test(super::Kind::Lsm); })* }
        mod parallel_lsm { $(#[test] fn $test() { super::$test(super::Kind::ParallelLsm); })* }
    };
}

suite! {
    batch_is_atomic_and_later_changes_win
    snapshot_keeps_its_view
    gets_that_are_repeated_follow_the_changes
    cursor_moves_both_ways_within_bounds
    cursor_is_reused_for_many_seeks
    delete_range_spares_neighbours
    bounds_may_be_longer_than_keys
    ingest_few_and_many
    ingest_rejects_unsorted_keys
    sizes_are_about_right
    compactions_apply_the_filter
    compact_range_applies_the_filter_and_keeps_live_pairs
    a_filter_spares_snapshots_that_are_older
    empty_and_long_keys_are_rejected
    put_then_delete_hides_older_values
    reopen_keeps_everything
    readers_see_batches_whole
    syncs_from_many_threads
    random_operations_match_a_model
}

fn put(engine: &Arc<dyn Engine>, cf: Cf, key: &str, value: &str) {
    let mut batch = Batch::new();
    batch.put(cf, key.to_owned(), value.to_owned());
    engine.write(batch).unwrap();
}

fn get(engine: &Arc<dyn Engine>, cf: Cf, key: &str) -> Option<String> {
    engine
        .get(cf, key.as_bytes())
        .unwrap()
        .map(|value| String::from_utf8(value.to_vec()).unwrap())
}

fn keys(snapshot: &dyn Snapshot, cf: Cf, start: &str, end: &str) -> Vec<String> {
    let pairs = walk(&mut *snapshot.cursor(cf, start.as_bytes(), end.as_bytes()).unwrap());
    pairs
        .into_iter()
        .map(|(key, _)| String::from_utf8(key.to_vec()).unwrap())
        .collect()
}

fn key_of(pair: engine::Result<Option<(Bytes, Bytes)>>) -> Option<String> {
    pair.unwrap().map(|(key, _)| String::from_utf8(key.to_vec()).unwrap())
}

fn batch_is_atomic_and_later_changes_win(kind: Kind) {
    let fixture = Fixture::new(kind);
    let engine = fixture.engine();
    put(engine, Cf::Lock, "gone", "x");
    let mut batch = Batch::new();
    batch.put(Cf::Default, "a", "first");
    batch.put(Cf::Default, "a", "second");
    batch.put(Cf::Write, "a", "other family");
    batch.put(Cf::Default, "b", "x");
    batch.delete(Cf::Default, "b");
    batch.delete(Cf::Default, "c");
    batch.put(Cf::Default, "c", "back");
    batch.delete(Cf::Lock, "gone");
    batch.put(Cf::Local, "empty value", "");
    engine.write(batch).unwrap();
    engine.write(Batch::new()).unwrap();
    assert_eq!(get(engine, Cf::Default, "a").as_deref(), Some("second"));
    assert_eq!(get(engine, Cf::Write, "a").as_deref(), Some("other family"));
    assert_eq!(get(engine, Cf::Default, "b"), None);
    assert_eq!(get(engine, Cf::Default, "c").as_deref(), Some("back"));
    assert_eq!(get(engine, Cf::Lock, "gone"), None);
    assert_eq!(get(engine, Cf::Lock, "a"), None);
    assert_eq!(get(engine, Cf::Local, ""), None);
    assert_eq!(get(engine, Cf::Local, "empty value").as_deref(), Some(""));
}

/// Writes until tables were flushed and compacted a few times.
fn churn(engine: &Arc<dyn Engine>, value: &str) {
    for round in 0..400 {
        let mut batch = Batch::new();
        for number in 0..10 {
            batch.put(
                Cf::Default,
                format!("k{:03}", (round * 7 + number * 31) % 300),
                format!("{value}{}", "x".repeat(100)),
            );
        }
        engine.write(batch).unwrap();
    }
}

fn snapshot_keeps_its_view(kind: Kind) {
    let fixture = Fixture::new(kind);
    let engine = fixture.engine();
    churn(engine, "one");
    put(engine, Cf::Local, "l", "one");
    let first = engine.snapshot();
    let before = contents(&*first, Cf::Default);
    assert_eq!(before.len(), 300);
    churn(engine, "two");
    put(engine, Cf::Local, "l", "two");
    engine.delete_range(Cf::Default, b"k1", b"k2").unwrap();
    let second = engine.snapshot();
    engine
        .ingest(
            Cf::Default,
            &mut (0..300).map(|n| (format!("k{n:03}").into(), "three".into())),
        )
        .unwrap();
    churn(engine, "four");
    assert_eq!(contents(&*first, Cf::Default), before);
    assert_eq!(first.get(Cf::Local, b"l").unwrap().as_deref(), Some(b"one".as_slice()));
    assert_eq!(
        first.get(Cf::Default, b"k150").unwrap().map(|v| v[..3].to_vec()),
        Some(b"one".to_vec())
    );
    let middle = contents(&*second, Cf::Default);
    assert_eq!(middle.len(), 200);
    assert!(middle.values().all(|value| value.starts_with(b"two")));
    assert!(
        contents(&*engine.snapshot(), Cf::Default)
            .values()
            .all(|value| value.starts_with(b"four"))
    );
}

fn gets_that_are_repeated_follow_the_changes(kind: Kind) {
    let fixture = Fixture::new(kind);
    let engine = fixture.engine();
    let mut views = Vec::new();
    for value in ["one", "two", "three"] {
        put(engine, Cf::Default, "a", value);
        churn(engine, value);
        views.push((engine.snapshot(), value));
        for (view, value) in views.iter().flat_map(|view| [view; 2]) {
            assert_eq!(view.get(Cf::Default, b"a").unwrap().as_deref(), Some(value.as_bytes()));
        }
    }
    engine.delete_range(Cf::Default, b"a", b"b").unwrap();
    churn(engine, "four");
    assert_eq!(get(engine, Cf::Default, "a"), None);
}

fn cursor_moves_both_ways_within_bounds(kind: Kind) {
    let fixture = Fixture::new(kind);
    let engine = fixture.engine();
    for key in ["a", "b", "bb", "c", "d", "e"] {
        put(engine, Cf::Default, key, key);
    }
    put(engine, Cf::Write, "bc", "other family");
    let snapshot = engine.snapshot();
    assert_eq!(keys(&*snapshot, Cf::Default, "", ""), ["a", "b", "bb", "c", "d", "e"]);
    assert_eq!(keys(&*snapshot, Cf::Default, "b", "d"), ["b", "bb", "c"]);
    assert_eq!(keys(&*snapshot, Cf::Default, "c", "b"), [] as [&str; 0]);
    assert_eq!(keys(&*snapshot, Cf::Default, "c", "c"), [] as [&str; 0]);
    assert_eq!(keys(&*snapshot, Cf::Default, "f", ""), [] as [&str; 0]);

    let mut cursor = snapshot.cursor(Cf::Default, b"b", b"e").unwrap();
    assert_eq!(
        key_of(cursor.prev()).as_deref(),
        Some("d"),
        "a fresh cursor goes back from the end"
    );
    assert_eq!(key_of(cursor.prev()).as_deref(), Some("c"));
    assert_eq!(key_of(cursor.next()).as_deref(), Some("d"), "and turns");
    assert_eq!(key_of(cursor.next()), None);
    assert_eq!(key_of(cursor.next()), None, "past the end it stays");
    assert_eq!(key_of(cursor.prev()), None);
    assert_eq!(
        key_of(cursor.seek(b"")).as_deref(),
        Some("b"),
        "a seek before the range finds its first"
    );
    assert_eq!(key_of(cursor.prev()), None);
    assert_eq!(key_of(cursor.seek(b"ba")).as_deref(), Some("bb"));
    assert_eq!(key_of(cursor.prev()).as_deref(), Some("b"));
    assert_eq!(key_of(cursor.next()).as_deref(), Some("bb"));
    assert_eq!(key_of(cursor.seek(b"e")), None, "the end is outside");
    assert_eq!(
        key_of(cursor.seek_for_prev(b"zz")).as_deref(),
        Some("d"),
        "a seek behind the range finds its last"
    );
    assert_eq!(key_of(cursor.seek_for_prev(b"c")).as_deref(), Some("c"));
    assert_eq!(key_of(cursor.seek_for_prev(b"c")).as_deref(), Some("c"));
    assert_eq!(key_of(cursor.next()).as_deref(), Some("d"));
    assert_eq!(key_of(cursor.seek_for_prev(b"ba")).as_deref(), Some("b"));
    assert_eq!(key_of(cursor.seek_for_prev(b"a")), None);
    let mut all = snapshot.cursor(Cf::Default, b"", b"").unwrap();
    assert_eq!(key_of(all.seek_for_prev(b"")), None);
    assert_eq!(key_of(all.seek_for_prev(b"\xff\xff")).as_deref(), Some("e"));
}

fn cursor_is_reused_for_many_seeks(kind: Kind) {
    let fixture = Fixture::new(kind);
    let engine = fixture.engine();
    churn(engine, "v");
    let snapshot = engine.snapshot();
    let mut cursor = snapshot.cursor(Cf::Default, b"", b"").unwrap();
    for step in [1i64, 3, 17, 100, -1, -3, -17, -100] {
        for number in 0..600i64 {
            let at = (number * step).rem_euclid(300);
            let key = format!("k{at:03}");
            assert_eq!(key_of(cursor.seek(key.as_bytes())), Some(key.clone()));
            let between = format!("k{at:03}+");
            let next = (at < 299).then(|| format!("k{:03}", at + 1));
            assert_eq!(key_of(cursor.seek(between.as_bytes())), next);
            assert_eq!(key_of(cursor.seek_for_prev(between.as_bytes())), Some(key.clone()));
            assert_eq!(key_of(cursor.seek_for_prev(key.as_bytes())), Some(key));
        }
    }
}

fn bounds_may_be_longer_than_keys(kind: Kind) {
    let fixture = Fixture::new(kind);
    let engine = fixture.engine();
    let longest = "k".repeat(KEY_BYTES_MAX);
    for key in ["a", "k", &longest, "l"] {
        put(engine, Cf::Default, key, "1");
    }
    let long_bound = longest.clone() + &"k".repeat(9000);
    let snapshot = engine.snapshot();
    assert_eq!(keys(&*snapshot, Cf::Default, &long_bound, ""), ["l"]);
    assert_eq!(keys(&*snapshot, Cf::Default, "", &long_bound), ["a", "k", &longest]);
    assert!(keys(&*snapshot, Cf::Default, &long_bound, &format!("{long_bound}k")).is_empty());
    engine.approximate_size(Cf::Default, long_bound.as_bytes(), b"").unwrap();
    engine.delete_range(Cf::Default, b"k", long_bound.as_bytes()).unwrap();
    assert_eq!(keys(&*engine.snapshot(), Cf::Default, "", ""), ["a", "l"]);
}

fn delete_range_spares_neighbours(kind: Kind) {
    let mut fixture = Fixture::new(kind);
    let engine = fixture.engine();
    for number in 0..3000 {
        put(engine, Cf::Default, &format!("k{number:04}"), &"x".repeat(100));
    }
    put(engine, Cf::Lock, "k1500", "other family");
    engine.delete_range(Cf::Default, b"k1000", b"k2000").unwrap();
    let left = keys(&*engine.snapshot(), Cf::Default, "", "");
    assert_eq!(left.len(), 2000);
    assert!(left.iter().all(|key| !("k1000".."k2000").contains(&key.as_str())));
    put(engine, Cf::Default, "k1500", "again");
    engine.delete_range(Cf::Default, b"k2000", b"k1000").unwrap();
    engine.delete_range(Cf::Default, b"zz", b"").unwrap();
    assert_eq!(get(engine, Cf::Default, "k1500").as_deref(), Some("again"));
    assert_eq!(get(engine, Cf::Lock, "k1500").as_deref(), Some("other family"));
    engine.delete_range(Cf::Default, b"k2000", b"").unwrap();
    fixture.reopen();
    let left = keys(&*fixture.engine().snapshot(), Cf::Default, "", "");
    assert_eq!(left.len(), 1001);
}

fn ingest_few_and_many(kind: Kind) {
    let mut fixture = Fixture::new(kind);
    let engine = fixture.engine();
    put(engine, Cf::Default, "k00005", "old");
    put(engine, Cf::Default, "other", "kept");
    let before = engine.snapshot();
    engine.ingest(Cf::Default, &mut std::iter::empty()).unwrap();
    engine
        .ingest(Cf::Default, &mut (0..10).map(|n| (format!("k{n:05}").into(), "few".into())))
        .unwrap();
    assert_eq!(get(engine, Cf::Default, "k00005").as_deref(), Some("few"));
    put(engine, Cf::Default, "k00006", "newer");
    let many = || (0..20_000).map(|n| (format!("k{n:05}").into(), Bytes::from(format!("many{}", "y".repeat(100)))));
    engine.ingest(Cf::Default, &mut many()).unwrap();
    put(engine, Cf::Default, "k00007", "newest");
    assert_eq!(
        before.get(Cf::Default, b"k00005").unwrap().as_deref(),
        Some(b"old".as_slice())
    );
    assert_eq!(keys(&*before, Cf::Default, "", ""), ["k00005", "other"]);
    drop(before);
    fixture.engine().sync().unwrap();
    for again in 0..2 {
        let engine = fixture.engine();
        let found = contents(&*engine.snapshot(), Cf::Default);
        assert_eq!(found.len(), 20_001, "opened {again} times more");
        assert!(get(engine, Cf::Default, "k00006").unwrap().starts_with("many"));
        assert_eq!(get(engine, Cf::Default, "k00007").as_deref(), Some("newest"));
        assert_eq!(get(engine, Cf::Default, "other").as_deref(), Some("kept"));
        fixture.reopen();
    }
}

fn ingest_rejects_unsorted_keys(kind: Kind) {
    for first in ["b", "a"] {
        let fixture = Fixture::new(kind);
        let pairs = [(Bytes::from(first), Bytes::new()), (Bytes::from("a"), Bytes::new())];
        let engine = fixture.engine().clone();
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(move || {
            engine.ingest(Cf::Default, &mut pairs.into_iter())
        }));
        assert!(outcome.is_err(), "{first}, then a");
    }
}

fn sizes_are_about_right(kind: Kind) {
    let fixture = Fixture::new(kind);
    let engine = fixture.engine();
    let mut random = 1u64;
    let mut noise = || {
        let bytes = (0..1000).map(|_| {
            random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            (random >> 56) as u8
        });
        Bytes::from_iter(bytes)
    };
    let mut check = |engine: &Arc<dyn Engine>, what: &str, rounds: u64| {
        for round in 0..rounds {
            for (letter, count) in [("a", 8), ("b", 2), ("d", 6)] {
                for number in 0..count {
                    let mut batch = Batch::new();
                    batch.put(
                        Cf::Default,
                        format!("{letter}{:05}", (number * 7919 + round) % 100_000),
                        noise(),
                    );
                    engine.write(batch).unwrap();
                }
            }
        }
        let size = |start: &str, end: &str| {
            engine
                .approximate_size(Cf::Default, start.as_bytes(), end.as_bytes())
                .unwrap()
        };
        let total = size("", "");
        assert!(total > 0, "{what}");
        let sum = size("", "b") + size("b", "c") + size("c", "d") + size("d", "");
        assert!(sum.abs_diff(total) <= total / 5, "{what}: parts {sum}, all {total}");
        assert!(
            size("a", "b") > size("b", "c"),
            "{what}: {} and {}",
            size("a", "b"),
            size("b", "c")
        );
        assert!(
            size("c", "d") <= total / 4,
            "{what}: {} of {total} where nothing is",
            size("c", "d")
        );
        assert_eq!(size("b", "a"), 0);
        assert_eq!(engine.approximate_size(Cf::Lock, b"", b"").unwrap(), 0);
        total
    };
    let little = check(engine, "in memory", 2);
    assert!((16_000..64_000).contains(&little), "32 kB take {little}");
    let much = check(engine, "on disk", 200);
    assert!((1_600_000..6_400_000).contains(&much), "3.2 MB take {much}");
    if kind != Kind::Memory {
        assert!(
            (1_600_000..16_000_000).contains(&engine.disk_bytes()),
            "{}",
            engine.disk_bytes()
        );
    }
}

fn empty_and_long_keys_are_rejected(kind: Kind) {
    let fixture = Fixture::new(kind);
    let engine = fixture.engine();
    let mut batch = Batch::new();
    batch.put(Cf::Default, vec![b'k'; KEY_BYTES_MAX], "fits");
    engine.write(batch).unwrap();
    for bad in [vec![b'k'; KEY_BYTES_MAX + 1], vec![]] {
        let mut batch = Batch::new();
        batch.put(Cf::Default, "short", "x");
        batch.put(Cf::Default, bad.clone(), "refused");
        assert!(matches!(engine.write(batch), Err(Error::Backend { .. })));
        let outcome = engine.ingest(Cf::Default, &mut [(Bytes::from(bad), Bytes::from("refused"))].into_iter());
        assert!(matches!(outcome, Err(Error::Backend { .. })));
    }
    assert_eq!(get(engine, Cf::Default, "short"), None, "a rejected batch writes nothing");
    churn(engine, "v");
    assert_eq!(
        engine.get(Cf::Default, &[b'k'; KEY_BYTES_MAX]).unwrap().as_deref(),
        Some(b"fits".as_slice())
    );
    assert_eq!(engine.get(Cf::Default, &[b'k'; KEY_BYTES_MAX + 1]).unwrap(), None);
}

fn reopen_keeps_everything(kind: Kind) {
    let mut fixture = Fixture::new(kind);
    let mut model = Model::default();
    for round in 0..6u32 {
        for number in 0..200u32 {
            let mut batch = Batch::new();
            for cf in Cf::ALL {
                let key = format!("{}", (number * 37 + round * 11 + cf as u32) % 500);
                if (number + round).is_multiple_of(5) {
                    model[cf as usize].remove(key.as_bytes());
                    batch.delete(cf, key);
                } else {
                    let value = format!("{round}-{number}-{}", "z".repeat(number as usize));
                    model[cf as usize].insert(key.clone().into(), value.clone().into());
                    batch.put(cf, key, value);
                }
            }
            fixture.engine().write(batch).unwrap();
        }
        if round.is_multiple_of(2) {
            fixture.engine().sync().unwrap();
        }
        fixture.reopen();
        assert_same(&*fixture.engine().snapshot(), &model, &format!("round {round}"));
    }
}

fn readers_see_batches_whole(kind: Kind) {
    let fixture = Fixture::new(kind);
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let engine = fixture.engine();
                let number = |value: Option<Bytes>| value.map_or(0, |v| u64::from_be_bytes(v[..8].try_into().unwrap()));
                let mut newest = 0;
                while !done.load(Ordering::Relaxed) {
                    let snapshot = engine.snapshot();
                    let seen = Cf::ALL.map(|cf| number(snapshot.get(cf, b"same").unwrap()));
                    assert!(seen.iter().all(|n| *n == seen[0]), "{seen:?}");
                    assert!(seen[0] >= newest, "went back from {newest} to {}", seen[0]);
                    newest = seen[0];
                    let ascending =
                        [Cf::Local, Cf::Write, Cf::Lock, Cf::Default].map(|cf| number(engine.get(cf, b"same").unwrap()));
                    assert!(ascending.is_sorted(), "{ascending:?}");
                    newest = newest.max(ascending[3]);
                }
            });
        }
        let engine = fixture.engine();
        for n in 1..=6000u64 {
            let mut batch = Batch::new();
            for cf in Cf::ALL {
                batch.put(cf, "same", n.to_be_bytes().to_vec());
            }
            batch.put(Cf::Default, format!("filler{}", n * 7919 % 1000), vec![7; 200]);
            engine.write(batch).unwrap();
        }
        done.store(true, Ordering::Relaxed);
    });
}

fn syncs_from_many_threads(kind: Kind) {
    let mut fixture = Fixture::new(kind);
    let synced = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let (engine, synced) = (fixture.engine(), &synced);
            scope.spawn(move || {
                for number in 0..20 {
                    put(engine, Cf::Default, &format!("{thread}-{number}"), "v");
                    engine.sync().unwrap();
                    synced.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
    });
    assert_eq!(synced.into_inner(), 160);
    fixture.reopen();
    assert_eq!(contents(&*fixture.engine().snapshot(), Cf::Default).len(), 160);
}

#[derive(Clone, Debug)]
enum Action {
    Write(Vec<(usize, String, Option<String>)>),
    DeleteRange(usize, String, String),
    Ingest(usize, std::collections::BTreeMap<String, String>),
    Snapshot,
    Forget,
    Sync,
    Reopen,
    Walk(usize, String, String, Vec<Move>),
}

#[derive(Clone, Debug)]
enum Move {
    Next,
    Prev,
    Seek(String),
    SeekForPrev(String),
}

fn key() -> impl Strategy<Value = String> {
    "[a-d]{1,3}"
}

fn bound() -> impl Strategy<Value = String> {
    "[a-d]{0,3}"
}

fn action() -> impl Strategy<Value = Action> {
    let value = prop_oneof![4 => "[x-z]{0,4}", 1 => "[x-z]{4}".prop_map(|s| s.repeat(2000))];
    let change = (0..Cf::ALL.len(), key(), prop::option::weighted(0.7, value.clone()));
    let step = prop_oneof![
        4 => Just(Move::Next),
        4 => Just(Move::Prev),
        2 => bound().prop_map(Move::Seek),
        2 => bound().prop_map(Move::SeekForPrev),
    ];
    prop_oneof![
        12 => prop::collection::vec(change, 1..8).prop_map(Action::Write),
        1 => (0..Cf::ALL.len(), bound(), bound()).prop_map(|(cf, a, b)| Action::DeleteRange(cf, a, b)),
        1 => (0..Cf::ALL.len(), prop::collection::btree_map(key(), value, 0..9)).prop_map(|(cf, pairs)| Action::Ingest(cf, pairs)),
        2 => Just(Action::Snapshot),
        1 => Just(Action::Forget),
        1 => Just(Action::Sync),
        1 => Just(Action::Reopen),
        6 => (0..Cf::ALL.len(), bound(), bound(), prop::collection::vec(step, 1..20)).prop_map(|(cf, a, b, moves)| Action::Walk(cf, a, b, moves)),
    ]
}

fn in_range(key: &[u8], start: &str, end: &str) -> bool {
    key >= start.as_bytes() && (end.is_empty() || key < end.as_bytes())
}

/// Applies `moves` to a model cursor over `pairs`, and returns each result.
fn walk_model(pairs: &[(Vec<u8>, Vec<u8>)], moves: &[Move]) -> Vec<Option<(Bytes, Bytes)>> {
    let mut at: Option<Option<usize>> = None;
    let mut found = Vec::new();
    for step in moves {
        let next = match (step, at) {
            (Move::Seek(key), _) => pairs.iter().position(|(k, _)| **k >= *key.as_bytes()),
            (Move::SeekForPrev(key), _) => pairs.iter().rposition(|(k, _)| **k <= *key.as_bytes()),
            (Move::Next, None) => (!pairs.is_empty()).then_some(0),
            (Move::Prev, None) => pairs.len().checked_sub(1),
            (Move::Next, Some(Some(i))) => (i + 1 < pairs.len()).then_some(i + 1),
            (Move::Prev, Some(Some(i))) => i.checked_sub(1),
            (_, Some(None)) => None,
        };
        at = Some(next);
        found.push(next.map(|i| (Bytes::from(pairs[i].0.clone()), Bytes::from(pairs[i].1.clone()))));
    }
    found
}

fn run_walk(snapshot: &dyn Snapshot, model: &Model, cf: usize, start: &str, end: &str, moves: &[Move]) {
    let pairs: Vec<_> = model[cf]
        .iter()
        .filter(|(k, _)| in_range(k, start, end))
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    let mut cursor = snapshot.cursor(Cf::ALL[cf], start.as_bytes(), end.as_bytes()).unwrap();
    let found: Vec<_> = moves
        .iter()
        .map(|step| match step {
            Move::Next => cursor.next().unwrap(),
            Move::Prev => cursor.prev().unwrap(),
            Move::Seek(key) => cursor.seek(key.as_bytes()).unwrap(),
            Move::SeekForPrev(key) => cursor.seek_for_prev(key.as_bytes()).unwrap(),
        })
        .collect();
    assert_eq!(found, walk_model(&pairs, moves), "{moves:?} over {start:?}..{end:?}");

    for forward in [true, false] {
        let mut cursor = snapshot.cursor(Cf::ALL[cf], start.as_bytes(), end.as_bytes()).unwrap();
        let mut visited = Vec::new();
        let mut visit_three = |key: &[u8], value: &[u8]| {
            visited.push((key.to_vec(), value.to_vec()));
            !visited.len().is_multiple_of(3)
        };
        for _ in 0..pairs.len() / 3 + 2 {
            cursor.walk(forward, &mut visit_three).unwrap();
        }
        if !forward {
            visited.reverse();
        }
        assert_eq!(visited, pairs, "walk over {start:?}..{end:?}");
    }
}

fn run_actions(kind: Kind, actions: &[Action]) {
    let mut fixture = Fixture::new(kind);
    let mut model = Model::default();
    let mut snapshots: Vec<(Arc<dyn Snapshot>, Model)> = Vec::new();
    for action in actions {
        let engine = fixture.engine();
        match action {
            Action::Write(changes) => {
                let mut batch = Batch::new();
                for (cf, key, value) in changes {
                    match value {
                        Some(value) => {
                            model[*cf].insert(key.clone().into(), value.clone().into());
                            batch.put(Cf::ALL[*cf], key.clone(), value.clone());
                        }
                        None => {
                            model[*cf].remove(key.as_bytes());
                            batch.delete(Cf::ALL[*cf], key.clone());
                        }
                    }
                }
                engine.write(batch).unwrap();
            }
            Action::DeleteRange(cf, start, end) => {
                engine.delete_range(Cf::ALL[*cf], start.as_bytes(), end.as_bytes()).unwrap();
                model[*cf].retain(|key, _| !in_range(key, start, end));
            }
            Action::Ingest(cf, pairs) => {
                let mut iter = pairs.iter().map(|(k, v)| (Bytes::from(k.clone()), Bytes::from(v.clone())));
                engine.ingest(Cf::ALL[*cf], &mut iter).unwrap();
                model[*cf].extend(pairs.iter().map(|(k, v)| (k.clone().into(), v.clone().into())));
            }
            Action::Snapshot => snapshots.push((engine.snapshot(), model.clone())),
            Action::Forget => drop(snapshots.pop()),
            Action::Sync => engine.sync().unwrap(),
            Action::Reopen => {
                snapshots.clear();
                fixture.reopen();
                assert_same(&*fixture.engine().snapshot(), &model, "reopened");
            }
            Action::Walk(cf, start, end, moves) => {
                run_walk(&*engine.snapshot(), &model, *cf, start, end, moves);
                if let Some((snapshot, model)) = snapshots.first() {
                    run_walk(&**snapshot, model, *cf, start, end, moves);
                }
            }
        }
    }
    assert_same(&*fixture.engine().snapshot(), &model, "at the end");
    for (snapshot, model) in &snapshots {
        assert_same(&**snapshot, model, "in a snapshot");
    }
    for cf in Cf::ALL {
        for (key, value) in &model[cf as usize] {
            assert_eq!(fixture.engine().get(cf, key).unwrap().as_deref(), Some(value.as_slice()));
        }
    }
}

/// Writes garbage under keys that end in `0`, in newer SSTs than those keys' older values.
fn write_garbage(engine: &Arc<dyn Engine>) {
    for value in ["older", "garbage"] {
        for n in 0..200 {
            for cf in [Cf::Write, Cf::Default] {
                put(engine, cf, &format!("{n:03}0"), value);
            }
        }
        write_between(engine);
    }
}

/// Writes more than one memtable of data across the key range.
fn write_between(engine: &Arc<dyn Engine>) {
    for n in 0..200 {
        for cf in [Cf::Write, Cf::Default] {
            put(engine, cf, &format!("{n:03}1"), &"x".repeat(400));
        }
    }
}

/// Drops the garbage, and fails the test if it is shown keys out of order.
fn garbage_filter(is_disordered: Arc<AtomicBool>) -> engine::Filter {
    Arc::new(move || {
        let (is_disordered, mut last) = (is_disordered.clone(), Vec::new());
        Box::new(move |key, value| {
            is_disordered.fetch_or(*key <= *last, Ordering::Relaxed);
            last = key.to_vec();
            value == b"garbage"
        })
    })
}

fn count_ending_in(snapshot: &dyn Snapshot, cf: Cf, digit: char) -> usize {
    keys(snapshot, cf, "", "").iter().filter(|key| key.ends_with(digit)).count()
}

fn write_until_garbage_is_gone(fixture: &Fixture) -> bool {
    (0..500).any(|_| {
        write_between(fixture.engine());
        fixture.let_compact(Cf::Write);
        count_ending_in(&*fixture.engine().snapshot(), Cf::Write, '0') == 0
    })
}

fn compactions_apply_the_filter(kind: Kind) {
    let mut fixture = Fixture::new(kind);
    write_garbage(fixture.engine());
    let is_disordered = Arc::new(AtomicBool::new(false));
    fixture.engine().set_filter(Cf::Write, garbage_filter(is_disordered.clone()));
    assert!(
        write_until_garbage_is_gone(&fixture),
        "garbage stays, or older values came back"
    );
    assert!(!is_disordered.load(Ordering::Relaxed));
    fixture.engine().sync().unwrap();
    fixture.reopen();
    let snapshot = fixture.engine().snapshot();
    let counts = |cf| ['0', '1'].map(|digit| count_ending_in(&*snapshot, cf, digit));
    assert_eq!((counts(Cf::Write), counts(Cf::Default)), ([0, 200], [200, 200]));
}

fn compact_range_applies_the_filter_and_keeps_live_pairs(kind: Kind) {
    let fixture = Fixture::new(kind);
    write_garbage(fixture.engine());
    fixture.engine().set_filter(Cf::Write, garbage_filter(Arc::default()));
    fixture.engine().compact_range(Cf::Write, b"", b"").unwrap();
    let snapshot = fixture.engine().snapshot();
    let count = |digit| count_ending_in(&*snapshot, Cf::Write, digit);
    assert_eq!((count('0'), count('1')), (0, 200));
}

/// Locks follow this pattern. The flush may omit the tombstone only if no SST has the key.
fn put_then_delete_hides_older_values(kind: Kind) {
    let mut fixture = Fixture::new(kind);
    // Writes more than the memtables can hold during a flush.
    let flush = |engine| (0..3).for_each(|_| write_between(engine));
    put(fixture.engine(), Cf::Lock, "stored", "old");
    flush(fixture.engine());
    let before = fixture.engine().snapshot();
    let mut batch = Batch::new();
    for key in ["stored", "new"] {
        batch.put(Cf::Lock, key, "short-lived");
        batch.delete(Cf::Lock, key);
    }
    fixture.engine().write(batch).unwrap();
    flush(fixture.engine());
    assert_eq!(keys(&*before, Cf::Lock, "", ""), ["stored"]);
    assert!(contents(&*fixture.engine().snapshot(), Cf::Lock).is_empty());
    drop(before);
    fixture.engine().sync().unwrap();
    fixture.reopen();
    assert!(contents(&*fixture.engine().snapshot(), Cf::Lock).is_empty());
}

fn a_filter_spares_snapshots_that_are_older(kind: Kind) {
    let fixture = Fixture::new(kind);
    write_garbage(fixture.engine());
    let older = fixture.engine().snapshot();
    fixture.engine().set_filter(Cf::Write, garbage_filter(Arc::default()));
    for _ in 0..30 {
        write_between(fixture.engine());
        fixture.let_compact(Cf::Write);
    }
    let kept = contents(&*older, Cf::Write);
    assert_eq!(kept.values().filter(|value| *value == b"garbage").count(), 200);
    drop(older);
    assert!(write_until_garbage_is_gone(&fixture));
}

fn random_operations_match_a_model(kind: Kind) {
    let cases = if kind == Kind::Memory { 256 } else { 24 };
    let config = ProptestConfig {
        cases,
        failure_persistence: None,
        max_shrink_iters: 2000,
        ..ProptestConfig::default()
    };
    let mut runner = proptest::test_runner::TestRunner::new(config);
    runner
        .run(&prop::collection::vec(action(), 1..120), |actions| {
            run_actions(kind, &actions);
            Ok(())
        })
        .unwrap();
}
