//! When transactional keys expire (RFC 29).
//!
//! # Problem
//!
//! A snapshot must give the same result on every replica and at every time, so only its timestamp can decide what has expired.
//! But a recovery of PD moves the timestamps an hour ahead, which must not expire an hour's worth of keys.
//!
//! # Rule
//!
//! An expiry is a time in Unix seconds, and zero means never. [`ExpiryClock`] gives each timestamp a time: its physical part,
//! less the lead that the [breaks](Jump::is_break) among the TSO's jumps have caused. A key is absent from its expiry on.
//!
//! # Why it is safe
//!
//! A timestamp's time depends only on the breaks below it, and a store learns those before it accepts the timestamp. The time
//! never decreases, so an expired key stays expired. [`ClockMap::time_of`] has neither property: stores learn small jumps late,
//! and a clock that is set back changes the times of earlier timestamps.
//!
//! # Example
//!
//! ```
//! use base::clock_map::{ClockMap, Jump, JumpCause};
//! use base::expiry::{ExpiryClock, Ttl, is_expired};
//! use base::{Ts, WallTime};
//!
//! let expires_at = Ttl::For(60_000).expires_at(WallTime(5_000));
//! // At 10 s, a recovery of PD skips an hour.
//! let clock = ExpiryClock::new(&ClockMap::new([Jump {
//!     from_ms: 10_000,
//!     to_ms: 3_610_000,
//!     time: WallTime(10_000),
//!     cause: JumpCause::Recovery,
//! }]));
//! assert!(!is_expired(expires_at, clock.time_of(Ts::compose(3_610_000, 0))));
//! assert!(is_expired(expires_at, clock.time_of(Ts::compose(3_670_000, 0))));
//! ```

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, PoisonError, RwLock};

use crate::clock_map::{Jump, STEP_CLOCK_MS, STEP_TS_MS};
use crate::{ClockMap, Ts, WallTime};

/// The limit of an expiry and of a TTL, which is more than 2,000 years.
pub const SECONDS_MAX: u64 = 1 << 36;

/// How long a put is visible.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ttl {
    #[default]
    Never,
    /// Milliseconds from the start of the transaction.
    For(u64),
    /// An expiry in Unix seconds, which may have passed.
    Until(u64),
}

/// Gives timestamps the times that expiries are compared with. The default has no jumps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiryClock {
    /// In ascending order. The time of each is at least that of the timestamps before it.
    breaks: Vec<Jump>,
}

/// The clock of a running store. Clones share it. Reading it costs one atomic load, unless the TSO is ahead after a break.
#[derive(Clone, Debug, Default)]
pub struct SharedExpiryClock(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// From this millisecond on, a timestamp's time is its physical part.
    caught_up_ms: AtomicU64,
    clock: RwLock<ExpiryClock>,
}

/// Returns true if a put with the expiry `expires_at` is absent at `now`.
#[inline]
pub fn is_expired(expires_at: u64, now: WallTime) -> bool {
    expires_at != 0 && expires_at <= now.seconds()
}

impl Ttl {
    /// Converts the two fields of a request, where zero means absent. Returns `None` if both are set or one is too large.
    pub fn from_wire(ttl_ms: u64, expires_at: u64) -> Option<Ttl> {
        match (ttl_ms, expires_at) {
            (0, 0) => Some(Ttl::Never),
            (_, 0) => (ttl_ms / 1000 <= SECONDS_MAX).then_some(Ttl::For(ttl_ms)),
            (0, _) => (expires_at <= SECONDS_MAX).then_some(Ttl::Until(expires_at)),
            _ => None,
        }
    }

    /// Returns the expiry of a put whose transaction started at `start`. It is rounded up, so that no key expires early.
    pub fn expires_at(self, start: WallTime) -> u64 {
        match self {
            Ttl::Never => 0,
            Ttl::For(ms) => start.0.saturating_add(ms).div_ceil(1000).min(SECONDS_MAX),
            Ttl::Until(seconds) => seconds,
        }
    }
}

impl ExpiryClock {
    pub fn new(map: &ClockMap) -> ExpiryClock {
        let mut clock = ExpiryClock::default();
        for jump in map.jumps().iter().filter(|jump| jump.is_break()) {
            let time = jump.time.max(clock.time_of(jump.skipped().start));
            clock.breaks.push(Jump { time, ..*jump });
        }
        clock
    }

