//! Per-client rate limiting with a sustained rate and a burst.
//!
//! A client's only state is a token bucket in a fixed-size array of slots, so memory is bounded. The slot is chosen by a randomly
//! keyed hash, so a client cannot deliberately collide with another.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use base::MonoTime;
use base::token_bucket::{Limit, TokenBucket};
use http::{HeaderMap, HeaderName};
use parking_lot::Mutex;

use crate::config::ClientsConfig;

/// The number of slots, which take 1.5 MiB. With 1,000 concurrent clients, one in 64 shares its slot.
const SLOTS: usize = 1 << 16;

/// The per-client rate limiter.
pub struct RateLimiter {
    /// In requests.
    limit: Limit,
    header: Option<HeaderName>,
    hasher: RandomState,
    slots: Box<[Mutex<TokenBucket>]>,
}

impl RateLimiter {
    /// Returns `None` if no limit is configured.
    pub fn new(config: &ClientsConfig) -> Option<RateLimiter> {
        if config.rate <= 0.0 {
            return None;
        }
        Some(RateLimiter {
            limit: Limit {
                per_second: config.rate,
                capacity: config.burst.into(),
            },
            header: config.header.parse().ok().filter(|_| !config.header.is_empty()),
            hasher: RandomState::new(),
            slots: (0..SLOTS).map(|_| Mutex::default()).collect(),
        })
    }

    /// Charges a request to its client. If the client is over its limit, returns how long it must wait.
    pub fn check(&self, headers: &HeaderMap, peer: IpAddr, now: MonoTime) -> Result<(), Duration> {
        match self.header.as_ref().and_then(|header| headers.get(header)) {
            Some(token) => self.take(&("token", token.as_bytes()), now),
            None => self.take(&network(peer), now),
        }
    }

    fn take(&self, client: &impl Hash, now: MonoTime) -> Result<(), Duration> {
        let slot = &self.slots[self.hasher.hash_one(client) as usize % SLOTS];
        slot.lock().try_take(now, self.limit, 1.0)
    }
}

/// Reduces an IPv6 address to its /64 prefix, because one client usually controls the whole prefix.
fn network(peer: IpAddr) -> IpAddr {
    match peer.to_canonical() {
        IpAddr::V4(address) => IpAddr::V4(address),
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() >> 64 << 64)),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn rate(rate: f64, burst: u32, header: &str) -> RateLimiter {
        let config = ClientsConfig {
            rate,
            burst,
            header: header.into(),
        };
        RateLimiter::new(&config).expect("is enabled")
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn burst_is_allowed_and_then_the_rate_applies() {
        let rate = rate(10.0, 3, "");
        let (none, start) = (HeaderMap::new(), MonoTime(0));
        let request = |ms: u64| rate.check(&none, ip("1.2.3.4"), start + Duration::from_millis(ms));
        assert_eq!([request(0), request(0), request(0)], [Ok(()); 3]);
        assert_eq!(request(0), Err(Duration::from_millis(100)));
        assert_eq!(
            request(40),
            Err(Duration::from_millis(60)),
            "a rejected request is not charged"
        );
        assert_eq!([request(100), request(200)], [Ok(()); 2]);
        assert!(request(250).is_err());
        assert_eq!(
            [request(5000), request(5000), request(5000)],
            [Ok(()); 3],
            "a pause restores at most the burst"
        );
        assert!(request(5000).is_err());
    }

    #[test]
    fn clients_are_identified_by_network_or_header() {
        let rate = rate(1.0, 1, "x-client");
        let now = MonoTime(0);
        let token =
            |token: &'static str| HeaderMap::from_iter([(HeaderName::from_static("x-client"), HeaderValue::from_static(token))]);
        let none = HeaderMap::new();
        assert!(rate.check(&none, ip("2001:db8::1"), now).is_ok());
        assert!(rate.check(&none, ip("2001:db8::ffff:1"), now).is_err(), "the same 64 bits");
        assert!(rate.check(&none, ip("2001:db8:0:1::1"), now).is_ok());
        assert!(rate.check(&none, ip("9.9.9.9"), now).is_ok());
        assert!(
            rate.check(&none, ip("::ffff:9.9.9.9"), now).is_err(),
            "one address in two forms"
        );
        assert!(rate.check(&token("a"), ip("9.9.9.9"), now).is_ok());
        assert!(rate.check(&token("a"), ip("8.8.8.8"), now).is_err());
        assert!(rate.check(&token("b"), ip("8.8.8.8"), now).is_ok());
    }

    #[test]
    fn zero_rate_disables_the_limit() {
        assert!(RateLimiter::new(&ClientsConfig::default()).is_none());
    }
}
