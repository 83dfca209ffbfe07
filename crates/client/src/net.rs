//! Connections: one form for addresses, one set of options.

use std::io;
use std::time::Duration;

use rustix::net::sockopt;
use tls::{Dialer, Stream};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::Error;

/// Time to make a connection. A store that does not accept within it is treated as gone.
const CONNECT_MAX: Duration = Duration::from_secs(1);
/// A connection that is silent for this long is asked for a sign of life, and cut if none comes. The two together are for how long a
/// connection that died unnoticed, as when something on the way forgot it, keeps its requests waiting.
const PING_EVERY: Duration = Duration::from_secs(1);
const PING_ANSWER_MAX: Duration = Duration::from_millis(1500);
/// The same for the placement driver, and only while it is asked something: PD closes a connection that is pinged more often than every five
/// seconds, or without need.
const PD_PING_EVERY: Duration = Duration::from_secs(6);
/// Instead its idle connections are probed below HTTP/2, so often and with so many probes until they are given up.
const PD_PROBE_EVERY: Duration = Duration::from_secs(1);
const PD_PROBES: u32 = 2;
/// Bytes under way per stream and per connection; loopback and data-centre links fill these.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// With the default of 16 KiB, a store must copy a large response again to send it in few system calls.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// `host:port` or a URL, as a URL.
pub(crate) fn url(dialer: &Dialer, address: &str) -> String {
    match address.contains("://") {
        true => address.trim_end_matches('/').to_owned(),
        false => dialer.url(address),
    }
}

/// `address` may be a URL of either scheme; but whoever writes `https` wants TLS.
fn endpoint(dialer: &Dialer, address: &str) -> Result<Endpoint, Error> {
    let bad = || Error::BadAddress {
        address: address.to_owned(),
    };
    if address.starts_with("https://") && !dialer.is_secure() {
        return Err(Error::Tls {
            address: address.to_owned(),
            what: "no CA certificate was given to verify the server's certificate".to_owned(),
        });
    }
    let endpoint = dialer.endpoint(address).map_err(|_| bad())?;
    if endpoint.uri().port_u16().is_none() {
        return Err(bad());
    }
    Ok(endpoint
        .tcp_nodelay(true)
        .connect_timeout(CONNECT_MAX)
        .keep_alive_timeout(PING_ANSWER_MAX)
        .max_frame_size(FRAME_BYTES_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW))
}

/// A connection to a store that is made when first used, and made again when it breaks. Errors only for an address that cannot be one.
pub(crate) fn to_store(dialer: &Dialer, address: &str) -> Result<Channel, Error> {
    let endpoint = endpoint(dialer, address)?.http2_keep_alive_interval(PING_EVERY);
    Ok(dialer.connect_lazy(endpoint.keep_alive_while_idle(true)))
}

/// The same to a member of the placement driver.
pub(crate) fn to_pd(dialer: &Dialer, address: &str) -> Result<Channel, Error> {
    let endpoint = endpoint(dialer, address)?
        .http2_keep_alive_interval(PD_PING_EVERY)
        .tcp_keepalive(Some(PD_PROBE_EVERY))
        .tcp_keepalive_interval(Some(PD_PROBE_EVERY))
        .tcp_keepalive_retries(Some(PD_PROBES));
    Ok(dialer.connect_lazy(endpoint))
}

/// A connection to a member that is made now, for something else than gRPC.
pub(crate) async fn stream_to_pd(dialer: &Dialer, address: &str) -> io::Result<Box<dyn Stream>> {
    let probe = |tcp: &TcpStream| {
        sockopt::set_socket_keepalive(tcp, true)?;
        sockopt::set_tcp_keepidle(tcp, PD_PROBE_EVERY)?;
        sockopt::set_tcp_keepintvl(tcp, PD_PROBE_EVERY)?;
        Ok(sockopt::set_tcp_keepcnt(tcp, PD_PROBES)?)
    };
    dialer.stream(address, probe).await
}

/// Whether a connection can be made now.
pub(crate) async fn reachable(dialer: &Dialer, address: &str) -> bool {
    match endpoint(dialer, address) {
        Ok(endpoint) => dialer.connect(endpoint).await.is_ok(),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_are_hosts_with_ports() {
        for good in [
            "127.0.0.1:2379",
            "http://127.0.0.1:2379",
            "http://localhost:2379/",
            "[::1]:2379",
            "pd-0.cluster:2379",
        ] {
            assert!(to_store(&Dialer::plain(), good).is_ok(), "{good}");
        }
        for bad in ["", "127.0.0.1", "http://", "a b:1", "http://host:port"] {
            assert!(
                matches!(to_store(&Dialer::plain(), bad), Err(Error::BadAddress { .. })),
                "{bad}"
            );
        }
        let told = to_store(&Dialer::plain(), "https://127.0.0.1:2379").err();
        assert!(matches!(told, Some(Error::Tls { .. })), "{told:?}");
    }
}
