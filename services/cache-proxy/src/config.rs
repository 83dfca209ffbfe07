//! The TOML configuration. `docs/services/cache-proxy/configuration.md` is generated from the doc comments of the options, and a
//! test fails if it is stale.

mod check;
mod dpdk;

use std::path::PathBuf;

use base::log::LogFormat;
use base::{ByteSize, TimeSpan, section};
use serde::{Deserialize, Serialize};

pub use self::dpdk::{DpdkConfig, Subnet};
use crate::hash::Hash;
use crate::listener::PATH_MAX;
use crate::ring::Distribution;

/// The protocol of a pool's clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Protocol {
    /// RESP2 and RESP3.
    #[default]
    Redis,
    /// The text, meta and binary protocols, distinguished by the first byte.
    Memcached,
}

/// The kind of servers behind a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Backend {
    /// The listed servers, sharded by key hash.
    #[default]
    Servers,
    /// A Redis Cluster. The listed servers are seeds.
    Cluster,
    /// A master that Redis Sentinel manages. The listed servers are the sentinels.
    Sentinel,
    /// A Ferrite cluster. The listed servers are its PD members.
    Ferrite,
}

/// How a Ferrite pool stores its data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Layout {
    /// In transactions, with the API version that the cluster has.
    #[default]
    Auto,
    /// As raw records, which hold only strings.
    Raw,
}

/// Which servers serve reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReadPolicy {
    #[default]
    Primary,
    /// A replica if one is known and healthy.
    PreferReplica,
    /// The primary or replica with the lowest probe latency.
    Nearest,
}

section! { "server",
    /// Settings of the whole process.
    pub struct ServerConfig {
        /// Worker threads. Each has its own event loop and server connections. 0 starts one per core. At most 256. Fixed at
        /// start.
        pub threads: usize = 0,
        /// Ignored: the proxy always uses epoll. The key is accepted so that existing files load. Changes on reload.
        pub io_uring: bool = true,
        /// `IP:PORT` of the HTTP endpoints `/metrics`, `/healthz`, `/readyz` and `/pools`. Empty disables them. Fixed at start.
        pub admin_addr: String = String::new(),
        /// Allows a pool on an address other than loopback to have no authentication, or passwords without TLS. Changes on reload.
        pub allow_insecure: bool = false,
        /// Allows `admin-addr` to be an address other than loopback. The endpoints have no authentication, and they show pool
        /// names and server addresses. Fixed at start.
        pub admin_open: bool = false,
        /// Requests that take at least this long are recorded in `SLOWLOG`. 0s disables the log. Changes on reload.
        pub slow: TimeSpan = TimeSpan::millis(10),
        /// Requests and replies of at least this size are counted as big and listed by `HOTKEYS BIG`. Changes on reload.
        pub big: ByteSize = ByteSize::mib(1),
        /// How long a shutdown waits for requests in flight. At most 1m. Fixed at start.
        pub drain: TimeSpan = TimeSpan::secs(5),
    }
}

section! { "log",
    /// Logging to standard error.
    pub struct LogConfig {
        /// `error`, `warn`, `info`, `debug`, `trace`, or a filter with a level for each module. Fixed at start.
        pub level: String = "info".into(),
        /// `text` or `json`. Fixed at start.
        pub format: LogFormat = LogFormat::Text,
    }
}

