//! Handshakes over an in-memory pipe, with valid and invalid certificates.

use std::path::Path;

use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::authority::{Authority, Files};
use super::*;

/// Writes the files of a certificate that `authority` issues.
fn must_write(dir: &Path, file: &str, authority: &Authority, name: &str) -> Files {
    let files = Files::new(dir, file);
    files.write(&[authority], &authority.issue(name)).expect("writes");
    files
}

/// Returns the options of a server that requires client certificates.
fn server(files: &Files, allowed_cn: &[&str]) -> ServerOptions {
    ServerOptions {
        certificate: files.cert.as_path().into(),
        key: files.key.as_path().into(),
        clients: ClientAuth::Required(files.ca.as_path().into()),
        allowed_cn: allowed_cn.iter().map(|&name| name.to_owned()).collect(),
        protocols: vec!["h2", "http/1.1"],
    }
}

/// Sends one byte and reads its echo. An error has the explanation that a user would see.
async fn exchange(acceptor: &Acceptor, client: &ClientOptions, name: &str) -> Result<(), String> {
    let connector = Connector::new(client, &["h2"]).map_err(|error| base::log::chain(&error).to_string())?;
    let (here, there) = tokio::io::duplex(1 << 16);
    let acceptor = acceptor.clone();
    let server = async move {
        let mut io = acceptor.accept(there).await?;
        let byte = io.read_u8().await?;
        io.write_u8(byte).await?;
        io.shutdown().await
    };
    let name = ServerName::try_from(name.to_owned()).expect("a name");
    let client = async {
        let mut io = connector.connect(name, here).await?;
        assert_eq!(io.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
        io.write_u8(7).await?;
        io.read_u8().await
    };
    let (_served, answer) = tokio::join!(server, client);
    match answer {
        Ok(byte) => {
            assert_eq!(byte, 7);
            Ok(())
        }
        Err(error) => Err(explain_error(&error).unwrap_or_else(|| format!("not a TLS error: {error}"))),
    }
}

#[tokio::test]
async fn only_certificates_from_the_ca_are_accepted() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = must_write(dir.path(), "store", &Authority::new("ours"), "store");
    let foreign = must_write(dir.path(), "stranger", &Authority::new("other"), "store");
    let acceptor = Acceptor::new(&server(&store, &[])).expect("good files");
    assert_eq!(exchange(&acceptor, &store.client_options(), "localhost").await, Ok(()));

    let message = exchange(&acceptor, &store.client_options(), "elsewhere")
        .await
        .expect_err("another name");
    assert!(message.contains("cannot be trusted"), "{message}");
    let anonymous = ClientOptions {
        identity: None,
        ..store.client_options()
    };
    let message = exchange(&acceptor, &anonymous, "localhost")
        .await
        .expect_err("no certificate");
    assert!(message.contains("none was given"), "{message}");
    let message = exchange(&acceptor, &foreign.client_options(), "localhost")
        .await
        .expect_err("not ours");
    assert!(message.contains("not signed by the given CA"), "{message}");
    let impostor = ClientOptions {
        authority: store.ca.as_path().into(),
        ..foreign.client_options()
    };
    let message = exchange(&acceptor, &impostor, "localhost").await.expect_err("not ours");
    assert!(message.contains("rejected the client certificate"), "{message}");

    let named = Acceptor::new(&server(&store, &["store"])).expect("good files");
    assert_eq!(exchange(&named, &store.client_options(), "localhost").await, Ok(()));
    let named = Acceptor::new(&server(&store, &["client"])).expect("good files");
    assert!(exchange(&named, &store.client_options(), "localhost").await.is_err());
}

