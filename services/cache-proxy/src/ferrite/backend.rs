//! A pool's connection to its cluster, which all threads share.
//!
//! The first contact finds out what the cluster offers. With API V1 or V2, the pool opens a [`Database`]. API V1TTL has no
//! transactions, so only a pool of raw records starts there. A database does not read raw records, so it opens only if the pool has
//! none.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::{ByteSize, WallTime};
use bytes::Bytes;
use client::{Api, ClientOptions, ErrorCode, Keyspace, RawClient};
use parking_lot::Mutex;
use redis_model::pubsub::Hub;
use redis_model::{Database, Handle, Options, Stats, script};

use super::pending::Pending;
use super::{Error, raw};
use crate::config::{Layout, PoolConfig};
use crate::migrate;

/// The pause between two checks of the cluster.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
/// A check fails after `timeout-request`, or after this long. It outlasts the election of a new leader.
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(15);

/// The options of a pool that determine its backend. A reload that changes one replaces the backend.
#[derive(Clone, PartialEq)]
pub(super) struct Settings {
    pub endpoints: Vec<String>,
    tls: Option<client::TlsOptions>,
    keyspace: String,
    pub prefix: Bytes,
    foreign_prefixes: Vec<Bytes>,
    layout: Layout,
    pub timeout: Duration,
    pub reply_max: ByteSize,
    scripts: script::Limits,
}

pub struct Backend {
    /// The name of the pool.
    pool: String,
    pub(super) settings: Settings,
    /// It outlives the backend, because commands from before and after a reload must exclude each other.
    pub(super) raw: Arc<raw::Shared>,
    /// Set by the first contact with the cluster.
    connection: OnceLock<Connection>,
    /// Held during the search for raw records, which takes a thread.
    opening: tokio::sync::Mutex<()>,
    /// True if a reload has changed the layout from raw records.
    replaces_raw: bool,
    pub(crate) pending: Arc<Pending>,
    /// The result of the last check of the cluster.
    probed: Mutex<Option<Result<(), Error>>>,
}

/// The connections with which the cluster is checked.
#[derive(Default)]
struct Prober {
    handle: Option<Handle>,
    raw: Option<RawClient>,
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
            prefix: config.prefix().to_owned().into(),
            foreign_prefixes: migrate::foreign_prefixes(config, pools),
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

    fn probe_key(&self) -> Bytes {
        [&self.prefix[..], b"\0"].concat().into()
    }

