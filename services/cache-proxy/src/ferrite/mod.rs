//! Ferrite pools: Redis strings and memcached items, stored durably in a Ferrite cluster through its raw API.
//!
//! A command passes through three layers:
//!
//! - `redis` and `memcached` parse it and compute its reply and its [`Change`] from the current [`Item`].
//! - [`Lane`] runs the commands of one connection in order.
//! - [`Store`] reads and writes the cluster. A read-modify-write is a compare-and-swap. Concurrent updates of one key within
//!   this process share one compare-and-swap (`keys`), so only separate proxies can conflict and retry.
//!
//! A write with an unknown outcome is reported as an error and is never retried.

mod item;
mod keys;
mod lane;
mod memcached;
mod redis;
mod scan;
mod store;
mod string;

pub use item::Item;
pub use lane::Lane;
pub use redis::serves;
pub use store::Store;

/// The state of a pool that all threads share. It survives reloads.
#[derive(Default)]
pub struct Shared {
    cursors: scan::Cursors,
    keys: keys::KeyTable,
}

/// The effect of a command on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    None,
    Put(Item),
    Delete,
}

/// The reply and the effect of a command on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub reply: Vec<u8>,
    pub change: Change,
}

/// Why a command failed. The text is the client's error reply and starts with a Redis error code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Error {
    /// The arguments are invalid, or do not apply to the current value.
    #[error("{0}")]
    Command(String),
    #[error("ERR the reply would be larger than reply-max = {0}")]
    ReplyTooLarge(base::ByteSize),
    #[error("ERR the Ferrite cluster rejected the request: {0}")]
    Rejected(String),
    #[error("ERR the Ferrite cluster is unavailable: {0}")]
    Unavailable(String),
    #[error("ERR it is unknown whether the write was applied: read the key before writing it again")]
    Undetermined,
    #[error("TRYAGAIN timed out behind other writes to the key: the command was not applied")]
    Contended,
    #[error("ERR the command was not run because an earlier command on this connection timed out or lost the Ferrite cluster")]
    Skipped,
}

impl Error {
    /// Returns true if the failure is due to the state of the cluster and not to the command.
    fn is_transient(&self) -> bool {
        match self {
            Error::Command(_) | Error::ReplyTooLarge(_) | Error::Rejected(_) => false,
            Error::Unavailable(_) | Error::Undetermined | Error::Contended | Error::Skipped => true,
        }
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Error {
        use client::Hint;
        match error.hint() {
            Hint::Undetermined => Error::Undetermined,
            Hint::Refused => Error::Rejected(error.to_string()),
            Hint::Retry | Hint::RetryTransaction | Hint::Configuration => Error::Unavailable(error.to_string()),
        }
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
