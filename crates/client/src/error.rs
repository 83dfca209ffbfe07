//! The client's errors, and hints on how to handle them.

mod code;
mod token;

use std::time::Duration;

use base::Ts;
use bytes::Bytes;
pub use proto::error_code::ErrorCode;

pub use self::token::CommitToken;
use crate::Entry;

const NOT_PD: &str = "the server is not a placement driver (PD): this may be a store's port or a status port; \
                      use PD's client address, which has port 2379 by default";

const USE_ENTRY_PORT: &str = "if this client can reach PD but not the addresses that the stores advertise, \
                              connect it to an entry port (--entry-addr)";

/// What to do after an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hint {
    /// The call had no effect or is safe to repeat. Retry after a backoff.
    Retry,
    /// The transaction did not commit and never will. Run it again from the start.
    RetryTransaction,
    /// The write may have taken effect, or may still do so. Read before writing again.
    Undetermined,
    /// An address, API version, keyspace or certificate is wrong. Retrying does not help.
    Configuration,
    /// The cluster rejects this request, for example because a value is too large or a feature is unsupported.
    Refused,
}

impl Hint {
    /// Returns the hint as a sentence for display.
    pub fn advice(self) -> &'static str {
        match self {
            Hint::Retry => "retry after a backoff: the request had no effect, or is safe to repeat",
            Hint::RetryTransaction => {
                "begin a new transaction and repeat all of its operations: this one was not committed and will not be"
            }
            Hint::Undetermined => "read before writing again: the write may have been applied, or may still be applied",
            Hint::Configuration => "check addresses, options and keyspace: retrying does not help",
            Hint::Refused => "change the request: the cluster rejects it in this form",
        }
    }
}

