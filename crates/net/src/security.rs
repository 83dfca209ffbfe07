//! The TLS configuration of a process's listeners and outgoing connections. Either all processes of a cluster use TLS, or none.

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use base::{MonoTime, WallTime, section};
use prometheus::IntGauge;
use proto::ferrite_tenant::{NodeSecurity, Policy};
use tls::{Acceptor, ClientAuth, ClientOptions, Dialer, Identity, Pem, ServerOptions};
use tokio::sync::watch;

use crate::access::AllowedNames;
use crate::tenants::Registry;

section! { "security",
    /// Mutual TLS on every port. It is off if `ca-path`, `cert-path` and `key-path` are empty. Either all processes of a cluster
    /// use it, or none. The files are PEM. They are reloaded when they change, and apply to new connections. SIGHUP reloads
    /// the lists of names.
    pub struct SecurityConfig {
        /// File with the CA certificates that sign server and client certificates.
        pub ca_path: PathBuf = PathBuf::new(),
        /// File with this process's certificate chain, used as both server and client. It must name every host or IP address
        /// under which others reach this process.
        pub cert_path: PathBuf = PathBuf::new(),
        /// File with the certificate's private key, without a passphrase.
        pub key_path: PathBuf = PathBuf::new(),
        /// Common names that may connect, including those of the cluster's own processes. Empty allows every certificate signed
        /// by the CA.
        pub cert_allowed_cn: Vec<String> = Vec::new(),
        /// Common names that may act as a store or PD member: Raft traffic, heartbeats and joining. They also have the admin
        /// role. Empty allows this node's own name, and in an open cluster every certificate that may connect.
        pub peer_allowed_cn: Vec<String> = Vec::new(),
        /// Common names that may administer the cluster: unsafe recovery, scheduling, cluster configuration, destroying ranges
        /// and profiling. Empty allows the peers, and in an open cluster every certificate that may connect.
        pub admin_allowed_cn: Vec<String> = Vec::new(),
        /// Common names that may only read `/metrics`, `/ready` and `/live` on the status port, such as that of Prometheus. They
        /// have no other role, even if the other lists are empty.
        pub metrics_allowed_cn: Vec<String> = Vec::new(),
        /// Create an open cluster, in which every certificate can use all data until `ferrite ctl grants on`. Set it on all nodes.
        /// It changes no existing cluster.
        pub open_access: bool = false,
        /// Require a client certificate on the status port. If false, anyone who reaches it can read metrics, configuration and
        /// profiles.
        pub status_client_cert: bool = true,
        /// The section `[security.encryption]`.
        pub encryption: crypto::EncryptionConfig = crypto::EncryptionConfig::default(),
    }
}

impl SecurityConfig {
    /// Returns true if TLS is configured.
    pub fn is_on(&self) -> bool {
        [&self.ca_path, &self.cert_path, &self.key_path]
            .iter()
            .any(|path| !path.as_os_str().is_empty())
    }

    /// Returns why these settings cannot tell tenants from administrators, if they cannot.
    pub fn grant_obstacle(&self) -> Option<&'static str> {
        let obstacles = [
            (!self.is_on(), "TLS is off"),
            (!self.status_client_cert, "security.status-client-cert is false"),
        ];
        obstacles.into_iter().find_map(|(applies, text)| applies.then_some(text))
    }

    /// `may_start_encryption` is false for a node whose master key says nothing about the cluster.
    fn describe(&self, may_start_encryption: bool) -> NodeSecurity {
        NodeSecurity {
            peers: self.peer_allowed_cn.clone(),
            admins: self.admin_allowed_cn.clone(),
            monitors: self.metrics_allowed_cn.clone(),
            is_open_by_choice: self.open_access,
            encrypts: self.encryption.is_on(),
            starts_encryption: self.encryption.is_on() && may_start_encryption,
            ..NodeSecurity::default()
        }
    }

    fn allowed_names(&self) -> AllowedNames {
        AllowedNames {
            clients: self.cert_allowed_cn.clone(),
            peers: self.peer_allowed_cn.clone(),
            admins: self.admin_allowed_cn.clone(),
            monitors: self.metrics_allowed_cn.clone(),
        }
    }

    /// The common names that may connect to the status port. Empty allows all.
    fn status_allowed_cn(&self) -> Vec<String> {
        match &self.cert_allowed_cn[..] {
            [] => Vec::new(),
            clients => [clients, &self.metrics_allowed_cn].concat(),
        }
    }
}

/// The ALPN protocols of every port: HTTP/2 for gRPC, and HTTP/1.1.
const PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

static CERTIFICATE_END: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_server_certificate_end_timestamp_seconds",
        "Expiry time of this process's TLS certificate, in seconds since the Unix epoch.",
    )
});

