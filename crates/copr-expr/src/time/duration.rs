//! The `TIME` type: a signed length of time.

use super::parse::fraction_micros;
use super::{DAY, Fields, HOUR, MINUTE, SECOND, Time, TimeKind, round_micros};
use crate::text::split_digits;
use crate::{Context, Decimal, Error, Result};

/// A length of time in nanoseconds. Its precision is part of the field type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Duration(i64);

impl Duration {
    /// 838:59:59, the largest value of a column.
    pub(crate) const MAX_MICROS: i64 = 839 * HOUR - SECOND;

    #[inline]
    pub fn from_nanos(nanos: i64) -> Duration {
        Duration(nanos)
    }

    #[inline]
    pub fn nanos(self) -> i64 {
        self.0
    }

    pub(crate) fn from_micros(micros: i64) -> Duration {
        Duration(micros.saturating_mul(1000))
    }

    pub(crate) fn micros(self) -> i64 {
        self.0 / 1000
    }

    /// Returns the clock fields of the absolute value.
    pub(crate) fn fields(self) -> Fields {
        Fields::default().at(self.micros().abs())
    }

    pub(crate) fn round(self, fsp: u8) -> Duration {
        Duration::from_micros(round_micros(self.micros(), fsp))
    }

    /// Formats as `-hh:mm:ss.ffffff` with `fsp` fractional digits.
    pub fn to_text(self, fsp: u8) -> String {
        let mut text = String::from(if self.0 < 0 { "-" } else { "" });
        self.fields()
            .write_clock(fsp.min(6), &mut text)
            .expect("writing to a string cannot fail");
        text
    }

    /// Returns the number `hhmmss.ffffff`.
    pub(crate) fn to_number(self, fsp: u8) -> Decimal {
        let f = self.fields();
        let magnitude = (f.hour * 10000 + f.minute * 100 + f.second) * SECOND + f.micro;
        Decimal::from_scaled((magnitude * self.0.signum()).into(), 6).truncate(fsp.into())
    }

    /// Adds the duration to the start of the current day.
    pub(crate) fn today(self, ctx: &Context) -> Result<Time> {
        let midnight = ctx.zone.to_local(ctx.now()).div_euclid(DAY) * DAY;
        Time::from_micros(midnight + self.micros(), TimeKind::DateTime, 6)
    }

    /// Reads `hhmmss`, or the time of day of `YYMMDDhhmmss`.
    pub(crate) fn from_number(number: i64) -> Result<Duration> {
        if number >= 10_000_000_000
            && let Ok(time) = Time::from_number(&Context::default(), number)
        {
            return Ok(time.time_of_day());
        }
        if number.unsigned_abs() > 8_385_959 {
            return Err(Error::overflow("Duration", number));
        }
        let micros = clock_micros(split_compact(number.abs())).ok_or_else(|| Error::truncated("time", &number))?;
        Ok(Duration::from_micros(micros * number.signum()))
    }

    /// Parses a string as `CAST` does. If the text is invalid or out of range, the error holds the closest value, if any.
    pub fn parse(ctx: &mut Context, text: &str, fsp: u8) -> std::result::Result<Duration, Option<Duration>> {
        let (text, fsp) = (text.trim(), fsp.min(6));
        match read_duration(text, fsp) {
            Some((duration, true)) => Ok(duration),
            _ if is_datetime(text) => match Time::parse(ctx, text, TimeKind::DateTime, 6) {
                Ok(time) => Ok(time.time_of_day().round(fsp)),
                Err(_) => Err(None),
            },
            inexact => Err(inexact.map(|(duration, _)| duration)),
        }
    }
}

/// Returns the duration, and whether it represents the whole text.
fn read_duration(text: &str, fsp: u8) -> Option<(Duration, bool)> {
    let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest.trim_start()));
    let (first, rest) = read_number(text)?;
    let (clock, rest) = if let Some(([hour, minute, second], rest)) = read_clock(rest.trim_start()) {
        ([first.saturating_mul(24).saturating_add(hour), minute, second], rest)
    } else {
        read_clock(text)
            .filter(|(_, after)| after.len() < rest.len())
            .unwrap_or((split_compact(first), rest))
    };
    let rest = rest.trim_start();
    let (fraction, rest) = rest.strip_prefix('.').map_or(("", rest), split_digits);
    // Text of this length can only be a datetime.
    if !rest.is_empty() && text.len() >= 12 {
        return None;
    }
    let micros = clock_micros(clock)? + fraction_micros(fraction, fsp);
    Some((
        Duration::from_micros(sign * micros.min(Duration::MAX_MICROS)),
        rest.is_empty() && micros <= Duration::MAX_MICROS,
    ))
}

fn read_number(text: &str) -> Option<(i64, &str)> {
    let (digits, rest) = split_digits(text);
    Some((digits.parse().ok()?, rest))
}

/// Reads `h`, `h:m` or `h:m:s`.
fn read_clock(text: &str) -> Option<([i64; 3], &str)> {
    let (hour, mut rest) = read_number(text)?;
    let mut clock = [hour, 0, 0];
    for field in &mut clock[1..] {
        let Some(after) = rest.trim_start().strip_prefix(':') else {
            break;
        };
        (*field, rest) = read_number(after.trim_start())?;
    }
    Some((clock, rest))
}

fn split_compact(number: i64) -> [i64; 3] {
    [number / 10000, number / 100 % 100, number % 100]
}

/// Saturates just above the range of a duration.
fn clock_micros([hour, minute, second]: [i64; 3]) -> Option<i64> {
    (minute < 60 && second < 60).then(|| hour.min(839) * HOUR + minute * MINUTE + second * SECOND)
}

fn is_datetime(text: &str) -> bool {
    fn skip_field(text: &str) -> Option<&str> {
        read_number(text)?.1.strip_prefix(|c: char| c.is_ascii_punctuation())
    }
    let day = skip_field(text).and_then(skip_field).and_then(read_number);
    matches!(split_digits(text).0.len(), 12 | 14) || day.is_some_and(|(_, rest)| rest.starts_with([' ', 'T']))
}
