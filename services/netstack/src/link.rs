//! Ethernet framing, routing and ARP.
//!
//! smoltcp has its own ARP, but it searches its cache linearly and sends one request per second in total. A proxy with 30 servers
//! would need 30 seconds to reach them, and one dead server would delay all others.

use std::collections::{HashMap, VecDeque};
use std::net::Ipv4Addr;
use std::time::Duration;

use base::MonoTime;
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, ETHERNET_HEADER_LEN, EthernetAddress, EthernetFrame, EthernetProtocol, Ipv4Cidr, Ipv4Packet,
};

use crate::Config;
use crate::device::Frames;
use crate::stats::{DropReason, Stats};

/// The most frames that wait for the device. Further ones are dropped.
const OUTPUT_MAX: usize = 4096;
const NEIGHBORS_MAX: usize = 16 * 1024;
/// The most frames that wait for ARP replies. The oldest is dropped first.
const UNRESOLVED_MAX: usize = 1024;
/// The shortest time between two requests for one address. It is below TCP's retransmission timeout, which drives the retries.
const REQUEST_INTERVAL: Duration = Duration::from_millis(150);
/// An address that is in use is requested again after this time. The old answer stays valid meanwhile.
const REFRESH_AFTER: Duration = Duration::from_secs(20);
const NEIGHBOR_LIFETIME: Duration = Duration::from_secs(60);
/// The interval of the search for expired neighbors, and the lifetime of unanswered requests and their frames.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// The layer below IP.
pub struct Link {
    mac: EthernetAddress,
    subnet: Ipv4Cidr,
    gateway: Option<Ipv4Addr>,
    neighbors: HashMap<Ipv4Addr, Neighbor>,
    unresolved: VecDeque<Unresolved>,
    sweep_at: MonoTime,
    /// Frames that are ready for the device.
    pub output: Frames,
    pub stats: Stats,
}

struct Neighbor {
    mac: Option<EthernetAddress>,
    /// The earliest time of the next request.
    request_at: MonoTime,
    expires_at: MonoTime,
}

/// A frame that lacks its destination address.
struct Unresolved {
    next_hop: Ipv4Addr,
    frame: Vec<u8>,
    expires_at: MonoTime,
}

impl Link {
    pub fn new(config: &Config) -> Link {
        let mut link = Link {
            mac: EthernetAddress(config.mac),
            subnet: Ipv4Cidr::new(config.address, config.prefix_len),
            gateway: config.gateway,
            neighbors: HashMap::new(),
            unresolved: VecDeque::new(),
            sweep_at: MonoTime(0),
            output: Frames::default(),
            stats: Stats::default(),
        };
        // A gratuitous request updates neighbors that know the address from another device.
        link.request(config.address);
        link
    }

    pub fn address(&self) -> Ipv4Addr {
        self.subnet.address()
    }

    /// Returns the neighbor that takes packets for `destination`, or `None` if there is no route.
    pub fn next_hop(&self, destination: Ipv4Addr) -> Option<Ipv4Addr> {
        let is_special = destination.is_unspecified()
            || destination.is_loopback()
            || destination.is_multicast()
            || destination.is_broadcast()
            || self.subnet.broadcast() == Some(destination);
        if is_special || destination == self.address() {
            None
        } else if self.subnet.contains_addr(&destination) {
            Some(destination)
        } else {
            self.gateway
        }
    }

