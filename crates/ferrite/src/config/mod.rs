//! The configuration of a process. Command line flags override the TOML file, which overrides the defaults.
//!
//! [`Config::load`] reads a file and reports all unknown keys together. [`Config::validate`] reports all invalid values together
//! and has no side effects. `docs.rs` generates `docs/reference/configuration.md` and `config.example.toml` from the doc comments
//! of the options, and a test fails if those files are stale.

mod certificate;
#[cfg(test)]
mod docs;
mod load;
mod memory;
mod online;
mod sizing;

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use base::log::LogFormat;
use base::options::SectionDoc;
use base::{ByteSize, TimeSpan, Timings, section};
use engine::EngineConfig;
use net::access::Policy;
use net::security::Security;
use pd::merges;
use proto::ferrite_pd::{LocationLabels, SettingsPatch};
use raftstore::log::LogConfig;
use serde::{Deserialize, Serialize};

pub use config_file::LoadError;
pub use memory::MemoryBudgets;
pub(crate) use online::pointer;

pub use kv_server::transport::TransportConfig;
pub use net::addr::{NamedAddr, listen_addr, strip_scheme};
pub use net::security::SecurityConfig;
pub use storage::ApiVersion;
pub use storage::read_pool::ReadPoolConfig;

/// Which parts of Ferrite a process runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// PD and a store.
    #[default]
    All,
    /// Only PD.
    Pd,
    /// Only a store.
    Store,
}

impl Role {
    pub fn has_pd(self) -> bool {
        self != Role::Store
    }

    pub fn has_store(self) -> bool {
        self != Role::Pd
    }
}

