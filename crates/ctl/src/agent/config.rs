//! The agent's configuration, which maps the names in the schedules to addresses, credentials and keys.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use backup::Location;
use base::log::LogFormat;
use base::options::SectionDoc;
use base::section;
use clap::{Args as _, FromArgMatches};
use crypto::{KeySource, MasterKey};
use pd::backups::{NAME_BYTES_MAX, PLACES_MAX, SCHEDULES_MAX, TEXT_BYTES_MAX, check_name};
use proto::ferrite_agent::{Agent, Place};
use serde::{Deserialize, Serialize};

use crate::Args;

const SECTIONS: [SectionDoc; 3] = [AgentConfig::DOC, Destination::DOC, Source::DOC];

section! { "agent",
    /// The agent, and the cluster whose schedules it runs.
    pub struct AgentConfig {
        /// The agent's name in results and in the status. Empty selects the host name.
        pub name: String = String::new(),
        /// The PD addresses or an entry port, each as `host:port`.
        pub pd_addr: Vec<String> = vec!["127.0.0.1:2379".to_owned()],
        /// The CA certificate of the cluster (PEM). Empty disables TLS.
        pub ca_path: String = String::new(),
        /// The agent's certificate (PEM). It needs the admin role.
        pub cert_path: String = String::new(),
        /// The private key of that certificate (PEM).
        pub key_path: String = String::new(),
        /// The backups and prunes that this agent runs at once. From 1 to 64.
        pub max_jobs: u32 = 2,
        /// The log backups and standbys that this agent runs at once. From 1 to 64.
        pub max_followers: u32 = 8,
        /// The format of the log on standard error: `text` or `json`.
        pub log_format: LogFormat = LogFormat::Text,
    }
}

section! { "destinations",
    /// A place for backups. Repeat the section for each one.
    pub struct Destination {
        /// The name that a schedule passes to `--to`.
        pub name: String = String::new(),
        /// The absolute path of a shared directory, or a URL that starts with `s3://`, `gs://` or `azure://`. Credentials come
        /// from its parameters or from the agent's environment. Each schedule has a directory of its name below it.
        pub url: String = String::new(),
        /// A file with 64 hexadecimal digits, which encrypt the backups. Empty disables encryption.
        pub encryption_key_file: String = String::new(),
    }
}

section! { "sources",
    /// A cluster of which the agent's own cluster can be a standby. Repeat the section for each one.
    pub struct Source {
        /// The name that a schedule passes to `--standby-of`.
        pub name: String = String::new(),
        /// The source's PD addresses or an entry port, each as `host:port`.
        pub pd_addr: Vec<String> = Vec::new(),
        /// The CA certificate of the source (PEM). Empty disables TLS.
        pub ca_path: String = String::new(),
        /// A certificate with the admin role in the source (PEM).
        pub cert_path: String = String::new(),
        /// The private key of that certificate (PEM).
        pub key_path: String = String::new(),
    }
}

/// It has no `Debug`, because a URL may contain credentials.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    pub agent: AgentConfig,
    pub destinations: Vec<Destination>,
    pub sources: Vec<Source>,
}

impl Config {
    pub fn load(path: &Path) -> Result<Config> {
        Ok(config_file::Source::read(path)?.parse(&SECTIONS)?)
    }

    /// Returns what PD may know of the agent, without its ID. The error has one line for each invalid value.
    pub fn check(&self) -> Result<Agent> {
        let (agent, mut errors) = (&self.agent, Vec::new());
        let name = if agent.name.is_empty() {
            host_name()
        } else {
            agent.name.clone()
        };
        errors.extend(check_name("agent.name", &name).err().map(|error| error.to_string()));
        let connection = check_connection(&agent.pd_addr, [&agent.ca_path, &agent.cert_path, &agent.key_path]);
        errors.extend(connection.err().map(|error| format!("agent: {error:#}")));
        for (key, count) in [("max-jobs", agent.max_jobs), ("max-followers", agent.max_followers)] {
            if !(1..=SCHEDULES_MAX).contains(&(count as usize)) {
                errors.push(format!("agent.{key} = {count}: expected 1 to {SCHEDULES_MAX}"));
            }
        }
        if self.destinations.len() + self.sources.len() > PLACES_MAX {
            errors.push(format!("expected at most {PLACES_MAX} [[destinations]] and [[sources]]"));
        }
        let destinations = self.destinations.iter().map(|one| ("destination", &one.name, one.place()));
        let sources = self.sources.iter().map(|one| ("source", &one.name, one.place()));
        let (mut places, mut names) = (Vec::new(), BTreeSet::new());
        for (noun, name, place) in destinations.chain(sources) {
            match (check_name(&format!("{noun}s.name"), name), place) {
                (Err(error), _) => errors.push(error.to_string()),
                _ if !names.insert((noun, name)) => errors.push(format!("{noun} {name} is defined twice")),
                (Ok(()), Err(error)) => errors.push(format!("{noun} {name}: {error:#}")),
                (Ok(()), Ok(place)) => places.push(place),
            }
        }
        ensure!(errors.is_empty(), "{}", errors.join("\n"));
        Ok(Agent {
            id: 0,
            name,
            places,
            max_jobs: agent.max_jobs,
            max_followers: agent.max_followers,
        })
    }

