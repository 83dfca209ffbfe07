//! The token bucket of a resource group, which limits the request units (RU) that all TiDB servers together consume per second.
//!
//! Each client enforces the limit locally, with tokens that it requests about once per *period*. Tokens that the bucket holds are
//! granted at once. A larger request borrows from the next period, and the client must spread ("trickle") that grant over the
//! period. Each active client may borrow an equal share of the fill rate, so that no client starves the others.
//!
//! Buckets are not replicated. A new leader starts with full buckets.

use std::collections::BTreeMap;
use std::time::Duration;

use base::MonoTime;
use base::token_bucket::{Limit, TokenBucket};
use proto::resource_manager::TokenLimitSettings;

/// The most clients that one bucket tracks. Further ones get only the tokens that the bucket holds.
const CLIENTS_MAX: usize = 1024;
/// The bucket's debt is limited to the tokens of this many periods, however many clients come and go.
const DEBT_PERIODS_MAX: f64 = 2.0;

/// The burst limit that disables the limit: TiDB's `BURSTABLE = UNLIMITED`.
const UNLIMITED: i64 = -1;
/// A group with another negative burst limit (`BURSTABLE = MODERATED`, -2) may exceed its fill rate by this many tokens per
/// second.
const MODERATED_EXTRA_RATE: u64 = 10_000;

/// Returns the limit to enforce for a group's settings. Its burst limit is negative only if the group is unlimited, because
/// clients stop limiting on any negative value.
pub fn effective_limit(mut settings: TokenLimitSettings) -> TokenLimitSettings {
    if settings.burst_limit < UNLIMITED {
        settings.fill_rate = settings.fill_rate.saturating_add(MODERATED_EXTRA_RATE);
        settings.burst_limit = i64::try_from(settings.fill_rate).unwrap_or(i64::MAX);
    }
    settings
}

/// The tokens that a client receives.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Grant {
    pub tokens: f64,
    /// The time over which the tokens become usable. Zero if they are usable at once.
    pub trickle: Duration,
}

/// The bucket of one resource group, and its borrowers. The default value is a full bucket.
#[derive(Debug, Default)]
pub struct GroupTokens {
    /// `None` before the first request. It is in debt while tokens are borrowed.
    bucket: Option<TokenBucket>,
    /// For each borrower, the time at which its share of the fill rate has repaid its debt.
    borrowers: BTreeMap<u64, MonoTime>,
}

impl GroupTokens {
    /// Grants up to `requested` tokens to `client`. `period` must not be zero.
    ///
    /// The burst limit is the bucket's capacity. Zero means that unused tokens accumulate indefinitely, and -1 disables the
    /// limit. [`effective_limit`] explains other negative values.
    pub fn acquire(&mut self, now: MonoTime, limit: &TokenLimitSettings, client: u64, requested: f64, period: Duration) -> Grant {
        let requested = if requested.is_finite() { requested.max(0.0) } else { 0.0 };
        let at_once = Grant {
            tokens: requested,
            trickle: Duration::ZERO,
        };
        let limit = effective_limit(*limit);
        if limit.burst_limit == UNLIMITED {
            *self = GroupTokens::default();
            return at_once;
        }
        let rate = limit.fill_rate.max(1) as f64;
        let debt_max = DEBT_PERIODS_MAX * rate * period.as_secs_f64();
        let burst = limit.burst_limit as f64;
        let limit = Limit {
            per_second: rate,
            capacity: if burst > 0.0 { burst } else { f64::INFINITY },
        };
        let mut bucket = self.bucket.unwrap_or(TokenBucket::holding(now, rate.max(burst)));
        // The fill rate may have been lowered.
        bucket.cap_debt(now, limit, debt_max);
        let balance = bucket.balance(now, limit);
        let available = balance.max(0.0);
        let grant = if requested <= available {
            at_once
        } else {
            let shortfall = (requested - available).min(debt_max + balance.min(0.0));
            let tokens = available + self.borrow(now, rate, client, shortfall, period);
            Grant { tokens, trickle: period }
        };
        bucket.take(now, limit, grant.tokens);
        self.bucket = Some(bucket);
        grant
    }

