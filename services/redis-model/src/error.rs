//! The ways in which a command can fail.

use bytes::Bytes;

/// Why the cluster could not run a request. The text is an error reply, and starts with a Redis error code.
///
/// Nothing was applied, unless the error is [`Error::Undetermined`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("ERR the reply would be larger than reply-max = {}", base::ByteSize(*.0 as u64))]
    ReplyTooLarge(usize),
    #[error("ERR the Ferrite cluster rejected the request: {0}")]
    Rejected(String),
    #[error("ERR the Ferrite cluster has api-version v1ttl, which has no transactions: use a cluster with v1 or v2")]
    NoTransactions,
    #[error("ERR the Ferrite cluster is unavailable: {0}")]
    Unavailable(String),
    /// A restore is replacing the pool's keys.
    #[error("ERR the Ferrite cluster is unavailable: {0}")]
    Closed(String),
    #[error("ERR it is unknown whether the write was applied: read the key before writing it again")]
    Undetermined,
    #[error("TRYAGAIN timed out behind other writes to the key: the command was not applied")]
    Contended,
    #[error("ERR this proxy has lost its subscriptions in the cluster, so messages may be missing: subscribe again")]
    SubscriptionsLost,
}

impl Error {
    /// Returns true if the failure is due to the state of the cluster and not to the request.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::ReplyTooLarge(_) | Error::Rejected(_) | Error::NoTransactions | Error::SubscriptionsLost => false,
            Error::Unavailable(_) | Error::Closed(_) | Error::Undetermined | Error::Contended => true,
        }
    }
}

/// Why one attempt of a transaction ended without a commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Abort {
    /// Another transaction interfered, at this record if it is known.
    Conflict(Option<Bytes>),
    /// A step was discarded. The next attempt leaves it out.
    Restart,
    /// A read that started without a transaction needs more than the key's own record.
    NeedsTransaction,
    /// A step has listed keys and written, which needs a serializable transaction.
    NeedsValidation,
    Failed(Error),
}

impl From<Error> for Abort {
    fn from(error: Error) -> Abort {
        Abort::Failed(error)
    }
}

impl Abort {
    /// Converts the failure of an operation that is not retried.
    pub fn into_error(self) -> Error {
        match self {
            Abort::Failed(error) => error,
            Abort::Conflict(_) | Abort::Restart | Abort::NeedsTransaction | Abort::NeedsValidation => Error::Contended,
        }
    }
}

/// The result of a command.
pub(crate) type Outcome<T = crate::Reply> = Result<T, Failure>;

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// An error reply. Earlier writes of the same script or `EXEC` stay, as in Redis.
    Reply(Bytes),
    /// An error reply that replaces the whole step, and undoes its writes.
    Discard(Bytes),
    Abort(Abort),
}

impl From<&str> for Failure {
    fn from(text: &str) -> Failure {
        Failure::Reply(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Failure {
        Failure::Reply(text.into())
    }
}

impl From<Abort> for Failure {
    fn from(abort: Abort) -> Failure {
        Failure::Abort(abort)
    }
}

impl Failure {
    /// Reports a record that this version cannot have written.
    pub fn corrupt(what: &str) -> Failure {
        Failure::Discard(format!("ERR the stored {what} is corrupt, or was written by a newer release").into())
    }

    /// Converts the failure of an operation that has no reply of its own.
    pub fn into_abort(self) -> Abort {
        match self {
            Failure::Abort(abort) => abort,
            Failure::Reply(text) | Failure::Discard(text) => {
                let text = String::from_utf8_lossy(&text);
                Error::Rejected(text.strip_prefix("ERR ").unwrap_or(&text).to_owned()).into()
            }
        }
    }
}
