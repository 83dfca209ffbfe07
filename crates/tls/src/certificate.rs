//! Reads the fields of an X.509 certificate that rustls does not expose: its serial number, validity period, common names and hosts.
//!
//! The DER reader borrows from its input and checks every length against it.

use std::net::IpAddr;

const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const BOOLEAN: u8 = 0x01;
const OBJECT_ID: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
/// UTF-8, printable, teletex and IA5 strings.
const STRINGS: [u8; 4] = [0x0c, 0x13, 0x14, 0x16];
/// The tag `[0]` of the version field, which version 1 omits.
const VERSION: u8 = 0xa0;
/// 2.5.4.3, the common name.
const COMMON_NAME: [u8; 3] = [0x55, 0x04, 0x03];

/// The tag `[3]` of the extensions.
const EXTENSIONS: u8 = 0xa3;
/// 2.5.29.17, the subject alternative names.
const ALTERNATIVE_NAMES: [u8; 3] = [0x55, 0x1d, 0x11];
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

/// The parsed fields of a certificate. Times are in seconds since the Unix epoch.
#[derive(Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// Without the zero byte that DER puts before a set high bit.
    pub serial: Vec<u8>,
    pub not_before: i64,
    pub not_after: i64,
    /// The common names of the subject. In practice there is one.
    pub common_names: Vec<String>,
    /// The host names and IP addresses of the subject.
    pub hosts: Vec<String>,
}

impl CertificateInfo {
    /// Parses a certificate in DER. Returns `None` if it is malformed.
    pub fn read(certificate: &[u8]) -> Option<CertificateInfo> {
        let mut body = Der(Der(certificate).take(SEQUENCE)?);
        let mut fields = Der(body.take(SEQUENCE)?);
        let serial = match fields.next()? {
            (VERSION, _) => fields.next()?.1,
            (_, serial) => serial,
        };
        fields.take(SEQUENCE)?; // signature algorithm
        fields.take(SEQUENCE)?; // issuer
        let mut validity = Der(fields.take(SEQUENCE)?);
        let (not_before, not_after) = (time(validity.next()?)?, time(validity.next()?)?);
        let common_names = common_names(fields.take(SEQUENCE)?);
        Some(CertificateInfo {
            serial: serial
                .strip_prefix(&[0])
                .filter(|rest| !rest.is_empty())
                .unwrap_or(serial)
                .to_vec(),
            not_before,
            not_after,
            common_names,
            hosts: hosts(fields).unwrap_or_default(),
        })
    }
}

/// Reads the subject alternative names from the fields that follow the subject.
fn hosts(mut fields: Der<'_>) -> Option<Vec<String>> {
    let mut extensions = loop {
        if let (EXTENSIONS, value) = fields.next()? {
            break Der(Der(value).take(SEQUENCE)?);
        }
    };
    loop {
        let mut extension = Der(extensions.take(SEQUENCE)?);
        if extension.take(OBJECT_ID) != Some(&ALTERNATIVE_NAMES) {
            continue;
        }
        let value = match extension.next()? {
            (BOOLEAN, _) => extension.next()?.1,
            (_, value) => value,
        };
        let (mut names, mut found) = (Der(Der(value).take(SEQUENCE)?), Vec::new());
        while let Some((kind, name)) = names.next() {
            found.extend(match kind {
                DNS_NAME => std::str::from_utf8(name).ok().map(str::to_owned),
                IP_ADDRESS => address(name).map(|address| address.to_string()),
                _ => None,
            });
        }
        return Some(found);
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let short = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    short.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

fn common_names(subject: &[u8]) -> Vec<String> {
    let mut found = Vec::new();
    let mut sets = Der(subject);
    while let Some(set) = sets.take(SET) {
        let mut pairs = Der(set);
        while let Some(pair) = pairs.take(SEQUENCE) {
            let mut pair = Der(pair);
            if pair.take(OBJECT_ID) == Some(&COMMON_NAME)
                && let Some((kind, value)) = pair.next()
                && STRINGS.contains(&kind)
                && let Ok(name) = std::str::from_utf8(value)
            {
                found.push(name.to_owned());
            }
        }
    }
    found
}

/// The unread part of a DER encoding.
struct Der<'a>(&'a [u8]);

impl<'a> Der<'a> {
    /// Consumes the next value, and returns its tag and content.
    fn next(&mut self) -> Option<(u8, &'a [u8])> {
        let (&tag, rest) = self.0.split_first()?;
        let (&first, mut rest) = rest.split_first()?;
        let mut length = usize::from(first);
        if first & 0x80 != 0 {
            let count = usize::from(first & 0x7f);
            if !(1..=4).contains(&count) {
                return None;
            }
            let (bytes, after) = rest.split_at_checked(count)?;
            length = bytes.iter().fold(0, |length, &byte| length << 8 | usize::from(byte));
            rest = after;
        }
        let (value, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((tag, value))
    }

    /// Consumes the next value, and returns its content if it has this tag.
    fn take(&mut self, expected: u8) -> Option<&'a [u8]> {
        self.next().filter(|(tag, _)| *tag == expected).map(|(_, value)| value)
    }
}

/// Parses `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ` into seconds since the Unix epoch.
fn time((kind, text): (u8, &[u8])) -> Option<i64> {
    let (year_digits, text) = match kind {
        UTC_TIME => (2, text),
        GENERALIZED_TIME => (4, text),
        _ => return None,
    };
    let digits = text.strip_suffix(b"Z")?;
    if digits.len() != year_digits + 10 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number = |digits: &[u8]| {
        digits
            .iter()
            .fold(0_i64, |number, digit| number * 10 + i64::from(digit - b'0'))
    };
    let (year, rest) = digits.split_at_checked(year_digits)?;
    let year = match (year_digits, number(year)) {
        (2, year @ 50..) => 1900 + year,
        (2, year) => 2000 + year,
        (_, year) => year,
    };
    let parts: Vec<i64> = rest.chunks(2).map(number).collect();
    let &[month, day, hour, minute, second] = parts.as_slice() else {
        return None;
    };
    ((1..=12).contains(&month)).then(|| days(year, month, day) * 86_400 + hour * 3_600 + minute * 60 + second)
}

/// Returns the days from 1970-01-01 to a Gregorian date. Counting years from March puts the leap day last.
fn days(year: i64, month: i64, day: i64) -> i64 {
    let year = if month <= 2 { year - 1 } else { year };
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    year * 365 + year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400) + day_of_year - 719_468
}