static CA_END: LazyLock<IntGauge> = LazyLock::new(|| {
    base::metrics::gauge(
        "ferrite_server_ca_end_timestamp_seconds",
        "Expiry time of the CA that signed this process's TLS certificate, in seconds since the Unix epoch.",
    )
});

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Warnings start this long before the certificate expires.
const ENDS_SOON: Duration = DAY.saturating_mul(30);
/// The status reports the old certificate for this long after a renewal.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(5);

/// The loaded TLS settings. The default is plaintext. Clones watch the same files.
#[derive(Clone, Default)]
pub struct Security {
    /// For the gRPC ports.
    pub acceptor: Option<Acceptor>,
    /// For the status port.
    pub status_acceptor: Option<Acceptor>,
    pub dialer: Dialer,
    /// For clients within the process.
    pub client: Option<ClientOptions>,
    /// For the [`Policy`](crate::access::Policy) of each listener.
    pub names: watch::Sender<AllowedNames>,
    pub tenants: Registry,
    may_start_encryption: bool,
}

impl Security {
    /// Loads the certificate files. An error names the unusable file and the reason. With `may_start_encryption`, a master key of
    /// this node makes the cluster require encryption.
    pub fn open(config: &SecurityConfig, may_start_encryption: bool) -> Result<Security, tls::Error> {
        let tenants = if config.is_on() {
            Registry::pending()
        } else {
            Registry::default()
        };
        tenants.configure(config.describe(may_start_encryption), config.grant_obstacle());
        if config.open_access {
            tenants.assume(&Policy::default());
        }
        if !config.is_on() {
            return Ok(Security {
                tenants,
                dialer: Dialer::plain().for_peer(),
                may_start_encryption,
                ..Security::default()
            });
        }
        let authority = Pem::from(config.ca_path.clone());
        let identity = Identity {
            certificate: config.cert_path.clone().into(),
            key: config.key_path.clone().into(),
        };
        let server = |clients, allowed_cn| ServerOptions {
            certificate: identity.certificate.clone(),
            key: identity.key.clone(),
            clients,
            allowed_cn,
            protocols: PROTOCOLS.to_vec(),
        };
        let required = ClientAuth::Required(authority.clone());
        let of_status = if config.status_client_cert {
            // The listener serves only probes to a client that has none.
            ClientAuth::Optional(authority.clone())
        } else {
            ClientAuth::Anonymous
        };
        let client = ClientOptions {
            authority: authority.clone(),
            identity: Some(identity.clone()),
        };
        let acceptor = Acceptor::new(&server(required, config.cert_allowed_cn.clone()))?;
        tenants.set_acceptor(&acceptor);
        Ok(Security {
            acceptor: Some(acceptor),
            status_acceptor: Some(Acceptor::new(&server(of_status, config.status_allowed_cn()))?),
            dialer: Dialer::new(Some(&client))?.for_peer(),
            client: Some(client),
            names: watch::Sender::new(config.allowed_names()),
            tenants,
            may_start_encryption,
        })
    }

    /// Loads the certificate files now, and applies the lists of names in `config`. Its other settings are ignored.
    pub fn reload(&self, config: &SecurityConfig) -> Result<(), tls::Error> {
        self.dialer.reload()?;
        if let (Some(acceptor), Some(status_acceptor)) = (&self.acceptor, &self.status_acceptor) {
            acceptor.reload(config.cert_allowed_cn.clone())?;
            status_acceptor.reload(config.status_allowed_cn())?;
        }
        self.names.send_replace(config.allowed_names());
        self.tenants
            .configure(config.describe(self.may_start_encryption), config.grant_obstacle());
        Ok(())
    }

    /// Exports the certificate's expiry time as a metric, and logs a daily warning during its last 30 days. Runs until aborted.
    pub async fn watch(self) {
        let Some(acceptor) = self.acceptor else { return };
        let mut checks = tokio::time::interval(EXPIRY_INTERVAL);
        let mut last_warning = None;
        loop {
            checks.tick().await;
            let Some(end) = acceptor.certificate_expiry() else { continue };
            CERTIFICATE_END.set(end);
            CA_END.set(acceptor.authority_expiry().unwrap_or(0));
            let left = Duration::from_secs((end as u64).saturating_sub(WallTime::now().seconds()));
            let now = MonoTime::now();
            if left < ENDS_SOON && last_warning.is_none_or(|last_warning| now.since(last_warning) >= DAY) {
                last_warning = Some(now);
                let days = left.as_secs() / DAY.as_secs();
                tracing::warn!(days, "the TLS certificate expires soon: renew it");
            }
        }
    }
}
