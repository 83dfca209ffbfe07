//! TLS for clients and for servers.

use std::io::Read as _;

use test_cluster::{Cluster, Host, Part};

use crate::harness::*;

/// Writes a new self-signed certificate and its key to `dir`, and returns their paths.
fn certificate(dir: &std::path::Path, name: &str) -> [String; 2] {
    let made = rcgen::generate_simple_self_signed(vec!["localhost".into(), "127.0.0.1".into()]).expect("makes");
    let (cert, key) = (dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem")));
    std::fs::write(&cert, made.cert.pem()).expect("writes");
    std::fs::write(&key, made.signing_key.serialize_pem()).expect("writes");
    [cert, key].map(|path| path.to_str().expect("is text").to_owned())
}

/// Starts a server that also accepts TLS, and returns its TLS port.
fn redis_with_tls(cert: &str, key: &str) -> (Server, String) {
    let port = free_port().to_string();
    let server = redis_with(&[
        "--tls-port",
        &port,
        "--tls-cert-file",
        cert,
        "--tls-key-file",
        key,
        "--tls-ca-cert-file",
        cert,
        "--tls-auth-clients",
        "no",
    ]);
    (server, port)
}

#[test]
fn a_server_whose_certificate_is_not_trusted_is_sent_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let ([cert, key], [other, _]) = (certificate(dir.path(), "server"), certificate(dir.path(), "other"));
    let (server, port) = redis_with_tls(&cert, &key);
    let mut direct = Client::connect(&server.addr);
    // Once it replies, it listens on both ports.
    assert_eq!(direct.ask("PING"), "PONG");
    let set_trusting = |authority: &str| {
        let config = pool(&[&server], &format!("server-tls = true\nserver-tls-ca = {authority:?}"));
        let proxy = Proxy::start(&config.replace(&server.addr, &format!("127.0.0.1:{port}")));
        proxy.client().ask("SET a 1")
    };
    let rejected = set_trusting(&other);
    assert!(
        rejected.starts_with("!ERR server") && rejected.contains("certificate"),
        "{rejected}"
    );
    assert_eq!(direct.ask("EXISTS a"), "0");
    assert_eq!(set_trusting(&cert), "OK");
}

#[test]
fn tls_on_both_sides() {
    let dir = tempfile::tempdir().expect("a directory");
    let make = |name: &str| certificate(dir.path(), name);
    let ([server_cert, server_key], [cert, key]) = (make("server"), make("proxy"));
    let (server, port) = redis_with_tls(&server_cert, &server_key);
    let config = pool(
        &[&server],
        &format!("server-tls = true\nserver-tls-ca = {server_cert:?}\ntls-certificate = {cert:?}\ntls-key = {key:?}"),
    )
    .replace(&server.addr, &format!("127.0.0.1:{port}"));
    let proxy = Proxy::start(&config);
    let proxy_port = proxy.addrs[0].rsplit(':').next().expect("a port");
    let tool = program("redis-cli", "redis-tools");
    let ask = |words: &[&str]| {
        let ran = std::process::Command::new(&tool)
            .args(["-h", "127.0.0.1", "-p", proxy_port, "--tls", "--cacert", &cert])
            .args(words)
            .output();
        String::from_utf8_lossy(&ran.expect("runs").stdout).trim().to_owned()
    };
    assert_eq!(ask(&["SET", "a", "1"]), "OK");
    assert_eq!(ask(&["GET", "a"]), "1");
    // Replace the certificate. Clients that trust only the new one must be served.
    make("proxy");
    eventually("the new certificate is presented", || ask(&["GET", "a"]) == "1");
    // Once client certificates are required, a client without one is rejected.
    let [own, own_key] = make("client");
    let guarded = config.clone() + &format!("tls-client-ca = {own:?}\n");
    std::fs::write(&proxy.file, guarded).expect("writes");
    proxy.process.signal(rustix::process::Signal::HUP);
    eventually("a certificate is asked for", || ask(&["GET", "a"]) != "1");
    assert_eq!(ask(&["--cert", &own, "--key", &own_key, "GET", "a"]), "1");
    // A client without TLS is rejected.
    let mut bare = proxy.client();
    bare.send(b"PING\r\n");
    let mut first = [0u8; 1];
    let count = bare.io.read(&mut first).unwrap_or(0);
    assert!(count == 0 || first != *b"+");
}