/// Formats seconds since the Unix epoch as `2026-01-31 12:00:00 UTC`.
pub fn utc(seconds: i64) -> String {
    let (date, time) = (seconds.div_euclid(86_400), seconds.rem_euclid(86_400));
    // Search upwards from a lower bound of the year.
    let year = (1970 + (date / 365).min(date / 366) - 1..)
        .find(|&year| days(year + 1, 1, 1) > date)
        .unwrap_or(1970);
    let month = (1..12).find(|&month| days(year, month + 1, 1) > date).unwrap_or(12);
    let day = date - days(year, month, 1) + 1;
    let (hour, minute, second) = (time / 3_600, time / 60 % 60, time % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, date_time_ymd};

    use super::*;

    fn certificate() -> Vec<u8> {
        let hosts = ["localhost", "10.0.0.1", "::1"].map(str::to_owned);
        let mut params = CertificateParams::new(hosts).expect("names and addresses");
        params.not_before = date_time_ymd(2024, 2, 29);
        params.not_after = date_time_ymd(2051, 12, 31);
        params.distinguished_name.push(DnType::OrganizationName, "Ferrite");
        params.distinguished_name.push(DnType::CommonName, "store-1");
        let key = KeyPair::generate().expect("a key");
        params.self_signed(&key).expect("signs").der().to_vec()
    }

    #[test]
    fn names_hosts_and_validity_are_parsed() {
        let info = CertificateInfo::read(&certificate()).expect("a certificate");
        assert_eq!(info.common_names, ["store-1"]);
        assert_eq!(info.hosts, ["localhost", "10.0.0.1", "::1"]);
        assert_eq!(utc(info.not_before), "2024-02-29 00:00:00 UTC");
        assert_eq!(utc(info.not_after), "2051-12-31 00:00:00 UTC");
    }

    #[test]
    fn truncated_or_corrupt_certificates_do_not_panic() {
        let whole = certificate();
        for length in 0..whole.len() {
            assert_eq!(CertificateInfo::read(&whole[..length]), None, "cut at {length}");
        }
        for at in 0..whole.len() {
            for value in [0, 0x7f, 0x80, 0x84, 0xff] {
                let mut changed = whole.clone();
                changed[at] = value;
                let _any = CertificateInfo::read(&changed);
            }
        }
    }

    #[test]
    fn times_are_parsed_and_formatted() {
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
            (1_709_251_199, "2024-02-29 23:59:59 UTC"),
            (1_735_689_600, "2025-01-01 00:00:00 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
        ] {
            assert_eq!(utc(seconds), text);
        }
        assert_eq!(utc(days(1, 1, 1) * 86_400), "0001-01-01 00:00:00 UTC");
        assert_eq!(time((UTC_TIME, b"240229235959Z")), Some(1_709_251_199));
        assert_eq!(time((GENERALIZED_TIME, b"21000301000000Z")), Some(4_107_542_400));
        assert_eq!(time((UTC_TIME, b"241329235959Z")), None);
        assert_eq!(time((UTC_TIME, b"2402292359Z")), None);
    }
}
