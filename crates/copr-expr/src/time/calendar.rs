//! Arithmetic in the proleptic Gregorian calendar, on dates that may be invalid.

use super::{DAY, HOUR, MINUTE, SECOND, TimeZone};

/// The day number of 1970-01-01, as `TO_DAYS` returns it.
const EPOCH_DAY: i64 = 719_528;

/// The unvalidated fields of a date and time.
#[derive(Clone, Copy, Default, PartialEq)]
pub struct Fields {
    pub year: i64,
    pub month: i64,
    pub day: i64,
    pub hour: i64,
    pub minute: i64,
    pub second: i64,
    pub micro: i64,
}

pub fn days_in_month(year: i64, month: i64) -> i64 {
    match month {
        2 => 28 + i64::from(year % 4 == 0 && (year % 100 != 0 || year % 400 == 0)),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

/// Returns the day number of 1 March. Counting years from March puts the leap day last.
fn first_of_march(year: i64) -> i64 {
    365 * year + year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400) + 60
}

/// Returns the days in the first `months` months from March. Every five months have 153 days.
fn days_from_march(months: i64) -> i64 {
    (153 * months + 2) / 5
}

impl Fields {
    pub fn date(year: i64, month: i64, day: i64) -> Fields {
        Fields {
            year,
            month,
            day,
            ..Fields::default()
        }
    }

    pub fn from_day_number(number: i64) -> Fields {
        let mut year = (number * 400).div_euclid(146_097);
        year -= i64::from(first_of_march(year) > number);
        let days = number - first_of_march(year);
        let months = (5 * days + 2) / 153;
        Fields::date(
            year + (months + 2) / 12,
            (months + 2) % 12 + 1,
            days - days_from_march(months) + 1,
        )
    }

    /// Splits microseconds since 1970-01-01.
    pub fn from_micros(micros: i64) -> Fields {
        Fields::from_day_number(micros.div_euclid(DAY) + EPOCH_DAY).at(micros.rem_euclid(DAY))
    }

    /// Replaces the time of day.
    pub fn at(self, micros: i64) -> Fields {
        Fields {
            hour: micros / HOUR,
            minute: micros / MINUTE % 60,
            second: micros / SECOND % 60,
            micro: micros % SECOND,
            ..self
        }
    }

    #[inline]
    pub fn is_in_range(&self) -> bool {
        let date = (0..=9999).contains(&self.year) && self.month <= 12 && self.day <= 31;
        date && self.hour < 24 && self.minute < 60 && self.second < 60 && self.micro < SECOND
    }

    /// Like [`Fields::is_in_range`], but also accepts the year 10000, into which TiDB rounds the last second of 9999.
    #[inline]
    pub fn is_representable(&self) -> bool {
        let year = if self.year == 10_000 { 9999 } else { self.year };
        Fields { year, ..*self }.is_in_range()
    }

    pub fn has_zero_part(&self) -> bool {
        self.month == 0 || self.day == 0
    }

    pub fn is_calendar_date(&self) -> bool {
        !self.has_zero_part() && self.day <= days_in_month(self.year, self.month)
    }

    fn gregorian_day(&self) -> i64 {
        first_of_march(self.year - i64::from(self.month < 3)) + days_from_march((self.month + 9) % 12) + self.day - 1
    }

    /// Returns MySQL's day number, in which the year 0 has no leap day.
    pub fn day_number(&self) -> i64 {
        self.gregorian_day() + i64::from((self.year, self.month) < (0, 3))
    }

    /// Returns the number `YYYYMMDDhhmmss`.
    pub fn digits(&self) -> i64 {
        let fields = [self.month, self.day, self.hour, self.minute, self.second];
        fields.into_iter().fold(self.year, |digits, field| digits * 100 + field)
    }

    pub fn micros_of_day(&self) -> i64 {
        self.hour * HOUR + self.minute * MINUTE + self.second * SECOND + self.micro
    }

    /// Returns microseconds since 1970-01-01.
    pub fn micros(&self) -> i64 {
        (self.gregorian_day() - EPOCH_DAY) * DAY + self.micros_of_day()
    }

    /// Normalizes a fraction that was rounded up to a whole second. Returns `None` if an invalid date would have to advance.
    pub fn carry_second(self, zone: &TimeZone) -> Option<Fields> {
        if self.micro < SECOND {
            return Some(self);
        }
        let before = Some(Fields { micro: 0, ..self }).filter(Fields::is_in_range)?;
        match zone.to_utc(before.micros()) {
            Some(utc) if before.is_calendar_date() => Some(Fields::from_micros(zone.to_local(utc + SECOND))),
            _ => Some(self.at(self.micros_of_day())).filter(Fields::is_in_range),
        }
    }

    /// Returns 0 for Sunday to 6 for Saturday.
    pub fn weekday(&self) -> i64 {
        (self.gregorian_day() + 6).rem_euclid(7)
    }

    pub fn day_of_year(&self) -> i64 {
        self.day_number() - Fields::date(self.year, 1, 1).day_number() + 1
    }

    /// Returns the year and the week number for a mode of MySQL's `WEEK()`.
    pub fn week(&self, mode: i64) -> (i64, i64) {
        let starts_on_monday = mode & 1 != 0;
        let has_week_zero = mode & 2 == 0;
        let days_required = if starts_on_monday == (mode & 4 == 0) { 4 } else { 7 };
        let first_week = |year| {
            let new_year = Fields::date(year, 1, 1).day_number();
            let days_before = (new_year + 6 - i64::from(starts_on_monday)).rem_euclid(7);
            new_year - days_before + if 7 - days_before >= days_required { 0 } else { 7 }
        };
        let day = self.day_number();
        let year = match self.year {
            year if has_week_zero => year,
            year => year + i64::from(day >= first_week(year + 1)) - i64::from(day < first_week(year)),
        };
        (year, (day - first_week(year)).div_euclid(7) + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_leap_cycle_agrees_with_jiff() {
        let dates = jiff::civil::date(1970, 1, 1).series(jiff::Span::new().days(1));
        for (days, date) in (0..146_097).zip(dates) {
            let fields = Fields::date(date.year().into(), date.month().into(), date.day().into());
            let iso = date.iso_week_date();
            assert!(Fields::from_micros(days * DAY) == fields, "{date}");
            assert_eq!(fields.micros(), days * DAY);
            assert_eq!(fields.weekday(), i64::from(date.weekday().to_sunday_zero_offset()));
            assert_eq!(fields.week(3), (iso.year().into(), iso.week().into()));
        }
    }
}
