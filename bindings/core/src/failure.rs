//! Errors, in the form that other languages receive.

use std::any::Any;
use std::fmt;

use bytes::Bytes;
use client::{Entry, Error, ErrorCode, Hint, PdError, WatchError};

const INCOMPLETE_HINT: &str = "wait for every call of a transaction; to continue after a failed write, roll back to a savepoint";

/// The kind of a failure. Numbers and names are the same in every language, and never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Class {
    /// The cluster is temporarily unable to serve the call.
    Retryable = 1,
    /// The deadline expired before the call took effect.
    Deadline = 2,
    /// Another transaction has written, or is committing, a key that this one uses.
    Conflict = 3,
    /// Another transaction holds a lock, and the call did not wait for it.
    Locked = 4,
    /// Waiting for a lock would have caused a deadlock.
    Deadlock = 5,
    /// The transaction was rolled back, by another client or because one of its writes was lost.
    Aborted = 6,
    /// An inserted key already exists.
    Exists = 7,
    /// It is unknown whether a write was applied.
    Undetermined = 8,
    /// A named object, such as a keyspace, does not exist.
    NotFound = 9,
    /// An address, option or key format is invalid.
    Configuration = 10,
    /// The cluster rejects the request in this form.
    Refused = 11,
    /// The caller cancelled the call.
    Cancelled = 12,
    /// The transaction, watch or client was used after its end.
    Closed = 13,
    /// A bug in the library, or a blocking call on a library thread.
    Internal = 14,
    /// The changes after a watch's checkpoint are no longer kept.
    TooOld = 15,
    /// A lease that guards the write was not held at its commit.
    LeaseLost = 16,
    /// A check of a batch did not hold.
    CheckFailed = 17,
}

/// Why a call failed.
#[derive(Clone, Debug)]
pub struct Failure {
    pub class: Class,
    /// The name of the [`ErrorCode`], if there is one. It is more specific than the class.
    pub reason: Option<&'static str>,
    /// What happened, with its causes, in one line.
    pub message: String,
    /// What to do about it.
    pub hint: &'static str,
    /// Whether the call can be retried. A transaction must be retried from its start.
    pub retryable: bool,
    /// The key that caused the failure, if any.
    pub key: Option<Bytes>,
    /// Set for [`Class::CheckFailed`].
    pub check: Option<Box<FailedCheck>>,
    /// Identifies an undetermined commit or batch, for [`crate::Txns::outcome`].
    pub token: Option<String>,
}

#[derive(Clone, Debug)]
pub struct FailedCheck {
    /// The position of the first check that failed.
    pub index: usize,
    /// What its key held instead, or `None` if it was absent.
    pub current: Option<Entry>,
}

impl Class {
    /// All classes, in numeric order.
    pub const ALL: [Class; 17] = [
        Class::Retryable,
        Class::Deadline,
        Class::Conflict,
        Class::Locked,
        Class::Deadlock,
        Class::Aborted,
        Class::Exists,
        Class::Undetermined,
        Class::NotFound,
        Class::Configuration,
        Class::Refused,
        Class::Cancelled,
        Class::Closed,
        Class::Internal,
        Class::TooOld,
        Class::LeaseLost,
        Class::CheckFailed,
    ];

    /// Returns the lowercase name.
    pub fn name(self) -> &'static str {
        match self {
            Class::Retryable => "retryable",
            Class::Deadline => "deadline",
            Class::Conflict => "conflict",
            Class::Locked => "locked",
            Class::Deadlock => "deadlock",
            Class::Aborted => "aborted",
            Class::Exists => "exists",
            Class::Undetermined => "undetermined",
            Class::NotFound => "not_found",
            Class::Configuration => "configuration",
            Class::Refused => "refused",
            Class::Cancelled => "cancelled",
            Class::Closed => "closed",
            Class::Internal => "internal",
            Class::TooOld => "too_old",
            Class::LeaseLost => "lease_lost",
            Class::CheckFailed => "check_failed",
        }
    }
}

impl Failure {
    /// Creates a failure that is not retryable.
    fn new(class: Class, message: impl Into<String>, hint: &'static str) -> Failure {
        Failure {
            class,
            reason: None,
            message: message.into(),
            hint,
            retryable: false,
            key: None,
            check: None,
            token: None,
        }
    }

