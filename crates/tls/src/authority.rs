//! An authority of one's own: for a cluster, with its key in a file, or for playgrounds and tests, where the key is in memory alone and
//! nobody else is ever vouched for once it is dropped.

use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::WallTime;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, KeyUsagePurpose, SanType, date_time_ymd,
};
use rustls::pki_types::CertificateDer;

use crate::certificate::Facts;
use crate::{ClientOptions, Error, Identity, Pem};

/// Long after every test.
const LAST_YEAR: i32 = 2099;

/// Vouches for whomever it is asked to.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

/// A certificate and its key, both as PEM.
pub struct Issued {
    pub certificate: String,
    pub key: String,
}

impl Authority {
    pub fn new(name: &str) -> Authority {
        Authority::with_key(name, new_key())
    }

    /// The one in `dir`, as `ca.pem` and `ca.key`, by the name that it was made with. `None` if neither is there.
    ///
    /// # Errors
    /// One of them is missing, or `ca.pem` is not of this name and key: nobody would believe what the key signs.
    pub fn open(dir: &Path, name: &str) -> Result<Option<Authority>, Error> {
        let (file, key) = (dir.join("ca.pem"), dir.join("ca.key"));
        if !file.exists() && !key.exists() {
            return Ok(None);
        }
        let mismatch = |reason: String| Error::Mismatch {
            certificate: file.display().to_string(),
            key: key.display().to_string(),
            reason,
        };
        let read = KeyPair::try_from(&Pem::from(key.clone()).key()?).map_err(|error| mismatch(error.to_string()))?;
        let authority = Authority::with_key(name, read);
        let public = authority.0.key().public_key_raw();
        let is_own = |known: &CertificateDer<'_>| {
            let names = Facts::read(known).map(|facts| facts.common_names);
            names.is_some_and(|names| names == [name]) && known.windows(public.len()).any(|part| part == public)
        };
        match Pem::from(file.clone()).chain()?.iter().any(is_own) {
            true => Ok(Some(authority)),
            false => Err(mismatch(
                "this CA was not created by Ferrite; issue certificates with the tool that created it".into(),
            )),
        }
    }

    /// Writes what [`Authority::open`] reads.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        replace(&dir.join("ca.pem"), &self.pem(), FOR_ALL)?;
        replace(&dir.join("ca.key"), &self.0.key().serialize_pem(), FOR_OWNER)
    }

    /// Certificates name their issuer by its name and key, so any of the same name and key is the same authority.
    fn with_key(name: &str, key: KeyPair) -> Authority {
        let mut params = named(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Authority(CertifiedIssuer::self_signed(params, key).expect("its own key signs"))
    }

    /// Its own certificate, by which others know whom it vouches for.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// For somebody of this name on this machine's loopback address, be it a server or a client.
    pub fn issue(&self, name: &str) -> Issued {
        self.issue_until(name, LAST_YEAR)
    }

    /// The same, valid until the end of that year.
    pub fn issue_until(&self, name: &str, last_year: i32) -> Issued {
        let mut params = named(name);
        params.not_after = date_time_ymd(last_year, 12, 31);
        self.sign(params)
    }

    /// For somebody whom others reach by these host names and addresses too, valid for so long from now on.
    ///
    /// # Errors
    /// A host is no name in ASCII.
    pub fn issue_for(&self, name: &str, hosts: &[String], valid: Duration) -> Result<Issued, rcgen::Error> {
        let mut params = CertificateParams::new(hosts)?;
        params.distinguished_name.push(DnType::CommonName, name);
        let now = Duration::from_secs(WallTime::now().seconds());
        params.not_after = date_time_ymd(1970, 1, 1) + now + valid;
        Ok(self.sign(params))
    }

    /// Everybody is on this machine's loopback address, too.
    fn sign(&self, mut params: CertificateParams) -> Issued {
        let local = "localhost".try_into().expect("ASCII");
        params.subject_alt_names.push(SanType::DnsName(local));
        params.subject_alt_names.push(SanType::IpAddress(Ipv4Addr::LOCALHOST.into()));
        // Python asks for it.
        params.use_authority_key_identifier_extension = true;
        let key = new_key();
        Issued {
            certificate: params.signed_by(&key, &self.0).expect("the authority's key signs").pem(),
            key: key.serialize_pem(),
        }
    }
}

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn new_key() -> KeyPair {
    KeyPair::generate().expect("the system has random bytes")
}

/// Where somebody keeps what TLS asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// Whom to believe.
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Files {
    /// In `dir` by this name; not written yet.
    pub fn new(dir: &Path, name: &str) -> Files {
        let file = |end: &str| dir.join(format!("{name}{end}"));
        Files {
            ca: file("-ca.pem"),
            cert: file(".pem"),
            key: file(".key"),
        }
    }

    /// Writes or replaces them, one after the other.
    pub fn write(&self, trusted: &[&Authority], issued: &Issued) -> io::Result<()> {
        let trusted: String = trusted.iter().map(|authority| authority.pem()).collect();
        replace(&self.ca, &trusted, FOR_ALL)?;
        self.write_own(issued)
    }

    /// The same without the authority's, which is there.
    pub fn write_own(&self, issued: &Issued) -> io::Result<()> {
        replace(&self.cert, &issued.certificate, FOR_ALL)?;
        replace(&self.key, &issued.key, FOR_OWNER)
    }

    /// For a client that shows who it is.
    pub fn client_options(&self) -> ClientOptions {
        ClientOptions {
            authority: self.ca.as_path().into(),
            identity: Some(Identity {
                certificate: self.cert.as_path().into(),
                key: self.key.as_path().into(),
            }),
        }
    }
}

/// The hosts for which a certificate in a file was made.
pub fn hosts(certificate: &Path) -> Option<Vec<String>> {
    let chain = Pem::from(certificate.to_owned()).certificates().ok()?;
    Facts::read(chain.first()?).map(|facts| facts.hosts)
}

/// Rights to files: a certificate is no secret, and whoever connects needs the authority's.
const FOR_ALL: u32 = 0o644;
const FOR_OWNER: u32 = 0o600;

/// Writes a file as a careful hand does: at once.
fn replace(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut next = path.to_owned().into_os_string();
    next.push(".next");
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(mode).open(&next)?;
    file.write_all(text.as_bytes())?;
    std::fs::rename(&next, path)
}