#[test]
fn a_reload_that_changes_the_client_certificate_replaces_server_connections() {
    let dir = tempfile::tempdir().expect("a directory");
    let (trusted, untrusted) = (certificate(dir.path(), "server"), certificate(dir.path(), "other"));
    let (server, port) = redis_with_tls(&trusted[0], &trusted[1]);
    assert_eq!(Client::connect(&server.addr).ask("CONFIG SET tls-auth-clients yes"), "OK");
    let config = |[cert, key]: &[String; 2]| {
        let authority = &trusted[0];
        let options = format!(
            "server-tls = true\nserver-tls-ca = {authority:?}\nserver-tls-certificate = {cert:?}\nserver-tls-key = {key:?}"
        );
        pool(&[&server], &options).replace(&server.addr, &format!("127.0.0.1:{port}"))
    };
    let proxy = Proxy::start(&config(&trusted));
    let mut client = proxy.client();
    assert_eq!(client.ask("SET a 1"), "OK");
    proxy.reload(&config(&untrusted));
    eventually("the old certificate is out of use", || {
        client.ask("GET a").starts_with("!ERR server")
    });
    proxy.reload(&config(&trusted));
    eventually("the server accepts the proxy again", || client.ask("GET a") == "1");
}

#[test]
fn a_reload_rejects_a_renewal_from_another_ca() {
    let dir = tempfile::tempdir().expect("a directory");
    let ([cert, key], authority) = (certificate(dir.path(), "server"), dir.path().join("ca.pem"));
    std::fs::copy(&cert, &authority).expect("copies");
    let (server, port) = redis_with_tls(&cert, &key);
    assert_eq!(Client::connect(&server.addr).ask("CONFIG SET tls-auth-clients yes"), "OK");
    let proxies = [
        format!("server-tls = true\nserver-tls-ca = {authority:?}\nserver-tls-certificate = {cert:?}\nserver-tls-key = {key:?}"),
        format!("tls-client-ca = {authority:?}\ntls-certificate = {cert:?}\ntls-key = {key:?}"),
    ]
    .map(|options| Proxy::start(&pool(&[&server], &options).replace(&server.addr, &format!("127.0.0.1:{port}"))));
    certificate(dir.path(), "server");
    for proxy in &proxies {
        proxy.process.signal(rustix::process::Signal::HUP);
        eventually("the reload ends", || proxy.log().contains("configuration re"));
        let log = proxy.log();
        assert!(log.contains("configuration rejected") && log.contains(&cert), "{log}");
    }
    eventually("the server accepts the proxy", || proxies[0].client().ask("SET a 1") == "OK");
}

#[test]
fn a_ferrite_pool_keeps_its_certificate_until_it_reaches_the_cluster() {
    let dir = tempfile::tempdir().expect("a directory");
    let [cert, key] = certificate(dir.path(), "node");
    let flags = [
        "--api-version",
        "v2",
        "--ca-path",
        &cert,
        "--cert-path",
        &cert,
        "--key-path",
        &key,
    ];
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &flags);
    let own = dir.path().join("proxy.pem");
    std::fs::copy(&cert, &own).expect("copies");
    let options = format!(
        "backend = 'ferrite'\nferrite-prefix = 'p:'\nserver-tls = true\nserver-tls-ca = {cert:?}\n\
         server-tls-certificate = {own:?}\nserver-tls-key = {key:?}"
    );
    let proxy = Proxy::start(&pool(&[], &options).replace("[]", &format!("{:?}", cluster.endpoints())));
    std::fs::write(&own, "").expect("writes");
    cluster.start_all();
    eventually("the cluster accepts the proxy", || proxy.client().ask("SET a 1") == "OK");
}
