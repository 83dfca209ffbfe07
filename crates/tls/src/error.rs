//! Errors in loading certificates and keys.

use std::io;

/// An unusable certificate or key. `file` is its path, or a placeholder for PEM text.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("read {file}")]
    Read { file: String, source: io::Error },
    #[error("{file} is larger than 1 MiB, too large for a certificate or key")]
    TooLarge { file: String },
    #[error("{file} is not PEM: {reason}")]
    NotPem { file: String, reason: String },
    #[error("{file} contains no certificate")]
    NoCertificate { file: String },
    #[error("{file} contains no private key: expected one without a passphrase")]
    NoKey { file: String },
    #[error("the key in {key} does not match the certificate in {certificate}: {reason}")]
    Mismatch {
        certificate: String,
        key: String,
        reason: String,
    },
    #[error("the certificate in {file} expired at {at}")]
    Expired { file: String, at: String },
    #[error("the certificate in {file} is not valid before {at}")]
    NotYetValid { file: String, at: String },
    #[error("{file} contains no currently valid CA certificate: {reason}")]
    Authority { file: String, reason: String },
    #[error("set up TLS")]
    Setup(#[from] rustls::Error),
}
