//! Why a request gets no picture, and what the client is told.

use std::time::Duration;

use base::ByteSize;
use http::StatusCode;

use crate::codec::CodecError;
use crate::pipeline;
use crate::pool::PoolError;
use crate::source::SourceError;
use crate::url::UrlError;

/// Errors of a request.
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
    /// Come again.
    #[error("the queue is full; retry later")]
    Busy,
    /// Come again after that time; others may come meanwhile.
    #[error("rate limit exceeded; retry in {} ms", .wait.as_millis())]
    TooOften { wait: Duration },
    #[error("the request timed out (server.request-timeout)")]
    Timeout,
    /// It would never fit, however long it waits.
    #[error("the image needs {} MiB of memory, which exceeds server.memory-max = {max}", .bytes >> 20)]
    TooLarge { bytes: u64, max: ByteSize },
    /// Ours to explain.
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
    /// For HTTP. What is wrong with the request is 4xx, with the picture 422, with where it comes from 404, 502 or 504.
    pub fn status(&self) -> StatusCode {
        use pipeline::Error as Picture;
        match self {
            Error::Url(UrlError::Signature | UrlError::SourceNotAllowed) | Error::Unauthorized => StatusCode::FORBIDDEN,
            Error::Url(UrlError::Expired) => StatusCode::NOT_FOUND,
            Error::Url(_) => StatusCode::BAD_REQUEST,
            Error::Source(source) => source.status(),
            Error::Picture(Picture::Header(_) | Picture::TooMuch(_) | Picture::NotSvg(_)) | Error::TooLarge { .. } => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Error::Picture(Picture::Codec(CodecError::Decode { .. } | CodecError::Unavailable(_))) => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Error::Picture(Picture::Codec(CodecError::Encode { .. })) | Error::Failed => StatusCode::INTERNAL_SERVER_ERROR,
            Error::Picture(Picture::Cancelled) | Error::Timeout => StatusCode::GATEWAY_TIMEOUT,
            Error::Busy => StatusCode::SERVICE_UNAVAILABLE,
            Error::TooOften { .. } => StatusCode::TOO_MANY_REQUESTS,
        }
    }

    /// Whether it says nothing of the picture, so that an older result is as good as ever: the source is down, or we are busy.
    pub fn is_passing(&self) -> bool {
        match self {
            Error::Busy | Error::Timeout | Error::Picture(pipeline::Error::Cancelled) => true,
            Error::Source(source) => source.is_passing(),
            _ => false,
        }
    }

    /// Whether another picture may stand in: not for those who may not ask.
    pub fn has_fallback(&self) -> bool {
        !matches!(
            self,
            Error::Url(_) | Error::Busy | Error::TooOften { .. } | Error::Source(SourceError::Busy)
        )
    }

    /// Logs what a human must see.
    pub fn log(&self) {
        match self {
            Error::Picture(pipeline::Error::Codec(CodecError::Encode { .. })) | Error::Failed => {
                tracing::error!(error = %base::log::chain(self), "request failed");
            }
            _ => tracing::debug!(error = %base::log::chain(self), "request rejected"),
        }
    }
}
