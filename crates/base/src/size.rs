//! Sizes and durations as they appear in configuration files: `"64MiB"`, `"100ms"`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes, written with a binary unit: `512`, `"4KiB"`, `"64MiB"`, `"1.5GiB"`. `KB` and `MB` are read as binary too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

/// A duration with a unit: `"100ms"`, `"1.5s"`, `"1h30m"`, `"7d"`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeSpan(pub Duration);

impl ByteSize {
    pub const fn kib(n: u64) -> ByteSize {
        ByteSize(n << 10)
    }
    pub const fn mib(n: u64) -> ByteSize {
        ByteSize(n << 20)
    }
    pub const fn gib(n: u64) -> ByteSize {
        ByteSize(n << 30)
    }
    pub fn as_usize(self) -> usize {
        self.0 as usize
    }
}

impl TimeSpan {
    pub const fn millis(n: u64) -> TimeSpan {
        TimeSpan(Duration::from_millis(n))
    }
    pub const fn secs(n: u64) -> TimeSpan {
        TimeSpan(Duration::from_secs(n))
    }
}

const SIZE_UNITS: [(&str, u64); 5] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
];
const SPAN_UNITS: [(&str, u64); 6] = [
    ("h", 3_600_000_000_000),
    ("m", 60_000_000_000),
    ("s", 1_000_000_000),
    ("ms", 1_000_000),
    ("us", 1_000),
    ("ns", 1),
];
/// Accepted but never printed, because Go cannot parse days.
const SPAN_INPUT_UNITS: [(&str, u64); 2] = [("d", 86_400_000_000_000), ("µs", 1_000)];
/// Parsed bytes and nanoseconds are below this, so that the sum of two does not overflow.
const VALUE_LIMIT: u64 = u64::MAX / 2;

/// Splits `"1.5GiB"` into its number and unit.
fn split_unit(text: &str) -> (&str, &str) {
    let text = text.trim();
    let at = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    (&text[..at], text[at..].trim())
}

/// Returns `number` times `factor`, or `None` if it is not a number. The product saturates.
fn scale(number: &str, factor: u64) -> Option<u64> {
    let whole = number.parse::<u64>().ok().map(|n| n.saturating_mul(factor));
    whole.or_else(|| number.parse::<f64>().ok().map(|n| (n * factor as f64) as u64))
}

impl FromStr for ByteSize {
    type Err = String;
    fn from_str(text: &str) -> Result<ByteSize, String> {
        let (number, unit) = split_unit(text);
        let canonical = match unit {
            "" => "B",
            "KB" | "K" | "k" => "KiB",
            "MB" | "M" => "MiB",
            "GB" | "G" => "GiB",
            "TB" | "T" => "TiB",
            other => other,
        };
        let factor = SIZE_UNITS.iter().find(|(name, _)| *name == canonical);
        let (_, factor) = factor.ok_or_else(|| format!("`{text}`: expected a size such as 512, 4KiB, 64MiB or 1GiB"))?;
        let bytes = scale(number, *factor).ok_or_else(|| format!("`{text}` is not a number with a unit"))?;
        if bytes >= VALUE_LIMIT {
            return Err(format!("`{text}` is too large: expected at most {}TiB", VALUE_LIMIT >> 40));
        }
        Ok(ByteSize(bytes))
    }
}

impl FromStr for TimeSpan {
    type Err = String;
    fn from_str(text: &str) -> Result<TimeSpan, String> {
        let nanos = parse_nanos(text).ok_or_else(|| format!("`{text}`: expected a duration such as 100ms, 1.5s, 1h30m or 7d"))?;
        if nanos >= VALUE_LIMIT {
            let days = Duration::from_nanos(VALUE_LIMIT).as_secs() / 86_400;
            return Err(format!("`{text}` is too long: expected at most {days}d"));
        }
        Ok(TimeSpan(Duration::from_nanos(nanos)))
    }
}

/// Sums one or more terms, such as those of `1h30m`. Only zero needs no unit. The sum saturates.
fn parse_nanos(text: &str) -> Option<u64> {
    let (mut rest, mut total) = (text.trim(), 0_u64);
    if rest == "0" {
        return Some(0);
    }
    loop {
        let (number, tail) = split_unit(rest);
        let (unit, tail) = tail.split_at(tail.find(|c: char| !c.is_alphabetic()).unwrap_or(tail.len()));
        let (_, factor) = SPAN_UNITS.iter().chain(&SPAN_INPUT_UNITS).find(|(name, _)| *name == unit)?;
        total = total.saturating_add(scale(number, *factor)?);
        if tail.is_empty() {
            return Some(total);
        }
        rest = tail;
    }
}

