//! A slow link between the runners and the entry ports, which can also stop in the middle of a call.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::RwLock;

/// Each direction forwards at most one chunk per delay, which is 1.6 MB/s.
const DELAY: Duration = Duration::from_millis(10);
const CHUNK_BYTES: usize = 16 << 10;
/// How long the responses are held back.
const PAUSE: Duration = Duration::from_millis(300);

pub struct Link {
    /// The addresses that stand for the entry ports.
    pub endpoints: Vec<String>,
    /// Responses pass only while it is not locked for writing.
    gate: Arc<RwLock<()>>,
    runtime: Runtime,
}

impl Link {
    pub fn start(entry_ports: &[String]) -> Result<Link> {
        let (runtime, gate, mut endpoints) = (Runtime::new()?, Arc::default(), Vec::new());
        for address in entry_ports {
            let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
            endpoints.push(listener.local_addr()?.to_string());
            runtime.spawn(accept(listener, address.clone(), Arc::clone(&gate)));
        }
        Ok(Link {
            endpoints,
            gate,
            runtime,
        })
    }

    /// Holds back all responses for a while, and returns at once. Requests still arrive.
    pub fn pause(&self) {
        let closed = self.runtime.block_on(self.gate.clone().write_owned());
        self.runtime.spawn(async move {
            tokio::time::sleep(PAUSE).await;
            drop(closed);
        });
    }
}

async fn accept(listener: TcpListener, address: String, gate: Arc<RwLock<()>>) -> Result<()> {
    loop {
        let (client, _) = listener.accept().await?;
        let Ok(server) = TcpStream::connect(&address).await else {
            continue;
        };
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
        tokio::spawn(forward(from_client, to_server, Arc::default()));
        tokio::spawn(forward(from_server, to_client, gate.clone()));
    }
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, gate: Arc<RwLock<()>>) -> std::io::Result<()> {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let length = from.read(&mut chunk).await?;
        if length == 0 {
            return Ok(());
        }
        tokio::time::sleep(DELAY).await;
        drop(gate.read().await);
        to.write_all(&chunk[..length]).await?;
    }
}
