//! Runs the limiter against a model of a 1 TB tree, under virtual time.

use std::collections::VecDeque;

use super::*;

const MB: f64 = 1e6;
const GB: f64 = 1e9;
const MEMTABLE: f64 = 128.0 * MB;
/// Compactions report their progress, and move data down, in pieces of this size.
const PIECE: f64 = 64.0 * MB;
const TARGETS: [f64; 4] = [GB, 10.0 * GB, 100.0 * GB, 1000.0 * GB];
const STEPS_PER_SECOND: usize = 20;
const STEP_SECONDS: f64 = 1.0 / STEPS_PER_SECOND as f64;
/// The age of the limit that other stores use: they learn it from heartbeats.
const HEARTBEAT_STEPS: usize = 6;

/// A leveled tree with one flush and one compaction at a time.
#[derive(Default)]
struct Tree {
    flush_speed: f64,
    compaction_speed: f64,
    active: f64,
    /// The size of the sealed memtable, and the part that is not flushed yet.
    sealed: Option<(f64, f64)>,
    level0: VecDeque<f64>,
    levels: [f64; 4],
    job: Option<Job>,
    written: f64,
    flushed: f64,
    compacted: f64,
}

struct Job {
    /// The level that it reads, or `None` for level 0.
    from: Option<usize>,
    runs: usize,
    bytes: f64,
    done: f64,
}

impl Tree {
    fn is_stalled(&self) -> bool {
        self.active >= 3.0 * MEMTABLE || self.level0.len() >= 36
    }

    fn step(&mut self, bytes: f64) {
        self.written += bytes;
        self.active += bytes;
        if let Some((size, left)) = self.sealed.take() {
            let left = left - self.flush_speed * STEP_SECONDS;
            if left > 0.0 {
                self.sealed = Some((size, left));
            } else {
                self.flushed += size;
                self.level0.push_back(size);
            }
        }
        if self.sealed.is_none() && self.active >= MEMTABLE {
            let size = std::mem::take(&mut self.active);
            self.sealed = Some((size, size));
        }
        let mut budget = self.compaction_speed * STEP_SECONDS;
        while budget > 0.0
            && let Some(mut job) = self.job.take().or_else(|| self.pick())
        {
            let spent = budget.min(job.bytes - job.done);
            budget -= spent;
            job.done += spent;
            if budget > 0.0 {
                self.finish(&job);
            } else {
                self.job = Some(job);
            }
        }
    }

    fn pick(&self) -> Option<Job> {
        let scores = (0..3).map(|level| (self.levels[level] / TARGETS[level], Some(level)));
        let level0 = (self.level0.len() as f64 / 8.0, None);
        let (_, from) = (scores.chain([level0]).filter(|(score, _)| *score > 1.0)).max_by(|a, b| a.0.total_cmp(&b.0))?;
        let runs = self.level0.len().min(8);
        let bytes = match from {
            None => self.level0.iter().take(runs).sum::<f64>() + self.levels[0],
            Some(level) => PIECE * (1.0 + self.levels[level + 1] / self.levels[level]),
        };
        let done = 0.0;
        Some(Job { from, runs, bytes, done })
    }

    fn finish(&mut self, job: &Job) {
        self.compacted += job.bytes;
        match job.from {
            None => self.levels[0] += self.level0.drain(..job.runs).sum::<f64>(),
            Some(level) => {
                self.levels[level] -= PIECE;
                self.levels[level + 1] += PIECE;
            }
        }
    }

