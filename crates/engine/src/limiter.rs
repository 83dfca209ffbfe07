//! Computes the rate at which a store should admit writes, from the engine's [`Pressure`]. It is a pure state machine.
//!
//! # Problem
//!
//! An engine whose flushes or compactions are too far behind stalls its writer. That writer is the apply thread, so every region
//! of the store would stop. Clients must be slowed down earlier, and no fixed rate suits every disk and data size.
//!
//! # Rule
//!
//! There is no limit while every backlog is normal. Otherwise the limit is the *sustainable rate* times a factor.
//!
//! - The sustainable rate is measured. For memtables it is the speed of flushes. For level 0 and the debt it is the speed of
//!   compactions, divided by the compaction work that one written byte has recently caused.
//! - The factor is `sqrt(headroom / used)` of the backlog's range. It falls from infinity through 1 in the middle to 0 shortly
//!   before the stall. The backlog therefore settles even if the measurement is wrong by a factor of three.
//!
//! The writes come from the leaders on several stores, and each store gets the same allowance. The allowance is lowered while the
//! engine receives more than the limit. One busy store can thus use the whole rate, and writes that are never delayed count too.
//!
//! # Example
//!
//! Compactions read 200 MB/s, and a written byte causes 20 bytes of work, so 10 MB/s is sustainable. Level 0 is normal up to 20
//! runs and stalls at 36.
//!
//! ```text
//! runs      20     21   24   27   30    33    34
//! MB/s      any    36   16   10   6.3   2.8   0.26
//! ```

use std::time::Duration;

use base::MonoTime;

use crate::{Backlog, Pressure};

/// The lowest limit in bytes per second, so that writes never stop entirely.
const RATE_MIN: f64 = (256 << 10) as f64;
/// The severity at which the factor is 0. The rest of the range absorbs the writes that are in flight or are never delayed.
const SEVERITY_MAX: f64 = 0.875;
/// The lowest factor for the debt. The engine does not stall on debt, and a large ingestion can raise it at once.
const DEBT_FACTOR_MIN: f64 = 0.25;

/// The seconds in which a severity of 1 is forgotten. Backlogs shrink in steps, which would otherwise make the rate jump.
const RELEASE_SECONDS: f64 = 30.0;
/// The same while no work is pending, so that a limit does not outlast its cause.
const IDLE_RELEASE_SECONDS: f64 = 2.0;
/// The seconds of work over which speeds are averaged.
const SPEED_WINDOW_SECONDS: f64 = 20.0;
/// The flushed memtables over which the work per byte is averaged. This covers several compactions of level 0.
const WORK_WINDOW_MEMTABLES: f64 = 64.0;
/// The bounds of the work per byte. Ingestions and range deletions change the debt without any write.
const WORK_MIN: f64 = 0.125;
const WORK_MAX: f64 = 64.0;

/// The assumptions after a start, which the first measurements outweigh.
const INITIAL_BYTES_PER_SECOND: f64 = (64 << 20) as f64;
const INITIAL_WORK: f64 = 8.0;

/// An engine that has made no progress for this long counts as failed, and no longer slows other stores down.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// How fast writes may reach an engine that is behind, in the unit of [`Pressure::written_bytes`] per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The allowance of the leaders on this store.
    pub own: u64,
    /// The allowance of the leaders on each other store. Together they always get half of the sustainable rate, so that a
    /// follower that is catching up cannot stop them. `None` if the engine is stuck, which Raft's majority should mask.
    pub remote: Option<u64>,
}

pub struct Limiter {
    last: Option<(MonoTime, Pressure)>,
    /// When the engine last made progress or had nothing to do.
    progress_at: MonoTime,
    /// Bytes per second of work.
    flush_speed: Ratio,
    compaction_speed: Ratio,
    /// Bytes to compact per flushed byte.
    work: Ratio,
    /// The recent peaks of the severities.
    memtables: f64,
    level0: f64,
    debt: f64,
    /// The limit divided by one store's allowance.
    divisor: f64,
}

/// The quotient of two sums that forget old samples.
struct Ratio {
    amount: f64,
    per: f64,
}

impl Default for Limiter {
    fn default() -> Limiter {
        Limiter {
            last: None,
            progress_at: MonoTime::default(),
            flush_speed: Ratio::new(INITIAL_BYTES_PER_SECOND, 0.1),
            compaction_speed: Ratio::new(INITIAL_BYTES_PER_SECOND, 1.0),
            work: Ratio::new(INITIAL_WORK, f64::from(16 << 20)),
            memtables: 0.0,
            level0: 0.0,
            debt: 0.0,
            divisor: 1.0,
        }
    }
}

