//! The time by which GC measures age: TSO time, minus the intervals that the TSO skipped.
//!
//! PD cannot distinguish a clock that jumped ahead from a cluster that was down. It records both as a *gap*, and neither makes
//! versions older or lets a barrier expire.
//!
//! Gaps measure how long the cluster has run, so they include downtime. To convert between timestamps and times, use the jumps
//! of [`base::ClockMap`] instead.

use base::clock_map::LARGE_JUMP_MS;
use base::{Ts, WallTime};
use proto::ferrite_pd::TsoGap;

use crate::tso::{BOUND_AHEAD_MS, RECOVERY_SKIP_MS};

/// A longer step of the TSO is a gap. Every running store requests a timestamp far more often.
pub const GAP_MIN_MS: u64 = LARGE_JUMP_MS;
/// Older gaps are forgotten.
const GAPS_MAX: usize = 256;

/// The gap that the TSO leaves if its durable bound moves from `old_bound_ms` to `new_bound_ms`.
pub fn gap_between(old_bound_ms: u64, new_bound_ms: u64) -> Option<TsoGap> {
    let to_ms = new_bound_ms.saturating_sub(BOUND_AHEAD_MS);
    // Only a recovery leaves a gap of this length.
    let to_ms = to_ms - u64::from(to_ms == old_bound_ms + RECOVERY_SKIP_MS);
    (has_started(old_bound_ms) && to_ms > old_bound_ms + GAP_MIN_MS).then_some(TsoGap {
        from_ms: old_bound_ms,
        to_ms,
    })
}

/// The current time for TTLs, in seconds. It follows a jump of the wall clock only after the gap is recorded.
pub fn now_seconds(wall: WallTime, bound_ms: u64) -> u64 {
    if has_started(bound_ms) {
        wall.0.clamp(bound_ms - BOUND_AHEAD_MS, bound_ms + GAP_MIN_MS) / 1000
    } else {
        wall.seconds()
    }
}

/// Until the first timestamp is requested, the TSO has not read the clock, and each election only adds `BOUND_AHEAD_MS`.
fn has_started(bound_ms: u64) -> bool {
    bound_ms > 900_000
}

/// Recent gaps in ascending order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Gaps(pub Vec<TsoGap>);

impl Gaps {
    pub fn push(&mut self, gap: TsoGap) {
        if self.0.len() == GAPS_MAX {
            self.0.remove(0);
        }
        self.0.push(gap);
    }

    /// The timestamp that was current `age_ms` of running time before `now`.
    pub fn before(&self, now: Ts, mut age_ms: u64) -> Ts {
        let mut at_ms = now.physical_ms();
        for gap in self.0.iter().rev() {
            match at_ms.checked_sub(gap.to_ms) {
                Some(since) if since < age_ms => (at_ms, age_ms) = (gap.from_ms, age_ms - since),
                Some(_) => break,
                None => {}
            }
        }
        Ts::compose(at_ms.saturating_sub(age_ms), 0)
    }

    /// Corrects a client's GC target. A target inside a gap was never issued: the client subtracted its retention from a
    /// timestamp after the gap, so the rest of the retention is before the gap.
    pub fn correct(&self, target: Ts) -> Ts {
        let target_ms = target.physical_ms();
        match self.0.iter().find(|gap| (gap.from_ms..gap.to_ms).contains(&target_ms)) {
            Some(gap) => self.before(Ts::compose(gap.to_ms, 0), gap.to_ms - target_ms),
            None => target,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_does_not_count_gaps() {
        let gaps = Gaps(
            [(100, 500), (520, 900)]
                .map(|(from_ms, to_ms)| TsoGap { from_ms, to_ms })
                .into(),
        );
        let ms = |ms| Ts::compose(ms, 0);
        let before = [5, 10, 20, 40, 500].map(|age_ms| gaps.before(ms(910), age_ms).physical_ms());
        assert_eq!(before, [905, 900, 510, 90, 0]);
        let corrected = [905, 890, 870, 510, 50].map(|target| gaps.correct(ms(target)).physical_ms());
        assert_eq!(corrected, [905, 510, 90, 510, 50]);
    }

    #[test]
    fn an_hour_of_downtime_is_not_a_recovery() {
        let gap = gap_between(1_000_000, 1_000_000 + RECOVERY_SKIP_MS + BOUND_AHEAD_MS).unwrap();
        assert!(Gaps(vec![gap]).recoveries().is_empty());
    }
}
