//! Checks incoming packets, and connects smoltcp's IP layer to the link layer.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use base::MonoTime;
use smoltcp::iface::{self, Interface, PollResult, SocketSet};
use smoltcp::phy::{self, Checksum, DeviceCapabilities, Medium};
use smoltcp::time::Instant;
use smoltcp::wire::{ETHERNET_HEADER_LEN, HardwareAddress, IpCidr, IpProtocol, Ipv4Packet, TcpPacket, TcpSeqNumber};

use crate::Config;
use crate::device::FRAME_MAX;
use crate::link::Link;
use crate::stats::DropReason;

/// smoltcp's clock runs this many times faster than real time. Its shortest retransmission timeout is fixed at one second, which
/// thereby becomes Linux's 200 ms.
const CLOCK_SPEED: u64 = 5;
const NANOS_PER_TICK: u64 = 1000 / CLOCK_SPEED;

/// Identifies a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Key {
    pub local_port: u16,
    pub remote: SocketAddrV4,
}

/// What a valid packet for this host contains.
pub enum Content {
    Tcp { key: Key, is_syn: bool },
    Icmp,
}

/// The IP layer and everything below it.
pub struct Ip {
    pub interface: Interface,
    pub link: Link,
}

/// What smoltcp sees as its device during one call.
struct Adapter<'a> {
    now: MonoTime,
    input: Option<&'a [u8]>,
    link: &'a mut Link,
    /// The sequence numbers that the last packet occupied, if it was a TCP segment.
    sent: Option<Segment>,
}

/// The first sequence number of a segment, and how many it occupies.
pub type Segment = (TcpSeqNumber, usize);

struct Input<'a>(&'a [u8]);

impl Ip {
    pub fn new(config: &Config) -> Ip {
        let mut link = Link::new(config);
        let mut options = iface::Config::new(HardwareAddress::Ip);
        options.random_seed = config.seed;
        let mut interface = Interface::new(options, &mut Adapter::new(MonoTime(0), None, &mut link), Instant::ZERO);
        let subnet = IpCidr::new(config.address.into(), config.prefix_len);
        interface.update_ip_addrs(|addresses| addresses.push(subnet).expect("the list is empty"));
        Ip { interface, link }
    }

    /// Passes a checked packet to `sockets`. smoltcp itself answers pings, and resets connections that are not among `sockets`.
    pub fn receive(&mut self, now: MonoTime, packet: &[u8], sockets: &mut SocketSet<'_>) {
        let mut adapter = Adapter::new(now, Some(packet), &mut self.link);
        self.interface.poll_ingress_single(to_instant(now), &mut adapter, sockets);
    }

    /// Sends the next segment of the only socket in `sockets`. Returns `None` if it has nothing to send.
    pub fn send(&mut self, now: MonoTime, sockets: &mut SocketSet<'_>) -> Option<Segment> {
        let mut adapter = Adapter::new(now, None, &mut self.link);
        match self.interface.poll_egress(to_instant(now), &mut adapter, sockets) {
            PollResult::SocketStateChanged => adapter.sent,
            PollResult::None => None,
        }
    }

    /// Returns when the next timer of `sockets` expires.
    pub fn next_timer(&mut self, now: MonoTime, sockets: &SocketSet<'_>) -> Option<MonoTime> {
        let instant = self.interface.poll_at(to_instant(now), sockets)?;
        Some(MonoTime(instant.total_micros() as u64 * NANOS_PER_TICK))
    }
}

/// Verifies the headers and checksums of a packet that must be addressed to `local`.
pub fn check(packet: &[u8], local: Ipv4Addr) -> Result<Content, DropReason> {
    let ip = Ipv4Packet::new_checked(packet).map_err(|_| DropReason::Malformed)?;
    if ip.version() != 4 {
        return Err(DropReason::Malformed);
    }
    if !ip.verify_checksum() {
        return Err(DropReason::Checksum);
    }
    if ip.dst_addr() != local || ip.more_frags() || ip.frag_offset() != 0 {
        return Err(DropReason::Unsupported);
    }
    match ip.next_header() {
        IpProtocol::Tcp => {}
        IpProtocol::Icmp => return Ok(Content::Icmp),
        _ => return Err(DropReason::Unsupported),
    }
    let tcp = TcpPacket::new_checked(ip.payload()).map_err(|_| DropReason::Malformed)?;
    if !tcp.verify_checksum(&ip.src_addr().into(), &local.into()) {
        return Err(DropReason::Checksum);
    }
    Ok(Content::Tcp {
        key: Key {
            local_port: tcp.dst_port(),
            remote: SocketAddrV4::new(ip.src_addr(), tcp.src_port()),
        },
        is_syn: tcp.syn() && !tcp.ack() && !tcp.rst(),
    })
}

/// Returns the acknowledgement number and the unscaled window of a checked TCP packet, if it has them.
pub fn window_of(packet: &[u8]) -> Option<(TcpSeqNumber, u16)> {
    let tcp = TcpPacket::new_unchecked(Ipv4Packet::new_unchecked(packet).payload());
    tcp.ack().then(|| (tcp.ack_number(), tcp.window_len()))
}

/// Returns a checked TCP packet with another window. Its checksum is stale, which [`Ip::receive`] ignores.
pub fn with_window(packet: &[u8], window: u16) -> Vec<u8> {
    let mut ip = Ipv4Packet::new_unchecked(packet.to_vec());
    TcpPacket::new_unchecked(ip.payload_mut()).set_window_len(window);
    ip.into_inner()
}

/// Converts a real duration to smoltcp's clock.
pub fn to_ticks(duration: Duration) -> smoltcp::time::Duration {
    smoltcp::time::Duration::from_micros(duration.as_micros() as u64 * CLOCK_SPEED)
}

fn to_instant(time: MonoTime) -> Instant {
    Instant::from_micros((time.0 / NANOS_PER_TICK) as i64)
}

impl<'a> Adapter<'a> {
    fn new(now: MonoTime, input: Option<&'a [u8]>, link: &'a mut Link) -> Adapter<'a> {
        Adapter {
            now,
            input,
            link,
            sent: None,
        }
    }
}

impl<'a> phy::Device for Adapter<'a> {
    type RxToken<'b>
        = Input<'a>
    where
        Self: 'b;
    type TxToken<'b>
        = &'b mut Adapter<'a>
    where
        Self: 'b;

    fn receive(&mut self, _now: Instant) -> Option<(Self::RxToken<'_>, Self::TxToken<'_>)> {
        Some((Input(self.input.take()?), self))
    }

    /// Never reports a full device, because smoltcp would forget a fast retransmission without restarting its timer.
    fn transmit(&mut self, _now: Instant) -> Option<Self::TxToken<'_>> {
        Some(self)
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = FRAME_MAX - ETHERNET_HEADER_LEN;
        // `check` has verified those of incoming packets.
        capabilities.checksum.ipv4 = Checksum::Tx;
        capabilities.checksum.tcp = Checksum::Tx;
        capabilities
    }
}

impl phy::RxToken for Input<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(self.0)
    }
}

impl phy::TxToken for &mut Adapter<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, write: F) -> R {
        self.link.send(self.now, len, |packet| {
            let result = write(packet);
            let ip = Ipv4Packet::new_unchecked(&*packet);
            self.sent = (ip.next_header() == IpProtocol::Tcp).then(|| {
                let tcp = TcpPacket::new_unchecked(ip.payload());
                (tcp.seq_number(), tcp.segment_len())
            });
            result
        })
    }
}
