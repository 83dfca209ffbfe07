//! Runs stacks against each other on an in-memory Ethernet, with a virtual clock and seeded faults.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use base::MonoTime;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use smoltcp::wire::{ETHERNET_HEADER_LEN, EthernetFrame, EthernetProtocol, Ipv4Packet, TcpPacket};
use tokio::io::ReadBuf;

use crate::table::{CLOSE_TIMEOUT, HANDSHAKE_TIMEOUT};
use crate::{Config, Device, DeviceStats, Driver, DropReason, Stack, Stats, TcpListener, TcpStream};

const STEP: Duration = Duration::from_micros(500);
const SERVER: usize = 0;
const CLIENT: usize = 1;
const PORT: u16 = 80;

/// Sees each frame and the host that sent it. It may change the frame, and returns false to lose it.
type Fault = Box<dyn FnMut(usize, &mut Vec<u8>) -> bool>;

/// A hub: each host receives the frames of all others.
#[derive(Default)]
struct Wire {
    inboxes: Vec<VecDeque<Vec<u8>>>,
    fault: Option<Fault>,
    /// No device accepts frames.
    is_full: bool,
}

struct Card {
    wire: Rc<RefCell<Wire>>,
    host: usize,
}

impl Device for Card {
    fn receive(&mut self, mut on_frame: impl FnMut(&[u8])) -> usize {
        let frame = self.wire.borrow_mut().inboxes[self.host].pop_front();
        frame.inspect(|frame| on_frame(frame)).iter().len()
    }

    fn send<'a>(&mut self, frames: impl Iterator<Item = &'a [u8]>) -> usize {
        let wire = &mut *self.wire.borrow_mut();
        let burst: Vec<_> = frames.take(if wire.is_full { 0 } else { 7 }).map(<[u8]>::to_vec).collect();
        let count = burst.len();
        for mut frame in burst {
            if wire.fault.as_mut().is_none_or(|fault| fault(self.host, &mut frame)) {
                let others = wire.inboxes.iter_mut().enumerate().filter(|(host, _)| *host != self.host);
                others.for_each(|(_, inbox)| inbox.push_back(frame.clone()));
            }
        }
        count
    }

    fn stats(&mut self) -> DeviceStats {
        DeviceStats::default()
    }
}

struct Network {
    now: MonoTime,
    wire: Rc<RefCell<Wire>>,
    stacks: Vec<Stack>,
    drivers: Vec<Driver<Card>>,
}

/// Records that a waker was woken.
#[derive(Default)]
struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn config(host: usize) -> Config {
    Config {
        mac: [2, 0, 0, 0, 0, host as u8],
        address: *address(host).ip(),
        prefix_len: 24,
        gateway: None,
        connections_max: 2000,
        seed: host as u64 + 1,
    }
}

fn address(host: usize) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1 + host as u8), PORT)
}

impl Network {
    fn new(configs: impl IntoIterator<Item = Config>) -> Network {
        let mut network = Network {
            now: MonoTime(1_000_000_000),
            wire: Rc::default(),
            stacks: Vec::new(),
            drivers: Vec::new(),
        };
        for (host, config) in configs.into_iter().enumerate() {
            let (stack, wire) = (Stack::new(&config), Rc::clone(&network.wire));
            wire.borrow_mut().inboxes.push(VecDeque::new());
            network
                .drivers
                .push(Driver::new(stack.clone(), Card { wire, host }, Duration::from_millis(5)));
            network.stacks.push(stack);
        }
        network
    }

    /// Returns a server that listens, and a client.
    fn pair() -> (Network, TcpListener) {
        let network = Network::new([config(SERVER), config(CLIENT)]);
        let listener = network.stacks[SERVER].listen(PORT).unwrap();
        (network, listener)
    }

    fn set_fault(&self, fault: impl FnMut(usize, &mut Vec<u8>) -> bool + 'static) {
        self.wire.borrow_mut().fault = Some(Box::new(fault));
    }

    fn stats(&self, host: usize) -> Stats {
        self.stacks[host].stats()
    }

