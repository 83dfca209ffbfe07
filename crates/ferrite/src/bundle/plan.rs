//! [`Plan`]: the description of a cluster, from which each node's configuration follows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use toml::Value;

use super::zones::{PD_MEMBERS, Zones};
use super::{CONFIG_DIR, DATA_DIR};
use crate::config::{ApiVersion, MEMBERS_MAX};

pub const PD_PORT: u16 = 2379;
pub const ENTRY_PORT: u16 = 2370;
const STORE_PORT: u16 = 20160;
const STATUS_PORT: u16 = 20180;

/// The common names with the admin role and the metrics role.
pub const ADMIN: &str = "admin";
pub const MONITOR: &str = "prometheus";

/// The name of the primary in the configuration of a standby's agents.
pub const SOURCE: &str = "primary";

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
    /// Set in the plans of release 0.6.0, whose clusters need `server.require-grants` until their upgrade is finished.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub require_grants: bool,
    /// The hosts of this cluster's standbys, which are admins here.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub standby_hosts: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "Zones::is_empty")]
    pub zones: Zones,
    /// The PD members whose name does not follow from their position in `pd_members`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pd_names: BTreeMap<String, String>,
    /// The current name of a host, by each former one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub renamed: BTreeMap<String, String>,
    /// How often each removed host was added again. It distinguishes that from an old copy of the plan, which still lists the host.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub returns: BTreeMap<String, u32>,
    pub primary: Option<Source>,
}

/// The cluster of which this one can be a standby.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub struct Source {
    pub pd_addr: Vec<String>,
    /// The hosts of this cluster that it lists as admins.
    pub agents: Vec<String>,
}

impl Source {
    /// Returns true if this is the cluster of `plan`, at its present or its former hosts.
    pub fn is_of(&self, plan: &Plan) -> bool {
        let mut hosts = plan.hosts.iter().chain(&plan.known_hosts);
        hosts.any(|host| self.pd_addr.contains(&address(host, PD_PORT)))
    }
}

impl Plan {
    /// Starts the plan of a new cluster.
    pub fn new(api_version: ApiVersion) -> Plan {
        Plan {
            api_version,
            hosts: Vec::new(),
            pd_members: Vec::new(),
            backup_to: None,
            known_hosts: BTreeSet::new(),
            require_grants: false,
            standby_hosts: BTreeSet::new(),
            zones: Zones::default(),
            pd_names: BTreeMap::new(),
            renamed: BTreeMap::new(),
            returns: BTreeMap::new(),
            primary: None,
        }
    }

    /// A new host comes last, because the other nodes must allow a name before its node starts.
    pub fn add_host(&mut self, host: &str) {
        if !self.known_hosts.insert(host.to_owned()) {
            let count = self.returns.entry(host.to_owned()).or_default();
            *count = count.saturating_add(1);
        }
        self.renamed.remove(host);
        self.hosts.push(host.to_owned());
    }

    /// Accepts a host that was removed earlier.
    pub fn remove_host(&mut self, host: &str) -> Result<()> {
        self.known_hosts.extend(self.hosts.clone());
        ensure!(
            self.known_hosts.contains(host),
            "{host:?} is not one of the hosts {:?}",
            self.hosts
        );
        ensure!(
            self.pd_members != [host],
            "{host} runs the only PD member; first add another with `ferrite bundle create --pd-member HOST`"
        );
        self.hosts.retain(|other| other != host);
        self.edit_members(|members| members.retain(|(member, _)| member != host));
        self.zones.update(&self.hosts, &[])
    }

    pub fn rename_host(&mut self, old: &String, new: &String) -> Result<()> {
        if self.renamed.get(old) == Some(new) {
            return Ok(());
        }
        ensure!(
            self.hosts.contains(old),
            "--rename: {old:?} is not one of the hosts {:?}",
            self.hosts
        );
        ensure!(
            !self.hosts.contains(new),
            "--rename: {new} is already a host; if it was added by mistake, retire it first"
        );
        let rename = |host: &mut String| {
            if host == old {
                host.clone_from(new);
            }
        };
        self.hosts.retain(|host| host != old);
        self.add_host(new);
        self.edit_members(|members| members.iter_mut().for_each(|(host, _)| rename(host)));
        self.zones.rename(old, new);
        self.renamed.values_mut().for_each(rename);
        self.renamed.insert(old.clone(), new.clone());
        Ok(())
    }