section! { "server",
    /// The process's role, data directory and addresses.
    pub struct ServerConfig {
        /// `all` (PD and a store), `pd`, or `store`, which `--join` implies.
        pub role: Role = Role::All,
        /// Data directory, created if missing. Only one process can use it at a time.
        pub data_dir: PathBuf = PathBuf::from("ferrite-data"),
        /// A file outside the data directory's volume, in which a PD member records its cluster. While the file exists, an empty data
        /// directory only joins that cluster, and never creates one. Empty disables it. The package's unit sets it.
        pub cluster_file: PathBuf = PathBuf::new(),
        /// Listen address of the store, for clients and other stores. Port 0 picks a free port.
        pub addr: String = "127.0.0.1:20160".into(),
        /// The store's `host:port` as others reach it. Defaults to `addr`; required if that is 0.0.0.0.
        pub advertise_addr: String = String::new(),
        /// Listen address of an entry port, which serves the whole cluster to clients that reach only this port, under any name.
        /// Empty disables it.
        pub entry_addr: String = String::new(),
        /// Listen address for status, metrics and profiles. Uses TLS if `[security]` is set. Empty disables it.
        pub status_addr: String = "127.0.0.1:20180".into(),
        /// The status port's `host:port` as others reach it. Defaults to `status-addr`.
        pub advertise_status_addr: String = String::new(),
        /// Location labels of the store, such as `["zone=z1", "host=h1"]`. `ferrite ctl placement scheduler location-labels`
        /// selects the ones across which replicas are spread.
        pub labels: Vec<String> = Vec::new(),
        /// Memory from which the store derives its caches and budgets. At least 256MiB. 0 means the machine's memory, or the
        /// limit of the process's cgroup. Set it if other programs share that memory.
        pub memory_limit: ByteSize = ByteSize(0),
        /// Disk space that the store may use, including `disk-reserve`. 0 means the whole disk.
        pub capacity: ByteSize = ByteSize(0),
        /// Free space below which a store is almost full. A region rejects new data with `DiskFull` while its leader is almost
        /// full, or no healthy majority has space. Deletes, commits and lock resolution continue. A process does not start with
        /// less than a quarter of this. 0 disables the check. On a large machine the default grows with an
        /// automatic `engine.memtable-size`, up to 1% of the disk.
        pub disk_reserve: ByteSize = ByteSize::mib(256),
        /// The longest time between two sweeps of a region for expired raw values. A region is also swept once a quarter of it
        /// has expired. At least 1s, or 0 for never. Expired transactional keys are always swept: every 15 s, or this often if
        /// that is shorter.
        pub expired_sweep: TimeSpan = TimeSpan::secs(3_600),
        /// Keys read or written per second above which a region is hot. A region that is hot for 10 s is split where that halves
        /// its load. 0 disables this criterion.
        pub split_qps: u64 = 50_000,
        /// Bytes read or written per second above which a region is hot. 0 disables this criterion.
        pub split_byte_rate: ByteSize = ByteSize::mib(200),
        /// CPU time of a region's requests, in percent of one core, above which it is hot. 0 disables this criterion.
        pub split_cpu: u32 = 50,
        /// `v1`, `v1ttl` (raw only, with TTL) or `v2` (keyspaces and TTL). Must be the same on all stores, and cannot change
        /// after the first start.
        pub api_version: ApiVersion = ApiVersion::V1,
        /// The TiKV and PD version that clients see. It changes no behavior. Use `"7.5.0"` on all nodes for TiDB 7.5, whose
        /// `BACKUP` and `RESTORE` reject a newer major version.
        pub tikv_version: String = pd_server::tikv_version::DEFAULT.into(),
        /// Allow listening on non-loopback addresses without TLS.
        pub allow_insecure: bool = false,
        /// Keep a cluster from release 0.6.0 closed before its first grant. `ferrite ctl upgrade finish` records that in the
        /// cluster, after which the option has no effect.
        pub require_grants: bool = false,
        /// Network threads, up to 256. 0 means one per core from 2 to 8, and three per 4 cores on larger machines.
        pub grpc_threads: usize = 0,
        /// Run threads under Linux's `SCHED_BATCH` policy. This raises throughput on a dedicated machine, and latency when other
        /// programs keep the cores busy. A policy that the process was started with is kept.
        pub batch_scheduling: bool = false,
        /// Host names that HTTP requests without a client certificate may use, in addition to `localhost`, IP addresses and the
        /// advertised names. This prevents DNS rebinding. If empty, a listener that is not on loopback lets programs use other
        /// names too, though for `/kv/` only private ones such as `db` and `db.ns.svc`. `["*"]` allows every name.
        pub allowed_hosts: Vec<String> = Vec::new(),
        /// Connections served at once per listener; more wait. From 10 to 1000000.
        pub connections_max: usize = 10_000,
        /// How long a graceful shutdown waits for requests in flight. At most 1m.
        pub drain: TimeSpan = TimeSpan::secs(5),
    }
}

