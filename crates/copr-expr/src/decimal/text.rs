//! Conversions between decimals and text.

use std::fmt;
use std::str::FromStr;

use num_bigint::BigInt;

use super::{Decimal, MAX_DIGITS, big_power};
use crate::text::NumberPrefix;
use crate::{Error, Result};

/// The reason why a parsed decimal differs from its text.
#[derive(Clone, Copy, PartialEq)]
pub enum Loss {
    NoNumber,
    /// Trailing text or fractional digits were dropped.
    Truncated,
    Overflow,
}

impl Decimal {
    /// Reads the number at the start of `text`, and returns the closest decimal.
    pub(crate) fn parse_prefix(text: &str) -> (Decimal, Option<Loss>) {
        let Some(number) = NumberPrefix::scan(text.trim()) else {
            return (Decimal::ZERO, Some(Loss::NoNumber));
        };
        let fraction = if number.exponent == 0 {
            number.fraction
        } else {
            number.fraction.trim_end_matches('0')
        };
        let digits = number
            .integer
            .bytes()
            .chain(fraction.bytes())
            .map(|digit| digit - b'0')
            .skip_while(|&digit| digit == 0);
        let count = digits.clone().count() as i128;
        let scale = fraction.len() as i128 - if count == 0 { 0 } else { number.exponent };
        let sign = if number.negative { -1 } else { 1 };
        let max = MAX_DIGITS as i128;
        if count - scale > max {
            return (Decimal::extreme(number.negative, MAX_DIGITS, 0), Some(Loss::Overflow));
        }
        let decimal = if count <= 38 && (0..=max).contains(&scale) {
            Decimal::from_scaled(sign * digits.fold(0, |sum, digit| sum * 10 + i128::from(digit)), scale as u8)
        } else {
            let kept = (count - (scale - max).clamp(0, count)) as usize;
            let magnitude = digits.take(kept).fold(BigInt::ZERO, |sum, digit| sum * 10 + digit);
            let coefficient = magnitude * big_power((-scale).max(0) as usize) * sign;
            Decimal::from_big(coefficient, scale.clamp(0, max) as usize).expect("the integer part was checked")
        };
        (
            decimal,
            (!number.rest.is_empty() || i128::from(decimal.scale) < scale).then_some(Loss::Truncated),
        )
    }
}

impl FromStr for Decimal {
    type Err = Error;

    fn from_str(text: &str) -> Result<Decimal> {
        match Decimal::parse_prefix(text) {
            (decimal, None) => Ok(decimal),
            _ => Err(Error::truncated("DECIMAL", &text)),
        }
    }
}

/// Prints all digits. [`Decimal::displayed`] drops those that a client does not see.
impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let scale = usize::from(self.scale);
        let digits = match self.coefficient() {
            Some(narrow) => format!("{:01$}", narrow.unsigned_abs(), scale + 1),
            None => format!("{:01$}", self.big().magnitude(), scale + 1),
        };
        let (integer, fraction) = digits.split_at(digits.len() - scale);
        let sign = if self.is_negative() { "-" } else { "" };
        write!(f, "{sign}{integer}{}{fraction}", if scale > 0 { "." } else { "" })
    }
}

impl fmt::Debug for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
