//! The codes of errors.

use crate::{Error, ErrorCode};

impl Error {
    /// Returns the machine-readable cause of this error, or [`ErrorCode::Other`] if there is none beyond its variant.
    pub fn code(&self) -> ErrorCode {
        match self {
            Error::Refused { code, .. } | Error::Aborted { code, .. } => *code,
            Error::WriteConflict { .. } => ErrorCode::Conflict,
            Error::CheckFailed { .. } => ErrorCode::CheckFailed,
            Error::Undetermined { .. } => ErrorCode::Undetermined,
            Error::Rpc { status, .. } if status.code() == tonic::Code::PermissionDenied && self.is_rejection() => {
                ErrorCode::NoGrant
            }
            Error::Rpc { status, .. } if status.code() == tonic::Code::OutOfRange => ErrorCode::TooLarge,
            _ => ErrorCode::Other,
        }
    }

    /// Returns true if the transaction has lost to another one, and never commits. That is an [`Error::WriteConflict`] if the other
    /// one had already committed, and an [`Error::Aborted`] if it was still committing.
    pub fn is_conflict(&self) -> bool {
        self.code() == ErrorCode::Conflict
    }

    /// Returns why the request was rejected or aborted, or `None` if this error has another cause. Unlike [`Error::code`], it
    /// reports the last attempt of a call that has timed out or has an unknown outcome.
    pub fn last_code(&self) -> Option<ErrorCode> {
        match self {
            Error::Refused { code, .. } | Error::Aborted { code, .. } => Some(*code),
            Error::DeadlineExceeded { last, .. } | Error::Undetermined { last, .. } => last.as_ref()?.last_code(),
            _ => None,
        }
    }

    /// Converts the text with which a store has rejected a request. Its code is a suffix.
    pub fn from_store(text: &str) -> Error {
        Error::refused(ErrorCode::decode(text), ErrorCode::detach(text).0)
    }

    pub(crate) fn refused(code: ErrorCode, message: impl std::fmt::Display) -> Error {
        let message = message.to_string();
        Error::Refused { code, message }
    }

    pub(crate) fn invalid(message: impl std::fmt::Display) -> Error {
        Error::refused(ErrorCode::Invalid, message)
    }

    pub(crate) fn aborted(start_ts: base::Ts, code: ErrorCode, message: impl std::fmt::Display) -> Error {
        let message = message.to_string();
        Error::Aborted { start_ts, code, message }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stores_code_becomes_a_field() {
        let error = Error::from_store(&ErrorCode::Fenced.attach("any wording"));
        assert!(matches!(&error, Error::Refused { code: ErrorCode::Fenced, message } if message == "any wording"));
        assert_eq!(error.to_string(), "store rejected the request: any wording");
    }

    #[test]
    fn an_unknown_outcome_is_never_a_conflict() {
        let conflict = Error::aborted(base::Ts(1), ErrorCode::Conflict, "yielded");
        assert!(conflict.is_conflict());
        let (token, last) = (None, Some(Box::new(conflict)));
        assert_eq!(Error::Undetermined { token, last }.code(), ErrorCode::Undetermined);
    }
}
