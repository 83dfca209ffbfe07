//! The `[dpdk]` section, and what it requires of the other options.

use std::net::{Ipv4Addr, SocketAddr};

use base::{TimeSpan, section};
use chassis::ConfigErrors;

use super::{Backend, Config, PoolConfig};

section! { "dpdk",
    /// Experimental: serves all pools on a DPDK port, with TCP in user space. It requires a build with the Cargo feature `dpdk`.
    pub struct DpdkConfig {
        /// The PCI address of a network card, as in `0000:3b:00.0`, or a virtual device, as in `net_af_packet0,iface=veth0`.
        /// Driver arguments follow after commas. Empty uses the kernel's sockets. Fixed at start.
        pub device: String = String::new(),
        /// The proxy's IPv4 address and prefix length, as in `192.0.2.10/24`. The kernel must not have this address. Fixed at
        /// start.
        pub address: String = String::new(),
        /// The router for clients and servers outside the subnet. Empty means none. Fixed at start.
        pub gateway: String = String::new(),
        /// The limit of client connections in all pools, including half-open and closing ones, 1 to 1,000,000. Further clients are
        /// reset. Server connections have a separate limit of the same size. Each connection uses up to 128 KiB. Fixed at start.
        pub connections_max: usize = 16_384,
        /// How long the proxy keeps polling the device after the last packet, at most 1h. Afterwards it polls once per
        /// millisecond, which frees the core and delays the next request. Fixed at start.
        pub busy_poll: TimeSpan = TimeSpan::millis(5),
        /// Further arguments for DPDK's environment abstraction layer, such as `--log-level=debug`. Fixed at start.
        pub eal_arguments: Vec<String> = Vec::new(),
    }
}

/// The stack's address and the length of its subnet's prefix.
#[derive(Clone, Copy, Debug)]
pub struct Subnet {
    pub address: Ipv4Addr,
    pub prefix_len: u8,
}

impl Subnet {
    fn host_mask(self) -> u32 {
        u32::MAX.checked_shr(self.prefix_len.into()).unwrap_or(0)
    }

    fn contains(self, address: Ipv4Addr) -> bool {
        (address.to_bits() ^ self.address.to_bits()) & !self.host_mask() == 0
    }

    /// Returns true if a host on a real network can have `address`.
    fn is_host(self, address: Ipv4Addr) -> bool {
        let is_special = address.is_unspecified() || address.is_loopback() || address.is_multicast() || address.is_broadcast();
        let is_edge = [0, self.host_mask()].contains(&(address.to_bits() & self.host_mask()));
        !(is_special || (is_edge && self.prefix_len < 31 && self.contains(address)))
    }
}

impl DpdkConfig {
    pub fn is_enabled(&self) -> bool {
        !self.device.is_empty()
    }

    /// Returns true if `device` names a virtual device. The names of DPDK's network drivers start with `net_`.
    pub fn is_virtual(&self) -> bool {
        self.device.starts_with("net_")
    }

    /// Parses `address`.
    pub fn subnet(&self) -> Option<Subnet> {
        let (address, prefix_len) = self.address.split_once('/')?;
        let subnet = Subnet {
            address: address.parse().ok()?,
            prefix_len: prefix_len.parse().ok().filter(|len| (1..=31).contains(len))?,
        };
        subnet.is_host(subnet.address).then_some(subnet)
    }

    /// Returns true if `device` starts with `DOMAIN:BUS:DEVICE.FUNCTION`.
    fn is_pci(&self) -> bool {
        let address = self.device.split(',').next().unwrap_or_default();
        let shape = address.chars().map(|c| if c.is_ascii_hexdigit() { '0' } else { c });
        shape.eq("0000:00:00.0".chars())
    }

    fn validate_pool(&self, pool: &PoolConfig, subnet: Subnet, errors: &mut ConfigErrors) {
        let name = &pool.name;
        let listen = pool.listen.parse::<SocketAddr>();
        errors.require(listen.is_ok_and(|listen| listen.ip() == subnet.address), || {
            format!(
                "pool {name:?}: listen = {:?}: expected \"{}:PORT\", because with [dpdk] all pools listen on dpdk.address",
                pool.listen, subnet.address
            )
        });
        errors.require(pool.tls_certificate.as_os_str().is_empty() && !pool.server_tls, || {
            format!("pool {name:?}: TLS is implemented only for kernel sockets; remove tls-certificate and server-tls, or [dpdk]")
        });
        if pool.backend == Backend::Ferrite {
            return errors.push(format!(
                "pool {name:?}: backend = \"ferrite\" requires kernel sockets; serve this pool from a proxy without [dpdk]"
            ));
        }
        for server in pool.server_names() {
            let reason = match server.addr.parse::<SocketAddr>() {
                Err(_) if server.addr.starts_with('/') => "a Unix socket cannot be reached through dpdk.device",
                // A host name is resolved for each connection.
                Err(_) => continue,
                Ok(SocketAddr::V6(_)) => "[dpdk] supports only IPv4",
                Ok(SocketAddr::V4(addr)) if !subnet.is_host(*addr.ip()) || *addr.ip() == subnet.address => {
                    "expected the address of another host, which can be reached through dpdk.device"
                }
                Ok(SocketAddr::V4(addr)) if !subnet.contains(*addr.ip()) && self.gateway.is_empty() => {
                    "it is outside the subnet of dpdk.address; set dpdk.gateway"
                }
                Ok(SocketAddr::V4(_)) => continue,
            };
            errors.push(format!("pool {name:?}: servers: {:?}: {reason}", server.addr));
        }
    }
}

