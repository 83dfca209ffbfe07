//! Parses addresses as users write them.

use std::net::SocketAddr;

/// The name and address of a PD member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedAddr {
    pub name: String,
    /// `host:port`.
    pub addr: String,
}

impl NamedAddr {
    /// Parses `name=host:port`, and drops a scheme before the host.
    pub fn parse(text: &str) -> Option<NamedAddr> {
        let (name, addr) = text.split_once('=')?;
        let (name, addr) = (name.trim().to_owned(), strip_scheme(addr.trim()).to_owned());
        (!name.is_empty()).then_some(NamedAddr { name, addr })
    }
}

/// Parses a listen address such as `127.0.0.1:20160`, `[::1]:20160` or `localhost:20160`. The error describes the expected form.
pub fn listen_addr(addr: &str) -> Result<SocketAddr, &'static str> {
    const EXPECTED: &str = "IP:port, such as \"127.0.0.1:20160\"";
    let port = addr.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}"));
    // Other host names are rejected, because they may resolve differently between this check and the bind.
    port.as_deref().unwrap_or(addr).parse().map_err(|_| EXPECTED)
}

/// Converts a URL or `host:port` to `host:port`.
pub fn strip_scheme(addr: &str) -> &str {
    addr.trim_start_matches("http://")
        .trim_start_matches("https://")
        .trim_end_matches('/')
}
