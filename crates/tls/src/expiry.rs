//! Finds when the CA behind a certificate chain expires.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;

use crate::certificate::CertificateInfo;
use crate::provider;

/// Returns the earliest expiry among the intermediate CAs of `chain` and its root, in seconds since the Unix epoch.
///
/// During a rotation, `roots` holds the old and the new CA, possibly under one name. Only the one that has signed the chain
/// counts. If none has, the last one to expire counts.
pub(crate) fn of_authority(chain: &[CertificateDer<'static>], roots: &[CertificateDer<'static>]) -> Option<i64> {
    let (leaf, intermediates) = chain.split_first()?;
    let expiry = |certificate: &CertificateDer<'static>| Some(CertificateInfo::read(certificate)?.not_after);
    let has_signed = |root: &&CertificateDer<'static>| {
        let mut store = RootCertStore::empty();
        store.add_parsable_certificates([(*root).clone()]);
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(store), provider()).build();
        verifier.is_ok_and(|verifier| verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok())
    };
    let signer = roots.iter().filter(has_signed).filter_map(expiry).max();
    let root = signer.or_else(|| roots.iter().filter_map(expiry).max());
    intermediates.iter().filter_map(expiry).chain(root).min()
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn only_the_ca_that_signed_the_chain_counts() {
        let [old, new] = [2080, 2090].map(|year| {
            let mut params = CertificateParams::default();
            (params.is_ca, params.not_after) = (IsCa::Ca(BasicConstraints::Unconstrained), date_time_ymd(year, 1, 1));
            CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
        });
        for (issuer, year) in [(&old, 2080), (&new, 2090)] {
            let leaf = CertificateParams::default().signed_by(&KeyPair::generate().unwrap(), issuer);
            let expiry = of_authority(&[leaf.unwrap().der().clone()], &[old.der().clone(), new.der().clone()]);
            assert_eq!(expiry, Some(date_time_ymd(year, 1, 1).unix_timestamp()));
        }
    }
}
