//! Limits the tests that depend on real time to one per core, whatever `--test-threads` says.
//!
//! Dozens of clusters on two cores would miss their heartbeats and elect leaders forever. The test harness runs each test on a
//! thread with the test's name, so a reservation can last until that thread ends, and tests need not keep a guard.

use std::sync::{Condvar, Mutex};

static RESERVED: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

thread_local!(static RESERVATION: Reservation = Reservation::wait());

struct Reservation;

/// Waits for a free core, and reserves it until the calling test ends. Call it before starting anything that has a timeout.
///
/// It does nothing if the test already has a core, or on any other thread, which could otherwise wait for its own test.
pub fn reserve_core() {
    if std::thread::current().name().is_some_and(|name| name.contains("::")) {
        RESERVATION.with(|_| ());
    }
}

impl Reservation {
    fn wait() -> Reservation {
        // The usual limit is too low for one test on each of many cores, but it may still be enough.
        let _ = platform::process::raise_descriptor_limit();
        let (cores, reserved) = (cores(), RESERVED.lock().expect("no holder panics"));
        let waited = RELEASED.wait_while(reserved, |reserved| *reserved >= cores);
        *waited.expect("no holder panics") += 1;
        Reservation
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        *RESERVED.lock().expect("no holder panics") -= 1;
        RELEASED.notify_one();
    }
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::thread::{Builder, scope, yield_now};

    use super::*;

    #[test]
    fn tests_take_turns_and_never_wait_for_themselves() {
        let running = AtomicUsize::new(0);
        let test = || {
            reserve_core();
            assert!(running.fetch_add(1, SeqCst) < cores());
            reserve_core();
            scope(|scope| drop(scope.spawn(reserve_core)));
            (0..100).for_each(|_| yield_now());
            running.fetch_sub(1, SeqCst);
        };
        scope(|scope| {
            for _ in 0..8 * cores() {
                Builder::new().name("a::test".into()).spawn_scoped(scope, test).unwrap();
            }
        });
    }
}
