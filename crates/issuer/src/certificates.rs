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

/// Every certificate is valid for these hosts.
const DEFAULT_HOSTS: [&str; 2] = ["localhost", "127.0.0.1"];

/// Whom a certificate is for. Its text is `NAME[=HOST,...]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subject {
    pub name: String,
    /// Starts with the name. If there are no other hosts, a renewed certificate keeps its previous ones.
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
        let after = self.latest(name).map_or(after, |previous| previous.issued_at.max(after));
        let at = WallTime::now().max(WallTime(after.0.saturating_add(1)));
        let dir = &self.dir;
        let files = Files {
            ca: dir.join("ca.pem"),
            cert: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
        };
        let mut hosts = hosts.clone();
        if hosts.len() == 1 {
            hosts.extend(authority::hosts(&files.cert).into_iter().flatten());
        }
        hosts.retain(|host| !DEFAULT_HOSTS.contains(&host.as_str()));
        let mut seen = BTreeSet::new();
        hosts.retain(|host| seen.insert(host.clone()));
        let valid = Duration::from_secs(u64::from(days) * 24 * 60 * 60);
        let issued = self.authority.issue_at(name, &hosts, valid, at)?;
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
