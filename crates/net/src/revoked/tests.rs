//! Tests revocations on a listener with TLS, and their file.

use axum::Router;
use axum::http::HeaderMap;
use tls::Dialer;
use tls::authority::{Authority, Files};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::access::{Policy, Role};
use crate::listen::{self, Listener, Protocol, Served};
use crate::security::{Security, SecurityConfig};
use crate::tenants::Caller;

const ECHO: u8 = b'e';

/// Responds to HTTP with the headers by which it would forward the request. Its second protocol echoes.
struct Node {
    listener: Listener,
    revoked: Revoked,
    authority: Authority,
    dir: tempfile::TempDir,
}

impl Node {
    fn start() -> Node {
        let (dir, authority) = (tempfile::tempdir().unwrap(), Authority::new("ca"));
        let files = Files::new(dir.path(), "node");
        files.write(&[&authority], &authority.issue("node")).unwrap();
        let config = SecurityConfig {
            ca_path: files.ca,
            cert_path: files.cert,
            key_path: files.key,
            ..SecurityConfig::default()
        };
        let forward = async |request: axum::extract::Request| {
            let mut headers = HeaderMap::new();
            Caller::from_extensions(request.extensions()).forward(&mut headers);
            headers
        };
        let echo = |connection: listen::Connection| -> BoxFuture<'static, ()> {
            let (mut from, mut to) = tokio::io::split(connection);
            Box::pin(async move { drop(tokio::io::copy(&mut from, &mut to).await) })
        };
        let policy = Policy::default();
        let revoked = policy.tenants.revoked().clone();
        let served = Served {
            routes: Router::new().fallback(forward),
            extra_protocol: Some(Protocol {
                first_byte: ECHO,
                role: Role::Peer,
                serve: Arc::new(echo),
            }),
            policy,
            ..Served::default()
        };
        let port = listen::bind(([127, 0, 0, 1], 0).into(), "--addr").unwrap();
        let listener = listen::serve(port, served, 10, Security::open(&config, true).unwrap().acceptor).unwrap();
        Node {
            listener,
            revoked,
            authority,
            dir,
        }
    }

    /// Returns a client named `app`, and the revocation of its certificate.
    fn client(&self, file: &str) -> (Dialer, Revocation) {
        let files = Files::new(self.dir.path(), file);
        files.write(&[&self.authority], &self.authority.issue("app")).unwrap();
        let certificate = certificate_of(tls::Credential::load(&files.cert.as_path().into()).unwrap());
        (
            Dialer::new(Some(&files.client_options())).unwrap(),
            Revocation::of_certificate(&certificate),
        )
    }

    async fn connect(&self, client: &Dialer) -> Box<dyn tls::Stream> {
        client.stream(&self.listener.address.to_string(), |_| Ok(())).await.unwrap()
    }

    async fn get(&self, client: &Dialer, headers: &str) -> String {
        let (mut stream, mut response) = (self.connect(client).await, String::new());
        let request = format!("GET /status HTTP/1.1\r\nconnection: close\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }
}

async fn echoes(stream: &mut Box<dyn tls::Stream>) -> bool {
    stream.write_all(&[ECHO, 0]).await.is_ok() && stream.read_u16_le().await.is_ok_and(|read| read == u16::from(ECHO))
}

#[tokio::test]
async fn a_revocation_ends_open_resumed_and_forwarded_access_of_one_certificate() {
    let node = Node::start();
    let [(leaked, revocation), (renewed, _)] = ["leaked", "renewed"].map(|file| node.client(file));
    let (mut of_leaked, mut of_renewed) = (node.connect(&leaked).await, node.connect(&renewed).await);
    assert!(echoes(&mut of_leaked).await && echoes(&mut of_renewed).await);
    let response = node.get(&leaked, "").await;
    let forwarded = String::from_iter(response.split_inclusive('\n').filter(|line| line.starts_with("ferrite-")));
    assert!(node.get(&renewed, &forwarded).await.contains("200 OK"));

    node.revoked.extend(&[revocation]);
    node.revoked.settle().await.unwrap();
    assert!(!echoes(&mut of_leaked).await && echoes(&mut of_renewed).await);
    assert!(!echoes(&mut node.connect(&leaked).await).await);
    for response in [node.get(&leaked, "").await, node.get(&renewed, &forwarded).await] {
        assert!(
            response.contains("403 Forbidden") && response.contains("was revoked"),
            "{response}"
        );
    }
    assert!(node.get(&renewed, "").await.contains("200 OK"));
}

#[tokio::test]
async fn a_settled_list_is_on_disk_and_damage_is_detected() {
    let (dir, list) = (tempfile::tempdir().unwrap(), [Revocation::of_name("a", 1)]);
    let start = || {
        let revoked = Revoked::default();
        revoked.load(dir.path()).map(|()| revoked)
    };
    let first = start().unwrap();
    first.extend(&list);
    first.settle().await.unwrap();
    assert_eq!(*start().unwrap().list(), list);

    let mut bytes = fs::read(dir.path().join(FILE)).unwrap();
    assert_eq!(bytes[..7], *b"\x0a\x05\x0a\x01a\x20\x01");
    bytes[4] = b'b';
    fs::write(dir.path().join(FILE), bytes).unwrap();
    assert!(start().unwrap_err().to_string().contains("if you delete it"));
}
