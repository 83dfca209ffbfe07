//! A cached clock for each event loop. It is refreshed on each iteration and every few task polls, not for every request.

use std::cell::Cell;

use base::MonoTime;

thread_local! {
    static NOW: Cell<MonoTime> = const { Cell::new(MonoTime(0)) };
    static TICKS: Cell<u32> = const { Cell::new(0) };
}

/// Task polls between two reads of the clock.
const TICKS_PER_REFRESH: u32 = 8;

/// Reads the clock.
pub fn refresh() -> MonoTime {
    let now = MonoTime::now();
    NOW.set(now);
    TICKS.set(0);
    now
}

/// Returns the time of the last refresh on this thread.
pub fn now() -> MonoTime {
    NOW.with(Cell::get)
}

/// Called by each task poll, so that the time also advances on an event loop that never sleeps.
pub fn tick() {
    let ticks = TICKS.get() + 1;
    TICKS.set(ticks);
    if ticks >= TICKS_PER_REFRESH {
        refresh();
    }
}
