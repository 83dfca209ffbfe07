//! A client behind a port forward that accepts data at once, and delivers it slowly.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::*;

/// Even one HTTP/2 frame of a response then takes longer than a silent connection lives.
const BYTES_PER_SECOND: f64 = 60_000.0;
const VALUE_BYTES: usize = 300_000;

async fn deliver(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delivered: Arc<AtomicUsize>) -> std::io::Result<()> {
    let mut piece = [0; 4096];
    while let bytes @ 1.. = from.read(&mut piece).await? {
        tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND)).await;
        delivered.fetch_add(bytes, Relaxed);
        to.write_all(&piece[..bytes]).await?;
    }
    Ok(())
}

async fn forward(listener: TcpListener, entry: SocketAddr, delivered: Arc<AtomicUsize>) -> std::io::Result<()> {
    loop {
        let (from_client, to_client) = listener.accept().await?.0.into_split();
        let (from_entry, to_entry) = TcpStream::connect(entry).await?.into_split();
        tokio::spawn(deliver(from_client, to_entry, delivered.clone()));
        tokio::spawn(deliver(from_entry, to_client, delivered.clone()));
    }
}

/// Returns a server, the address of a slow link to it, and the bytes that have crossed that link.
async fn slow_site() -> (Cluster, String, Arc<AtomicUsize>) {
    let (entry, delivered) = (free_ports(1)[0], Arc::new(AtomicUsize::new(0)));
    let cluster = Cluster::one(&["--entry-addr", &entry.to_string()]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(forward(listener, entry, delivered.clone()));
    (cluster, address, delivered)
}

/// The value fits into the socket's buffer, and needs three default deadlines to leave it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it depends on time; `cargo xtask cluster entry` runs it"]
async fn a_steady_upload_outlasts_the_deadline() {
    let (_cluster, address, _) = slow_site().await;
    let db = client::open(&address).await.unwrap();
    db.put("large", vec![7; 3 * VALUE_BYTES]).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "it depends on time; `cargo xtask cluster entry` runs it"]
async fn a_large_value_crosses_once_in_each_direction() {
    let (_cluster, address, delivered) = slow_site().await;
    let client = connect_ferrite(&[address], &Api::V1).await;
    write(&client, "the region has a leader").await.unwrap();

    let value = Bytes::from(vec![7; VALUE_BYTES]);
    client
        .write(vec![("large".into(), Some(value.clone()))], TxnOptions::default())
        .await
        .unwrap();
    assert!(client.get_entry("large").await.unwrap().unwrap().value == value);
    let times = delivered.load(Relaxed) as f64 / VALUE_BYTES as f64;
    assert!(times < 2.3, "the value crossed the link {times:.1} times");
}
