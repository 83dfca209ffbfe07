//! Waits for a condition by polling it.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(16);
/// A longer interval between two polls means that the whole machine was suspended, which does not count against a timeout.
const STEP_MAX: Duration = Duration::from_secs(5);

/// Calls `poll` until it returns a value or an error. `what` completes the sentence "waited until".
#[allow(clippy::disallowed_methods)] // this crate cannot use `base::MonoTime`
pub fn wait_until<T>(what: &str, timeout: Duration, mut poll: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let (mut left, mut pause) = (timeout, PAUSE_MIN);
    loop {
        let begin = Instant::now();
        if let Some(value) = poll()? {
            return Ok(value);
        }
        ensure!(!left.is_zero(), "waited {timeout:?} until {what}");
        std::thread::park_timeout(pause);
        pause = PAUSE_MAX.min(2 * pause);
        left = left.saturating_sub(begin.elapsed().min(STEP_MAX));
    }
}