    fn pressure(&self) -> Pressure {
        let mut incoming: f64 = if self.level0.len() > 8 {
            self.level0.iter().sum()
        } else {
            0.0
        };
        let (mut debt, mut above) = (0.0, incoming);
        for (bytes, target) in self.levels.into_iter().zip(TARGETS) {
            debt += incoming * (1.0 + bytes / above.max(1.0));
            above = bytes + incoming;
            incoming = (above - target).max(0.0);
        }
        let backlog = |current: f64, normal: f64, limit: f64| Backlog {
            current: current as u64,
            normal: normal as u64,
            limit: limit as u64,
        };
        let pieces = self.job.as_ref().map_or(0.0, |job| (job.done / PIECE).floor());
        Pressure {
            debt_bytes: backlog(debt, 2000.0 * GB, 4000.0 * GB),
            level0_runs: backlog(self.level0.len() as f64, 20.0, 36.0),
            memtable_bytes: backlog(self.active, MEMTABLE, 3.0 * MEMTABLE),
            written_bytes: self.written as u64,
            flushed_bytes: self.flushed as u64,
            compacted_bytes: (self.compacted + pieces * PIECE) as u64,
        }
    }
}

/// A store whose engine is a [`Tree`]. The first writer is the store itself.
struct Store {
    tree: Tree,
    limiter: Limiter,
    now: MonoTime,
    limits: VecDeque<Option<Limit>>,
    /// The bytes per second that the leaders on each store would like to write.
    demands: Vec<f64>,
    /// Bytes per second that no limit applies to.
    exempt: f64,
    stalled_steps: usize,
}

impl Store {
    fn new(flush_speed: f64, compaction_speed: f64, demands: &[f64]) -> Store {
        Store {
            tree: Tree {
                flush_speed,
                compaction_speed,
                levels: TARGETS,
                ..Tree::default()
            },
            limiter: Limiter::default(),
            now: MonoTime(1),
            limits: vec![None; HEARTBEAT_STEPS].into(),
            demands: demands.to_vec(),
            exempt: 0.0,
            stalled_steps: 0,
        }
    }

    fn limit(&self) -> Option<Limit> {
        self.limits[HEARTBEAT_STEPS - 1]
    }

    /// Returns the bytes that were written in each second.
    fn run(&mut self, seconds: usize) -> Vec<f64> {
        let second = |_| (0..STEPS_PER_SECOND).map(|_| self.step()).sum::<f64>();
        (0..seconds).map(second).collect()
    }

    fn step(&mut self) -> f64 {
        let (own, remote) = (
            self.limit().map(|limit| limit.own),
            self.limits[0].and_then(|limit| limit.remote),
        );
        let allowances = std::iter::once(own).chain(std::iter::repeat(remote));
        let admitted = |(demand, allowance): (&f64, Option<u64>)| demand.min(allowance.unwrap_or(u64::MAX) as f64);
        let rate = self.exempt + self.demands.iter().zip(allowances).map(admitted).sum::<f64>();
        let is_stalled = self.tree.is_stalled();
        self.stalled_steps += usize::from(is_stalled);
        let bytes = if is_stalled { 0.0 } else { (rate * STEP_SECONDS).floor() };
        self.tree.step(bytes);
        self.now = self.now + Duration::from_secs_f64(STEP_SECONDS);
        let limit = self.limiter.update(self.now, &self.tree.pressure(), self.demands.len());
        self.limits.pop_front();
        self.limits.push_back(limit);
        bytes
    }

    /// Asserts that no write has stalled, that no second of ten minutes is below half of their median, and returns the median.
    fn must_be_steady(&mut self) -> f64 {
        let mut seconds = self.run(600);
        seconds.sort_by(f64::total_cmp);
        let (slowest, median) = (seconds[0], seconds[300]);
        assert_eq!(self.stalled_steps, 0, "the engine stalled");
        assert!(slowest >= median / 2.0, "{slowest:.0} B/s against a median of {median:.0}");
        median
    }
}

#[test]
fn a_load_that_the_engine_sustains_is_never_limited() {
    let mut store = Store::new(400.0 * MB, 600.0 * MB, &[10.0 * MB]);
    for _ in 0..1800 {
        store.run(1);
        assert_eq!(store.limit(), None);
    }
}