section! { "pd",
    /// This process's PD member, and the PD cluster to join.
    pub struct PdConfig {
        /// Listen address of PD, for gRPC and HTTP. Port 0 picks a free port.
        pub addr: String = "127.0.0.1:2379".into(),
        /// PD's `host:port` as others reach it. Defaults to `addr`; required if that is 0.0.0.0.
        pub advertise_addr: String = String::new(),
        /// Separate listen address for other PD members. `initial-cluster` then lists these addresses. Empty uses `addr`.
        pub peer_addr: String = String::new(),
        /// The `host:port` of `peer-addr` as other members reach it. Required if that is 0.0.0.0.
        pub advertise_peer_addr: String = String::new(),
        /// Name of this member. Defaults to its name in `initial-cluster`, to `pd-1` for a single member, or to a name derived
        /// from its address.
        pub name: String = String::new(),
        /// All initial PD members, including this one: `["pd-1=host:port", ...]`. Usually three, at most seven, and the same on
        /// each. Empty starts a single member. Used at the first start, and when the whole cluster starts at new addresses.
        pub initial_cluster: Vec<String> = Vec::new(),
        /// PD addresses of the cluster to join: `["host:port"]`. Requires `server.role`, because a process with PD joins as a new
        /// member. Empty starts a new cluster.
        pub join: Vec<String> = Vec::new(),
        /// Replicas per region: 1, 3, 5 or 7. Used only when the cluster is created.
        pub replicas: usize = 3,
        /// Store labels across which replicas are spread, such as `["zone", "host"]`. Used only when the cluster is created.
        pub location_labels: Vec<String> = Vec::new(),
        /// Scheduling settings of PD's HTTP API, such as `["max-store-down-time=1h"]`. Used only when the cluster is created.
        pub schedule: Vec<String> = Vec::new(),
        /// Raw keys at which the initial regions are split. Used only when the cluster is created: the keys of PD's leader and
        /// those of the first store both apply.
        pub split_keys: Vec<String> = Vec::new(),
        /// Transactional keys at which the initial regions are split, in the same way as at `split-keys`.
        pub split_txn_keys: Vec<String> = Vec::new(),
        /// How long overwritten and deleted versions stay readable. At least 1s, or 0 to leave GC to clients. Automatic GC pauses
        /// for a keyspace while a client, such as TiDB, advances its safe point.
        pub gc_life_time: TimeSpan = TimeSpan::secs(86_400),
        /// How long a region of at most 20 MiB and 200,000 keys must be unchanged before it is merged. 0 disables merging. Use 0
        /// if `raft.region-max-size` is below 64 MiB or `raft.region-max-keys` is below 640,000, or merged regions would split
        /// again.
        pub merge_after: TimeSpan = TimeSpan::secs(3_600),
    }
}

section! { "log",
    /// Logging. SIGHUP reloads `level`, `slow-threshold` and `redact-keys`, and reopens `file` and `audit-file`.
    pub struct LoggingConfig {
        /// File to append the log to. Empty logs to standard error.
        pub file: PathBuf = PathBuf::new(),
        /// File for the audit log of administrative changes and denied requests, with one JSON object per line. It rotates as
        /// `file` does, and ignores `level`. Empty writes these lines to the log.
        pub audit_file: PathBuf = PathBuf::new(),
        /// Size at which `file` is renamed to `file.1` and a new one is started. 0 disables rotation; otherwise at least 4KiB.
        pub file_size: ByteSize = ByteSize::mib(256),
        /// Rotated files to keep, from 1 to 1000.
        pub old_files_max: usize = 10,
        /// `error`, `warn`, `info`, `debug` or `trace`, or a filter such as `info,raftstore=debug`.
        pub level: String = "info".into(),
        /// Requests that take at least this long are logged with the time of each stage. `"0s"` turns that off.
        pub slow_threshold: TimeSpan = TimeSpan(std::time::Duration::from_millis(500)),
        /// Omit keys from the slow-request log.
        pub redact_keys: bool = true,
        /// `text`, or `json` for one object per line.
        pub format: LogFormat = LogFormat::Text,
    }
}

/// Everything that can be configured.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    pub server: ServerConfig,
    pub pd: PdConfig,
    pub engine: EngineConfig,
    pub raft: raftstore::Config,
    #[serde(rename = "raft-log")]
    pub raft_log: LogConfig,
    pub transport: TransportConfig,
    #[serde(rename = "read-pool")]
    pub read_pool: ReadPoolConfig,
    pub backup: backup::BackupConfig,
    pub security: SecurityConfig,
    pub log: LoggingConfig,
    /// The keys of a TiKV or PD configuration file that have no equivalent.
    #[serde(skip)]
    pub ignored: Vec<String>,
    /// It comes from `tikv-server` or `pd-server`. A master key then says nothing about the other nodes and the backups, and PD
    /// records its members for tidb-operator's start script.
    #[serde(skip)]
    pub is_upstream: bool,
    /// The defaults, except in tests.
    #[serde(skip)]
    pub timings: Timings,
}

