//! Classifies the errors of storage services by the code in their XML, because their HTTP status is often misleading.

use reqwest::StatusCode;

/// The codes that Amazon's SDKs retry whatever their status is, and S3's conflicts between concurrent requests.
const TRANSIENT_CODES: [&str; 22] = [
    "BadDigest",
    "BandwidthLimitExceeded",
    "ConditionalRequestConflict",
    "EC2ThrottledException",
    "IDPCommunicationError",
    "InternalError",
    "LimitExceededException",
    "OperationAborted",
    "PriorRequestNotComplete",
    "ProvisionedThroughputExceededException",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "RequestTimeout",
    "RequestTimeoutException",
    "ServiceUnavailable",
    "SlowDown",
    "ThrottledException",
    "Throttling",
    "ThrottlingException",
    "TooManyRequestsException",
    "TransactionInProgressException",
];

/// Azure has one code for all failures of authentication, so only their details differ.
const AZURE_DETAILS: [(&str, Rejection); 4] = [
    ("Signature not valid in the specified time frame", Rejection::Expired),
    ("Signed expiry time", Rejection::Expired),
    ("The token is expired", Rejection::Expired),
    ("Request date header too old", Rejection::Skewed),
];

/// A failure that requires more than an error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// The same request may succeed later.
    Transient,
    /// The time of the signature is too far from the service's clock. A new signature helps if the process was suspended.
    Skewed,
    /// The request needs new credentials.
    Expired,
    /// The object is in a tier that cannot be read at once.
    Archived,
    /// The service lacks this kind of request.
    Unsupported,
}

impl Rejection {
    /// `text` is the body of a response, or a message that quotes it.
    pub fn of(text: &str) -> Option<Rejection> {
        match element(text, "Code")? {
            "ExpiredToken" | "ExpiredTokenException" | "TokenRefreshRequired" => Some(Rejection::Expired),
            "RequestTimeTooSkewed" | "RequestExpired" | "RequestInTheFuture" => Some(Rejection::Skewed),
            "AuthenticationFailed" | "InvalidAuthenticationInfo" => {
                let found = AZURE_DETAILS.iter().find(|(detail, _)| text.contains(*detail));
                found.map(|(_, rejection)| *rejection)
            }
            "BlobArchived" | "BlobBeingRehydrated" | "InvalidObjectState" => Some(Rejection::Archived),
            "NotImplemented" | "MethodNotAllowed" => Some(Rejection::Unsupported),
            code => TRANSIENT_CODES.contains(&code).then_some(Rejection::Transient),
        }
    }
}

/// The status that makes `object_store` treat a response correctly. It retries only 408, 429 and 5xx, and would read an error
/// with the status 200 as an empty listing.
pub fn effective_status(status: StatusCode, body: &str) -> StatusCode {
    let hides_error = status.is_success() && is_error_document(body);
    let is_transient = (hides_error || status.is_client_error()) && Rejection::of(body) == Some(Rejection::Transient);
    if is_transient || (status.is_success() && has_transient_part(body)) {
        StatusCode::SERVICE_UNAVAILABLE
    } else if hides_error || status == StatusCode::NOT_IMPLEMENTED {
        // A service does not start to support conditional writes after a while.
        StatusCode::BAD_REQUEST
    } else {
        status
    }
}

/// Returns true for a page of a listing that `object_store` would take for the last one, although it is not.
pub fn is_cut_short(body: &str) -> bool {
    element(body, "IsTruncated") == Some("true") && element(body, "NextContinuationToken").is_none_or(str::is_empty)
}

/// The text of the first element with this name.
pub fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once('<')?.0.trim())
}

/// Returns true if the response to a batch of deletions has a failure that another attempt may overcome.
fn has_transient_part(body: &str) -> bool {
    if body.starts_with("--") {
        let mut statuses = body.lines().filter_map(|line| line.strip_prefix("HTTP/1.1 ")?.get(..3));
        return statuses.any(|status| matches!(status, "408" | "429" | "500" | "502" | "503" | "504"));
    }
    let mut errors = body.split("<Error>").skip(1);
    errors.any(|error| Rejection::of(error) == Some(Rejection::Transient))
}

/// The result of a deletion also has `Error` elements, but not as its root.
fn is_error_document(body: &str) -> bool {
    let root = body.split('<').skip(1).find(|tag| !tag.starts_with('?'));
    root.is_some_and(|tag| tag.starts_with("Error>") || tag.starts_with("Error "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error(code: &str) -> String {
        format!("<?xml version=\"1.0\"?>\n<Error><Code>{code}</Code><Message>The token is expired.</Message></Error>")
    }

    #[test]
    fn the_code_decides_whether_a_response_is_retried() {
        let failed_key = "<DeleteResult><Error><Code>AccessDenied</Code></Error></DeleteResult>".to_owned();
        for (status, body, expected) in [
            (400, error("RequestTimeout"), 503),
            (403, error("Throttling"), 503),
            (200, error("InternalError"), 503),
            (200, error("AccessDenied"), 400),
            (400, error("ExpiredToken"), 400),
            (403, error("RequestTimeTooSkewed"), 403),
            (404, error("NoSuchKey"), 404),
            (501, error("NotImplemented"), 400),
            (200, failed_key.replace("AccessDenied", "SlowDown"), 503),
            (200, failed_key, 200),
            (
                202,
                "--b\r\nHTTP/1.1 202 Accepted\r\n--b\r\nHTTP/1.1 503 Busy\r\n--b--".to_owned(),
                503,
            ),
            (202, "--b\r\nHTTP/1.1 404 BlobNotFound\r\n--b--".to_owned(), 202),
            (200, String::new(), 200),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(effective_status(status, &body).as_u16(), expected, "{body}");
        }
    }

    #[test]
    fn expired_credentials_differ_from_wrong_ones() {
        for code in ["ExpiredToken", "InvalidAuthenticationInfo"] {
            assert_eq!(Rejection::of(&error(code)), Some(Rejection::Expired));
        }
        assert_eq!(Rejection::of(&error("InvalidAccessKeyId")), None);
        assert_eq!(Rejection::of("<Code>AuthenticationFailed</Code>"), None);
    }

    #[test]
    fn a_truncated_listing_must_name_its_continuation() {
        let truncated = "<IsTruncated>true</IsTruncated>";
        assert!(is_cut_short(truncated));
        assert!(!is_cut_short("<IsTruncated>false</IsTruncated>"));
        assert!(!is_cut_short(&format!(
            "{truncated}<NextContinuationToken>a</NextContinuationToken>"
        )));
    }
}
