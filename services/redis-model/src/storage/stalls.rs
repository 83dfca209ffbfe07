//! Measures how long each thread has waited for a cluster that did not answer, so that a script is not charged for an outage.

use std::cell::Cell;
use std::time::Duration;

use base::MonoTime;

/// The time of a request beyond this is a stall. The rest is charged, so a script that sends requests for ever still ends.
const REQUEST_TIME_MAX: Duration = Duration::from_millis(50);

thread_local! {
    static TOTAL: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Runs one blocking request.
pub(super) fn measure<T>(request: impl FnOnce() -> T) -> T {
    let start = MonoTime::now();
    let result = request();
    TOTAL.set(TOTAL.get() + MonoTime::now().since(start).saturating_sub(REQUEST_TIME_MAX));
    result
}

/// Returns the time on a clock that stands still during this thread's stalls.
pub(crate) fn unstalled_now() -> MonoTime {
    MonoTime::now() - TOTAL.get()
}
