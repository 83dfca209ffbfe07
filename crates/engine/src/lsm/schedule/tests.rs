//! Runs the schedule and the write limiter on made-up trees, under virtual time.
//!
//! Keys are uniformly distributed, and every write adds a new key. A thread merges at a fixed speed.

use std::collections::BTreeMap;
use std::time::Duration;

use base::MonoTime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::limiter::Limiter;
use crate::lsm::background::RUNS_MAX;
use crate::lsm::made_up::{MadeUp, keys, span};
use crate::lsm::run::Extent;
use crate::lsm::version::Family;
use crate::{Backlog, Pressure};

const CF: Cf = Cf::Default;
const KEYS: u64 = 1 << 60;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
const STEPS_PER_SECOND: u64 = 10;
/// The bytes that one thread reads in a second.
const MERGE_SPEED: u64 = 200 * MIB;

struct Store {
    ssts: MadeUp,
    version: Version,
    schedule: Schedule,
    conditions: Conditions,
    /// Each with the bytes that it has yet to read.
    running: Vec<(Piece, u64)>,
    limiter: Limiter,
    pressure: Pressure,
    /// The bytes that were written in each second.
    seconds: Vec<u64>,
    peaks: Peaks,
}

#[derive(Debug, Default)]
struct Peaks {
    piece_bytes: u64,
    job_bytes: u64,
    running: usize,
    level0_runs: usize,
}

impl Store {
    /// Starts with `bytes` in the bottom level, and the other levels nearly full.
    fn new(bytes: u64, memtable_bytes: u64, threads: usize, is_burst: bool) -> Store {
        let (ssts, picker, mut version) = (MadeUp::new(), Picker { memtable_bytes }, Version::default());
        let sizes = std::iter::successors(Some(bytes), |bytes| Some(bytes * 99 / 1000));
        for (level, bytes) in (1..=BOTTOM)
            .rev()
            .zip(sizes)
            .filter(|(_, bytes)| *bytes >= 2 * memtable_bytes)
        {
            version[CF].insert(Position::of_level(level), ssts.extents(0..KEYS, bytes, 64 * MIB));
        }
        Store {
            ssts,
            version,
            schedule: Schedule::new(picker, threads),
            conditions: Conditions {
                free_bytes: TIB,
                bursts: [is_burst; Cf::ALL.len()],
            },
            running: Vec::new(),
            limiter: Limiter::default(),
            pressure: Pressure::default(),
            seconds: Vec::new(),
            peaks: Peaks::default(),
        }
    }

    /// Clients try to write `offered` bytes in each second.
    fn run(&mut self, seconds: u64, offered: u64) {
        for _ in 0..seconds {
            let before = self.pressure.written_bytes;
            for step in 0..STEPS_PER_SECOND {
                let now = Duration::from_secs(self.seconds.len() as u64) + Duration::from_millis(step * 1000 / STEPS_PER_SECOND);
                let limit = self.limiter.update(MonoTime::default() + now, &self.pressure, 1);
                self.write(limit.map_or(offered, |limit| offered.min(limit.own)) / STEPS_PER_SECOND);
                self.compact();
            }
            self.seconds.push(self.pressure.written_bytes - before);
        }
    }

    fn write(&mut self, bytes: u64) {
        let (picker, pressure) = (self.schedule.picker, &mut self.pressure);
        pressure.written_bytes += bytes;
        while pressure.written_bytes - pressure.flushed_bytes >= picker.memtable_bytes {
            pressure.flushed_bytes += picker.memtable_bytes;
            let ssts = (self.ssts).spread(0..KEYS, picker.memtable_bytes, picker.table_bytes(&self.version[CF]));
            picker.place(&mut self.version[CF], &ssts, |span| self.schedule.is_reserved(CF, span));
        }
        pressure.memtable_bytes = Backlog {
            current: pressure.written_bytes - pressure.flushed_bytes,
            normal: picker.memtable_bytes,
            limit: 3 * picker.memtable_bytes,
        };
        pressure.level0_runs = Backlog {
            current: self.version.level0_runs_max() as u64,
            normal: LEVEL0_RUNS_MAX as u64,
            limit: RUNS_MAX as u64,
        };
        pressure.debt_bytes = picker.debt(&self.version);
        self.peaks.level0_runs = self.peaks.level0_runs.max(self.version.level0_runs_max());
    }

