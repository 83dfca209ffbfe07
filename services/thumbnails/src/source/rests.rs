//! Circuit breakers for failing origins. While a breaker is open, requests that have a stale result skip the origin.

use std::collections::HashMap;
use std::time::Duration;

use base::MonoTime;
use chassis::breaker::CircuitBreaker;
use parking_lot::Mutex;

use super::SourceError;

/// The limit on breakers. When it is reached, all are cleared.
const PLACES_MAX: usize = 1024;

/// The breakers for recent failures: one per unreachable server, and one per URL that returned a server error.
#[derive(Default)]
pub struct Rests(Mutex<HashMap<String, CircuitBreaker>>);

impl Rests {
    /// Returns true if requests to `address` should be skipped. Periodically one caller is let through as a probe, and the others
    /// keep skipping for up to `probe` while it runs.
    pub fn is_on(&self, address: &str, now: MonoTime, probe: Duration) -> bool {
        let mut places = self.0.lock();
        [server(address), address]
            .iter()
            .any(|place| places.get_mut(*place).is_some_and(|rest| !rest.allows_request(now, probe)))
    }

    /// Records the outcome of a request.
    pub fn note(&self, address: &str, failure: Option<&SourceError>, now: MonoTime) {
        let is_silent = matches!(failure, Some(SourceError::Down(_) | SourceError::Timeout));
        let is_broken = matches!(failure, Some(SourceError::Status(500..)));
        let mut places = self.0.lock();
        for (place, has_failed) in [(server(address), is_silent), (address, is_broken)] {
            if !has_failed {
                places.remove(place);
                continue;
            }
            if places.len() >= PLACES_MAX && !places.contains_key(place) {
                places.clear();
            }
            places.entry(place.to_owned()).or_default().record(false, now);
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
        let (rests, now, probe) = (Rests::default(), MonoTime::now(), Duration::from_secs(5));
        let is_on = |address: &str| rests.is_on(address, now, probe);
        let fail = |address: &str, failure: SourceError| (0..3).for_each(|_| rests.note(address, Some(&failure), now));
        fail("http://a/1", SourceError::NotFound);
        fail("http://a/1", SourceError::Status(403));
        assert!(!is_on("http://a/1"), "it answers");
        fail("http://a/1", SourceError::Status(503));
        assert!(is_on("http://a/1") && !is_on("http://a/2"));
        fail("http://a/2", SourceError::Timeout);
        assert!(is_on("http://a/3") && !is_on("http://ab/3"));
        rests.note("http://a/4", None, now);
        assert!(!is_on("http://a/3"), "it is back");
        (0..2 * PLACES_MAX).for_each(|number| fail(&format!("http://{number}/a"), SourceError::Timeout));
        assert!(rests.0.lock().len() <= PLACES_MAX);
    }
}