/// Failure of a call. [`Error::hint`] says what to do about it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An address is malformed.
    #[error("`{address}` is not an address: expected host:port, http://host:port or https://host:port")]
    BadAddress { address: String },
    /// The client's certificates are unreadable or invalid.
    #[error("invalid client certificates")]
    Certificates(#[source] tls::Error),
    /// The TLS handshake failed: one side rejected a certificate, or only one side uses TLS.
    #[error("TLS connection to {address} failed: {what}")]
    Tls { address: String, what: String },
    /// No member of the placement driver answered in time.
    #[error(
        "no placement driver responded at {endpoints} within {waited:?}: check that the cluster is running and the address is correct"
    )]
    PdUnreachable {
        endpoints: String,
        waited: Duration,
        #[source]
        last: Option<Box<Error>>,
    },
    /// An endpoint belongs to a different cluster than expected.
    #[error("{address} belongs to cluster {actual}, expected {expected}: check that all endpoints belong to the same cluster")]
    WrongCluster { address: String, expected: u64, actual: u64 },
    /// The placement driver answered with an error.
    #[error("placement driver: {message}")]
    Pd { kind: PdError, message: String },
    /// An RPC failed at the transport or gRPC level.
    #[error("call {address}: {}", describe(.status))]
    Rpc { address: String, status: Box<tonic::Status> },
    /// The deadline passed, and the call had no effect.
    #[error("timed out after {deadline:?} and {attempts} attempts")]
    DeadlineExceeded {
        deadline: Duration,
        attempts: u32,
        #[source]
        last: Option<Box<Error>>,
    },
    /// It is unknown whether a write took effect.
    #[error("it is unknown whether the write was applied: {}", undetermined_advice(.token.is_some()))]
    Undetermined {
        /// Identifies a transaction or a batch, for [`Database::outcome`](crate::Database::outcome). A raw write has none.
        token: Option<CommitToken>,
        #[source]
        last: Option<Box<Error>>,
    },
    /// A store could not serve a region. Appears as the cause of [`Error::DeadlineExceeded`].
    #[error("region {region}: {message}")]
    Region { region: u64, message: String },
    /// A store rejected the request, or the client knows that the cluster cannot serve it.
    #[error("{}", describe_refusal(*.code, .message))]
    Refused { code: ErrorCode, message: String },
    /// A check of a batch did not hold, so nothing was changed.
    #[error("check {index} does not hold, so nothing was written")]
    CheckFailed {
        /// The position of the first check that failed.
        index: usize,
        /// What its key held instead, or `None` if it was absent.
        current: Option<Entry>,
    },
    /// Another transaction wrote a key of this one after it began. Nothing was committed. [`Error::is_conflict`] covers all
    /// conflicts.
    ///
    /// If `conflict_ts` is zero, a value that this one has read had changed or expired by `conflict_commit_ts`. For a key that is
    /// missing from a scan, `key` is the start of the range.
    #[error("transaction {start_ts} conflicts with {}", describe_conflict(*.conflict_ts, *.conflict_commit_ts))]
    WriteConflict {
        start_ts: Ts,
        conflict_ts: Ts,
        conflict_commit_ts: Ts,
        key: Bytes,
    },
    /// An inserted key already exists. Nothing was committed.
    #[error("key already exists")]
    AlreadyExists { key: Bytes },
    /// Another transaction holds a lock on the key. Returned when [`crate::LockWait`] runs out, or as the cause of
    /// [`Error::DeadlineExceeded`].
    #[error("key is locked by transaction {holder}")]
    Locked { key: Bytes, holder: Ts },
    /// Waiting for a lock would deadlock. The transaction cannot commit, and keeps its other locks until it is rolled back.
    #[error("deadlock: transaction {start_ts} would wait for {holder} in a cycle of {} locks", .chain.len())]
    Deadlock {
        start_ts: Ts,
        holder: Ts,
        key: Bytes,
        /// The wait-for cycle, from the lock's holder back to this transaction.
        chain: Vec<WaitFor>,
    },
    /// The transaction was already rolled back, usually by another client after its locks expired.
    #[error("transaction {start_ts} was rolled back")]
    RolledBack { start_ts: Ts },
    /// The store aborted the transaction for another reason, or the commit failed because a write was lost. `start_ts` is 0 if
    /// the transaction had none yet.
    #[error("transaction {start_ts} was aborted: {message}")]
    Aborted { start_ts: Ts, code: ErrorCode, message: String },
    /// A keyspace id that does not fit three bytes.
    #[error("keyspace {id} is out of range: expected less than 16777216")]
    BadKeyspace { id: u32 },
    /// A server's response violates the protocol.
    #[error("protocol violation by {address}: {what}")]
    Protocol { address: String, what: String },
}

/// One edge of a deadlock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitFor {
    pub waiter: Ts,
    pub holder: Ts,
    /// The key waited for.
    pub key: Bytes,
}

/// The kinds of PD error that callers can act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PdError {
    /// No store has joined yet.
    NotBootstrapped,
    /// No region, or no leader for it yet.
    RegionNotFound,
    /// A store, keyspace or other entry that does not exist.
    NotFound,
    /// Any other error.
    Other,
}

impl Error {
    /// Sets `last` as the cause of a timeout or unknown outcome that has no cause yet.
    pub(crate) fn with_last(mut self, last: impl FnOnce() -> Error) -> Error {
        if let Error::DeadlineExceeded { last: known @ None, .. } | Error::Undetermined { last: known @ None, .. } = &mut self {
            *known = Some(Box::new(last()));
        }
        self
    }

    /// Returns the token for [`TxnClient::outcome`](crate::TxnClient::outcome), if this is the [`Error::Undetermined`] of a
    /// transaction's commit.
    pub fn token(&self) -> Option<&CommitToken> {
        let Error::Undetermined { token, .. } = self else {
            return None;
        };
        token.as_ref()
    }

    /// Adds a token to an [`Error::Undetermined`].
    pub(crate) fn with_token(self, token: CommitToken) -> Error {
        let Error::Undetermined { last, .. } = self else { return self };
        let token = Some(token);
        Error::Undetermined { token, last }
    }

