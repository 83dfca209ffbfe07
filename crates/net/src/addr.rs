//! Parses addresses as users write them.

use std::net::SocketAddr;

/// A placement driver and where it is dialled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedAddr {
    pub name: String,
    /// `host:port`.
    pub addr: String,
}

impl NamedAddr {
    /// Reads `name=host:port`; a scheme before the host is left out.
    pub fn parse(text: &str) -> Option<NamedAddr> {
        let (name, addr) = text.split_once('=')?;
        let (name, addr) = (name.trim().to_owned(), strip_scheme(addr.trim()).to_owned());
        (!name.is_empty()).then_some(NamedAddr { name, addr })
    }
}

/// Reads an address to listen on: `127.0.0.1:20160`, `[::1]:20160`, `localhost:20160`. Errors tell what was wanted.
pub fn listen_addr(addr: &str) -> Result<SocketAddr, &'static str> {
    const WANTED: &str = "IP:port, such as \"127.0.0.1:20160\"";
    let port = addr.strip_prefix("localhost:").map(|port| format!("127.0.0.1:{port}"));
    // Names other than localhost are refused: what they stand for may change between this check and the listening.
    port.as_deref().unwrap_or(addr).parse().map_err(|_| WANTED)
}

/// Reads the address of another process: a URL or `host:port`, as clients write it. Returns `host:port`.
pub fn strip_scheme(addr: &str) -> &str {
    addr.trim_start_matches("http://")
        .trim_start_matches("https://")
        .trim_end_matches('/')
}
