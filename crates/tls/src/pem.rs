//! Reads certificates and keys from PEM files or text.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base::WallTime;
use base::secret::hide_path;
use rustls::RootCertStore;
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::Error;
use crate::certificate::{CertificateInfo, utc};

/// The size limit of a file. A bundle of all public CAs is about a quarter of this.
const FILE_MAX: u64 = 1 << 20;

/// A PEM file or PEM text. `Debug` and `Display` never print the text, even if it was given as a path.
#[derive(Clone, PartialEq, Eq)]
pub enum Pem {
    /// Reloaded when it changes.
    File(PathBuf),
    /// Never reloaded.
    Text(Arc<[u8]>),
}

impl Pem {
    /// Interprets an option as PEM text if it contains `-----BEGIN`, and as a path otherwise.
    pub fn from_option(value: &str) -> Pem {
        if value.contains("-----BEGIN") {
            Pem::Text(value.as_bytes().into())
        } else {
            Pem::File(value.into())
        }
    }

    pub(crate) fn path(&self) -> Option<&Path> {
        match self {
            Pem::File(path) => Some(path),
            Pem::Text(_) => None,
        }
    }

    /// Returns the text, or what the file contains now.
    pub fn read(&self) -> Result<Arc<[u8]>, Error> {
        let path = match self {
            Pem::Text(text) => return Ok(text.clone()),
            Pem::File(path) => path,
        };
        let file = self.to_string();
        let mut bytes = Vec::new();
        let read = File::open(path).and_then(|open| open.take(FILE_MAX + 1).read_to_end(&mut bytes));
        match read {
            Err(source) => Err(Error::Read { file, source }),
            Ok(length) if length as u64 > FILE_MAX => Err(Error::TooLarge { file }),
            // Some editors begin a file with a byte order mark.
            Ok(_) => Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).into()),
        }
    }

    /// Returns all certificates. Fails if there are none.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        let bytes = self.read()?;
        let read: Result<Vec<_>, pem::Error> = CertificateDer::pem_slice_iter(&bytes).collect();
        let all = read.map_err(|error| self.not_pem(&error))?;
        if all.is_empty() {
            Err(Error::NoCertificate { file: self.to_string() })
        } else {
            Ok(all)
        }
    }

    /// Returns a certificate chain. Fails if its leaf has expired or is not valid yet.
    pub(crate) fn chain(&self) -> Result<Vec<CertificateDer<'static>>, Error> {
        let chain = self.certificates()?;
        let now = WallTime::now().seconds() as i64;
        // If the leaf cannot be parsed here, rustls decides whether it is valid.
        if let Some(info) = chain.first().and_then(|first| CertificateInfo::read(first)) {
            let file = self.to_string();
            if info.not_after < now {
                return Err(Error::Expired {
                    file,
                    at: utc(info.not_after),
                });
            }
            if info.not_before > now {
                return Err(Error::NotYetValid {
                    file,
                    at: utc(info.not_before),
                });
            }
        }
        Ok(chain)
    }

    pub(crate) fn key(&self) -> Result<PrivateKeyDer<'static>, Error> {
        let bytes = self.read()?;
        PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| match error {
            pem::Error::NoItemsFound => Error::NoKey { file: self.to_string() },
            error => self.not_pem(&error),
        })
    }

    /// Returns the CA certificates. Skips expired ones, because during a rotation a file holds both the old and the new CA.
    pub(crate) fn authorities(&self) -> Result<RootCertStore, Error> {
        self.roots(self.certificates()?)
    }

    /// Like [`Pem::authorities`] for a profile, whose first certificate is the client's own and must not vouch for servers. A
    /// single certificate is its own CA.
    pub(crate) fn authorities_after_leaf(&self) -> Result<RootCertStore, Error> {
        let mut certificates = self.certificates()?;
        if certificates.len() > 1 {
            certificates.remove(0);
        }
        self.roots(certificates)
    }

    fn roots(&self, certificates: Vec<CertificateDer<'static>>) -> Result<RootCertStore, Error> {
        let now = WallTime::now().seconds() as i64;
        let mut roots = RootCertStore::empty();
        let mut reason = String::new();
        for certificate in certificates {
            match CertificateInfo::read(&certificate) {
                Some(info) if info.not_after < now => reason = format!("expired at {}", utc(info.not_after)),
                _ => {
                    if let Err(error) = roots.add(certificate) {
                        reason = error.to_string();
                    }
                }
            }
        }
        if roots.is_empty() {
            Err(Error::Authority {
                file: self.to_string(),
                reason,
            })
        } else {
            Ok(roots)
        }
    }

    /// Describes a syntax error without quoting the content, which may be a key.
    fn not_pem(&self, error: &pem::Error) -> Error {
        let reason = match error {
            pem::Error::MissingSectionEnd { .. } => "a section has no END line",
            pem::Error::IllegalSectionStart { .. } => "a section has an invalid BEGIN line",
            pem::Error::Base64Decode(_) => "a section's content is not valid base64",
            _ => "it cannot be read",
        };
        Error::NotPem {
            file: self.to_string(),
            reason: reason.to_owned(),
        }
    }
}

impl From<PathBuf> for Pem {
    fn from(path: PathBuf) -> Pem {
        Pem::File(path)
    }
}

impl From<&Path> for Pem {
    fn from(path: &Path) -> Pem {
        Pem::File(path.to_owned())
    }
}

impl fmt::Display for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Pem::File(path) => write!(f, "{}", hide_path(path).display()),
            Pem::Text(_) => f.write_str("the given text"),
        }
    }
}

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Pem::File(path) => write!(f, "{:?}", hide_path(path)),
            Pem::Text(text) => write!(f, "text({} bytes)", text.len()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_hides_no_certificate() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &file,
            "\u{feff}-----BEGIN CERTIFICATE-----\r\nAAAA\r\n-----END CERTIFICATE-----\r\n",
        )
        .unwrap();
        assert_eq!(Pem::from(file.path()).certificates().unwrap().len(), 1);
    }
}
