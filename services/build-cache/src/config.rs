//! The configuration. Flags override the TOML file, which overrides the defaults.
//!
//! `docs/services/build-cache/configuration.md` is generated from the options' doc comments, and a test fails if it is stale.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use base::log::LogFormat;
use base::options::SectionDoc;
use base::{ByteSize, TimeSpan, section};
use chassis::config::LogConfig;
use chassis::{ConfigErrors, Configuration, ferrite_section};
use serde::{Deserialize, Serialize};

use crate::access::htpasswd::Htpasswd;
use crate::access::password::PasswordHash;
use crate::tier::{Limits, Objects, Ttl};

/// When an upload is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Sync {
    /// After the write reaches the page cache.
    #[default]
    Never,
    /// After fsync.
    Always,
}

/// A permission level. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// No access.
    None,
    /// Download entries.
    #[default]
    Read,
    /// Download and upload entries.
    Write,
    /// Download, upload and purge entries.
    Admin,
}

/// A user and its credentials. Empty credentials are unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct User {
    /// The name for basic authentication, and in the access log.
    pub name: String,
    /// Plain-text password for basic authentication.
    pub password: String,
    /// Password hash in an htpasswd format.
    pub password_hash: String,
    /// Bearer token.
    pub token: String,
    /// SHA-256 of a bearer token, in hexadecimal.
    pub token_sha256: String,
    /// SHA-256 of the client's DER certificate, in hexadecimal.
    pub certificate: String,
    pub role: Role,
    /// Instances that the user may write, such as `ci/main` or `ci/*`. Empty means all.
    pub instances: Vec<String>,
}

section! { "server",
    /// Listeners and resource limits.
    pub struct ServerConfig {
        /// Listen address for HTTP/1.1, HTTP/2 and gRPC. Port 0 picks a free port. Fixed at start.
        pub addr: String = "127.0.0.1:8980".into(),
        /// Optional second listen address, for clients that expect gRPC on its own port. It serves the same protocols. Fixed at
        /// start.
        pub grpc_addr: String = String::new(),
        /// Host names, besides `localhost` and IP addresses, under which anonymous callers may reach the status and admin
        /// endpoints. `"*"` allows all names. If the list is empty, only loopback listeners check the `Host` header. Fixed at
        /// start.
        pub allowed_hosts: Vec<String> = Vec::new(),
        /// Allow anonymous writes on a non-loopback address or through a proxy, and credentials without TLS on a non-loopback
        /// address. Fixed at start.
        pub allow_insecure: bool = false,
        /// Maximum number of connections per listener; others wait in the accept queue. 10 to 1000000. Fixed at start.
        pub connections_max: usize = 10_000,
        /// Maximum number of concurrent uploads; others are rejected. 1 to 100000. Fixed at start.
        pub uploads_max: usize = 2_000,
        /// Timeout for request headers and for a pause within a request body. A client that stops reading a response gets ten
        /// times as long. 1s to 10m. Fixed at start.
        pub idle: TimeSpan = TimeSpan::secs(30),
        /// Minimum average upload rate per second, enforced once an upload has lasted for `idle`. 0 to 1MiB. Fixed at start.
        pub upload_rate_min: ByteSize = ByteSize::kib(1),
        /// Network threads; 0 means one per core. At most 256. Fixed at start.
        pub threads: usize = 0,
        /// Threads for hashing, compression and disk I/O. 1 to 512. Fixed at start.
        pub blocking_threads: usize = 32,
        /// Memory for uploads in flight. What they do not use caches the decompressed content of frequently read blobs. Fixed
        /// at start.
        pub memory_max: ByteSize = ByteSize::mib(128),
        /// How long a shutdown waits for requests in flight. At most 1m. Fixed at start.
        pub drain: TimeSpan = TimeSpan::secs(5),
    }
}

