//! TLS for client and server connections, configured from PEM files.

use rustls::pki_types::ServerName;
use tls::{Acceptor, ClientAuth, ClientOptions, Connector, Identity, ServerOptions};

use crate::config::{Backend, PoolConfig};
use crate::topology::PoolPlan;

/// Returns the TLS acceptor for clients, if the pool has a certificate.
pub fn acceptor(config: &PoolConfig) -> Result<Option<Acceptor>, String> {
    let options = server_options(config);
    options.map(|options| Acceptor::new(&options).map_err(describe)).transpose()
}

/// Returns the acceptor for a new plan. With the same paths it is that of `old`, so that a reload cannot bypass the check of a
/// renewed certificate.
pub fn next_acceptor(config: &PoolConfig, old: Option<&PoolPlan>) -> Result<Option<Acceptor>, String> {
    let old = old.filter(|old| server_options(&old.config) == server_options(config));
    match old.and_then(|old| old.acceptor.clone()) {
        Some(kept) => kept.reload_checked().map(|()| Some(kept)),
        None => acceptor(config),
    }
}

fn server_options(config: &PoolConfig) -> Option<ServerOptions> {
    if config.tls_certificate.as_os_str().is_empty() || config.tls_key.as_os_str().is_empty() {
        return None;
    }
    Some(ServerOptions {
        certificate: config.tls_certificate.clone().into(),
        key: config.tls_key.clone().into(),
        clients: if config.tls_client_ca.as_os_str().is_empty() {
            ClientAuth::Anonymous
        } else {
            ClientAuth::Required(config.tls_client_ca.clone().into())
        },
        allowed_cn: Vec::new(),
        protocols: Vec::new(),
    })
}

/// Returns the TLS options for server connections, if the pool uses TLS for them.
pub fn client_options(config: &PoolConfig) -> Option<ClientOptions> {
    if !config.server_tls || config.server_tls_ca.as_os_str().is_empty() {
        return None;
    }
    let has_identity = !config.server_tls_certificate.as_os_str().is_empty();
    Some(ClientOptions {
        authority: config.server_tls_ca.clone().into(),
        identity: has_identity.then(|| Identity {
            certificate: config.server_tls_certificate.clone().into(),
            key: config.server_tls_key.clone().into(),
        }),
    })
}

/// Returns the TLS connector for servers, if the pool uses TLS for them.
pub fn connector(config: &PoolConfig) -> Result<Option<Connector>, String> {
    let options = client_options(config);
    options
        .map(|options| Connector::new(&options, &[]).map_err(describe))
        .transpose()
}

/// Like [`next_acceptor`], for the connector. That of a Ferrite pool serves all the database clients that the pool creates later.
pub fn next_connector(config: &PoolConfig, old: Option<&PoolPlan>) -> Result<Option<Connector>, String> {
    let options = client_options(config);
    let old = old.filter(|old| old.config.backend == config.backend && client_options(&old.config) == options);
    match (old.and_then(|old| old.connector.clone()), options) {
        (Some(kept), _) => kept.reload_checked().map(|()| Some(kept)),
        (None, Some(options)) if config.backend == Backend::Ferrite => {
            let shared = Connector::new(&options, tls::GRPC_PROTOCOLS).map_err(describe)?;
            shared.share();
            Ok(Some(shared))
        }
        (None, _) => connector(config),
    }
}

fn describe(error: tls::Error) -> String {
    base::log::chain(&error).to_string()
}

/// Returns the name that the server's certificate must contain: `name`, or the host of `addr` if `name` is empty.
pub fn server_name(addr: &str, name: &str) -> Result<ServerName<'static>, String> {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _port)| host);
    let name = if name.is_empty() {
        host.trim_matches(['[', ']'])
    } else {
        name
    };
    ServerName::try_from(name.to_owned()).map_err(|error| format!("{name:?}: {error}"))
}
