//! [`Retry`]: the loop with which every job repeats a failed step.

use std::time::Duration;

use base::runtime;

use crate::{Error, Result};

/// The pause between two attempts doubles, from `pause_min` to `pause_max`.
#[derive(Clone, Copy, Debug)]
pub struct Retry {
    pub limit: Limit,
    pub pause_min: Duration,
    pub pause_max: Duration,
}

/// When a [`Retry`] gives up.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    /// This long after the first failure.
    Time(Duration),
    Attempts(u32),
    None,
}

impl Retry {
    /// For a call to a cluster. It outlasts an election or a restart.
    pub const CALL: Retry = Retry {
        limit: Limit::Time(Duration::from_secs(120)),
        pause_min: Duration::from_millis(10),
        pause_max: Duration::from_secs(1),
    };

    /// Retries at a fixed interval.
    pub const fn every(pause: Duration, limit: Limit) -> Retry {
        Retry {
            limit,
            pause_min: pause,
            pause_max: pause,
        }
    }

    /// Repeats `attempt` while `should_retry` accepts its error. That is called only within the limit, so it can report the retry.
    pub async fn run<T, E>(
        self,
        mut attempt: impl AsyncFnMut() -> Result<T, E>,
        mut should_retry: impl FnMut(&E) -> bool,
    ) -> Result<T, E> {
        let (mut first_failure, mut attempts, mut pause) = (None, 0u32, self.pause_min);
        loop {
            let outcome = Box::pin(attempt()).await;
            let Err(error) = &outcome else { return outcome };
            attempts = attempts.saturating_add(1);
            let now = runtime::now();
            let is_exhausted = match self.limit {
                Limit::Time(time) => now.since(*first_failure.get_or_insert(now)) > time,
                Limit::Attempts(most) => attempts >= most,
                Limit::None => false,
            };
            if is_exhausted || !should_retry(error) {
                return outcome;
            }
            runtime::sleep(pause).await;
            pause = self.pause_max.min(2 * pause);
        }
    }
}

/// Repeats a call while it fails with a transient error.
pub fn retry<T>(attempt: impl AsyncFnMut() -> Result<T>) -> impl Future<Output = Result<T>> {
    Retry::CALL.run(attempt, Error::is_transient)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The fifth attempt succeeds. Returns the last attempt's number, and those whose retry was considered.
    async fn run(limit: Limit, permanent: u32) -> (Result<u32, u32>, Vec<u32>) {
        let (mut count, mut considered) = (0, Vec::new());
        let attempt = async || {
            count += 1;
            if count == 5 { Ok(count) } else { Err(count) }
        };
        let should_retry = |error: &u32| {
            considered.push(*error);
            *error != permanent
        };
        let outcome = Retry::every(Duration::from_millis(1), limit).run(attempt, should_retry).await;
        (outcome, considered)
    }

    #[tokio::test]
    async fn retries_end_with_a_success_a_permanent_error_or_the_limit() {
        assert_eq!(run(Limit::None, 0).await, (Ok(5), vec![1, 2, 3, 4]));
        assert_eq!(run(Limit::None, 2).await, (Err(2), vec![1, 2]));
        assert_eq!(run(Limit::Attempts(3), 0).await, (Err(3), vec![1, 2]));
        assert_eq!(run(Limit::Time(Duration::ZERO), 0).await, (Err(2), vec![1]));
    }
}
