//! Request errors and their HTTP and gRPC statuses.

use ::http::StatusCode;
use tonic::{Code, Status};

use crate::metrics::Failure;

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path, a header or the message is invalid.
    #[error("{0}")]
    Malformed(&'static str),
    /// An action result violates the Remote Execution API.
    #[error("invalid action result: output {output:?} {problem}")]
    InvalidResult { output: String, problem: &'static str },
    /// The entry is write-once.
    #[error("the entry already exists and cannot be overwritten")]
    Exists,
    /// The request may come from a web page of another site.
    #[error(transparent)]
    Guard(#[from] http_guard::Rejection),
    /// The operation is not available to web pages at all.
    #[error("a web page may not empty the cache; use `ferrite-build-cache clear`")]
    Browser,
    /// Credentials are missing or wrong.
    #[error("credentials are missing or invalid")]
    Unauthenticated,
    /// The caller is authenticated but lacks the permission.
    #[error("permission denied: this user may not {0} here; check its role and instances")]
    Forbidden(&'static str),
    #[error("not found")]
    NotFound,
    /// The client sends too slowly or has stalled.
    #[error("the upload timed out; see server.idle and server.upload-rate-min")]
    Slow,
    /// The limit on concurrent uploads is reached.
    #[error("too many concurrent uploads; retry later or raise server.uploads-max")]
    Busy,
    /// A tier did not confirm a purge. The cause has been logged.
    #[error("the shared tier `{tier}` did not confirm the purge; repeat it (the server log has the cause)")]
    Purge { tier: &'static str },
    /// A purge cannot cover a tier in `read` mode.
    #[error("this server's copies are purged, but may return from the read-only tier `{tier}`; purge on a server that writes it")]
    ReadOnlyTier { tier: &'static str },
    /// An offset is outside the blob or the upload.
    #[error("{0}")]
    OutOfRange(&'static str),
    /// The connection broke while the body was read.
    #[error("failed to read the request body")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The body is invalid or truncated zstd.
    #[error("the body is not valid zstd")]
    Compression,
    #[error("storage error")]
    Store(#[from] blob_store::Error),
}

impl Error {
    /// Returns the HTTP status.
    pub fn status(&self) -> StatusCode {
        use blob_store::Error as Store;
        match self {
            Error::Malformed(_) | Error::InvalidResult { .. } | Error::Body(_) | Error::Compression => StatusCode::BAD_REQUEST,
            Error::Unauthenticated => StatusCode::UNAUTHORIZED,
            Error::Forbidden(_) | Error::Guard(_) | Error::Browser => StatusCode::FORBIDDEN,
            Error::Exists | Error::ReadOnlyTier { .. } => StatusCode::CONFLICT,
            Error::NotFound => StatusCode::NOT_FOUND,
            Error::OutOfRange(_) => StatusCode::RANGE_NOT_SATISFIABLE,
            Error::Slow => StatusCode::REQUEST_TIMEOUT,
            Error::Busy | Error::Purge { .. } => StatusCode::SERVICE_UNAVAILABLE,
            Error::Store(store) => match store {
                Store::Full | Store::Undeclared { .. } => StatusCode::INSUFFICIENT_STORAGE,
                Store::Io { .. } if store.is_full() => StatusCode::INSUFFICIENT_STORAGE,
                Store::Closed => StatusCode::SERVICE_UNAVAILABLE,
                Store::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
                Store::Mismatch { .. } | Store::Short { .. } | Store::SpaceName => StatusCode::BAD_REQUEST,
                Store::Corrupt | Store::Poisoned | Store::Locked { .. } | Store::Config(_) | Store::Io { .. } => {
                    StatusCode::INTERNAL_SERVER_ERROR
                }
            },
        }
    }

    /// Returns the gRPC code.
    pub fn code(&self) -> Code {
        use blob_store::Error as Store;
        match self {
            Error::Malformed(_) | Error::InvalidResult { .. } | Error::Compression => Code::InvalidArgument,
            Error::Unauthenticated => Code::Unauthenticated,
            Error::Forbidden(_) | Error::Guard(_) | Error::Browser => Code::PermissionDenied,
            Error::Exists => Code::AlreadyExists,
            Error::ReadOnlyTier { .. } => Code::FailedPrecondition,
            Error::NotFound => Code::NotFound,
            Error::OutOfRange(_) => Code::OutOfRange,
            Error::Slow => Code::DeadlineExceeded,
            Error::Busy | Error::Purge { .. } => Code::Unavailable,
            Error::Body(_) => Code::Cancelled,
            Error::Store(store) => match store {
                Store::Full | Store::Undeclared { .. } => Code::ResourceExhausted,
                Store::Io { .. } if store.is_full() => Code::ResourceExhausted,
                Store::Closed => Code::Unavailable,
                Store::TooLarge { .. } | Store::Mismatch { .. } | Store::Short { .. } | Store::SpaceName => Code::InvalidArgument,
                Store::Corrupt => Code::DataLoss,
                Store::Poisoned | Store::Locked { .. } | Store::Config(_) | Store::Io { .. } => Code::Internal,
            },
        }
    }

    /// Returns the outcome for the metrics.
    pub fn failure(&self) -> Option<Failure> {
        failure(self.code())
    }

    /// Returns the message for the client. Internal details appear only in the log.
    pub fn message(&self) -> String {
        match self {
            Error::Store(store @ blob_store::Error::Io { .. }) if store.is_full() => blob_store::Error::Full.to_string(),
            Error::Store(store) if self.status() != StatusCode::INTERNAL_SERVER_ERROR => store.to_string(),
            Error::Store(_) => "storage error; see the server log".to_owned(),
            other => other.to_string(),
        }
    }

    /// Logs the error if it needs an operator's attention.
    pub fn log(&self) {
        use blob_store::Error as Store;
        if self.status().is_server_error()
            && !matches!(
                self,
                Error::Busy | Error::Purge { .. } | Error::Store(Store::Full | Store::Undeclared { .. })
            )
        {
            tracing::error!(error = %base::log::chain(self), "request failed");
        }
    }
}

/// Returns the outcome for the metrics. A miss is not a failure.
pub fn failure(code: Code) -> Option<Failure> {
    match code {
        Code::Ok | Code::NotFound => None,
        Code::Internal | Code::Unknown | Code::DataLoss | Code::ResourceExhausted | Code::Unavailable => Some(Failure::Failed),
        _ => Some(Failure::Rejected),
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        error.log();
        Status::new(error.code(), error.message())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Other files may have filled the disk.
    #[test]
    fn a_full_disk_is_a_full_store() {
        let source = std::io::ErrorKind::StorageFull.into();
        let error = Error::from(blob_store::Error::Io { act: "write", source });
        assert_eq!(
            (error.status(), error.code(), error.message().as_str()),
            (StatusCode::INSUFFICIENT_STORAGE, Code::ResourceExhausted, "the store is full")
        );
    }
}
