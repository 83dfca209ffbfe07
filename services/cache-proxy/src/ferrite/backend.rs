//! A pool's connection to its cluster, which all threads share.
//!
//! The first contact finds out what the cluster offers. With API V1 or V2, the pool opens a [`Database`]. API V1TTL has no
//! transactions, so the pool stores raw records there.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::{ByteSize, WallTime};
use bytes::Bytes;
use client::{AbortKind, Api, ClientOptions, Keyspace, RawClient};
use redis_model::pubsub::Hub;
use redis_model::{Database, Options, Stats, script};

use super::{Error, raw};
use crate::config::{Layout, PoolConfig};

/// The pause between two attempts to reach the cluster while no client needs it.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The options of a pool that determine its backend. A reload that changes one replaces the backend.
#[derive(Clone, PartialEq)]
pub(super) struct Settings {
    pub endpoints: Vec<String>,
    tls: Option<client::TlsOptions>,
    keyspace: String,
    pub prefix: Bytes,
    overlapping_prefixes: Vec<Bytes>,
    layout: Layout,
    pub timeout: Duration,
    pub reply_max: ByteSize,
    scripts: script::Limits,
}

pub struct Backend {
    pub(super) settings: Settings,
    /// It outlives the backend, because commands from before and after a reload must exclude each other.
    pub(super) raw: Arc<raw::Shared>,
    /// Set by the first contact with the cluster.
    connection: OnceLock<Connection>,
}

/// How a pool stores its data.
pub(super) enum Connection {
    Database(Database, Hub),
    Raw,
}

impl Settings {
    fn of(config: &PoolConfig, pools: &[PoolConfig]) -> Settings {
        Settings {
            endpoints: config.server_names().into_iter().map(|name| name.addr).collect(),
            tls: crate::tls::client_options(config),
            keyspace: config.ferrite_keyspace.clone(),
            prefix: config.ferrite_prefix.clone().into(),
            overlapping_prefixes: overlapping_prefixes(config, pools),
            layout: config.ferrite_layout,
            timeout: config.timeout_request.0,
            reply_max: config.reply_max,
            scripts: script::Limits {
                time_max: config.script_time_max.0,
                memory_max: config.script_memory_max.as_usize(),
                may_flush: config.admin,
            },
        }
    }

    pub fn client_options(&self, api: Api) -> ClientOptions {
        ClientOptions {
            api,
            deadline: self.timeout,
            tls: self.tls.clone(),
            // A repeated write could overwrite a later one.
            retry_undetermined: false,
            ..ClientOptions::default()
        }
    }
}

impl Backend {
    /// Returns the backend of a Ferrite pool, which is `old` if its settings are the same. `pools` are all known pools.
    pub fn of(config: &PoolConfig, pools: &[PoolConfig], old: Option<&Arc<Backend>>) -> Arc<Backend> {
        let settings = Settings::of(config, pools);
        match old {
            Some(old) if old.settings == settings => Arc::clone(old),
            _ => Arc::new(Backend {
                raw: old.map_or_else(Arc::default, |old| Arc::clone(&old.raw)),
                connection: match settings.layout {
                    Layout::Auto => OnceLock::new(),
                    Layout::Raw => Connection::Raw.into(),
                },
                settings,
            }),
        }
    }

