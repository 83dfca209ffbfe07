//! The `DATE`, `DATETIME`, `TIMESTAMP` and `TIME` types.
//!
//! MySQL can store dates that are in no calendar, such as `2024-00-00`, so a [`Time`] holds fields and not an instant.

mod calendar;
mod duration;
mod format;
mod parse;
mod zone;

use std::cmp::Ordering;

use crate::{Context, Decimal, Error, Result};
pub(crate) use calendar::{Fields, days_in_month};
pub use duration::Duration;
pub(crate) use format::MONTH_NAMES;
pub(crate) use parse::{full_year, is_date_only};
pub use zone::TimeZone;

// Lengths of time in microseconds.
pub(crate) const SECOND: i64 = 1_000_000;
pub(crate) const MINUTE: i64 = 60 * SECOND;
pub(crate) const HOUR: i64 = 60 * MINUTE;
pub(crate) const DAY: i64 = 24 * HOUR;

const TYPE_BITS: u64 = 0b1111;
const DATE_TYPE: u64 = 0b1110;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeKind {
    Date,
    DateTime,
    Timestamp,
}

/// A date with a time of day, in TiDB's in-memory layout. Equality and order ignore the kind and the precision.
///
/// From the highest bit: year (14 bits), month (4), day (5), hour (5), minute (6), second (6), microsecond (20), fractional
/// seconds precision (3; 7 marks a date), and a bit that marks a timestamp.
#[derive(Clone, Copy, Default)]
pub struct Time(u64);

impl Time {
    /// The fields must be in range, or other functions could not read the value back.
    #[inline]
    pub(crate) fn new(f: Fields, kind: TimeKind, fsp: u8) -> Time {
        assert!(f.is_representable(), "the fields of a time are out of range");
        let bits = f.year << 50 | f.month << 46 | f.day << 41 | f.hour << 36 | f.minute << 30 | f.second << 24 | f.micro << 4;
        Time(bits as u64).with_type(kind, fsp)
    }

    /// Changes the type without rounding. A date loses its time of day.
    #[inline]
    pub(crate) fn with_type(self, kind: TimeKind, fsp: u8) -> Time {
        match kind {
            TimeKind::Date => Time(self.0 >> 41 << 41 | DATE_TYPE),
            _ => Time(self.field_bits() | u64::from(fsp.min(6)) << 1 | u64::from(kind == TimeKind::Timestamp)),
        }
    }

    /// Decodes the integer that rows and keys store.
    #[inline]
    pub fn from_packed(packed: u64, kind: TimeKind, fsp: u8) -> Result<Time> {
        let (months, micro) = (packed >> 46, packed & 0xFF_FFFF);
        let day_to_second = packed & (0x3F_FFFF << 24);
        let time = Time((months / 13) << 50 | (months % 13) << 46 | day_to_second | micro << 4);
        if months >= 13 * 10_001 || micro >= SECOND as u64 || !time.fields().is_representable() {
            return Err(Error::malformed(format_args!("packed time {packed:#x}")));
        }
        Ok(time.with_type(kind, fsp))
    }

    pub fn to_packed(self) -> u64 {
        let f = self.fields();
        ((f.year * 13 + f.month) << 46 | f.micro) as u64 | self.0 & (0x3F_FFFF << 24)
    }

    pub(crate) fn from_chunk(bits: u64) -> Option<Time> {
        Time(bits).fields().is_representable().then_some(Time(bits))
    }

    #[inline]
    pub fn to_chunk(self) -> u64 {
        self.0
    }

    #[inline]
    pub(crate) fn field_bits(self) -> u64 {
        self.0 & !TYPE_BITS
    }

    #[inline]
    pub(crate) fn fields(self) -> Fields {
        let field = |shift: u32, bits: u32| (self.0 >> shift & ((1 << bits) - 1)) as i64;
        Fields {
            year: field(50, 14),
            month: field(46, 4),
            day: field(41, 5),
            hour: field(36, 5),
            minute: field(30, 6),
            second: field(24, 6),
            micro: field(4, 20),
        }
    }

    pub fn kind(self) -> TimeKind {
        match self.0 & TYPE_BITS {
            DATE_TYPE => TimeKind::Date,
            bits if bits & 1 == 1 => TimeKind::Timestamp,
            _ => TimeKind::DateTime,
        }
    }

    /// Returns the fractional seconds precision.
    pub fn fsp(self) -> u8 {
        if self.kind() == TimeKind::Date {
            0
        } else {
            (self.0 & TYPE_BITS) as u8 >> 1
        }
    }

    /// Returns true for `0000-00-00 00:00:00`.
    #[inline]
    pub fn is_zero(self) -> bool {
        self.field_bits() == 0
    }

    /// Returns microseconds since 1970-01-01 on the same wall clock. Fails if the date is not in the calendar.
    pub(crate) fn micros(self) -> Result<i64> {
        let fields = self.fields();
        if fields.is_calendar_date() {
            Ok(fields.micros())
        } else {
            Err(Error::wrong_datetime(&self))
        }
    }

