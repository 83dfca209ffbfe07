//! [`TokenBucket`]: the arithmetic of every rate limit. It reads no clock and takes no lock.
//!
//! # Rule
//!
//! A bucket gains tokens at the rate of its [`Limit`], up to the limit's capacity, and work takes them. The balance may become
//! negative. That *debt* lets work of any size pass, and delays the work after it. The caller chooses the policy:
//!
//! | Policy | Calls |
//! |---|---|
//! | Reject work that exceeds the balance | [`TokenBucket::try_take`] |
//! | Start work when the earlier work is paid for | [`TokenBucket::reserve`] |
//! | Work first, and pause afterwards | [`TokenBucket::take`], then [`TokenBucket::wait`] |
//!
//! Each call passes the limit, so it can change at any time, and many buckets can share one. A new rate also repays the
//! existing debt. If each piece of work must instead keep the rate at which it was admitted, count its time: [`Limit::of_time`].
//!
//! # Example
//!
//! ```text
//! 10 per second, capacity 3
//! time     call         result         balance
//! 0        try_take 3   Ok             0
//! 40 ms    try_take 1   Err(60 ms)     0.4
//! 100 ms   reserve 6    starts now     -5
//! 200 ms   reserve 1    after 400 ms   -5
//! 9 s                                  3
//! ```

use std::time::Duration;

use crate::MonoTime;

const NANOS_PER_SECOND: f64 = 1e9;

/// How fast a bucket fills, and how much it holds. Neither is negative.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limit {
    pub per_second: f64,
    /// The tokens that an idle bucket saves. It may be infinite.
    pub capacity: f64,
}

/// A balance of tokens. The default is a full bucket. A time before that of an earlier call adds no tokens.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TokenBucket {
    /// At `updated`, and before the capacity applies.
    balance: f64,
    updated: MonoTime,
}

impl Limit {
    /// Returns the limit of a bucket that saves the tokens of the time `burst`.
    pub fn with_burst(per_second: f64, burst: Duration) -> Limit {
        let capacity = per_second * burst.as_secs_f64();
        Limit { per_second, capacity }
    }

    /// Returns the limit of a bucket whose tokens are [`nanos`]. Work costs the time that it takes at its own rate.
    pub const fn of_time(burst: Duration) -> Limit {
        Limit {
            per_second: NANOS_PER_SECOND,
            capacity: nanos(burst),
        }
    }
}

/// Returns the tokens that `time` costs under [`Limit::of_time`].
pub const fn nanos(time: Duration) -> f64 {
    time.as_nanos() as f64
}

impl Default for TokenBucket {
    fn default() -> TokenBucket {
        TokenBucket::holding(MonoTime(0), f64::INFINITY)
    }
}

impl TokenBucket {
    /// Creates a bucket with `tokens`, or with the capacity if that is less.
    pub fn holding(now: MonoTime, tokens: f64) -> TokenBucket {
        TokenBucket {
            balance: tokens,
            updated: now,
        }
    }

    /// Returns the tokens at `now`. The result is negative during a debt.
    pub fn balance(&self, now: MonoTime, limit: Limit) -> f64 {
        let elapsed = now.since(self.updated);
        // Multiplying before dividing keeps whole results exact.
        let of_fraction = f64::from(elapsed.subsec_nanos()) * limit.per_second / NANOS_PER_SECOND;
        (self.balance + elapsed.as_secs() as f64 * limit.per_second + of_fraction).min(limit.capacity)
    }

    /// Returns the time until the bucket holds `tokens`, to the nearest nanosecond. Pass 0 for the time until it has no debt.
    pub fn wait(&self, now: MonoTime, limit: Limit, tokens: f64) -> Duration {
        let missing = tokens - self.balance(now, limit);
        if missing <= 0.0 {
            return Duration::ZERO;
        }
        let filling = Duration::from_nanos((missing * NANOS_PER_SECOND / limit.per_second).round() as u64);
        (now.max(self.updated) + filling).since(now)
    }

    /// Adds the tokens up to `now`, so that a later limit applies only from then on.
    pub fn refill(&mut self, now: MonoTime, limit: Limit) {
        *self = TokenBucket::holding(now.max(self.updated), self.balance(now, limit));
    }

    /// Takes `tokens`, even if that leaves a debt.
    pub fn take(&mut self, now: MonoTime, limit: Limit, tokens: f64) {
        self.refill(now, limit);
        self.balance -= tokens;
    }

    /// Takes `tokens` if the bucket holds them. Otherwise it takes nothing, and returns the [time](TokenBucket::wait) until then.
    pub fn try_take(&mut self, now: MonoTime, limit: Limit, tokens: f64) -> Result<(), Duration> {
        if self.balance(now, limit) < tokens {
            return Err(self.wait(now, limit, tokens));
        }
        self.take(now, limit, tokens);
        Ok(())
    }

    /// Takes `tokens`, and returns the time until the earlier debt is repaid. Takes nothing if that time exceeds `wait_max`.
    pub fn reserve(&mut self, now: MonoTime, limit: Limit, tokens: f64, wait_max: Duration) -> Option<Duration> {
        let wait = Some(self.wait(now, limit, 0.0)).filter(|wait| *wait <= wait_max)?;
        self.take(now, limit, tokens);
        Some(wait)
    }

