//! A Ferrite cluster that a service uses: what its `[ferrite]` section has to say, and a connection made when it is first needed.

use std::path::Path;
use std::time::Duration;

use base::Span;
use client::{ClientOptions, Keyspace, RawClient, TlsOptions};
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use crate::Faults;

/// How raw data lies in the cluster, as it is configured itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Api {
    #[default]
    V1,
    V1ttl,
    V2,
}

/// Declares the section `[ferrite]` of a service as [`base::section!`] does: first the options that all have, which `access` gives, then
/// those of its own.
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
            /// How the cluster is reached.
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

/// How a cluster is reached: what the sections `[ferrite]` have in common ([`ferrite_section!`](crate::ferrite_section)).
pub struct Access<'a> {
    pub endpoints: &'a [String],
    pub api: Api,
    pub keyspace: &'a str,
    pub ca: &'a Path,
    pub cert: &'a Path,
    pub key: &'a Path,
}

impl Access<'_> {
    /// Faults of these options, and of `ttl`, for which `ttl_name` is told and which is `ttl_min` at least where it is not zero.
    pub fn check(&self, faults: &mut Faults, ttl_name: &str, ttl: Span, ttl_min: Span) {
        faults.wanted(ttl.0.is_zero() || self.api != Api::V1, || {
            format!("ferrite.{ttl_name} = {ttl} requires ferrite.api = \"v1ttl\" or \"v2\", matching the cluster")
        });
        faults.wanted(ttl.0.is_zero() || ttl >= ttl_min, || {
            format!("ferrite.{ttl_name} = {ttl}: expected 0s, or at least {ttl_min}")
        });
        faults.wanted(self.keyspace.is_empty() || self.api == Api::V2, || {
            format!("ferrite.keyspace = {:?} requires ferrite.api = \"v2\"", self.keyspace)
        });
        if let Err(error) = self.tls() {
            faults.push(format!("ferrite: {error}"));
        }
    }

    fn tls(&self) -> Result<Option<TlsOptions>, &'static str> {
        let of = |path: &Path| path.to_string_lossy().into_owned();
        TlsOptions::of_options(&of(self.ca), &of(self.cert), &of(self.key))
    }

    /// The cluster, for calls that take `deadline` at most. The options must have been checked.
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

/// A cluster, dialled at the first use.
pub struct Cluster {
    endpoints: Vec<String>,
    options: ClientOptions,
    client: OnceCell<RawClient>,
}

impl Cluster {
    /// Behind these placement drivers, `HOST:PORT`.
    pub fn new(endpoints: Vec<String>, options: ClientOptions) -> Cluster {
        Cluster {
            endpoints,
            options,
            client: OnceCell::new(),
        }
    }

    /// Its placement drivers.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The client; each of its calls ends in time. Where none could be made, the next call tries again.
    pub async fn client(&self) -> Result<&RawClient, client::Error> {
        let connect = || RawClient::connect(&self.endpoints, self.options.clone());
        self.client.get_or_try_init(connect).await
    }
}