    /// Connects without waiting for a client, so that expired data is deleted even while the pool is idle.
    pub async fn connect_eventually(self: Arc<Backend>, pool: String) {
        let mut is_logged = false;
        while let Err(error) = self.connect().await {
            if !std::mem::replace(&mut is_logged, true) {
                tracing::warn!(pool, %error, "cannot use the Ferrite cluster yet; retrying");
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the pool's database. It is an error if the pool stores raw records.
    pub async fn database(&self) -> Result<&Database, Error> {
        match self.connect().await? {
            Connection::Database(database, _) => Ok(database),
            Connection::Raw => Err(raw::unsupported("this operation")),
        }
    }

    /// Returns the counters of the database, once there is one.
    pub fn stats(&self) -> Option<Stats> {
        match self.connection.get()? {
            Connection::Database(database, _) => Some(database.stats()),
            Connection::Raw => None,
        }
    }

    /// Returns the Unix milliseconds by which the pool's keys expire, as far as that is known without a request.
    pub fn now_ms(&self) -> u64 {
        match self.connection.get() {
            Some(Connection::Database(database, _)) => database.now_ms(),
            Some(Connection::Raw) | None => WallTime::now().0,
        }
    }

    /// Returns true if the pool is known to store raw records.
    pub fn is_raw(&self) -> bool {
        matches!(self.connection.get(), Some(Connection::Raw))
    }

    /// Concurrent first calls do not wait for each other, because each would then add a timeout during an outage.
    pub(super) async fn connect(&self) -> Result<&Connection, Error> {
        if let Some(connection) = self.connection.get() {
            return Ok(connection);
        }
        let api = Box::pin(self.detect_api()).await?;
        let Some(api) = api else {
            return Ok(self.connection.get_or_init(|| {
                tracing::warn!("the cluster's api-version is v1ttl, which has no transactions; the pool stores only strings");
                Connection::Raw
            }));
        };
        if let Some(connection) = self.connection.get() {
            return Ok(connection);
        }
        let settings = &self.settings;
        let database = Database::open(Options {
            endpoints: settings.endpoints.clone(),
            client: settings.client_options(api),
            prefix: settings.prefix.clone(),
            overlapping_prefixes: settings.overlapping_prefixes.clone(),
            reply_bytes_max: settings.reply_max.as_usize(),
            scripts: settings.scripts.clone(),
        });
        let database = database.map_err(|error| redis_model::Error::Unavailable(error.to_string()))?;
        let hub = Hub::new(&database);
        Ok(self.connection.get_or_init(|| Connection::Database(database, hub)))
    }

    /// Returns the API with which the cluster offers transactions, or `None` if it has none.
    async fn detect_api(&self) -> Result<Option<Api>, Error> {
        let settings = &self.settings;
        let options = settings.client_options(Api::V1);
        let key = Bytes::from([&settings.prefix[..], b"\0"].concat());
        let raw = RawClient::connect(&settings.endpoints, options.clone()).await?;
        match (raw.get(key.clone()).await, settings.keyspace.as_str()) {
            (Err(error), name) if error.abort_kind() == Some(AbortKind::ApiVersionMismatch) => {
                let keyspace = if name.is_empty() {
                    Keyspace::Id(0)
                } else {
                    Keyspace::Name(name.into())
                };
                return Ok(Some(Api::V2(keyspace)));
            }
            (Err(error), _) => return Err(error.into()),
            (Ok(_), "") => {}
            (Ok(_), name) => {
                return Err(format!("ERR ferrite-keyspace = {name:?} requires a cluster with api-version v2").into());
            }
        }
        let transactions = client::TxnClient::connect(&settings.endpoints, options).await?;
        match transactions.snapshot(transactions.timestamp().await?).get(key).await {
            Ok(_) => Ok(Some(Api::V1)),
            Err(error) if error.abort_kind() == Some(AbortKind::NoTransactions) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the prefixes of the other pools in the same cluster whose raw records can have the same keys as those of `own`.
fn overlapping_prefixes(own: &PoolConfig, pools: &[PoolConfig]) -> Vec<Bytes> {
    let (prefix, servers) = (&own.ferrite_prefix, own.server_names());
    let overlaps = |other: &&PoolConfig| {
        let theirs = &other.ferrite_prefix;
        let is_shared = |addr: &str| servers.iter().any(|name| name.addr == addr);
        other.backend == crate::config::Backend::Ferrite
            && theirs != prefix
            && (theirs.starts_with(prefix.as_str()) || prefix.starts_with(theirs.as_str()))
            && other.server_names().iter().any(|name| is_shared(&name.addr))
    };
    let others = pools.iter().filter(overlaps);
    others.map(|other| other.ferrite_prefix.clone().into()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nested_prefixes_in_one_cluster_overlap() {
        let pools = [
            ("app", "a:1"),
            ("app", "a:1"),
            ("app2", "a:1"),
            ("web", "a:1"),
            ("app3", "b:1"),
        ];
        let pools = pools.map(|(prefix, server)| PoolConfig {
            backend: crate::config::Backend::Ferrite,
            servers: vec![server.into()],
            ferrite_prefix: prefix.into(),
            ..PoolConfig::default()
        });
        assert_eq!(overlapping_prefixes(&pools[0], &pools), ["app2"]);
        assert_eq!(overlapping_prefixes(&pools[2], &pools), ["app", "app"]);
        assert!(overlapping_prefixes(&pools[4], &pools).is_empty());
    }
}