impl Limiter {
    /// Takes a sample, and returns the limit if there is one. `stores` can write to the engine, including this one.
    ///
    /// Call it several times per second, and several times per memtable while there are writes.
    pub fn update(&mut self, now: MonoTime, pressure: &Pressure, stores: usize) -> Option<Limit> {
        let (then, before) = self.last.replace((now, *pressure)).unwrap_or_else(|| {
            self.progress_at = now;
            (now, *pressure)
        });
        let seconds = now.since(then).as_secs_f64();
        self.measure(now, seconds, &before, pressure);
        let follow = |peak: &mut f64, backlog: Backlog, is_busy: bool| {
            let release = if is_busy { RELEASE_SECONDS } else { IDLE_RELEASE_SECONDS };
            *peak = backlog.severity().max(*peak - seconds / release);
        };
        follow(&mut self.memtables, pressure.memtable_bytes, is_flushing(pressure));
        follow(&mut self.level0, pressure.level0_runs, is_compacting(pressure));
        follow(&mut self.debt, pressure.debt_bytes, is_compacting(pressure));

        let Some((rate, sustainable)) = self.lowest_rate() else {
            self.divisor = 1.0;
            return None;
        };
        // An excess of one second's rate lowers the allowance by a factor of e.
        let written = pressure.written_bytes.saturating_sub(before.written_bytes) as f64;
        let stores = stores.max(1) as f64;
        self.divisor = (self.divisor * (written / rate - seconds).min(1.0).exp()).clamp(1.0, 4.0 * stores);
        let own = rate / self.divisor;
        let is_stuck = now.since(self.progress_at) >= STUCK_AFTER;
        Some(Limit {
            own: own.ceil() as u64,
            remote: (!is_stuck).then(|| own.max(sustainable / 2.0 / stores).ceil() as u64),
        })
    }

    fn measure(&mut self, now: MonoTime, seconds: f64, before: &Pressure, after: &Pressure) {
        let flushed = after.flushed_bytes.saturating_sub(before.flushed_bytes) as f64;
        let compacted = after.compacted_bytes.saturating_sub(before.compacted_bytes) as f64;
        if flushed > 0.0 || is_flushing(after) {
            self.flush_speed.add(flushed, seconds, SPEED_WINDOW_SECONDS);
        }
        if compacted > 0.0 || is_compacting(after) {
            self.compaction_speed.add(compacted, seconds, SPEED_WINDOW_SECONDS);
        }
        let caused = compacted + after.debt_bytes.current as f64 - before.debt_bytes.current as f64;
        let work = &mut self.work;
        work.add(
            caused,
            flushed,
            WORK_WINDOW_MEMTABLES * after.memtable_bytes.normal.max(1) as f64,
        );
        work.amount = work.amount.clamp(WORK_MIN * work.per, WORK_MAX * work.per);
        if flushed + compacted > 0.0 || after.severity() == 0.0 {
            self.progress_at = now;
        }
    }

    /// Returns the limit that the most urgent backlog sets, and the sustainable rate from which it derives.
    fn lowest_rate(&self) -> Option<(f64, f64)> {
        let compactable = self.compaction_speed.get() / self.work.get();
        let backlogs = [
            (factor(self.memtables), self.flush_speed.get()),
            (factor(self.level0), compactable),
            (factor(self.debt).map(|factor| factor.max(DEBT_FACTOR_MIN)), compactable),
        ];
        let rate = |(factor, sustainable): (Option<f64>, f64)| Some(((factor? * sustainable).max(RATE_MIN), sustainable));
        backlogs.into_iter().filter_map(rate).min_by(|a, b| a.0.total_cmp(&b.0))
    }
}

impl Ratio {
    fn new(value: f64, per: f64) -> Ratio {
        Ratio {
            amount: value * per,
            per,
        }
    }

    /// Adds a sample. Older ones lose weight as `per` accumulates to `window`.
    fn add(&mut self, amount: f64, per: f64, window: f64) {
        let kept = (-per / window).exp();
        self.amount = self.amount * kept + amount;
        self.per = self.per * kept + per;
    }

    fn get(&self) -> f64 {
        self.amount / self.per
    }
}

/// Returns the multiple of the sustainable rate that a severity allows, or `None` if it allows any rate.
fn factor(severity: f64) -> Option<f64> {
    let used = (severity / SEVERITY_MAX).min(1.0);
    (used > 0.0).then(|| ((1.0 - used) / used).sqrt())
}

/// Returns true if there are sealed memtables.
fn is_flushing(pressure: &Pressure) -> bool {
    pressure.written_bytes > pressure.flushed_bytes + pressure.memtable_bytes.current
}

fn is_compacting(pressure: &Pressure) -> bool {
    pressure.debt_bytes.current > 0
}

#[cfg(test)]
mod tests;
