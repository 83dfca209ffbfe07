//! Reads a certificate in DER, as a peer sends it and as a file has it.
#![no_main]

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tls::{Credential, NodeCertificate, Pem};

libfuzzer_sys::fuzz_target!(|data: &[u8]| certificate(data));

fn certificate(der: &[u8]) {
    let names = tls::common_names(&der.into());
    assert!(names.iter().map(String::len).sum::<usize>() <= der.len());
    let pem = Pem::from_option(&format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        STANDARD.encode(der)
    ));
    match Credential::load(&pem) {
        Ok(credential) => {
            assert_eq!(credential.names, names, "access and revocation see different names");
            let extended = Vec::from_iter(der.iter().chain(der).copied());
            assert_eq!(tls::common_names(&extended.into()), names, "read beyond the certificate");
        }
        Err(_) => assert!(names.is_empty(), "a certificate that cannot be revoked has names"),
    }
    // This formats the dates of a certificate that is not valid now.
    if let Ok(node) = NodeCertificate::load(&pem, &pem) {
        assert!(node.hosts().len() <= der.len());
        assert_eq!(node.common_names(), names);
    }
}