/// Every section in the order of the reference page.
pub const SECTIONS: [SectionDoc; 10] = [
    ServerConfig::DOC,
    PdConfig::DOC,
    EngineConfig::DOC,
    raftstore::Config::DOC,
    LogConfig::DOC,
    TransportConfig::DOC,
    ReadPoolConfig::DOC,
    backup::BackupConfig::DOC,
    SecurityConfig::DOC,
    LoggingConfig::DOC,
];

/// Collects validation errors, one line each: `raft.election-ticks = 1: expected more than raft.heartbeat-ticks (2)`.
#[derive(Default)]
struct Errors(Vec<String>);

impl Errors {
    fn add(&mut self, key: &str, value: impl fmt::Display, expected: impl fmt::Display) {
        self.0.push(format!("{key} = {value}: expected {expected}"));
    }

    fn within<T: PartialOrd + fmt::Display>(&mut self, key: &str, value: T, min: T, max: T) {
        if value < min || value > max {
            self.add(key, value, format_args!("{min} to {max}"));
        }
    }

    fn at_least<T: PartialOrd + fmt::Display>(&mut self, key: &str, value: T, min: T) {
        if value < min {
            self.add(key, value, format_args!("at least {min}"));
        }
    }

    fn listener(&mut self, key: &str, addr: &str, is_safe: bool) {
        match listen_addr(addr) {
            Err(expected) => self.add(key, format_args!("{addr:?}"), expected),
            Ok(parsed) if !parsed.ip().is_loopback() && !is_safe => self.add(
                key,
                format_args!("{addr:?}"),
                "a loopback address, or TLS in [security]; --allow-insecure or FERRITE_ALLOW_INSECURE=1 permits unencrypted, \
                 unauthenticated access",
            ),
            Ok(_) => {}
        }
    }

    /// Checks the address that other nodes connect to, which is `advertised` or else the listen address `addr`.
    fn advertised(&mut self, key: &str, addr: &str, advertised: &str) {
        if advertised.is_empty() && listen_addr(addr).is_ok_and(|addr| addr.ip().is_unspecified()) {
            self.add(
                key,
                "\"\"",
                format_args!("host:port, because other machines cannot connect to {addr}"),
            );
        }
        if !advertised.is_empty() {
            self.dial_address(key, advertised);
        }
    }

    fn dial_address(&mut self, key: &str, addr: &str) {
        let port = addr
            .rsplit_once(':')
            .filter(|(host, _)| !host.is_empty())
            .and_then(|(_, port)| port.parse::<u16>().ok());
        if port.is_none_or(|port| port == 0) {
            self.add(key, format_args!("{addr:?}"), "host:port, such as \"10.0.0.1:2379\"");
        }
    }
}

impl ServerConfig {
    /// Where others reach the status port. Empty if it is disabled.
    pub fn advertised_status_addr(&self) -> &str {
        if self.advertise_status_addr.is_empty() || self.status_addr.is_empty() {
            &self.status_addr
        } else {
            &self.advertise_status_addr
        }
    }
}

impl PdConfig {
    /// Returns the initial PD members. Malformed entries are skipped.
    pub fn founders(&self) -> Vec<NamedAddr> {
        self.initial_cluster.iter().filter_map(|one| NamedAddr::parse(one)).collect()
    }

    /// Returns the configured address at which other members reach this one. It is not usable if its port is 0.
    fn dial_address(&self) -> &str {
        let by_priority = [&self.advertise_peer_addr, &self.peer_addr, &self.advertise_addr];
        by_priority.into_iter().find(|addr| !addr.is_empty()).unwrap_or(&self.addr)
    }

    /// The scheduling settings of a new cluster, if any are configured.
    pub fn initial_settings(&self) -> Result<Option<SettingsPatch>, pd::Error> {
        if self.schedule.is_empty() && self.location_labels.is_empty() {
            return Ok(None);
        }
        pd::state::check_location_labels(&self.location_labels)?;
        let parse = |text: &String| {
            let (name, value) = text.split_once('=').unwrap_or((text, ""));
            pd::settings::parse(name.trim(), value.trim())
        };
        Ok(Some(SettingsPatch {
            values: self.schedule.iter().map(parse).collect::<Result<_, _>>()?,
            location_labels: Some(LocationLabels {
                keys: self.location_labels.clone(),
            }),
            ..SettingsPatch::default()
        }))
    }

