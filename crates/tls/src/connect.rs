//! The client side of TLS.

use std::io;
use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::accept::{mismatch, protocols};
use crate::reload::Reloading;
use crate::{Error, Pem, provider};

/// A certificate chain, leaf first, and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub certificate: Pem,
    pub key: Pem,
}

/// The TLS settings of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientOptions {
    /// The CA that must have signed the servers' certificates. A certificate must also cover the host that the client dials.
    pub authority: Pem,
    /// The certificate for servers that request one.
    pub identity: Option<Identity>,
}

impl ClientOptions {
    /// Parses three user options. Each is a path, PEM text, or empty if unset. Returns `None` if all are empty. An error names
    /// the missing option.
    pub fn from_options(ca: &str, cert: &str, key: &str) -> Result<Option<ClientOptions>, &'static str> {
        if cert.is_empty() != key.is_empty() {
            return Err("cert and key must be set together");
        }
        match (ca.is_empty(), cert.is_empty()) {
            (true, true) => Ok(None),
            (true, false) => Err("cert and key require ca, which is used to verify servers"),
            (false, has_no_identity) => Ok(Some(ClientOptions {
                authority: Pem::from_option(ca),
                identity: (!has_no_identity).then(|| Identity {
                    certificate: Pem::from_option(cert),
                    key: Pem::from_option(key),
                }),
            })),
        }
    }

    fn load(&self, alpn: &[&str]) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let builder = builder.with_root_certificates(self.authority.authorities()?);
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some(Identity { certificate, key }) => builder
                .with_client_auth_cert(certificate.chain()?, key.key()?)
                .map_err(|error| mismatch(certificate, key, &error))?,
        };
        config.alpn_protocols = protocols(alpn);
        Ok(config)
    }

    fn sources(&self) -> Vec<&Pem> {
        let identity = self.identity.iter().flat_map(|one| [&one.certificate, &one.key]);
        [&self.authority].into_iter().chain(identity).collect()
    }
}

/// Starts TLS on established connections. Clones share their state.
#[derive(Clone)]
pub struct Connector(Arc<Reloading<ClientConfig>>);

impl Connector {
    /// Loads the certificates and the key. An error names the unusable file and the reason. `protocols` is for ALPN, as in
    /// [`crate::ServerOptions`].
    pub fn new(options: &ClientOptions, protocols: &'static [&'static str]) -> Result<Connector, Error> {
        let owned = options.clone();
        let reloading = Reloading::new(options.sources(), move || owned.load(protocols))?;
        Ok(Connector(Arc::new(reloading)))
    }

    /// Loads the files now. An error changes nothing.
    pub fn reload(&self) -> Result<(), Error> {
        self.0.reload()
    }

    /// Performs the handshake with the current certificates. The server's certificate must cover `name`.
    pub async fn connect<I: AsyncRead + AsyncWrite + Unpin>(&self, name: ServerName<'static>, io: I) -> io::Result<TlsStream<I>> {
        TlsConnector::from(self.0.current()).connect(name, io).await
    }
}