section! { "pools",
    /// A listener and its servers. Write one `[[pools]]` table for each pool.
    pub struct PoolConfig {
        /// The name of the pool in logs and metrics. Changes on reload.
        pub name: String = String::new(),
        /// The address for clients: `HOST:PORT`, or the absolute path of a Unix socket with an optional octal mode, as in
        /// `/run/cache.sock 0660`. The default mode is 0600. A host name is resolved when it is first bound, to one address,
        /// preferring IPv4. Changes on reload.
        pub listen: String = String::new(),
        /// The protocol of the clients: `redis` or `memcached`. Fixed at start; to change it on reload, also rename the pool.
        pub protocol: Protocol = Protocol::Redis,
        /// What `servers` lists: `servers` (shards), `cluster` (seeds of a Redis Cluster), `sentinel` (Redis Sentinels) or
        /// `ferrite` (PD members). Changes on reload.
        pub backend: Backend = Backend::Servers,
        /// Each entry is `HOST:PORT[:WEIGHT][ NAME]`, or `/PATH[:WEIGHT][ NAME]` for a Unix socket, as in twemproxy. The name
        /// determines the position on the hash ring, so a replacement with the same name gets the same keys. Changes on reload.
        pub servers: Vec<String> = Vec::new(),
        /// The name of the master that the sentinels monitor. Changes on reload.
        pub sentinel_master: String = String::new(),
        /// The user name for the sentinels. Empty means the default user. Changes on reload.
        pub sentinel_user: String = String::new(),
        /// The password for the sentinels. Empty means none. Changes on reload.
        pub sentinel_password: String = String::new(),
        /// How keys are mapped to servers: `ketama`, `modula` or `random`. Changes on reload.
        pub distribution: Distribution = Distribution::Ketama,
        /// `fnv1a_64`, `fnv1_64`, `fnv1_32`, `fnv1a_32`, `one_at_a_time`, `md5`, `crc16`, `crc32`, `crc32a`, `murmur`, `hsieh` or
        /// `jenkins`. Each places keys as twemproxy does. Changes on reload.
        pub hash: Hash = Hash::Fnv1a64,
        /// Two characters, such as `{}`. Only the part of a key between them is hashed. Empty hashes the whole key. Changes on
        /// reload.
        pub hash_tag: String = String::new(),
        /// The number of databases that `SELECT` accepts, 1 to 1024. A Redis Cluster has one, and a Ferrite pool at most 16.
        /// Changes on reload.
        pub databases: u32 = 16,
        /// The database that a client uses until it sends `SELECT`, like twemproxy's `redis_db`. Changes on reload, for new
        /// client connections.
        pub database: u32 = 0,
        /// Shared connections from each thread to each server, 1 to 64. Changes on reload.
        pub connections: usize = 1,
        /// The user name for the servers. Empty means the default user. Changes on reload.
        pub server_user: String = String::new(),
        /// The password for the servers. Empty means none. Changes on reload.
        pub server_password: String = String::new(),
        /// Connects to the servers with TLS. Changes on reload.
        pub server_tls: bool = false,
        /// PEM file with the CA certificates that verify the servers. The file is checked for changes on each new connection.
        /// Changes on reload.
        pub server_tls_ca: PathBuf = PathBuf::new(),
        /// PEM file with a client certificate for the servers. Empty means none. The file is checked for changes on each new
        /// connection. Changes on reload.
        pub server_tls_certificate: PathBuf = PathBuf::new(),
        /// PEM file with the private key of `server-tls-certificate`. The file is checked for changes on each new connection.
        /// Changes on reload.
        pub server_tls_key: PathBuf = PathBuf::new(),
        /// The name that the servers' certificates must contain. Empty means each server's host, which a Ferrite pool always
        /// uses. Changes on reload.
        pub server_tls_name: String = String::new(),
        /// PEM file with the certificate that is presented to clients. Empty disables TLS. The file is checked for changes on
        /// each new connection. Changes on reload.
        pub tls_certificate: PathBuf = PathBuf::new(),
        /// PEM file with the private key of `tls-certificate`. The file is checked for changes on each new connection. Changes on
        /// reload.
        pub tls_key: PathBuf = PathBuf::new(),
        /// PEM file with CA certificates. If it is set, each client must present a certificate that they verify. The file is
        /// checked for changes on each new connection. Changes on reload.
        pub tls_client_ca: PathBuf = PathBuf::new(),
        /// The users of a Redis pool, as `[[pools.users]]` with `name`, `password` (the output of `hash-password`), `commands`,
        /// `keys` and `rate`. Without users, every client has full access. Changes on reload.
        pub users: Vec<UserConfig> = Vec::new(),
        /// The timeout for connecting to a server, including the handshake, and for a probe. 1ms to 1m. Changes on reload.
        pub timeout_connect: TimeSpan = TimeSpan::secs(1),
        /// The timeout for a server's reply, 1ms to 24h. A timeout closes the connection and fails its other requests. Blocking
        /// commands are exempt. 0s waits indefinitely, even for a server that is known to be down, and is not valid for a Ferrite
        /// pool. Changes on reload.
        pub timeout_request: TimeSpan = TimeSpan::secs(2),
        /// Disconnects a client that has been idle for this long, unless it is subscribed or waiting for a reply. 0s disables the
        /// timeout. Changes on reload.
        pub timeout_client: TimeSpan = TimeSpan::secs(0),
        /// Requests in flight on each shared server connection, 1 to 1000000. Further requests get an error. Changes on reload.
        pub in_flight_max: usize = 1_000_000,
        /// Requests in flight for each client, 1 to 100000. The rest of a longer pipeline waits. Changes on reload.
        pub pipeline_max: usize = 1_024,
        /// Bytes of requests that are buffered for a client that writes a pipeline without reading the replies, 64KiB to 16GiB.
        /// If the buffer is full and the client reads nothing for 5s, the buffered requests are dropped, the client gets an
        /// error, and the connection is closed. Changes on reload.
        pub client_buffer_max: ByteSize = ByteSize::gib(1),
        /// The largest request, 1KiB to 1GiB. A larger one gets an error, and the connection is closed. Changes on reload.
        pub request_max: ByteSize = ByteSize::mib(512),
        /// The largest reply of a server, 1KiB to 2GiB. Changes on reload.
        pub reply_max: ByteSize = ByteSize::mib(512),
        /// Client connections on each thread, 1 to 1000000. Further clients get an error and are disconnected. Changes on reload.
        pub clients_max: usize = 10_000,
        /// Dedicated connections from each thread to each server, for transactions, blocking commands, subscriptions and
        /// client-side caching. 1 to 1000000. Changes on reload.
        pub private_max: usize = 1_000,
        /// Where a `cluster` or `sentinel` pool sends reads: `primary`, `prefer-replica` or `nearest`. Changes on reload.
        pub reads: ReadPolicy = ReadPolicy::Primary,
        /// Sends a read to a second server of the same shard if the first has not replied in this time. Requires `reads` other
        /// than `primary`. 1ms to `timeout-request`; 0s disables hedging. Changes on reload.
        pub hedge_after: TimeSpan = TimeSpan::secs(0),
        /// Removes an unhealthy server from the hash ring until it is healthy again. Its keys go to the other servers meanwhile.
        /// Changes on reload.
        pub eject: bool = false,
        /// Consecutive failures of requests or probes after which a server is unhealthy, 1 to 1000. Requests for an unhealthy
        /// server that probes cannot reach fail at once. Changes on reload.
        pub eject_failures: u32 = 3,
        /// The interval between health probes of each server, 10ms to 10m. Changes on reload.
        pub probe_interval: TimeSpan = TimeSpan::secs(1),
        /// Consecutive successful probes after which an unhealthy server is healthy again, 1 to 1000. Changes on reload.
        pub probe_successes: u32 = 2,
        /// How often the proxy reads the servers' `INFO`, and a cluster's slots or the sentinels' master, 100ms to 1h.
        /// Redirections and failures also refresh the topology. Changes on reload.
        pub refresh_interval: TimeSpan = TimeSpan::secs(5),
        /// Reads a server's `COMMAND` table, so that the commands of modules are supported. Changes on reload.
        pub learn_commands: bool = false,
        /// Allows commands that run on all servers: `FLUSHALL`, `KEYS`, `SCAN`, `DBSIZE`, `CONFIG`, `SCRIPT` and `flush_all`.
        /// A Ferrite pool requires it only for the flushes. Changes on reload.
        pub admin: bool = false,
        /// The name of a pool that gets a copy of each request, except blocking and `admin` commands. Its replies are discarded.
        /// Empty disables mirroring. Changes on reload.
        pub mirror: String = String::new(),
        /// The prefix of all keys that a Ferrite pool stores. Every Ferrite pool must set it, and it can be empty. Pools with the
        /// same prefix share their data. Changes on reload.
        pub ferrite_prefix: Option<String> = None,
        /// The keyspace of a Ferrite pool on a cluster with API V2. Empty means the default keyspace. The proxy detects the API
        /// version. Changes on reload.
        pub ferrite_keyspace: String = String::new(),
        /// How a Ferrite pool stores its data. `auto` uses transactions, which need API V1 or V2. `raw` stores only strings, as
        /// raw records, and its multi-key commands are not always atomic. Changes on reload, but to `auto` only after
        /// `ferrite-cache-proxy migrate` has converted the records.
        pub ferrite_layout: Layout = Layout::Auto,
        /// Key prefixes under which raw records belong to another application, or to another pool. Each starts with
        /// `ferrite-prefix`. Those records do not keep the pool from starting, and `migrate` leaves them. Changes on reload.
        pub ferrite_foreign_prefixes: Vec<String> = Vec::new(),
        /// How long a Lua script on a Ferrite pool may run, including its commands, 1ms to 1m. A script that runs longer is
        /// stopped, and none of its writes are applied. Changes on reload.
        pub script_time_max: TimeSpan = TimeSpan::secs(5),
        /// The memory that a Lua script on a Ferrite pool may use, 1MiB to 4GiB. A script that needs more is stopped, and none of
        /// its writes are applied. Changes on reload.
        pub script_memory_max: ByteSize = ByteSize::mib(64),
    }
}

