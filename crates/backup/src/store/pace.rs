//! [`Pacer`]: the rate limit that all backups on a store share.

use std::time::Duration;

use base::MonoTime;
use base::token_bucket::{Limit, TokenBucket, nanos};
use parking_lot::Mutex;

use crate::BackupConfig;

/// Unused budget is kept for this long, so that the time spent working counts towards the wait.
const BURST: Duration = Duration::from_millis(10);
/// Each backup has a rate of its own, so they share time instead of bytes.
const LIMIT: Limit = Limit::of_time(BURST);

#[derive(Default)]
pub struct Pacer(Mutex<TokenBucket>);

impl Pacer {
    /// Blocks for as long as `bytes` take at `rate` bytes per second. A rate of zero is unlimited.
    pub fn pay(&self, bytes: u64, rate: u64) {
        if rate > 0 && bytes > 0 {
            // An early wakeup only makes the next wait longer.
            std::thread::park_timeout(self.charge(MonoTime::now(), bytes, rate));
        }
    }

    fn charge(&self, now: MonoTime, bytes: u64, rate: u64) -> Duration {
        let cost = Duration::from_secs_f64(bytes as f64 / rate.max(BackupConfig::RATE_MIN.0) as f64);
        let mut bucket = self.0.lock();
        bucket.take(now, LIMIT, nanos(cost));
        bucket.wait(now, LIMIT, 0.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_share_the_rate_and_idle_time_is_not_saved() {
        let (pacer, second) = (Pacer::default(), Duration::from_secs(1));
        let wait = |at: u32| pacer.charge(MonoTime(0) + at * second, 1 << 20, 1 << 20) + BURST;
        assert_eq!([wait(0), wait(0), wait(60)], [second, 2 * second, second]);
    }
}
