//! One call of the API: its deadline, its tries, and what it will say if it fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::MonoTime;
use futures::future::BoxFuture;

use crate::Error;
use crate::metrics::Counters;
use crate::retry::{Cause, Retry};

/// What must be left after a wait for another try.
const TRY_MIN: Duration = Duration::from_millis(2);

/// State of a call over all its tries.
pub(crate) struct Call {
    retry: Retry,
    counters: Arc<Counters>,
    given: Duration,
    /// A try of a write ended so that it is unknown whether it was done.
    undetermined: bool,
    /// A request left, so that the next is a repetition.
    sent: bool,
    /// The last try ended with what it went by.
    broke: bool,
    /// Stores of others would take what it asks for as something else.
    pub for_ferrite: bool,
}

/// What all calls of a client share: seeds of the waits' jitter, so that no two calls wait alike, and what is counted.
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
    /// Begins now and ends after `given`.
    pub fn begin(given: Duration, seeds: &Seeds) -> Call {
        Call {
            retry: Retry::new(MonoTime::now() + given, seeds.next()),
            counters: seeds.counters.clone(),
            given,
            undetermined: false,
            sent: false,
            broke: false,
            for_ferrite: false,
        }
    }

    /// A part of this call that is tried by itself, under the same deadline. Its waits grow on from where they stand.
    pub fn part(&self, seeds: &Seeds) -> Call {
        Call {
            retry: self.retry.fork(seeds.next()),
            counters: self.counters.clone(),
            given: self.given,
            undetermined: self.undetermined,
            sent: self.sent,
            broke: self.broke,
            for_ferrite: self.for_ferrite,
        }
    }

    /// Takes over what another part of the call came to know of its writes.
    pub fn inherit(&mut self, other: &Call) {
        self.undetermined |= other.undetermined;
        self.sent |= other.sent;
        self.broke |= other.broke;
    }

    /// A try ended with the connection or the stream that it went by.
    pub fn on_broken(&mut self) {
        self.broke = true;
    }

    /// Whether the last try did; the next one begins.
    pub fn take_broken(&mut self) -> bool {
        std::mem::take(&mut self.broke)
    }

    /// Counts a try.
    pub fn on_try(&mut self) {
        self.retry.attempts += 1;
    }

    /// Counts a try that leaves for a store; tells whether it repeats one.
    pub fn on_send(&mut self) -> bool {
        self.on_try();
        std::mem::replace(&mut self.sent, true)
    }

    /// Whether a request left for a store.
    pub fn was_sent(&self) -> bool {
        self.sent
    }

    /// One of so many, by chance; zero of none.
    pub fn draw(&mut self, count: usize) -> usize {
        self.retry.draw(count)
    }

    /// Whether it is unknown if a write was done.
    pub fn is_undetermined(&self) -> bool {
        self.undetermined
    }

    /// From now on it is unknown whether the write was done.
    pub fn on_undetermined(&mut self) {
        self.undetermined = true;
    }

    /// Time left.
    pub fn left(&self) -> Duration {
        self.retry.deadline.since(MonoTime::now())
    }

    /// Goes on at once because of a hint. Errors when the time is over, with `last` as the cause.
    pub fn again(&mut self, last: Error) -> BoxFuture<'_, Result<(), Error>> {
        let wait = self.retry.again(MonoTime::now());
        self.counters.on_hint();
        Box::pin(self.sleep(wait, last))
    }

    /// Waits before the next try. Errors when the time would be over, with `last` as the cause.
    pub fn pause(&mut self, cause: Cause, millis_min: u64, last: Error) -> BoxFuture<'_, Result<(), Error>> {
        let wait = self.retry.pause(MonoTime::now(), cause, millis_min);
        self.counters.on_retry(cause);
        Box::pin(self.sleep(wait, last))
    }

    async fn sleep(&mut self, wait: Option<Duration>, last: Error) -> Result<(), Error> {
        let Some(wait) = wait else { return Err(self.over(Some(last))) };
        tracing::debug!(?wait, attempts = self.retry.attempts, last = %base::log::chain(&last), "try again");
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
            // A try without time to be answered would only hide the cause.
            if self.left() < TRY_MIN {
                return Err(self.over(Some(last)));
            }
        }
        Ok(())
    }

    /// The call's failure by `error`, which tells of its last try alone.
    pub fn failed(&self, error: Error) -> Error {
        match self.undetermined && !matches!(error, Error::Undetermined { .. }) {
            true => self.over(Some(error)),
            false => error,
        }
    }

    /// The call's failure once its time is over.
    pub fn over(&self, last: Option<Error>) -> Error {
        let last = last.map(Box::new);
        match self.undetermined {
            true => Error::Undetermined { last },
            false => Error::DeadlineExceeded {
                deadline: self.given,
                attempts: self.retry.attempts,
                last,
            },
        }
    }
}