#[test]
fn overload_is_slowed_to_the_speed_of_compaction_without_a_stall() {
    for speed in [100.0 * MB, 600.0 * MB] {
        let (mut limited, mut unlimited) = (
            Store::new(400.0 * MB, speed, &[300.0 * MB]),
            Store::new(400.0 * MB, speed, &[]),
        );
        unlimited.exempt = 300.0 * MB;
        let [with, without] = [&mut limited, &mut unlimited].map(|store| {
            store.run(1800);
            store.run(3600).iter().sum::<f64>()
        });
        limited.must_be_steady();
        assert!(
            unlimited.stalled_steps > 3600 * STEPS_PER_SECOND / 2,
            "the load is an overload"
        );
        assert!(with > 0.8 * without, "the limit wastes capacity: {with:.0} of {without:.0} B");
    }
}

#[test]
fn slow_flushes_set_the_rate() {
    let mut store = Store::new(50.0 * MB, 100.0 * GB, &[300.0 * MB]);
    store.run(120);
    let median = store.must_be_steady();
    assert!((40.0 * MB..60.0 * MB).contains(&median), "{median:.0} B/s");
}

#[test]
fn the_rate_follows_a_change_of_the_disk_and_ends_with_the_overload() {
    let mut store = Store::new(400.0 * MB, 600.0 * MB, &[300.0 * MB]);
    store.run(1200);
    let fast = store.must_be_steady();
    store.tree.compaction_speed /= 4.0;
    store.run(120);
    let slow = store.must_be_steady();
    assert!((2.5..6.0).contains(&(fast / slow)), "{fast:.0} and then {slow:.0} B/s");
    store.demands = vec![0.0];
    store.run(1200);
    assert_eq!(store.limit(), None);
}

#[test]
fn leaders_on_other_stores_share_the_rate_with_exempt_writes() {
    let median = |demands: &[f64], exempt| {
        let mut store = Store::new(400.0 * MB, 600.0 * MB, demands);
        store.exempt = exempt;
        store.run(1200);
        store.must_be_steady()
    };
    let alone = median(&[300.0 * MB], 0.0);
    let mut one_of_many = [0.0; 20];
    one_of_many[7] = 300.0 * MB;
    for shared in [
        median(&one_of_many, 0.0),
        median(&[15.0 * MB; 20], 0.0),
        median(&[100.0 * MB; 3], 5.0 * MB),
    ] {
        assert!((0.8..1.25).contains(&(shared / alone)), "{shared:.0} against {alone:.0} B/s");
    }
}

#[test]
fn a_follower_that_is_catching_up_or_stuck_does_not_stop_other_stores() {
    let mut store = Store::new(400.0 * MB, 600.0 * MB, &[MB; 3]);
    store.exempt = 300.0 * MB;
    let sustained = store.run(1800)[1200..].iter().sum::<f64>() / 600.0;
    let remote = store.limit().and_then(|limit| limit.remote).expect("the engine is behind");
    assert!(3.0 * remote as f64 > sustained / 4.0, "{remote} of {sustained:.0} B/s");
    store.tree.compaction_speed = 0.0;
    store.run(120);
    let limit = store.limit().expect("the engine is behind");
    assert!(limit.own > 0 && limit.remote.is_none(), "{limit:?}");
}

#[test]
fn the_rate_falls_with_each_run_and_debt_alone_never_stops_writes() {
    let rate = |pressure: Pressure| Limiter::default().update(MonoTime(1), &pressure, 1).map(|limit| limit.own);
    let backlog = |current| Backlog {
        current,
        normal: 20,
        limit: 36,
    };
    let at_runs = |runs| {
        rate(Pressure {
            level0_runs: backlog(runs),
            ..Pressure::default()
        })
    };
    let rates: Vec<u64> = (0..=34).filter_map(at_runs).collect();
    assert!(rates.len() == 14 && rates.is_sorted_by(|a, b| a > b), "{rates:?}");
    assert_eq!(at_runs(36), Some(RATE_MIN as u64));
    let in_debt = rate(Pressure {
        debt_bytes: backlog(1000),
        ..Pressure::default()
    });
    assert_eq!(in_debt, at_runs(27).map(|sustainable| sustainable / 4));
}
