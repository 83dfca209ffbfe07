//! Parses the value of `--to-time`.

use base::{ClockMap, Ts, WallTime};

/// The first millisecond of the year 2000. An earlier timestamp is most likely a Unix time or a typing error.
const MS_MIN: u64 = 946_684_800_000;
/// The first millisecond of the year 4000. The physical part of a timestamp overflows soon after.
const MS_MAX: u64 = 64_060_588_800_000;
const EXPECTED: &str = "expected a time with a zone, such as '2026-12-28 14:03:07Z' or 2026-12-28T15:03:07.250+01:00, \
                        or a timestamp from `ferrite ctl tso`";

/// A moment in a cluster's history, as the operator has named it. Only that cluster's [`ClockMap`] relates the two forms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointInTime {
    Time(WallTime),
    Ts(Ts),
}

impl PointInTime {
    /// A time selects the first timestamp of its millisecond, as in TiDB.
    pub fn ts(self, clock: &ClockMap) -> Ts {
        match self {
            PointInTime::Time(time) => clock.ts_at(time),
            PointInTime::Ts(ts) => ts,
        }
    }

    pub fn time(self, clock: &ClockMap) -> WallTime {
        match self {
            PointInTime::Time(time) => time,
            PointInTime::Ts(ts) => clock.time_of(ts),
        }
    }
}

/// Parses an RFC 3339 time or a TSO timestamp.
pub fn parse(text: &str) -> Result<PointInTime, String> {
    let text = text.trim();
    if let Ok(ts) = text.parse().map(Ts) {
        let is_plausible = (MS_MIN..MS_MAX).contains(&ts.physical_ms());
        return is_plausible
            .then_some(PointInTime::Ts(ts))
            .ok_or_else(|| format!("{text} is not a TSO timestamp: {EXPECTED}"));
    }
    match text.parse::<jiff::Timestamp>() {
        Ok(time) => u64::try_from(time.as_millisecond())
            .ok()
            .filter(|ms| (MS_MIN..MS_MAX).contains(ms))
            .map(|ms| PointInTime::Time(WallTime(ms)))
            .ok_or_else(|| "the year must be between 2000 and 3999".to_owned()),
        Err(_) if text.contains(':') && text.parse::<jiff::civil::DateTime>().is_ok() => {
            Err("the time has no zone: append Z for UTC, or an offset such as +01:00".to_owned())
        }
        Err(_) => Err(EXPECTED.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_798_466_587_000;

    #[test]
    fn times_and_timestamps_are_accepted() {
        for (text, expected) in [
            ("2026-12-28 14:03:07Z", PointInTime::Time(WallTime(MS))),
            ("2026-12-28T14:03:07Z", PointInTime::Time(WallTime(MS))),
            (" 2026-12-28T15:03:07.2509+01:00\n", PointInTime::Time(WallTime(MS + 250))),
            (&Ts::compose(MS, 7).0.to_string(), PointInTime::Ts(Ts::compose(MS, 7))),
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn ambiguous_values_are_rejected() {
        for (text, reason) in [
            ("2026-12-28 14:03:07", "has no zone"),
            ("2026-12-28", "expected a time"),
            ("2026-02-30 14:03:07Z", "expected a time"),
            ("", "expected a time"),
            ("1798466587", "not a TSO timestamp"),
            ("1798466587000", "not a TSO timestamp"),
            ("18446744073709551615", "not a TSO timestamp"),
            ("1969-12-31 23:59:59Z", "the year"),
            ("9000-01-01 00:00:00Z", "the year"),
        ] {
            assert!(parse(text).is_err_and(|error| error.contains(reason)), "{text}");
        }
    }
}
