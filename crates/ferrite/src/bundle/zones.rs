//! The zones of a plan's hosts, and the choice of PD's members among them.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

pub const PD_MEMBERS: usize = 3;
const NAME_BYTES_MAX: usize = 63;

/// One `--zone` argument.
#[derive(Clone, Debug)]
pub struct ZoneArg {
    zone: String,
    hosts: Vec<String>,
}

impl FromStr for ZoneArg {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<ZoneArg> {
        let (zone, hosts) = text
            .split_once('=')
            .context("expected a zone and its hosts, such as z1=db-1,db-2")?;
        Ok(ZoneArg {
            zone: zone.to_owned(),
            hosts: hosts.split(',').map(str::to_owned).collect(),
        })
    }
}

/// The zone of each host. Either all hosts have one, or none.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Zones(BTreeMap<String, String>);

impl Zones {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn of(&self, host: &str) -> Option<&String> {
        self.0.get(host)
    }

    pub fn rename(&mut self, old: &str, new: &str) {
        if let Some(zone) = self.0.remove(old) {
            self.0.insert(new.to_owned(), zone);
        }
    }

    /// Applies the arguments, drops the hosts that have left the plan, and checks the result.
    pub fn update(&mut self, hosts: &[String], args: &[ZoneArg]) -> Result<()> {
        let mut seen = BTreeSet::new();
        for (zone, host) in args
            .iter()
            .flat_map(|arg| arg.hosts.iter().map(move |host| (&arg.zone, host)))
        {
            ensure!(
                hosts.contains(host),
                "--zone {zone} names {host:?}, which is not one of the hosts; to add it, list it as a host too"
            );
            ensure!(seen.insert(host), "--zone names the host {host} twice");
            self.0.insert(host.clone(), zone.clone());
        }
        for host in hosts.iter().filter(|_| !self.is_empty()) {
            let advice = || format!("the host {host} has no zone, so it would get no replicas; add --zone ZONE={host}");
            let zone = self.of(host).with_context(advice)?;
            let is_plain = zone
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
            ensure!(
                is_plain && (1..=NAME_BYTES_MAX).contains(&zone.len()),
                "the zone {zone:?} must have 1 to {NAME_BYTES_MAX} letters, digits, hyphens, underscores or dots"
            );
        }
        self.0.retain(|host, _| hosts.contains(host));
        Ok(())
    }

    /// Takes the first host of each zone, then the second, and so on.
    pub fn choose_members(&self, hosts: &[String]) -> Vec<String> {
        let rank = |at: &usize| {
            hosts[..*at]
                .iter()
                .filter(|host| self.of(host) == self.of(&hosts[*at]))
                .count()
        };
        let mut chosen = Vec::from_iter(0..hosts.len());
        chosen.sort_by_cached_key(rank);
        // Two members would tolerate no more failures than one.
        chosen.truncate(if hosts.len() < PD_MEMBERS { 1 } else { PD_MEMBERS });
        chosen.sort_unstable();
        chosen.into_iter().map(|at| hosts[at].clone()).collect()
    }

    /// Returns a zone without which `members` have no majority.
    pub fn needed_by(&self, members: &[String]) -> Option<&String> {
        let held = |zone| members.iter().filter(|member| self.of(member) == Some(zone)).count();
        self.0.values().find(|zone| 2 * held(*zone) >= members.len())
    }
}
