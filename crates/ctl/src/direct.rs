//! Calls to a store that bypass the client, and that may take any time as long as the store is alive.

use std::time::Duration;

use anyhow::anyhow;
use tls::{Dialer, Liveness};
use tonic::Status;
use tonic::transport::Channel;

/// More patient than the client, because a failed call is not retried.
const LIVENESS: Liveness = Liveness {
    ping_after: Duration::from_secs(2),
    timeout: Duration::from_secs(8),
};

/// Returns a channel that connects at its first call. Calls fail if the store stops answering pings.
pub fn channel(dialer: &Dialer, address: &str) -> anyhow::Result<Channel> {
    let endpoint = dialer.endpoint(address)?.connect_timeout(crate::CONNECT_TIMEOUT);
    Ok(dialer.connect_watched(endpoint, LIVENESS))
}

/// Describes a failed call to the store at `address`. Only the errors of a connection have a source.
pub fn failure(address: &str, status: &Status) -> anyhow::Error {
    match anyhow::Chain::new(status).skip(1).last() {
        Some(cause) => anyhow!("no response from the store at {address}: {cause}"),
        None => anyhow!("{} ({:?})", status.message(), status.code()),
    }
}