/// A user of a Redis pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct UserConfig {
    /// Clients that send only a password log in as `default`.
    pub name: String,
    /// `sha256:SALT:DIGEST`, as printed by `ferrite-cache-proxy hash-password`. Empty means that no password is required.
    pub password: String,
    /// The allowed commands, and groups such as `@read`, `@write` and `@string`. Empty allows all. Commands of modules require
    /// `learn-commands`. The list also limits the user's scripts.
    pub commands: Vec<String>,
    /// The allowed key prefixes. Empty allows all keys.
    pub keys: Vec<String>,
    /// The limit of requests per second on each thread. 0 means no limit.
    pub rate: u32,
}

/// All options.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    pub server: ServerConfig,
    pub log: LogConfig,
    pub dpdk: DpdkConfig,
    pub pools: Vec<PoolConfig>,
}

/// A parsed entry of a pool's `servers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerName {
    /// `HOST:PORT`, or the absolute path of a Unix socket.
    pub addr: String,
    pub weight: u32,
    /// The name that determines its points on the hash ring.
    pub ring_name: String,
}

/// libmemcached, and therefore twemproxy, omits this port from a server's name on the hash ring.
pub(crate) const PORT_UNNAMED: &str = "11211";
const WEIGHT_MAX: u32 = 100_000;

