//! The agent's configuration, which maps the names in the schedules to addresses, credentials and keys.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use backup::Location;
use base::log::{LogFormat, chain};
use base::options::SectionDoc;
use base::{ByteSize, Timings, section};
use client::{ClientOptions, Profile, TlsOptions};
use crypto::{KeySource, MasterKey};
use pd::backups::{NAME_BYTES_MAX, PLACES_MAX, SCHEDULES_MAX, TEXT_BYTES_MAX, check_name};
use proto::ferrite_agent::{Agent, Place};
use serde::{Deserialize, Serialize};
use tls::{Identity, Pem};

use super::{Error, Places, destination_place, source_place};
use crate::Site;
use crate::rehearsal::{LocalStage, Stage};

/// The timeout of one request, including retries.
const DEADLINE: Duration = Duration::from_secs(5);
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
        /// The directory for the throwaway node of a rehearsal. Empty selects `TMPDIR`, or else `/var/tmp`.
        pub rehearsal_dir: String = String::new(),
        /// The space that a rehearsal may take there. 0 is half the free space, up to 10GiB.
        pub rehearsal_disk: ByteSize = ByteSize(0),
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
        /// The name to pass to `ferrite ctl standby start`.
        pub name: String = String::new(),
        /// A profile with the admin role in the source. It replaces the other four options, and its keyspace is ignored.
        pub profile: String = String::new(),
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

