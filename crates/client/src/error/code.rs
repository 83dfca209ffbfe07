//! The codes of errors.
//!
//! Programs match the fields of [`Error::Refused`] and [`Error::Aborted`], so those variants cannot get another one. Their
//! `message` carries the code as a suffix instead, as on the wire, and `Display` omits it.

use crate::{Error, ErrorCode};

impl Error {
    /// Returns the machine-readable cause of this error, or [`ErrorCode::Other`] if there is none beyond its variant.
    pub fn code(&self) -> ErrorCode {
        match self {
            Error::Refused { message } | Error::Aborted { message, .. } => ErrorCode::decode(message),
            Error::WriteConflict { .. } => ErrorCode::Conflict,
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

    /// Returns why a store rejected or aborted the request, or `None` if this error has another cause. Unlike [`Error::code`], it
    /// reports the last attempt of a call that has timed out or has an unknown outcome.
    pub fn abort_kind(&self) -> Option<ErrorCode> {
        if let Some(unsettled) = self.unsettled() {
            return unsettled.last.as_ref()?.abort_kind();
        }
        match self {
            Error::Refused { .. } | Error::Aborted { .. } => Some(self.code()),
            Error::DeadlineExceeded { last, .. } | Error::Undetermined { last } => last.as_ref()?.abort_kind(),
            _ => None,
        }
    }

    /// Creates a rejection that the client itself has decided.
    pub(crate) fn refused(code: ErrorCode, text: impl std::fmt::Display) -> Error {
        Error::Refused {
            message: code.attach(text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_omits_the_code() {
        let error = Error::refused(ErrorCode::Fenced, "any wording");
        assert_eq!(error.code(), ErrorCode::Fenced);
        assert_eq!(error.to_string(), "store rejected the request: any wording");
    }

    #[test]
    fn an_unknown_outcome_is_never_a_conflict() {
        let (start_ts, message) = (base::Ts(1), ErrorCode::Conflict.attach("yielded"));
        let conflict = Error::Aborted { start_ts, message };
        assert!(conflict.is_conflict());
        let last = Some(Box::new(conflict));
        assert_eq!(Error::Undetermined { last }.code(), ErrorCode::Undetermined);
    }
}