section! { "store",
    /// Local storage.
    pub struct StoreConfig {
        /// Data directory, created if missing. Only one process can use it at a time. Fixed at start.
        pub data_dir: PathBuf = PathBuf::from("ferrite-build-cache-data"),
        /// Hard limit on disk usage, including uploads in flight. At least 16MiB; up to 85 % of the disk is reasonable. Fixed
        /// at start.
        pub size_max: ByteSize = ByteSize::gib(10),
        /// Disk usage above which the least recently used blobs are evicted; 0 means 95 % of `size-max`. Fixed at start.
        pub size_soft: ByteSize = ByteSize(0),
        /// Free disk space to maintain by eviction; 0 means 2 % of the disk, at most 1GiB. Fixed at start.
        pub disk_free_min: ByteSize = ByteSize(0),
        /// Evict blobs that were not used for this long; 0s disables this. Fixed at start.
        pub age_max: TimeSpan = TimeSpan::secs(0),
        /// `never` acknowledges uploads without fsync: a power failure can lose them, but corrupt data is never served.
        /// `always` acknowledges them after fsync. Fixed at start.
        pub sync: Sync = Sync::Never,
        /// Maximum uncompressed size of a blob. 1B to 1TiB. Fixed at start.
        pub blob_max: ByteSize = ByteSize::gib(4),
        /// zstd level of stored blobs. 1 to 19. Fixed at start.
        pub zstd_level: i32 = 1,
    }
}

section! { "access",
    /// Authentication and permissions.
    pub struct AccessConfig {
        /// Role of callers without credentials: `none`, `read`, `write` or `admin`. Fixed at start.
        pub anonymous: Role = Role::Write,
        /// `[[access.users]]` tables. Each has a `name`, a `role`, optionally the `instances` that it may write, and any of
        /// `password`, `password-hash`, `token`, `token-sha256` and `certificate`. Fixed at start.
        pub users: Vec<User> = Vec::new(),
        /// htpasswd file with bcrypt, MD5 or SHA-1 hashes. Fixed at start; a changed file applies to the next request.
        pub htpasswd_file: PathBuf = PathBuf::new(),
        /// Role of the users in `htpasswd-file`. An entry of the same name in `users` overrides it. Fixed at start.
        pub htpasswd_role: Role = Role::Write,
    }
}

section! { "tls",
    /// TLS is enabled if `certificate` is set.
    pub struct TlsConfig {
        /// PEM file with the server's certificate chain. Fixed at start; a changed file applies to new connections.
        pub certificate: PathBuf = PathBuf::new(),
        /// PEM file with the private key. Fixed at start; a changed file applies to new connections.
        pub key: PathBuf = PathBuf::new(),
        /// PEM file with the CAs of client certificates. A client with such a certificate needs no other credentials. Fixed at
        /// start; a changed file applies to new connections.
        pub client_ca: PathBuf = PathBuf::new(),
        /// Role of clients whose certificate is valid but belongs to no entry in `access.users`. Fixed at start.
        pub client_role: Role = Role::Read,
        /// Reject connections without a client certificate. Fixed at start.
        pub client_required: bool = false,
    }
}

/// Whether and when blobs are sent to a tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum TierMode {
    /// Never send; other servers fill the tier.
    Read,
    /// Send from a queue after acknowledging the upload.
    #[default]
    WriteBack,
    /// Send before acknowledging the upload, and queue the blob if that fails.
    WriteThrough,
}

ferrite_section! {
    /// A Ferrite cluster that several cache servers share, enabled if `endpoints` is set. It is queried before the
    /// upstream.
    pub struct FerriteConfig {
        /// Key prefix. Fixed at start.
        pub prefix: String = "build-cache/".into(),
        /// TTL of blobs; blobs in use are renewed after half of it. Requires `v1ttl` or `v2`. With 0s, only purges free space.
        /// Fixed at start.
        pub ttl: TimeSpan = TimeSpan::secs(0),
        /// Maximum compressed size of a blob that is sent to the cluster. Fixed at start.
        pub blob_max: ByteSize = ByteSize::mib(256),
        /// `read`, `write-back` (send from a queue after acknowledging the upload) or `write-through` (send first). Fixed at
        /// start.
        pub mode: TierMode = TierMode::WriteBack,
        /// Maximum number of concurrent downloads, and of concurrent uploads. 1 to 256. Fixed at start.
        pub parallel: usize = 16,
        /// Maximum number of blobs queued for sending; further blobs are not sent. 1 to 1000000. Fixed at start.
        pub queue_max: usize = 10_000,
        /// Timeout of each request, which transfers up to 1 MiB. A timeout counts as a miss. 100ms to 5m. Fixed at start.
        pub timeout: TimeSpan = TimeSpan::secs(5),
    }
}