    /// Reports an invalid option or argument.
    pub fn configuration(message: String) -> Failure {
        Failure::new(Class::Configuration, message, Hint::Configuration.advice())
    }

    pub(crate) fn failed_write(error: &str) -> Failure {
        Failure::incomplete(&format!("one of its writes failed: {error}"))
    }

    pub(crate) fn in_flight() -> Failure {
        Failure::incomplete("the program had not waited for one of its calls")
    }

    fn incomplete(cause: &str) -> Failure {
        let message = format!("the transaction was rolled back, because {cause}");
        Failure {
            reason: Some(ErrorCode::Incomplete.name()),
            ..Failure::new(Class::Aborted, message, INCOMPLETE_HINT)
        }
    }

    pub(crate) fn ended_in_run() -> Failure {
        let message = "the function of a run tried to commit or roll back its transaction";
        let hint = "return from the function to commit, or fail it to roll back";
        Failure::new(Class::Configuration, message, hint)
    }

    /// Ends a run whose function has failed, in a language where the function has no error of its own.
    pub fn function_failed() -> Failure {
        let message = "the transaction was rolled back, because the function of its run failed";
        Failure::new(Class::Aborted, message, "handle the error that the function met")
    }

    pub(crate) fn cancelled() -> Failure {
        let hint = "an in-flight write may or may not have been applied: read before writing again";
        Failure::new(Class::Cancelled, "the call was cancelled", hint)
    }

    pub(crate) fn interrupted() -> Failure {
        Failure {
            message: "the thread was interrupted".into(),
            ..Failure::cancelled()
        }
    }

    pub(crate) fn closed() -> Failure {
        let hint = "begin a new transaction: this one was committed or rolled back";
        Failure::new(Class::Closed, "the transaction has ended", hint)
    }

    pub(crate) fn client_closed() -> Failure {
        let hint = "connect again, and close a client only after its last use";
        Failure::new(Class::Closed, "the client has been closed", hint)
    }

    pub(crate) fn freed() -> Failure {
        let hint = "reconnect or begin a new transaction, and close a handle only after its last use";
        Failure::new(Class::Closed, "the client, transaction, scan or watch has been closed", hint)
    }

    pub(crate) fn watch_closed() -> Failure {
        let hint = "start a new watch after the last checkpoint";
        Failure::new(Class::Closed, "the watch has been closed", hint)
    }

    /// Its class is not `Closed`, which bindings treat as the normal end of a watch or transaction.
    pub(crate) fn inherited() -> Failure {
        let message = "the client was inherited through fork, and works only in the process that connected it";
        Failure::new(Class::Configuration, message, "connect again in the forked process")
    }

    pub(crate) fn blocked_library_thread() -> Failure {
        let message = "a callback or coroutine tried to block the library's own thread, which would stop all calls";
        let hint = "use a callback or co_await, or block on another thread; the call continues, and a write may be applied";
        Failure::new(Class::Internal, message, hint)
    }

    pub(crate) fn no_memory(bytes: usize) -> Failure {
        let hint = "increase the memory limit, or request less data at once; a scan has advanced and must be restarted, and a write may have been applied";
        Failure::new(
            Class::Internal,
            format!("out of memory for a response of {bytes} bytes"),
            hint,
        )
    }

    pub(crate) fn panicked(panic: &(dyn Any + Send)) -> Failure {
        let text = panic.downcast_ref::<&str>().copied();
        let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        let message = format!("the library panicked: {}", text.unwrap_or("no message"));
        let hint = "this is a bug in the library, please report it; a write may or may not have been applied";
        Failure::new(Class::Internal, message, hint)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let (class, code, hint) = (class(&error), error.code(), error.hint());
        let message = base::log::chain(&error).to_string();
        let token = error.token().map(ToString::to_string);
        let check = match &error {
            Error::CheckFailed { index, current } => Some(Box::new(FailedCheck {
                index: *index,
                current: current.clone(),
            })),
            _ => None,
        };
        Failure {
            class,
            reason: (code != ErrorCode::Other).then(|| code.name()),
            message,
            hint: match class {
                Class::LeaseLost => "nothing was committed: stop the work that needs the lock, or acquire it again",
                Class::CheckFailed => "nothing was changed: the error has the check and what its key holds",
                _ if code == ErrorCode::Incomplete => INCOMPLETE_HINT,
                _ if token.is_some() => "pass the error's token to `outcome` before you repeat the write",
                _ => hint.advice(),
            },
            retryable: matches!(hint, Hint::Retry | Hint::RetryTransaction),
            key: match error {
                Error::WriteConflict { key, .. }
                | Error::AlreadyExists { key }
                | Error::Locked { key, .. }
                | Error::Deadlock { key, .. } => Some(key),
                _ => None,
            },
            check,
            token,
        }
    }
}

