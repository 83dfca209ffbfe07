//! Requests to a status port, with or without TLS.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use crate::TIMEOUT;

/// Fetches a page of the status port. Returns its status code and body, or `None` if the request fails.
pub fn get(status: SocketAddr, path: &str, tls: &[String]) -> Option<(String, String)> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {status}\r\nConnection: close\r\n\r\n");
    let mut answer = String::new();
    let end = send(status, tls, &request).ok()?.read_to_string(&mut answer);
    // Some servers close the connection without a TLS `close_notify`.
    if end.is_err() && tls.is_empty() {
        return None;
    }
    let (head, body) = answer.split_once("\r\n\r\n")?;
    Some((head.split(' ').nth(1)?.to_owned(), body.to_owned()))
}

/// Sends `request` on a new connection, and returns that connection.
pub(crate) fn send(address: SocketAddr, tls: &[String], request: &str) -> std::io::Result<Box<dyn Read + Send>> {
    let mut socket = TcpStream::connect_timeout(&address, TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    match tls {
        [] => {
            socket.write_all(request.as_bytes())?;
            Ok(Box::new(socket))
        }
        [_, ca, _, cert, _, key] => {
            let mut secure = rustls::StreamOwned::new(handshake(address, [ca, cert, key]), socket);
            secure.write_all(request.as_bytes())?;
            Ok(Box::new(secure))
        }
        other => panic!("expected three TLS flags with their files: {other:?}"),
    }
}

/// Extracts the TLS flags and their files from `args`: CA, certificate and key. The result is empty without TLS.
pub(crate) fn tls_flags(args: &[impl AsRef<str>]) -> Vec<String> {
    let value = |flag: &str| {
        args.windows(2)
            .find(|two| two[0].as_ref() == flag)
            .map(|two| two[1].as_ref().to_owned())
    };
    let given = ["--ca-path", "--cert-path", "--key-path"].map(|flag| value(flag).map(|value| [flag.to_owned(), value]));
    given.into_iter().flatten().flatten().collect()
}

fn handshake(server: SocketAddr, [ca, cert, key]: [&str; 3]) -> rustls::ClientConnection {
    use rustls::pki_types::pem::PemObject as _;
    use rustls::pki_types::{CertificateDer, PrivateKeyDer};
    let certificates = |file: &str| CertificateDer::pem_file_iter(file).expect("PEM").map(|one| one.expect("PEM"));
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(certificates(ca));
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_client_auth_cert(
            certificates(cert).collect(),
            PrivateKeyDer::from_pem_file(key).expect("a key"),
        )
        .expect("a pair");
    rustls::ClientConnection::new(Arc::new(config), server.ip().into()).expect("an IP address is a valid server name")
}
