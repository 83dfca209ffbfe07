//! The flags and settings of `tikv-server`.

use base::{ByteSize, TimeSpan};
use clap::Args;

use super::{CommonArgs, Translation, check_not_upstream_data};
use crate::config::{ApiVersion, Config, Role};
use crate::failure::Failure;

pub(super) const RENAMED: &[(&str, &str)] = &[
    ("slow-log-threshold", "log.slow-threshold"),
    ("server.addr", "server.addr"),
    ("server.advertise-addr", "server.advertise-addr"),
    ("server.status-addr", "server.status-addr"),
    ("server.advertise-status-addr", "server.advertise-status-addr"),
    ("server.grpc-concurrency", "server.grpc-threads"),
    ("server.concurrent-send-snap-limit", "transport.snapshots-max"),
    ("server.raft-client-queue-size", "transport.queue-max"),
    ("readpool.unified.max-thread-count", "read-pool.threads"),
    ("storage.data-dir", "server.data-dir"),
    ("storage.reserve-space", "server.disk-reserve"),
    ("storage.ttl-check-poll-interval", "server.expired-sweep"),
    ("raftstore.capacity", "server.capacity"),
    ("raftstore.raft-base-tick-interval", "raft.tick"),
    ("raftstore.raft-election-timeout-ticks", "raft.election-ticks"),
    ("raftstore.raft-heartbeat-ticks", "raft.heartbeat-ticks"),
    ("raftstore.raft-store-max-leader-lease", "raft.lease"),
    ("raftstore.raft-entry-max-size", "raft.entry-max"),
    ("raftstore.raft-max-size-per-msg", "raft.message-max"),
    ("raftstore.raft-max-inflight-msgs", "raft.inflight-max"),
    ("raftstore.raft-log-gc-count-limit", "raft.log-entries-max"),
    ("raftstore.raft-log-gc-size-limit", "raft.log-bytes-max"),
    ("raftstore.pd-heartbeat-tick-interval", "raft.region-heartbeat"),
    ("raftstore.store-pool-size", "raft.raft-threads"),
    ("raftstore.apply-pool-size", "raft.apply-threads"),
    ("coprocessor.region-split-size", "raft.region-split-size"),
    ("coprocessor.region-max-size", "raft.region-max-size"),
    ("coprocessor.region-split-keys", "raft.region-split-keys"),
    ("coprocessor.region-max-keys", "raft.region-max-keys"),
    ("raft-engine.target-file-size", "raft-log.file-size"),
    ("raft-engine.purge-threshold", "raft-log.purge-threshold"),
    ("split.qps-threshold", "server.split-qps"),
    ("split.byte-threshold", "server.split-byte-rate"),
    ("security.ca-path", "security.ca-path"),
];

/// Sizes for which zero selects the default.
pub(super) const SIZES: &[(&str, &str)] = &[
    ("storage.block-cache.capacity", "engine.cache-size"),
    ("server.snap-max-write-bytes-per-sec", "transport.snapshot-rate"),
    ("server.snap-io-max-bytes-per-sec", "transport.snapshot-rate"),
    ("server.end-point-memory-quota", "read-pool.memory"),
];

/// Run a store with the flags and configuration file of TiKV.
#[derive(Clone, Debug, Args)]
pub struct TikvArgs {
    /// Comma-separated PD addresses [default: 127.0.0.1:2379].
    #[arg(
        long,
        visible_alias = "pd",
        alias = "pd-endpoint",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    pd_endpoints: Option<Vec<String>>,
    /// Listen address [default: 127.0.0.1:20160].
    #[arg(short = 'A', long, value_name = "IP:PORT")]
    addr: Option<String>,
    /// Address that clients and other nodes use [default: --addr].
    #[arg(long, value_name = "HOST:PORT")]
    advertise_addr: Option<String>,
    /// Listen address for status, metrics and profiles [default: 127.0.0.1:20180].
    #[arg(long, value_name = "IP:PORT")]
    status_addr: Option<String>,
    /// Status address that other nodes use [default: --status-addr].
    #[arg(long, value_name = "HOST:PORT")]
    advertise_status_addr: Option<String>,
    /// Data directory [default: ./ferrite-data].
    #[arg(short = 's', long, alias = "store", value_name = "DIR")]
    data_dir: Option<String>,
    /// Disk space that the store may use, such as 500GB [default: the whole disk].
    #[arg(long, value_name = "SIZE")]
    capacity: Option<String>,
    /// Location labels, such as zone=z1,host=h1.
    #[arg(long, alias = "label", value_name = "KEY=VALUE", value_delimiter = ',')]
    labels: Option<Vec<String>>,
    #[command(flatten)]
    pub common: CommonArgs,
}