    /// Returns how many of `tokens` the client's share covers by the end of the next period.
    fn borrow(&mut self, now: MonoTime, rate: f64, client: u64, tokens: f64, period: Duration) -> f64 {
        self.borrowers.retain(|_, repaid| now.since(*repaid) < period);
        if self.borrowers.len() >= CLIENTS_MAX && !self.borrowers.contains_key(&client) {
            return 0.0;
        }
        let repaid = (*self.borrowers.entry(client).or_default()).max(now);
        let share = rate / self.borrowers.len() as f64;
        let borrowed = tokens.min(share * (now + period).since(repaid).as_secs_f64());
        self.borrowers
            .insert(client, repaid + Duration::from_secs_f64(borrowed / share));
        borrowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD: Duration = Duration::from_secs(5);

    fn limit(fill_rate: u64, burst_limit: i64) -> TokenLimitSettings {
        TokenLimitSettings {
            fill_rate,
            burst_limit,
            ..TokenLimitSettings::default()
        }
    }

    fn at(seconds: u64) -> MonoTime {
        MonoTime(0) + Duration::from_secs(100 + seconds)
    }

    #[test]
    fn stored_tokens_are_granted_at_once_and_borrowed_ones_trickle() {
        let (mut bucket, limit) = (GroupTokens::default(), limit(100, 100));
        let mut acquire = |seconds, requested| {
            let grant = bucket.acquire(at(seconds), &limit, 1, requested, PERIOD);
            (grant.tokens, grant.trickle)
        };
        assert_eq!(acquire(0, 60.0), (60.0, Duration::ZERO));
        assert_eq!(acquire(0, 1e9), (540.0, PERIOD));
        assert_eq!(acquire(0, 1e9), (0.0, PERIOD));
        assert_eq!(acquire(2, 1e9), (200.0, PERIOD));
        assert_eq!(acquire(1000, 1e9), (600.0, PERIOD), "idle time adds only the burst limit");
    }

    #[test]
    fn clients_share_the_fill_rate_equally() {
        let (mut bucket, limit) = (GroupTokens::default(), limit(400, 400));
        let mut totals = [0.0; 4];
        for seconds in (0..1000).step_by(4) {
            for (client, total) in (0..).zip(&mut totals) {
                *total += bucket.acquire(at(seconds), &limit, client, 1e9, PERIOD).tokens;
            }
        }
        assert!(totals.iter().all(|total| (97_000.0..103_000.0).contains(total)), "{totals:?}");
    }

    #[test]
    fn new_clients_cannot_exceed_the_fill_rate() {
        let (mut bucket, limit) = (GroupTokens::default(), limit(100, 100));
        let grants = (0..5000).map(|client| bucket.acquire(at(client / 500), &limit, client, 1e9, PERIOD).tokens);
        let total: f64 = grants.sum();
        assert!(
            total <= 100.0 + 900.0 + 1000.0 + 1e-6,
            "burst, 9 s of refill and the debt limit: {total}"
        );
        assert!(bucket.borrowers.len() <= CLIENTS_MAX);
    }

    #[test]
    fn a_moderated_group_exceeds_its_rate_by_a_fixed_amount() {
        let (mut bucket, moderated) = (GroupTokens::default(), limit(100, -2));
        assert_eq!(effective_limit(moderated), limit(10_100, 10_100));
        assert_eq!(bucket.acquire(at(0), &moderated, 1, 1e9, PERIOD).tokens, 6.0 * 10_100.0);
        assert_eq!(bucket.acquire(at(2), &moderated, 1, 1e9, PERIOD).tokens, 2.0 * 10_100.0);
        assert_eq!(effective_limit(limit(u64::MAX, -2)).burst_limit, i64::MAX);
    }

    #[test]
    fn burst_limits_and_invalid_amounts() {
        let mut bucket = GroupTokens::default();
        assert_eq!(bucket.acquire(at(0), &limit(1, -1), 1, 1e9, PERIOD).tokens, 1e9);
        for invalid in [f64::NAN, f64::INFINITY, -5.0] {
            assert_eq!(bucket.acquire(at(0), &limit(10, 0), 1, invalid, PERIOD).tokens, 0.0);
        }
        let saved = bucket.acquire(at(99), &limit(10, 0), 1, 1000.0, PERIOD);
        assert_eq!((saved.tokens, saved.trickle), (1000.0, Duration::ZERO));
    }
}
