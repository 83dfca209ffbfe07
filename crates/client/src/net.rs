//! Parses addresses and opens connections to stores and PD.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt;
use tls::{Channel, Dialer, Liveness, Stream, Traffic};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

use crate::Error;

/// The connect timeout. A store that exceeds it counts as unreachable.
const CONNECT_MAX: Duration = Duration::from_secs(1);
/// The sum of both times limits how long requests wait on a dead connection to a store, for example after a firewall dropped its
/// state.
const LIVENESS: Liveness = Liveness {
    ping_after: Duration::from_secs(1),
    timeout: Duration::from_millis(1500),
};
/// The ping interval for PD, used only while a request is in flight. PD closes a connection that is pinged while idle, or more
/// often than every five seconds.
const PD_PING_EVERY: Duration = Duration::from_secs(6);
/// Idle PD connections use TCP keepalive instead, with this interval and number of probes.
const PD_PROBE_EVERY: Duration = Duration::from_secs(1);
const PD_PROBES: u32 = 2;
/// The HTTP/2 flow control windows. Loopback and data center links can fill them.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// With the default of 16 KiB, a store must copy a large response again to send it in few system calls.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Converts `host:port` or a URL to a URL.
pub(crate) fn url(dialer: &Dialer, address: &str) -> String {
    if address.contains("://") {
        address.trim_end_matches('/').to_owned()
    } else {
        dialer.url(address)
    }
}

/// Builds an endpoint. `address` may use either scheme, but `https` requires TLS to be configured.
fn endpoint(dialer: &Dialer, address: &str, is_pd_relay: bool) -> Result<Endpoint, Error> {
    let bad = || Error::BadAddress {
        address: base::secret::hide(address).to_owned(),
    };
    if address.starts_with("https://") && !dialer.is_secure() {
        return Err(Error::Tls {
            address: address.to_owned(),
            what: "no CA certificate was given to verify the server's certificate".to_owned(),
        });
    }
    let endpoint = dialer.pd_endpoint(address, is_pd_relay).map_err(|_| bad())?;
    if endpoint.uri().port_u16().is_none() {
        return Err(bad());
    }
    Ok(endpoint
        .tcp_nodelay(true)
        .connect_timeout(CONNECT_MAX)
        .max_frame_size(FRAME_BYTES_MAX)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW))
}

/// Returns a channel to a store that connects on first use and reconnects after failures. Fails only for an invalid address.
pub(crate) fn to_store(dialer: &Dialer, address: &str, traffic: Arc<Traffic>) -> Result<Channel, Error> {
    Ok(dialer.watched_channel(address, endpoint(dialer, address, false)?, LIVENESS, traffic))
}

/// Like [`to_store`], for a PD member. A relay passes the requests on to its leader.
pub(crate) fn to_pd(dialer: &Dialer, address: &str, is_relay: bool) -> Result<Channel, Error> {
    let endpoint = endpoint(dialer, address, is_relay)?
        .http2_keep_alive_interval(PD_PING_EVERY)
        .keep_alive_timeout(LIVENESS.timeout)
        .tcp_keepalive(Some(PD_PROBE_EVERY))
        .tcp_keepalive_interval(Some(PD_PROBE_EVERY))
        .tcp_keepalive_retries(Some(PD_PROBES));
    Ok(dialer.channel(endpoint))
}

/// Connects to a PD member immediately, for a protocol other than gRPC.
pub(crate) async fn stream_to_pd(dialer: &Dialer, address: &str) -> io::Result<Box<dyn Stream>> {
    let probe = |tcp: &TcpStream| {
        sockopt::set_socket_keepalive(tcp, true)?;
        sockopt::set_tcp_keepidle(tcp, PD_PROBE_EVERY)?;
        sockopt::set_tcp_keepintvl(tcp, PD_PROBE_EVERY)?;
        Ok(sockopt::set_tcp_keepcnt(tcp, PD_PROBES)?)
    };
    dialer.stream(address, probe).await
}

/// Returns true if a connection can be established.
pub(crate) async fn reachable(dialer: &Dialer, address: &str) -> bool {
    match endpoint(dialer, address, false) {
        // A simulated network has no connections, so the next request finds out.
        Ok(_) if base::runtime::is_simulated() => true,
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
            assert!(to_store(&Dialer::plain(), good, Default::default()).is_ok(), "{good}");
        }
        for bad in ["", "127.0.0.1", "http://", "a b:1", "http://host:port"] {
            assert!(
                matches!(
                    to_store(&Dialer::plain(), bad, Default::default()),
                    Err(Error::BadAddress { .. })
                ),
                "{bad}"
            );
        }
        let error = to_store(&Dialer::plain(), "https://127.0.0.1:2379", Default::default()).err();
        assert!(matches!(error, Some(Error::Tls { .. })), "{error:?}");
    }
}