    /// Returns the name of this PD member, which other members reach at `address`.
    pub fn member_name(&self, address: &str) -> String {
        let founder = self.founders().into_iter().find(|founder| founder.addr == address);
        match founder {
            _ if !self.name.is_empty() => self.name.clone(),
            Some(founder) => founder.name,
            None if self.join.is_empty() => "pd-1".to_owned(),
            None => format!("pd-{address}"),
        }
    }
}

/// The limit on PD members. More members slow down every write and add little fault tolerance.
pub(crate) const MEMBERS_MAX: usize = 7;

impl Config {
    /// Returns one line for each invalid value. It changes nothing, but reads the files in `[security]` and checks whether the
    /// data directory holds PD data.
    pub fn validate(&self) -> Vec<String> {
        let mut errors = Errors::default();
        self.validate_server(&mut errors);
        self.validate_transport(&mut errors);
        self.validate_security(&mut errors);
        [
            errors.0,
            self.engine.validate(),
            self.raft.validate(),
            self.raft_log.validate(),
            self.read_pool.validate(),
            self.backup.validate(),
            self.security.encryption.validate(),
        ]
        .concat()
    }

    fn validate_server(&self, errors: &mut Errors) {
        let Config { server, pd, log, .. } = self;
        let is_safe = server.allow_insecure || self.security.is_on();
        if server.role.has_store() {
            errors.listener("server.addr", &server.addr, is_safe);
            errors.advertised("server.advertise-addr", &server.addr, &server.advertise_addr);
        }
        if server.role.has_pd() {
            errors.listener("pd.addr", &pd.addr, is_safe);
            errors.advertised("pd.advertise-addr", &pd.addr, &pd.advertise_addr);
            if !pd.peer_addr.is_empty() || !pd.advertise_peer_addr.is_empty() {
                errors.listener("pd.peer-addr", &pd.peer_addr, is_safe);
                errors.advertised("pd.advertise-peer-addr", &pd.peer_addr, &pd.advertise_peer_addr);
            }
            errors
                .0
                .extend(pd.initial_settings().err().map(|error| format!("pd: {error}")));
        }
        if !server.entry_addr.is_empty() {
            errors.listener("server.entry-addr", &server.entry_addr, is_safe);
        }
        if !server.advertise_status_addr.is_empty() {
            errors.dial_address("server.advertise-status-addr", &server.advertise_status_addr);
        }
        if server.memory_limit.0 > 0 {
            errors.at_least("server.memory-limit", server.memory_limit, memory::LIMIT_MIN);
        }
        if server.capacity.0 > 0 && server.capacity <= server.disk_reserve {
            errors.add(
                "server.capacity",
                server.capacity,
                format_args!("0, or more than server.disk-reserve ({})", server.disk_reserve),
            );
        }
        if !server.status_addr.is_empty() {
            let is_safe = server.allow_insecure || (self.security.is_on() && self.security.status_client_cert);
            errors.listener("server.status-addr", &server.status_addr, is_safe);
        }
        for addr in &pd.join {
            errors.dial_address("pd.join", strip_scheme(addr));
        }
        self.validate_members(errors);
        for label in &server.labels {
            if label
                .split_once('=')
                .is_none_or(|(key, value)| key.is_empty() || value.is_empty())
            {
                errors.add("server.labels", format_args!("{label:?}"), "key=value, such as \"zone=z1\"");
            }
        }
        if server.data_dir.as_os_str().is_empty() {
            errors.add("server.data-dir", "\"\"", "a directory");
        }
        if !pd_server::tikv_version::is_valid(&server.tikv_version) {
            let version = format!("{:?}", server.tikv_version);
            errors.add("server.tikv-version", version, "a version such as \"7.5.0\"");
        }
        errors.within("server.grpc-threads", server.grpc_threads, 0, 256);
        errors.within("server.connections-max", server.connections_max, 10, 1_000_000);
        errors.within("server.drain", server.drain, TimeSpan::millis(0), TimeSpan::secs(60));
        for (name, keys) in [("pd.split-keys", &pd.split_keys), ("pd.split-txn-keys", &pd.split_txn_keys)] {
            if keys.iter().any(String::is_empty) {
                errors.add(name, format_args!("{keys:?}"), "non-empty keys");
            }
        }
        if pd.replicas % 2 == 0 || pd.replicas > 7 {
            errors.add("pd.replicas", pd.replicas, "1, 3, 5 or 7");
        }
        if server.expired_sweep > TimeSpan::millis(0) && server.expired_sweep < TimeSpan::secs(1) {
            errors.add("server.expired-sweep", server.expired_sweep, "0, or at least 1s");
        }
        if pd.gc_life_time > TimeSpan::millis(0) && pd.gc_life_time < TimeSpan::secs(1) {
            errors.add("pd.gc-life-time", pd.gc_life_time, "0, or at least 1s");
        }
        if log.file_size.0 > 0 && log.file_size < ByteSize::kib(4) {
            errors.add("log.file-size", log.file_size, "0, or at least 4KiB");
        }
        if !log.audit_file.as_os_str().is_empty() && log.audit_file == log.file {
            errors.add(
                "log.audit-file",
                format_args!("{:?}", log.audit_file),
                "another path than log.file",
            );
        }
        errors.within("log.old-files-max", log.old_files_max, 1, 1000);
        if let Err(reason) = base::log::check_filter(&log.level) {
            errors.add(
                "log.level",
                format_args!("{:?}", log.level),
                format_args!("a level such as \"info\", or a filter ({reason})"),
            );
        }
    }

