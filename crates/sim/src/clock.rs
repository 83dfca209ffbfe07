//! A store's monotonic clock, which may run faster or slower than virtual time.

use base::MonoTime;

use crate::placement::BEGIN;
use crate::rng::Rng;

#[derive(Clone, Copy)]
pub(crate) struct Clock {
    /// Its rate as a percentage of the true one.
    percent: u64,
}

impl Clock {
    /// Returns a clock that is fast or slow by `drift_percent`.
    pub fn draw(rng: &mut Rng, drift_percent: u64) -> Clock {
        let percent = *rng.pick(&[100 - drift_percent, 100 + drift_percent]);
        Clock { percent }
    }

    /// Returns what the clock shows at the true time `now`.
    pub fn read(self, now: MonoTime) -> MonoTime {
        MonoTime(BEGIN.0 + (now.0 - BEGIN.0) * self.percent / 100)
    }

    /// Returns the first true time at which the clock shows `time`.
    pub fn reaches(self, time: MonoTime) -> MonoTime {
        let nanos = time.0.saturating_sub(BEGIN.0).saturating_mul(100);
        MonoTime(BEGIN.0 + nanos.div_ceil(self.percent))
    }
}