    /// Returns the time of `ts`. It never decreases as `ts` grows.
    pub fn time_of(&self, ts: Ts) -> WallTime {
        let physical_ms = ts.physical_ms();
        let earlier = &self.breaks[..self.breaks.partition_point(|jump| jump.from_ms <= physical_ms)];
        earlier
            .last()
            .map_or(WallTime(physical_ms), |jump| jump.time_of_ms(physical_ms))
    }

    /// Returns the millisecond at which the lead of the last break has ended.
    fn caught_up_ms(&self) -> u64 {
        let lead_ms = |jump: &Jump| jump.to_ms - jump.time.0;
        let end = |jump: &Jump| jump.to_ms + lead_ms(jump) * STEP_TS_MS / (STEP_CLOCK_MS - STEP_TS_MS);
        self.breaks.last().map_or(0, end)
    }
}

impl SharedExpiryClock {
    /// Adopts the breaks of `map`. Call it before the store accepts a timestamp beyond a new one.
    pub fn follow(&self, map: &ClockMap) {
        let mut clock = self.0.clock.write().unwrap_or_else(PoisonError::into_inner);
        *clock = ExpiryClock::new(map);
        self.0.caught_up_ms.store(clock.caught_up_ms(), SeqCst);
    }

    /// See [`ExpiryClock::time_of`].
    #[inline]
    pub fn time_of(&self, ts: Ts) -> WallTime {
        if ts.physical_ms() >= self.0.caught_up_ms.load(SeqCst) {
            return WallTime(ts.physical_ms());
        }
        self.0.clock.read().unwrap_or_else(PoisonError::into_inner).time_of(ts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock_map::JumpCause;

    const MINUTE: u64 = 60_000;

    fn jump(cause: JumpCause, [from, to, time]: [u64; 3]) -> Jump {
        Jump {
            from_ms: from * MINUTE,
            to_ms: to * MINUTE,
            time: WallTime(time * MINUTE),
            cause,
        }
    }

    #[test]
    fn a_recovery_passes_no_time_and_its_lead_ends() {
        let clock = ExpiryClock::new(&ClockMap::new([jump(JumpCause::Recovery, [10, 70, 10])]));
        let minutes = [5, 10, 69, 70, 77, 490, 600].map(|at| clock.time_of(Ts::compose(at * MINUTE, 0)).0 / MINUTE);
        assert_eq!(minutes, [5, 10, 10, 10, 18, 490, 600]);
    }

    #[test]
    fn times_never_decrease_and_later_jumps_change_none() {
        // The clock is set back before the recovery.
        let jumps = [
            jump(JumpCause::Raise, [10, 30, 10]),
            jump(JumpCause::Clock, [100, 100, 3]),
            jump(JumpCause::Recovery, [110, 170, 14]),
        ];
        let (all, shared) = (ExpiryClock::new(&ClockMap::new(jumps)), SharedExpiryClock::default());
        let mut previous = WallTime(0);
        for ms in (0..1000 * MINUTE).step_by(9_973) {
            let ts = Ts::compose(ms, 0);
            shared.follow(&ClockMap::new(jumps.into_iter().filter(|jump| jump.from_ms <= ms)));
            assert_eq!(shared.time_of(ts), all.time_of(ts), "at {ms}");
            assert!(all.time_of(ts) >= previous, "at {ms}");
            previous = all.time_of(ts);
        }
    }

    #[test]
    fn a_ttl_is_validated_and_rounded_up() {
        let expiry = |ttl_ms, expires_at| Some(Ttl::from_wire(ttl_ms, expires_at)?.expires_at(WallTime(5_000)));
        let valid = [expiry(0, 0), expiry(1, 0), expiry(2_000, 0), expiry(0, 3)];
        assert_eq!(valid, [0, 6, 7, 3].map(Some));
        assert_eq!([expiry(1, 1), expiry(u64::MAX, 0), expiry(0, u64::MAX)], [None; 3]);
        assert!(is_expired(7, WallTime(7_000)) && !is_expired(7, WallTime(6_999)) && !is_expired(0, WallTime(7_000)));
    }
}