section! { "upstream",
    /// An object store that several cache servers share, enabled if `url` is set.
    pub struct UpstreamConfig {
        /// `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX`, `file:///DIR`, or
        /// `http[s]://[USER:PASSWORD@]HOST/PATH` for a server that supports GET, PUT and DELETE. Fixed at start.
        pub url: String = String::new(),
        /// Age at which the store's lifecycle rule deletes objects; blobs in use are sent again after half of it. 0s (no rule)
        /// or at least 1h. Fixed at start.
        pub ttl: TimeSpan = TimeSpan::secs(0),
        /// `read`, `write-back` (send from a queue after acknowledging the upload) or `write-through` (send first). Fixed at
        /// start.
        pub mode: TierMode = TierMode::WriteBack,
        /// Maximum number of concurrent downloads, and of concurrent uploads. Each uses up to 16 MiB of memory. 1 to 256. Fixed
        /// at start.
        pub parallel: usize = 8,
        /// Maximum number of blobs queued for sending; further blobs are not sent. 1 to 1000000. Fixed at start.
        pub queue_max: usize = 10_000,
        /// How long a request may make no progress. A timeout counts as a miss. 100ms to 5m. Fixed at start.
        pub timeout: TimeSpan = TimeSpan::secs(10),
        /// Options of the `object_store` crate, such as `aws_endpoint`, `aws_region`, `google_service_account` and
        /// `azure_storage_account_name`. The `AWS_*`, `GOOGLE_*` and `AZURE_*` environment variables work too. Fixed at start.
        pub options: BTreeMap<String, String> = BTreeMap::new(),
    }
}

/// All options.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    pub server: ServerConfig,
    pub store: StoreConfig,
    pub access: AccessConfig,
    pub tls: TlsConfig,
    pub ferrite: FerriteConfig,
    pub upstream: UpstreamConfig,
    pub log: LogConfig,
}

impl Configuration for Config {
    const SECTIONS: &'static [SectionDoc] = &[
        ServerConfig::DOC,
        StoreConfig::DOC,
        AccessConfig::DOC,
        TlsConfig::DOC,
        FerriteConfig::DOC,
        UpstreamConfig::DOC,
        LogConfig::DOC,
    ];
    const SECRETS: &'static [&'static str] = &[
        "access.users.password",
        "access.users.password-hash",
        "access.users.token",
        "access.users.token-sha256",
        "upstream.url",
        "upstream.options",
    ];

    fn log(&self) -> (&str, LogFormat) {
        (&self.log.level, self.log.format)
    }

    fn check_files(&self) -> Vec<String> {
        let listener = crate::serve::tls(&self.tls).err();
        let listener = listener.map(|error| format!("load the [tls] certificates: {}", base::log::chain(&error)));
        listener
            .into_iter()
            .chain(self.ferrite.access().certificate_error())
            .collect()
    }

    fn check(&self, errors: &mut ConfigErrors) {
        self.server.validate(errors);
        self.store.validate(errors);
        self.access.validate(errors);
        self.validate_openness(errors);
        let tls = &self.tls;
        errors.require(
            tls.certificate.as_os_str().is_empty() == tls.key.as_os_str().is_empty(),
            || "tls: set both certificate and key, or neither".into(),
        );
        errors.require(!tls.client_required || !tls.client_ca.as_os_str().is_empty(), || {
            "tls.client-required requires tls.client-ca".into()
        });
        self.ferrite.validate(errors);
        self.upstream.validate(errors);
    }
}

