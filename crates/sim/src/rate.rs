//! Measures the share of seeds that catch an injected bug.
//!
//! A seed that is known to catch a bug shows that the checks can see it. Only the rate from new seeds shows that a campaign would
//! find a similar real bug. Each bug should be caught by at least 1% of the seeds of its workload.

use std::fmt;

use crate::campaign::{Plan, campaign};
use crate::run::{Report, Task, run};
use crate::trace::Tracing;

/// A measurement ends after this many catches.
const CATCHES_MAX: u64 = 10;
const SEEDS_PER_CATCH_TARGET: u64 = 100;
/// A measurement fails only well below the target, so that chance rarely decides it. At a true rate of 1%, one in 370
/// measurements of [`Rate::SEEDS`] seeds has fewer than the three catches that this requires.
const SEEDS_PER_CATCH_MAX: u64 = 400;

#[derive(Debug, Default)]
pub struct Rate {
    pub seeds: u64,
    /// The seeds that fail with the bug, and pass without it.
    pub catches: u64,
    /// The seeds that also fail without the bug. They show a real one.
    pub unrelated: Vec<Report>,
}

impl Rate {
    pub const SEEDS: u64 = 1000;

    /// Runs the plan's seeds with its injected bug, until enough of them have caught it.
    pub fn measure(plan: Plan) -> Rate {
        let mut rate = Rate::default();
        while rate.catches < CATCHES_MAX && rate.seeds < plan.seeds && rate.unrelated.is_empty() {
            let rest = Plan {
                start: plan.start + rate.seeds,
                seeds: plan.seeds - rate.seeds,
                ..plan
            };
            let summary = campaign(rest, |_| {});
            rate.seeds += summary.runs;
            for caught in summary.failures {
                let (sound, _) = run(Task {
                    seed: caught.seed,
                    workload: plan.workload,
                    injected: None,
                    tracing: Tracing::Off,
                });
                match sound.failure {
                    Some(_) => rate.unrelated.push(sound),
                    None => rate.catches += 1,
                }
            }
        }
        rate
    }

    pub fn passes(&self) -> bool {
        self.unrelated.is_empty() && self.is_at_least_one_in(SEEDS_PER_CATCH_MAX)
    }

    fn is_at_least_one_in(&self, seeds: u64) -> bool {
        self.catches > 0 && self.catches * seeds >= self.seeds
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = 100.0 * self.catches as f64 / self.seeds.max(1) as f64;
        write!(f, "{percent:5.1}% {:2} of {:4} seeds", self.catches, self.seeds)?;
        if !self.passes() {
            write!(f, "  FAILED")
        } else if !self.is_at_least_one_in(SEEDS_PER_CATCH_TARGET) {
            write!(f, "  below the target of 1%")
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rate_well_below_the_target_fails() {
        let line = |catches| {
            let (seeds, unrelated) = (Rate::SEEDS, Vec::new());
            Rate {
                seeds,
                catches,
                unrelated,
            }
            .to_string()
        };
        assert_eq!(line(10), "  1.0% 10 of 1000 seeds");
        assert_eq!(line(3), "  0.3%  3 of 1000 seeds  below the target of 1%");
        assert_eq!(line(2), "  0.2%  2 of 1000 seeds  FAILED");
        assert!(!Rate::default().passes());
    }
}
