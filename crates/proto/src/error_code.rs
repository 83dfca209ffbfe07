//! [`ErrorCode`]: the machine-readable cause of an error that TiKV's protocol carries only as text (RFC 43).
//!
//! `KeyError.abort`, the `error` field of raw responses and the message of a gRPC status are strings. The code is therefore a
//! suffix of the string, as in `storage engine failed [code=store_failure]`. This is the only module that looks inside such a
//! string.

/// Declares [`ErrorCode`] together with the name of each variant.
macro_rules! error_codes {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// Why a request was rejected, or a transaction was aborted.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum ErrorCode {
            $($(#[$doc])* $variant,)*
        }

        impl ErrorCode {
            const ALL: &[ErrorCode] = &[$(ErrorCode::$variant,)*];

            /// Returns the name on the wire, in the HTTP API and in every language. It never changes.
            pub fn name(self) -> &'static str {
                match self {
                    $(ErrorCode::$variant => $name,)*
                }
            }
        }
    };
}

error_codes! {
    /// The transaction's pessimistic lock is gone, rolled back or of another type. A new transaction may succeed.
    LockLost = "lock_lost",
    /// The timestamp is below the GC safe point. A new transaction may succeed.
    BelowSafePoint = "below_safe_point",
    /// A write may or may not have been applied.
    Undetermined = "undetermined",
    /// The storage engine failed, or a stored lock or record is corrupt. The request itself is valid.
    StoreFailure = "store_failure",
    /// The store holds data of another API version than the request's.
    ApiVersionMismatch = "api_version_mismatch",
    /// The store's API version has no transactions.
    NoTransactions = "no_transactions",
    /// A range deletion, a restore or another break in history has made the timestamp unreadable. A new transaction may succeed.
    BrokenHistory = "broken_history",
    /// The keys belong to a standby, or a switchover has fenced them, or the caller is a job that has been replaced.
    Fenced = "fenced",
    /// A restore of the keys is running or unfinished.
    Closed = "closed",
    /// A batch's add, min or max met a value that is not a counter.
    NotNumeric = "not_numeric",
    /// A batch's add would overflow its counter.
    Overflow = "overflow",
    /// The cluster is too old for this client, or the request needs a higher cluster level.
    LevelTooLow = "level_too_low",
    /// The error has no code, or one that this release does not know.
    Other = "other",
    /// A transactional request to an API V2 store has no keyspace. Such a store accepts V1 requests, but only for TiDB's keys.
    MissingKeyspace = "missing_keyspace",
    /// The client's certificate has no grant for the request. A tenant that omits its keyspace gets this too.
    NoGrant = "no_grant",
    /// A transaction's guard did not hold at the commit timestamp.
    GuardFailed = "guard_failed",
    /// Another transaction has written, or is committing, a key that this one uses. A new transaction may succeed.
    Conflict = "conflict",
    /// The keyspace has reached its space quota.
    NoSpace = "no_space",
    /// A transaction had a failed write, or a call in flight, at its commit.
    Incomplete = "incomplete",
    /// A key, a write or a response exceeds its limit, or a transaction exceeds a watch's buffer.
    TooLarge = "too_large",
    /// The cluster is TiKV, which lacks the feature.
    Unsupported = "unsupported",
    /// The client has rejected an argument, or a call that is not allowed in this state.
    Invalid = "invalid",
    /// A check of a batch did not hold.
    CheckFailed = "check_failed",
}

const OPENING: &str = " [code=";

/// TiKV sends no codes, so these parts of its messages identify its errors.
const TIKV_PHRASES: [(&str, ErrorCode); 2] = [
    ("PessimisticLock", ErrorCode::LockLost),
    ("LockTypeNotMatch", ErrorCode::LockLost),
];

impl ErrorCode {
    /// Returns `text` followed by this code. [`ErrorCode::Other`] adds nothing.
    pub fn attach(self, text: impl std::fmt::Display) -> String {
        match self {
            ErrorCode::Other => text.to_string(),
            code => format!("{text}{OPENING}{}]", code.name()),
        }
    }

    /// Splits a message into its text and its code, if it has one.
    pub fn detach(message: &str) -> (&str, Option<ErrorCode>) {
        let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        match message.strip_suffix(']').and_then(|rest| rest.rsplit_once(OPENING)) {
            Some((text, name)) if is_name(name) => {
                let known = ErrorCode::ALL.iter().copied().find(|code| code.name() == name);
                (text, Some(known.unwrap_or(ErrorCode::Other)))
            }
            _ => (message, None),
        }
    }

    /// Returns the code of a message. Its wording matters only if it has none, because it may then come from TiKV.
    pub fn decode(message: &str) -> ErrorCode {
        ErrorCode::detach(message).1.unwrap_or_else(|| {
            let found = TIKV_PHRASES.iter().find(|(phrase, _)| message.contains(phrase));
            found.map_or(ErrorCode::Other, |(_, code)| *code)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_outranks_whatever_its_text_quotes() {
        let text = "certificate \"PessimisticLock\" [code=fenced]";
        for &code in ErrorCode::ALL.iter().filter(|code| **code != ErrorCode::Other) {
            assert_eq!(ErrorCode::detach(&code.attach(text)), (text, Some(code)));
            assert_eq!(ErrorCode::decode(&code.attach(text)), code);
        }
    }

    #[test]
    fn only_a_message_of_tikv_is_classified_by_its_wording() {
        assert_eq!(ErrorCode::decode("PessimisticLockNotFound"), ErrorCode::LockLost);
        assert_eq!(ErrorCode::decode("storage engine failed"), ErrorCode::Other);
        assert_eq!(
            ErrorCode::decode("PessimisticLockNotFound [code=added_in_v9]"),
            ErrorCode::Other
        );
        for message in ["", "]", "key [code=fenced] is not in [a, b]"] {
            assert_eq!(ErrorCode::detach(message), (message, None));
        }
    }
}