impl ServerName {
    /// Parses `HOST:PORT[:WEIGHT][ NAME]` or `/PATH[:WEIGHT][ NAME]`.
    pub fn parse(text: &str) -> Result<ServerName, String> {
        let malformed = || {
            format!("{text:?}: expected HOST:PORT[:WEIGHT][ NAME] or /PATH[:WEIGHT][ NAME], with a weight of 1 to {WEIGHT_MAX}")
        };
        let weight = |text: &str| {
            text.parse()
                .ok()
                .filter(|weight| (1..=WEIGHT_MAX).contains(weight))
                .ok_or_else(malformed)
        };
        let (location, name) = match text.trim().split_once(char::is_whitespace) {
            Some((location, name)) => (location, Some(name.trim().to_owned())),
            None => (text.trim(), None),
        };
        if location.starts_with('/') {
            let (path, weight_text) = location.rsplit_once(':').unwrap_or((location, "1"));
            if path.len() > PATH_MAX {
                return Err(format!(
                    "{text:?}: the path of a Unix socket can have at most {PATH_MAX} bytes"
                ));
            }
            return Ok(ServerName {
                addr: path.into(),
                weight: weight(weight_text)?,
                // twemproxy includes the colon.
                ring_name: name.unwrap_or_else(|| format!("{path}:")),
            });
        }
        let bracket = location.find(']').map_or(0, |at| at + 1);
        let (host, rest) = location
            .get(bracket..)
            .and_then(|tail| {
                let colon = bracket + tail.find(':')?;
                Some((location.get(..colon)?, location.get(colon + 1..)?))
            })
            .ok_or_else(malformed)?;
        let (port, weight) = match rest.split_once(':') {
            Some((port, weight_text)) => (port, weight(weight_text)?),
            None => (rest, 1),
        };
        let is_port = port.parse::<u16>().is_ok_and(|port| port > 0);
        if host.is_empty() || !is_port {
            return Err(malformed());
        }
        let addr = format!("{host}:{port}");
        let plain = if port == PORT_UNNAMED { host.to_owned() } else { addr.clone() };
        Ok(ServerName {
            addr,
            weight,
            ring_name: name.unwrap_or(plain),
        })
    }
}

impl PoolConfig {
    /// Returns the servers in order. Skips invalid entries, which `validate` has already reported.
    pub fn server_names(&self) -> Vec<ServerName> {
        self.servers
            .iter()
            .filter_map(|server| ServerName::parse(server).ok())
            .collect()
    }

    /// Returns the `ferrite-prefix` of a validated pool.
    pub fn prefix(&self) -> &str {
        self.ferrite_prefix.as_deref().unwrap_or_default()
    }

    /// Returns true if both are Ferrite pools with a common PD member, and the prefix of one starts with that of the other.
    pub fn overlaps(&self, other: &PoolConfig) -> bool {
        let (ours, theirs, servers) = (self.prefix(), other.prefix(), self.server_names());
        let is_shared = |addr: &str| servers.iter().any(|name| name.addr == addr);
        (self.backend, other.backend) == (Backend::Ferrite, Backend::Ferrite)
            && (theirs.starts_with(ours) || ours.starts_with(theirs))
            && other.server_names().iter().any(|name| is_shared(&name.addr))
    }

    /// Returns the opening and closing bytes of the hash tag.
    pub fn tag(&self) -> Option<(u8, u8)> {
        match self.hash_tag.as_bytes() {
            [open, close] => Some((*open, *close)),
            _ => None,
        }
    }
}
