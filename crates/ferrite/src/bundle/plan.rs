//! [`Plan`]: the description of a cluster, from which each node's configuration follows.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use toml::Value;

use super::zones::Zones;
use super::{CONFIG_DIR, DATA_DIR};
use crate::config::ApiVersion;

pub const PD_PORT: u16 = 2379;
pub const ENTRY_PORT: u16 = 2370;
const STORE_PORT: u16 = 20160;
const STATUS_PORT: u16 = 20180;

/// The common names with the admin role and the metrics role.
pub const ADMIN: &str = "admin";
pub const MONITOR: &str = "prometheus";

const HEADER: &str = "# Written by `ferrite bundle install`, which keeps your edits when you repeat it.";

/// The content of `cluster.toml`. It has no `Debug`, because a URL may contain credentials.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Plan {
    pub api_version: ApiVersion,
    /// Each runs a store.
    pub hosts: Vec<String>,
    /// The hosts that also run a PD member.
    pub pd_members: Vec<String>,
    /// The agents' destination.
    pub backup_to: Option<String>,
    /// Every host that was ever listed. It distinguishes a removed host from one that an old copy of the plan lacks.
    #[serde(default)]
    pub known_hosts: BTreeSet<String>,
    /// Release 0.5.0 reads only a plan without zones.
    #[serde(default, skip_serializing_if = "Zones::is_empty")]
    pub zones: Zones,
}

impl Plan {
    pub fn check(&self) -> Result<()> {
        for (index, host) in self.hosts.iter().enumerate() {
            check_host(host)?;
            let is_repeated = self.hosts[..index].iter().any(|other| other.eq_ignore_ascii_case(host));
            ensure!(!is_repeated, "the host {host} is listed twice");
        }
        ensure!(
            !self.pd_members.is_empty() && self.pd_members.iter().all(|member| self.hosts.contains(member)),
            "pd-members = {:?}: expected some of the hosts",
            self.pd_members
        );
        if let Some(url) = &self.backup_to {
            ensure!(
                url.starts_with('/') || url.contains("://"),
                "--backup-to must be an absolute path, or start with s3://, gs:// or azure://"
            );
            backup::Location::parse(url)?;
        }
        Ok(())
    }

    /// Returns the address of this port on each PD member.
    pub fn members(&self, port: u16) -> Vec<String> {
        self.pd_members.iter().map(|host| address(host, port)).collect()
    }

    pub fn server_config(&self, host: &str) -> String {
        let is_member = self.pd_members.iter().any(|member| member == host);
        let [store, status, entry] = [STORE_PORT, STATUS_PORT, ENTRY_PORT].map(|port| listener(host, port));
        let pd = if is_member {
            self.member_settings(host)
        } else {
            format!("join = {}", Value::from(self.members(PD_PORT)))
        };
        let zone = self.zones.of(host).map(|zone| format!("zone={zone}"));
        let backup = self.backup_to.as_deref().filter(|url| url.starts_with('/'));
        let backup = backup.map(|dir| format!("\n[backup]\nlocal-dir = {}\n", Value::from(dir)));
        format!(
            r#"{HEADER}

[server]
role = "{role}"
api-version = "{api_version}"
data-dir = "{DATA_DIR}"
addr = "{store}"
advertise-addr = "{advertised_store}"
entry-addr = "{entry}"
status-addr = "{status}"
advertise-status-addr = "{advertised_status}"
labels = {labels}

[pd]
{pd}
{backup}
[security]
{certificates}
peer-allowed-cn = {peers}
admin-allowed-cn = ["{ADMIN}"]
metrics-allowed-cn = ["{MONITOR}"]

[security.encryption]
master-key = {{ type = "file", path = "{CONFIG_DIR}/master.key" }}
"#,
            role = if is_member { "all" } else { "store" },
            api_version = self.api_version.name(),
            advertised_store = address(host, STORE_PORT),
            advertised_status = address(host, STATUS_PORT),
            labels = Value::from(Vec::from_iter(zone.into_iter().chain([format!("host={}", label(host))]))),
            backup = backup.unwrap_or_default(),
            certificates = certificate_settings(host),
            peers = Value::from(self.hosts.clone()),
        )
    }

    /// The agent uses the node's certificate, whose role includes that of an admin.
    pub fn agent_config(&self, host: &str) -> String {
        let (members, certificates) = (Value::from(self.members(PD_PORT)), certificate_settings(host));
        let name = String::from_iter(label(host).chars().take(pd::backups::NAME_BYTES_MAX));
        let mut text = format!("{HEADER}\n\n[agent]\nname = \"{name}\"\npd-addr = {members}\n{certificates}\n");
        if let Some(url) = self.backup_to.as_deref().map(Value::from) {
            text += &format!("\n[[destinations]]\nname = \"backups\"\nurl = {url}\n");
            text += &format!("encryption-key-file = \"{CONFIG_DIR}/backup.key\"\n");
        }
        text
    }

    fn member_settings(&self, host: &str) -> String {
        let founders = (1..)
            .zip(self.members(PD_PORT))
            .map(|(number, address)| format!("pd-{number}={address}"));
        format!(
            "addr = \"{}\"\nadvertise-addr = \"{}\"\ninitial-cluster = {}\nlocation-labels = {}",
            listener(host, PD_PORT),
            address(host, PD_PORT),
            Value::from(Vec::from_iter(founders)),
            Value::from(if self.zones.is_empty() {
                vec!["host"]
            } else {
                vec!["zone", "host"]
            })
        )
    }
}

/// A host also names files and a certificate, and appears in TOML without escapes.
pub fn check_host(host: &str) -> Result<()> {
    let is_label = |label: &str| {
        label.starts_with(char::is_alphanumeric)
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let is_valid = match host.parse::<IpAddr>() {
        Ok(ip) => !ip.is_unspecified(),
        Err(_) => host.len() <= 200 && host.split('.').all(is_label),
    };
    ensure!(is_valid, "{host:?} is not a host name or IP address without a port");
    ensure!(
        ![ADMIN, MONITOR, "ca", "master", "backup"].contains(&host.to_lowercase().as_str()),
        "the name {host} is reserved; use the host's full name or its IP address"
    );
    Ok(())
}

fn certificate_settings(host: &str) -> String {
    format!("ca-path = \"{CONFIG_DIR}/ca.pem\"\ncert-path = \"{CONFIG_DIR}/{host}.pem\"\nkey-path = \"{CONFIG_DIR}/{host}.key\"")
}

/// Labels and the names of agents cannot contain the colons of an IPv6 address.
fn label(host: &str) -> String {
    host.trim_matches(':').replace(':', "-")
}

fn address(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// A node with a loopback address listens only there, so that several can share a machine.
fn listener(host: &str, port: u16) -> SocketAddr {
    let ip = match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => ip,
        Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ if host == "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    };
    SocketAddr::new(ip, port)
}