    fn step(&mut self, step: Duration) {
        self.now = self.now + step;
        for driver in &mut self.drivers {
            driver.receive(self.now);
            driver.transmit(self.now);
        }
    }

    fn pass(&mut self, duration: Duration) {
        (0..duration.as_millis().div_ceil(10)).for_each(|_| self.step(Duration::from_millis(10)));
    }

    /// Runs the network until `future` completes. It is polled only when woken, so a missing wake-up fails the test.
    fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        let (mut future, flag) = (pin!(future), Arc::new(Flag(true.into())));
        let (waker, deadline) = (Waker::from(Arc::clone(&flag)), self.now + Duration::from_secs(150));
        loop {
            if flag.0.swap(false, Ordering::Relaxed)
                && let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker))
            {
                return output;
            }
            assert!(self.now < deadline, "the future did not complete");
            self.step(STEP);
        }
    }

    fn connect(&mut self, from: usize, to: SocketAddrV4) -> io::Result<TcpStream> {
        let stack = self.stacks[from].clone();
        self.run(stack.connect(to))
    }

    /// Returns the client's and the server's end of a new connection.
    fn open(&mut self, listener: &TcpListener) -> (TcpStream, TcpStream) {
        let client = self.connect(CLIENT, listener.local_addr()).unwrap();
        // The first byte repeats the handshake's last acknowledgement, if that was lost.
        let server = self.run(async { tokio::join!(write(&client, b"!"), listener.accept()).1 });
        assert_eq!(self.run(read(&server, 1)).unwrap(), b"!");
        (client, server)
    }

    fn transfer(&mut self, from: &TcpStream, to: &TcpStream, bytes: &[u8]) {
        let (written, received) = self.run(async { tokio::join!(write(from, bytes), read(to, bytes.len())) });
        written.unwrap();
        assert!(received.unwrap() == bytes, "the data changed on its way");
    }
}

async fn write(stream: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let (first, second) = bytes.split_at(bytes.len() / 3);
        let parts = [IoSlice::new(first), IoSlice::new(second)];
        bytes = &bytes[std::future::poll_fn(|cx| stream.poll_write(cx, &parts)).await?..];
    }
    Ok(())
}

/// Reads `len` bytes, or fewer if the input ends.
async fn read(stream: &TcpStream, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    let mut into = ReadBuf::new(&mut bytes);
    while into.remaining() > 0 {
        let before = into.remaining();
        std::future::poll_fn(|cx| stream.poll_read(cx, &mut into)).await?;
        if into.remaining() == before {
            break;
        }
    }
    Ok(into.filled().to_vec())
}

fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8).collect()
}

fn is_ip(frame: &[u8]) -> bool {
    EthernetFrame::new_unchecked(frame).ethertype() == EthernetProtocol::Ipv4
}

