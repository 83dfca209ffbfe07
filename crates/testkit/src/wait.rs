//! Waits for a condition by polling it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(16);
/// A longer interval between two polls means that the whole machine was suspended, which does not count against a timeout.
const STEP_MAX: Duration = Duration::from_secs(5);

/// How long and how often to poll. In its methods, `what` completes the sentence "waited until".
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    timeout: Duration,
    pause: Option<Duration>,
}

impl Wait {
    /// Polls every few milliseconds.
    pub const fn up_to(timeout: Duration) -> Wait {
        Wait { timeout, pause: None }
    }

    /// Sets a longer pause, for a poll that is expensive because it starts a process, for example.
    #[must_use]
    pub const fn every_ms(mut self, pause_ms: u64) -> Wait {
        self.pause = Some(Duration::from_millis(pause_ms));
        self
    }

    /// Calls `poll` until it returns a value. Returns `None` after the timeout.
    pub fn poll<T>(self, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
        let mut pauses = self.pauses();
        loop {
            if let Some(value) = poll() {
                return Some(value);
            }
            std::thread::park_timeout(pauses.next()?);
        }
    }

    /// Like [`Wait::poll`], but panics after the timeout.
    #[track_caller]
    pub fn must_get<T>(self, what: &str, poll: impl FnMut() -> Option<T>) -> T {
        match self.poll(poll) {
            Some(value) => value,
            None => panic!("{}", self.failure(what)),
        }
    }

    /// Waits until `condition` holds, and panics after the timeout.
    #[track_caller]
    pub fn must_hold(self, what: &str, mut condition: impl FnMut() -> bool) {
        self.must_get(what, || condition().then_some(()));
    }

    /// Returns the message for a timeout.
    pub fn failure(self, what: &str) -> String {
        format!("waited {:?} until {what}", self.timeout)
    }

    /// Yields the pause after each failed poll, for a caller that must not block. The last poll starts after the timeout.
    #[allow(clippy::disallowed_methods)] // this crate cannot use `base::MonoTime`
    pub fn pauses(self) -> impl Iterator<Item = Duration> {
        let (mut left, mut backoff, mut previous) = (self.timeout, PAUSE_MIN, Instant::now());
        std::iter::from_fn(move || {
            if left.is_zero() {
                return None;
            }
            let (now, pause) = (Instant::now(), self.pause.unwrap_or(backoff));
            left = left.saturating_sub((now - previous).min(STEP_MAX));
            (previous, backoff) = (now, PAUSE_MAX.min(2 * backoff));
            Some(pause)
        })
    }
}

/// Calls `poll` until it returns a value or an error. `what` completes the sentence "waited until".
pub fn wait_until<T>(what: &str, timeout: Duration, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let wait = Wait::up_to(timeout);
    wait.poll(|| poll().transpose()).with_context(|| wait.failure(what))?
}
