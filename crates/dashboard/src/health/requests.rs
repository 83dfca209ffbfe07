//! Judges the errors and the latency that the clients of a process see.
//!
//! An election or a burst spoils one sample, so a problem counts only if two of the last three samples have it. Conflicts,
//! invalid requests and a keyspace's rate quota never count.

use crate::sampler::{Counters, Histogram};

/// Clients retry when a store is busy or knows no leader, so a few such responses are harmless.
const RETRIED_SHARE_MAX: f64 = 0.05;
const LATENCY_QUANTILE: f64 = 0.9;
const LATENCY_SECONDS_MAX: f64 = 2.0;

/// The verdicts of the last three samples, oldest first.
#[derive(Default)]
pub struct Requests {
    failing: [bool; 3],
    slow: [bool; 3],
}

impl Requests {
    pub fn on_sample(&mut self, rates: &Counters) {
        let is_frequent = |rate: f64| rate > RETRIED_SHARE_MAX * (rates.reads.count() + rates.writes.count());
        let is_late = |times: &Histogram| {
            times
                .quantile(LATENCY_QUANTILE)
                .is_some_and(|time| time > LATENCY_SECONDS_MAX)
        };
        let is_failing = rates.failed_writes > 0.0 || is_frequent(rates.leaderless);
        let is_slow = is_frequent(rates.busy) || is_late(&rates.plain_writes) || is_late(&rates.timestamps);
        self.failing = [self.failing[1], self.failing[2], is_failing];
        self.slow = [self.slow[1], self.slow[2], is_slow];
    }

    pub fn are_failing(&self) -> bool {
        is_lasting(self.failing)
    }

    pub fn are_slow(&self) -> bool {
        is_lasting(self.slow)
    }
}

fn is_lasting(samples: [bool; 3]) -> bool {
    samples.into_iter().filter(|holds| *holds).count() >= 2
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether requests fail and whether they are slow. In `samples`, `x` is a sample with the fault.
    fn judge(samples: &str, fault: fn(&mut Counters)) -> (bool, bool) {
        let mut requests = Requests::default();
        for sample in samples.chars() {
            let mut rates = Counters {
                reads: Histogram(vec![100.0]),
                ..Counters::default()
            };
            if sample == 'x' {
                fault(&mut rates);
            }
            requests.on_sample(&rates);
        }
        (requests.are_failing(), requests.are_slow())
    }

    #[test]
    fn only_lasting_failures_count() {
        for (samples, are_failing) in [("x", false), ("xx", true), ("x.x", true), ("x..x", false), ("xxx..", false)] {
            assert_eq!(judge(samples, |rates| rates.failed_writes = 0.2), (are_failing, false));
        }
    }

    #[test]
    fn retried_errors_count_by_their_share_and_conflicts_never() {
        assert_eq!(
            judge("xxx", |rates| (rates.busy, rates.leaderless) = (4.0, 4.0)),
            (false, false)
        );
        assert_eq!(judge("xxx", |rates| rates.key_errors = 100.0), (false, false));
        assert_eq!(judge("xxx", |rates| rates.leaderless = 6.0), (true, false));
        assert_eq!(judge("xxx", |rates| rates.busy = 6.0), (false, true));
    }

    #[test]
    fn writes_are_slow_above_two_seconds() {
        // The buckets 15 and 16 end at 1.6 s and 3.3 s.
        fn in_bucket(index: usize) -> Histogram {
            Histogram([vec![0.0; index], vec![1.0]].concat())
        }
        assert_eq!(judge("xx", |rates| rates.plain_writes = in_bucket(15)), (false, false));
        assert_eq!(judge("xx", |rates| rates.plain_writes = in_bucket(16)), (false, true));
    }
}