impl Config {
    fn validate_openness(&self, errors: &mut ConfigErrors) {
        if self.server.allow_insecure {
            return;
        }
        let has_users = !self.access.users.is_empty() || self.access.htpasswd().is_some();
        let is_exposed = |addr: &str| addr.parse::<SocketAddr>().is_ok_and(|addr| !addr.ip().is_loopback());
        let Some((key, addr)) = self.server.listeners().find(|(_, addr)| is_exposed(addr)) else {
            return;
        };
        errors.require(self.access.anonymous < Role::Write, || {
            format!(
                "{key} = {addr} allows anonymous writes from other machines: set access.anonymous = \"read\" and add users, \
                 use a loopback address, or pass --allow-insecure"
            )
        });
        errors.require(!has_users || !self.tls.certificate.as_os_str().is_empty(), || {
            format!("{key} = {addr} would receive credentials unencrypted: configure [tls] or pass --allow-insecure")
        });
    }
}

impl AccessConfig {
    /// The htpasswd file, if one is set.
    pub fn htpasswd(&self) -> Option<&Path> {
        Some(self.htpasswd_file.as_path()).filter(|path| !path.as_os_str().is_empty())
    }

    fn validate(&self, errors: &mut ConfigErrors) {
        let check_role = |errors: &mut ConfigErrors, subject: &str, role: Role| {
            errors.require(self.anonymous < Role::Write || role > self.anonymous, || {
                format!("{subject}: anonymous callers already have this role; set access.anonymous to \"read\" or \"none\"")
            });
        };
        for user in &self.users {
            let subject = format!("access.users {:?}", user.name);
            errors.extend(
                user.errors(self.htpasswd().is_some())
                    .map(|error| format!("{subject}: {error}")),
            );
            check_role(errors, &subject, user.role);
        }
        if let Some(path) = self.htpasswd() {
            errors.extend(Htpasswd::open(path).err());
            check_role(errors, "access.htpasswd-role", self.htpasswd_role);
        }
    }
}

impl ServerConfig {
    /// The listen addresses with their configuration keys, the main address first.
    pub fn listeners(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let second = (!self.grpc_addr.is_empty()).then_some(("server.grpc-addr", &*self.grpc_addr));
        std::iter::once(("server.addr", &*self.addr)).chain(second)
    }

    fn validate(&self, errors: &mut ConfigErrors) {
        for (key, addr) in self.listeners() {
            errors.require(addr.parse::<SocketAddr>().is_ok(), || {
                format!("{key} = {addr:?}: expected IP:PORT")
            });
        }
        errors.within("server.connections-max", self.connections_max, 10, 1_000_000);
        errors.within("server.uploads-max", self.uploads_max, 1, 100_000);
        errors.within("server.threads", self.threads, 0, 256);
        errors.within("server.blocking-threads", self.blocking_threads, 1, 512);
        errors.within("server.idle", self.idle, TimeSpan::secs(1), TimeSpan::secs(600));
        errors.within("server.upload-rate-min", self.upload_rate_min, ByteSize(0), ByteSize::mib(1));
        errors.within("server.drain", self.drain, TimeSpan::secs(0), TimeSpan::secs(60));
    }
}

impl StoreConfig {
    fn validate(&self, errors: &mut ConfigErrors) {
        errors.require(self.size_max >= ByteSize::mib(16), || {
            format!("store.size-max = {}: expected at least 16MiB", self.size_max)
        });
        errors.require(self.size_soft <= self.size_max, || {
            format!(
                "store.size-soft = {}: expected at most store.size-max ({})",
                self.size_soft, self.size_max
            )
        });
        errors.within("store.blob-max", self.blob_max, ByteSize(1), ByteSize::gib(1024));
        errors.within("store.zstd-level", self.zstd_level, 1, 19);
    }