impl TikvArgs {
    /// Translates and validates the flags and the file.
    pub fn into_config(self) -> Result<Config, Failure> {
        let mut settings = self.common.begin()?;
        settings.flag("pd.endpoints", self.pd_endpoints);
        settings.flag("server.addr", self.addr);
        settings.flag("server.advertise-addr", self.advertise_addr);
        settings.flag("server.status-addr", self.status_addr);
        settings.flag("server.advertise-status-addr", self.advertise_status_addr);
        settings.flag("storage.data-dir", self.data_dir);
        settings.flag("raftstore.capacity", self.capacity);

        let labels = settings
            .take_all::<String>("server.labels.")
            .into_iter()
            .map(|(key, value)| format!("{key}={value}"));
        let Config { server, pd, .. } = settings.config();
        server.role = Role::Store;
        server.labels = self.labels.unwrap_or_else(|| labels.collect());
        pd.join = vec![pd.addr.clone()];
        settings.rename(RENAMED);
        settings.check_scheme("pd.endpoints");
        settings.rename(&[("pd.endpoints", "pd.join")]);
        translate_api_version(&mut settings);
        translate_sizes(&mut settings);
        translate_timing(&mut settings);

        let config = settings.finish()?;
        check_not_upstream_data(&config.server.data_dir, &["db/CURRENT", "last_tikv.toml"])?;
        Ok(config)
    }
}

fn translate_api_version(settings: &mut Translation) {
    let has_ttl = settings.take("storage.enable-ttl").unwrap_or(false);
    settings.config().server.api_version = match settings.take("storage.api-version").unwrap_or(1) {
        1 if has_ttl => ApiVersion::V1Ttl,
        1 => ApiVersion::V1,
        2 => ApiVersion::V2,
        other => return settings.reject("storage.api-version", &format!("expected 1 or 2, found {other}")),
    };
}

/// Also derives the limits that the file leaves out from those that it sets.
fn translate_sizes(settings: &mut Translation) {
    for (key, option) in SIZES {
        if let Some(size) = settings.take::<ByteSize>(key).filter(|size| size.0 > 0) {
            settings.set(key, option, size.to_string());
        }
    }
    let [has_max_size, has_max_keys] = ["raft.region-max-size", "raft.region-max-keys"].map(|option| settings.has_set(option));
    let Config { raft, raft_log, .. } = settings.config();
    if !has_max_size {
        raft.region_max_size = ByteSize(raft.region_split_size.0 / 2 * 3);
    }
    if !has_max_keys {
        raft.region_max_keys = (raft.region_split_keys / 2 * 3).min(i64::MAX as u64);
    }
    raft_log.purge_threshold = raft_log.purge_threshold.max(ByteSize(raft_log.file_size.0.saturating_mul(4)));
}

fn translate_timing(settings: &mut Translation) {
    let counts_ticks = settings.has_set("raft.election-ticks") || settings.has_set("raft.heartbeat-ticks");
    if counts_ticks && !settings.has_set("raft.tick") {
        // The counts refer to TiKV's default tick.
        settings.config().raft.tick = TimeSpan::secs(1);
    }
    let hibernates = settings.take("raftstore.hibernate-regions").unwrap_or(true);
    let raft = &mut settings.config().raft;
    // TiKV allows a lease that is one tick longer. A shorter lease is always safe.
    raft.lease = raft.lease.min(TimeSpan(raft.lease_max()));
    raft.hibernate_after = if hibernates {
        raft.hibernate_after.max(TimeSpan(raft.lease_max().saturating_mul(4)))
    } else {
        TimeSpan::secs(0)
    };
}
