//! Allocates loopback ports to tests that run in parallel, as threads or as separate processes.
//!
//! A port that is merely unbound may belong to another test whose server is restarting. Each process therefore reserves blocks
//! of ports. A UDP socket on a block's first port is the reservation, which the kernel releases when the process exits.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;

use rustix::net::{self, AddressFamily, SocketType, sockopt};

/// Below the range from which Linux assigns ports to outgoing connections.
const PORTS: Range<u16> = 10_000..32_000;
const BLOCK_SIZE: u16 = 50;

/// Returns an unused TCP port that no other caller receives while this process runs, in this process or another.
///
/// # Panics
/// If all ports are reserved.
pub fn free_port() -> u16 {
    static ALLOCATOR: Mutex<Allocator> = Mutex::new(Allocator::new());
    ALLOCATOR.lock().expect("ports remain").allocate()
}

struct Allocator {
    reservations: Vec<UdpSocket>,
    unused: Range<u16>,
}

impl Allocator {
    const fn new() -> Self {
        Self {
            reservations: Vec::new(),
            unused: 0..0,
        }
    }

    fn allocate(&mut self) -> u16 {
        loop {
            match self.unused.find(|port| is_free(*port)) {
                Some(port) => return port,
                None => self.reserve_block(),
            }
        }
    }

    fn reserve_block(&mut self) {
        let blocks = PORTS.step_by(BLOCK_SIZE.into());
        let count = blocks.len();
        // Consecutive processes start at different blocks, because the servers of the last one may still be shutting down.
        let mut candidates = blocks.cycle().skip(std::process::id() as usize % count).take(count);
        let (first, reservation) = candidates
            .find_map(|first| Some((first, UdpSocket::bind((Ipv4Addr::LOCALHOST, first)).ok()?)))
            .expect("a block of ports is free");
        self.reservations.push(reservation);
        self.unused = first + 1..first + BLOCK_SIZE;
    }
}

/// Binds the port, but does not listen. A child that another thread forks meanwhile inherits the socket for a moment, and an
/// inherited listener would make the caller's own `bind` fail.
fn is_free(port: u16) -> bool {
    #[cfg(target_os = "linux")]
    let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, net::SocketFlags::CLOEXEC, None);
    #[cfg(not(target_os = "linux"))]
    let socket = net::socket(AddressFamily::INET, SocketType::STREAM, None)
        .and_then(|socket| rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC).map(|()| socket));
    let socket = socket.expect("a descriptor is free");
    sockopt::set_socket_reuseaddr(&socket, true).expect("TCP sockets have this option");
    net::bind(&socket, &SocketAddrV4::new(Ipv4Addr::LOCALHOST, port)).is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn independent_allocators_never_share_a_port() {
        let (mut first, mut second) = (Allocator::new(), Allocator::new());
        let ports: BTreeSet<u16> = (0..120).flat_map(|_| [first.allocate(), second.allocate()]).collect();
        assert_eq!(ports.len(), 240);
    }

    #[test]
    fn ports_in_use_are_skipped() {
        let mut allocator = Allocator::new();
        let port = allocator.allocate();
        let _listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        allocator.unused.start = port;
        assert_ne!(allocator.allocate(), port);
    }
}
