//! A service's access to a Ferrite cluster: the common options of its `[ferrite]` section, and a client that connects on first
//! use.

use std::path::Path;
use std::time::Duration;

use base::TimeSpan;
use client::{ClientOptions, Keyspace, RawClient, TlsOptions};
use serde::{Deserialize, Serialize};
use tls::Connector;
use tokio::sync::OnceCell;

use crate::ConfigErrors;

/// The API version of raw data. It must match the cluster's configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Api {
    #[default]
    V1,
    V1ttl,
    V2,
}

/// Declares a service's `[ferrite]` section, like [`base::section!`]. The common options come first, and `access` returns them.
/// The service's own options follow.
#[macro_export]
macro_rules! ferrite_section {
    ($(#[doc = $doc:literal])* pub struct $name:ident { $($own:tt)* }) => {
        $crate::section! { "ferrite",
            $(#[doc = $doc])*
            pub struct $name {
                /// Placement drivers of the cluster, `HOST:PORT`. Fixed at start.
                pub endpoints: Vec<String> = Vec::new(),
                /// The cluster's `api-version`: `v1`, `v1ttl` or `v2`. Fixed at start.
                pub api: $crate::cluster::Api = $crate::cluster::Api::V1,
                /// Keyspace of API v2; empty: the default one. Fixed at start.
                pub keyspace: String = String::new(),
                /// PEM file with the cluster's CA certificates. Empty disables TLS. Fixed at start; a changed file applies to
                /// new connections.
                pub ca: std::path::PathBuf = std::path::PathBuf::new(),
                /// PEM file with the client certificate. Fixed at start; a changed file applies to new connections.
                pub cert: std::path::PathBuf = std::path::PathBuf::new(),
                /// PEM file with the private key of `cert`. Fixed at start; a changed file applies to new connections.
                pub key: std::path::PathBuf = std::path::PathBuf::new(),
                $($own)*
            }
        }

        impl $name {
            /// Returns the options for connecting to the cluster.
            pub fn access(&self) -> $crate::cluster::Access<'_> {
                $crate::cluster::Access {
                    endpoints: &self.endpoints,
                    api: self.api,
                    keyspace: &self.keyspace,
                    ca: &self.ca,
                    cert: &self.cert,
                    key: &self.key,
                }
            }
        }
    };
}

/// The options for connecting to a cluster, which all `[ferrite]` sections share ([`ferrite_section!`](crate::ferrite_section)).
pub struct Access<'a> {
    pub endpoints: &'a [String],
    pub api: Api,
    pub keyspace: &'a str,
    pub ca: &'a Path,
    pub cert: &'a Path,
    pub key: &'a Path,
}

impl Access<'_> {
    /// Validates these options and `ttl`, which must be zero or at least `ttl_min`. Error messages call it `ttl_name`.
    pub fn check(&self, errors: &mut ConfigErrors, ttl_name: &str, ttl: TimeSpan, ttl_min: TimeSpan) {
        errors.require(ttl.0.is_zero() || self.api != Api::V1, || {
            format!("ferrite.{ttl_name} = {ttl} requires ferrite.api = \"v1ttl\" or \"v2\", matching the cluster")
        });
        errors.require(ttl.0.is_zero() || ttl >= ttl_min, || {
            format!("ferrite.{ttl_name} = {ttl}: expected 0s, or at least {ttl_min}")
        });
        errors.require(self.keyspace.is_empty() || self.api == Api::V2, || {
            format!("ferrite.keyspace = {:?} requires ferrite.api = \"v2\"", self.keyspace)
        });
        if let Err(error) = self.tls() {
            errors.push(format!("ferrite: {error}"));
        }
    }

    /// Loads the certificates, which the client would read only at its first use.
    pub fn certificate_error(&self) -> Option<String> {
        let options = self.tls().ok()?.filter(|_| !self.endpoints.is_empty())?;
        let error = Connector::new(&options, &[]).err()?;
        Some(format!("ferrite: {}", base::log::chain(&error)))
    }

    fn tls(&self) -> Result<Option<TlsOptions>, &'static str> {
        let of = |path: &Path| path.to_string_lossy().into_owned();
        TlsOptions::from_options(&of(self.ca), &of(self.cert), &of(self.key))
    }

    /// Returns a cluster whose calls take at most `deadline`. The options must have been validated.
    pub fn cluster(&self, deadline: Duration) -> Cluster {
        let api = match self.api {
            Api::V1 | Api::V1ttl => client::Api::V1,
            Api::V2 if self.keyspace.is_empty() => client::Api::V2(Keyspace::Id(0)),
            Api::V2 => client::Api::V2(Keyspace::Name(self.keyspace.to_owned())),
        };
        let options = ClientOptions {
            api,
            deadline,
            tls: self.tls().expect("the options were checked"),
            ..ClientOptions::default()
        };
        Cluster::new(self.endpoints.to_vec(), options)
    }
}

/// A cluster that is connected on first use.
pub struct Cluster {
    endpoints: Vec<String>,
    options: ClientOptions,
    client: OnceCell<RawClient>,
    /// Keeps the working certificate for the client, which may connect only after a bad renewal.
    _connector: Option<Connector>,
}

impl Cluster {
    /// Creates a cluster from the `HOST:PORT` addresses of its PD members.
    pub fn new(endpoints: Vec<String>, options: ClientOptions) -> Cluster {
        // The client reports files that are unusable already.
        let connector = options
            .tls
            .as_ref()
            .and_then(|files| Connector::new(files, tls::GRPC_PROTOCOLS).ok());
        Cluster {
            _connector: connector.inspect(Connector::share),
            endpoints,
            options,
            client: OnceCell::new(),
        }
    }

    /// Returns the PD addresses.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns the client, whose calls all have a deadline. If connecting fails, the next call tries again.
    pub async fn client(&self) -> Result<&RawClient, client::Error> {
        let connect = || RawClient::connect(&self.endpoints, self.options.clone());
        self.client.get_or_try_init(connect).await
    }
}

#[cfg(test)]
mod tests {
    use tls::authority::{Authority, Files};

    use super::*;

    #[test]
    fn a_late_first_connection_gets_the_working_certificate() {
        let (dir, authority) = (tempfile::tempdir().unwrap(), Authority::new("ours"));
        let files = Files::new(dir.path(), "service");
        files.write(&[&authority], &authority.issue("service")).unwrap();
        let tls = Some(files.client_options());
        let cluster = Cluster::new(
            Vec::new(),
            ClientOptions {
                tls,
                ..Default::default()
            },
        );
        std::fs::write(&files.cert, "").unwrap();
        tls::Dialer::new(cluster.options.tls.as_ref()).map(drop).unwrap();
    }
}
