//! Ferrite pools: Redis data and memcached items, stored durably in a Ferrite cluster.
//!
//! The crate `redis_model` implements the commands. This module connects clients to it:
//!
//! - A [`Backend`] is a pool's connection to its cluster. All threads share it, and each reaches it through a [`Store`].
//! - A [`Lane`] runs the requests of one client in order, and passes a pipeline on as one transaction.
//! - `blocking` and `subscriptions` hold what a client waits for, and `memcached` implements that protocol's commands.
//! - `pending` keeps a message from overtaking an earlier subscription.
//!
//! A pool with `ferrite-layout = "raw"` stores only strings, as raw records (`raw`).
//!
//! A write with an unknown outcome is reported as an error and is never retried.

mod backend;
mod blocking;
mod lane;
mod memcached;
mod pending;
mod raw;
mod store;
mod subscriptions;
mod watches;

use redis_model::{Change, Item};

pub use self::backend::Backend;
pub(crate) use self::blocking::Cancel;
pub(crate) use self::lane::{Job, KEYSPACE_EVENTS, Slot, Work};
pub use self::lane::{Lane, drained};
pub use self::raw::serves as serves_raw;
pub use self::store::Store;
pub(crate) use self::subscriptions::{Request as SubscriptionRequest, Subscriptions};
pub(crate) use self::watches::Watches;

/// The reply and the effect of a command on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    reply: Vec<u8>,
    change: Change,
}

/// Why a command failed. The text is the client's error reply and starts with a Redis error code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The arguments are invalid, or do not apply to the current value.
    #[error("{0}")]
    Command(String),
    #[error(transparent)]
    Cluster(#[from] redis_model::Error),
    #[error("ERR the command was not run because an earlier command on this connection timed out or lost the Ferrite cluster")]
    Skipped,
    /// The pool's layout does not fit its cluster or its records. The text says what to do.
    #[error("ERR {0}")]
    Unservable(String),
}

impl Error {
    /// Returns true if the failure is due to the state of the cluster and not to the command.
    fn is_transient(&self) -> bool {
        match self {
            Error::Command(_) | Error::Unservable(_) => false,
            Error::Cluster(error) => error.is_transient(),
            Error::Skipped => true,
        }
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Error {
        use client::Hint;
        let text = base::log::chain(&error).to_string();
        Error::Cluster(match error.hint() {
            Hint::Undetermined => redis_model::Error::Undetermined,
            Hint::Refused => redis_model::Error::Rejected(text),
            Hint::Retry | Hint::RetryTransaction | Hint::Configuration => redis_model::Error::Unavailable(text),
        })
    }
}

impl From<String> for Error {
    fn from(text: String) -> Error {
        Error::Command(text)
    }
}

impl From<&str> for Error {
    fn from(text: &str) -> Error {
        Error::Command(text.to_owned())
    }
}
