//! The flags and settings of `pd-server`.

use clap::Args;
use pd::settings::SETTINGS;
use toml::Value;

use super::{CommonArgs, Translation, check_not_upstream_data};
use crate::config::{Config, Role, strip_scheme};
use crate::failure::Failure;

pub(super) const RENAMED: &[(&str, &str)] = &[
    ("name", "pd.name"),
    ("data-dir", "server.data-dir"),
    ("replication.max-replicas", "pd.replicas"),
    ("replication.location-labels", "pd.location-labels"),
    ("security.cacert-path", "security.ca-path"),
];

pub(super) const URLS: &[(&str, &str)] = &[
    ("client-urls", "pd.addr"),
    ("advertise-client-urls", "pd.advertise-addr"),
    ("peer-urls", "pd.peer-addr"),
    ("advertise-peer-urls", "pd.advertise-peer-addr"),
];

/// Run a PD member with the flags and configuration file of TiKV's PD.
#[derive(Clone, Debug, Args)]
pub struct PdArgs {
    /// Name of this member [default: derived from its address].
    #[arg(long)]
    name: Option<String>,
    /// Data directory [default: ./default.NAME, or ./default.pd without --name].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Listen URL for clients [default: 127.0.0.1:2379].
    #[arg(long, value_name = "URL")]
    client_urls: Option<String>,
    /// URL that clients use [default: --client-urls].
    #[arg(long, value_name = "URL")]
    advertise_client_urls: Option<String>,
    /// Listen URL for other members [default: 127.0.0.1:2380].
    #[arg(long, value_name = "URL")]
    peer_urls: Option<String>,
    /// URL that other members use [default: --peer-urls].
    #[arg(long, value_name = "URL")]
    advertise_peer_urls: Option<String>,
    /// Comma-separated names and peer URLs of all initial members.
    #[arg(long, value_name = "NAME=URL")]
    initial_cluster: Option<String>,
    /// Comma-separated client URLs of the cluster to join.
    #[arg(long, value_name = "URL")]
    join: Option<String>,
    /// Listen address for status, metrics and profiles [default: none].
    #[arg(long, value_name = "IP:PORT")]
    status_addr: Option<String>,
    /// CA certificate (PEM). Enables mutual TLS on every port.
    #[arg(long, value_name = "FILE")]
    cacert: Option<String>,
    /// Certificate of this process (PEM).
    #[arg(long, value_name = "FILE")]
    cert: Option<String>,
    /// Private key of the certificate (PEM).
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
    #[arg(long, hide = true)]
    force_new_cluster: bool,
    #[command(flatten)]
    pub common: CommonArgs,
}

impl PdArgs {
    /// Translates and validates the flags and the file.
    pub fn into_config(self) -> Result<Config, Failure> {
        let mut settings = self.common.begin()?;
        settings.flag("name", self.name);
        settings.flag("data-dir", self.data_dir);
        settings.flag("client-urls", self.client_urls);
        settings.flag("advertise-client-urls", self.advertise_client_urls);
        settings.flag("peer-urls", self.peer_urls);
        settings.flag("advertise-peer-urls", self.advertise_peer_urls);
        settings.flag("initial-cluster", self.initial_cluster);
        settings.flag("join", self.join);
        settings.flag("ferrite.server.status-addr", self.status_addr);
        settings.flag("security.cacert-path", self.cacert);
        settings.flag("ferrite.security.cert-path", self.cert);
        settings.flag("ferrite.security.key-path", self.key);
        settings.flag("force-new-cluster", self.force_new_cluster.then_some(true));

        settings.rename(RENAMED);
        apply_defaults(&mut settings);
        translate_members(&mut settings);
        translate_schedule(&mut settings);
        reject_unsupported(&mut settings);

        let config = settings.finish()?;
        check_not_upstream_data(&config.server.data_dir, &["member/wal"])?;
        Ok(config)
    }
}

fn apply_defaults(settings: &mut Translation) {
    let has_data_dir = settings.has_set("server.data-dir");
    let Config { server, pd, .. } = settings.config();
    server.role = Role::Pd;
    // The default port belongs to a store on the same machine.
    server.status_addr.clear();
    pd.peer_addr = "127.0.0.1:2380".into();
    if !has_data_dir {
        server.data_dir = format!("default.{}", if pd.name.is_empty() { "pd" } else { &pd.name }).into();
    }
}

fn translate_members(settings: &mut Translation) {
    for (key, option) in URLS {
        settings.check_scheme(key);
        match settings.take(key).map(split_list).as_deref() {
            None => {}
            Some([url]) => settings.set(key, option, strip_scheme(url)),
            Some(_) => settings.reject(key, "expected one URL; to serve several interfaces, listen on 0.0.0.0"),
        }
    }
    for (key, option) in [("initial-cluster", "pd.initial-cluster"), ("join", "pd.join")] {
        settings.check_scheme(key);
        settings.convert(key, option, split_list);
    }
    match settings.take::<String>("initial-cluster-state").as_deref() {
        None | Some("new") => {}
        Some("existing") => {
            let pd = &mut settings.config().pd;
            pd.join.extend(pd.founders().into_iter().map(|member| member.addr));
            pd.initial_cluster.clear();
            if pd.join.is_empty() {
                settings.reject("initial-cluster-state", "\"existing\" requires initial-cluster or join");
            }
        }
        Some(_) => settings.reject("initial-cluster-state", "expected \"new\" or \"existing\""),
    }
}

fn translate_schedule(settings: &mut Translation) {
    for name in SETTINGS.iter().map(|setting| setting.name) {
        let assignment = settings.take(&format!("schedule.{name}")).map(|value| match value {
            Value::String(text) => format!("{name}={text}"),
            other => format!("{name}={other}"),
        });
        settings.config().pd.schedule.extend(assignment);
    }
    // Placement rules are always enabled, and the default rule behaves like none.
    settings.take::<bool>("replication.enable-placement-rules");
}

fn reject_unsupported(settings: &mut Translation) {
    const USE_RULES: &str = "Ferrite cannot enforce this; remove it, and use placement rules with label constraints";
    settings.require("replication.isolation-level", "", USE_RULES);
    settings.require("replication.strictly-match-label", false, USE_RULES);
    settings.require(
        "replication-mode.replication-mode",
        "majority",
        "only \"majority\" is supported",
    );
    settings.require(
        "force-new-cluster",
        false,
        "use `ferrite ctl offline unsafe-recover-pd` instead",
    );
}

fn split_list(text: String) -> Vec<String> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
        .map(str::to_owned)
        .collect()
}
