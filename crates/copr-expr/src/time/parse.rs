//! Dates and times from text and from numbers, in all the relaxed forms that TiDB accepts.
//!
//! Any punctuation can separate fields, so `.5` or `-05` at the end is a fraction or a UTC offset only if the fields before it
//! are complete. The parser takes both suffixes off, splits the rest, and gives the suffixes back if fields are missing.

use super::{Fields, HOUR, MINUTE, SECOND, Time, TimeKind};
use crate::error::code;
use crate::text::split_digits;
use crate::{Context, Error, Result};

/// Maps a two-digit year to the range 1970 to 2069.
pub fn full_year(year: i64) -> i64 {
    match year {
        0..70 => year + 2000,
        70..100 => year + 1900,
        _ => year,
    }
}

/// Returns true if `text` has the form of a date without a time of day.
pub fn is_date_only(text: &str) -> bool {
    match split_fields(text)[..] {
        [compact] => matches!(compact.len(), 5 | 6 | 8),
        ref fields => fields.len() == 3,
    }
}

/// Rounds the digits after a decimal point to `fsp` places, and returns microseconds. The result can be a whole second.
pub(super) fn fraction_micros(digits: &str, fsp: u8) -> i64 {
    let padded = digits.bytes().chain(std::iter::repeat(b'0')).take(usize::from(fsp) + 1);
    (padded.fold(0, |sum, digit| sum * 10 + i64::from(digit - b'0')) + 5) / 10 * 10i64.pow(6 - u32::from(fsp))
}

impl Time {
    /// Parses a string as `CAST` does.
    pub fn parse(ctx: &mut Context, text: &str, kind: TimeKind, fsp: u8) -> Result<Time> {
        let invalid = || Error::wrong_datetime(&text);
        let parts = Parts::split(text);
        if parts.has_trailing_text || parts.fields.len() > 6 {
            ctx.warn(Error::truncated("datetime", &text));
        }
        let (mut fields, has_seconds) = match parts.fields[..] {
            [] | [_, _] => return Err(invalid()),
            [compact] => read_compact(compact, parts.fraction).ok_or_else(invalid)?,
            _ => parts
                .read_delimited()
                .ok_or_else(|| Error::new(code::DATETIME_SYNTAX, invalid().message()))?,
        };
        if has_seconds {
            fields.micro = fraction_micros(parts.fraction, fsp.min(6));
            fields = fields.carry_second(&ctx.zone).ok_or_else(invalid)?;
        }
        if !parts.offset.is_empty() {
            let is_instant = has_seconds && fields.is_in_range() && fields.is_calendar_date();
            let offset = read_offset(parts.offset).filter(|_| is_instant).ok_or_else(invalid)?;
            fields = Fields::from_micros(ctx.zone.to_local(fields.micros() - offset));
        }
        Time::checked(ctx, fields, kind, fsp)
    }

    /// Reads `[YY]YYMMDD` as a date and `[YY]YYMMDDhhmmss` as a datetime.
    pub(crate) fn from_number(ctx: &Context, number: i64) -> Result<Time> {
        let (kind, has_short_year) = match number {
            101..=691_231 | 700_101..=991_231 => (TimeKind::Date, true),
            0 | 991_232..=99_991_231 => (TimeKind::Date, false),
            101_000_000..=691_231_235_959 | 700_101_000_000..=991_231_235_959 => (TimeKind::DateTime, true),
            991_231_235_960.. => (TimeKind::DateTime, false),
            _ => return Err(Error::wrong_datetime(&number)),
        };
        let digits = if kind == TimeKind::Date { number * 1_000_000 } else { number };
        let mut values = [5, 4, 3, 2, 1, 0].map(|pair| digits / 100i64.pow(pair) % 100);
        values[0] = if has_short_year {
            full_year(values[0])
        } else {
            digits / 100i64.pow(5)
        };
        Time::checked(ctx, to_fields(values), kind, 0)
    }

    /// Parses a printed float or decimal. The fraction counts only if the number has a time of day.
    pub(crate) fn parse_number(ctx: &Context, text: &str, kind: TimeKind, fsp: u8) -> Result<Time> {
        if text.starts_with("0.0") {
            return Ok(Time::default().with_type(kind, 0));
        }
        let invalid = || Error::wrong_datetime(&text);
        let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
        let number = integer.parse().ok().filter(|_| !text.starts_with('-')).ok_or_else(invalid)?;
        let whole = Time::from_number(ctx, number)?;
        let micro = if number == 0 || whole.kind() != TimeKind::Date {
            fraction_micros(fraction, fsp)
        } else {
            0
        };
        let fields = Some(Fields { micro, ..whole.fields() }).filter(|fields| micro < SECOND || fields.is_calendar_date());
        Time::checked(
            ctx,
            fields.and_then(|fields| fields.carry_second(&ctx.zone)).ok_or_else(invalid)?,
            kind,
            fsp,
        )
    }
}

