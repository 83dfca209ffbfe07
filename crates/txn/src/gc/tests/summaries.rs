//! Runs the readers of summaries on the `lsm` engine: GC, the search for expired keys, and the scans for changes. A model
//! compares them with full scans, and the other tests count the records that they read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use base::expiry::Expiry;
use base::{ByteSize, StoreId, WallTime};
use bytes::Bytes;
use engine::keys::data_key;
use engine::kv::{MemKv, RegionView, expiries, memory};
use engine::summary::{Slice, Summary};
use engine::{Cursor, Engine, EngineConfig, LsmEngine, Snapshot};

use super::*;
use crate::Key;
use crate::mvcc::{self, ChangeSink, ExpiredSlice, ExpirySearch, Version};

/// Expired keys, each with its commit timestamp.
type Expired = BTreeSet<(Key, Ts)>;

type Moved = engine::Result<Option<(Bytes, Bytes)>>;

/// A snapshot or a cursor that counts its moves.
struct Counted<T>(T, Arc<AtomicU64>);

/// A snapshot in which these SSTs have no summaries, like those that earlier releases have written.
struct Unsummarized(Arc<dyn Snapshot>, BTreeSet<u64>);

struct Replica {
    driver: Driver,
    engine: Arc<LsmEngine>,
    worker: Worker,
    applied: u64,
    moves: Arc<AtomicU64>,
    unsummarized: BTreeSet<u64>,
    _dir: tempfile::TempDir,
}

/// What an incremental backup gets. It interrupts the scan after every few keys.
#[derive(Default)]
struct Increment {
    changes: Vec<String>,
    /// The puts that are visible in only one of the snapshots.
    difference: Vec<(Vec<u8>, bool)>,
    keys: u64,
}

