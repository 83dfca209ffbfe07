//! A user-space TCP/IP stack for one Ethernet device and one IPv4 address.
//!
//! ```text
//! TcpListener, TcpStream    socket.rs   handles that any task can poll
//! connection table          table.rs    finds a packet's connection, runs timers, accepts and limits connections
//! one connection            flow.rs     smoltcp's TCP state machine
//! IPv4 and ICMP             ip.rs
//! Ethernet and ARP          link.rs
//! Device                    driver.rs   the task that moves frames between the device and the table
//! ```
//!
//! smoltcp searches all of its sockets for each packet and each timer. Here every connection has a socket set of its own, and a
//! hash table selects it. Only connections with new input, new output or an expired timer are visited, so the cost of a packet
//! does not depend on the number of connections.
//!
//! Everything below the handles is a pure state machine that takes frames and the time, and returns frames.

#![forbid(unsafe_code)]

mod device;
mod driver;
mod flow;
mod ip;
mod link;
mod socket;
mod stats;
mod table;
#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;

pub use device::{Device, DeviceStats, FRAME_MAX, Mac};
pub use driver::Driver;
pub use socket::{Stack, TcpListener, TcpStream};
pub use stats::{DropReason, Stats};

/// The addresses and limits of a stack.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    pub mac: Mac,
    /// A unicast address that no other stack uses, including the kernel's.
    pub address: Ipv4Addr,
    /// The length of the subnet's prefix, at most 32.
    pub prefix_len: u8,
    /// The router for destinations outside the subnet.
    pub gateway: Option<Ipv4Addr>,
    /// The limit of incoming connections, including half-open and closing ones. Outgoing connections have a separate limit of the
    /// same size, so that clients cannot use it up.
    pub connections_max: usize,
    /// Seeds the initial sequence numbers and the choice of local ports.
    pub seed: u64,
}
