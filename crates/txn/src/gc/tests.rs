mod summaries;

use engine::Cf;
use engine::kv::Modify;

use super::*;
use crate::driver::*;
use crate::scheduler::Config;
use crate::write::{Write, WriteKind};

fn record(changes: &mut Vec<Modify>, user: &str, commit_ts: u64, write: Write) {
    if write.kind == WriteKind::Put && write.short_value.is_none() {
        changes.push(Modify::Put {
            cf: Cf::Default,
            key: key(user).at(write.start_ts),
            value: format!("long value of {}", write.start_ts).into(),
        });
    }
    changes.push(Modify::Put {
        cf: Cf::Write,
        key: key(user).at(Ts(commit_ts)),
        value: write.encode(),
    });
}

fn leader_region(applied: u64) -> LeaderRegion {
    LeaderRegion {
        ctx: Driver::ctx(),
        applied,
    }
}

/// Runs a full round and returns the number of its search steps.
fn collect(driver: &mut Driver, worker: &mut Worker, safe_point: u64) -> u64 {
    collect_at(driver, worker, safe_point, 1)
}

/// Like `collect`, with the given applied index.
fn collect_at(driver: &mut Driver, worker: &mut Worker, safe_point: u64, applied: u64) -> u64 {
    assert!(worker.needs_round(&Ts(safe_point).into()));
    let mut effects = worker.step(
        driver.now,
        Event::SafePoint {
            safe_point: Ts(safe_point).into(),
            regions: vec![leader_region(applied)],
        },
    );
    let mut slices = 0;
    while let Some((_, work)) = effects.work.take() {
        let event = match work {
            Work::Search(search) => {
                slices += 1;
                Event::Searched(search.step(&*driver.view()))
            }
            Work::Collect(command) => Event::Collected(driver.try_run(command)),
        };
        driver.advance(3);
        effects = worker.step(driver.now, event);
        if let Some(at) = effects.wake_at {
            assert!(effects.work.is_none(), "the worker sleeps");
            driver.advance(at.since(driver.now).as_millis() as u64 + 1);
            effects = worker.step(driver.now, Event::Tick);
        }
    }
    assert_eq!(worker.done(), Ts(safe_point));
    slices
}

/// Simulates a compaction of the records that `takes` selects. Returns the number of dropped records.
fn compact(driver: &Driver, safe_point: u64, mut takes: impl FnMut(&[u8]) -> bool) -> usize {
    let (engine, mut dropped) = (driver.kv.engine(), engine::Batch::new());
    let mut cursor = engine.snapshot().cursor(Cf::Write, b"", b"").expect("memory reads");
    let mut is_garbage = garbage_filter(Cf::Write, Ts(safe_point));
    while let Some((key, record)) = cursor.next().expect("memory reads") {
        if takes(&key) && is_garbage(&key, &record) {
            dropped.delete(Cf::Write, key);
        }
    }
    let count = dropped.len();
    engine.write(dropped).expect("MemKv accepts the write");
    count
}

fn short(ts: u64) -> Write {
    Write::new(WriteKind::Put, Ts(ts), Some("v".into()))
}

fn rows(driver: &Driver, cf: Cf) -> usize {
    let mut cursor = driver.view().cursor(cf, b"", b"").expect("memory reads");
    std::iter::from_fn(|| cursor.next().expect("memory reads")).count()
}

/// Adds records of all kinds, with commit timestamps from 10 to about 100.
fn random_history(random: &mut impl FnMut(u64) -> u64, user: &str, changes: &mut Vec<Modify>) {
    let mut ts = 10;
    for _ in 0..random(12) {
        let start_ts = ts + 1 + random(4);
        let commit_ts = start_ts + 1 + random(4);
        ts = commit_ts;
        let write = match random(6) {
            0 => Write::new(WriteKind::Delete, Ts(start_ts), None),
            1 => Write::new(WriteKind::Lock, Ts(start_ts), None),
            2 => Write::new(WriteKind::Put, Ts(start_ts), None),
            3 => {
                record(changes, user, start_ts, Write::rollback(Ts(start_ts), random(2) == 0));
                continue;
            }
            _ => Write::new(WriteKind::Put, Ts(start_ts), Some(format!("v{start_ts}").into())),
        };
        record(changes, user, commit_ts, write);
    }
}

