//! What the checks and counters of an atomic batch mean (RFC 28).
//!
//! A store evaluates a batch whose keys share a region, and a client evaluates any other. Both use this module, so a result does
//! not depend on where regions are split.

use std::time::Duration;

use bytes::Bytes;

use crate::Ts;

/// A client uses a start timestamp that it has got in advance for at most this long (RFC 52).
pub const SPARE_AGE_MAX: Duration = Duration::from_secs(60);

/// What a check requires of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    Exists,
    Absent,
    Value(Bytes),
    /// The key exists, and its value was committed at this timestamp.
    CommitTs(Ts),
    /// The key is a counter within this bound. An absent key counts as zero.
    AtLeast(i64),
    AtMost(i64),
}

/// A change of a counter. A counter is stored as a signed 64-bit integer in decimal digits, such as `-42`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CounterOp {
    Add(i64),
    Min(i64),
    Max(i64),
}

/// Why a counter cannot be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CounterError {
    #[error("the value is not a signed 64-bit integer in decimal digits")]
    NotNumeric,
    #[error("the sum does not fit into a signed 64-bit integer")]
    Overflow,
}

impl Condition {
    /// `current` is the key's value and its commit timestamp. The value may be left out unless [`Condition::reads_value`].
    pub fn holds(&self, current: Option<(&[u8], Ts)>) -> bool {
        let counter = || current.map_or(Ok(0), |(value, _)| decode_counter(value));
        match self {
            Condition::Exists => current.is_some(),
            Condition::Absent => current.is_none(),
            Condition::Value(expected) => current.is_some_and(|(value, _)| *value == expected[..]),
            Condition::CommitTs(expected) => current.is_some_and(|(_, commit_ts)| commit_ts == *expected),
            Condition::AtLeast(bound) => counter().is_ok_and(|counter| counter >= *bound),
            Condition::AtMost(bound) => counter().is_ok_and(|counter| counter <= *bound),
        }
    }

    pub fn reads_value(&self) -> bool {
        matches!(self, Condition::Value(_) | Condition::AtLeast(_) | Condition::AtMost(_))
    }

    /// Returns the size of the value that the condition contains.
    pub fn value_bytes(&self) -> usize {
        if let Condition::Value(value) = self { value.len() } else { 0 }
    }
}

impl CounterOp {
    /// Returns the counter's new value. An absent counter becomes the operand.
    pub fn apply(self, current: Option<&[u8]>) -> Result<i64, CounterError> {
        match (self, current.map(decode_counter).transpose()?) {
            (CounterOp::Add(operand) | CounterOp::Min(operand) | CounterOp::Max(operand), None) => Ok(operand),
            (CounterOp::Add(operand), Some(current)) => current.checked_add(operand).ok_or(CounterError::Overflow),
            (CounterOp::Min(operand), Some(current)) => Ok(current.min(operand)),
            (CounterOp::Max(operand), Some(current)) => Ok(current.max(operand)),
        }
    }
}

pub fn encode_counter(counter: i64) -> Bytes {
    counter.to_string().into()
}

/// Accepts a sign and leading zeros, but no white space.
pub fn decode_counter(value: &[u8]) -> Result<i64, CounterError> {
    let counter = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    counter.ok_or(CounterError::NotNumeric)
}

#[cfg(test)]
mod tests {
    use super::CounterOp::{Add, Max, Min};
    use super::*;

    #[test]
    fn counters_are_decimal_and_never_wrap() {
        let cases = [
            (Add(-3), None, Ok(-3)),
            (Min(7), None, Ok(7)),
            (Max(-7), None, Ok(-7)),
            (Add(2), Some("-42"), Ok(-40)),
            (Min(7), Some("+09"), Ok(7)),
            (Max(7), Some("9"), Ok(9)),
            (Add(1), Some("9223372036854775807"), Err(CounterError::Overflow)),
            (Add(i64::MIN), Some("-1"), Err(CounterError::Overflow)),
            (Min(0), Some("9223372036854775808"), Err(CounterError::NotNumeric)),
            (Add(1), Some(""), Err(CounterError::NotNumeric)),
            (Add(1), Some("1\n"), Err(CounterError::NotNumeric)),
            (Add(1), Some("1.0"), Err(CounterError::NotNumeric)),
        ];
        for (op, current, expected) in cases {
            assert_eq!(op.apply(current.map(str::as_bytes)), expected, "{op:?} on {current:?}");
        }
        assert_eq!(decode_counter(&encode_counter(i64::MIN)), Ok(i64::MIN));
    }

    #[test]
    fn bounds_are_inclusive_and_an_absent_counter_is_zero() {
        let cases = [
            (None, [false, true]),
            (Some("3"), [true, true]),
            (Some("4"), [true, false]),
            (Some("x"), [false, false]),
        ];
        for (value, expected) in cases {
            let current = value.map(|value| (value.as_bytes(), Ts(5)));
            assert_eq!(
                [Condition::AtLeast(3), Condition::AtMost(3)].map(|bound| bound.holds(current)),
                expected
            );
        }
    }

    #[test]
    fn an_empty_value_differs_from_an_absent_key() {
        let empty = Some((&b""[..], Ts(5)));
        for condition in [Condition::Exists, Condition::Value(Bytes::new()), Condition::CommitTs(Ts(5))] {
            assert!(condition.holds(empty) && !condition.holds(None), "{condition:?}");
        }
        for condition in [Condition::Absent, Condition::Value("v".into()), Condition::CommitTs(Ts(4))] {
            assert!(!condition.holds(empty), "{condition:?}");
        }
        assert!(Condition::Absent.holds(None));
    }
}
