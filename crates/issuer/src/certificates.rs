//! [`Issuer`]: the directory with a cluster's CA.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::Context;
use base::WallTime;
use tls::authority::{self, Authority, Files};
use tls::{Credential, NodeCertificate, Pem};

/// The CA's name. Certificates identify their issuer by this name and its key, so it must not change.
const AUTHORITY: &str = "ferrite authority";

/// Every certificate of a node is valid for these hosts.
const DEFAULT_HOSTS: [&str; 2] = ["localhost", "127.0.0.1"];

/// Whom a certificate is for. Its text is `NAME[=HOST,...]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    pub name: String,
    /// Empty for a client, and otherwise starts with the name. If that is all, a renewed certificate keeps its previous hosts, or
    /// stays that of a client.
    hosts: Vec<String>,
}

impl FromStr for Subject {
    type Err = String;

    fn from_str(text: &str) -> Result<Subject, String> {
        let (name, others) = text.split_once('=').unwrap_or((text, ""));
        let fits = |host: &&str| !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.:".contains(&b));
        if !fits(&name) || name.starts_with('.') || name == "ca" {
            return Err("expected a name of letters, digits, `-`, `_` and `.`, other than `ca`".into());
        }
        let hosts = std::iter::once(name).chain(others.split(',').filter(|host| !host.is_empty()));
        match hosts.clone().find(|host| !fits(&host.strip_prefix("*.").unwrap_or(host))) {
            Some(host) => Err(format!("`{host}` is not a host name or IP address")),
            None => Ok(Subject {
                name: name.to_owned(),
                hosts: hosts.map(str::to_owned).collect(),
            }),
        }
    }
}

impl Subject {
    /// The name must be one that [`Subject::from_str`] accepts.
    pub fn named(name: &str) -> Subject {
        Subject {
            name: name.to_owned(),
            hosts: vec![name.to_owned()],
        }
    }

    /// Like [`Subject::named`], for a certificate that is not valid for a server.
    pub fn client(name: &str) -> Subject {
        Subject {
            name: name.to_owned(),
            hosts: Vec::new(),
        }
    }

    /// Parses the name of a client.
    pub fn parse_client(text: &str) -> Result<Subject, String> {
        if text.contains('=') {
            return Err("a client has no hosts".into());
        }
        Ok(Subject::client(&text.parse::<Subject>()?.name))
    }
}

/// A directory with the cluster's CA and the certificates that it has issued. A second one for the same directory waits.
pub struct Issuer {
    dir: PathBuf,
    authority: Authority,
    _lock: Option<File>,
}

impl Issuer {
    /// Returns `None` if the directory has no CA.
    pub fn open(dir: &Path) -> anyhow::Result<Option<Issuer>> {
        let (dir, _lock) = (dir.to_owned(), lock(dir));
        Ok(Authority::open(&dir, AUTHORITY)?.map(|authority| Issuer { dir, authority, _lock }))
    }

    /// Creates a CA, unless another command has just done so.
    pub fn create(dir: &Path) -> anyhow::Result<Issuer> {
        std::fs::create_dir_all(dir).with_context(|| format!("create directory {}", dir.display()))?;
        let (dir, _lock) = (dir.to_owned(), lock(dir));
        if let Some(authority) = Authority::open(&dir, AUTHORITY)? {
            return Ok(Issuer { dir, authority, _lock });
        }
        let authority = Authority::new(AUTHORITY);
        authority.save(&dir).with_context(|| format!("write to {}", dir.display()))?;
        Ok(Issuer { dir, authority, _lock })
    }

    /// Issues or renews a certificate. Returns its files and its hosts.
    pub fn issue(&self, subject: &Subject, days: u32) -> anyhow::Result<(Files, Vec<String>)> {
        self.issue_after(subject, days, WallTime(0))
    }

    /// Returns the certificate that this directory has issued last for a name, if its file is still there.
    pub fn latest(&self, name: &str) -> Option<Credential> {
        Credential::load(&self.dir.join(format!("{name}.pem")).into()).ok()
    }

    /// Like [`Issuer::issue`]. The certificate counts as later than `after` and than its predecessor, even if the clock is behind.
    pub fn issue_after(&self, subject: &Subject, days: u32, after: WallTime) -> anyhow::Result<(Files, Vec<String>)> {
        let Subject { name, hosts } = subject;
        let previous = self.latest(name);
        let is_renewal = previous.as_ref().is_some_and(|previous| previous.names.contains(name));
        let after = previous.map_or(after, |previous| previous.issued_at.max(after));
        let at = WallTime::now().max(WallTime(after.0.saturating_add(1)));
        let dir = &self.dir;
        let files = Files {
            ca: dir.join("ca.pem"),
            cert: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
        };
        let mut hosts = hosts.clone();
        match authority::hosts(&files.cert).filter(|_| hosts.len() == 1) {
            Some(previous) if previous.is_empty() && is_renewal => hosts.clear(),
            previous => hosts.extend(previous.into_iter().flatten()),
        }
        let is_client = hosts.is_empty();
        hosts.retain(|host| !DEFAULT_HOSTS.contains(&host.as_str()));
        let mut seen = BTreeSet::new();
        hosts.retain(|host| seen.insert(host.clone()));
        let valid = Duration::from_secs(u64::from(days) * 24 * 60 * 60);
        let issued = if is_client {
            self.authority.issue_for_client(name, valid, at)
        } else {
            self.authority.issue_at(name, &hosts, valid, at)?
        };
        files
            .write_identity(&issued)
            .with_context(|| format!("write to {}", dir.display()))?;
        Ok((files, hosts))
    }

    /// Returns true if the CAs in `trusted` accept the certificates of this one.
    pub fn is_trusted_by(&self, trusted: &Pem) -> anyhow::Result<bool> {
        let sample = Pem::from_option(&self.authority.issue("sample").certificate);
        Ok(NodeCertificate::load(&sample, trusted)?.rejection().is_none())
    }
}

/// Waits for the directory's lock. Returns `None` if it does not exist, or its file system cannot lock it, as with NFS.
fn lock(dir: &Path) -> Option<File> {
    File::open(dir).ok().filter(|dir| dir.lock().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_keeps_the_kind_of_a_certificate_unless_it_has_hosts() {
        let dir = tempfile::tempdir().unwrap();
        let issuer = Issuer::create(dir.path()).unwrap();
        let is_server = |subject: Subject| {
            let (files, _) = issuer.issue(&subject, 1).unwrap();
            let certificate = NodeCertificate::load(&files.cert.into(), &files.ca.into()).unwrap();
            assert!(certificate.is_trusted());
            certificate.rejection().is_none() && certificate.covers("localhost")
        };
        let subjects = [
            Subject::client("a"),
            Subject::named("a"),
            "a=b".parse().unwrap(),
            Subject::named("a"),
        ];
        assert_eq!(subjects.map(is_server), [false, false, true, true]);
    }

    #[test]
    fn subjects_are_parsed() {
        let subject = |text: &str| text.parse::<Subject>().map(|subject| (subject.name, subject.hosts.join(" ")));
        assert_eq!(subject("db-1"), Ok(("db-1".into(), "db-1".into())));
        assert_eq!(subject("a=a.b,10.0.0.4,::1"), Ok(("a".into(), "a a.b 10.0.0.4 ::1".into())));
        assert_eq!(subject("a=*.b.c"), Ok(("a".into(), "a *.b.c".into())));
        for invalid in ["", "=a", "../a", ".a", "ca", "a=b/c", "ä", "*.a", "a=*", "a=*.", "a=b.*.c"] {
            assert!(subject(invalid).is_err(), "{invalid}");
        }
    }
}
