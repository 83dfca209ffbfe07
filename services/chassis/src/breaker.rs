//! A circuit breaker. While a dependency is failing, requests skip it, so that they do not wait for it and it has time to
//! recover.

use std::time::Duration;

use base::MonoTime;

/// Consecutive failures after which the breaker opens.
const FAILURES_MAX: u32 = 3;
/// How long the breaker first stays open. The time doubles after each failed probe, up to `BACKOFF_MAX`.
pub const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The health of one dependency.
#[derive(Debug, Default)]
pub struct CircuitBreaker {
    failures: u32,
    backoff: Duration,
    /// The breaker is open until this time.
    until: Option<MonoTime>,
    /// One request was allowed through to test whether the dependency has recovered.
    is_probing: bool,
}

impl CircuitBreaker {
    /// Returns true if the breaker is closed.
    pub fn is_up(&self) -> bool {
        self.until.is_none()
    }

    /// Returns true if a request may be sent now. After the backoff, one request is allowed as a probe. Others are denied until
    /// its outcome is recorded or `probe` has passed.
    pub fn allows_request(&mut self, now: MonoTime, probe: Duration) -> bool {
        match self.until {
            None => true,
            Some(until) if now < until => false,
            Some(_) => {
                (self.until, self.is_probing) = (Some(now + probe), true);
                true
            }
        }
    }

    /// Records the outcome of a request. Returns true if this opened or closed the breaker.
    pub fn record(&mut self, succeeded: bool, now: MonoTime) -> bool {
        let was_up = self.is_up();
        if succeeded {
            *self = CircuitBreaker::default();
            return !was_up;
        }
        if !was_up && !self.is_probing {
            // The request was already in flight when the breaker opened, so its failure adds no information.
            return false;
        }
        self.is_probing = false;
        self.failures = self.failures.saturating_add(1);
        if self.failures >= FAILURES_MAX {
            self.backoff = (self.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
            self.until = Some(now + self.backoff);
        }
        was_up && !self.is_up()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_and_one_request_probes() {
        let (mut breaker, start) = (CircuitBreaker::default(), MonoTime::now());
        let probe = Duration::from_secs(10);
        for number in 1..FAILURES_MAX {
            assert!(!breaker.record(false, start), "failure {number}");
            assert!(breaker.allows_request(start, probe));
        }
        assert!(breaker.record(false, start), "down now");
        for _ in 0..10 {
            assert!(!breaker.record(false, start), "was already in flight");
        }
        assert!(!breaker.allows_request(start, probe));
        let later = start + BACKOFF_MIN;
        assert!(breaker.allows_request(later, probe), "one request probes");
        assert!(!breaker.allows_request(later, probe), "the others wait for it");
        assert!(!breaker.record(false, later), "still down");
        assert!(!breaker.allows_request(later + BACKOFF_MIN, probe), "the backoff has doubled");
        for _ in 0..100 {
            breaker.record(false, start);
        }
        assert!(breaker.allows_request(start + BACKOFF_MAX, probe), "the backoff is capped");
        assert!(breaker.record(true, start), "up again");
        assert!(breaker.allows_request(start, probe));
    }
}