fn to_fields([year, month, day, hour, minute, second]: [i64; 6]) -> Fields {
    Fields {
        year,
        month,
        day,
        hour,
        minute,
        second,
        micro: 0,
    }
}

fn is_punctuation(c: char) -> bool {
    c.is_ascii_punctuation()
}

struct Parts<'a> {
    fields: Vec<&'a str>,
    fraction: &'a str,
    offset: &'a str,
    has_trailing_text: bool,
}

impl Parts<'_> {
    fn split(text: &str) -> Parts<'_> {
        let (mut body, offset) = split_offset(text);
        let (mut fraction, mut trailing) = ("", "");
        if let Some((before, after)) = body.rsplit_once('.')
            && !before.is_empty()
            && !after.contains(|c| is_punctuation(c) && c != '+' && c != '-')
        {
            (fraction, trailing) = split_digits(after);
            body = before.trim_end_matches(is_punctuation);
        }
        let mut parts = Parts {
            fields: split_fields(body),
            fraction,
            offset,
            has_trailing_text: !trailing.is_empty(),
        };
        if parts.lacks_fields() && !fraction.is_empty() {
            parts.fields.push(std::mem::take(&mut parts.fraction));
        }
        if parts.lacks_fields() && matches!(offset.len(), 3 | 6) {
            parts.fields.extend(std::mem::take(&mut parts.offset)[1..].split(':'));
        }
        parts
    }

    fn lacks_fields(&self) -> bool {
        self.fields.len() < 6 && !matches!(self.fields[..], [compact] if compact.len() > 4)
    }

    /// Returns the fields, and whether they include seconds.
    fn read_delimited(&self) -> Option<(Fields, bool)> {
        let mut values = [0; 6];
        for (value, digits) in values.iter_mut().zip(&self.fields) {
            *value = digits.parse().ok()?;
        }
        if self.fields[0].len() <= 2 && (values != [0; 6] || !self.fraction.is_empty()) {
            values[0] = full_year(values[0]);
        }
        Some((to_fields(values), self.fields.len() >= 6))
    }
}

/// Takes `Z`, `+hh`, `+hhmm` or `+hh:mm` off the end.
fn split_offset(text: &str) -> (&str, &str) {
    let (body, suffix) = text.split_at(text.rfind(['+', '-', 'Z']).unwrap_or(0));
    let is_offset = match *suffix.as_bytes() {
        [b'Z', ref rest @ ..] => rest.is_empty(),
        [_, a, b] => [a, b].iter().all(u8::is_ascii_digit),
        [_, a, b, c, d] | [_, a, b, b':', c, d] => [a, b, c, d].iter().all(u8::is_ascii_digit),
        _ => false,
    };
    if is_offset && !body.is_empty() {
        (body.trim_end_matches(is_punctuation), suffix)
    } else {
        (text, "")
    }
}

fn read_offset(text: &str) -> Option<i64> {
    if text == "Z" {
        return Some(0);
    }
    let minutes: i64 = text[3..].trim_start_matches(':').parse().unwrap_or(0);
    let offset = text[1..3].parse::<i64>().ok()? * HOUR + minutes * MINUTE;
    let negative = text.starts_with('-');
    (minutes < 60 && offset <= 14 * HOUR && (offset > 0 || !negative)).then_some(if negative { -offset } else { offset })
}

/// Splits at separators into at most seven fields. Returns no fields if the text cannot be a date.
fn split_fields(text: &str) -> Vec<&str> {
    let mut fields = Vec::with_capacity(8);
    let mut rest = text.trim();
    loop {
        let (digits, after) = split_digits(rest);
        if digits.is_empty() && (fields.is_empty() || after.len() > 1) {
            return Vec::new();
        }
        // TiDB never treats the last byte as a separator.
        if after.len() <= 1 || fields.len() == 6 {
            fields.push(rest);
            return fields;
        }
        fields.push(digits);
        rest = after.trim_start_matches(|c: char| match fields.len() {
            3 => is_punctuation(c) || c == 'T' || c.is_ascii_whitespace(),
            6 => !c.is_ascii_digit(),
            _ => is_punctuation(c),
        });
    }
}

/// Reads digits without separators. After a date or after minutes, the digits of `fraction` supply the next fields.
fn read_compact(text: &str, fraction: &str) -> Option<(Fields, bool)> {
    let (year_digits, continues) = match text.len() {
        8 | 14 => (4, true),
        5..=12 => (2, text.len() != 7),
        _ => return None,
    };
    let (year, rest) = text.as_bytes().split_at(year_digits);
    let extra = if continues { fraction.as_bytes() } else { &[] };
    let mut values = [0; 6];
    for (value, digits) in values
        .iter_mut()
        .zip([year].into_iter().chain(rest.chunks(2)).chain(extra.chunks(2)))
    {
        *value = split_digits(str::from_utf8(digits).ok()?).0.parse().ok()?;
    }
    if year_digits == 2 {
        values[0] = full_year(values[0]);
    }
    Some((to_fields(values), text.len() >= 11))
}