impl Config {
    pub(super) fn validate_dpdk(&self, errors: &mut ConfigErrors) {
        let dpdk = &self.dpdk;
        if !dpdk.is_enabled() {
            return errors.require(dpdk.address.is_empty() && dpdk.gateway.is_empty(), || {
                "dpdk.device: expected a device, because dpdk.address or dpdk.gateway is set".into()
            });
        }
        errors.require(cfg!(feature = "dpdk"), || {
            "dpdk.device: this program was built without DPDK; build it with `--features dpdk`, or remove [dpdk]".into()
        });
        errors.require(dpdk.is_virtual() || dpdk.is_pci(), || {
            format!(
                "dpdk.device = {:?}: expected a PCI address such as \"0000:3b:00.0\", or a virtual device such as \
                 \"net_af_packet0,iface=veth0\"",
                dpdk.device
            )
        });
        errors.require(self.server.threads <= 1, || {
            format!(
                "server.threads = {}: expected 0 or 1, because one thread serves the only queue of dpdk.device",
                self.server.threads
            )
        });
        errors.within("dpdk.connections-max", dpdk.connections_max, 1, 1_000_000);
        errors.within("dpdk.busy-poll", dpdk.busy_poll, TimeSpan::secs(0), TimeSpan::secs(3600));
        let Some(subnet) = dpdk.subnet() else {
            return errors.push(format!(
                "dpdk.address = {:?}: expected a host's IPv4 address and a prefix length of 1 to 31, such as \"192.0.2.10/24\"",
                dpdk.address
            ));
        };
        let is_neighbor = |address| subnet.contains(address) && subnet.is_host(address) && address != subnet.address;
        errors.require(dpdk.gateway.is_empty() || dpdk.gateway.parse().is_ok_and(is_neighbor), || {
            format!("dpdk.gateway = {:?}: expected another host in {}", dpdk.gateway, dpdk.address)
        });
        self.pools.iter().for_each(|pool| dpdk.validate_pool(pool, subnet, errors));
    }
}

#[cfg(test)]
mod tests {
    use chassis::Configuration as _;

    use super::*;

    const VALID: &str = "[server]\nallow-insecure = true\n[dpdk]\ndevice = 'net_af_packet0,iface=a'\naddress = '192.0.2.10/24'\n\
                         [[pools]]\nname = 'a'\nlisten = '192.0.2.10:6379'\nservers = ['192.0.2.20:6379']\n";

    /// Returns the errors of [`VALID`] after one replacement.
    fn errors(from: &str, to: &str) -> Vec<String> {
        assert!(VALID.contains(from), "{from}");
        toml::from_str::<Config>(&VALID.replace(from, to)).expect("parses").validate()
    }

    #[test]
    fn a_valid_configuration_requires_only_the_feature() {
        for (from, to) in [
            ("net_af_packet0,iface=a", "0000:3b:00.0,rxq_cqe_comp_en=0"),
            ("192.0.2.20", "cache.example.com"),
            ("/24'", "/30'\ngateway = '192.0.2.9'"),
        ] {
            let errors = errors(from, to);
            assert_eq!(errors.len(), usize::from(!cfg!(feature = "dpdk")), "{errors:?}");
            assert!(errors.iter().all(|error| error.contains("built without DPDK")), "{errors:?}");
        }
    }

    #[test]
    fn unsupported_options_are_rejected_with_the_reason() {
        for (from, to, expected) in [
            ("net_af_packet0,iface=a", "eth0", "expected a PCI address"),
            ("net_af_packet0,iface=a", "", "dpdk.device: expected a device"),
            ("/24", "", "prefix length"),
            ("/24", "/33", "prefix length"),
            ("10/24", "255/24", "a host's IPv4 address"),
            (
                "/24'",
                "/24'\ngateway = '198.51.100.1'",
                "expected another host in 192.0.2.10/24",
            ),
            ("[server]", "[server]\nthreads = 2", "one thread"),
            ("192.0.2.10:6379", "0.0.0.0:6379", "expected \"192.0.2.10:PORT\""),
            ("192.0.2.10:6379", "/proxy.sock", "expected \"192.0.2.10:PORT\""),
            ("name = 'a'", "name = 'a'\nserver-tls = true", "TLS is implemented only"),
            (
                "name = 'a'",
                "name = 'a'\ntls-certificate = 'a.pem'",
                "TLS is implemented only",
            ),
            ("name = 'a'", "name = 'a'\nbackend = 'ferrite'", "requires kernel sockets"),
            ("192.0.2.20:6379", "/redis.sock", "a Unix socket cannot"),
            ("192.0.2.20", "[2001:db8::1]", "only IPv4"),
            ("192.0.2.20", "127.0.0.1", "another host"),
            ("192.0.2.20", "198.51.100.1", "set dpdk.gateway"),
        ] {
            let errors = errors(from, to).join("\n");
            assert!(errors.contains(expected), "{to}: {errors}");
        }
    }
}
