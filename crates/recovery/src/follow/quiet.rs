//! [`Quiet`]: slows down a log that has nothing to write, because a bucket charges for each request.
//!
//! The pauses grow with the time since the last change, and the next change ends them at once. With the default interval of 10 s:
//!
//! | Quiet for | Between two idle segments | Between two listings |
//! |---|---|---|
//! | 40 s | 10 s | 10 s |
//! | 32 min | 4 min, the limit | 8 min |
//! | 2 h | 4 min | 30 min, the limit |

use std::cell::Cell;
use std::time::Duration;

use base::{MonoTime, runtime};

/// It is below the lag at which the status warns.
const SEGMENT_PAUSE_MAX: Duration = Duration::from_secs(240);
const SEGMENT_INTERVALS_MAX: u32 = 24;
const LISTING_INTERVALS_MAX: u32 = 180;

pub(crate) struct Quiet {
    interval: Duration,
    since: Cell<MonoTime>,
}

impl Quiet {
    /// `interval` is the time between two segments with changes.
    pub fn new(interval: Duration) -> Quiet {
        let since = Cell::new(runtime::now());
        Quiet { interval, since }
    }

    pub fn end(&self) {
        self.since.set(runtime::now());
    }

    pub fn segment_pause(&self) -> Duration {
        let max = SEGMENT_PAUSE_MAX.min(SEGMENT_INTERVALS_MAX * self.interval);
        (self.elapsed() / 8).min(max).max(self.interval)
    }

    /// Sleeps for `usual`, or for longer while the log stays quiet.
    pub async fn pause_listing(&self, usual: Duration) {
        let started = runtime::now();
        runtime::sleep(usual).await;
        while runtime::now().since(started) < (self.elapsed() / 4).min(LISTING_INTERVALS_MAX * self.interval) {
            runtime::sleep(self.interval).await;
        }
    }

    fn elapsed(&self) -> Duration {
        runtime::now().since(self.since.get())
    }
}
