//! Time as a value: state machines take it as an argument, only shells read clocks.

use std::ops::{Add, Sub};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::runtime::simulator;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// Nanoseconds on a monotonic clock, for leases, deadlines and ticks. Its origin is the start of the process or simulation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonoTime(pub u64);

impl MonoTime {
    /// Reads the machine's monotonic clock, or the simulator's. Only for shells; state machines take time as an argument.
    pub fn now() -> MonoTime {
        static START: OnceLock<u64> = OnceLock::new();
        if let Some(simulator) = simulator() {
            return simulator.now();
        }
        let start = *START.get_or_init(|| read_nanos(STEADY));
        // Start at one second, so that subtracting a short duration does not saturate.
        MonoTime(read_nanos(STEADY).saturating_sub(start) + NANOS_PER_SECOND)
    }

    /// Returns the time since `earlier`, or zero if that is later.
    pub fn since(self, earlier: MonoTime) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for MonoTime {
    type Output = MonoTime;
    fn add(self, span: Duration) -> MonoTime {
        MonoTime(self.0.saturating_add(span.as_nanos() as u64))
    }
}

impl Sub<Duration> for MonoTime {
    type Output = MonoTime;
    fn sub(self, span: Duration) -> MonoTime {
        MonoTime(self.0.saturating_sub(span.as_nanos() as u64))
    }
}

/// Unlike [`std::time::Instant`], this clock advances while the machine is suspended, so leases expire during a suspension.
#[cfg(target_os = "linux")]
const STEADY: libc::clockid_t = libc::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const STEADY: libc::clockid_t = libc::CLOCK_MONOTONIC;

/// Returns the CPU time that the calling thread has used. Only for shells.
pub fn thread_time() -> Duration {
    Duration::from_nanos(read_nanos(libc::CLOCK_THREAD_CPUTIME_ID))
}

/// Returns the CPU time that all threads of the process have used.
pub(crate) fn process_time() -> Duration {
    Duration::from_nanos(read_nanos(libc::CLOCK_PROCESS_CPUTIME_ID))
}

#[allow(unsafe_code)] // the standard library does not read these clocks
fn read_nanos(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`, which is a valid `timespec`.
    let outcome = unsafe { libc::clock_gettime(clock, &mut time) };
    assert_eq!(outcome, 0, "the system has this clock");
    time.tv_sec as u64 * NANOS_PER_SECOND + time.tv_nsec as u64
}

/// Milliseconds since 1970 on the wall clock, which may jump. It is used for the TSO and TTLs, never for leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct WallTime(pub u64);

impl WallTime {
    /// Reads the machine's wall clock, or the simulator's. Only for shells.
    #[allow(clippy::disallowed_methods)] // the one place where the wall clock is read
    pub fn now() -> WallTime {
        if let Some(simulator) = simulator() {
            return simulator.wall();
        }
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        WallTime(since.as_millis() as u64)
    }

    /// Whole seconds since 1970.
    pub fn seconds(self) -> u64 {
        self.0 / 1000
    }
}