#[test]
fn reads_at_or_above_the_safe_point_see_the_same_and_garbage_is_gone() {
    for seed in 1..=60u64 {
        let mut draw = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut random = move |below: u64| {
            draw ^= draw << 13;
            draw ^= draw >> 7;
            draw ^= draw << 17;
            (draw >> 11) % below
        };
        let users: Vec<String> = (0..random(40)).map(|at| format!("k{at:02}")).collect();
        let mut driver = Driver::new(Config::default());
        let mut changes = Vec::new();
        users.iter().for_each(|user| random_history(&mut random, user, &mut changes));
        driver.store(changes);
        let safe_point = 20 + random(60);
        let read_all = |driver: &Driver| -> Vec<_> {
            let read = |ts| users.iter().map(move |user| driver.read(user, ts).expect("no locks"));
            (safe_point..=120).flat_map(read).collect()
        };
        let before = read_all(&driver);
        compact(&driver, safe_point, |_| random(2) == 0);
        assert_eq!(read_all(&driver), before, "seed {seed}: after a compaction of some tables");
        let mut worker = Worker::default();
        collect(&mut driver, &mut worker, safe_point);
        assert_eq!(read_all(&driver), before, "seed {seed}: after the search");
        compact(&driver, safe_point, |_| true);
        assert_eq!(read_all(&driver), before, "seed {seed}");
        let mut values = 0;
        for user in &users {
            let history = crate::mvcc::history(&*driver.view(), &key(user), usize::MAX);
            let history = history.expect("memory reads").expect("there is room");
            let old: Vec<_> = history.writes.iter().filter(|(ts, _)| ts.0 <= safe_point).collect();
            let needed = old.iter().all(|(_, write)| write.kind == WriteKind::Put);
            assert!(old.len() <= 1 && needed, "seed {seed}: {user} keeps {old:?}");
            let long = |write: &Write| write.kind == WriteKind::Put && write.short_value.is_none();
            values += history.writes.iter().filter(|(_, write)| long(write)).count();
        }
        assert_eq!(rows(&driver, Cf::Default), values, "seed {seed}: values without a record");
        assert!(!worker.needs_round(&Ts(safe_point).into()) && worker.needs_round(&Ts(safe_point + 1).into()));
    }
}

/// A delete hides more versions than one slice removes. The remaining versions must stay hidden.
#[test]
fn a_delete_is_collected_after_the_versions_that_it_hides() {
    let mut driver = Driver::new(Config::default());
    let name = "long".repeat(500);
    let mut changes = Vec::new();
    for ts in 1..=400 {
        let value = format!("v{ts}").into();
        record(
            &mut changes,
            &name,
            10 * ts + 1,
            Write::new(WriteKind::Put, Ts(10 * ts), Some(value)),
        );
    }
    record(&mut changes, &name, 5001, Write::new(WriteKind::Delete, Ts(5000), None));
    driver.store(changes);
    let (mut is_done, mut slices) = (false, 0);
    while !is_done {
        slices += 1;
        let command = Command::Gc {
            safe_point: Ts(6000).into(),
            keys: vec![key(&name)],
        };
        let Output::GcProgress { keys_done, .. } = driver.must(command) else {
            panic!("not collected");
        };
        assert_eq!(driver.read(&name, 6000).expect("no locks"), None, "after {slices} slices");
        is_done = keys_done == 1;
    }
    assert!(slices > 3, "{slices}");
    assert_eq!(rows(&driver, Cf::Write), 0);
}

#[test]
fn many_keys_are_collected_in_slices_with_pauses() {
    let mut driver = Driver::new(Config::default());
    let mut changes = Vec::new();
    for at in 0..1000 {
        for ts in [10, 20, 30] {
            let write = Write::new(WriteKind::Put, Ts(ts), Some("v".into()));
            record(&mut changes, &format!("k{at:04}"), ts + 1, write);
        }
    }
    driver.store(changes);
    let mut worker = Worker::default();
    let slices = collect(&mut driver, &mut worker, 100);
    assert!(slices >= 4, "{slices}");
    let counts = Counts {
        deleted: 2000,
        regions_done: 1,
        regions_skipped: 0,
    };
    assert_eq!((worker.counts(), rows(&driver, Cf::Write)), (counts, 1000));
}

/// Otherwise every round would read all data in the store.
#[test]
fn clean_regions_are_scanned_only_when_written_or_due() {
    let mut driver = Driver::new(Config::default());
    let mut changes = Vec::new();
    record(&mut changes, "a", 11, short(10));
    record(&mut changes, "a", 41, short(40));
    driver.store(changes);
    let mut worker = Worker::default();
    let mut slices = |driver: &mut Driver, safe_point, applied| collect_at(driver, &mut worker, safe_point, applied);
    assert_eq!(slices(&mut driver, 20, 1), 1);
    assert_eq!(slices(&mut driver, 40, 1), 0, "what is older is still read");
    assert_eq!(slices(&mut driver, 41, 1), 1, "the older version goes");
    assert_eq!(rows(&driver, Cf::Write), 1);
    assert_eq!(slices(&mut driver, 42, 2), 1, "GC wrote to the region");
    assert_eq!(slices(&mut driver, 90, 2), 0);
    assert_eq!(slices(&mut driver, 91, 3), 1, "a client wrote to the region");
}

#[test]
fn the_search_skips_versions_above_the_safe_point() {
    let mut driver = Driver::new(Config::default());
    let mut changes = Vec::new();
    for ts in 1..=100 {
        record(
            &mut changes,
            "hot",
            10 * ts + 1,
            Write::new(WriteKind::Put, Ts(10 * ts), Some("v".into())),
        );
    }
    record(&mut changes, "next", 5, Write::rollback(Ts(5), true));
    driver.store(changes);
    let mut worker = Worker::default();
    collect(&mut driver, &mut worker, 201);
    assert_eq!(
        rows(&driver, Cf::Write),
        82,
        "nineteen versions are gone; the rollback is left to compactions"
    );
}

