//! A TCP load balancer as the manual asks for. It sends new connections to the nodes that are ready, and closes none itself.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::http_client::exchange;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const TIMEOUT: Duration = Duration::from_secs(2);

/// The ports of one node.
#[derive(Clone, Copy)]
pub struct Backend {
    pub entry: SocketAddr,
    pub status: SocketAddr,
}

/// Returns the balancer's address. It runs as long as the runtime.
pub async fn start(backends: Vec<Backend>) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (address, (sender, ready)) = (listener.local_addr()?, watch::channel(Vec::new()));
    tokio::spawn(async move {
        loop {
            let checked = join_all(backends.clone().into_iter().map(if_ready)).await;
            sender.send_replace(checked.into_iter().flatten().collect());
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    });
    tokio::spawn(accept(listener, ready));
    Ok(address)
}

async fn if_ready(backend: Backend) -> Option<SocketAddr> {
    let request = test_cluster::Request::new("GET", backend.status, "/ready");
    let (status, _) = exchange(request.timeout(TIMEOUT), String::new()).await?;
    (status == 200).then_some(backend.entry)
}

async fn accept(listener: TcpListener, ready: watch::Receiver<Vec<SocketAddr>>) {
    for turn in 0usize.. {
        let (client, _) = listener.accept().await.expect("accept a connection");
        let ready = ready.borrow();
        if let Some(index) = turn.checked_rem(ready.len()) {
            tokio::spawn(relay(client, ready[index]));
        }
    }
}

async fn relay(mut client: TcpStream, entry: SocketAddr) -> std::io::Result<()> {
    let mut entry = tokio::time::timeout(TIMEOUT, TcpStream::connect(entry)).await??;
    client.set_nodelay(true)?;
    entry.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut entry).await.map(drop)
}
