//! Request errors and their HTTP status codes.

use std::time::Duration;

use base::ByteSize;
use http::StatusCode;

use crate::codec::CodecError;
use crate::pipeline;
use crate::pool::PoolError;
use crate::source::SourceError;
use crate::url::UrlError;

/// The reason that a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Picture(#[from] pipeline::Error),
    #[error("the bearer token in the Authorization header is missing or invalid")]
    Unauthorized,
    #[error("the source is not an image, and the raw option serves other files only with a signature (url.keys)")]
    UnsignedFile,
    /// The job queue is full. The client should retry.
    #[error("the queue is full; retry later")]
    Busy,
    /// This client exceeded its rate limit and should retry after `wait`.
    #[error("rate limit exceeded; retry in {} ms", .wait.as_millis())]
    RateLimited { wait: Duration },
    #[error("the request timed out (server.request-timeout)")]
    Timeout,
    /// The job exceeds the whole memory budget, so waiting cannot help.
    #[error("the image needs {} MiB of memory, which exceeds server.memory-max = {max}", .bytes >> 20)]
    TooLarge { bytes: u64, max: ByteSize },
    /// An internal error.
    #[error("internal error; see the server log")]
    Failed,
}

impl From<PoolError> for Error {
    fn from(error: PoolError) -> Error {
        match error {
            PoolError::Busy => Error::Busy,
            PoolError::Dropped => Error::Failed,
        }
    }
}

impl Error {
    /// Returns the HTTP status: 4xx for a bad request, 422 for a bad image, and 404, 502 or 504 for a problem with the origin.
    pub fn status(&self) -> StatusCode {
        use pipeline::Error as Picture;
        match self {
            Error::Url(UrlError::Signature | UrlError::SourceNotAllowed) | Error::Unauthorized | Error::UnsignedFile => {
                StatusCode::FORBIDDEN
            }
            Error::Url(UrlError::Expired) => StatusCode::NOT_FOUND,
            Error::Url(_) => StatusCode::BAD_REQUEST,
            Error::Source(source) => source.status(),
            Error::Picture(Picture::Header(_) | Picture::LimitError(_) | Picture::NotSvg(_)) | Error::TooLarge { .. } => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Error::Picture(Picture::Codec(CodecError::Decode { .. } | CodecError::Unavailable(_))) => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Error::Picture(Picture::Codec(CodecError::Encode { .. })) | Error::Failed => StatusCode::INTERNAL_SERVER_ERROR,
            Error::Picture(Picture::Cancelled) | Error::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Error::Busy => StatusCode::SERVICE_UNAVAILABLE,
            Error::RateLimited { .. } => StatusCode::TOO_MANY_REQUESTS,
        }
    }

    /// Returns true for a transient error, such as overload or an unavailable origin. A stale result may be served instead.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Busy | Error::Timeout | Error::Picture(pipeline::Error::Cancelled) => true,
            Error::Source(source) => source.is_transient(),
            _ => false,
        }
    }

    /// Returns true if the fallback image may be served. Invalid, rate-limited and shed requests do not get it.
    pub fn has_fallback(&self) -> bool {
        !matches!(
            self,
            Error::Url(_) | Error::Busy | Error::RateLimited { .. } | Error::Source(SourceError::Busy)
        )
    }

    /// Logs internal errors at error level, and all others at debug level.
    pub fn log(&self) {
        match self {
            Error::Picture(pipeline::Error::Codec(CodecError::Encode { .. })) | Error::Failed => {
                tracing::error!(error = %base::log::chain(self), "request failed");
            }
            _ => tracing::debug!(error = %base::log::chain(self), "request rejected"),
        }
    }
}
