//! TLS with client certificates: a valid one identifies its user, and other clients are rejected.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use blob_store::Key;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tls::authority::{Authority, Files, Issued};

use crate::common;
use crate::common::start_with;

fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate")
}

/// Sends one request and returns its status, or `None` if the server closes the connection. The client's files go into `dir`.
fn call(addr: &str, dir: &Path, trusted: &Authority, client: Option<&Issued>, method: &str, path: &str) -> Option<u16> {
    let mut files = vec![("--ca-path", trusted.pem())];
    files.extend(client.into_iter().flat_map(|client| {
        [
            ("--cert-path", client.certificate.clone()),
            ("--key-path", client.key.clone()),
        ]
    }));
    let flags = files.into_iter().flat_map(|(flag, pem)| {
        let file = dir.join(flag);
        std::fs::write(&file, pem).expect("writes");
        [flag.to_owned(), file.display().to_string()]
    });
    let request = test_cluster::Request::new(method, addr, path).tls(&Vec::from_iter(flags));
    Some(request.send("x").ok()?.status)
}

#[test]
fn client_certificate_identifies_the_user() {
    let dir = tempfile::tempdir().expect("a folder");
    let [servers, clients, strangers] = ["servers", "clients", "strangers"].map(Authority::new);
    let [ci, other] = ["ci", "other"].map(|name| clients.issue(name));
    let stranger = strangers.issue("ci");
    let files = Files::new(dir.path(), "server");
    files.write(&[&clients], &servers.issue("server")).expect("writes");
    let Files { ca, cert, key } = files;
    let fingerprint = Key::sha256(&der(&ci.certificate));

    for is_required in [false, true] {
        let text = format!(
            "[access]\nanonymous = \"none\"\n[[access.users]]\nname = \"ci\"\ncertificate = \"{fingerprint}\"\nrole = \"write\"\n\
             instances = [\"ci\"]\n[tls]\ncertificate = {cert:?}\nkey = {key:?}\nclient-ca = {ca:?}\nclient-role = \"read\"\n\
             client-required = {is_required}\n"
        );
        let data = dir.path().join(format!("data-{is_required}"));
        let server = start_with(&data, &text);
        let call = |client, method, path| call(&server.addr, dir.path(), &servers, client, method, path);
        // The fingerprint identifies the user, who may write only to its instances.
        assert_eq!(call(Some(&ci), "PUT", "/ci/dav/a"), Some(201));
        assert_eq!(call(Some(&ci), "PUT", "/release/dav/a"), Some(403));
        assert_eq!(call(Some(&ci), "GET", "/ci/dav/a"), Some(200));
        // A valid certificate without a user may only read.
        assert_eq!(call(Some(&other), "GET", "/ci/dav/a"), Some(200));
        assert!(matches!(call(Some(&other), "PUT", "/ci/dav/b"), Some(401 | 403)));
        // A certificate from another CA fails the handshake.
        assert_eq!(call(Some(&stranger), "GET", "/ci/dav/a"), None);
        // Without a certificate, the client is anonymous or fails the handshake.
        let without = call(None, "GET", "/ci/dav/a");
        assert_eq!(without, if is_required { None } else { Some(401) });
        // Plain HTTP is not served.
        let mut plain = TcpStream::connect(&server.addr).expect("connects");
        plain
            .write_all(b"GET /ci/dav/a HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
            .expect("sends");
        let mut response = Vec::new();
        let _end = plain.read_to_end(&mut response);
        assert!(!response.starts_with(b"HTTP/1.1 200"));
    }
}

#[test]
fn clear_authenticates_with_a_client_certificate() {
    let dir = tempfile::tempdir().expect("a folder");
    let authority = Authority::new("cache");
    let files = Files::new(dir.path(), "server");
    files.write(&[&authority], &authority.issue("server")).expect("writes");
    let Files { ca, cert, key } = files;
    let text = format!("[tls]\ncertificate = {cert:?}\nkey = {key:?}\nclient-ca = {ca:?}\nclient-role = \"admin\"\n");
    let server = start_with(&dir.path().join("data"), &text);
    let mut clear = common::binary();
    clear
        .args(["clear", "--yes", "--url", &format!("https://{}", server.addr), "--ca"])
        .arg(ca);
    assert_eq!(clear.output().expect("runs").status.code(), Some(2), "is anonymous");
    let output = clear.arg("--cert").arg(cert).arg("--key").arg(key).output().expect("runs");
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn check_config_loads_the_certificates() {
    let dir = tempfile::tempdir().expect("a folder");
    let (authority, config) = (Authority::new("cache"), dir.path().join("cache.toml"));
    let [own, client] = ["own", "client"].map(|name| Files::new(dir.path(), name));
    let text = format!(
        "[tls]\ncertificate = {:?}\nkey = {:?}\n[ferrite]\nendpoints = ['127.0.0.1:1']\nca = {:?}",
        own.cert, own.key, client.ca
    );
    std::fs::write(&config, text).expect("writes");
    let check = || {
        let output = common::binary()
            .args(["serve", "--check-config", "--config"])
            .arg(&config)
            .output();
        String::from_utf8(output.expect("runs").stderr).expect("text")
    };
    let errors = check();
    assert!(errors.contains("own.pem") && errors.contains("client-ca.pem"), "{errors}");
    for files in [own, client] {
        files.write(&[&authority], &authority.issue("cache")).expect("writes");
    }
    assert_eq!(check(), "configuration is valid\n");
}