    /// Parses a command of `ferrite ctl` on the agent's cluster. `flags` with an empty value are left out.
    pub fn command(&self, words: &[&str], flags: &[(&str, &String)]) -> Result<Args> {
        let flags = flags.iter().filter(|(_, value)| !value.is_empty());
        let words = words.iter().map(|word| (*word).to_owned());
        let line = words.chain(flags.map(|(flag, value)| format!("--{flag}={value}")));
        let parser = Args::augment_args(clap::Command::new("ctl").no_binary_name(true));
        let (agent, path) = (&self.agent, |path: &String| (!path.is_empty()).then(|| path.into()));
        Ok(Args {
            pd_addr: agent.pd_addr.join(","),
            ca_path: path(&agent.ca_path),
            cert_path: path(&agent.cert_path),
            key_path: path(&agent.key_path),
            ..Args::from_arg_matches(&parser.try_get_matches_from(line)?)?
        })
    }

    /// The options of `ferrite ctl` that reach the agent's cluster.
    pub fn connection(&self) -> Result<Args> {
        self.command(&["status"], &[])
    }
}

impl Destination {
    /// The URL of a schedule's directory, with the credentials.
    pub fn url_of(&self, schedule: &str) -> String {
        let (address, query) = self.url.split_at(self.url.find('?').unwrap_or(self.url.len()));
        format!("{}/{schedule}{query}", address.trim_end_matches('/'))
    }

    pub fn key(&self) -> Result<Option<MasterKey>> {
        let path = Some(&self.encryption_key_file).filter(|path| !path.is_empty());
        let load = |path: &String| MasterKey::load_repeatable(&KeySource::File { path: path.into() });
        Ok(path.map(load).transpose()?)
    }

    pub fn place(&self) -> Result<Place> {
        ensure!(
            self.url.contains("://") || (self.url.starts_with('/') && !self.url.contains('?')),
            "url must be an absolute path, or start with s3://, gs:// or azure://"
        );
        let location = Location::parse(&self.url)?.to_string();
        ensure!(location.len() <= TEXT_BYTES_MAX, "url has more than {TEXT_BYTES_MAX} bytes");
        Ok(Place {
            name: self.name.clone(),
            is_source: false,
            location,
            key_fingerprint: self.key()?.map(|key| key.id().to_string()).unwrap_or_default(),
        })
    }
}

impl Source {
    /// It has no location, because the standby itself rejects another cluster, and the addresses may change.
    fn place(&self) -> Result<Place> {
        check_connection(&self.pd_addr, [&self.ca_path, &self.cert_path, &self.key_path])?;
        Ok(Place {
            name: self.name.clone(),
            is_source: true,
            ..Place::default()
        })
    }
}

fn check_connection(addresses: &[String], paths: [&String; 3]) -> Result<()> {
    ensure!(!addresses.is_empty(), "pd-addr must have an address");
    let [ca, certificate, key] = paths.map(|path| (!path.is_empty()).then(|| PathBuf::from(path)));
    ensure!(
        certificate.is_some() == key.is_some() && (key.is_none() || ca.is_some()),
        "cert-path and key-path require each other, and ca-path"
    );
    let dialer = tls::Dialer::new(crate::tls_options(&ca, &certificate, &key).as_ref())?;
    for address in addresses {
        dialer
            .endpoint(address)
            .ok()
            .with_context(|| format!("pd-addr has {address:?}: expected host:port"))?;
    }
    Ok(())
}

fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.trim().chars().take(NAME_BYTES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use config_file::docs::{Defaults, assert_fresh};

    use super::*;

    fn parse(text: &str) -> Config {
        let (name, text) = ("agent.toml".to_owned(), text.to_owned());
        config_file::Source { name, text }.parse(&SECTIONS).unwrap()
    }

    #[test]
    fn pd_learns_no_credentials() {
        let url = "s3://bucket/db/?access-key=hunter2&secret-access-key=hunter2";
        let config = parse(&format!("agent.name = 'a'\n[[destinations]]\nname = 'far'\nurl = '{url}'"));
        let agent = config.check().unwrap();
        assert_eq!(agent.places[0].location, "s3://bucket/db");
        assert!(!format!("{agent:?}").contains("hunter2"));
        assert_eq!(config.destinations[0].url_of("daily"), url.replace("/?", "/daily?"));
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let config = parse(
            "agent = { name = 'a b', max-jobs = 0, key-path = 'k' }
             sources = [{ name = 'east' }]
             destinations = [{ name = 'a', url = 'dir' }, { name = 'a', url = '/dir' }, { name = '..', url = '/dir' }]",
        );
        let errors = config.check().unwrap_err().to_string();
        let expected = [
            "agent.name must",
            "agent: cert-path",
            "agent.max-jobs = 0",
            "destination a: url must",
            "destination a is defined twice",
            "destinations.name must",
            "source east: pd-addr",
        ];
        assert_eq!(errors.lines().count(), expected.len(), "{errors}");
        assert!(
            errors.lines().zip(expected).all(|(line, start)| line.starts_with(start)),
            "{errors}"
        );
    }

    #[test]
    fn the_reference_is_fresh() {
        let defaults = Defaults::of(&parse("[[destinations]]\n[[sources]]"));
        let mut page = "# Agent configuration\n\n<!-- Generated from crates/ctl/src/agent/config.rs. -->\n\n\
                        `ferrite agent --config FILE` reads these options, and `--check-config` validates them.\n\
                        [Schedule backups](../operate/schedule-backups.md) has an example.\n"
            .to_owned();
        for (section, heading) in SECTIONS.iter().zip(["[agent]", "[[destinations]]", "[[sources]]"]) {
            page += &format!("\n## `{heading}`\n\n{}", defaults.markdown(section));
        }
        assert_fresh("docs/reference/agent-configuration.md", &page);
    }
}
