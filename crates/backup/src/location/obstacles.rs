//! [`Obstacles`]: the requests that a storage service keeps failing, and when it last moved the bytes of a file.
//!
//! They are retried for minutes before their caller sees an error. A job reads this record meanwhile, so that the status has the
//! cause at once.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use base::MonoTime;
use parking_lot::Mutex;

/// Shorter trouble is normal for these services.
const PATIENCE: Duration = Duration::from_secs(15);
/// A request that has not failed again for this long was given up. It outlasts the timeout of a request that hangs.
const MEMORY: Duration = Duration::from_secs(45);

/// Clones share their record. All are equal, so that they do not distinguish locations.
#[derive(Clone, Debug, Default)]
pub struct Obstacles {
    failing: Arc<Mutex<HashMap<String, Failing>>>,
    progressed: Arc<Mutex<Option<MonoTime>>>,
}

#[derive(Debug)]
struct Failing {
    since: MonoTime,
    last: MonoTime,
    reason: String,
}

impl Obstacles {
    /// Records an attempt at `request`, which took the time from `started` to `now`.
    pub fn on_attempt(&self, request: String, [started, now]: [MonoTime; 2], failure: Option<String>) {
        let mut all = self.failing.lock();
        all.retain(|_, failing| now.since(failing.last) < MEMORY);
        let since = all.remove(&request).map_or(started, |failing| failing.since);
        all.extend(failure.map(|reason| {
            (
                request,
                Failing {
                    since,
                    last: now,
                    reason,
                },
            )
        }));
    }

    pub fn on_progress(&self, now: MonoTime) {
        *self.progressed.lock() = Some(now);
    }

    pub fn last_progress(&self) -> Option<MonoTime> {
        *self.progressed.lock()
    }

    /// Returns why the longest failing request fails.
    pub fn find(&self, now: MonoTime) -> Option<String> {
        let all = self.failing.lock();
        let is_lasting = |failing: &&Failing| failing.last.since(failing.since) >= PATIENCE && now.since(failing.last) < MEMORY;
        let oldest = all.values().filter(is_lasting).min_by_key(|failing| failing.since);
        oldest.map(|failing| failing.reason.clone())
    }
}

impl PartialEq for Obstacles {
    fn eq(&self, _: &Obstacles) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_counts_from_when_it_has_failed_for_long_until_it_succeeds_or_is_given_up() {
        let (obstacles, at) = (Obstacles::default(), |seconds| MonoTime(0) + Duration::from_secs(seconds));
        let attempt = |request: &str, from, to, failure: Option<&str>| {
            obstacles.on_attempt(request.to_owned(), [at(from), at(to)], failure.map(str::to_owned));
            obstacles.find(at(to))
        };
        assert_eq!(attempt("PUT a", 0, 1, Some("503")), None);
        assert_eq!(attempt("PUT a", 15, 16, Some("503")).as_deref(), Some("503"));
        assert_eq!(attempt("GET b", 16, 17, None).as_deref(), Some("503"));
        assert_eq!(attempt("PUT a", 18, 19, None), None);
        assert_eq!(attempt("PUT c", 20, 50, Some("hangs")).as_deref(), Some("hangs"));
        assert_eq!(obstacles.find(at(95)), None);
    }
}
