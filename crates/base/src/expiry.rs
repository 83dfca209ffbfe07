//! When transactional keys expire (RFC 29).
//!
//! # Problem
//!
//! A snapshot must give the same result on every replica and at every time, so only its timestamp can decide what has expired.
//! But a recovery of PD moves the timestamps an hour ahead, which must not expire an hour's worth of keys.
//!
//! # Rule
//!
//! An [`Expiry`] is a time in Unix milliseconds. [`ExpiryClock`] gives each timestamp a time: its physical part,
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
//! use base::expiry::{ExpiryClock, Ttl};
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
//! assert!(!expires_at.has_passed(clock.time_of(Ts::compose(3_610_000, 0))));
//! assert!(expires_at.has_passed(clock.time_of(Ts::compose(3_670_000, 0))));
//! ```

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::clock_map::{Jump, STEP_CLOCK_MS, STEP_TS_MS};
use crate::{ClockMap, MonoTime, Ts, WallTime, runtime};

/// The limit of an expiry and of a TTL, which is more than 2,000 years.
pub const SECONDS_MAX: u64 = 1 << 36;

/// The time from which a put is absent. [`Expiry::NEVER`] is the default, and is later than any other.
///
/// A whole second is stored and sent in a shorter form than an expiry with a fraction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry(u64);

/// How long a put is visible.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ttl {
    #[default]
    Never,
    /// Milliseconds from the commit. The expiry is rounded up to a whole second.
    For(u64),
    /// Milliseconds from the commit, without rounding.
    Exactly(u64),
    /// An expiry, which may have passed.
    Until(Expiry),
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
    /// The time of the last observed timestamp, less the monotonic clock at its arrival. It wraps, and is zero before the first.
    origin_ms: AtomicU64,
}

impl Expiry {
    pub const NEVER: Expiry = Expiry(u64::MAX);

    /// Converts Unix milliseconds, where zero means never.
    #[inline]
    pub const fn from_ms(ms: u64) -> Expiry {
        if ms == 0 { Expiry::NEVER } else { Expiry(ms) }
    }

    /// Converts Unix seconds, where zero means never.
    #[inline]
    pub const fn from_seconds(seconds: u64) -> Expiry {
        Expiry::from_ms(seconds.saturating_mul(1000))
    }

    /// The inverse of [`Expiry::to_wire`].
    pub fn from_wire(seconds: u64, ms: u64) -> Expiry {
        Expiry::from_seconds(seconds).min(Expiry::from_ms(ms))
    }

    /// Returns the fields of a response: [`Expiry::seconds`], and the milliseconds if that has rounded them, or else zero.
    #[inline]
    pub fn to_wire(self) -> (u64, u64) {
        (self.seconds(), if self.has_fraction() { self.0 } else { 0 })
    }

    #[inline]
    pub fn ms(self) -> Option<u64> {
        self.is_some().then_some(self.0)
    }

    pub fn time(self) -> Option<SystemTime> {
        self.ms().map(|ms| UNIX_EPOCH + Duration::from_millis(ms))
    }

    /// Returns Unix seconds, rounded up. Zero means never.
    #[inline]
    pub fn seconds(self) -> u64 {
        self.ms().map_or(0, |ms| ms.div_ceil(1000))
    }

    #[inline]
    pub fn is_some(self) -> bool {
        self.0 != Expiry::NEVER.0
    }

    /// Returns true for a time between two whole seconds.
    #[inline]
    pub fn has_fraction(self) -> bool {
        self.is_some() && !self.0.is_multiple_of(1000)
    }

    /// Returns true if the put is absent at `now`.
    #[inline]
    pub fn has_passed(self, now: WallTime) -> bool {
        self.0 <= now.0 && self.is_some()
    }
}

impl Default for Expiry {
    fn default() -> Expiry {
        Expiry::NEVER
    }
}

/// The inverse of [`Expiry::time`]. A time up to the epoch becomes zero, which means never.
impl From<Option<SystemTime>> for Expiry {
    fn from(time: Option<SystemTime>) -> Expiry {
        let since_epoch = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Expiry::from_ms(milliseconds(since_epoch.unwrap_or_default()))
    }
}

/// Rounds up, so that a value never expires early.
pub fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

impl From<Expiry> for Ttl {
    fn from(expiry: Expiry) -> Ttl {
        if expiry.is_some() { Ttl::Until(expiry) } else { Ttl::Never }
    }
}