    pub fn client_options(&self, api: Api) -> ClientOptions {
        ClientOptions {
            api,
            deadline: self.timeout,
            tls: self.tls.clone(),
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
                pool: config.name.clone(),
                raw: old.map_or_else(Arc::default, |old| Arc::clone(&old.raw)),
                connection: match settings.layout {
                    Layout::Auto => OnceLock::new(),
                    Layout::Raw => Connection::Raw.into(),
                },
                opening: tokio::sync::Mutex::default(),
                replaces_raw: settings.layout == Layout::Auto && old.is_some_and(|old| old.is_raw()),
                pending: Arc::default(),
                // A reload must not take the proxy out of a load balancer until the next check.
                probed: Mutex::new(old.and_then(|old| old.probed.lock().clone())),
                settings,
            }),
        }
    }

    /// Checks the cluster for ever, and logs each change. It also connects without waiting for a client, so that expired data is
    /// deleted even while the pool is idle.
    pub async fn monitor(self: Arc<Backend>) {
        let (pool, mut prober) = (&self.pool, Prober::default());
        loop {
            let result = tokio::time::timeout(PROBE_TIMEOUT_MAX, self.probe(&mut prober))
                .await
                .unwrap_or_else(|_| {
                    Err(redis_model::Error::Unavailable(format!("no answer within {PROBE_TIMEOUT_MAX:?}")).into())
                });
            let previous = self.probed.lock().replace(result.clone());
            match (previous, result) {
                (Some(Err(Error::Unservable(_))), Err(Error::Unservable(_))) => {}
                (_, Err(error @ Error::Unservable(_))) => tracing::error!(pool, %error, "cannot serve the pool"),
                (None, Err(error)) => tracing::warn!(pool, %error, "cannot use the Ferrite cluster yet; retrying"),
                (Some(Ok(())), Err(error)) => tracing::error!(pool, %error, "lost the Ferrite cluster; retrying"),
                (Some(Err(_)), Ok(())) => tracing::info!(pool, "reached the Ferrite cluster"),
                _ => {}
            }
            tokio::time::sleep(PROBE_PAUSE).await;
        }
    }

    /// Returns why the pool cannot serve requests, according to [`Backend::monitor`].
    pub fn outage(&self) -> Option<String> {
        match &*self.probed.lock() {
            None => Some("the Ferrite cluster has not answered yet".into()),
            Some(result) => result
                .as_ref()
                .err()
                .map(|error| error.to_string().trim_start_matches("ERR ").into()),
        }
    }

    /// Returns why the pool must not start: it has raw records that it would not serve, or its cluster has no transactions. Returns
    /// `None` if the cluster does not answer, because the first contact checks again.
    pub async fn refusal(&self) -> Option<String> {
        let check = async {
            if !self.replaces_raw {
                return self.open().await.map(drop);
            }
            // The old backend still writes raw records, so the first contact must look again.
            self.check_converted(&self.required_options().await?).await
        };
        match tokio::time::timeout(PROBE_TIMEOUT_MAX, check).await {
            Ok(Err(Error::Unservable(reason))) => Some(reason),
            _ => None,
        }
    }

    /// Returns the options of the pool's database, or `None` if the cluster has no transactions.
    pub async fn database_options(&self) -> Result<Option<Options>, Error> {
        let settings = &self.settings;
        Ok(self.detect_api().await?.map(|api| Options {
            endpoints: settings.endpoints.clone(),
            client: settings.client_options(api),
            prefix: settings.prefix.clone(),
            reply_bytes_max: settings.reply_max.as_usize(),
            scripts: settings.scripts.clone(),
        }))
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

    /// Returns true if the pool stores raw records.
    pub fn is_raw(&self) -> bool {
        matches!(self.connection.get(), Some(Connection::Raw))
    }

    pub(super) async fn connect(&self) -> Result<&Connection, Error> {
        if let Some(connection) = self.connection.get() {
            return Ok(connection);
        }
        // The monitor notices when the records are gone, so clients need not search for them too.
        if let Some(Err(error @ Error::Unservable(_))) = &*self.probed.lock() {
            return Err(error.clone());
        }
        Box::pin(self.open()).await
    }

    /// Concurrent first calls do not wait for each other until the cluster has answered, because each would then add a timeout
    /// during an outage.
    async fn open(&self) -> Result<&Connection, Error> {
        if let Some(connection) = self.connection.get() {
            return Ok(connection);
        }
        let options = self.required_options().await?;
        let turn = tokio::time::timeout(self.settings.timeout, self.opening.lock()).await;
        let _turn = turn.map_err(|_| redis_model::Error::Unavailable("timed out behind the search for raw records".into()))?;
        if let Some(connection) = self.connection.get() {
            return Ok(connection);
        }
        self.check_converted(&options).await?;
        let database = Database::open(options).map_err(|error| redis_model::Error::Unavailable(error.to_string()))?;
        let hub = Hub::new(&database);
        Ok(self.connection.get_or_init(|| Connection::Database(database, hub)))
    }

    /// Raw records have weaker guarantees, so a pool never falls back to them.
    async fn required_options(&self) -> Result<Options, Error> {
        self.database_options().await?.ok_or_else(|| {
            Error::Unservable(format!(
                "pool {:?} needs transactions, but its cluster has api-version v1ttl: use a cluster with v1 or v2, or set \
                 ferrite-layout = \"raw\" to store only strings, without atomic multi-key commands",
                self.pool
            ))
        })
    }

    /// Fails if the pool has raw records. Only API V1 can have them beside a database.
    async fn check_converted(&self, options: &Options) -> Result<(), Error> {
        if options.client.api != Api::V1 {
            return Ok(());
        }
        let finding = redis_model::migrate::check(options.clone(), self.settings.foreign_prefixes.clone()).await?;
        migrate::refusal(&self.pool, finding).map_or(Ok(()), |reason| Err(Error::Unservable(reason)))
    }

    /// Only reads. A write would disturb a restore, and would fail on a full cluster, which clients must reach to delete data.
    async fn probe(&self, prober: &mut Prober) -> Result<(), Error> {
        if let Connection::Database(database, _) = self.open().await? {
            return Ok(prober.handle.get_or_insert_with(|| database.handle()).probe().await?);
        }
        let settings = &self.settings;
        let raw = match &mut prober.raw {
            Some(raw) => raw,
            none => none.insert(RawClient::connect(&settings.endpoints, settings.client_options(Api::V1)).await?),
        };
        raw.get(settings.probe_key()).await?;
        Ok(())
    }

    /// Returns the API with which the cluster offers transactions, or `None` if it has none.
    async fn detect_api(&self) -> Result<Option<Api>, Error> {
        let settings = &self.settings;
        let options = settings.client_options(Api::V1);
        let key = settings.probe_key();
        let raw = RawClient::connect(&settings.endpoints, options.clone()).await?;
        match (raw.get(key.clone()).await, settings.keyspace.as_str()) {
            (Err(error), name) if error.last_code() == Some(ErrorCode::ApiVersionMismatch) => {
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
            Err(error) if error.last_code() == Some(ErrorCode::NoTransactions) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}
