//! Explains failed handshakes to users.

use std::error::Error;
use std::io;

use rustls::CertificateError;

/// Returns an explanation if a connection error or one of its causes is a TLS error, such as a bad certificate or a peer without
/// TLS. A retry with the same files cannot succeed.
pub fn explain_error(error: &(dyn Error + 'static)) -> Option<String> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref::<rustls::Error>() {
            return Some(explain(found));
        }
        if let Some(io_error) = error.downcast_ref::<io::Error>() {
            // `io::Error::source` skips the wrapped error and returns that error's source.
            if let Some(found) = io_error.get_ref().and_then(|inner| explain_error(inner)) {
                return Some(found);
            }
            // The HTTP/2 library keeps only the text of an error.
            if let Some(alert) = io_error.to_string().strip_prefix("received fatal alert: ") {
                return Some(explain_alert(alert));
            }
        }
        next = error.source();
    }
    None
}

fn explain(error: &rustls::Error) -> String {
    match error {
        rustls::Error::AlertReceived(alert) => explain_alert(&format!("{alert:?}")),
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature) => {
            "the server's certificate is not signed by the given CA".to_owned()
        }
        rustls::Error::InvalidCertificate(reason) => format!("the server's certificate cannot be trusted: {reason}"),
        rustls::Error::InvalidMessage(_) => "the server does not use TLS".to_owned(),
        other => other.to_string(),
    }
}

/// `alert` is the name of a TLS alert in rustls.
fn explain_alert(alert: &str) -> String {
    match alert {
        "CertificateRequired" => "the server requires a client certificate, but none was given".to_owned(),
        "UnknownCA" | "DecryptError" => {
            "the server rejected the client certificate: it is not signed by the server's CA".to_owned()
        }
        "AccessDenied" | "CertificateUnknown" => {
            "the server rejected the client certificate: its name is not allowed to connect".to_owned()
        }
        other => format!("the server rejected the client certificate or the TLS handshake ({other})"),
    }
}
