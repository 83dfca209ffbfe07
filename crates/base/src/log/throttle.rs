//! Rate limits for log lines.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::MonoTime;

const WINDOW: Duration = Duration::from_secs(10);

/// Admits a number of lines of each kind per ten seconds.
pub struct Throttle {
    lines_max: u64,
    /// The start of each kind's window, and the events in it.
    windows: Mutex<BTreeMap<&'static str, (MonoTime, u64)>>,
}

impl Throttle {
    pub const fn new(lines_max: u64) -> Throttle {
        let windows = Mutex::new(BTreeMap::new());
        Throttle { lines_max, windows }
    }

    /// Returns true if the caller may log a line. Logs a notice in place of the first omitted one.
    pub fn admit(&self, kind: &'static str) -> bool {
        let number = self.count(kind, MonoTime::now());
        if number == self.lines_max + 1 {
            tracing::info!(
                kind,
                "too many events: omitting further lines of this kind for up to {WINDOW:?}"
            );
        }
        number <= self.lines_max
    }

    /// Counts an event, and returns its number within the current window.
    pub(super) fn count(&self, kind: &'static str, now: MonoTime) -> u64 {
        let mut windows = self.windows.lock().unwrap_or_else(PoisonError::into_inner);
        let (start, count) = windows.entry(kind).or_insert((now, 0));
        if now.since(*start) >= WINDOW {
            (*start, *count) = (now, 0);
        }
        *count += 1;
        *count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_restarts_with_each_window_and_kind() {
        let (throttle, start) = (Throttle::new(1), MonoTime(5));
        let counts = [Duration::ZERO, WINDOW / 2, WINDOW, WINDOW + WINDOW / 2].map(|time| throttle.count("a", start + time));
        assert_eq!(counts, [1, 2, 1, 2]);
        assert_eq!(throttle.count("b", start + WINDOW), 1);
    }
}