impl Snapshot for Counted<Arc<dyn Snapshot>> {
    fn get(&self, cf: Cf, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.0.get(cf, key)
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<Box<dyn Cursor>> {
        Ok(Box::new(Counted(self.0.cursor(cf, start, end)?, self.1.clone())))
    }

    fn slices(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<Vec<Slice>> {
        self.0.slices(cf, start, end)
    }
}

impl Snapshot for Unsummarized {
    fn get(&self, cf: Cf, key: &[u8]) -> engine::Result<Option<Bytes>> {
        self.0.get(cf, key)
    }

    fn cursor(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<Box<dyn Cursor>> {
        self.0.cursor(cf, start, end)
    }

    fn slices(&self, cf: Cf, start: &[u8], end: &[u8]) -> engine::Result<Vec<Slice>> {
        let mut slices = self.0.slices(cf, start, end)?;
        for slice in slices
            .iter_mut()
            .filter(|slice| slice.sst.is_some_and(|sst| self.1.contains(&sst)))
        {
            let known = &slice.summary;
            let pairs = known.entries - known.tombstones;
            slice.summary = Summary {
                entries: known.entries,
                keys: pairs,
                tombstones: known.tombstones,
                garbage: pairs,
                bytes: known.bytes,
                stored_bytes: known.stored_bytes,
                ts_max: known.ts_max,
                ..Summary::unknown()
            };
        }
        Ok(slices)
    }
}

impl<T> Counted<T> {
    fn count(&mut self) -> &mut T {
        self.1.fetch_add(1, Relaxed);
        &mut self.0
    }
}

impl Cursor for Counted<Box<dyn Cursor>> {
    fn seek(&mut self, key: &[u8]) -> Moved {
        self.count().seek(key)
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Moved {
        self.count().seek_for_prev(key)
    }

    fn next(&mut self) -> Moved {
        self.count().next()
    }

    fn prev(&mut self) -> Moved {
        self.count().prev()
    }

    fn bypass_cache(&mut self) {
        self.0.bypass_cache();
    }

    fn skip_versions_up_to(&mut self, ts: u64) {
        self.0.skip_versions_up_to(ts);
    }

    fn skip_expiries_after(&mut self, time: Expiry, is_v2: bool) {
        self.0.skip_expiries_after(time, is_v2);
    }
}

impl ChangeSink for Increment {
    fn proceed(&mut self, _: usize) -> bool {
        self.keys += 1;
        !self.keys.is_multiple_of(50)
    }

    fn on_change(&mut self, version: Version) {
        self.changes.push(format!("{version:?}"));
    }

    fn on_visible(&mut self, versioned_key: &[u8], in_snapshot: bool, in_base: bool) {
        self.difference
            .extend((in_snapshot != in_base).then(|| (versioned_key.to_vec(), in_base)));
    }
}

impl Replica {
    fn new(memtable_bytes: u64) -> Replica {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let config = EngineConfig {
            memtable_size: ByteSize(memtable_bytes),
            blob_threshold: ByteSize(8),
            ..EngineConfig::default()
        };
        let engine = Arc::new(LsmEngine::open_inline(dir.path(), &config).unwrap());
        let mut driver = Driver::new(Config::default());
        driver.kv = Arc::new(MemKv::new(engine.clone(), StoreId(1), vec![memory::region(1, b"", b"")]));
        Replica {
            driver,
            engine,
            worker: Worker::default(),
            applied: 0,
            moves: Arc::default(),
            unsummarized: BTreeSet::new(),
            _dir: dir,
        }
    }

    /// Has the even rows below 20,000, which were committed at 11.
    fn filled(write: &Write) -> Replica {
        let mut replica = Replica::new(64 << 10);
        replica.ingest(&commits((0..10_000).map(|n| (2 * n, write.clone()))));
        replica
    }

    /// Hides the summaries of the SSTs that exist now.
    fn forget_summaries(&mut self) {
        let slices = self.engine.snapshot().slices(Cf::Write, b"z", b"{").unwrap();
        self.unsummarized.extend(slices.iter().filter_map(|slice| slice.sst));
    }

    fn view(&self) -> RegionView {
        let snapshot: Arc<dyn Snapshot> = Arc::new(Unsummarized(self.engine.snapshot(), self.unsummarized.clone()));
        let snapshot = Counted(snapshot, self.moves.clone());
        RegionView::new(Arc::new(snapshot), Arc::new(memory::region(1, b"", b"")), 0)
    }

    fn write(&mut self, changes: &[Modify]) {
        self.driver.store(changes.to_vec());
        self.applied += 1;
    }

    fn ingest(&mut self, changes: &[Modify]) {
        for family in [Cf::Default, Cf::Write] {
            let pairs = BTreeMap::from_iter(changes.iter().filter_map(|change| match change {
                Modify::Put { cf, key, value } if *cf == family => Some((data_key(key), value.clone())),
                _ => None,
            }));
            self.engine.ingest(family, &mut pairs.into_iter()).unwrap();
        }
        self.applied += 1;
    }

    /// Runs a round of GC, and returns its writes.
    fn collect(&mut self, safe_point: SafePoints) -> Vec<Modify> {
        let (regions, mut written) = (vec![leader_region(self.applied)], Vec::new());
        let mut event = Event::SafePoint { safe_point, regions };
        while let Some((_, work)) = self.worker.step(self.driver.now, event).work {
            event = match work {
                Work::Search(search) => Event::Searched(Ok(search.step(&self.view()).unwrap())),
                Work::Collect(command) => {
                    self.driver.hold_writes = true;
                    let call = self.driver.submit(command);
                    written.extend(self.driver.held.iter().flat_map(|write| write.changes.clone()));
                    self.driver.release_writes();
                    self.applied += 1;
                    Event::Collected(self.driver.response(call).unwrap())
                }
            };
        }
        written
    }

    /// Runs a round of GC, and returns the number of records that it has deleted.
    #[track_caller]
    fn collect_within(&mut self, safe_point: u64, moves_max: u64) -> u64 {
        let before = self.worker.counts().deleted;
        self.collect(Ts(safe_point).into());
        self.must_have_moved_at_most(moves_max);
        self.worker.counts().deleted - before
    }

    #[track_caller]
    fn must_have_moved_at_most(&self, moves_max: u64) {
        let moves = self.moves.swap(0, Relaxed);
        assert!(moves <= moves_max, "{moves} moves");
    }

    /// With a checkpoint, it reads as the catch-up of a feed does.
    fn records(&self, checkpoint: Option<Ts>) -> Vec<(Key, Ts, Write)> {
        let mut cursor = kv::RegionSnapshot::cursor(&self.view(), Cf::Write, b"", b"").unwrap();
        if let Some(checkpoint) = checkpoint {
            cursor.skip_versions_up_to(checkpoint.0);
        }
        let records = std::iter::from_fn(|| cursor.next().unwrap()).map(|(versioned, record)| {
            let (key, ts) = Key::split(&versioned).unwrap();
            (key, ts, Write::decode(&record).unwrap())
        });
        records.filter(|(_, ts, _)| Some(*ts) > checkpoint).collect()
    }

    /// Scans for the records that GC must keep. Also counts the garbage that compactions can drop, and the other garbage.
    fn classify(&self, safe_points: &SafePoints) -> (Vec<(Key, Ts)>, u64, u64) {
        let (mut kept, mut deferrable, mut urgent) = (Vec::new(), 0, 0);
        for records in self.records(None).chunk_by(|a, b| a.0 == b.0) {
            let mut filter = GcFilter::new(safe_points.of(records[0].0.encoded()));
            for (key, ts, write) in records {
                match filter.decide(*ts, write) {
                    Decision::Keep => kept.push((key.clone(), *ts)),
                    Decision::Drop => deferrable += 1,
                    Decision::DropWithValue | Decision::DropLast => urgent += 1,
                }
            }
        }
        (kept, deferrable, urgent)
    }

    fn increment(&self, times: (Ts, Ts), skips_unchanged: bool) -> Increment {
        let scan = if skips_unchanged {
            mvcc::scan_changed_keys
        } else {
            mvcc::scan_changes
        };
        let (mut increment, mut next) = (Increment::default(), Some(Bytes::new()));
        while let Some(from) = next {
            next = scan(&self.view(), (&from, b""), times, &mut increment).unwrap();
        }
        increment
    }

    /// Returns the expired keys, the listed ones and the new horizon.
    fn search_expiries(&self, horizon: Expiry, now: WallTime) -> (Expired, Vec<(Key, Expiry)>, Expiry) {
        let search = ExpirySearch::plan(&self.view(), horizon, now).unwrap();
        let (mut expired, mut later, mut next) = (BTreeSet::new(), Vec::new(), Some(Bytes::new()));
        while let Some(from) = next {
            let slice = ExpiredSlice::read(&self.view(), &search, from, now).unwrap();
            expired.extend(slice.expired);
            later.extend(slice.later);
            next = slice.next;
        }
        (expired, later, search.new_horizon)
    }

    fn check_changes(&self, base_ts: Ts, ts: Ts) {
        let [scanned, skipped] = [false, true].map(|skips| self.increment((base_ts, ts), skips));
        assert_eq!((skipped.changes, skipped.difference), (scanned.changes, scanned.difference));
        let newer = self.records(None).into_iter().filter(|(_, ts, _)| *ts > base_ts);
        assert_eq!(self.records(Some(base_ts)), Vec::from_iter(newer));
    }

    fn check_expiries(&self, horizon: Expiry, now: WallTime) {
        let (mut expired, later, new_horizon) = self.search_expiries(horizon, now);
        let mut newest = self.records(None);
        newest.retain(|(.., write)| write.is_version());
        newest.dedup_by_key(|(key, ..)| key.clone());
        for (key, ts, Write { expires_at, .. }) in newest {
            let is_covered = if expires_at.has_passed(now) {
                expired.remove(&(key.clone(), ts))
            } else {
                expires_at >= new_horizon || later.iter().any(|(listed, time)| *listed == key && *time <= expires_at)
            };
            assert!(is_covered || expires_at < horizon, "{key:?} at {ts} was missed");
        }
        assert!(expired.is_empty(), "{expired:?} have not expired");
    }
}

/// The rows from 300 on are in a second keyspace.
fn name(row: u64) -> String {
    format!("x\0\0{}{row:05}", if row < 300 { '\x01' } else { '\x02' })
}

fn long(ts: u64) -> Write {
    Write::new(WriteKind::Put, Ts(ts), None)
}

fn delete(ts: u64) -> Write {
    Write::new(WriteKind::Delete, Ts(ts), None)
}

fn expiring(ts: u64, ms: u64) -> Write {
    Write {
        expires_at: Expiry::from_ms(ms),
        ..short(ts)
    }
}

/// Commits each write one timestamp after its start.
fn commits(writes: impl IntoIterator<Item = (u64, Write)>) -> Vec<Modify> {
    let mut changes = Vec::new();
    for (row, write) in writes {
        record(&mut changes, &name(row), write.start_ts.0 + 1, write);
    }
    changes
}

/// Two replicas compact differently and take turns as the leader. Returns the number of GC's writes.
fn run_model(seed: u64) -> usize {
    let mut draw = seed;
    let mut random = move |below: u64| {
        draw = draw.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (draw >> 33) % below
    };
    let mut replicas = [Replica::new(4 << 10), Replica::new(16 << 10)];
    let base = commits((0..600).map(|row| (row, if row / 100 % 2 == 0 { short(500) } else { long(500) })));
    replicas.iter_mut().for_each(|replica| replica.ingest(&base));
    let (mut points, mut collected) = ([0; 2], 0);
    for step in 0..200 {
        if seed.is_multiple_of(2) && step < 100 {
            replicas[1].forget_summaries();
        }
        let (now, first, count, stride) = (1000 + 10 * step, random(600), 1 + random(12), 1 + random(60));
        let [start, end] = [first, first + 4 * count].map(|row| key(&name(row)).encoded().clone());
        let [leader, follower] = &mut replicas;
        match random(24) {
            0 => {
                let deletion = [Cf::Write, Cf::Default].map(|cf| Modify::DeleteRange {
                    cf,
                    start: start.clone(),
                    end: end.clone(),
                });
                replicas.iter_mut().for_each(|replica| replica.write(&deletion));
            }
            1 | 2 => replicas[random(2) as usize]
                .engine
                .compact_range(Cf::Write, &data_key(&start), &data_key(&end))
                .unwrap(),
            3 => replicas.swap(0, 1),
            4 if step < 100 => leader.worker = Worker::default(),
            4 => {}
            5 => leader.check_changes(Ts(now - 20 - random(600)), Ts(now - random(20))),
            6 => leader.check_expiries(Expiry::from_ms(1 + random(now)), WallTime(now)),
            7..=11 => {
                // In every third run, the keyspaces have different safe points.
                let moved = random(2) as usize;
                points[moved] = (points[moved] + 1).max(now - random(100));
                points = if seed.is_multiple_of(3) { points } else { [points[moved]; 2] };
                let (shared, keyspaces) = (points[0], [(2, points[1])].into());
                let safe_points = SafePoints::from(proto::ferrite_raft::SafePoints {
                    shared,
                    keyspaces,
                    journal_floor: None,
                });
                let (needed, ..) = leader.classify(&safe_points);
                let written = leader.collect(safe_points.clone());
                if !written.is_empty() {
                    follower.write(&written);
                }
                collected += written.len();
                let (_, deferred, _) = leader.classify(&safe_points);
                assert!(deferred < needed.len() as u64 / 2, "step {step}: {deferred} records are left");
                for replica in &replicas {
                    let (kept, _, urgent) = replica.classify(&safe_points);
                    assert!(kept == needed && urgent == 0, "step {step}: {urgent} urgent records are left");
                    install_compaction_filter(&*replica.engine, safe_points.clone());
                }
            }
            action => {
                // An ingestion has an old timestamp, before or after that of the first data. Row 150 gets many versions.
                let (is_ingested, kind) = (action < 14, random(7));
                let ts = if is_ingested { 2 + 4 * step } else { now + 5 };
                let write = match kind {
                    0 => delete(ts),
                    1 => Write::new(WriteKind::Lock, Ts(ts), None),
                    2 => long(ts),
                    3 | 4 => expiring(ts, now - 50 + random(500)),
                    _ => short(ts),
                };
                let rows = BTreeSet::from_iter((0..count).map(|n| first + n * stride).chain((action > 19).then_some(150)));
                let changes = commits(rows.into_iter().map(|row| (row, write.clone())));
                let apply = if is_ingested { Replica::ingest } else { Replica::write };
                replicas.iter_mut().for_each(|replica| apply(replica, &changes));
            }
        }
    }
    for replica in &replicas {
        let long_puts = replica
            .records(None)
            .into_iter()
            .filter(|(.., write)| *write == long(write.start_ts.0));
        assert_eq!(rows(&replica.driver, Cf::Default), long_puts.count());
    }
    collected
}

#[test]
fn summaries_hide_nothing_that_a_scan_finds() {
    for seed in 1..=6 {
        println!("seed {seed}");
        assert!(run_model(seed) > 100);
    }
}

#[test]
fn gc_reads_only_the_new_keys_even_after_a_restart() {
    for (write, moves_max) in [(short(10), 0), (long(10), 12)] {
        let mut replica = Replica::filled(&write);
        assert_eq!(replica.collect_within(20, 0), 0);
        replica.write(&commits([(1, short(30)), (19_001, short(30))]));
        assert_eq!(replica.collect_within(40, moves_max), 0);
        replica.worker = Worker::default();
        assert_eq!(replica.collect_within(41, moves_max), 0);
    }
}

#[test]
fn gc_finds_sparse_garbage_across_ssts_and_examines_it_once() {
    let mut replica = Replica::filled(&long(10));
    replica.ingest(&commits(
        (0..200).map(|n| (100 * n, if n % 2 == 0 { short(30) } else { delete(30) })),
    ));
    assert_eq!(replica.collect_within(30, 0), 0);
    assert_eq!(replica.collect_within(31, 1000), 300);
    assert_eq!(replica.collect_within(32, 0), 0);
}

#[test]
fn a_restart_does_not_reread_the_garbage_that_is_left_to_compactions() {
    let mut replica = Replica::filled(&short(10));
    replica.ingest(&commits((0..500).map(|n| (40 * n, short(30)))));
    replica.engine.compact_range(Cf::Write, b"", b"").unwrap();
    assert_eq!(replica.collect_within(40, 0), 0);
}

#[test]
fn sparse_garbage_is_collected_once_it_adds_up() {
    let mut replica = Replica::filled(&short(10));
    let deleted = [0, 1, 2, 3].map(|round| {
        replica.ingest(&commits((0..1000).map(|n| (20 * n + 2 * round, short(20 + 10 * round)))));
        replica.collect_within(25 + 10 * round, 15_000)
    });
    assert!(deleted[0] == 0 && deleted.iter().sum::<u64>() >= 3500, "{deleted:?}");
}

#[test]
fn gc_reads_ssts_without_summaries_once() {
    let mut replica = Replica::filled(&delete(10));
    replica.forget_summaries();
    assert_eq!(replica.collect_within(20, 11_000), 10_000);
    let mut replica = Replica::filled(&short(10));
    replica.forget_summaries();
    assert_eq!(replica.collect_within(20, 11_000), 0);
    replica.write(&commits([(1, short(30)), (19_001, short(30))]));
    assert_eq!(replica.collect_within(40, 12), 0);
}

#[test]
fn the_history_of_a_key_is_not_read() {
    let mut replica = Replica::new(64 << 10);
    replica.ingest(&commits((1..=20_000).map(|n| (7, short(10 * n)))));
    assert_eq!(replica.collect_within(15, 0), 0);
    assert_eq!(replica.collect_within(215, 20), 20);
    assert_eq!(replica.increment((Ts(199_985), Ts::MAX), true).changes.len(), 1);
    assert_eq!(replica.records(Some(Ts(199_985))).len(), 2);
    replica.must_have_moved_at_most(2000);
}

#[test]
fn increments_feeds_and_the_ttl_sweep_skip_the_other_slices_of_an_sst() {
    let mut replica = Replica::filled(&short(10));
    replica.write(&commits([(2, expiring(30, 500)), (19_002, expiring(30, 500))]));
    for moves_max in [10, 1500] {
        assert_eq!(replica.increment((Ts(20), Ts(40)), true).difference.len(), 4);
        replica.must_have_moved_at_most(moves_max);
        assert_eq!(replica.records(Some(Ts(20))).len(), 2);
        replica.must_have_moved_at_most(moves_max);
        assert_eq!(replica.search_expiries(expiries::UNKNOWN, WallTime(500)).0.len(), 2);
        replica.must_have_moved_at_most(moves_max);
        assert_eq!(
            replica.search_expiries(expiries::UNKNOWN, WallTime(499)).2,
            Expiry::from_ms(500)
        );
        assert_eq!(replica.search_expiries(Expiry::from_ms(501), WallTime(900)).2, Expiry::NEVER);
        replica.must_have_moved_at_most(0);
        replica.engine.compact_range(Cf::Write, b"", b"").unwrap();
    }
}

#[test]
fn deleting_half_of_the_rows_frees_their_space_without_further_writes() {
    for (write, stride) in [(short(10), 4), (long(10), 4), (long(10), 2)] {
        let mut replica = Replica::filled(&write);
        replica.write(&commits((0..5000).map(|n| (stride * n, delete(30)))));
        assert_eq!(replica.collect_within(40, 20_000), 10_000);
        (0..5).for_each(|_| replica.engine.tick().unwrap());

        let mut fresh = Replica::new(64 << 10);
        let left = (0..20_000).step_by(2).filter(|row| row % stride != 0 || row / stride >= 5000);
        fresh.ingest(&commits(left.map(|row| (row, write.clone()))));
        let [bytes, needed] = [&replica, &fresh].map(|Replica { engine, .. }| {
            let files = Cf::TXN
                .into_iter()
                .flat_map(|cf| [engine.sst_paths(cf), engine.blob_paths(cf)].concat());
            files.map(|path| path.metadata().unwrap().len()).sum::<u64>()
        });
        // The engine tolerates a tenth of tombstones, and the records that they delete.
        assert!(bytes * 3 <= needed * 4, "{bytes} bytes instead of {needed}");
    }
}
