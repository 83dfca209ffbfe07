//! Circuit breakers for failing origins. While a breaker is open, requests that have a stale result skip the origin.

use std::collections::HashMap;
use std::time::Duration;

use base::MonoTime;
use chassis::breaker::CircuitBreaker;
use parking_lot::Mutex;

use super::SourceError;

/// The limit on breakers. When it is reached, all are cleared.
const BREAKERS_MAX: usize = 1024;

/// The breakers for recent failures: one per unreachable server, and one per URL that returned a server error.
#[derive(Default)]
pub struct Breakers(Mutex<HashMap<String, CircuitBreaker>>);

impl Breakers {
    /// Returns true if requests to `address` should be skipped. Periodically one caller is let through as a probe, and the others
    /// keep skipping for up to `probe` while it runs.
    pub fn is_open(&self, address: &str, now: MonoTime, probe: Duration) -> bool {
        let mut by_key = self.0.lock();
        [server(address), address].iter().any(|key| {
            by_key
                .get_mut(*key)
                .is_some_and(|breaker| !breaker.allows_request(now, probe))
        })
    }

    /// Records the outcome of a request.
    pub fn record(&self, address: &str, failure: Option<&SourceError>, now: MonoTime) {
        let is_unreachable = matches!(failure, Some(SourceError::Down(_) | SourceError::Timeout));
        let is_server_error = matches!(failure, Some(SourceError::Status(408 | 429 | 500..)));
        let mut by_key = self.0.lock();
        for (key, has_failed) in [(server(address), is_unreachable), (address, is_server_error)] {
            if !has_failed {
                by_key.remove(key);
                continue;
            }
            if by_key.len() >= BREAKERS_MAX && !by_key.contains_key(key) {
                by_key.clear();
            }
            by_key.entry(key.to_owned()).or_default().record(false, now);
        }
    }
}

/// Returns the origin of a URL, such as `http://host/` for `http://host/a/b`.
fn server(address: &str) -> &str {
    address.match_indices('/').nth(2).map_or(address, |(end, _)| &address[..=end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn breaker_covers_an_unreachable_server_or_one_failing_url() {
        let (breakers, now, probe) = (Breakers::default(), MonoTime::now(), Duration::from_secs(5));
        let is_open = |address: &str| breakers.is_open(address, now, probe);
        let fail = |address: &str, failure: SourceError| (0..3).for_each(|_| breakers.record(address, Some(&failure), now));
        fail("http://a/1", SourceError::NotFound);
        fail("http://a/1", SourceError::Status(403));
        assert!(!is_open("http://a/1"), "the server responds");
        fail("http://a/1", SourceError::Status(503));
        assert!(is_open("http://a/1") && !is_open("http://a/2"));
        fail("http://a/2", SourceError::Timeout);
        assert!(is_open("http://a/3") && !is_open("http://ab/3"));
        breakers.record("http://a/4", None, now);
        assert!(!is_open("http://a/3"), "the server has recovered");
        (0..2 * BREAKERS_MAX).for_each(|number| fail(&format!("http://{number}/a"), SourceError::Timeout));
        assert!(breakers.0.lock().len() <= BREAKERS_MAX);
    }
}
