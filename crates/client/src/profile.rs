//! [`Profile`]: one file with everything that a client needs to reach a secure cluster.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use tls::{ClientOptions as TlsOptions, Identity, Pem};

use crate::options::{Api, ClientOptions, Keyspace};

const FILE_BYTES_MAX: u64 = 1 << 20;
const SETTINGS: [&str; 3] = ["endpoints", "entry-endpoints", "keyspace"];

/// The addresses, keyspace and certificates of a client, as `ferrite ctl tenant create` writes them.
///
/// The file has lines of the form `name = value`, and then the client's certificate, its key and the cluster's CAs as PEM. A
/// client reloads those when the file changes.
///
/// Pass its path to `open`, or call `TxnClient::connect(&profile.endpoints, profile.options())`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Profile {
    /// The absolute path of the file.
    pub path: PathBuf,
    /// The addresses to connect to. There is at least one.
    pub endpoints: Vec<String>,
    /// The entry ports, for clients that use HTTP or cannot reach every node.
    pub entry_endpoints: Vec<String>,
    /// The name of the keyspace. `None` selects API V1.
    pub keyspace: Option<String>,
}

/// An unusable profile. It never quotes the file, which contains a private key.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProfileError {
    #[error("read the profile {}", .path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is not a valid profile: {reason}", .path.display())]
    Invalid { path: PathBuf, reason: String },
}

impl ProfileError {
    /// Converts it to the error of any other unusable file with certificates.
    pub(crate) fn into_tls(self) -> tls::Error {
        let (path, source) = match self {
            ProfileError::Read { path, source } => (path, source),
            ProfileError::Invalid { path, reason } => (path, io::Error::new(io::ErrorKind::InvalidData, reason)),
        };
        let file = format!("the profile {}", path.display());
        tls::Error::Read { file, source }
    }
}

impl Profile {
    /// Reads the settings. The certificates are checked when a client connects.
    pub fn load(path: impl AsRef<Path>) -> Result<Profile, ProfileError> {
        let (path, mut bytes) = (path.as_ref().to_owned(), Vec::new());
        let read = File::open(&path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
        // The process may change its directory before the next reload.
        match read.and_then(|_| std::path::absolute(&path)) {
            Ok(absolute) => Profile::parse(absolute, &String::from_utf8_lossy(&bytes))
                .map_err(|reason| ProfileError::Invalid { path, reason }),
            Err(source) => Err(ProfileError::Read {
                path: base::secret::hide_path(&path).to_owned(),
                source,
            }),
        }
    }

    /// Returns the default options with the profile's keyspace and certificates.
    pub fn options(&self) -> ClientOptions {
        let file = || Pem::File(self.path.clone());
        ClientOptions {
            api: self.keyspace.clone().map(Keyspace::Name).map_or(Api::V1, Api::V2),
            tls: Some(TlsOptions {
                authority: file(),
                identity: Some(Identity {
                    certificate: file(),
                    key: file(),
                }),
            }),
            ..ClientOptions::default()
        }
    }

    /// Adds the profile's keyspace and certificates to `options`, unless they have their own.
    pub fn complete(&self, mut options: ClientOptions) -> ClientOptions {
        let defaults = self.options();
        if options.api == Api::V1 {
            options.api = defaults.api;
        }
        options.tls = options.tls.or(defaults.tls);
        options
    }

    /// Ignores unknown names, which a later release may have written.
    fn parse(path: PathBuf, text: &str) -> Result<Profile, String> {
        let (head, _) = text
            .split_once("-----BEGIN")
            .ok_or("it contains no certificate, or is not UTF-8")?;
        let lines = (1..).zip(head.trim_start_matches('\u{feff}').lines().map(str::trim));
        let mut settings = BTreeMap::new();
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            let (name, value) = line
                .split_once('=')
                .ok_or_else(|| format!("line {number} is not `name = value`"))?;
            if SETTINGS.contains(&name.trim()) && value.contains(['"', '\'', '#']) {
                return Err(format!("line {number} has quotes or a comment in its value; remove them"));
            }
            if settings.insert(name.trim(), value.trim()).is_some() {
                return Err(format!("line {number} repeats a setting"));
            }
        }
        let value = |name: &str| settings.get(name).copied().unwrap_or_default();
        let list = |name: &str| {
            Vec::from_iter(
                value(name)
                    .split(',')
                    .map(|one| one.trim().to_owned())
                    .filter(|one| !one.is_empty()),
            )
        };
        let endpoints = list("endpoints");
        if endpoints.is_empty() {
            return Err("it lacks a line such as `endpoints = db-1:2379`".to_owned());
        }
        Ok(Profile {
            path,
            endpoints,
            entry_endpoints: list("entry-endpoints"),
            keyspace: Some(value("keyspace").to_owned()).filter(|name| !name.is_empty()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(head: &str) -> Result<Profile, String> {
        Profile::parse("p".into(), &format!("{head}-----BEGIN CERTIFICATE-----\nkeyspace=\n"))
    }

    #[test]
    fn settings_precede_the_certificates() {
        let profile = parse("\u{feff}# a = b\r\n\r\nendpoints=a:1, [::1]:2\r\nlater = 1\r\n keyspace = shop \r\n").unwrap();
        assert_eq!(profile.endpoints, ["a:1", "[::1]:2"]);
        assert_eq!(profile.options().api, Api::V2(Keyspace::Name("shop".into())));
        assert_eq!(parse("endpoints = a:1\n").unwrap().options().api, Api::V1);
    }

    #[test]
    fn a_profile_in_place_of_its_path_is_not_quoted() {
        let error = Profile::load("endpoints = a:1\n-----BEGIN PRIVATE KEY-----\nsecret").unwrap_err();
        assert!(!format!("{error} {error:?}").contains("secret"), "{error:?}");
    }

    #[test]
    fn errors_name_the_line_without_quoting_it() {
        assert_eq!(parse("\nsecret\n").unwrap_err(), "line 2 is not `name = value`");
        assert_eq!(parse("a=1\na=2\n").unwrap_err(), "line 2 repeats a setting");
        assert!(parse("endpoints = ,\n").unwrap_err().contains("lacks"));
    }
}