    /// Returns the IPv4 packet in `frame`, or `None` if the frame was an ARP message for this layer.
    pub fn receive<'a>(&mut self, now: MonoTime, frame: &'a [u8]) -> Result<Option<&'a [u8]>, DropReason> {
        let frame = EthernetFrame::new_checked(frame).map_err(|_| DropReason::Malformed)?;
        let is_ours = frame.dst_addr() == self.mac;
        match frame.ethertype() {
            EthernetProtocol::Ipv4 if is_ours => Ok(Some(frame.payload())),
            EthernetProtocol::Arp if is_ours || frame.dst_addr().is_broadcast() => {
                self.on_arp(now, frame.payload()).map(|()| None)
            }
            _ => Err(DropReason::Unsupported),
        }
    }

    /// Queues the IPv4 packet of `len` bytes that `write` produces. It may be lost, as on any network.
    pub fn send<R>(&mut self, now: MonoTime, len: usize, write: impl FnOnce(&mut [u8]) -> R) -> R {
        let is_full = self.output.len() >= OUTPUT_MAX;
        let mut frame = EthernetFrame::new_unchecked(self.output.push(ETHERNET_HEADER_LEN + len));
        frame.set_src_addr(self.mac);
        frame.set_ethertype(EthernetProtocol::Ipv4);
        let result = write(frame.payload_mut());
        let destination = Ipv4Packet::new_unchecked(frame.payload_mut()).dst_addr();
        match self.next_hop(destination) {
            Some(next_hop) if !is_full => self.address_last_frame(now, next_hop),
            _ => {
                self.output.pop();
                let reason = if is_full {
                    DropReason::QueueFull
                } else {
                    DropReason::Unreachable
                };
                self.stats.count_drops(reason, 1);
            }
        }
        result
    }

    /// Forgets expired neighbors, and frames that have waited too long for one.
    pub fn maybe_sweep(&mut self, now: MonoTime) {
        if now < self.sweep_at {
            return;
        }
        self.sweep_at = now + SWEEP_INTERVAL;
        self.neighbors.retain(|_, neighbor| now < neighbor.expires_at);
        let expired = self.unresolved.partition_point(|waiting| waiting.expires_at <= now);
        self.unresolved.drain(..expired);
        self.stats.count_drops(DropReason::Unreachable, expired);
    }

    /// Sets the destination of the last frame of the output, or holds the frame back until `next_hop` is resolved.
    fn address_last_frame(&mut self, now: MonoTime, next_hop: Ipv4Addr) {
        let Some(neighbor) = self.neighbor(now, next_hop) else {
            self.output.pop();
            return self.stats.count_drops(DropReason::Unreachable, 1);
        };
        let is_request_due = now >= neighbor.request_at;
        if is_request_due {
            neighbor.request_at = now + REQUEST_INTERVAL;
            neighbor.expires_at = neighbor.expires_at.max(now + SWEEP_INTERVAL);
        }
        if let Some(mac) = neighbor.mac {
            EthernetFrame::new_unchecked(self.output.last_mut()).set_dst_addr(mac);
        } else {
            if self.unresolved.len() == UNRESOLVED_MAX {
                self.unresolved.pop_front();
                self.stats.count_drops(DropReason::Unreachable, 1);
            }
            self.unresolved.push_back(Unresolved {
                next_hop,
                frame: self.output.pop(),
                expires_at: now + SWEEP_INTERVAL,
            });
        }
        if is_request_due {
            self.request(next_hop);
        }
    }

    /// Finds or adds a neighbor. Returns `None` if the table is full.
    fn neighbor(&mut self, now: MonoTime, address: Ipv4Addr) -> Option<&mut Neighbor> {
        if self.neighbors.len() >= NEIGHBORS_MAX {
            return self.neighbors.get_mut(&address);
        }
        Some(self.neighbors.entry(address).or_insert(Neighbor {
            mac: None,
            request_at: now,
            expires_at: now,
        }))
    }

    fn on_arp(&mut self, now: MonoTime, message: &[u8]) -> Result<(), DropReason> {
        let Ok(ArpRepr::EthernetIpv4 {
            operation,
            source_hardware_addr: mac,
            source_protocol_addr: sender,
            target_protocol_addr: target,
            ..
        }) = ArpPacket::new_checked(message).and_then(|packet| ArpRepr::parse(&packet))
        else {
            return Err(DropReason::Malformed);
        };
        if !mac.is_unicast() {
            return Err(DropReason::Malformed);
        }
        let is_for_us = target == self.address() && mac != self.mac;
        // As RFC 826 specifies, any message updates a known neighbor, but only a message for this host adds one.
        if self.next_hop(sender) == Some(sender) && (is_for_us || self.neighbors.contains_key(&sender)) {
            self.learn(now, sender, mac);
        }
        if is_for_us && operation == ArpOperation::Request {
            self.send_arp(ArpOperation::Reply, mac, sender);
        }
        Ok(())
    }

    fn learn(&mut self, now: MonoTime, address: Ipv4Addr, mac: EthernetAddress) {
        let Some(neighbor) = self.neighbor(now, address) else { return };
        (neighbor.request_at, neighbor.expires_at) = (now + REFRESH_AFTER, now + NEIGHBOR_LIFETIME);
        if neighbor.mac.replace(mac).is_some() {
            return;
        }
        self.unresolved.retain_mut(|waiting| {
            if waiting.next_hop == address {
                EthernetFrame::new_unchecked(&mut waiting.frame).set_dst_addr(mac);
                self.output.push(waiting.frame.len()).copy_from_slice(&waiting.frame);
            }
            waiting.next_hop != address
        });
    }

    fn request(&mut self, address: Ipv4Addr) {
        self.send_arp(ArpOperation::Request, EthernetAddress::BROADCAST, address);
    }

    fn send_arp(&mut self, operation: ArpOperation, mac: EthernetAddress, address: Ipv4Addr) {
        if self.output.len() >= OUTPUT_MAX {
            return self.stats.count_drops(DropReason::QueueFull, 1);
        }
        let message = ArpRepr::EthernetIpv4 {
            operation,
            source_hardware_addr: self.mac,
            source_protocol_addr: self.address(),
            target_hardware_addr: if mac.is_broadcast() { EthernetAddress([0; 6]) } else { mac },
            target_protocol_addr: address,
        };
        let mut frame = EthernetFrame::new_unchecked(self.output.push(ETHERNET_HEADER_LEN + message.buffer_len()));
        frame.set_dst_addr(mac);
        frame.set_src_addr(self.mac);
        frame.set_ethertype(EthernetProtocol::Arp);
        message.emit(&mut ArpPacket::new_unchecked(frame.payload_mut()));
    }
}