type Result<T, E = ConfigError> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// One line for each invalid value.
    #[error("{0}")]
    Invalid(String),
    #[error("cannot load the encryption key")]
    Key(#[from] crypto::Error),
    #[error(transparent)]
    File(#[from] config_file::LoadError),
    #[error(transparent)]
    Profile(#[from] client::ProfileError),
    #[error(transparent)]
    Tls(#[from] tls::Error),
    #[error(transparent)]
    Location(#[from] backup::Error),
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
        let connection = self.site().and_then(|site| check_site(&site));
        errors.extend(connection.err().map(|error| format!("agent: {}", chain(&error))));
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
                (Ok(()), Err(error)) => errors.push(format!("{noun} {name}: {}", chain(&error))),
                (Ok(()), Ok(place)) => places.push(place),
            }
        }
        require(errors.is_empty(), &errors.join("\n"))?;
        Ok(Agent {
            runs_helpers: true,
            runs_rehearsals: true,
            config_file: String::new(),
            id: 0,
            name,
            places,
            max_jobs: agent.max_jobs,
            max_followers: agent.max_followers,
        })
    }

    /// The agent's own cluster.
    pub fn site(&self) -> Result<Site> {
        let agent = &self.agent;
        let tls = tls_options([&agent.ca_path, &agent.cert_path, &agent.key_path])?;
        Ok(site(&agent.pd_addr, tls))
    }
}

impl Places for Config {
    fn destination(&self, name: &str) -> Result<Location, Error> {
        let found = self.destinations.iter().find(|destination| destination.name == name);
        Ok(found.ok_or_else(|| unknown("destination", name))?.location()?)
    }

    fn source(&self, name: &str) -> Result<Site, Error> {
        let found = self.sources.iter().find(|source| source.name == name);
        Ok(found.ok_or_else(|| unknown("source", name))?.site()?)
    }

    fn stage(&self) -> Result<Box<dyn Stage>, Error> {
        let directory = Some(&self.agent.rehearsal_dir)
            .filter(|path| !path.is_empty())
            .map(Into::into);
        let disk = Some(self.agent.rehearsal_disk).filter(|size| size.0 > 0);
        Ok(Box::new(LocalStage::new(directory, disk)?))
    }
}

impl Destination {
    fn location(&self) -> Result<Location> {
        require(
            self.url.contains("://") || (self.url.starts_with('/') && !self.url.contains('?')),
            "url must be an absolute path, or start with s3://, gs:// or azure://",
        )?;
        let location = Location::parse(&self.url)?;
        let fits = location.to_string().len() <= TEXT_BYTES_MAX;
        require(fits, &format!("url has more than {TEXT_BYTES_MAX} bytes"))?;
        let path = Some(&self.encryption_key_file).filter(|path| !path.is_empty());
        let load = |path: &String| MasterKey::load_repeatable(&KeySource::File { path: path.into() });
        Ok(location.with_key(path.map(load).transpose()?))
    }

    fn place(&self) -> Result<Place> {
        Ok(destination_place(&self.name, &self.location()?))
    }
}

impl Source {
    fn site(&self) -> Result<Site> {
        let tls = tls_options([&self.ca_path, &self.cert_path, &self.key_path])?;
        if self.profile.is_empty() {
            return Ok(site(&self.pd_addr, tls));
        }
        require(
            self.pd_addr.is_empty() && tls.is_none(),
            "profile replaces pd-addr, ca-path, cert-path and key-path; remove them",
        )?;
        let profile = Profile::load(&self.profile)?;
        Ok(site(&profile.endpoints, profile.options().tls))
    }

    fn place(&self) -> Result<Place> {
        check_site(&self.site()?)?;
        Ok(source_place(&self.name))
    }
}

fn site(endpoints: &[String], tls: Option<TlsOptions>) -> Site {
    Site {
        endpoints: endpoints.to_vec(),
        options: ClientOptions {
            deadline: DEADLINE,
            tls,
            batch_commands: false,
            ..ClientOptions::default()
        },
        timings: Timings::from_env(),
    }
}

fn tls_options(paths: [&String; 3]) -> Result<Option<TlsOptions>> {
    let [authority, certificate, key] = paths.map(|path| (!path.is_empty()).then(|| Pem::File(path.into())));
    require(
        certificate.is_some() == key.is_some() && (key.is_none() || authority.is_some()),
        "cert-path and key-path require each other, and ca-path",
    )?;
    let identity = certificate.zip(key).map(|(certificate, key)| Identity { certificate, key });
    Ok(authority.map(|authority| TlsOptions { authority, identity }))
}

fn check_site(site: &Site) -> Result<()> {
    require(!site.endpoints.is_empty(), "pd-addr must have an address")?;
    let dialer = tls::Dialer::new(site.options.tls.as_ref())?;
    match site.endpoints.iter().find(|address| dialer.endpoint(address).is_err()) {
        Some(address) => Err(ConfigError::Invalid(format!("pd-addr has {address:?}: expected host:port"))),
        None => Ok(()),
    }
}

fn require(is_valid: bool, reason: &str) -> Result<()> {
    is_valid.then_some(()).ok_or_else(|| ConfigError::Invalid(reason.to_owned()))
}

fn unknown(noun: &'static str, name: &str) -> Error {
    let name = name.to_owned();
    Error::UnknownPlace { noun, name }
}

fn host_name() -> String {
    platform::host_name().trim().chars().take(NAME_BYTES_MAX).collect()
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
        let daily = Location::parse(&url.replace("/?", "/daily?")).unwrap();
        assert!(config.destination("far").unwrap().join("daily") == daily);
    }

    #[test]
    fn a_source_takes_the_addresses_and_certificates_of_its_profile() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "endpoints = east:2379\nkeyspace = shop\n-----BEGIN CERTIFICATE-----\n").unwrap();
        let config = parse(&format!("[[sources]]\nname = 'east'\nprofile = {:?}", file.path()));
        let Site { endpoints, options, .. } = config.source("east").unwrap();
        assert_eq!(endpoints, ["east:2379"]);
        assert!(matches!(options.api, client::Api::V1) && options.tls.is_some());
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let config = parse(
            "agent = { name = 'a b', max-jobs = 0, key-path = 'k' }
             sources = [{ name = 'east' }, { name = 'west', profile = 'p', pd-addr = ['w:1'] }]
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
            "source west: profile replaces",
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
        let mut page = "# Agent configuration\n\n<!-- Generated from crates/recovery/src/agent/config.rs. -->\n\n\
                        `ferrite agent --config FILE` reads these options, and `--check-config` validates them.\n\
                        [Schedule backups](../operate/schedule-backups.md) has an example.\n"
            .to_owned();
        for (section, heading) in SECTIONS.iter().zip(["[agent]", "[[destinations]]", "[[sources]]"]) {
            page += &format!("\n## `{heading}`\n\n{}", defaults.markdown(section));
        }
        assert_fresh("docs/reference/agent-configuration.md", &page);
    }
}
