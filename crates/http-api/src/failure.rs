//! The errors of the API, and their conversion from the client's.

use axum::http::StatusCode;
use client::{CommitToken, Entry, Error, ErrorCode, Hint, PdError, RemoteRun, WatchError};
use serde::Serialize;

use crate::response::{Data, EntryView, Format, Reply, is_false};

/// What a caller can do about an error. `openapi.yaml` explains each code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    Invalid,
    Denied,
    NotFound,
    CheckFailed,
    Conflict,
    TooOld,
    TooLarge,
    Refused,
    Unavailable,
    Undetermined,
}

#[derive(Debug, Serialize)]
pub struct Failure {
    error: Box<Details>,
    #[serde(skip)]
    status: StatusCode,
}

#[derive(Debug, Serialize)]
struct Details {
    code: Code,
    message: String,
    retryable: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'static str>,
    #[serde(skip_serializing_if = "String::is_empty")]
    field: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Data>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    #[serde(skip_serializing_if = "is_false")]
    in_turn: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    hold: Option<String>,
    /// These two describe a failed check.
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    current: Option<Option<EntryView>>,
}

impl Code {
    pub fn status(self) -> StatusCode {
        match self {
            Code::Invalid => StatusCode::BAD_REQUEST,
            Code::Denied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::CheckFailed | Code::Conflict => StatusCode::CONFLICT,
            Code::TooOld => StatusCode::GONE,
            Code::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Code::Refused => StatusCode::UNPROCESSABLE_ENTITY,
            Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            // A proxy that has lost a response reports the same.
            Code::Undetermined => StatusCode::GATEWAY_TIMEOUT,
        }
    }

    fn of(error: &Error) -> Code {
        match (error.hint(), error.last_code(), error) {
            // The cause of an unknown outcome can be any other error.
            (Hint::Undetermined, ..) => Code::Undetermined,
            (_, Some(ErrorCode::BelowSafePoint | ErrorCode::BrokenHistory), _) => Code::TooOld,
            (_, Some(ErrorCode::NoGrant), _) => Code::Denied,
            (Hint::Retry, ..) | (_, Some(ErrorCode::StoreFailure), _) => Code::Unavailable,
            (Hint::RetryTransaction, ..) => Code::Conflict,
            (.., Error::Rpc { status, .. }) if status.code() == tonic::Code::PermissionDenied => Code::Denied,
            (.., Error::Rpc { status, .. }) if status.code() == tonic::Code::OutOfRange => Code::TooLarge,
            (.., Error::Pd { kind, .. }) if *kind == PdError::NotFound => Code::NotFound,
            (Hint::Configuration | Hint::Refused, ..) => Code::Refused,
        }
    }
}

impl Failure {
    pub fn new(code: Code, message: impl Into<String>) -> Failure {
        let error = Box::new(Details {
            code,
            message: message.into(),
            retryable: matches!(code, Code::Unavailable | Code::Conflict),
            reason: None,
            field: String::new(),
            key: None,
            token: None,
            in_turn: false,
            hold: None,
            index: None,
            current: None,
        });
        let status = code.status();
        Failure { error, status }
    }

    pub fn invalid(message: impl Into<String>) -> Failure {
        Failure::new(Code::Invalid, message)
    }

    pub fn check_failed(index: usize, current: Option<Entry>) -> Failure {
        let mut failure = Failure::new(
            Code::CheckFailed,
            format!("check {index} does not hold, so nothing was written"),
        );
        (failure.error.index, failure.error.current) = (Some(index), Some(current.map(EntryView::from)));
        failure
    }

    /// Converts the error of a write. A response that the client cannot understand may be that of a commit.
    pub fn of_write(error: Error) -> Failure {
        match error {
            Error::Protocol { .. } => Failure::new(Code::Undetermined, error.to_string()),
            other => other.into(),
        }
    }

    pub fn code(&self) -> Code {
        self.error.code
    }

