//! Finds out whether a server and this process accept each other's current certificates.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::{Dialer, explain_error};

const TIMEOUT: Duration = Duration::from_secs(2);

/// The result of [`Dialer::probe`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Handshake {
    Accepted,
    /// One side rejects the other, for this reason.
    Rejected(String),
    /// The server does not respond, or the dialer has no direct TLS connections.
    Unknown,
}

impl Dialer {
    /// Performs a handshake on a new connection, and closes it. Open connections show nothing about a changed certificate.
    pub async fn probe(&self, address: &str) -> Handshake {
        if self.connector().is_none() || self.has_entry() {
            return Handshake::Unknown;
        }
        let attempt = async {
            let mut stream = match self.stream(address, |_| Ok(())).await {
                Ok(stream) => stream,
                Err(error) => return explain_error(&error).map_or(Handshake::Unknown, Handshake::Rejected),
            };
            // In TLS 1.3, a client learns of its rejection only by reading. Otherwise the server just closes the connection.
            let _may_be_closed = stream.shutdown().await;
            let rejection = stream.read_u8().await.err().and_then(|error| explain_error(&error));
            rejection.map_or(Handshake::Accepted, Handshake::Rejected)
        };
        tokio::time::timeout(TIMEOUT, attempt).await.unwrap_or(Handshake::Unknown)
    }
}