    fn compact(&mut self) {
        while self.schedule.has_capacity(&self.version)
            && let Some(piece) = self.schedule.start(Pick::OversizedLevel, &self.version, self.conditions)
        {
            assert!(self.running.iter().all(|(other, _)| !other.job.conflicts_with(&piece.job)));
            let bytes = self.input_bytes(&piece.job);
            let rest = self.schedule.pending.last().map_or(0, |job| self.input_bytes(job));
            self.peaks.piece_bytes = self.peaks.piece_bytes.max(bytes);
            self.peaks.job_bytes = self.peaks.job_bytes.max(bytes + rest);
            self.running.push((piece, bytes));
        }
        self.peaks.running = self.peaks.running.max(self.running.len());
        for (piece, left) in std::mem::take(&mut self.running) {
            match left.checked_sub(MERGE_SPEED / STEPS_PER_SECOND) {
                Some(left) if piece.job.kind != Kind::Move => self.running.push((piece, left)),
                _ => self.finish(&piece),
            }
        }
    }

    fn finish(&mut self, piece: &Piece) {
        let job = &piece.job;
        if job.kind == Kind::Move {
            job.apply_move(&mut self.version[CF]);
        } else {
            let table_bytes = self.schedule.picker.table_bytes(&self.version[CF]);
            let outputs = self
                .ssts
                .extents(keys(&job.span()), self.input_bytes(job).max(1), table_bytes);
            self.pressure.compacted_bytes += job.apply(&mut self.version[CF], &job.span(), &[], outputs);
        }
        self.schedule.finish(piece, true);
    }

    fn input_bytes(&self, job: &Job) -> u64 {
        let bytes = |(position, span): &(Position, Span)| -> u64 {
            let extents = self.version[CF]
                .run(*position)
                .into_iter()
                .flat_map(|run| run.overlapping(span));
            extents.map(|extent| extent.narrow(span).bytes).sum()
        };
        job.inputs.iter().map(bytes).sum()
    }

    /// Returns the slowest and the median second after the first `skipped`.
    fn speeds(&self, skipped: usize) -> (u64, u64) {
        let mut seconds = self.seconds[skipped..].to_vec();
        seconds.sort();
        (seconds[0], seconds[seconds.len() / 2])
    }

    fn report(&self) -> String {
        let amplification = self.pressure.compacted_bytes as f64 / self.pressure.flushed_bytes as f64;
        let minutes: Vec<_> = (self.seconds.chunks(60).map(|minute| minute.iter().sum::<u64>() / 60 / MIB)).collect();
        format!(
            "{:?}, amplification {amplification:.1}, MiB/s by minute {minutes:?}",
            self.peaks
        )
    }

    fn assert_bounded(&self) {
        let (picker, report) = (self.schedule.picker, self.report());
        println!("{report}");
        assert!(self.peaks.level0_runs < RUNS_MAX, "the engine has stalled: {report}");
        assert!(
            self.peaks.piece_bytes <= 3 * picker.piece_bytes(&self.version[CF]),
            "{report}"
        );
        assert!(self.peaks.job_bytes <= 16 * picker.level0_bytes_max(), "{report}");
    }

    fn start(&mut self, pick: Pick) -> Option<Piece> {
        self.schedule.start(pick, &self.version, self.conditions)
    }
}

#[test]
fn a_terabyte_takes_steady_writes_without_a_limit() {
    for is_burst in [false, true] {
        let (mut store, offered) = (Store::new(TIB, 128 * MIB, 10, is_burst), 30 * MIB);
        assert!(store.version.extent_count() > 16_000);
        store.run(600, offered);
        store.assert_bounded();
        assert_eq!(store.speeds(0), (offered, offered));
    }
}