    /// Returns how the caller should handle this error.
    pub fn hint(&self) -> Hint {
        match self {
            Error::PdUnreachable { last: Some(last), .. } | Error::DeadlineExceeded { last: Some(last), .. }
                if matches!(**last, Error::Tls { .. }) =>
            {
                Hint::Configuration
            }
            Error::PdUnreachable { .. } | Error::DeadlineExceeded { .. } | Error::Region { .. } | Error::Locked { .. } => {
                Hint::Retry
            }
            Error::Aborted {
                code: ErrorCode::Incomplete,
                ..
            } => Hint::Refused,
            Error::WriteConflict { .. } | Error::Deadlock { .. } | Error::RolledBack { .. } | Error::Aborted { .. } => {
                Hint::RetryTransaction
            }
            Error::Pd {
                kind: PdError::NotBootstrapped | PdError::RegionNotFound,
                ..
            } => Hint::Retry,
            Error::Rpc { .. } if self.is_not_pd() => Hint::Configuration,
            Error::Rpc { status, .. } if is_rejection(status) => Hint::Refused,
            Error::Rpc { .. } => Hint::Retry,
            Error::Undetermined { .. } => Hint::Undetermined,
            Error::BadAddress { .. }
            | Error::Certificates(_)
            | Error::Tls { .. }
            | Error::WrongCluster { .. }
            | Error::BadKeyspace { .. } => Hint::Configuration,
            Error::Pd {
                kind: PdError::NotFound, ..
            } => Hint::Configuration,
            Error::Pd {
                kind: PdError::Other, ..
            }
            | Error::Refused { .. }
            | Error::CheckFailed { .. }
            | Error::AlreadyExists { .. }
            | Error::Protocol { .. } => Hint::Refused,
        }
    }

    /// Returns true if a transaction's write or lock was definitely rejected and changed nothing: its key exists, its lock was
    /// not free within [`crate::LockWait`], or the store does not accept it. The transaction can continue after a
    /// rollback to a savepoint.
    pub fn is_rejection(&self) -> bool {
        match self {
            Error::AlreadyExists { .. } | Error::Locked { .. } | Error::Refused { .. } => true,
            Error::Rpc { status, .. } => is_rejection(status),
            _ => false,
        }
    }

    /// Reports that the server at an endpoint does not have PD's service.
    pub(crate) fn not_pd(address: &str) -> Error {
        Error::rpc(address, tonic::Status::unimplemented(NOT_PD))
    }

    pub(crate) fn is_not_pd(&self) -> bool {
        matches!(self, Error::Rpc { status, .. } if status.message() == NOT_PD)
    }

    /// Wraps a failed remote call.
    pub(crate) fn rpc(address: &str, status: tonic::Status) -> Error {
        if let Some(what) = tls::explain_error(&status) {
            return Error::Tls {
                address: address.to_owned(),
                what,
            };
        }
        Error::Rpc {
            address: address.to_owned(),
            status: Box::new(status),
        }
    }
}

/// Returns a short description of a status. Its `Display` includes the whole transport stack.
fn describe(status: &tonic::Status) -> &str {
    if status.message().is_empty() {
        status.code().description()
    } else {
        status.message()
    }
}

fn describe_conflict(conflict_ts: Ts, commit_ts: Ts) -> String {
    if conflict_ts.is_some() {
        format!("{conflict_ts}, which was committed at {commit_ts}")
    } else {
        format!("a change or an expiry up to {commit_ts}, of a value that it has read")
    }
}

fn undetermined_advice(has_token: bool) -> &'static str {
    if has_token {
        "pass this error's token to `outcome` before writing again"
    } else {
        "read before writing again"
    }
}

