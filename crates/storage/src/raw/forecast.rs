//! Predicts when a region holds enough expired data to be worth a sweep.
//!
//! A sweep records when the values that it has read will expire, and later writes add theirs. A slice that the sweep has skipped
//! counts as expiring at the earliest time of its summary. Overwrites and deletes are not subtracted. So a sweep can come early,
//! but its cost stays proportional to the bytes that were written with a TTL.

use std::collections::BTreeMap;

/// A sweep is due when one in this many bytes has expired.
const EXPIRED_SHARE: u64 = 4;
/// Expiry times are rounded up to a multiple of this.
const BUCKET_SECONDS: u64 = 5;
const BUCKETS_MAX: usize = 256;

#[derive(Debug, Default)]
pub struct Forecast {
    /// The size of the region, or its change in a forecast that will be merged.
    bytes: i64,
    /// Bytes by the second at which they have expired.
    expiring: BTreeMap<u64, u64>,
}

impl Forecast {
    /// Counts bytes that expire. They must be part of the region's size too.
    pub fn add(&mut self, expiry_seconds: u64, bytes: u64) {
        self.add_bucket(expiry_seconds.div_ceil(BUCKET_SECONDS).saturating_mul(BUCKET_SECONDS), bytes);
    }

    /// Changes the region's size.
    pub fn resize(&mut self, bytes: i64) {
        self.bytes += bytes;
    }

    pub fn merge(&mut self, other: Forecast) {
        self.bytes += other.bytes;
        for (second, bytes) in other.expiring {
            self.add_bucket(second, bytes);
        }
    }

    pub fn is_due(&self, now_seconds: u64) -> bool {
        let expired: u64 = self.expiring.range(..=now_seconds).map(|(_, bytes)| bytes).sum();
        expired > 0 && (expired * EXPIRED_SHARE) as i64 >= self.bytes
    }

    fn add_bucket(&mut self, second: u64, bytes: u64) {
        *self.expiring.entry(second).or_default() += bytes;
        // Values beyond the last bucket count as expiring with it. The sweep at that time corrects the forecast.
        if self.expiring.len() > BUCKETS_MAX
            && let Some((_, bytes)) = self.expiring.pop_last()
            && let Some(last) = self.expiring.values_mut().next_back()
        {
            *last += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_is_due_once_a_quarter_has_expired() {
        let mut forecast = Forecast::default();
        forecast.resize(100);
        assert!(!forecast.is_due(u64::MAX));
        for expiry in [101, 201, 201] {
            forecast.add(expiry, 10);
        }
        assert_eq!((0..1000).find(|now| forecast.is_due(*now)), Some(205));
    }

    #[test]
    fn many_expiry_times_take_bounded_memory_and_never_delay_the_sweep() {
        let mut forecast = Forecast::default();
        forecast.resize(10_001);
        (1..=10_000).chain([u64::MAX]).for_each(|expiry| forecast.add(expiry, 1));
        assert_eq!(forecast.expiring.len(), BUCKETS_MAX);
        assert!(!forecast.is_due(1000) && forecast.is_due(2500));
    }
}