#[test]
fn an_overloaded_terabyte_uses_all_threads_and_never_stalls() {
    let mut store = Store::new(TIB, 128 * MIB, 10, true);
    store.run(900, 300 * MIB);
    store.assert_bounded();
    let (slowest, median) = store.speeds(300);
    assert_eq!(store.peaks.running, 10);
    assert!(slowest >= median / 2, "{slowest} against {median}: {}", store.report());
}

#[test]
fn jobs_stay_bounded_with_small_memtables() {
    for bytes in [GIB, TIB] {
        let mut store = Store::new(bytes, 16 * MIB, 2, true);
        store.run(600, 26 * MIB);
        store.assert_bounded();
        let (slowest, median) = store.speeds(0);
        assert!(median >= 25 * MIB && slowest >= median / 3, "{slowest} against {median}");
    }
}

#[test]
fn the_debt_is_paid_when_writes_end() {
    let mut store = Store::new(20 * GIB, 16 * MIB, 4, true);
    let before = store.version[CF].bytes();
    store.run(20, 100 * MIB);
    store.conditions.bursts = Default::default();
    store.run(200, 0);
    assert_eq!((store.pressure.debt_bytes.current, store.running.len()), (0, 0));
    let added = store.version[CF].bytes() - before;
    assert!(added.abs_diff(store.pressure.flushed_bytes) < MIB, "{added}");
}

#[test]
fn the_search_for_tombstones_is_bounded_and_finds_them_anywhere() {
    let mut store = Store::new(TIB, 128 * MIB, 2, false);
    let level0 = store.version[CF].new_level0_position();
    let deletes = store.ssts.with_tombstones(span(KEYS / 2..KEYS / 2 + 1), 100 * MIB, MIB);
    store.version[CF].insert(level0, [Extent::whole(deletes)]);
    let mut search = || Pick::ALL.into_iter().skip(2).find_map(|pick| store.start(pick));
    let (searches, piece) = (0..100).find_map(|searches| Some((searches, search()?))).unwrap();
    assert_eq!(searches, store.version.extent_count() / SEARCH_EXTENTS);
    assert_eq!((piece.job.source(), piece.job.target.level), (level0, BOTTOM));
    store.finish(&piece);
    for _ in 0..=searches {
        assert!(store.schedule.is_searching(&store.version));
        store.start(Pick::DeletedBytes);
    }
    assert!(!store.schedule.is_searching(&store.version));
}

#[test]
fn a_manual_compaction_finishes_the_job_in_its_way_and_then_runs_in_pieces() {
    let (mut store, mut rest) = (Store::new(10 * GIB, 16 * MIB, 2, false), span(0..KEYS));
    store.write(64 * MIB);
    let background = store.start(Pick::OversizedLevel).unwrap();
    assert!(matches!(
        store.schedule.start_manual(&store.version, CF, &rest),
        Turn::Wait | Turn::Help(_)
    ));
    for Running { piece, .. } in std::mem::take(&mut store.schedule.running) {
        store.finish(&piece);
    }
    assert!(background.job.source().level == 0 && !store.schedule.pending.is_empty());
    loop {
        let (piece, next) = match store.schedule.start_manual(&store.version, CF, &rest) {
            Turn::Help(piece) => (piece, Some(rest.start.clone())),
            Turn::Own(piece, next) => (piece, next),
            Turn::Done | Turn::Wait => panic!("there is data, and nothing else is running"),
        };
        assert!(store.input_bytes(&piece.job) < 300 * MIB);
        store.finish(&piece);
        let Some(next) = next else { break };
        rest.start = next;
    }
    assert!(store.version[CF].runs().all(|(position, _)| position.level == BOTTOM));
}

/// The runs on both sides of the deleted ones have become adjacent, but the piece still commits between them.
#[test]
fn a_merge_within_level0_waits_for_a_piece_whose_runs_were_deleted() {
    let mut store = Store::new(10 * GIB, 16 * MIB, 4, true);
    let flush = |store: &mut Store, keys: std::ops::Range<u64>, bytes, count| {
        for _ in 0..count {
            let position = store.version[CF].new_level0_position();
            store.version[CF].insert(position, store.ssts.extents(keys.clone(), bytes, bytes));
        }
    };
    flush(&mut store, 0..KEYS, 16 * MIB, 1);
    flush(&mut store, 10..20, MIB, 8);
    let piece = store.start(Pick::OversizedLevel).unwrap();
    assert_eq!(piece.job.inputs.len(), 8);
    store.version[CF].remove_everywhere(&span(10..20));
    flush(&mut store, 0..KEYS, 16 * MIB, 7);
    assert!(store.start(Pick::OversizedLevel).is_none());
    store.schedule.finish(&piece, true);
    assert_eq!(store.start(Pick::OversizedLevel).unwrap().job.target.level, 0);
}