/// Creates 100 keys, of which `overwritten` have an older version.
fn with_old_versions(overwritten: usize) -> Driver {
    let (driver, mut changes) = (Driver::new(Config::default()), Vec::new());
    for at in 0..100 {
        record(&mut changes, &format!("k{at:02}"), 21, short(20));
        if at < overwritten {
            record(&mut changes, &format!("k{at:02}"), 11, short(10));
        }
    }
    driver.store(changes);
    driver
}

#[test]
fn only_sparse_garbage_is_left_to_compactions() {
    for (overwritten, searched, compacted) in [(33, 0, 33), (34, 34, 0)] {
        let (mut driver, mut worker) = (with_old_versions(overwritten), Worker::default());
        collect(&mut driver, &mut worker, 30);
        assert_eq!(worker.counts().deleted, searched);
        assert_eq!(compact(&driver, 30, |_| true), compacted);
        assert_eq!(rows(&driver, Cf::Write), 100);
    }
}

#[test]
fn deletes_and_long_values_are_left_to_the_search() {
    let (mut driver, mut changes) = (with_old_versions(0), Vec::new());
    record(&mut changes, "k00", 11, Write::new(WriteKind::Put, Ts(10), None));
    record(&mut changes, "gone", 11, Write::new(WriteKind::Delete, Ts(10), None));
    driver.store(changes);
    assert_eq!(compact(&driver, 30, |_| true), 0);
    collect(&mut driver, &mut Worker::default(), 30);
    assert_eq!((rows(&driver, Cf::Write), rows(&driver, Cf::Default)), (100, 0));
}

/// The leader's compaction has dropped a put that another replica still holds.
#[test]
fn a_deleted_key_does_not_reappear_on_an_uncompacted_replica() {
    let mut changes = Vec::new();
    record(&mut changes, "k", 11, short(10));
    record(&mut changes, "k", 21, Write::new(WriteKind::Delete, Ts(20), None));
    let [mut leader, follower] = [(); 2].map(|()| Driver::new(Config::default()));
    leader.store(changes.clone());
    follower.store(changes);
    assert_eq!(compact(&leader, 30, |_| true), 1);
    leader.hold_writes = true;
    leader.submit(Command::Gc {
        safe_point: Ts(30).into(),
        keys: vec![key("k")],
    });
    follower.store(leader.held.pop_front().expect("the delete is collected").changes);
    assert_eq!(rows(&follower, Cf::Write), 0);
}

#[test]
fn compactions_keep_pairs_that_are_not_transaction_records() {
    let rollback = Write::rollback(Ts(5), false).encode();
    let at_5 = |encoded: &'static [u8]| engine::keys::data_key(&crate::Key::from_encoded(encoded.into()).at(Ts(5)));
    let of_txn = engine::keys::data_key(&key("k").at(Ts(5)));
    assert!(garbage_filter(Cf::Write, Ts(30))(&of_txn, &rollback));
    assert!(!garbage_filter(Cf::Default, Ts(30))(&of_txn, &rollback));
    assert!(!garbage_filter(Cf::Write, Ts(30))(&of_txn, b"damaged"));
    assert!(!garbage_filter(Cf::Write, Ts(30))(&at_5(b"a raw key"), &rollback));
    assert!(!garbage_filter(Cf::Write, Ts(30))(b"z", &rollback));
}

#[test]
fn transient_failures_are_retried_and_moved_regions_are_skipped() {
    let mut worker = Worker::default();
    let now = MonoTime(1_000_000_000);
    let regions = vec![leader_region(1), leader_region(1)];
    let begin = Event::SafePoint {
        safe_point: Ts(9).into(),
        regions,
    };
    assert!(worker.step(now, begin).work.is_some());
    let error = |source| Event::Searched(Err(Error::Region { proposed: false, source }));
    let paused = worker.step(now, error(kv::Error::StaleCommand));
    assert_eq!((paused.work, paused.wake_at), (None, Some(now + RETRY_BACKOFF)));
    assert!(worker.step(now, Event::Tick).work.is_none(), "not yet");
    assert!(worker.step(now + RETRY_BACKOFF, Event::Tick).work.is_some());
    let moved = kv::Error::NotLeader {
        region: base::RegionId(1),
        leader: None,
    };
    let next = worker.step(now + RETRY_BACKOFF, error(moved));
    let Some((_, Work::Search(search))) = next.work else {
        panic!("the other region is not searched");
    };
    let done = Event::Searched(search.step(&*Driver::new(Config::default()).view()));
    assert!(worker.step(now + RETRY_BACKOFF, done).work.is_none());
    let counts = Counts {
        deleted: 0,
        regions_done: 1,
        regions_skipped: 1,
    };
    assert_eq!((worker.counts(), worker.done()), (counts, Ts(9)));
}
