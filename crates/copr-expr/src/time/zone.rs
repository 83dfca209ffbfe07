//! The time zone of a request. Rules come from the system's database, or from a bundled one if the system lacks the zone.

use jiff::{Timestamp, tz};

use super::{DAY, SECOND};
use crate::error::excerpt;
use crate::{Error, Result};

/// Converts between UTC and wall clock times, both in microseconds since 1970-01-01.
#[derive(Clone, Debug)]
pub struct TimeZone {
    rules: tz::TimeZone,
    is_utc: bool,
}

impl TimeZone {
    pub fn utc() -> TimeZone {
        TimeZone {
            rules: tz::TimeZone::UTC,
            is_utc: true,
        }
    }

    /// Takes an IANA name, `System` for the zone of this machine, or an empty name and a fixed offset.
    pub fn from_request(name: &str, offset_secs: i64) -> Result<TimeZone> {
        let rules = match (name, offset_secs) {
            ("UTC" | "Etc/UTC", _) | ("", 0) => return Ok(TimeZone::utc()),
            ("", _) => i32::try_from(offset_secs)
                .ok()
                .and_then(|secs| tz::Offset::from_seconds(secs).ok())
                .map(tz::TimeZone::fixed),
            ("System", _) => Some(tz::TimeZone::system()),
            _ => tz::TimeZone::get(name)
                .or_else(|_| tz::TimeZoneDatabase::bundled().get(name))
                .ok(),
        };
        let unknown = || Error::unsupported(format!("time zone '{}' with offset {offset_secs}", excerpt(&name)));
        Ok(TimeZone {
            rules: rules.ok_or_else(unknown)?,
            is_utc: false,
        })
    }

    #[inline]
    pub fn is_utc(&self) -> bool {
        self.is_utc
    }

    pub(crate) fn to_local(&self, utc: i64) -> i64 {
        utc + self.offset_at(utc)
    }

    /// Returns `None` for a skipped time. For a repeated time it chooses as TiDB does: the earlier instant west of Greenwich,
    /// and the later one east of it.
    pub(crate) fn to_utc(&self, local: i64) -> Option<i64> {
        let utc = local - self.offset_at(local - self.offset_at(local));
        (self.to_local(utc) == local).then_some(utc)
    }

    /// Returns the instant of the clock change that skips `local`.
    pub(crate) fn end_of_gap(&self, local: i64) -> Option<i64> {
        Some(
            self.rules
                .following(timestamp(local - DAY))
                .next()?
                .timestamp()
                .as_microsecond(),
        )
    }

    fn offset_at(&self, utc: i64) -> i64 {
        i64::from(self.rules.to_offset(timestamp(utc)).seconds()) * SECOND
    }
}

/// The library's range ends a day before MySQL's.
fn timestamp(micros: i64) -> Timestamp {
    Timestamp::from_second(micros.div_euclid(SECOND)).unwrap_or(Timestamp::MAX)
}