impl From<WatchError> for Failure {
    fn from(error: WatchError) -> Failure {
        let code = match error {
            WatchError::TransactionTooLarge { .. } => Some(ErrorCode::TooLarge),
            WatchError::Invalid { .. } => Some(ErrorCode::Invalid),
            _ => None,
        };
        let (class, hint) = match error {
            WatchError::Client(error) => return error.into(),
            WatchError::CheckpointTooOld { .. } | WatchError::HistoryErased { .. } => {
                (Class::TooOld, "discard the copy, and start a new watch with a snapshot")
            }
            WatchError::FeedDisabled => (Class::Configuration, "enable feeds for the range: retrying does not help"),
            _ => (Class::Refused, error.hint().advice()),
        };
        Failure {
            reason: code.map(ErrorCode::name),
            ..Failure::new(class, error.to_string(), hint)
        }
    }
}

/// The match is exhaustive, so that each new error forces a decision about its class.
fn class(error: &Error) -> Class {
    match error {
        Error::DeadlineExceeded { .. } => Class::Deadline,
        Error::PdUnreachable { .. } | Error::Region { .. } => Class::Retryable,
        Error::WriteConflict { .. } => Class::Conflict,
        Error::Aborted { .. } if error.is_conflict() => Class::Conflict,
        Error::CheckFailed { .. } => Class::CheckFailed,
        Error::Locked { .. } => Class::Locked,
        Error::Deadlock { .. } => Class::Deadlock,
        Error::RolledBack { .. } | Error::Aborted { .. } => Class::Aborted,
        Error::AlreadyExists { .. } => Class::Exists,
        Error::Undetermined { .. } => Class::Undetermined,
        Error::Pd { kind, .. } => match kind {
            PdError::NotFound => Class::NotFound,
            PdError::NotBootstrapped | PdError::RegionNotFound => Class::Retryable,
            PdError::Other => Class::Refused,
        },
        Error::Rpc { .. } => match error.hint() {
            Hint::Refused => Class::Refused,
            Hint::Configuration => Class::Configuration,
            _ => Class::Retryable,
        },
        Error::BadAddress { .. }
        | Error::Certificates(_)
        | Error::Tls { .. }
        | Error::WrongCluster { .. }
        | Error::BadKeyspace { .. } => Class::Configuration,
        // The bindings accept only leases as guards.
        Error::Refused { .. } if error.code() == ErrorCode::GuardFailed => Class::LeaseLost,
        Error::Refused { .. } | Error::Protocol { .. } => Class::Refused,
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}; hint: {})", self.message, self.class.name(), self.hint)
    }
}

impl std::error::Error for Failure {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_follow_the_order_and_names_differ() {
        for (index, class) in Class::ALL.iter().enumerate() {
            assert_eq!(*class as usize, index + 1);
        }
        let names: std::collections::BTreeSet<_> = Class::ALL.iter().map(|class| class.name()).collect();
        assert_eq!(names.len(), Class::ALL.len());
    }

    #[test]
    fn an_error_keeps_its_key_and_its_causes() {
        let locked = Failure::from(Error::Locked {
            key: "k".into(),
            holder: base::Ts(7),
        });
        assert_eq!(
            (locked.class, locked.key.as_deref(), locked.retryable),
            (Class::Locked, Some(&b"k"[..]), true)
        );
        let late = Failure::from(Error::DeadlineExceeded {
            deadline: std::time::Duration::from_secs(1),
            attempts: 3,
            last: Some(Box::new(Error::from_store("cause"))),
        });
        assert_eq!(late.class, Class::Deadline);
        assert!(late.message.contains("cause"), "{}", late.message);
    }
}