    /// The inverse of [`Time::micros`]. Fails outside the years 0 to 9999.
    pub(crate) fn from_micros(micros: i64, kind: TimeKind, fsp: u8) -> Result<Time> {
        let fields = Fields::from_micros(micros);
        if fields.is_in_range() {
            Ok(Time::new(fields, kind, fsp))
        } else {
            Err(Error::wrong_datetime(&fields))
        }
    }

    pub fn utc_to_local(self, zone: &TimeZone) -> Result<Time> {
        if self.is_zero() || zone.is_utc() {
            return Ok(self);
        }
        Time::from_micros(zone.to_local(self.micros()?), self.kind(), self.fsp())
    }

    /// Fails if daylight saving skips this time.
    pub fn local_to_utc(self, zone: &TimeZone) -> Result<Time> {
        if self.is_zero() || zone.is_utc() {
            return Ok(self);
        }
        let utc = zone.to_utc(self.micros()?).ok_or_else(|| Error::wrong_datetime(&self))?;
        Time::from_micros(utc, self.kind(), self.fsp())
    }

    /// Builds a time if the statement accepts the fields for this kind.
    pub(crate) fn checked(ctx: &Context, f: Fields, kind: TimeKind, fsp: u8) -> Result<Time> {
        let is_valid = f.is_in_range()
            && match kind {
                _ if f == Fields::default() => true,
                TimeKind::Timestamp => {
                    f.is_calendar_date()
                        && ctx
                            .zone
                            .to_utc(f.micros())
                            .is_some_and(|utc| (SECOND..SECOND << 31).contains(&utc))
                }
                _ if f.has_zero_part() => f.year + f.month + f.day == 0 || ctx.has_flag(Context::IGNORE_ZERO_IN_DATE),
                _ => f.is_calendar_date(),
            };
        if is_valid {
            Ok(Time::new(f, kind, fsp))
        } else {
            Err(Error::wrong_datetime(&f))
        }
    }

    /// Rounds to `fsp` fractional digits. As in TiDB, that can reach the year 10000.
    ///
    /// A time that already has this precision keeps any hidden digits beyond it.
    pub(crate) fn round(self, zone: &TimeZone, fsp: u8) -> Result<Time> {
        if self.is_zero() || fsp == self.fsp() {
            return Ok(self);
        }
        match self.rounded_fields(zone, fsp)? {
            fields if fields.is_representable() => Ok(Time::new(fields, self.kind(), fsp)),
            fields => Err(Error::wrong_datetime(&fields)),
        }
    }

    /// A carry follows the clock changes of `zone`, and can reach the year 10000.
    fn rounded_fields(self, zone: &TimeZone, fsp: u8) -> Result<Fields> {
        let fields = self.fields();
        let micro = round_micros(fields.micro, fsp);
        let rounded = Fields { micro, ..fields }.carry_second(zone);
        rounded.ok_or_else(|| Error::wrong_datetime(&self))
    }

    /// Rounds to seconds, and returns the number `YYYYMMDD` or `YYYYMMDDhhmmss`. Digits that a precision of 0 hides are dropped.
    pub(crate) fn to_integer(self, zone: &TimeZone) -> Result<i64> {
        let digits = match self.fsp() {
            0 => self.fields().digits(),
            _ => self.rounded_fields(zone, 0)?.digits(),
        };
        Ok(if self.kind() == TimeKind::Date {
            digits / 1_000_000
        } else {
            digits
        })
    }

    /// Returns the number `YYYYMMDD` or `YYYYMMDDhhmmss.ffffff`.
    pub(crate) fn to_number(self) -> Decimal {
        let f = self.fields();
        if self.kind() == TimeKind::Date || self.is_zero() {
            return (f.digits() / 1_000_000).into();
        }
        Decimal::from_scaled(i128::from(f.digits()) * i128::from(SECOND) + i128::from(f.micro), 6).truncate(self.fsp().into())
    }

    pub(crate) fn time_of_day(self) -> Duration {
        Duration::from_micros(self.fields().micros_of_day())
    }
}

/// Rounds half up to `fsp` fractional digits of a second.
pub(crate) fn round_micros(micros: i64, fsp: u8) -> i64 {
    let unit = 10i64.pow(6 - u32::from(fsp));
    (micros + unit / 2).div_euclid(unit) * unit
}

impl Ord for Time {
    #[inline]
    fn cmp(&self, other: &Time) -> Ordering {
        self.field_bits().cmp(&other.field_bits())
    }
}

impl PartialOrd for Time {
    #[inline]
    fn partial_cmp(&self, other: &Time) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Time {
    fn eq(&self, other: &Time) -> bool {
        self.field_bits() == other.field_bits()
    }
}

impl Eq for Time {}