fn error_kind<T>(result: io::Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

#[test]
fn data_and_half_closes_arrive_and_nothing_is_left() {
    let (mut network, listener) = Network::pair();
    let (client, server) = network.open(&listener);
    assert_eq!(client.peer_addr(), address(SERVER));
    network.transfer(&client, &server, &pattern(300_000));
    client.shutdown();
    assert_eq!(network.run(read(&server, 1)).unwrap(), b"");
    assert_eq!(error_kind(client.try_write(b"x")), Some(ErrorKind::BrokenPipe));
    network.run(write(&server, b"last words")).unwrap();
    drop(server);
    // Input stays readable long after the connection has closed.
    network.pass(Duration::from_secs(20));
    assert_eq!(network.run(read(&client, 100)).unwrap(), b"last words");
    drop(client);
    for host in [SERVER, CLIENT] {
        assert_eq!((network.stats(host).connections, network.stats(host).retransmissions), (0, 0));
    }
}

#[test]
fn lost_and_corrupted_frames_are_retransmitted() {
    for seed in 0..4 {
        let (mut network, listener) = Network::pair();
        let mut rng = SmallRng::seed_from_u64(seed);
        network.set_fault(move |_, frame| {
            if is_ip(frame) && rng.random_ratio(1, 100) {
                let at = rng.random_range(ETHERNET_HEADER_LEN..frame.len());
                frame[at] ^= 0x10;
            }
            !rng.random_ratio(3, 100)
        });
        let (client, server) = network.open(&listener);
        network.transfer(&client, &server, &pattern(500_000));
        network.transfer(&server, &client, &pattern(500_000));
        let stats = network.stats(SERVER);
        assert!(
            stats.retransmissions > 0 && stats.dropped(DropReason::Checksum) > 0,
            "{stats:?}"
        );
    }
}

#[test]
fn a_lost_segment_is_retransmitted_after_200_ms() {
    let (mut network, listener) = Network::pair();
    let (client, server) = network.open(&listener);
    network.pass(Duration::from_millis(50));
    let mut has_lost = false;
    network.set_fault(move |_, _| std::mem::replace(&mut has_lost, true));
    let start = network.now;
    network.transfer(&client, &server, b"ping");
    assert!((200..210).contains(&network.now.since(start).as_millis()));
    assert_eq!(network.stats(CLIENT).retransmissions, 1);
}

#[test]
fn a_segment_that_the_peer_drops_while_it_withdraws_its_window_is_retransmitted() {
    for lost in 0..2 {
        let (mut network, listener) = Network::pair();
        let (client, server) = network.open(&listener);
        network.pass(Duration::from_millis(50));
        let mut sent = [0; 2];
        network.set_fault(move |host, frame| {
            if !is_ip(frame) {
                return true;
            }
            let number = sent[host];
            sent[host] += 1;
            if host == CLIENT && number == 0 {
                let mut ip = Ipv4Packet::new_unchecked(&mut frame[ETHERNET_HEADER_LEN..]);
                let (source, destination) = (ip.src_addr().into(), ip.dst_addr().into());
                let mut tcp = TcpPacket::new_unchecked(ip.payload_mut());
                tcp.set_window_len(0);
                tcp.fill_checksum(&source, &destination);
            }
            host == CLIENT || number != lost
        });
        let start = network.now;
        for part in [b"first", b"other"] {
            server.try_write(part).unwrap();
            network.step(STEP);
        }
        assert_eq!(network.run(read(&client, 10)).unwrap(), b"firstother");
        assert!(network.now.since(start) < Duration::from_secs(2), "segment {lost}");
    }
}

#[test]
fn a_reply_carries_the_acknowledgement_of_its_request() {
    let (mut network, listener) = Network::pair();
    let (client, server) = network.open(&listener);
    network.pass(Duration::from_millis(50));
    let before = network.stats(SERVER).frames_sent;
    for _ in 0..100 {
        network.transfer(&client, &server, b"ping");
        network.transfer(&server, &client, b"pong");
    }
    assert_eq!(network.stats(SERVER).frames_sent - before, 100);
}

#[test]
fn a_peer_that_does_not_read_blocks_the_writer_without_a_timeout() {
    let (mut network, listener) = Network::pair();
    let (client, server) = network.open(&listener);
    let (bytes, mut written) = (pattern(200_000), 0);
    for _ in 0..20 {
        written += server.try_write(&bytes[written..]).unwrap_or(0);
        network.pass(Duration::from_secs(10));
    }
    assert_eq!(written, 2 * 65_535);
    assert_eq!(error_kind(server.try_write(b"x")), Some(ErrorKind::WouldBlock));
    assert!(network.run(read(&client, written)).unwrap() == bytes[..written]);
}

#[test]
fn a_dropped_stream_that_cannot_deliver_is_reset() {
    let (mut network, listener) = Network::pair();
    let (client, server) = network.open(&listener);
    network.run(write(&server, &pattern(100_000))).unwrap();
    drop(server);
    network.pass(CLOSE_TIMEOUT - Duration::from_secs(1));
    assert_eq!(network.stats(SERVER).connections, 1);
    network.pass(Duration::from_secs(2));
    assert_eq!(network.stats(SERVER).connections, 0);
    assert_eq!(
        error_kind(network.run(read(&client, 100_000))),
        Some(ErrorKind::ConnectionReset)
    );
}

#[test]
fn dropping_a_stream_with_unread_input_sends_its_output_and_a_reset() {
    let (mut network, listener) = Network::pair();
    let (client, server) = network.open(&listener);
    network.run(write(&client, b"unread")).unwrap();
    network.pass(Duration::from_millis(50));
    server.try_write(b"busy").unwrap();
    drop(server);
    assert_eq!(network.run(read(&client, 4)).unwrap(), b"busy");
    assert_eq!(error_kind(client.try_write(b"x")), Some(ErrorKind::ConnectionReset));
    assert_eq!(network.stats(SERVER).connections, 0);
}

#[test]
fn idle_connections_stay_open_until_the_peer_vanishes() {
    let (mut network, listener) = Network::pair();
    let (client, server) = network.open(&listener);
    network.pass(Duration::from_secs(300));
    network.transfer(&client, &server, b"still here");
    assert_eq!(network.stats(SERVER).retransmissions, 0);
    network.set_fault(|_, _| false);
    network.pass(Duration::from_secs(115));
    assert_eq!(error_kind(network.run(read(&server, 1))), Some(ErrorKind::TimedOut));
}

#[test]
fn connecting_fails_without_a_listener_or_a_route() {
    let (mut network, listener) = Network::pair();
    assert_eq!(error_kind(network.stacks[SERVER].listen(PORT)), Some(ErrorKind::AddrInUse));
    let unaccepted = network.connect(CLIENT, address(SERVER)).unwrap();
    network.pass(Duration::from_millis(50));
    drop(listener);
    assert_eq!(network.run(read(&unaccepted, 1)).unwrap(), b"");
    assert_eq!(
        error_kind(network.connect(CLIENT, address(SERVER))),
        Some(ErrorKind::ConnectionRefused)
    );
    for remote in ["198.51.100.1:80", "127.0.0.1:80", "192.0.2.255:80", "192.0.2.2:80"] {
        let connected = network.connect(CLIENT, remote.parse().unwrap());
        assert_eq!(error_kind(connected), Some(ErrorKind::NetworkUnreachable), "{remote}");
    }
}

#[test]
fn packets_for_other_subnets_go_to_the_gateway() {
    let gateway = Some(*address(SERVER).ip());
    let mut network = Network::new([
        config(SERVER),
        Config {
            gateway,
            ..config(CLIENT)
        },
    ]);
    let is_routed = Rc::new(Cell::new(false));
    let seen = Rc::clone(&is_routed);
    network.set_fault(move |_, frame| {
        seen.set(seen.get() || (is_ip(frame) && frame[..6] == config(SERVER).mac));
        true
    });
    let remote = "198.51.100.1:80".parse().unwrap();
    network.stacks[CLIENT].table.lock().connect(remote).unwrap();
    network.pass(Duration::from_millis(50));
    assert!(is_routed.get());
}

#[test]
fn a_dead_neighbor_does_not_delay_the_others() {
    let mut network = Network::new((0..20).map(config));
    network.stacks[0].table.lock().connect(address(99)).unwrap();
    let start = network.now;
    for host in 1..20 {
        let _listener = network.stacks[host].listen(PORT).unwrap();
        network.connect(0, address(host)).unwrap();
    }
    assert!(network.now.since(start) < Duration::from_millis(100));
    network.pass(Duration::from_secs(5));
    assert!(network.stats(0).dropped(DropReason::Unreachable) > 0);
}

#[test]
fn a_restarted_peer_with_another_card_resets_old_connections() {
    let (mut network, listener) = Network::pair();
    let (client, _server) = network.open(&listener);
    let mac = [2, 0, 0, 0, 1, 0];
    let (stack, wire) = (Stack::new(&Config { mac, ..config(SERVER) }), Rc::clone(&network.wire));
    network.drivers[SERVER] = Driver::new(stack.clone(), Card { wire, host: SERVER }, Duration::ZERO);
    let start = network.now;
    network.run(write(&client, b"ping")).unwrap();
    assert_eq!(error_kind(network.run(read(&client, 1))), Some(ErrorKind::ConnectionReset));
    assert!(network.now.since(start) < Duration::from_secs(1));
    network.open(&stack.listen(PORT).unwrap());
}

#[test]
fn a_full_table_resets_new_clients_and_still_connects() {
    let limited = Config {
        connections_max: 2,
        ..config(SERVER)
    };
    let mut network = Network::new([limited, config(CLIENT)]);
    let listener = network.stacks[SERVER].listen(PORT).unwrap();
    let (first, (client, server)) = (network.open(&listener), network.open(&listener));
    assert_eq!(
        error_kind(network.connect(CLIENT, address(SERVER))),
        Some(ErrorKind::ConnectionRefused)
    );
    assert_eq!(network.stats(SERVER).connections_rejected, 1);
    network.transfer(&client, &server, b"ping");

    let _backend = network.stacks[CLIENT].listen(PORT).unwrap();
    let _outgoing = [(); 2].map(|()| network.connect(SERVER, address(CLIENT)).unwrap());
    assert_eq!(
        error_kind(network.connect(SERVER, address(CLIENT))),
        Some(ErrorKind::QuotaExceeded)
    );

    drop(first);
    network.pass(Duration::from_millis(100));
    network.open(&listener);
}

#[test]
fn half_open_connections_time_out() {
    let (mut network, _listener) = Network::pair();
    network.set_fault(|host, frame| host == CLIENT || !is_ip(frame));
    let id = network.stacks[CLIENT].table.lock().connect(address(SERVER)).unwrap();
    network.pass(HANDSHAKE_TIMEOUT - Duration::from_millis(100));
    assert_eq!(network.stats(SERVER).connections, 1);
    network.set_fault(|_, _| false);
    network.stacks[CLIENT].table.lock().release(id);
    network.pass(Duration::from_millis(200));
    let stats = network.stats(SERVER);
    assert_eq!((stats.connections, stats.handshake_timeouts), (0, 1));
}

#[test]
fn a_request_among_a_thousand_connections_visits_only_its_own() {
    let (mut network, listener) = Network::pair();
    let streams: Vec<_> = (0..1000).map(|_| network.open(&listener)).collect();
    for (number, (client, server)) in streams.iter().enumerate() {
        network.transfer(server, client, &number.to_be_bytes());
    }
    network.pass(Duration::from_secs(1));
    let visits = |network: &Network| network.stacks[SERVER].table.lock().visits;
    let before = visits(&network);
    let (client, server) = &streams[500];
    network.transfer(client, server, b"ping");
    network.transfer(server, client, b"pong");
    network.pass(Duration::from_secs(1));
    assert!(visits(&network) - before < 10);
    drop(streams);
    network.pass(Duration::from_secs(2));
    assert_eq!((network.stats(SERVER).connections, network.stats(CLIENT).connections), (0, 0));
}

#[test]
fn a_stalled_device_drops_frames_and_tcp_recovers() {
    let (mut network, listener) = Network::pair();
    let (client, server) = network.open(&listener);
    network.wire.borrow_mut().is_full = true;
    network.run(write(&client, &pattern(50_000))).unwrap();
    network.pass(Duration::from_secs(1));
    assert!(network.stats(CLIENT).dropped(DropReason::QueueFull) > 0);
    network.wire.borrow_mut().is_full = false;
    assert!(network.run(read(&server, 50_000)).unwrap() == pattern(50_000));
}

#[test]
fn only_a_loaded_driver_waits_for_a_batch() {
    let (mut network, listener) = Network::pair();
    let streams: Vec<_> = (0..8).map(|_| network.open(&listener)).collect();
    network.pass(Duration::from_millis(50));
    // Sends a byte on some connections, and returns how many microseconds the server waits for more.
    let mut wait = |connections: usize| {
        for (client, _) in &streams[..connections] {
            client.try_write(b"x").unwrap();
        }
        let (start, micros) = (network.now, Cell::new(0));
        network.drivers[CLIENT].transmit(start);
        let clock = || start + Duration::from_micros(micros.replace(micros.get() + 1));
        assert_eq!(network.drivers[SERVER].receive_batch(start, &clock), connections);
        micros.get()
    };
    assert!((0..20).all(|_| wait(1) == 0));
    let [.., loaded] = [8; 20].map(&mut wait);
    assert!((1..50).contains(&loaded), "{loaded}");
    let [.., recovered] = [1; 30].map(&mut wait);
    assert_eq!(recovered, 0);
}

/// The checksums are repaired, so that the invalid headers reach TCP.
#[test]
fn invalid_headers_cause_no_panic_and_no_leak() {
    let (mut network, listener) = Network::pair();
    let mut rng = SmallRng::seed_from_u64(1);
    network.set_fault(move |_, frame| {
        let at = rng.random_range(ETHERNET_HEADER_LEN..frame.len().min(66));
        match rng.random_range(0..20) {
            0 => frame.truncate(at),
            1..4 => frame[at] ^= 1 << rng.random_range(0..8),
            _ => return true,
        }
        if let Ok(mut ip) = Ipv4Packet::new_checked(&mut frame[ETHERNET_HEADER_LEN..]) {
            ip.fill_checksum();
            let (source, destination) = (ip.src_addr().into(), ip.dst_addr().into());
            if let Ok(mut tcp) = TcpPacket::new_checked(ip.payload_mut()) {
                tcp.fill_checksum(&source, &destination);
            }
        }
        true
    });
    let (cx, client) = (&mut Context::from_waker(Waker::noop()), network.stacks[CLIENT].clone());
    let (mut streams, bytes) = (VecDeque::new(), pattern(3000));
    for _ in 0..300 {
        let mut connecting = pin!(client.connect(address(SERVER)));
        let connected = (0..5).find_map(|_| {
            network.step(Duration::from_millis(10));
            Some(connecting.as_mut().poll(cx)).filter(Poll::is_ready)
        });
        if let Some(Poll::Ready(Ok(stream))) = connected {
            streams.push_back(stream);
        }
        while let Poll::Ready(stream) = pin!(listener.accept()).poll(cx) {
            streams.push_back(stream);
        }
        for stream in &streams {
            let _ = stream.try_write(&bytes);
            let _ = stream.poll_read(cx, &mut ReadBuf::new(&mut [0; 2000]));
        }
        streams.drain(..streams.len().saturating_sub(10));
    }
    assert!(network.stats(SERVER).dropped(DropReason::Malformed) > 0);
    drop((streams, listener));
    network.pass(CLOSE_TIMEOUT + Duration::from_secs(1));
    assert_eq!((network.stats(SERVER).connections, network.stats(CLIENT).connections), (0, 0));
}

/// Runs the real loops. Only the clock of their busy polling is virtual.
#[test]
fn a_stopping_driver_delivers_the_output_and_an_idle_one_sleeps() {
    static TURNS: AtomicUsize = AtomicUsize::new(0);
    let clock = || MonoTime(TURNS.fetch_add(1, Ordering::Relaxed) as u64 * 20_000);
    let (mut network, listener) = Network::pair();
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder
        .enable_time()
        .build_local(Default::default())
        .unwrap()
        .block_on(async {
            let is_stopping = Rc::new(Cell::new(false));
            let stop = Rc::clone(&is_stopping);
            tokio::task::spawn_local(network.drivers.remove(CLIENT).run(clock, || false));
            let driving = tokio::task::spawn_local(network.drivers.remove(SERVER).run(clock, move || stop.get()));
            let client = network.stacks[CLIENT].connect(address(SERVER)).await.unwrap();
            let server = listener.accept().await;

            // A driver that polled continuously would take many turns in each millisecond.
            let (start, before) = (MonoTime::now(), TURNS.load(Ordering::Relaxed));
            tokio::time::sleep(Duration::from_millis(200)).await;
            let turns_max = 1000 + 4 * MonoTime::now().since(start).as_millis() as usize;
            assert!(TURNS.load(Ordering::Relaxed) - before < turns_max);

            write(&server, &pattern(60_000)).await.unwrap();
            is_stopping.set(true);
            driving.await.unwrap();
            assert!(read(&client, 100_000).await.unwrap() == pattern(60_000));
        });
}
