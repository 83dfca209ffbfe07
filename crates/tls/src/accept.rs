//! The server side of TLS.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, TrustAnchor};
use rustls::server::WebPkiClientVerifier;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{Accept, TlsAcceptor};

use crate::certificate::CertificateInfo;
use crate::credential::authority_id;
use crate::inspect::same_authority;
use crate::names::AllowedNames;
use crate::reload::Reloading;
use crate::{Check, Credential, Error, Pem, provider};

/// Whether clients must present a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// The server does not request a certificate.
    Anonymous,
    /// A certificate is optional. If a client presents one, this CA must have signed it.
    Optional(Pem),
    /// A client must present a certificate that this CA has signed.
    Required(Pem),
}

/// The TLS settings of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerOptions {
    /// The server's certificate chain, leaf first.
    pub certificate: Pem,
    /// The private key of the certificate.
    pub key: Pem,
    pub clients: ClientAuth,
    /// The common names that client certificates may have. If it is empty, any certificate from the CA is accepted.
    pub allowed_cn: Vec<String>,
    /// The ALPN protocols in order of preference, such as `h2`. If it is empty, no protocol is negotiated.
    pub protocols: Vec<&'static str>,
}

impl ServerOptions {
    fn load(&self) -> Result<Loaded, Error> {
        let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
        let mut anchors = Vec::new();
        let builder = match &self.clients {
            ClientAuth::Anonymous => builder.with_no_client_auth(),
            ClientAuth::Optional(authority) | ClientAuth::Required(authority) => {
                let roots = Arc::new(authority.authorities()?);
                anchors.clone_from(&roots.roots);
                let mut verifier = WebPkiClientVerifier::builder_with_provider(roots, provider());
                if matches!(self.clients, ClientAuth::Optional(_)) {
                    verifier = verifier.allow_unauthenticated();
                }
                let inner = verifier.build().map_err(|error| Error::Authority {
                    file: authority.to_string(),
                    reason: error.to_string(),
                })?;
                let allowed = self.allowed_cn.clone();
                builder.with_client_cert_verifier(Arc::new(AllowedNames { inner, allowed }))
            }
        };
        let chain = self.certificate.chain()?;
        let not_after = chain
            .first()
            .and_then(|first| CertificateInfo::read(first))
            .map(|info| info.not_after);
        let authority_not_after = match &self.clients {
            ClientAuth::Anonymous => None,
            ClientAuth::Optional(roots) | ClientAuth::Required(roots) => {
                crate::expiry::of_authority(&chain, &roots.certificates()?)
            }
        };
        let own = Credential::of_chain(&chain, &anchors);
        let config = builder.with_single_cert(chain, self.key.key()?);
        let mut config = config.map_err(|error| mismatch(&self.certificate, &self.key, &error))?;
        config.alpn_protocols = protocols(&self.protocols);
        Ok(Loaded {
            config: Arc::new(config),
            not_after,
            authority_not_after,
            own,
            anchors,
        })
    }

    fn sources(&self) -> Vec<&Pem> {
        let authority = match &self.clients {
            ClientAuth::Anonymous => None,
            ClientAuth::Optional(authority) | ClientAuth::Required(authority) => Some(authority),
        };
        [&self.certificate, &self.key].into_iter().chain(authority).collect()
    }
}

/// A listener's configuration, built from one version of its files.
struct Loaded {
    config: Arc<ServerConfig>,
    /// The expiry time of the certificate, if it can be parsed.
    not_after: Option<i64>,
    authority_not_after: Option<i64>,
    own: Option<Credential>,
    /// The CAs of clients.
    anchors: Vec<TrustAnchor<'static>>,
}

/// Accepts TLS connections. Clones share their state.
#[derive(Clone)]
pub struct Acceptor {
    loaded: Arc<Reloading<Loaded>>,
    /// Read by each load, so it must not be locked during a call to `loaded`.
    options: Arc<Mutex<ServerOptions>>,
}

impl Acceptor {
    /// Loads the certificates and the key. An error names the unusable file and the reason.
    pub fn new(options: &ServerOptions) -> Result<Acceptor, Error> {
        let shared = Arc::new(Mutex::new(options.clone()));
        let current = shared.clone();
        let reloading = Reloading::new(options.sources(), move || current.lock().load())?;
        if let ClientAuth::Optional(authority) | ClientAuth::Required(authority) = &options.clients {
            reloading.set_check(same_authority(&options.certificate, authority));
        }
        Ok(Acceptor {
            loaded: Arc::new(reloading),
            options: shared,
        })
    }

    /// Replaces the check of changed files. [`Acceptor::reload`] does not apply it.
    pub fn set_check(&self, check: Check) {
        self.loaded.set_check(check);
    }

    /// Looks for changed files without waiting for a connection.
    pub fn refresh(&self) {
        self.loaded.latest();
    }

    /// Loads the files now, and replaces [`ServerOptions::allowed_cn`] for new connections. An error changes nothing.
    pub fn reload(&self, allowed_cn: Vec<String>) -> Result<(), Error> {
        let previous = std::mem::replace(&mut self.options.lock().allowed_cn, allowed_cn);
        self.loaded
            .reload()
            .inspect_err(|_| self.options.lock().allowed_cn = previous)
    }

    /// Loads the files now, if they pass the [`Check`]. An error changes nothing.
    pub fn reload_checked(&self) -> Result<(), String> {
        self.loaded.reload_checked()
    }

    /// Returns false if all clients are anonymous.
    pub fn asks_for_certificates(&self) -> bool {
        self.options.lock().clients != ClientAuth::Anonymous
    }

    /// Performs the handshake with the current certificates. The caller must apply a timeout.
    pub fn accept<I: AsyncRead + AsyncWrite + Unpin>(&self, io: I) -> Accept<I> {
        TlsAcceptor::from(self.loaded.current().config.clone()).accept(io)
    }

    /// Identifies a client by the chain of a finished handshake.
    pub fn identify(&self, chain: &[CertificateDer<'_>]) -> Credential {
        Credential::of_chain(chain, &self.loaded.current().anchors).unwrap_or_default()
    }

    /// Identifies the current certificate, if it can be parsed.
    pub fn credential(&self) -> Option<Credential> {
        self.loaded.latest().own.clone()
    }

    /// Returns the CAs of clients, in the form of [`Credential::authority`].
    pub fn authorities(&self) -> Vec<String> {
        self.loaded.latest().anchors.iter().map(authority_id).collect()
    }

    /// Returns the expiry time of the current certificate, in seconds since the Unix epoch.
    pub fn certificate_expiry(&self) -> Option<i64> {
        self.loaded.latest().not_after
    }

    /// Like [`Acceptor::certificate_expiry`], for the CA that signed the certificate. `None` if clients are anonymous.
    pub fn authority_expiry(&self) -> Option<i64> {
        self.loaded.latest().authority_not_after
    }
}

impl std::fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Acceptor").finish_non_exhaustive()
    }
}

pub(crate) fn protocols(names: &[&str]) -> Vec<Vec<u8>> {
    names.iter().map(|name| name.as_bytes().to_vec()).collect()
}

pub(crate) fn mismatch(certificate: &Pem, key: &Pem, error: &rustls::Error) -> Error {
    let reason = match error {
        rustls::Error::InconsistentKeys(_) => "it belongs to another certificate".to_owned(),
        other => other.to_string(),
    };
    Error::Mismatch {
        certificate: certificate.to_string(),
        key: key.to_string(),
        reason,
    }
}
