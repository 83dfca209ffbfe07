//! [`Stall`]: decides when to report an error that is being retried.

use std::time::Duration;

use base::MonoTime;
use bytes::Bytes;

/// Splits and elections cause shorter failures.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(3);
const REPORT_INTERVAL: Duration = Duration::from_secs(20);

/// Tracks one failing part of a range. Parts are named by their start keys, which a retry keeps.
#[derive(Default)]
pub struct Stall {
    /// The part, and when to report it next.
    failing: Option<(Bytes, MonoTime)>,
}

impl Stall {
    /// Returns true if this failure is to be reported.
    pub fn fail(&mut self, start: &Bytes, now: MonoTime) -> bool {
        let (part, due) = self.failing.get_or_insert_with(|| (start.clone(), now + FIRST_REPORT_DELAY));
        let is_due = *part == *start && now >= *due;
        if is_due {
            *due = now + REPORT_INTERVAL;
        }
        is_due
    }

    /// Returns true if this success ends the stall.
    pub fn succeed(&mut self, start: &Bytes) -> bool {
        self.failing.take_if(|(part, _)| *part == *start).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_failure_is_reported_until_its_part_succeeds() {
        let (mut stall, a, b) = (Stall::default(), Bytes::from("a"), Bytes::from("b"));
        let at = |seconds| MonoTime::default() + Duration::from_secs(seconds);
        let reports = [0, 2, 3, 4, 23].map(|seconds| stall.fail(&a, at(seconds)));
        assert_eq!(reports, [false, false, true, false, true]);
        assert!(!stall.succeed(&b) && stall.succeed(&a));
        assert!(!stall.fail(&b, at(60)));
    }
}