    pub fn former_names(&self, host: &str) -> Vec<String> {
        Vec::from_iter(
            self.renamed
                .iter()
                .filter(|(_, new)| *new == host)
                .map(|(old, _)| old.clone()),
        )
    }

    pub fn add_member(&mut self, host: &String) {
        if self.pd_members.contains(host) {
            return;
        }
        self.edit_members(|members| {
            let mut names = (members.len()..=2 * members.len()).map(member_name);
            let free = names.find(|name| members.iter().all(|(_, used)| used != name));
            members.push((host.clone(), free.expect("there are more names than members")));
        });
    }

    /// Describes a failure that PD would not survive.
    pub fn warning(&self) -> Option<String> {
        if self.pd_members.len() < PD_MEMBERS {
            return Some(format!(
                "Warning: with fewer than {PD_MEMBERS} PD members, the cluster stops when one of them fails. Add one with \
                 `ferrite bundle create --pd-member HOST`."
            ));
        }
        let zone = self.zones.needed_by(&self.pd_members)?;
        Some(format!(
            "Warning: PD has no majority without the zone {zone}. Its members need three zones; see docs/operate/place-replicas.md."
        ))
    }

    pub fn check(&self) -> Result<()> {
        for (index, host) in self.hosts.iter().enumerate() {
            check_host(host)?;
            let is_repeated = self.hosts[..index].iter().any(|other| other.eq_ignore_ascii_case(host));
            ensure!(!is_repeated, "the host {host} is listed twice");
        }
        ensure!(
            (1..=MEMBERS_MAX).contains(&self.pd_members.len())
                && self.pd_members.iter().all(|member| self.hosts.contains(member)),
            "pd-members = {:?}: expected 1 to {MEMBERS_MAX} of the hosts",
            self.pd_members
        );
        self.known_hosts
            .iter()
            .chain(self.renamed.keys())
            .try_for_each(|host| check_host(host))?;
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
{grants}
[pd]
{pd}
{backup}
[security]
{certificates}
peer-allowed-cn = {peers}
admin-allowed-cn = {admins}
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
            grants = if self.require_grants { "require-grants = true\n" } else { "" },
            admins = Value::from(Vec::from_iter(
                [ADMIN].into_iter().chain(self.standby_hosts.iter().map(String::as_str))
            )),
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
        if let Some(primary) = &self.primary
            && primary.agents.iter().any(|agent| agent == host)
        {
            let members = Value::from(primary.pd_addr.clone());
            text += &format!("\n[[sources]]\nname = \"{SOURCE}\"\npd-addr = {members}\n{certificates}\n");
        }
        text
    }

    /// Returns the host and the name of each PD member.
    fn named_members(&self) -> Vec<(String, String)> {
        let name = |at, host| self.pd_names.get(host).cloned().unwrap_or_else(|| member_name(at));
        Vec::from_iter(
            self.pd_members
                .iter()
                .enumerate()
                .map(|(at, host)| (host.clone(), name(at, host))),
        )
    }

    /// A member keeps its name when its position changes, because PD identifies one that has lost its disk by that name.
    fn edit_members(&mut self, edit: impl FnOnce(&mut Vec<(String, String)>)) {
        let mut members = self.named_members();
        edit(&mut members);
        self.pd_members = members.iter().map(|(host, _)| host.clone()).collect();
        let displaced = members
            .into_iter()
            .enumerate()
            .filter(|(at, (_, name))| *name != member_name(*at));
        self.pd_names = displaced.map(|(_, member)| member).collect();
    }

    fn member_settings(&self, host: &str) -> String {
        let founders = self.named_members().into_iter();
        let founders = founders.map(|(host, name)| format!("{name}={}", address(&host, PD_PORT)));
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

fn member_name(position: usize) -> String {
    format!("pd-{}", position + 1)
}

fn certificate_settings(host: &str) -> String {
    format!("ca-path = \"{CONFIG_DIR}/ca.pem\"\ncert-path = \"{CONFIG_DIR}/{host}.pem\"\nkey-path = \"{CONFIG_DIR}/{host}.key\"")
}

/// Labels and the names of agents cannot contain the colons of an IPv6 address.
fn label(host: &str) -> String {
    host.trim_matches(':').replace(':', "-")
}

pub fn address(host: &str, port: u16) -> String {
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
