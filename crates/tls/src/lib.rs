//! TLS for all listeners and connections. Builds rustls configurations from PEM, and reloads them when the files change.
//!
//! [`Acceptor`] is for listeners, [`Connector`] for established connections, and [`Dialer`] for gRPC. Each checks its files
//! when a connection starts, at most once a second. Open connections are not affected. Unusable files are an error at creation.
//! Later they cause a warning, and the last valid configuration stays in use. Changed files must also pass a [`Check`].
//! Authorization is not part of this crate.
//!
//! Invariants:
//!
//! - Private keys never appear in errors, logs or `Debug` output.
//! - A reloaded configuration has no sessions of the previous one, so a client that the new CA rejects cannot resume a
//!   session.

mod accept;
#[cfg(any(test, feature = "authority"))]
pub mod authority;
mod certificate;
mod channel;
mod connect;
mod credential;
mod dial;
mod error;
mod expiry;
mod explain;
mod inspect;
mod names;
mod pem;
mod probe;
mod reload;
mod socket;
mod watchdog;

pub use accept::{Acceptor, ClientAuth, ServerOptions};
pub use channel::{Channel, Network};
pub use connect::{ClientOptions, Connector, GRPC_PROTOCOLS, Identity, Pinned};
pub use credential::Credential;
pub use dial::{
    Dialer, ENTRY_USER_AGENT, InProcess, PEER_USER_AGENT, RELAY_USER_AGENT, RELAYED_HEADER, Stream, forwarded_to,
    register_own_listener,
};
pub use error::Error;
pub use explain::explain_error;
pub use inspect::NodeCertificate;
pub use names::common_names;
pub use pem::Pem;
pub use probe::Handshake;
pub use reload::Check;
pub use watchdog::{Liveness, Traffic, Watchdog};

use std::sync::Arc;

/// Returns the `ring` provider, which the whole workspace uses. It has no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "aws-lc-rs would add a large C library to every client and to every build"
)]
pub fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Makes [`provider`] the default of the process, unless it has one. The HTTP clients of other libraries need that.
pub fn install_provider() {
    let _already_installed = Arc::unwrap_or_clone(provider()).install_default();
}

#[cfg(test)]
mod tests;