    fn validate_members(&self, errors: &mut Errors) {
        let Config { server, pd, .. } = self;
        if server.role == Role::Store && pd.join.is_empty() {
            errors.add(
                "pd.join",
                "[]",
                "the address of a PD member, because server.role is \"store\"",
            );
        }
        let shown = format!("{:?}", pd.initial_cluster);
        let mut expected = |expected| errors.add("pd.initial-cluster", &shown, expected);
        // An existing member may have moved to an address that is not in the list.
        let is_new = !server.data_dir.join("pd/log").exists();
        let founders = pd.founders();
        let names: BTreeSet<&str> = founders.iter().map(|one| &*one.name).collect();
        let addrs: BTreeSet<&str> = founders.iter().map(|one| &*one.addr).collect();
        match founders.len() {
            _ if pd.initial_cluster.is_empty() => return,
            _ if server.role == Role::Store => expected("no value, because server.role is \"store\": use pd.join"),
            _ if !pd.join.is_empty() => {
                expected("no value, because pd.join is set: a member either starts a cluster or joins one")
            }
            count if count != pd.initial_cluster.len() => {
                expected("name=host:port for each member, such as \"pd-1=10.0.0.1:2379\"")
            }
            count if count > MEMBERS_MAX => expected("at most 7 PD members"),
            count if names.len() < count || addrs.len() < count => expected("unique names and addresses"),
            _ if is_new && !addrs.contains(pd.dial_address()) && !pd.peer_addr.is_empty() => {
                expected("an entry with this member's advertised peer address")
            }
            _ if is_new && !addrs.contains(pd.dial_address()) => {
                expected("an entry for this member that matches pd.advertise-addr or pd.addr")
            }
            _ => {}
        }
        for founder in &founders {
            errors.dial_address("pd.initial-cluster", &founder.addr);
        }
    }

