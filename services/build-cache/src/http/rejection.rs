//! Error responses that each build tool tolerates. A cache problem must neither fail a build nor make the tool stop reading.

use ::http::{HeaderValue, Method, Response, StatusCode, header};
use serde_json::json;

use super::{json, typed};
use crate::body::Body;
use crate::error::Error;
use crate::name::Protocol;

/// A plain-text response with the error's own status.
pub fn reject(error: &Error) -> Response<Body> {
    with_challenge(text(error.status(), error))
}

/// The response for a client of `protocol`. If the status hides the cause, an extension carries it to the access log.
pub(super) fn reject_for(protocol: Protocol, method: &Method, may_read: bool, error: &Error) -> Response<Body> {
    let status = match error.status() {
        // A caller that cannot even read is misconfigured, and its user must find out.
        status if !may_read => status,
        status if method == Method::PUT => upload_status(protocol, status),
        status if status.is_server_error() && method != Method::DELETE => StatusCode::NOT_FOUND,
        status => status,
    };
    let mut response = match protocol {
        Protocol::Turbo => turbo_error(status, error),
        _ => text(status, error),
    };
    if status != error.status() || matches!(protocol, Protocol::Gradle | Protocol::Turbo) {
        response.extensions_mut().insert(error.code());
    }
    with_challenge(response)
}

fn upload_status(protocol: Protocol, status: StatusCode) -> StatusCode {
    match (protocol, status) {
        // Gradle's protocol defines only 413. Any other error disables the cache, reads included, for the rest of the build.
        (Protocol::Gradle, StatusCode::PAYLOAD_TOO_LARGE) => status,
        (Protocol::Gradle, _) => StatusCode::OK,
        // Nx fails the run on every error except these two.
        (Protocol::Nx, StatusCode::CONFLICT) => status,
        (Protocol::Nx, _) => StatusCode::FORBIDDEN,
        // Turborepo disables the cache after a 403, and pauses it for 30 s after three server errors.
        (Protocol::Turbo, _) => StatusCode::PAYLOAD_TOO_LARGE,
        (Protocol::Bazel | Protocol::Reapi | Protocol::Dav | Protocol::Ccache | Protocol::Maven, _) => status,
    }
}

fn text(status: StatusCode, error: &Error) -> Response<Body> {
    // Nx shows the message only for exactly this media type, without a charset.
    typed(status, "text/plain", format!("{}\n", error.message()))
}

/// Turborepo's specification has `code` and `message` at the top level, but its client reads them from `error`.
fn turbo_error(status: StatusCode, error: &Error) -> Response<Body> {
    let code = error
        .status()
        .canonical_reason()
        .unwrap_or_default()
        .to_lowercase()
        .replace(' ', "_");
    let mut body = json!({ "code": code, "message": error.message() });
    body["error"] = body.clone();
    json(status, &body)
}

fn with_challenge(mut response: Response<Body>) -> Response<Body> {
    if response.status() == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Basic realm=\"ferrite-build-cache\"");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_storage_error_during_a_read_is_a_miss() {
        let error = Error::Store(blob_store::Error::Corrupt);
        for protocol in [
            Protocol::Bazel,
            Protocol::Gradle,
            Protocol::Dav,
            Protocol::Turbo,
            Protocol::Nx,
        ] {
            let response = reject_for(protocol, &Method::GET, true, &error);
            assert_eq!(response.status(), StatusCode::NOT_FOUND);
            assert_eq!(response.extensions().get(), Some(&tonic::Code::DataLoss));
        }
    }
}
