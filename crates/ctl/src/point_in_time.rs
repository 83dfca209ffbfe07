//! Parses every time on the command line.

use base::{Ts, WallTime};
pub use recovery::point_in_time::{PointInTime, resolve};

/// The first millisecond of the year 2000. An earlier timestamp is most likely a Unix time or a typing error.
const MS_MIN: u64 = 946_684_800_000;
/// The first millisecond of the year 4000. The physical part of a timestamp overflows soon after.
const MS_MAX: u64 = 64_060_588_800_000;
const EXPECTED: &str = "expected a time with a zone, such as '2026-12-28 14:03:07 UTC' or 2026-12-28T15:03:07.250+01:00, \
                        or a timestamp from `ferrite ctl debug tso`";

/// Like [`parse`], but every number is a timestamp. This is for a checkpoint or a limit, which can be 0 or the maximum.
pub fn parse_with_any_ts(text: &str) -> Result<PointInTime, String> {
    text.parse().map(Ts).map(PointInTime::Ts).or_else(|_| parse(text))
}

/// Parses a time with a zone, or a TSO timestamp.
pub fn parse(text: &str) -> Result<PointInTime, String> {
    let text = text.trim();
    if let Ok(ts) = text.parse().map(Ts) {
        let is_plausible = (MS_MIN..MS_MAX).contains(&ts.physical_ms());
        return is_plausible
            .then_some(PointInTime::Ts(ts))
            .ok_or_else(|| format!("{text} is not a TSO timestamp: {EXPECTED}"));
    }
    match text.parse::<jiff::Timestamp>().or_else(|_| attach_zone(text).parse()) {
        Ok(time) => u64::try_from(time.as_millisecond())
            .ok()
            .filter(|ms| (MS_MIN..MS_MAX).contains(ms))
            .map(|ms| PointInTime::Time(WallTime(ms)))
            .ok_or_else(|| "the year must be between 2000 and 3999".to_owned()),
        Err(_) if text.contains(':') && text.parse::<jiff::civil::DateTime>().is_ok() => {
            Err("the time has no zone: append UTC, or an offset such as +01:00".to_owned())
        }
        Err(_) => Err(EXPECTED.to_owned()),
    }
}

/// Rewrites the zones that `date`, Git, SQL databases and Go print, such as ` +0000` and ` UTC`, as in RFC 3339. Other names are
/// ambiguous, and stay invalid.
fn attach_zone(text: &str) -> String {
    let text = text.to_ascii_uppercase();
    match ["UTC", "GMT", "Z"].into_iter().find_map(|name| text.strip_suffix(name)) {
        Some(time) => format!("{}Z", time.trim_end().trim_end_matches(" +0000")),
        None => text.replace(" +", "+").replace(" -", "-"),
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
            ("2026-12-28 14:03:07 +0000", PointInTime::Time(WallTime(MS))),
            ("2026-12-28 15:03:07 +01:00", PointInTime::Time(WallTime(MS))),
            ("2026-12-28 12:33:07 -0130", PointInTime::Time(WallTime(MS))),
            ("2026-12-28 14:03:07 UTC", PointInTime::Time(WallTime(MS))),
            ("2026-12-28T14:03:07utc", PointInTime::Time(WallTime(MS))),
            ("2026-12-28 14:03:07 GMT", PointInTime::Time(WallTime(MS))),
            ("2026-12-28 14:03:07 Z", PointInTime::Time(WallTime(MS))),
            ("2026-12-28 14:03:07.25 +0000 UTC", PointInTime::Time(WallTime(MS + 250))),
            (" 2026-12-28T15:03:07.2509+01:00\n", PointInTime::Time(WallTime(MS + 250))),
            (&Ts::compose(MS, 7).0.to_string(), PointInTime::Ts(Ts::compose(MS, 7))),
        ] {
            assert_eq!(parse(text), Ok(expected), "{text}");
            assert_eq!(parse_with_any_ts(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_checkpoint_can_be_any_number() {
        for ts in [0, 7, u64::MAX] {
            assert_eq!(parse_with_any_ts(&ts.to_string()), Ok(PointInTime::Ts(Ts(ts))));
        }
    }

    #[test]
    fn ambiguous_values_are_rejected() {
        for (text, reason) in [
            ("2026-12-28 14:03:07", "has no zone"),
            ("2026-12-28", "expected a time"),
            ("2026-12-28 UTC", "expected a time"),
            ("2026-12-28 +0000", "expected a time"),
            ("2026-12-28 14:03:07 CET", "expected a time"),
            ("2026-12-28 14:03:07 UTC+1", "expected a time"),
            ("2026-12-28 14:03:07 +0100 UTC", "expected a time"),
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
