//! Decides which IP addresses the service may connect to: public ones, and the ranges that the operator allows.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::config::HttpConfig;

/// The non-public address ranges that are allowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guard {
    pub loopback: bool,
    pub private: bool,
    pub link_local: bool,
}

impl Guard {
    /// Creates the guard from the configuration.
    pub fn new(config: &HttpConfig) -> Guard {
        Guard {
            loopback: config.allow_loopback,
            private: config.allow_private,
            link_local: config.allow_link_local,
        }
    }

    /// Returns true if the service may connect to `address`.
    pub fn allows(&self, address: IpAddr) -> bool {
        match kind(address) {
            Kind::Public => true,
            Kind::Loopback => self.loopback,
            Kind::Private => self.private,
            Kind::LinkLocal => self.link_local,
            Kind::Never => false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Public,
    Loopback,
    Private,
    LinkLocal,
    /// A reserved address, which is never allowed.
    Never,
}

fn kind(address: IpAddr) -> Kind {
    match address {
        IpAddr::V4(address) => kind_v4(address),
        IpAddr::V6(address) => kind_v6(address),
    }
}

/// Classifies an address by the special-purpose address registry (RFC 6890 and its updates).
fn kind_v4(address: Ipv4Addr) -> Kind {
    let [a, b, c, _] = address.octets();
    match (a, b, c) {
        (127, ..) => Kind::Loopback,
        (10, ..) | (172, 16..=31, _) | (192, 168, _) => Kind::Private,
        // Carrier-grade NAT (RFC 6598).
        (100, 64..=127, _) => Kind::Private,
        (169, 254, _) => Kind::LinkLocal,
        // "This network", protocol assignments, documentation, relays, benchmarks, multicast, reserved, broadcast.
        (0, ..) | (192, 0, 0 | 2) | (192, 88, 99) | (198, 18 | 19, _) | (198, 51, 100) | (203, 0, 113) | (224..=255, ..) => {
            Kind::Never
        }
        _ => Kind::Public,
    }
}

fn kind_v6(address: Ipv6Addr) -> Kind {
    if address.is_loopback() {
        return Kind::Loopback;
    }
    if let Some(inner) = inner_v4(address) {
        // An IPv6 address that embeds an IPv4 address is classified as that address.
        return kind_v4(inner);
    }
    let segments = address.segments();
    match segments[0] {
        0xfc00..=0xfdff => Kind::Private,
        // Local-use NAT64 (RFC 8215), which may embed an IPv4 address at any position.
        0x64 if segments[1..3] == [0xff9b, 1] => Kind::Private,
        0xfe80..=0xfebf => Kind::LinkLocal,
        // Site-local, which is deprecated.
        0xfec0..=0xfeff => Kind::Private,
        0xff00..=0xffff => Kind::Never,
        // The two documentation ranges.
        0x2001 if segments[1] == 0x0db8 => Kind::Never,
        0x3fff if segments[1] <= 0x0fff => Kind::Never,
        // Protocol assignments: ORCHID, benchmarks and the like.
        0x2001 if segments[1] <= 0x01ff => Kind::Never,
        // Global unicast. All remaining addresses outside this range are unassigned.
        0x2000..=0x3fff => match segments {
            // ISATAP embeds an IPv4 address at the end, under any prefix.
            [.., 0 | 0x0200, 0x5efe, high, low] => kind_v4(v4(high, low)),
            _ => Kind::Public,
        },
        _ => Kind::Never,
    }
}

/// Returns the IPv4 address embedded in a mapped, compatible, NAT64, 6to4 or Teredo address.
fn inner_v4(address: Ipv6Addr) -> Option<Ipv4Addr> {
    match address.segments() {
        [0, 0, 0, 0, 0, 0 | 0xffff, high, low] => Some(v4(high, low)),
        [0, 0, 0, 0, 0xffff, 0, high, low] => Some(v4(high, low)),
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] => Some(v4(high, low)),
        [0x2002, high, low, ..] => Some(v4(high, low)),
        // Teredo stores the client address with its bits inverted.
        [0x2001, 0, .., high, low] => Some(v4(!high, !low)),
        _ => None,
    }
}

fn v4(high: u16, low: u16) -> Ipv4Addr {
    Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn must_parse(text: &str) -> IpAddr {
        text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn non_public_addresses_are_rejected() {
        let inner = [
            "127.0.0.1",
            "127.255.255.254",
            "0.0.0.0",
            "0.1.2.3",
            "10.0.0.1",
            "10.255.255.255",
            "172.16.0.1",
            "172.31.255.255",
            "192.168.0.1",
            "192.168.255.255",
            "169.254.169.254",
            "169.254.0.1",
            "100.64.0.1",
            "100.127.255.255",
            "192.0.0.1",
            "192.0.2.1",
            "198.18.0.1",
            "198.19.255.255",
            "198.51.100.7",
            "203.0.113.9",
            "192.88.99.1",
            "224.0.0.1",
            "239.255.255.255",
            "240.0.0.1",
            "255.255.255.255",
        ];
        let outer = [
            "::1",
            "::",
            "fe80::1",
            "febf::1",
            "fc00::1",
            "fd12:3456::1",
            "fec0::1",
            "ff02::1",
            "2001:db8::1",
            "3fff::1",
            "2001:2::1",
            "2001:10::1",
            "100::1",
            "4000::1",
            "::ffff:127.0.0.1",
            "::ffff:10.0.0.1",
            "::ffff:169.254.169.254",
            "::127.0.0.1",
            "::ffff:0:10.0.0.1",
            "64:ff9b::7f00:1",
            "64:ff9b::a9fe:a9fe",
            "64:ff9b:1::a00:1",
            "64:ff9b:1:a00:0:100:808:808",
            "64:ff9b:1::5efe:808:808",
            "64:ff9b:0:1::808:808",
            "fd00::5efe:808:808",
            "fe80::5efe:808:808",
            "2002:7f00:1::",
            "2002:c0a8:1::1",
            "2001:0:1:2:3:4:80ff:fffe",
            "2001:4860::5efe:7f00:1",
            "2001:4860::200:5efe:a00:1",
        ];
        for text in inner.iter().chain(&outer) {
            assert!(!Guard::default().allows(must_parse(text)), "{text}");
        }
    }

    #[test]
    fn public_addresses_are_allowed() {
        for text in [
            "1.1.1.1",
            "8.8.8.8",
            "172.15.0.1",
            "172.32.0.1",
            "100.63.0.1",
            "100.128.0.1",
            "169.253.0.1",
            "192.0.1.1",
            "2606:4700::1111",
            "2a00:1450:4001::1",
            "::ffff:8.8.8.8",
            "64:ff9b::808:808",
            "2002:808:808::1",
        ] {
            assert!(Guard::default().allows(must_parse(text)), "{text}");
        }
    }

    #[test]
    fn each_option_allows_only_its_own_range() {
        let loopback = Guard {
            loopback: true,
            ..Guard::default()
        };
        assert!(loopback.allows(must_parse("127.0.0.1")) && loopback.allows(must_parse("::ffff:127.0.0.1")));
        assert!(!loopback.allows(must_parse("10.0.0.1")) && !loopback.allows(must_parse("169.254.1.1")));
        let private = Guard {
            private: true,
            ..Guard::default()
        };
        assert!(private.allows(must_parse("100.64.1.1")) && private.allows(must_parse("fd00::1")));
        let all = Guard {
            loopback: true,
            private: true,
            link_local: true,
        };
        assert!(
            all.allows(must_parse("169.254.169.254"))
                && !all.allows(must_parse("255.255.255.255"))
                && !all.allows(must_parse("0.0.0.0"))
        );
    }
}
