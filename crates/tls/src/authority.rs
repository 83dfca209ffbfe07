//! A private certificate authority (CA).
//!
//! A cluster's CA keeps its key in a file. Playgrounds and tests keep the key only in memory, so that no further certificate
//! can be issued once the CA is dropped.

use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::{WallTime, durable};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
    SanType, date_time_ymd,
};
use rustls::pki_types::CertificateDer;

use crate::certificate::CertificateInfo;
use crate::credential::DATED_SERIAL;
use crate::{ClientOptions, Error, Identity, Pem};

/// The default year of expiry, which no test reaches.
const LAST_YEAR: i32 = 2099;

/// A CA that signs any certificate that it is asked for.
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

    /// Opens the CA in `ca.pem` and `ca.key` in `dir`. `name` is the name that it was created with. Returns `None` if neither
    /// file exists.
    ///
    /// # Errors
    /// Fails if one file is missing, or if `ca.pem` does not have this name and key. Peers would then reject what the key
    /// signs.
    pub fn open(dir: &Path, name: &str) -> Result<Option<Authority>, Error> {
        let (file, key) = (dir.join("ca.pem"), dir.join("ca.key"));
        if !file.exists() && !key.exists() {
            return Ok(None);
        }
        if !file.exists() {
            // Finishes a `save` that was killed between its renames. Otherwise the missing file is reported below.
            let _ = std::fs::rename(staged(&file), &file);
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
            let names = CertificateInfo::read(known).map(|info| info.common_names);
            names.is_some_and(|names| names == [name]) && known.windows(public.len()).any(|part| part == public)
        };
        if Pem::from(file.clone()).chain()?.iter().any(is_own) {
            Ok(Some(authority))
        } else {
            Err(mismatch(
                "this CA was not created by Ferrite; issue certificates with the tool that created it".into(),
            ))
        }
    }

    /// Writes the files that [`Authority::open`] reads.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        replace(&[
            (&dir.join("ca.key"), &self.0.key().serialize_pem(), KEY_MODE),
            (&dir.join("ca.pem"), &self.pem(), CERTIFICATE_MODE),
        ])
    }

    /// Like [`Authority::new`], but the CA's own certificate expires after `valid`.
    pub fn expiring(name: &str, valid: Duration) -> Authority {
        let mut params = params_for(name);
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(WallTime::now().seconds()) + valid;
        Authority::self_signed(params, new_key())
    }

    /// A certificate identifies its issuer by name and key, so the same name and key give the same CA.
    fn with_key(name: &str, key: KeyPair) -> Authority {
        Authority::self_signed(params_for(name), key)
    }

    fn self_signed(mut params: CertificateParams, key: KeyPair) -> Authority {
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Authority(CertifiedIssuer::self_signed(params, key).expect("the key can sign"))
    }

    /// Returns the CA's certificate, which peers need to verify the certificates that it issues.
    pub fn pem(&self) -> String {
        self.0.pem()
    }

    /// Issues a server and client certificate with this common name, for the loopback address.
    pub fn issue(&self, name: &str) -> Issued {
        self.issue_until(name, LAST_YEAR)
    }

    /// Like [`Authority::issue`], but the certificate expires on 31 December of `last_year`.
    pub fn issue_until(&self, name: &str, last_year: i32) -> Issued {
        let mut params = params_for(name);
        params.not_after = date_time_ymd(last_year, 12, 31);
        self.sign(params)
    }

    /// Issues a certificate that also covers these host names and addresses, and expires after `valid`.
    ///
    /// # Errors
    /// Fails if a host name is not ASCII.
    pub fn issue_for(&self, name: &str, hosts: &[String], valid: Duration) -> Result<Issued, rcgen::Error> {
        self.issue_at(name, hosts, valid, WallTime::now())
    }

    /// Like [`Authority::issue_for`], with this [time of issue](crate::Credential::issued_at).
    pub fn issue_at(&self, name: &str, hosts: &[String], valid: Duration, at: WallTime) -> Result<Issued, rcgen::Error> {
        Ok(self.sign(dated(CertificateParams::new(hosts)?, name, valid, at)))
    }

    /// Like [`Authority::issue_at`], for a client. Nobody accepts the certificate from a server.
    pub fn issue_for_client(&self, name: &str, valid: Duration, at: WallTime) -> Issued {
        let mut params = dated(CertificateParams::default(), name, valid, at);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        self.sign_as_is(params)
    }

    /// Signs a certificate, after adding `localhost` and the loopback address to its hosts.
    fn sign(&self, mut params: CertificateParams) -> Issued {
        let local = "localhost".try_into().expect("ASCII");
        params.subject_alt_names.push(SanType::DnsName(local));
        params.subject_alt_names.push(SanType::IpAddress(Ipv4Addr::LOCALHOST.into()));
        self.sign_as_is(params)
    }

    fn sign_as_is(&self, mut params: CertificateParams) -> Issued {
        // Python's TLS client requires this extension.
        params.use_authority_key_identifier_extension = true;
        let key = new_key();
        Issued {
            certificate: params.signed_by(&key, &self.0).expect("the CA's key can sign").pem(),
            key: key.serialize_pem(),
        }
    }
}

