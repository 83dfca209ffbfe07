//! Restricts clients by the common name of their certificate.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use crate::certificate::CertificateInfo;

/// Returns the common names in the subject of `certificate`.
pub fn common_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    CertificateInfo::read(certificate)
        .map(|info| info.common_names)
        .unwrap_or_default()
}

/// Accepts a certificate if `inner` does and one of its common names is in `allowed`. An empty list allows every name.
#[derive(Debug)]
pub struct AllowedNames {
    pub inner: Arc<dyn ClientCertVerifier>,
    pub allowed: Vec<String>,
}

impl ClientCertVerifier for AllowedNames {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        check(end_entity, &self.allowed).map(|()| verified).map_err(Error::from)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// rustls does not parse every field. A certificate that cannot be read would have no identity, and so could not be revoked.
fn check(certificate: &[u8], allowed: &[String]) -> Result<(), CertificateError> {
    let info = CertificateInfo::read(certificate).ok_or(CertificateError::BadEncoding)?;
    if allowed.is_empty() || info.common_names.iter().any(|name| allowed.contains(name)) {
        Ok(())
    } else {
        Err(CertificateError::ApplicationVerificationFailure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_certificate_is_rejected_even_if_every_name_is_allowed() {
        let certificate = rcgen::generate_simple_self_signed([]).unwrap().cert;
        assert_eq!(check(certificate.der(), &[]), Ok(()));
        assert_eq!(check(&certificate.der()[..100], &[]), Err(CertificateError::BadEncoding));
    }
}
