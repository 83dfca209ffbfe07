//! [`Credential`]: the facts by which a certificate can be revoked.
//!
//! Ferrite's CA puts the time of issue into the serial number. The start of the validity period cannot hold it, because a host
//! whose clock is behind would then reject a new certificate.

use std::sync::Arc;

use base::WallTime;
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::server::WebPkiClientVerifier;

use crate::certificate::CertificateInfo;
use crate::{Error, Pem, provider};

/// Starts a serial number whose next eight bytes are the time of issue in milliseconds.
pub(crate) const DATED_SERIAL: &[u8] = b"FER1";
const AUTHORITY_ID_BYTES: usize = 8;

/// Identifies a certificate. Its CA has signed all of these facts, so the holder cannot vary them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credential {
    /// The common names.
    pub names: Vec<String>,
    /// The start of the SHA-256 of the root CA's public key, in hexadecimal. Empty if that CA is unknown.
    pub authority: String,
    /// In lowercase hexadecimal, without leading zero bytes.
    pub serial: String,
    /// For another CA, the start of the validity period. That is in 1975 for releases before 0.6.0.
    pub issued_at: WallTime,
}

impl Credential {
    /// Reads the first certificate of a file or a profile, even if it has expired. Its CA remains unknown.
    pub fn load(certificate: &Pem) -> Result<Credential, Error> {
        let read = Credential::of_chain(&certificate.certificates()?, &[]);
        read.ok_or_else(|| Error::NoCertificate {
            file: certificate.to_string(),
        })
    }

    /// `roots` must have accepted the chain.
    pub(crate) fn of_chain(chain: &[CertificateDer<'_>], roots: &[TrustAnchor<'static>]) -> Option<Credential> {
        let (leaf, intermediates) = chain.split_first()?;
        let info = CertificateInfo::read(leaf)?;
        let has_signed = |root: &&TrustAnchor<'static>| {
            let only = Arc::new(RootCertStore {
                roots: vec![(*root).clone()],
            });
            let verifier = WebPkiClientVerifier::builder_with_provider(only, provider()).build();
            verifier.is_ok_and(|verifier| verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok())
        };
        let root = roots.iter().find(|root| roots.len() == 1 || has_signed(root));
        let dated = info.serial.strip_prefix(DATED_SERIAL).and_then(<[u8]>::first_chunk);
        let valid_from = u64::try_from(info.not_before).unwrap_or(0) * 1000;
        Some(Credential {
            names: info.common_names,
            authority: root.map(authority_id).unwrap_or_default(),
            serial: hex::encode(&info.serial),
            issued_at: WallTime(dated.copied().map_or(valid_from, u64::from_be_bytes)),
        })
    }
}

pub(crate) fn authority_id(root: &TrustAnchor<'_>) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, &root.subject_public_key_info);
    hex::encode(&digest.as_ref()[..AUTHORITY_ID_BYTES])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::authority::Authority;

    #[test]
    fn a_credential_has_the_time_of_issue_and_the_ca_that_signed_it() {
        let authorities = ["same name"; 2].map(Authority::new);
        let trusted = Pem::from_option(&String::from_iter(authorities.iter().map(Authority::pem)));
        let roots = trusted.authorities().unwrap().roots;
        let read = |text: &str| Credential::of_chain(&Pem::from_option(text).certificates().unwrap(), &roots).unwrap();
        let now = WallTime::now();
        let dated = read(
            &authorities[1]
                .issue_at("app", &[], Duration::from_secs(3600), now)
                .unwrap()
                .certificate,
        );
        let undated = read(&authorities[0].issue("app").certificate);
        assert_eq!((dated.issued_at, undated.issued_at), (now, WallTime(157_766_400_000)));
        assert_eq!(
            [&undated.authority, &dated.authority],
            [&authority_id(&roots[0]), &authority_id(&roots[1])]
        );
        assert_ne!(undated.authority, dated.authority);
    }
}
