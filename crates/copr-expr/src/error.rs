//! Errors and warnings, with the MySQL codes that TiDB passes on to its clients.

use std::fmt::{self, Display};

pub type Result<T> = std::result::Result<T, Error>;

/// MySQL's error codes. Those from 8000 are TiDB's.
pub(crate) mod code {
    pub const UNKNOWN: i32 = 1105;
    pub const REGEXP: i32 = 1139;
    pub const WRONG_ARGUMENTS: i32 = 1210;
    pub const ZLIB_DATA: i32 = 1259;
    pub const DATA_TRUNCATED: i32 = 1265;
    pub const WRONG_VALUE: i32 = 1292;
    pub const INVALID_CHARACTER: i32 = 1300;
    pub const PACKET_OVERFLOW: i32 = 1301;
    pub const INTERRUPTED: i32 = 1317;
    pub const DIVISION_BY_ZERO: i32 = 1365;
    pub const DATA_TOO_LONG: i32 = 1406;
    pub const WRONG_VALUE_FOR_FUNCTION: i32 = 1411;
    pub const DATETIME_OVERFLOW: i32 = 1441;
    pub const DEPRECATED: i32 = 1681;
    pub const OUT_OF_RANGE: i32 = 1690;
    pub const INVALID_LOGARITHM: i32 = 3020;
    pub const JSON_TEXT: i32 = 3140;
    pub const JSON_PATH: i32 = 3143;
    pub const JSON_PATH_WILDCARD: i32 = 3149;
    pub const JSON_PATH_ROOT: i32 = 3153;
    pub const JSON_TOO_DEEP: i32 = 3157;
    pub const JSON_NULL_KEY: i32 = 3158;
    pub const CANNOT_CONVERT: i32 = 3854;
    pub const CAST_TO_SIGNED: i32 = 8030;
    pub const CAST_TO_UNSIGNED: i32 = 8031;
    pub const DATETIME_SYNTAX: i32 = 8034;
    pub const JSON_KEY_TOO_LONG: i32 = 8129;
}

/// An error or a warning. It is boxed to keep the results of per-row functions small.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(Box<Details>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Details {
    code: i32,
    message: String,
    is_limit: bool,
}

impl Error {
    #[cold]
    pub fn new(code: i32, message: impl Into<String>) -> Error {
        Error(Box::new(Details {
            code,
            message: message.into(),
            is_limit: false,
        }))
    }

    /// A request or a stored value that cannot be decoded.
    pub fn malformed(what: impl Display) -> Error {
        Error::new(code::UNKNOWN, format!("malformed {what}"))
    }

    /// A well-formed request for something that is not implemented.
    pub fn unsupported(what: impl Display) -> Error {
        Error::new(code::UNKNOWN, format!("the coprocessor does not support {what}"))
    }

    /// A result that does not fit its SQL type.
    pub fn overflow(type_name: &str, expression: impl Display) -> Error {
        Error::new(
            code::OUT_OF_RANGE,
            format!("{type_name} value is out of range in '{}'", excerpt(&expression)),
        )
    }

    pub(crate) fn truncated(type_name: &str, value: &dyn Display) -> Error {
        Error::new(
            code::WRONG_VALUE,
            format!("Truncated incorrect {type_name} value: '{}'", excerpt(value)),
        )
    }

    pub(crate) fn wrong_datetime(value: &dyn Display) -> Error {
        Error::new(code::WRONG_VALUE, format!("Incorrect datetime value: '{}'", excerpt(value)))
    }

    /// An input or a result that exceeds a documented limit.
    pub fn limit(what: &str, limit: usize, unit: &str) -> Error {
        Error(Box::new(Details {
            code: code::UNKNOWN,
            message: format!("{what} exceeds the coprocessor's limit of {limit} {unit}"),
            is_limit: true,
        }))
    }

    /// Returns true if the store gave up, so that TiDB could have computed a result.
    pub(crate) fn is_abort(&self) -> bool {
        self.0.is_limit || self.code() == code::INTERRUPTED
    }

    pub fn code(&self) -> i32 {
        self.0.code
    }

    pub fn message(&self) -> &str {
        &self.0.message
    }
}

/// Shortens a value that a message quotes.
pub(crate) fn excerpt(value: &dyn Display) -> String {
    format!("{:.128}", value.to_string())
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str(self.message())
    }
}

impl std::error::Error for Error {}
