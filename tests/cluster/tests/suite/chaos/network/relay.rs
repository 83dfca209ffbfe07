//! A TCP relay that adds delay. Each chunk gets a random delay, so bytes stay in order within a connection but not across
//! connections.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use base::MonoTime;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// The limit on chunks in flight per stream. Beyond it, the sender is blocked.
const PARTS_MAX: usize = 4096;
const PART_BYTES: usize = 16 << 10;

/// Forwards connections from `from` to `to` until the process exits. Each chunk is delayed by 0.5 to 1.5 times `delay`.
pub async fn run(from: SocketAddr, to: SocketAddr, delay: Duration) -> Result<()> {
    let listener = TcpListener::bind(from).await.with_context(|| format!("listen on {from}"))?;
    loop {
        // On any error, the client sees its connection close.
        let Ok((near, _)) = listener.accept().await else { continue };
        let Ok(far) = TcpStream::connect(to).await else { continue };
        if near.set_nodelay(true).and(far.set_nodelay(true)).is_err() {
            continue;
        }
        let ((near_in, near_out), (far_in, far_out)) = (near.into_split(), far.into_split());
        carry(near_in, far_out, delay);
        carry(far_in, near_out, delay);
    }
}

fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) {
    let (sender, mut parts) = mpsc::channel::<(MonoTime, Vec<u8>)>(PARTS_MAX);
    tokio::spawn(async move {
        let mut random = rand::make_rng::<SmallRng>();
        let mut due = MonoTime::default();
        loop {
            let mut part = Vec::with_capacity(PART_BYTES);
            if !matches!(from.read_buf(&mut part).await, Ok(1..)) {
                return;
            }
            due = due.max(MonoTime::now() + delay.mul_f64(random.random_range(0.5..1.5)));
            if sender.send((due, part)).await.is_err() {
                return;
            }
        }
    });
    tokio::spawn(async move {
        while let Some((due, part)) = parts.recv().await {
            tokio::time::sleep(due.since(MonoTime::now())).await;
            if to.write_all(&part).await.is_err() {
                return;
            }
        }
    });
}