    /// Replaces the token of one attempt with the caller's, which covers all attempts of all requests that have it.
    pub fn with_callers_token(mut self, token: Option<&CommitToken>) -> Failure {
        if let (Code::Undetermined, Some(token)) = (self.error.code, token) {
            self.error.token = Some(token.to_string());
        }
        self
    }

    /// Says what the node keeps for the next attempt of a run.
    pub fn with_next_attempt(mut self, run: &RemoteRun) -> Failure {
        (self.error.in_turn, self.error.hold) = (run.has_turn(), run.hold().map(ToString::to_string));
        self
    }

    pub fn with_status(self, status: StatusCode) -> Failure {
        Failure { status, ..self }
    }

    /// Puts `name` before the path of the offending field. The path thus grows outwards while the error is returned.
    pub fn in_field(mut self, name: &str) -> Failure {
        let name = if name.is_empty() { r#""""# } else { name };
        let inner = &self.error.field;
        let dot = if inner.is_empty() || inner.starts_with('[') { "" } else { "." };
        self.error.field = format!("{name}{dot}{inner}");
        self
    }

    pub fn in_item(self, index: usize) -> Failure {
        self.in_field(&format!("[{index}]"))
    }

    pub fn encode(mut self, format: Format) -> Vec<u8> {
        if !self.error.field.is_empty() {
            self.error.message = format!("{}: {}", self.error.field, self.error.message);
        }
        format.encode(&self, 0)
    }

    pub fn into_reply(self, format: Format) -> Reply {
        Reply::Whole(self.status, self.encode(format).into())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        let code = Code::of(&error);
        let mut failure = match &error {
            // The client's own text would add advice about its options.
            Error::Refused { message, .. } => Failure::new(code, message),
            _ => Failure::new(code, base::log::chain(&error).to_string()),
        };
        failure.error.reason = Some(error.code())
            .filter(|code| *code != ErrorCode::Other)
            .map(ErrorCode::name);
        failure.error.token = error.token().map(ToString::to_string);
        if let Error::WriteConflict { key, .. } = error {
            failure.error.key = Some(Data(key));
        }
        failure
    }
}

impl From<WatchError> for Failure {
    fn from(error: WatchError) -> Failure {
        match error {
            WatchError::Client(error) => error.into(),
            WatchError::CheckpointTooOld { .. } | WatchError::HistoryErased { .. } => {
                Failure::new(Code::TooOld, error.to_string())
            }
            WatchError::TransactionTooLarge { commit_ts, bytes_max } => Failure::new(
                Code::TooLarge,
                format!("the transaction committed at {commit_ts} exceeds {bytes_max} bytes: resume with split_transactions"),
            ),
            other => Failure::new(Code::Refused, other.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_code_of_a_store_decides_and_becomes_the_reason() {
        let error = Error::from_store(&ErrorCode::NoGrant.attach("any text"));
        let details = Failure::from(error).error;
        assert_eq!(
            (details.code, details.reason, details.message.as_str()),
            (Code::Denied, Some("no_grant"), "any text")
        );
    }

    #[test]
    fn an_unknown_outcome_stays_unknown_whatever_its_cause() {
        for (code, definite) in [
            (ErrorCode::NoGrant, Code::Denied),
            (ErrorCode::BelowSafePoint, Code::TooOld),
            (ErrorCode::StoreFailure, Code::Unavailable),
            (ErrorCode::Other, Code::Refused),
        ] {
            let cause = || Error::Refused {
                code,
                message: "any text".into(),
            };
            assert_eq!(Failure::of_write(cause()).code(), definite);
            let last = Some(Box::new(cause()));
            let unknown = Failure::of_write(Error::Undetermined { token: None, last });
            assert_eq!((unknown.code(), unknown.error.retryable), (Code::Undetermined, false));
        }
        let (address, what) = Default::default();
        assert_eq!(
            Failure::of_write(Error::Protocol { address, what }).code(),
            Code::Undetermined
        );
    }
}
