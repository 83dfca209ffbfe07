//! The client side of TLS.

use std::io;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, RwLock};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::accept::{mismatch, protocols};
use crate::inspect::same_authority;
use crate::reload::Reloading;
use crate::{Check, Error, Pem, provider};

/// The ALPN protocols of a [`crate::Dialer`].
pub const GRPC_PROTOCOLS: &[&str] = &["h2"];

/// The connectors of [`Connector::share`].
static SHARED: RwLock<Vec<Weak<Inner>>> = RwLock::new(Vec::new());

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
        let roots = match &self.identity {
            Some(identity) if identity.certificate == self.authority => self.authority.authorities_after_leaf()?,
            _ => self.authority.authorities()?,
        };
        let builder = builder.with_root_certificates(roots);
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
pub struct Connector(Arc<Inner>);

struct Inner {
    options: ClientOptions,
    protocols: &'static [&'static str],
    config: Reloading<ClientConfig>,
}

impl Connector {
    /// Loads the certificates and the key. An error names the unusable file and the reason. `protocols` is for ALPN, as in
    /// [`crate::ServerOptions`].
    pub fn new(options: &ClientOptions, protocols: &'static [&'static str]) -> Result<Connector, Error> {
        let is_same = |shared: &Arc<Inner>| shared.options == *options && shared.protocols == protocols;
        if let Some(shared) = SHARED.read().iter().filter_map(Weak::upgrade).find(is_same) {
            return Ok(Connector(shared));
        }
        let (options, owned) = (options.clone(), options.clone());
        let config = Reloading::new(options.sources(), move || owned.load(protocols))?;
        if let Some(identity) = &options.identity {
            config.set_check(same_authority(&identity.certificate, &options.authority));
        }
        Ok(Connector(Arc::new(Inner {
            options,
            protocols,
            config,
        })))
    }

    /// Makes [`Connector::new`] return this connector for the same arguments, for as long as it exists. Clients that the process
    /// creates later then get the working certificate, whatever the files contain by then.
    pub fn share(&self) {
        let mut shared = SHARED.write();
        shared.retain(|known| known.strong_count() > 0 && known.as_ptr() != Arc::as_ptr(&self.0));
        shared.push(Arc::downgrade(&self.0));
    }

    /// Replaces the check of changed files. [`Connector::reload`] does not apply it.
    pub fn set_check(&self, check: Check) {
        self.0.config.set_check(check);
    }

    /// Looks for changed files without waiting for a connection.
    pub fn refresh(&self) {
        self.0.config.latest();
    }

    /// Loads the files now. An error changes nothing.
    pub fn reload(&self) -> Result<(), Error> {
        self.0.config.reload()
    }

    /// Loads the files now, if they pass the [`Check`]. An error changes nothing.
    pub fn reload_checked(&self) -> Result<(), String> {
        self.0.config.reload_checked()
    }

    /// Performs the handshake with the current certificates. The server's certificate must cover `name`.
    pub async fn connect<I: AsyncRead + AsyncWrite + Unpin>(&self, name: ServerName<'static>, io: I) -> io::Result<TlsStream<I>> {
        TlsConnector::from(self.0.config.current()).connect(name, io).await
    }
}

/// Certificates that take the place of files, for an owner that decides by itself when to renew them.
pub struct Pinned {
    connector: Connector,
    /// Read by each load, so it must not be locked during a call to `connector`.
    contents: Arc<Mutex<ClientOptions>>,
}

impl Pinned {
    /// While the result exists, each new [`crate::Dialer`] for `files` uses `contents`, and does not read the files.
    pub fn new(files: ClientOptions, contents: ClientOptions) -> Result<Pinned, Error> {
        let contents = Arc::new(Mutex::new(contents));
        let current = contents.clone();
        let connector = Connector(Arc::new(Inner {
            options: files,
            protocols: GRPC_PROTOCOLS,
            config: Reloading::new([], move || current.lock().load(GRPC_PROTOCOLS))?,
        }));
        connector.share();
        Ok(Pinned { connector, contents })
    }

    /// Changes the certificates of all later connections. An error changes nothing.
    pub fn replace(&self, contents: ClientOptions) -> Result<(), Error> {
        let previous = std::mem::replace(&mut *self.contents.lock(), contents);
        self.connector.reload().inspect_err(|_| *self.contents.lock() = previous)
    }
}
