//! A relay between one driver and its server, which delays and counts their traffic. It uses threads, because a runtime's timers
//! have a resolution of a millisecond.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use base::{MonoTime, thread};

const CHUNK_BYTES: usize = 256 << 10;
const CHUNKS_MAX: usize = 64;

pub struct Link {
    pub address: SocketAddr,
    traffic: Arc<Mutex<Traffic>>,
}

#[derive(Clone, Copy, Default)]
pub struct Traffic {
    /// How often the server has sent something after the client, on any connections. So concurrent requests count once.
    pub round_trips: u64,
    pub bytes: u64,
    is_awaited: bool,
}

impl Link {
    /// Its listener lasts as long as the process.
    pub fn start(server: SocketAddr, round_trip: Duration) -> io::Result<Link> {
        let (listener, traffic) = (TcpListener::bind("127.0.0.1:0")?, Arc::<Mutex<Traffic>>::default());
        let (address, counted) = (listener.local_addr()?, traffic.clone());
        thread::spawn("link", move || {
            for client in listener.incoming().flatten() {
                // The driver reports a connection that fails.
                let _ = TcpStream::connect(server).and_then(|server| {
                    relay(
                        client.try_clone()?,
                        server.try_clone()?,
                        true,
                        round_trip / 2,
                        counted.clone(),
                    )?;
                    relay(server, client, false, round_trip / 2, counted.clone())
                });
            }
        });
        Ok(Link { address, traffic })
    }

    /// Returns the traffic since the last call.
    pub fn take(&self) -> Traffic {
        std::mem::take(&mut self.traffic.lock().expect("the lock is not poisoned"))
    }
}

fn relay(
    mut from: TcpStream,
    mut to: TcpStream,
    is_request: bool,
    delay: Duration,
    traffic: Arc<Mutex<Traffic>>,
) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::sync_channel::<(MonoTime, Vec<u8>)>(CHUNKS_MAX);
    thread::spawn("link", move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let mut traffic = traffic.lock().expect("the lock is not poisoned");
            traffic.bytes += length as u64;
            traffic.round_trips += u64::from(std::mem::replace(&mut traffic.is_awaited, is_request) && !is_request);
            drop(traffic);
            if sender.send((MonoTime::now(), buffer[..length].to_vec())).is_err() {
                return;
            }
        }
    });
    thread::spawn("link", move || {
        for (read_at, chunk) in chunks {
            #[allow(clippy::disallowed_methods)] // the delay is real time
            std::thread::sleep(delay.saturating_sub(MonoTime::now().since(read_at)));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}
