//! Decides whether a range may still be unavailable. It performs no I/O and reads no clock.

use std::time::Duration;

use anyhow::{Result, ensure};
use base::MonoTime;

/// While a healthy majority exists, every range serves within this time.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(15);
/// How long the status may stay healthy while a range fails. It needs two samples and a poll, which are 5 s apart.
const NOTICE_WITHIN: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct Availability {
    /// Since when a healthy majority has existed without interruption.
    majority_since: Option<MonoTime>,
    /// The period in which the status has certainly been healthy, if its latest answer was.
    healthy: Option<(MonoTime, MonoTime)>,
}

impl Availability {
    pub fn on_majority(&mut self, now: MonoTime) {
        self.majority_since.get_or_insert(now);
    }

    pub fn on_majority_lost(&mut self) {
        self.majority_since = None;
    }

    pub fn on_status(&mut self, is_healthy: bool, asked: MonoTime, answered: MonoTime) {
        let from = self.healthy.map_or(answered, |(from, _)| from);
        self.healthy = is_healthy.then_some((from, asked));
    }

    /// Checks a range that has not served from `since` until `now`.
    pub fn check(&self, since: MonoTime, now: MonoTime) -> Result<()> {
        self.check_with_detour(since, now, Duration::ZERO)?;
        if let Some((from, to)) = self.healthy {
            let unnoticed = to.since(since.max(from));
            ensure!(
                unnoticed <= NOTICE_WITHIN,
                "the status stayed healthy for {unnoticed:.1?} while requests failed; the limit is {NOTICE_WITHIN:?}"
            );
        }
        Ok(())
    }

    /// Checks only how long a client has waited, which may need `detour` to find another way into the cluster.
    pub fn check_with_detour(&self, since: MonoTime, now: MonoTime, detour: Duration) -> Result<()> {
        if let Some(majority_since) = self.majority_since {
            let (waited, limit) = (now.since(since.max(majority_since)), UNAVAILABLE_MAX + detour);
            ensure!(
                waited <= limit,
                "a range did not serve for {waited:.1?} although a healthy majority existed; the limit is {limit:?}"
            );
        }
        Ok(())
    }
}

fn at(seconds: u64) -> MonoTime {
    MonoTime::default() + Duration::from_secs(seconds)
}

#[test]
fn only_time_with_a_majority_counts_as_unavailable() {
    let mut availability = Availability::default();
    availability.on_majority(at(0));
    availability.on_majority(at(10));
    assert!(availability.check(at(5), at(20)).is_ok());
    assert!(availability.check(at(5), at(21)).is_err());

    availability.on_majority_lost();
    assert!(availability.check(at(5), at(100)).is_ok());
    availability.on_majority(at(100));
    assert!(availability.check(at(5), at(115)).is_ok());
    assert!(availability.check(at(5), at(116)).is_err());
}

#[test]
fn the_status_must_notice_failures_even_without_a_majority() {
    let mut availability = Availability::default();
    let limit = 10 + NOTICE_WITHIN.as_secs();
    availability.on_status(true, at(0), at(1));
    // A late answer may describe the time of its request.
    availability.on_status(true, at(limit), at(limit + 5));
    assert!(availability.check(at(10), at(100)).is_ok());
    availability.on_status(true, at(limit + 6), at(limit + 6));
    assert!(availability.check(at(10), at(100)).is_err());

    availability.on_status(false, at(50), at(50));
    availability.on_status(true, at(60), at(60));
    assert!(availability.check(at(10), at(100)).is_ok());
}
