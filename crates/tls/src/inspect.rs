//! Checks a certificate the way that other nodes will, without connecting to them.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, RootCertStore};

use crate::certificate::CertificateInfo;
use crate::{Check, Error, Pem, provider};

/// The certificate of a process that is both a server and a client, and the CAs that its peers trust.
pub struct NodeCertificate {
    leaf: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    roots: Arc<RootCertStore>,
}

impl NodeCertificate {
    /// Reads the files. An error names the unusable one and the reason.
    pub fn load(certificate: &Pem, authority: &Pem) -> Result<NodeCertificate, Error> {
        let mut intermediates = certificate.chain()?;
        Ok(NodeCertificate {
            leaf: intermediates.remove(0),
            intermediates,
            roots: Arc::new(authority.authorities()?),
        })
    }

    /// Returns true if one of the CAs vouches for the certificate, as a server or as a client.
    pub fn is_trusted(&self) -> bool {
        self.verify_as_client().is_ok() || self.verify_as_server().is_ok()
    }

    pub fn common_names(&self) -> Vec<String> {
        crate::common_names(&self.leaf)
    }

    /// Returns the subject alternative names.
    pub fn hosts(&self) -> Vec<String> {
        CertificateInfo::read(&self.leaf).map(|info| info.hosts).unwrap_or_default()
    }

    /// Returns true if a client that dials this host name or IP address accepts the certificate's names.
    pub fn covers(&self, host: &str) -> bool {
        match (ParsedCertificate::try_from(&self.leaf), ServerName::try_from(host)) {
            (Ok(leaf), Ok(name)) => verify_server_name(&leaf, &name).is_ok(),
            _ => false,
        }
    }

    /// Returns the reason if peers would reject the certificate of a server or of a client, whatever its names.
    pub fn rejection(&self) -> Option<String> {
        let as_server = self.verify_as_server().map_err(|error| ("server", error));
        let verified = as_server.and_then(|()| self.verify_as_client().map_err(|error| ("client", error)));
        verified.err().map(|(side, error)| match error {
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
                "it is signed by another CA, or an intermediate certificate is missing".to_owned()
            }
            other => format!("it cannot authenticate a {side}: {other}"),
        })
    }

    fn verify_as_server(&self) -> Result<(), rustls::Error> {
        let (leaf, algorithms) = (
            ParsedCertificate::try_from(&self.leaf)?,
            provider().signature_verification_algorithms,
        );
        verify_server_cert_signed_by_trust_anchor(&leaf, &self.roots, &self.intermediates, UnixTime::now(), algorithms.all)
    }

    fn verify_as_client(&self) -> Result<(), rustls::Error> {
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots.clone(), provider()).build();
        let verifier = verifier.map_err(|error| rustls::Error::General(error.to_string()))?;
        verifier
            .verify_client_cert(&self.leaf, &self.intermediates, UnixTime::now())
            .map(drop)
    }
}

/// Returns the default [`Check`]: while `authority` accepts the working certificate, it must also accept the next one.
///
/// A CA file is there to verify the other side, so it need not cover the own certificate. Where it does, the other side most
/// likely has the same file, and would reject a certificate from elsewhere.
pub(crate) fn same_authority(certificate: &Pem, authority: &Pem) -> Check {
    let (certificate, authority) = (certificate.clone(), authority.clone());
    let working = Mutex::new(NodeCertificate::load(&certificate, &authority).ok());
    Arc::new(move || {
        let next = NodeCertificate::load(&certificate, &authority).map_err(|error| base::log::chain(&error).to_string())?;
        let mut working = working.lock();
        if let Some(working) = working.as_mut() {
            let was_trusted = working.is_trusted();
            working.roots = next.roots.clone();
            if working.is_trusted() && !next.is_trusted() {
                return Err(format!(
                    "no CA in {authority} accepts the new certificate in {certificate}; add its CA to that file, or restart"
                ));
            }
            // This is no error, because the removal of a CA must take effect: its key may have leaked.
            if was_trusted && !next.is_trusted() {
                tracing::warn!(%authority, %certificate, "the new CA file lacks the certificate's CA; connections may fail");
            }
        }
        *working = Some(next);
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair};

    use super::*;
    use crate::authority::Authority;

    fn load(certificate: &str, authority: &str) -> NodeCertificate {
        NodeCertificate::load(&Pem::from_option(certificate), &Pem::from_option(authority)).unwrap()
    }

    #[test]
    fn hosts_and_issuer_are_checked() {
        let authority = Authority::new("ours");
        let hosts = ["*.db.example", "::1"].map(str::to_owned);
        let issued = authority.issue_for("db", &hosts, Duration::from_secs(3600)).unwrap();
        let certificate = load(&issued.certificate, &authority.pem());
        assert_eq!(certificate.rejection(), None);
        assert_eq!(
            ["a.db.example", "::1", "db", "a.b.db.example", ""].map(|host| certificate.covers(host)),
            [true, true, false, false, false]
        );
        let foreign = load(&issued.certificate, &Authority::new("theirs").pem());
        assert!(foreign.rejection().unwrap().contains("another CA"));
    }

    #[test]
    fn a_certificate_only_for_servers_is_rejected() {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        let mut params = CertificateParams::new(["db".to_owned()]).unwrap();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let issued = params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
        let reason = load(&issued.pem(), &issuer.pem()).rejection().unwrap();
        assert!(reason.contains("cannot authenticate a client"), "{reason}");
    }
}