/// Tracks the age of the data in each of a few keys, and checks that no order of events moves newer data below older data.
#[test]
fn random_events_keep_the_order_of_writes() {
    const SLOTS: u64 = 64;
    const SLOT_KEYS: u64 = KEYS / SLOTS;
    for seed in 0..std::env::var("FERRITE_LEVEL_SEEDS").map_or(4, |seeds| seeds.parse().unwrap()) {
        let (mut store, rng) = (Store::new(0, MIB, 6, false), &mut SmallRng::seed_from_u64(seed));
        // Each SST lists the time of its write for each slot. Only the first key of a slot counts.
        let mut times: BTreeMap<(u64, u64), u32> = BTreeMap::new();
        let mut newest: BTreeMap<u64, u32> = BTreeMap::new();
        let read = |family: &Family, times: &BTreeMap<(u64, u64), u32>, job: Option<&Job>, slot: u64| {
            let key = (slot * SLOT_KEYS).to_be_bytes();
            let is_input =
                |position| job.is_none_or(|job| job.inputs.iter().any(|(at, span)| *at == position && span.contains(&key)));
            let mut runs = family.runs().filter(|(position, _)| is_input(*position));
            runs.find_map(|(_, run)| times.get(&(run.find(&key)?.sst.id, slot)).copied())
        };
        for time in 0..400 {
            let first = rng.random_range(0..SLOTS);
            let slots = first..SLOTS.min(first + (1 << rng.random_range(0..7)));
            let range = slots.start * SLOT_KEYS..slots.end * SLOT_KEYS;
            store.conditions.bursts = [time / 50 % 2 == 1; Cf::ALL.len()];
            match rng.random_range(0..20) {
                0..6 => {
                    let ssts = store.ssts.spread(range, rng.random_range(1..4 * MIB), MIB / 2);
                    times.extend(ssts.iter().flat_map(|sst| slots.clone().map(|slot| ((sst.id, slot), time))));
                    newest.extend(slots.map(|slot| (slot, time)));
                    let picker = store.schedule.picker;
                    picker.place(&mut store.version[CF], &ssts, |span| store.schedule.is_reserved(CF, span));
                }
                6 => {
                    store.version[CF].remove_everywhere(&span(range));
                    newest.retain(|slot, _| !slots.contains(slot));
                }
                7 => drop(store.schedule.start_manual(&store.version, CF, &span(range))),
                8..13 => drop(Pick::ALL.into_iter().find_map(|pick| store.start(pick))),
                _ if store.schedule.running.is_empty() => {}
                13 => {
                    let piece = store.schedule.running[0].piece.clone();
                    store.schedule.finish(&piece, false);
                }
                _ => {
                    let piece = store.schedule.running[rng.random_range(0..store.schedule.running())]
                        .piece
                        .clone();
                    let merged =
                        (0..SLOTS).filter_map(|slot| Some((slot, read(&store.version[CF], &times, Some(&piece.job), slot)?)));
                    let merged: Vec<_> = merged.collect();
                    store.finish(&piece);
                    let target = store.version[CF].run(piece.job.target);
                    for (slot, time) in merged {
                        times.insert(
                            (target.unwrap().find(&(slot * SLOT_KEYS).to_be_bytes()).unwrap().sst.id, slot),
                            time,
                        );
                    }
                }
            }
            for slot in 0..SLOTS {
                let found = read(&store.version[CF], &times, None, slot);
                assert_eq!(found.as_ref(), newest.get(&slot), "seed {seed}, time {time}, slot {slot}");
            }
        }
    }
}