    /// Settings that are valid but probably unintended, one line each.
    pub fn warnings(&self) -> Vec<String> {
        let Config { pd, raft, security, .. } = self;
        let mut warnings = Vec::new();
        if !self.ignored.is_empty() {
            warnings.push(format!(
                "ignoring settings that have no equivalent: {}",
                self.ignored.join(", ")
            ));
        }
        if self.server.role.has_store() {
            warnings.extend(self.memory_warning());
        }
        let is_small = raft.region_max_size.0 < merges::WHOLE_BYTES_MAX || raft.region_max_keys < merges::WHOLE_KEYS_MAX;
        if is_small && !pd.merge_after.0.is_zero() {
            warnings.push(format!(
                "pd.merge-after = {}: merged regions can exceed raft.region-max-size ({}) or raft.region-max-keys ({}) and split again; set it to \"0s\" on all PD members",
                pd.merge_after, raft.region_max_size, raft.region_max_keys
            ));
        }
        if security.encryption.master_key.is_set() && !security.encryption.is_on() {
            warnings.push("security.encryption.data-encryption-method is \"plaintext\": new data is not encrypted".into());
        }
        warnings
    }

    /// The access rules of the store's and PD's ports.
    pub fn access_policy(&self, security: &Security) -> Policy {
        Policy {
            names: security.names.clone(),
            tenants: security.tenants.clone(),
            allows_anonymous_admins: false,
            allowed_hosts: self.server.allowed_hosts.clone(),
            own_hosts: vec![
                self.server.advertise_addr.clone(),
                self.server.advertise_status_addr.clone(),
                self.pd.advertise_addr.clone(),
                self.pd.advertise_peer_addr.clone(),
            ],
        }
    }

    fn validate_security(&self, errors: &mut Errors) {
        let security = &self.security;
        if self.server.require_grants
            && let Some(obstacle) = security.grant_obstacle()
        {
            errors.add("server.require-grants", "true", format_args!("false, because {obstacle}"));
        }
        let paths = [
            ("security.ca-path", &security.ca_path),
            ("security.cert-path", &security.cert_path),
            ("security.key-path", &security.key_path),
        ];
        if !security.is_on() {
            let lists = [
                ("security.cert-allowed-cn", &security.cert_allowed_cn),
                ("security.peer-allowed-cn", &security.peer_allowed_cn),
                ("security.admin-allowed-cn", &security.admin_allowed_cn),
                ("security.metrics-allowed-cn", &security.metrics_allowed_cn),
            ];
            for (key, names) in lists.into_iter().filter(|(_, names)| !names.is_empty()) {
                errors.add(
                    key,
                    format_args!("{names:?}"),
                    "ca-path, cert-path and key-path to be set too",
                );
            }
            return;
        }
        let missing = paths.iter().filter(|(_, path)| path.as_os_str().is_empty());
        let missing: Vec<&str> = missing.map(|(key, _)| *key).collect();
        missing
            .iter()
            .for_each(|key| errors.add(key, "\"\"", "a file, because TLS requires ca-path, cert-path and key-path"));
        if !missing.is_empty() {
            return;
        }
        let (certificate, authority) = (security.cert_path.clone().into(), security.ca_path.clone().into());
        match Security::open(security, false).and_then(|_| tls::NodeCertificate::load(&certificate, &authority)) {
            Ok(certificate) => self.validate_certificate(&certificate, errors),
            Err(error) => errors.0.push(format!("security: {}", base::log::chain(&error))),
        }
    }

    fn validate_transport(&self, errors: &mut Errors) {
        let transport = &self.transport;
        errors.within("transport.queue-max", transport.queue_max, 128, 1_048_576);
        if transport.snapshot_rate.0 > 0 {
            errors.at_least("transport.snapshot-rate", transport.snapshot_rate, ByteSize::mib(1));
        }
        errors.within("transport.snapshots-max", transport.snapshots_max, 0, 64);
    }

    /// Serializes the configuration as TOML.
    pub fn to_toml(&self) -> String {
        toml::to_string(self).expect("every option has a TOML form")
    }
}

#[cfg(test)]
mod tests;