fn describe_refusal(code: ErrorCode, message: &str) -> String {
    let advice = match code {
        // No store has decided these.
        ErrorCode::LevelTooLow | ErrorCode::Unsupported | ErrorCode::Invalid | ErrorCode::GuardFailed => {
            return message.to_owned();
        }
        ErrorCode::ApiVersionMismatch | ErrorCode::MissingKeyspace => {
            "; on API V2, set the client option `keyspace` (`api` in Rust), for example to DEFAULT; on API V1, omit it"
        }
        ErrorCode::NoGrant => "; on API V2, also check the client option `keyspace` (`api` in Rust)",
        _ => "",
    };
    format!("store rejected the request: {message}{advice}")
}

/// Returns true if the server rejected the request permanently.
pub(crate) fn is_rejection(status: &tonic::Status) -> bool {
    use tonic::Code::*;
    match status.code() {
        InvalidArgument | FailedPrecondition | OutOfRange | Unimplemented | Unauthenticated | NotFound | AlreadyExists
        | DataLoss => true,
        // tonic also maps two HTTP/2 resets to these codes. They have a source, and leave the outcome unknown.
        ResourceExhausted | PermissionDenied => std::error::Error::source(status).is_none(),
        Ok | Cancelled | Unknown | DeadlineExceeded | Aborted | Internal | Unavailable => false,
    }
}

/// Marks the failure of a request that waited for a stream which ended before it was sent.
#[derive(Debug, thiserror::Error)]
#[error("the request was not sent")]
pub(crate) struct NeverSent(#[source] pub tonic::Status);

/// Points to the entry port if `status` is a failure to connect to a store, or the timeout of a store that has never responded.
pub(crate) fn with_entry_advice(status: tonic::Status, has_responded: bool) -> tonic::Status {
    let mut causes = std::iter::successors(std::error::Error::source(&status), |&error| error.source());
    let is_unreachable = !has_responded && status.code() == tonic::Code::DeadlineExceeded;
    if !is_unreachable && !causes.any(|error| error.is::<tonic::ConnectError>()) {
        return status;
    }
    let mut advised = tonic::Status::new(status.code(), format!("{}; {USE_ENTRY_PORT}", describe(&status)));
    advised.set_source(std::sync::Arc::new(status));
    advised
}

/// Returns true if the request was certainly not sent: connecting failed, or the stream ended while it was queued.
pub(crate) fn was_not_sent(status: &tonic::Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<tonic::ConnectError>() || error.is::<NeverSent>() {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_reset_is_not_a_rejection() {
        for reason in [h2::Reason::ENHANCE_YOUR_CALM, h2::Reason::INADEQUATE_SECURITY] {
            let broken = tonic::Status::from_error(Box::new(h2::Error::from(reason)));
            assert!(!is_rejection(&broken), "{broken:?}");
            assert!(is_rejection(&tonic::Status::new(broken.code(), "from the store")));
        }
    }

    #[test]
    fn a_missing_keyspace_names_the_option() {
        let text = |message: &str| Error::from_store(message).to_string();
        for code in [ErrorCode::ApiVersionMismatch, ErrorCode::MissingKeyspace] {
            assert!(
                text(&code.attach("any")).contains("set the client option `keyspace`"),
                "{code:?}"
            );
        }
        assert!(text(&ErrorCode::NoGrant.attach("any")).contains("option `keyspace`"));
        assert_eq!(text("disk is full"), "store rejected the request: disk is full");
    }

    #[test]
    fn with_last_only_fills_a_missing_cause() {
        let timed_out = |last| Error::DeadlineExceeded {
            deadline: Duration::from_secs(1),
            attempts: 0,
            last,
        };
        let refused = Error::from_store;
        let describe = |error: Error| base::log::chain(&error).to_string();
        assert!(describe(timed_out(None).with_last(|| refused("before"))).contains("before"));
        let known = timed_out(Some(Box::new(refused("known"))));
        assert!(describe(known.with_last(|| refused("before"))).ends_with("known"));
        assert!(!describe(refused("other").with_last(|| refused("before"))).contains("before"));
    }
}