/// Formats a measured size, such as `1.5GiB`.
pub fn rounded(bytes: u64) -> String {
    match bytes.max(1).ilog(1024) {
        0 => format!("{bytes}B"),
        power => {
            let unit = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize - 1];
            format!("{:.1}{unit}", bytes as f64 / 1024u64.pow(power) as f64)
        }
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, factor) = SIZE_UNITS
            .iter()
            .find(|(_, factor)| self.0 >= *factor && self.0.is_multiple_of(*factor))
            .unwrap_or(&("B", 1));
        write!(f, "{}{name}", self.0 / factor)
    }
}

impl fmt::Display for TimeSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanos = self.0.as_nanos() as u64;
        let (name, factor) = SPAN_UNITS
            .iter()
            .find(|(_, factor)| nanos >= *factor && nanos.is_multiple_of(*factor))
            .unwrap_or(&("ms", 1_000_000));
        write!(f, "{}{name}", nanos / factor)
    }
}

macro_rules! as_text {
    ($type:ty, $expected:literal) => {
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }
        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                struct Visitor;
                impl serde::de::Visitor<'_> for Visitor {
                    type Value = $type;
                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str($expected)
                    }
                    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<$type, E> {
                        text.parse().map_err(E::custom)
                    }
                    fn visit_i64<E: serde::de::Error>(self, n: i64) -> Result<$type, E> {
                        n.to_string().parse().map_err(E::custom)
                    }
                    fn visit_u64<E: serde::de::Error>(self, n: u64) -> Result<$type, E> {
                        n.to_string().parse().map_err(E::custom)
                    }
                }
                from.deserialize_any(Visitor)
            }
        }
    };
}
as_text!(ByteSize, "a size such as \"64MiB\"");
as_text!(TimeSpan, "a duration such as \"100ms\"");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_and_prints() {
        for (text, bytes) in [
            ("512", 512),
            ("4KiB", 4096),
            ("1.5GiB", 3 << 29),
            ("64MB", 64 << 20),
            ("0", 0),
        ] {
            assert_eq!(text.parse(), Ok(ByteSize(bytes)), "{text}");
        }
        assert_eq!(ByteSize::mib(64).to_string(), "64MiB");
        for (text, millis) in [
            ("100ms", 100),
            ("1.5s", 1500),
            ("2m", 120_000),
            ("10m0s", 600_000),
            ("1h 30m", 5_400_000),
            ("7d", 604_800_000),
            ("2000µs", 2),
            ("5 s", 5000),
            ("0", 0),
        ] {
            assert_eq!(text.parse(), Ok(TimeSpan::millis(millis)), "{text}");
        }
        assert_eq!(TimeSpan::millis(1500).to_string(), "1500ms");
        assert_eq!(TimeSpan::secs(60).to_string(), "1m");
    }

    #[test]
    fn a_value_that_overflows_is_reported_as_too_large() {
        for text in ["99999999999TiB", "8388608TiB", "99999999999.5TiB", "99999999999999999999"] {
            let expected = format!("`{text}` is too large: expected at most 8388607TiB");
            assert_eq!(text.parse::<ByteSize>(), Err(expected));
        }
        for text in ["99999999999h", "106752d", "100000d100000d", "99999999999h1s"] {
            let expected = format!("`{text}` is too long: expected at most 106751d");
            assert_eq!(text.parse::<TimeSpan>(), Err(expected));
        }
        assert_eq!("8388607TiB".parse(), Ok(ByteSize(8_388_607 << 40)));
        assert_eq!("106751d".parse(), Ok(TimeSpan::secs(106_751 * 86_400)));
    }

    #[test]
    fn invalid_text_is_rejected() {
        for text in [
            "",
            "x",
            "1.2.3s",
            "5 parsecs",
            "1h30",
            "-1s",
            "h1m",
            "100000d100000d",
            "99999999999999999999TiB",
        ] {
            assert!(text.parse::<ByteSize>().is_err(), "size {text}");
            assert!(text.parse::<TimeSpan>().is_err(), "span {text}");
        }
        assert!("100".parse::<TimeSpan>().is_err(), "a span without a unit");
    }
}