    /// Cancels the debt that exceeds `debt_max`.
    pub fn cap_debt(&mut self, now: MonoTime, limit: Limit, debt_max: f64) {
        self.refill(now, limit);
        self.balance = self.balance.max(-debt_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Limit = Limit {
        per_second: 10.0,
        capacity: 3.0,
    };

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn at(millis: u64) -> MonoTime {
        MonoTime(0) + ms(millis)
    }

    /// Returns arrival times with bursts and idle periods, each with a number from 1 to 8.
    fn arrivals() -> impl Iterator<Item = (MonoTime, u64)> {
        (0..2000u64).scan(MonoTime(1 << 60), |now, number| {
            let random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16;
            *now = *now + Duration::from_nanos(random % [1, 100_000_000, 3_000_000_000][number as usize / 20 % 3]);
            Some((*now, 1 + (random >> 40) % 8))
        })
    }

    #[test]
    fn the_example_of_the_header() {
        let mut bucket = TokenBucket::default();
        assert_eq!(bucket.try_take(at(0), LIMIT, 3.0), Ok(()));
        assert_eq!(bucket.try_take(at(40), LIMIT, 1.0), Err(ms(60)));
        assert_eq!(bucket.reserve(at(100), LIMIT, 6.0, Duration::ZERO), Some(Duration::ZERO));
        assert_eq!(bucket.reserve(at(200), LIMIT, 1.0, ms(399)), None);
        assert_eq!(bucket.reserve(at(200), LIMIT, 1.0, ms(400)), Some(ms(400)));
        assert_eq!([200, 9000].map(|time| bucket.balance(at(time), LIMIT)), [-5.0, 3.0]);
    }

    #[test]
    fn no_interval_admits_more_than_the_rate_and_the_capacity() {
        let (mut bucket, limit) = (TokenBucket::default(), Limit::with_burst(10.0, ms(800)));
        let admitted = Vec::from_iter(arrivals().filter(|(now, tokens)| bucket.try_take(*now, limit, *tokens as f64).is_ok()));
        assert!((500..1500).contains(&admitted.len()), "{}", admitted.len());
        for (first, (start, _)) in admitted.iter().enumerate() {
            let mut total = 0;
            for (now, tokens) in &admitted[first..] {
                total += tokens;
                assert!(total as f64 <= 8.0 + 10.0 * now.since(*start).as_secs_f64() + 1e-6);
            }
        }
    }

    /// The model is the generic cell rate algorithm, in which each request takes the next free time slot.
    #[test]
    fn a_bucket_of_time_is_exact_to_the_nanosecond() {
        let (burst, mut bucket, mut next_slot) = (ms(250), TokenBucket::default(), MonoTime(0));
        for (now, number) in arrivals() {
            let (start, cost) = (next_slot.max(now - burst), Duration::from_nanos(number * 33_333_333));
            let expected = Some(start.since(now)).filter(|wait| *wait <= ms(1000));
            assert_eq!(bucket.reserve(now, Limit::of_time(burst), nanos(cost), ms(1000)), expected);
            next_slot = expected.map_or(next_slot, |_| start + cost);
        }
    }

    #[test]
    fn a_new_rate_applies_to_the_debt_from_the_last_refill() {
        let (mut bucket, faster) = (TokenBucket::holding(at(0), -20.0), Limit::with_burst(100.0, ms(50)));
        bucket.refill(at(1000), LIMIT);
        assert_eq!(bucket.wait(at(1000), LIMIT, 0.0), ms(1000));
        assert_eq!(bucket.wait(at(1000), faster, 0.0), ms(100));
        assert_eq!(bucket.balance(at(5000), faster), 5.0);
    }

    #[test]
    fn an_earlier_time_adds_no_tokens_and_waits_longer() {
        let mut bucket = TokenBucket::holding(at(1000), 1.0);
        assert_eq!(bucket.try_take(at(500), LIMIT, 1.0), Ok(()));
        assert_eq!(bucket.try_take(at(500), LIMIT, 1.0), Err(ms(600)));
        assert_eq!(bucket.balance(at(1000), LIMIT), 0.0);
    }

    #[test]
    fn capping_the_debt_changes_only_a_larger_debt() {
        for (before, after) in [(-9.0, -2.0), (-1.0, -1.0), (1.0, 1.0)] {
            let mut bucket = TokenBucket::holding(at(0), before);
            bucket.cap_debt(at(0), LIMIT, 2.0);
            assert_eq!(bucket.balance(at(0), LIMIT), after);
        }
    }

    #[test]
    fn extreme_limits_saturate() {
        let (bucket, end) = (TokenBucket::holding(at(0), -1.0), MonoTime(u64::MAX));
        let [stopped, fastest] = [0.0, u64::MAX as f64].map(|rate| Limit::with_burst(rate, ms(50)));
        assert_eq!(bucket.wait(at(1), stopped, 0.0), end.since(at(1)));
        assert_eq!(bucket.wait(MonoTime(1), fastest, 0.0), Duration::ZERO);
        assert_eq!(bucket.balance(end, fastest), fastest.capacity);
        let capacity = f64::INFINITY;
        assert_eq!(bucket.balance(at(1_000_000), Limit { capacity, ..LIMIT }), 9999.0);
        assert!(
            TokenBucket::default().try_take(end, LIMIT, 4.0).is_err(),
            "above the capacity"
        );
    }
}
