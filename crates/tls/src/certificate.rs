//! Reads the fields of an X.509 certificate that rustls does not expose: its serial number, validity period, common names and hosts.

use std::net::IpAddr;

use x509_parser::asn1_rs::Tag;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

/// The types of a common name whose bytes can be UTF-8. Older authorities write teletex strings.
const STRINGS: [Tag; 4] = [Tag::Utf8String, Tag::PrintableString, Tag::T61String, Tag::Ia5String];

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
    pub fn read(der: &[u8]) -> Option<CertificateInfo> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
        let serial = match certificate.raw_serial() {
            [0, rest @ ..] if !rest.is_empty() => rest,
            whole => whole,
        };
        Some(CertificateInfo {
            serial: serial.to_vec(),
            not_before: certificate.validity().not_before.timestamp(),
            not_after: certificate.validity().not_after.timestamp(),
            common_names: common_names(&certificate),
            hosts: hosts(&certificate).unwrap_or_default(),
        })
    }
}

/// Formats a time of a certificate as `2026-01-31 12:00:00 UTC`.
pub fn utc(seconds: i64) -> String {
    let time = ASN1Time::from_timestamp(seconds)
        .expect("the time is from a certificate")
        .to_datetime();
    let (hour, minute, second) = time.to_hms();
    format!("{} {hour:02}:{minute:02}:{second:02} UTC", time.date())
}

fn common_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let names = certificate.subject().iter_common_name();
    let texts = names.filter(|name| STRINGS.contains(&name.attr_value().tag()));
    texts
        .filter_map(|name| Some(str::from_utf8(name.as_slice()).ok()?.to_owned()))
        .collect()
}

fn hosts(certificate: &X509Certificate<'_>) -> Option<Vec<String>> {
    let names = &certificate.subject_alternative_name().ok()??.value.general_names;
    let host = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => Some(address(bytes)?.to_string()),
        _ => None,
    };
    Some(names.iter().filter_map(host).collect())
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let short = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    short.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair, date_time_ymd};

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
    fn a_common_name_is_read_in_each_type_of_text() {
        let teletex = DnValue::TeletexString("store-1".try_into().unwrap());
        let printable = DnValue::PrintableString("store-1".try_into().unwrap());
        let ia5 = DnValue::Ia5String("store-1".try_into().unwrap());
        let utf16 = DnValue::BmpString("store-1".try_into().unwrap());
        for (name, count) in [(teletex, 1), (printable, 1), (ia5, 1), (utf16, 0)] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.serial_number = Some(vec![0x80, 1].into());
            let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
            let info = CertificateInfo::read(certificate.der()).unwrap();
            assert_eq!(info.common_names, ["store-1"][..count]);
            assert_eq!(info.serial, [0x80, 1]);
        }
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
    fn times_are_formatted() {
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
            (1_709_251_199, "2024-02-29 23:59:59 UTC"),
            (1_735_689_600, "2025-01-01 00:00:00 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
        ] {
            assert_eq!(utc(seconds), text);
        }
    }
}