/// Adds the common name, a serial number with the time of issue, and the expiry.
fn dated(mut params: CertificateParams, name: &str, valid: Duration, at: WallTime) -> CertificateParams {
    let mut random = [0; 8];
    crate::provider()
        .secure_random
        .fill(&mut random)
        .expect("the system has random bytes");
    params.serial_number = Some([DATED_SERIAL, &at.0.to_be_bytes(), &random].concat().into());
    params.distinguished_name.push(DnType::CommonName, name);
    let now = Duration::from_secs(WallTime::now().seconds());
    params.not_after = date_time_ymd(1970, 1, 1) + now + valid;
    params
}

fn params_for(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn new_key() -> KeyPair {
    KeyPair::generate().expect("the system has random bytes")
}

/// The paths of the TLS files of one server or client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Files {
    /// The certificates of the trusted CAs.
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Files {
    /// Returns the paths for `name` in `dir`, without writing the files.
    pub fn new(dir: &Path, name: &str) -> Files {
        let file = |suffix: &str| dir.join(format!("{name}{suffix}"));
        Files {
            ca: file("-ca.pem"),
            cert: file(".pem"),
            key: file(".key"),
        }
    }

    /// Writes or replaces all three files, one at a time.
    pub fn write(&self, trusted: &[&Authority], issued: &Issued) -> io::Result<()> {
        let trusted: String = trusted.iter().map(|authority| authority.pem()).collect();
        replace(&[(&self.ca, &trusted, CERTIFICATE_MODE)])?;
        self.write_identity(issued)
    }

    /// Writes or replaces only the certificate and the key.
    pub fn write_identity(&self, issued: &Issued) -> io::Result<()> {
        replace(&[
            (&self.cert, &issued.certificate, CERTIFICATE_MODE),
            (&self.key, &issued.key, KEY_MODE),
        ])
    }

    /// Returns the options of a client that presents this certificate.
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

/// Returns the subject alternative names of the certificate in a file.
pub fn hosts(certificate: &Path) -> Option<Vec<String>> {
    let chain = Pem::from(certificate.to_owned()).certificates().ok()?;
    CertificateInfo::read(chain.first()?).map(|info| info.hosts)
}

/// Certificates are not secret, and every client needs that of the CA.
const CERTIFICATE_MODE: u32 = 0o644;
const KEY_MODE: u32 = 0o600;

/// Gives each path its text and mode atomically and durably. All files are written first, so a full disk changes none of them.
fn replace(files: &[(&Path, &str, u32)]) -> io::Result<()> {
    for (path, text, mode) in files {
        let write = |file: &mut std::fs::File| file.write_all(text.as_bytes());
        durable::stage(&staged(path), durable::overwriting().mode(*mode), write)?;
    }
    files.iter().try_for_each(|(path, ..)| std::fs::rename(staged(path), path))?;
    let mut dirs = Vec::from_iter(files.iter().map(|(path, ..)| path.with_file_name(".")));
    dirs.dedup();
    dirs.iter().try_for_each(|dir| durable::sync_dir(dir))
}

fn staged(path: &Path) -> PathBuf {
    path.with_added_extension("next")
}
