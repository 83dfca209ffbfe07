//! Decides whether a transaction may still commit. A commit must never contain only some of the writes that were started.
//!
//! Locks count as writes here. A write ends in one of four ways:
//!
//! | Outcome | Effect on the transaction |
//! |---|---|
//! | It succeeds | None |
//! | It is rejected, and changes nothing ([`Error::is_rejection`]) | None, because the caller can handle that |
//! | It times out, fails for another reason, or is dropped | It is *lost*: the commit fails |
//! | Its error has [`Hint::RetryTransaction`] | The transaction has *ended*: the commit always fails |
//!
//! A lost write is forgotten when the same write is repeated with a definite outcome, or when a rollback to a savepoint undoes
//! it. Nothing revives an ended transaction, because its error has told the caller to run it again.
//!
//! The transactions of `open` are *strict*: a rejected write is lost too, and only a savepoint undoes a loss.
//!
//! A write is recorded as lost when it starts, and the record is removed when it completes. A dropped future therefore needs no
//! destructor, even if it was never polled.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use crate::{Error, ErrorCode, Hint, KeyRange, Pair};

/// Identifies a write by its effect. Keys are in wire form.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Write {
    Put(Bytes, Bytes),
    BatchPut(Vec<Pair>),
    Insert(Bytes, Bytes),
    Delete(Bytes),
    /// In user form.
    DeleteRange(KeyRange),
    Lock(BTreeSet<Bytes>),
}

/// The lost writes of a transaction, and whether it has ended. A clone is a savepoint: it has its own list of lost writes, and
/// shares the end.
#[derive(Clone, Default)]
pub(super) struct Losses {
    /// Each lost write and its error. It has none if it was dropped or is still running.
    lost: Vec<(Write, Option<String>)>,
    pub end: End,
    pub is_strict: bool,
}

/// The error that ended a transaction. Clones share it, because reads and scans can end a transaction too.
#[derive(Clone, Default)]
pub(super) struct End(Arc<Errors>);

#[derive(Default)]
struct Errors {
    ended: OnceLock<String>,
    /// True if a call has timed out or met a temporary failure. That does not end the transaction.
    had_temporary: AtomicBool,
}

impl End {
    /// Ends the transaction if `error` tells the caller to run it again.
    pub fn on_error(&self, error: &Error) {
        if error.hint() == Hint::RetryTransaction {
            self.0.ended.get_or_init(|| describe(error));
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
    pub fn on_start(&mut self, write: Write) {
        self.lost.push((write, None));
    }

    /// Records the outcome of the write that was started last, and returns it.
    pub fn on_outcome<T>(&mut self, outcome: Result<T, Error>) -> Result<T, Error> {
        let (write, _) = self.lost.pop().expect("a write was started");
        if !self.is_strict {
            self.lost.retain(|(earlier, _)| *earlier != write);
        }
        if let Err(error) = &outcome {
            if !error.is_rejection() {
                self.end.on_error(error);
            }
            if self.is_strict || !error.is_rejection() {
                self.lost.push((write, Some(describe(error))));
            }
        }
        outcome
    }

    /// Forgets what was lost since `savepoint`, and what was repeated since.
    pub fn return_to(&mut self, savepoint: &Losses) {
        self.lost.clone_from(&savepoint.lost);
    }

    /// Returns the reason that the transaction must not commit, if there is one.
    pub fn obstacle(&self) -> Option<String> {
        if let Some(error) = self.end.0.ended.get() {
            return Some(format!("an earlier error ended it: {error}"));
        }
        let message = match &self.lost.first()?.1 {
            Some(error) => format!("one of its writes or locks failed: {error}"),
            None => "one of its writes or locks was cancelled or timed out".to_owned(),
        };
        if self.is_strict && !self.end.had_retryable_error() {
            // This code stops a run, whose next attempt would fail in the same way.
            return Some(ErrorCode::Incomplete.attach(ErrorCode::detach(&message).0));
        }
        Some(message)
    }
}

/// Returns the end of the commit's message. It keeps the code, so that the commit after a conflict fails as a conflict too.
fn describe(error: &Error) -> String {
    error.code().attach(base::log::chain(error))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use base::Ts;

    use super::*;

    fn put(losses: &mut Losses, value: &'static str, outcome: Result<(), Error>) {
        losses.on_start(Write::Put("key".into(), value.into()));
        drop(losses.on_outcome(outcome));
    }

    fn timed_out() -> Result<(), Error> {
        Err(Error::DeadlineExceeded {
            deadline: Duration::from_secs(1),
            attempts: 1,
            last: None,
        })
    }

    #[test]
    fn rejections_leave_the_transaction_usable() {
        let mut losses = Losses::default();
        let (key, holder) = (Bytes::from("key"), Ts(1));
        put(&mut losses, "1", Err(Error::AlreadyExists { key: key.clone() }));
        put(&mut losses, "2", Err(Error::Locked { key, holder }));
        assert_eq!(losses.obstacle(), None);
    }

    #[test]
    fn the_commit_after_a_conflict_is_a_conflict() {
        let mut losses = Losses::default();
        let conflict = Error::WriteConflict {
            start_ts: Ts(1),
            conflict_ts: Ts(2),
            conflict_commit_ts: Ts(3),
            key: "key".into(),
        };
        put(&mut losses, "1", Err(conflict));
        let (start_ts, message) = (Ts(1), losses.obstacle().expect("it has ended"));
        assert!(Error::Aborted { start_ts, message }.is_conflict());
    }

    #[test]
    fn only_the_same_write_replaces_a_lost_one() {
        let mut losses = Losses::default();
        put(&mut losses, "1", timed_out());
        put(&mut losses, "2", Ok(()));
        assert!(losses.obstacle().is_some_and(|reason| reason.contains("timed out after 1s")));
        let savepoint = losses.clone();
        put(&mut losses, "1", Ok(()));
        assert_eq!(losses.obstacle(), None);
        losses.return_to(&savepoint);
        assert!(losses.obstacle().is_some(), "the repetition was undone");
    }

    #[test]
    fn a_strict_transaction_is_retried_only_after_a_temporary_failure() {
        let rejected = Err(Error::refused(ErrorCode::NoGrant, "no grant"));
        for (outcome, code) in [(rejected, ErrorCode::Incomplete), (timed_out(), ErrorCode::Other)] {
            let mut losses = Losses {
                is_strict: true,
                ..Losses::default()
            };
            put(&mut losses, "1", outcome);
            put(&mut losses, "1", Ok(()));
            assert_eq!(losses.obstacle().as_deref().map(ErrorCode::decode), Some(code));
        }
    }

    #[test]
    fn savepoint_undoes_a_loss_but_not_the_end() {
        let mut losses = Losses::default();
        let savepoint = losses.clone();
        losses.on_start(Write::Delete("key".into()));
        assert!(losses.obstacle().is_some());
        losses.return_to(&savepoint);
        assert_eq!(losses.obstacle(), None);
        put(&mut losses, "1", Err(Error::RolledBack { start_ts: Ts(1) }));
        put(&mut losses, "1", Ok(()));
        losses.return_to(&savepoint);
        assert!(losses.obstacle().is_some_and(|reason| reason.contains("rolled back")));
    }
}
