//! Judges the errors and the latency that the clients of a process see.
//!
//! A problem counts only if two of the last three samples have it. An election can span two samples, so requests that find no
//! leader count as slow at first, and as failing only in all three. Conflicts, invalid requests and rate quotas never count.

use crate::sampler::{Counters, Histogram};

/// A healthy cluster returns a few errors too: clients retry some, and cause others with short deadlines.
const ERROR_SHARE_MAX: f64 = 0.05;
const LATENCY_QUANTILE: f64 = 0.9;
const LATENCY_SECONDS_MAX: f64 = 2.0;

/// The verdicts of the last three samples, oldest first.
#[derive(Default)]
pub struct Requests {
    failing: [bool; 3],
    leaderless: [bool; 3],
    slow: [bool; 3],
}

impl Requests {
    pub fn on_sample(&mut self, rates: &Counters) {
        let is_frequent = |rate: f64| rate > ERROR_SHARE_MAX * (rates.reads.count() + rates.writes.count());
        let is_late = |times: &Histogram| {
            times
                .quantile(LATENCY_QUANTILE)
                .is_some_and(|time| time > LATENCY_SECONDS_MAX)
        };
        // One region that commits nothing causes few errors on a busy store, but its writes wait long.
        let is_stuck = rates.failed_writes > 0.0 && has_event_above(&rates.plain_writes, LATENCY_SECONDS_MAX);
        let is_failing = is_stuck || rates.failed_writes > ERROR_SHARE_MAX * rates.writes.count();
        let is_leaderless = is_frequent(rates.leaderless);
        let is_slow = is_leaderless || is_frequent(rates.busy) || is_late(&rates.plain_writes) || is_late(&rates.timestamps);
        self.failing = [self.failing[1], self.failing[2], is_failing];
        self.leaderless = [self.leaderless[1], self.leaderless[2], is_leaderless];
        self.slow = [self.slow[1], self.slow[2], is_slow];
    }

    pub fn are_failing(&self) -> bool {
        is_lasting(self.failing) || self.leaderless == [true; 3]
    }

    pub fn are_slow(&self) -> bool {
        is_lasting(self.slow)
    }
}

/// Also counts the bucket that contains `seconds`.
fn has_event_above(times: &Histogram, seconds: f64) -> bool {
    let first = base::metrics::latency_buckets().partition_point(|upper| *upper <= seconds);
    times.0.iter().skip(first).any(|rate| *rate > 0.0)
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

    /// The buckets 15 and 16 end at 1.6 s and 3.3 s.
    fn in_bucket(index: usize) -> Histogram {
        Histogram([vec![0.0; index], vec![1.0]].concat())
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
        assert_eq!(judge("xxx", |rates| rates.busy = 6.0), (false, true));
    }

    #[test]
    fn an_election_that_spans_two_samples_is_not_a_failure() {
        assert_eq!(judge(".xx", |rates| rates.leaderless = 6.0), (false, true));
        assert_eq!(judge("xxx", |rates| rates.leaderless = 6.0), (true, true));
    }

    #[test]
    fn a_few_timeouts_count_only_if_writes_have_waited_long() {
        fn time_out(rates: &mut Counters, bucket: usize) {
            (rates.failed_writes, rates.plain_writes) = (1.0, in_bucket(bucket));
            rates.plain_writes.0[0] = 1000.0;
            rates.writes = rates.plain_writes.clone();
        }
        assert_eq!(judge("xxx", |rates| time_out(rates, 15)), (false, false));
        assert_eq!(judge("xxx", |rates| time_out(rates, 16)), (true, false));
    }

    #[test]
    fn writes_are_slow_above_two_seconds() {
        assert_eq!(judge("xx", |rates| rates.plain_writes = in_bucket(15)), (false, false));
        assert_eq!(judge("xx", |rates| rates.plain_writes = in_bucket(16)), (false, true));
    }
}