#[tokio::test]
async fn a_reload_replaces_the_old_ca() {
    let dir = tempfile::tempdir().expect("a folder");
    let before = Authority::new("before");
    let store = must_write(dir.path(), "store", &before, "store");
    let late = must_write(dir.path(), "late", &before, "late");
    let acceptor = Acceptor::new(&server(&store, &[])).expect("good files");
    assert_eq!(exchange(&acceptor, &late.client_options(), "localhost").await, Ok(()));
    must_write(dir.path(), "store", &Authority::new("after"), "store");
    let deadline = base::MonoTime::now() + std::time::Duration::from_secs(10);
    while exchange(&acceptor, &store.client_options(), "localhost").await.is_err() {
        assert!(base::MonoTime::now() < deadline, "the new certificates are not used");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    let late_of_new = ClientOptions {
        authority: store.ca.as_path().into(),
        ..late.client_options()
    };
    assert!(exchange(&acceptor, &late_of_new, "localhost").await.is_err());
}

#[tokio::test]
async fn a_renewal_from_another_ca_waits_until_that_ca_is_trusted() {
    let dir = tempfile::tempdir().expect("a folder");
    let (ours, other) = (Authority::new("ours"), Authority::new("other"));
    let store = must_write(dir.path(), "store", &ours, "store");
    let acceptor = Acceptor::new(&server(&store, &[])).expect("good files");
    let connector = Connector::new(&store.client_options(), &["h2"]).expect("good files");
    connector.share();

    let renewed = other.issue("store");
    store.write_identity(&renewed).expect("writes");
    acceptor.refresh();
    connector.refresh();
    assert_eq!(exchange(&acceptor, &store.client_options(), "localhost").await, Ok(()));

    store.write(&[&ours, &other], &renewed).expect("writes");
    acceptor.refresh();
    let client = must_write(dir.path(), "client", &other, "client");
    assert_eq!(exchange(&acceptor, &client.client_options(), "localhost").await, Ok(()));
}

#[tokio::test]
async fn pinned_certificates_take_the_place_of_the_files() {
    let dir = tempfile::tempdir().expect("a folder");
    let ours = Authority::new("ours");
    let [allowed, other] = ["allowed", "other"].map(|name| must_write(dir.path(), name, &ours, name));
    let acceptor = Acceptor::new(&server(&allowed, &["allowed"])).expect("good files");
    let absent = Files::new(dir.path(), "absent").client_options();
    let pinned = Pinned::new(absent.clone(), other.client_options()).expect("good files");
    assert!(exchange(&acceptor, &absent, "localhost").await.is_err());
    pinned.replace(allowed.client_options()).expect("good files");
    pinned.replace(absent.clone()).expect_err("no files");
    assert_eq!(exchange(&acceptor, &absent, "localhost").await, Ok(()));
}

#[tokio::test]
async fn a_probe_shows_a_rejection_by_either_side() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = must_write(dir.path(), "store", &Authority::new("ours"), "store");
    let foreign = must_write(dir.path(), "stranger", &Authority::new("other"), "store");
    let acceptor = Acceptor::new(&server(&store, &[])).expect("good files");
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    let probe = async |options: ClientOptions| {
        let serve = async {
            let (mut io, _) = listener.accept().await.expect("a connection");
            drop(acceptor.accept(&mut io).await);
            drop(io.read_to_end(&mut Vec::new()).await);
        };
        let dialer = Dialer::new(Some(&options)).expect("good files");
        tokio::join!(serve, dialer.probe(&address)).1
    };
    assert_eq!(probe(store.client_options()).await, Handshake::Accepted);
    for (authority, expected) in [(&foreign.ca, "the given CA"), (&store.ca, "the server's CA")] {
        let mut options = foreign.client_options();
        options.authority = authority.as_path().into();
        let outcome = probe(options).await;
        assert!(
            matches!(&outcome, Handshake::Rejected(reason) if reason.contains(expected)),
            "{outcome:?}"
        );
    }

    // The listener no longer responds.
    let dialer = Dialer::new(Some(&store.client_options())).expect("good files");
    assert_eq!(dialer.probe(&address).await, Handshake::Unknown);
}

#[test]
fn the_certificate_of_a_profile_is_no_ca() {
    let ours = Authority::new("ours");
    let issued = ours.issue("app");
    let profile = Pem::from_option(&[issued.certificate, issued.key, ours.pem()].concat());
    let expected = Pem::from_option(&ours.pem()).authorities().expect("a CA");
    assert_eq!(profile.authorities_after_leaf().expect("a CA").roots, expected.roots);
}

#[test]
fn each_file_error_is_one_clear_line() {
    let dir = tempfile::tempdir().expect("a folder");
    let ours = Authority::new("ours");
    let good = must_write(dir.path(), "good", &ours, "good");
    let old = Files::new(dir.path(), "old");
    old.write(&[&ours], &ours.issue_until("old", 2001)).expect("writes");
    let message = |options: ServerOptions| {
        let error = Acceptor::new(&options).expect_err("the files are invalid");
        let line = base::log::chain(&error).to_string();
        assert!(!line.contains('\n'), "{line}");
        line
    };
    let with_key = |key: &Path| ServerOptions {
        key: key.into(),
        ..server(&good, &[])
    };
    assert!(message(with_key(&old.key)).ends_with("it belongs to another certificate"));
    assert!(message(with_key(&dir.path().join("absent"))).contains("absent: No such file"));
    assert!(message(with_key(&good.cert)).contains("contains no private key"));
    let expired = message(server(&old, &[]));
    assert!(expired.ends_with("expired at 2001-12-31 00:00:00 UTC"), "{expired}");
    let secret = std::fs::read_to_string(&good.key).expect("reads");
    let cut = dir.path().join("cut");
    std::fs::write(&cut, &secret[..secret.len() / 2]).expect("writes");
    assert!(message(with_key(&cut)).contains("section has no END line"));
    let bad = dir.path().join("bad");
    std::fs::write(&bad, secret.replace(|c: char| c.is_ascii_lowercase(), "!")).expect("writes");
    assert!(message(with_key(&bad)).contains("is not PEM"));
    let no_ca = ServerOptions {
        clients: ClientAuth::Required(good.key.as_path().into()),
        ..server(&good, &[])
    };
    assert!(message(no_ca).contains("contains no certificate"));
}

#[test]
fn keys_are_never_printed() {
    let pem = Authority::new("ours").issue("somebody").key;
    let text = Pem::from_option(&pem);
    assert!(matches!(text, Pem::Text(_)));
    for shown in [format!("{text}"), format!("{text:?}")] {
        assert!(!shown.contains("PRIVATE"), "{shown}");
    }
    assert_eq!(Pem::from_option("a/b.pem"), Pem::File("a/b.pem".into()));
}