    /// Returns the configuration of the blob store.
    pub fn to_store(&self, memory_max: ByteSize) -> blob_store::Config {
        let mut config = blob_store::Config::new(&self.data_dir, self.size_max.0);
        if self.size_soft.0 > 0 {
            config.size_soft = self.size_soft.0;
        }
        config.memory_max = memory_max.0;
        config.disk_free_min = Some(self.disk_free_min.0).filter(|bytes| *bytes > 0);
        config.age_max = self.age_max.0;
        config.level = self.zstd_level;
        config.sync = match self.sync {
            Sync::Never => blob_store::SyncMode::Never,
            Sync::Always => blob_store::SyncMode::Always,
        };
        config
    }
}

fn check_tier(name: &str, limits: &Limits, errors: &mut ConfigErrors) {
    errors.within(&format!("{name}.parallel"), limits.parallel, 1, 256);
    errors.within(&format!("{name}.queue-max"), limits.queue_max, 1, 1_000_000);
    let timeout = TimeSpan(limits.timeout);
    errors.within(
        &format!("{name}.timeout"),
        timeout,
        TimeSpan::millis(100),
        TimeSpan::secs(300),
    );
}

impl FerriteConfig {
    fn validate(&self, errors: &mut ConfigErrors) {
        check_tier("ferrite", &self.limits(), errors);
        self.access().check(errors, "ttl", self.ttl, TimeSpan::secs(3600));
    }

    /// Returns the tier's limits.
    pub fn limits(&self) -> Limits {
        Limits {
            mode: self.mode,
            parallel: self.parallel,
            queue_max: self.queue_max,
            timeout: self.timeout.0,
            ttl: Ttl(self.ttl.0),
        }
    }
}

impl UpstreamConfig {
    fn validate(&self, errors: &mut ConfigErrors) {
        check_tier("upstream", &self.limits(), errors);
        errors.require(self.ttl.0.is_zero() || self.ttl >= TimeSpan::secs(3600), || {
            format!("upstream.ttl = {}: expected 0s, or at least 1h", self.ttl)
        });
        if !self.url.is_empty()
            && let Err(error) = Objects::new(self)
        {
            errors.push(format!("{error:#}"));
        }
    }

    /// Returns the tier's limits.
    pub fn limits(&self) -> Limits {
        Limits {
            mode: self.mode,
            parallel: self.parallel,
            queue_max: self.queue_max,
            timeout: self.timeout.0,
            ttl: Ttl(self.ttl.0),
        }
    }
}

impl User {
    fn errors(&self, has_htpasswd: bool) -> impl Iterator<Item = &'static str> {
        let count = |values: &[&String]| values.iter().filter(|value| !value.is_empty()).count();
        let passwords = count(&[&self.password, &self.password_hash]);
        let tokens = count(&[&self.token, &self.token_sha256]);
        let has_credentials = passwords + tokens > 0 || !self.certificate.is_empty() || (has_htpasswd && !self.name.is_empty());
        let is_digest = |text: &str| text.is_empty() || blob_store::Key::from_hex(text).is_some();
        let rules = [
            (has_credentials, "expected a password, a token or a certificate"),
            (passwords == 0 || !self.name.is_empty(), "a password requires a name"),
            (passwords < 2, "set either password or password-hash"),
            (tokens < 2, "set either token or token-sha256"),
            (
                is_digest(&self.token_sha256),
                "token-sha256 must be 64 lowercase hexadecimal digits",
            ),
            (
                is_digest(&self.certificate),
                "certificate must be a SHA-256 in 64 lowercase hexadecimal digits",
            ),
        ];
        let hash_error = self
            .password_hash
            .parse::<PasswordHash>()
            .err()
            .filter(|_| !self.password_hash.is_empty());
        rules
            .into_iter()
            .filter_map(|(holds, error)| (!holds).then_some(error))
            .chain(hash_error)
    }
}

#[cfg(test)]
mod tests;
