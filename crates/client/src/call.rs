//! The state of one API call: its deadline, its attempts, and the error to report if it fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::runtime;
use futures::future::BoxFuture;

use crate::Error;
use crate::metrics::Counters;
use crate::retry::{Cause, Retry};

/// The minimum time that must remain after a backoff for another attempt.
const TRY_MIN: Duration = Duration::from_millis(2);

/// After this many retries, a call that keeps repeating a large request ends at its deadline.
const RETRIES_WITH_PROGRESS_MAX: u32 = 8;

/// The state of a call across all its attempts.
pub(crate) struct Call {
    retry: Retry,
    counters: Arc<Counters>,
    given: Duration,
    /// True if an attempt to write had an unknown outcome.
    undetermined: bool,
    /// True if a request was sent, so that the next one is a retry.
    sent: bool,
    /// True if the last attempt's connection or stream broke.
    broke: bool,
    /// True if the request needs a Ferrite store, because TiKV would misinterpret it.
    pub for_ferrite: bool,
    pub lane: Lane,
    retries: u32,
}

/// Which of a store's connections a call uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Ordinary,
    /// It keeps a lock alive, so it must not wait behind large transfers.
    Urgent,
    /// The store may hold it for minutes, and reports a new leader itself.
    Waiting,
}

/// State shared by all calls of a client: the counters, and jitter seeds that give each call different backoffs.
pub(crate) struct Seeds {
    next: AtomicU64,
    pub counters: Arc<Counters>,
}

impl Seeds {
    pub fn new(first: u64, counters: Arc<Counters>) -> Seeds {
        Seeds {
            next: AtomicU64::new(first),
            counters,
        }
    }

    fn next(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }
}

impl Call {
    /// Starts a call whose deadline is `given` from now.
    pub fn begin(given: Duration, seeds: &Seeds) -> Call {
        Call {
            retry: Retry::new(runtime::now() + given, seeds.next()),
            counters: seeds.counters.clone(),
            given,
            undetermined: false,
            sent: false,
            broke: false,
            for_ferrite: false,
            lane: Lane::Ordinary,
            retries: 0,
        }
    }

    /// Forks a sub-call that retries independently. It keeps the deadline and continues from the current backoff.
    pub fn part(&self, seeds: &Seeds) -> Call {
        Call {
            retry: self.retry.fork(seeds.next()),
            counters: self.counters.clone(),
            given: self.given,
            undetermined: self.undetermined,
            sent: self.sent,
            broke: self.broke,
            for_ferrite: self.for_ferrite,
            lane: self.lane,
            retries: self.retries,
        }
    }

    /// Starts the deadline again, for work that has one per page.
    pub fn renew(&mut self) {
        self.retry.deadline = runtime::now() + self.given;
    }

    /// Makes the next request one that the store holds, and that may take `time`.
    pub fn wait_up_to(&mut self, time: Duration) {
        (self.lane, self.retry.deadline) = (Lane::Waiting, runtime::now() + time);
    }

    /// Starts the deadline again after a step of a large transfer.
    pub fn on_progress(&mut self) {
        if self.retries < RETRIES_WITH_PROGRESS_MAX {
            self.renew();
        }
    }

    /// Takes the deadline of another sub-call if that is later.
    pub fn share_progress(&mut self, other: &Call) {
        self.retry.deadline = self.retry.deadline.max(other.retry.deadline);
    }

    /// Merges what another sub-call has recorded about its requests.
    pub fn inherit(&mut self, other: &Call) {
        self.undetermined |= other.undetermined;
        self.sent |= other.sent;
        self.broke |= other.broke;
        self.share_progress(other);
    }

    /// Records that an attempt's connection or stream broke.
    pub fn on_broken(&mut self) {
        self.broke = true;
    }

    /// Returns whether the last attempt's transport broke, and clears the flag.
    pub fn take_broken(&mut self) -> bool {
        std::mem::take(&mut self.broke)
    }

    /// Counts an attempt.
    pub fn on_try(&mut self) {
        self.retry.attempts += 1;
    }

    /// Counts an attempt that is sent to a store. Returns true if it is a retry.
    pub fn on_send(&mut self) -> bool {
        self.on_try();
        std::mem::replace(&mut self.sent, true)
    }

    /// Returns true if a request was sent to a store.
    pub fn was_sent(&self) -> bool {
        self.sent
    }

    /// Returns a random number below `count`, or zero if `count` is zero.
    pub fn draw(&mut self, count: usize) -> usize {
        self.retry.draw(count)
    }

    /// Returns true if a write has an unknown outcome.
    pub fn is_undetermined(&self) -> bool {
        self.undetermined
    }

    /// Records that a write has an unknown outcome.
    pub fn on_undetermined(&mut self) {
        self.undetermined = true;
    }

    /// Returns the time until the deadline.
    pub fn left(&self) -> Duration {
        self.retry.deadline.since(runtime::now())
    }

    /// Retries immediately after a hint. Fails with `last` as the cause if the deadline has passed.
    pub fn again(&mut self, last: Error) -> BoxFuture<'_, Result<(), Error>> {
        let wait = self.retry.again(runtime::now());
        self.counters.on_hint();
        Box::pin(self.sleep(wait, last))
    }

    /// Backs off before the next attempt. Fails with `last` as the cause if the deadline would pass.
    pub fn pause(&mut self, cause: Cause, millis_min: u64, last: Error) -> BoxFuture<'_, Result<(), Error>> {
        let wait = self.retry.pause(runtime::now(), cause, millis_min);
        self.counters.on_retry(cause);
        Box::pin(self.sleep(wait, last))
    }

    async fn sleep(&mut self, wait: Option<Duration>, last: Error) -> Result<(), Error> {
        let Some(wait) = wait else {
            return Err(self.deadline_error(Some(last)));
        };
        self.retries += 1;
        tracing::debug!(?wait, attempts = self.retry.attempts, last = %base::log::chain(&last), "try again");
        if !wait.is_zero() {
            runtime::sleep(wait).await;
            // An attempt that has no time for a response would only hide the cause.
            if self.left() < TRY_MIN {
                return Err(self.deadline_error(Some(last)));
            }
        }
        Ok(())
    }

    /// Converts the last attempt's `error` into the call's error, which is undetermined if any attempt was.
    pub fn failed(&self, error: Error) -> Error {
        if self.undetermined && !matches!(error, Error::Undetermined { .. }) {
            self.deadline_error(Some(error))
        } else {
            error
        }
    }

    /// Returns the call's error after its deadline has passed.
    pub fn deadline_error(&self, last: Option<Error>) -> Error {
        match last {
            last if self.undetermined => Error::Undetermined {
                token: None,
                last: last.map(Box::new),
            },
            // One attempt has used all the time, and its error already says so.
            Some(last @ Error::DeadlineExceeded { deadline, .. }) if deadline == self.given => last,
            last => Error::DeadlineExceeded {
                deadline: self.given,
                attempts: self.retry.attempts,
                last: last.map(Box::new),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_each_deadline_once() {
        let seeds = Seeds::new(0, Arc::default());
        let call = |seconds: u64| Call::begin(Duration::from_secs(seconds), &seeds);
        let text = |call: Call, last: Error| base::log::chain(&call.deadline_error(Some(last))).to_string();
        let attempt = || call(1).deadline_error(None);
        assert_eq!(text(call(1), attempt()), "timed out after 1s and 0 attempts");
        assert_eq!(text(call(30), attempt()).matches("timed out").count(), 2);

        let mut write = call(1);
        write.on_undetermined();
        assert!(matches!(write.deadline_error(Some(attempt())), Error::Undetermined { .. }));
    }
}