impl Ttl {
    /// Converts the fields of a request, where zero means absent. `expires_at` is in milliseconds if `is_exact`, and otherwise in
    /// seconds. Returns `None` if both numbers are set or one is too large.
    pub fn from_wire(ttl_ms: u64, expires_at: u64, is_exact: bool) -> Option<Ttl> {
        let (ttl, seconds) = match (ttl_ms, expires_at, is_exact) {
            (0, 0, _) => (Ttl::Never, 0),
            (_, 0, false) => (Ttl::For(ttl_ms), ttl_ms / 1000),
            (_, 0, true) => (Ttl::Exactly(ttl_ms), ttl_ms / 1000),
            (0, _, false) => (Ttl::Until(Expiry::from_seconds(expires_at)), expires_at),
            (0, _, true) => (Ttl::Until(Expiry::from_ms(expires_at)), expires_at.div_ceil(1000)),
            _ => return None,
        };
        (seconds <= SECONDS_MAX).then_some(ttl)
    }

    /// The inverse of [`Ttl::from_wire`].
    pub fn to_wire(self) -> (u64, u64, bool) {
        match self {
            Ttl::Never => (0, 0, false),
            Ttl::For(ms) => (ms, 0, false),
            Ttl::Exactly(ms) => (ms, 0, true),
            Ttl::Until(expiry) if expiry.has_fraction() => (0, expiry.0, true),
            Ttl::Until(expiry) => (0, expiry.seconds(), false),
        }
    }

    /// Returns the expiry of a put that commits at `time`.
    pub fn expires_at(self, time: WallTime) -> Expiry {
        let after = |ms| time.0.saturating_add(ms).min(SECONDS_MAX * 1000);
        match self {
            Ttl::Never => Expiry::NEVER,
            Ttl::For(ms) => Expiry::from_seconds(after(ms).div_ceil(1000)),
            Ttl::Exactly(ms) => Expiry::from_ms(after(ms)),
            Ttl::Until(expiry) => expiry,
        }
    }

    /// Returns the expiry, unless it depends on the time of the commit.
    pub fn fixed(self) -> Option<Expiry> {
        match self {
            Ttl::Never => Some(Expiry::NEVER),
            Ttl::Until(expiry) => Some(expiry),
            Ttl::For(_) | Ttl::Exactly(_) => None,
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

    /// Sets the clock by a timestamp that has arrived from PD at `now`.
    pub fn observe(&self, ts: Ts, now: MonoTime) {
        self.0
            .origin_ms
            .store(self.time_of(ts).0.wrapping_sub(now.0 / 1_000_000), SeqCst);
    }

    /// Returns the cluster's time at `now`, by which raw keys expire. It is this machine's only before the first timestamp.
    #[inline]
    pub fn time_at(&self, now: MonoTime) -> WallTime {
        match self.0.origin_ms.load(SeqCst) {
            0 => runtime::wall(),
            origin_ms => WallTime(origin_ms.wrapping_add(now.0 / 1_000_000)),
        }
    }

    /// Returns the last timestamp at which `expiry` has not passed.
    pub fn last_ts_before(&self, expiry: Expiry) -> Ts {
        let (mut first, mut end) = (0_u64, Ts::MAX.physical_ms());
        while first < end {
            let middle = first.midpoint(end);
            if expiry.has_passed(self.time_of(Ts::compose(middle, 0))) {
                end = middle;
            } else {
                first = middle + 1;
            }
        }
        Ts(Ts::compose(first, 0).0.saturating_sub(1))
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
    fn the_last_timestamp_of_a_value_follows_a_recovery() {
        let clock = SharedExpiryClock::default();
        clock.follow(&ClockMap::new([jump(JumpCause::Recovery, [10, 70, 10])]));
        for (expiry, ts) in [(5, 5), (18, 77), (600, 600)] {
            let last = clock.last_ts_before(Expiry::from_ms(expiry * MINUTE));
            assert_eq!(last.0 + 1, Ts::compose(ts * MINUTE, 0).0);
        }
    }

    #[test]
    fn a_ttl_is_validated_and_rounded_up_unless_it_is_exact() {
        for (fields, expected_ms) in [
            ((0, 0, false), None),
            ((1, 0, false), Some(6_000)),
            ((2_000, 0, false), Some(7_000)),
            ((0, 3, false), Some(3_000)),
            ((1, 0, true), Some(5_001)),
            ((0, 3, true), Some(3)),
        ] {
            let ttl = Ttl::from_wire(fields.0, fields.1, fields.2).expect("valid");
            assert_eq!((ttl.to_wire(), ttl.expires_at(WallTime(5_000)).ms()), (fields, expected_ms));
        }
        for (ttl_ms, expires_at) in [(1, 1), (u64::MAX, 0), (0, u64::MAX)] {
            assert_eq!(
                [false, true].map(|is_exact| Ttl::from_wire(ttl_ms, expires_at, is_exact)),
                [None; 2]
            );
        }
        let expiry = Expiry::from_ms(6_500);
        assert_eq!([6_499, 6_500].map(|now| expiry.has_passed(WallTime(now))), [false, true]);
        assert_eq!((expiry.to_wire(), Expiry::from_wire(7, 6_500)), ((7, 6_500), expiry));
    }
}
