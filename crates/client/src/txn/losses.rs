//! Decides whether a transaction may still commit. A commit must never contain only some of the writes that were started.
//!
//! Locks count as writes here. A write that fails or is dropped is *lost*, and the commit then fails, unless a rollback to a
//! savepoint has undone it. An error with [`Hint::RetryTransaction`] *ends* the transaction. Nothing revives it, because that
//! error has told the caller to run it again.
//!
//! A write counts as lost from its start until it succeeds. A dropped future therefore needs no destructor, even if it was never
//! polled.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use base::Ts;

use crate::{Error, ErrorCode, Hint};

/// The first lost write of a transaction, and whether it has ended. A clone is a savepoint, and shares only the end.
#[derive(Clone, Default)]
pub(super) struct Losses {
    lost: Option<Loss>,
    pub end: End,
}

#[derive(Clone)]
enum Loss {
    /// The latest write is running, or was dropped.
    Unfinished,
    Dropped,
    Failed(String),
}

/// The error that ended a transaction. Clones share it, because reads and scans can end a transaction too.
#[derive(Clone, Default)]
pub(super) struct End(Arc<Errors>);

#[derive(Default)]
struct Errors {
    ended: OnceLock<(ErrorCode, String)>,
    /// True if a call has timed out or met a temporary failure. That does not end the transaction.
    had_temporary: AtomicBool,
}

impl End {
    /// Ends the transaction if `error` tells the caller to run it again.
    pub fn on_error(&self, error: &Error) {
        if error.hint() == Hint::RetryTransaction {
            self.0
                .ended
                .get_or_init(|| (error.code(), base::log::chain(error).to_string()));
        } else if error.hint() == Hint::Retry {
            self.0.had_temporary.store(true, Ordering::Relaxed);
        }
    }

    /// Returns true if a new transaction may avoid an error that this one had.
    pub fn had_retryable_error(&self) -> bool {
        self.0.ended.get().is_some() || self.0.had_temporary.load(Ordering::Relaxed)
    }
}

impl Losses {
    /// Records the start of a write. Only one can run at a time.
    pub fn on_start(&mut self) {
        match self.lost {
            None => self.lost = Some(Loss::Unfinished),
            Some(Loss::Unfinished) => self.lost = Some(Loss::Dropped),
            Some(Loss::Dropped | Loss::Failed(_)) => {}
        }
    }

    /// Records the outcome of the write that was started last, and returns it.
    pub fn on_outcome<T>(&mut self, outcome: Result<T, Error>) -> Result<T, Error> {
        self.lost.take_if(|loss| matches!(loss, Loss::Unfinished));
        if let Err(error) = &outcome {
            if !error.is_rejection() {
                self.end.on_error(error);
            }
            self.lost
                .get_or_insert_with(|| Loss::Failed(base::log::chain(error).to_string()));
        }
        outcome
    }

    /// Forgets what was lost since `savepoint`.
    pub fn return_to(&mut self, savepoint: &Losses) {
        self.lost.clone_from(&savepoint.lost);
    }

    /// Returns the error of the commit, if the transaction must not commit.
    pub fn obstacle(&self, start_ts: Ts) -> Option<Error> {
        if let Some((code, error)) = self.end.0.ended.get() {
            return Some(Error::aborted(start_ts, *code, format!("an earlier error ended it: {error}")));
        }
        let message = match self.lost.as_ref()? {
            Loss::Failed(error) => format!("one of its writes or locks failed: {error}"),
            Loss::Unfinished | Loss::Dropped => "one of its writes or locks was cancelled or timed out".to_owned(),
        };
        // `Incomplete` stops a run, whose next attempt would fail in the same way.
        let code = if self.end.had_retryable_error() {
            ErrorCode::Other
        } else {
            ErrorCode::Incomplete
        };
        Some(Error::aborted(start_ts, code, message))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn write(losses: &mut Losses, outcome: Result<(), Error>) {
        losses.on_start();
        drop(losses.on_outcome(outcome));
    }

    fn code(losses: &Losses) -> Option<ErrorCode> {
        losses.obstacle(Ts(1)).map(|error| error.code())
    }

    #[test]
    fn the_commit_is_retried_only_after_a_conflict_or_a_temporary_failure() {
        let timed_out = Error::DeadlineExceeded {
            deadline: Duration::from_secs(1),
            attempts: 1,
            last: None,
        };
        for (error, expected) in [
            (Error::AlreadyExists { key: "key".into() }, ErrorCode::Incomplete),
            (
                Error::Locked {
                    key: "key".into(),
                    holder: Ts(1),
                },
                ErrorCode::Incomplete,
            ),
            (timed_out, ErrorCode::Other),
            (Error::aborted(Ts(1), ErrorCode::Conflict, "yielded"), ErrorCode::Conflict),
        ] {
            let mut losses = Losses::default();
            write(&mut losses, Err(error));
            write(&mut losses, Ok(()));
            assert_eq!(code(&losses), Some(expected));
        }
    }

    #[test]
    fn savepoint_undoes_a_loss_but_not_the_end() {
        let mut losses = Losses::default();
        let savepoint = losses.clone();
        losses.on_start();
        write(&mut losses, Ok(()));
        assert_eq!(code(&losses), Some(ErrorCode::Incomplete));
        losses.return_to(&savepoint);
        assert_eq!(code(&losses), None);
        write(&mut losses, Err(Error::RolledBack { start_ts: Ts(1) }));
        losses.return_to(&savepoint);
        assert_eq!(code(&losses), Some(ErrorCode::Other));
    }
}
