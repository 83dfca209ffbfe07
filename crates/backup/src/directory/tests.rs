//! Which failures count as the lack of a permission, and which responses suffice.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;

/// Starts a service on loopback that gives every request this response.
async fn serve(status: &'static str, body: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            let length = body.len();
            let response = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}");
            lines.get_mut().write_all(response.as_bytes()).await.unwrap();
        }
    });
    address
}

async fn responding(status: &'static str, body: &'static str) -> Directory {
    let address = serve(status, body).await;
    let url = format!("s3://bucket/dir?endpoint=http://{address}&region=test&access-key=tester&secret-access-key=hunter2");
    Directory::open(Location::parse(&url).unwrap()).unwrap()
}

async fn errors_of(directory: &Directory) -> [Error; 3] {
    [
        directory.list().await.err(),
        directory.names().await.err(),
        directory.download("file").await.err(),
    ]
    .map(|error| error.expect("the service fails every request"))
}

#[tokio::test]
async fn the_status_of_a_response_decides_and_not_its_text() {
    for error in errors_of(&responding("403 Forbidden", "<Error><Code>AccessDenied</Code></Error>").await).await {
        let text = error.to_string();
        assert!(
            error.is_denied() && text.contains("403") && text.contains("AccessDenied"),
            "{text}"
        );
    }
    for error in errors_of(&responding("400 Bad Request", "403 Forbidden: Permission denied").await).await {
        assert!(matches!(error, Error::Storage { is_denied: false, .. }), "{error}");
    }
    for error in errors_of(&responding("403 Forbidden", "<Error><Code>ExpiredToken</Code></Error>").await).await {
        assert!(error.has_expired_credentials() && !error.is_denied(), "{error}");
    }
}

#[tokio::test]
async fn a_gcs_endpoint_needs_no_batch_requests() {
    let (key, address) = (tempfile::NamedTempFile::new().unwrap(), serve("204 No Content", "").await);
    let json = r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
    std::fs::write(&key, json).unwrap();
    let url = format!(
        "gs://bucket/dir?endpoint=http://{address}&credentials-file={}",
        key.path().display()
    );
    let directory = Directory::open(Location::parse(&url).unwrap()).unwrap();
    let names = ["one", "two"].map(str::to_owned);
    directory.delete_unconfirmed(&names).await.unwrap();
}

#[test]
fn the_kind_of_a_local_error_decides_and_not_its_text() {
    let dir = tempfile::tempdir().unwrap();
    let directory = Directory::open(Location::parse(dir.path().to_str().unwrap()).unwrap()).unwrap();
    let denied = directory.failed("file", &io::Error::from(io::ErrorKind::PermissionDenied));
    assert!(
        denied.is_denied() && denied.to_string().contains("as the same user"),
        "{denied}"
    );
    assert!(!directory.failed("file", &io::Error::other("Permission denied")).is_denied());
}
