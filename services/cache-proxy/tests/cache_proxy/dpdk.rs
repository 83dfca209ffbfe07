//! Tests the proxy on DPDK's virtual devices, between real clients and servers that use Linux's TCP.
//!
//! Each test runs on a private network of its own. The scenarios share one proxy, so that the last ones see what the others left.

mod card;
mod rig;

use std::io::ErrorKind;
use std::net::{Shutdown, TcpStream};
use std::ops::RangeInclusive;
use std::time::Duration;

use base::MonoTime;
use rustix::process::{Resource, Signal};
use testkit::Capability;

use self::rig::{CONNECTIONS_MAX, HOST, MEMCACHED_POOL, REDIS_POOL, Rig, run, with_loss};
use crate::harness::{Client, eventually};

const MIB: usize = 1 << 20;
/// The `af_xdp` driver keeps 2,048 empty buffers in its receive ring, and frees the sent ones only with a later burst.
const XDP_HELD: RangeInclusive<u64> = 2048..=2048 + 256;
const REDIS_CLIENTS: &str = "clients{pool=\"redis\"}";

/// A scenario and its name.
type Step = (&'static str, fn(&mut Rig));

#[test]
fn af_packet_serves_linux_clients() {
    if rig::enter_private_network() && testkit::has_or_skip(Capability::PacketSockets) {
        scenarios("net_af_packet0,iface=dpdk0,framecnt=4096", 0..=0);
    }
}

#[test]
fn af_xdp_serves_linux_clients() {
    if rig::enter_private_network() && testkit::has_or_skip(Capability::XdpSockets) {
        scenarios("net_af_xdp0,iface=dpdk0,busy_budget=0", XDP_HELD);
    }
}

#[test]
fn af_xdp_rejects_a_second_proxy_and_the_first_keeps_serving() {
    if rig::enter_private_network() && testkit::has_or_skip(Capability::XdpSockets) {
        let rig = Rig::start("net_af_xdp0,iface=dpdk0,busy_budget=0");
        let second = rig::proxy_command(rig.dir.path().join("proxy.toml"), &[])
            .output()
            .expect("runs");
        assert!(String::from_utf8_lossy(&second.stderr).contains("cannot start the port"));
        assert_eq!(connect(REDIS_POOL).ask("SET key value"), "OK");
    }
}

#[test]
fn af_packet_without_its_interface_fails_at_start() {
    if rig::enter_private_network() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, rig::config("net_af_packet0,iface=absent0")).expect("writes");
        let output = rig::proxy_command(file.path().into(), &[]).output().expect("runs");
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{message}");
        assert!(
            message.contains("open dpdk.device \"net_af_packet0,iface=absent0\""),
            "{message}"
        );
    }
}

/// `held` is the number of packet buffers that an idle driver holds.
fn scenarios(device: &str, held: RangeInclusive<u64>) {
    let mut limit = rustix::process::getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    rustix::process::setrlimit(Resource::Nofile, limit).expect("the soft limit can be raised");
    rig::insert_bridge();
    let mut rig = Rig::start(device);
    let steps: [Step; 11] = [
        ("real clients", |_| real_clients(4 * MIB, 2000)),
        ("libmemcached", libmemcached),
        ("no kernel sockets", no_kernel_sockets),
        ("packet loss", packet_loss),
        ("resets and half-closes", resets_and_half_closes),
        ("a client that never reads", a_client_that_never_reads),
        ("a full table", a_full_table),
        ("a half-open connection", a_half_open_connection),
        ("a server restart", a_server_restart),
        ("reloads", reloads),
        ("idle", an_idle_proxy_frees_its_core),
    ];
    for (name, step) in steps {
        let start = MonoTime::now();
        step(&mut rig);
        eprintln!("{name}: {:.1?}", MonoTime::now().since(start));
    }
    // Only the pools' connections to their servers remain, and those of probes for a moment.
    eventually("the clients' connections are gone", || rig.metric("dpdk_connections") <= 4);
    eventually("all packet buffers are back", || {
        held.contains(&(rig.metric("dpdk_buffers") - rig.metric("dpdk_free_buffers")))
    });
    for reason in ["checksum", "malformed"] {
        assert_eq!(rig.metric(&format!("dpdk_dropped_packets_total{{reason=\"{reason}\"}}")), 0);
    }
    shutdown_delivers_replies(&mut rig);
}

/// Returns text in which a lost, repeated or reordered segment shows.
fn value(len: usize) -> Vec<u8> {
    (0u32..)
        .flat_map(|number| format!("{number:x},").into_bytes())
        .take(len)
        .collect()
}

/// Returns a client with a timeout that allows for large values, packet loss and a busy machine together.
fn connect(addr: &str) -> Client {
    let client = Client::connect(addr);
    client
        .io
        .set_read_timeout(Some(Duration::from_secs(120)))
        .expect("takes a timeout");
    client
}

fn redis_cli(words: &[&str], input: &[u8]) -> Vec<u8> {
    let mut output = run(&[&["redis-cli", "-h", HOST], words].concat(), input);
    assert_eq!(output.pop(), Some(b'\n'));
    output
}

/// Stores and reads a value of `len` bytes with each protocol, and counts to twice `requests` on 50 connections.
fn real_clients(len: usize, requests: usize) {
    let large = value(len);
    assert_eq!(redis_cli(&["-x", "SET", "large"], &large), b"OK");
    assert!(redis_cli(&["GET", "large"], b"") == large);

    assert_eq!(redis_cli(&["SET", "counter", "0"], b""), b"OK");
    for pipeline in ["1", "10"] {
        let load = ["-c", "50", "-n", &requests.to_string(), "-P", pipeline, "INCR", "counter"];
        run(&[&["redis-benchmark", "-q", "-h", HOST], &load[..]].concat(), b"");
    }
    assert_eq!(redis_cli(&["GET", "counter"], b""), (2 * requests).to_string().as_bytes());

    let mut client = connect(MEMCACHED_POOL);
    client.send(&[format!("set large 0 0 {len}\r\n").as_bytes(), &large, b"\r\nget large\r\n"].concat());
    assert_eq!(
        [client.line(), client.line()],
        ["STORED".into(), format!("VALUE large 0 {len}")]
    );
    assert!(client.bytes(len) == large);
    assert_eq!([client.line(), client.line()], ["", "END"]);
}

/// These tools have a fixed timeout of five seconds, so they get a small value and no packet loss.
fn libmemcached(rig: &mut Rig) {
    let (file, servers) = (rig.dir.path().join("item"), format!("--servers={MEMCACHED_POOL}"));
    std::fs::write(&file, value(10_000)).expect("writes");
    run(&["memccp", &servers, file.to_str().expect("is text")], b"");
    assert!(run(&["memccat", &servers, "--binary", "item"], b"").trim_ascii_end() == value(10_000));
}

fn no_kernel_sockets(rig: &mut Rig) {
    let mut client = connect(REDIS_POOL);
    assert_eq!(client.ask("SET key value"), "OK");
    assert!(
        client
            .ask("CLIENT INFO")
            .contains(&format!("addr={}", client.io.local_addr().expect("is bound")))
    );
    let sockets = rig.proc_file("net/tcp");
    let local_ports: Vec<_> = sockets
        .lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().nth(1))
        .collect();
    let is_admin = |local: &&str| local.ends_with(&format!(":{:04X}", 9100));
    assert!(!local_ports.is_empty() && local_ports.iter().all(is_admin), "{sockets}");
}

fn packet_loss(rig: &mut Rig) {
    let before = rig.metric("dpdk_retransmissions_total");
    with_loss("numgen random mod 100 == 0", || real_clients(2 * MIB, 1000));
    assert!(rig.metric("dpdk_retransmissions_total") > before);
}

fn wait_until_clients_are_gone(rig: &Rig) {
    eventually("no client is connected", || rig.metric(REDIS_CLIENTS) == 0);
}

fn resets_and_half_closes(rig: &mut Rig) {
    // The resets arrive before a request, within a request, and within a reply.
    for (request, reply_bytes) in [("", 0), ("*2\r\n$3\r\nGET\r\n$5\r\nla", 0), ("GET large\r\n", 1000)].repeat(3) {
        let mut client = connect(REDIS_POOL);
        client.send(request.as_bytes());
        client.bytes(reply_bytes);
        rustix::net::sockopt::set_socket_linger(&client.io, Some(Duration::ZERO)).expect("takes an option");
    }
    wait_until_clients_are_gone(rig);

    let mut client = connect(REDIS_POOL);
    client.command("GET large");
    client.io.shutdown(Shutdown::Write).expect("is connected");
    assert!(client.answer().as_bytes() == value(2 * MIB));
    assert!(client.is_closed());
}

fn a_client_that_never_reads(rig: &mut Rig) {
    let (mut stalled, mut late, mut other) = [(); 3].map(|()| connect(REDIS_POOL)).into();
    for client in [&mut stalled, &mut late] {
        rustix::net::sockopt::set_socket_recv_buffer_size(&client.io, 128 * 1024).expect("takes an option");
        client.command("GET large");
        client.io.peek(&mut [0]).expect("the reply begins");
    }
    for count in 1..=200 {
        assert_eq!(other.ask("INCR other"), count.to_string());
    }
    assert!(late.answer().as_bytes() == value(2 * MIB));
    drop((stalled, late, other));
    wait_until_clients_are_gone(rig);
}

fn a_full_table(rig: &mut Rig) {
    let mut clients: Vec<_> = (0..1000).map(|_| connect(REDIS_POOL)).collect();
    let mut extra = Vec::new();
    let refusal = loop {
        assert!(clients.len() + extra.len() <= CONNECTIONS_MAX);
        match TcpStream::connect(REDIS_POOL) {
            Ok(stream) => extra.push(stream),
            Err(error) => break error,
        }
    };
    assert_eq!(refusal.kind(), ErrorKind::ConnectionRefused);
    assert!(rig.metric("dpdk_rejected_connections_total") > 0);
    for (number, client) in clients.iter_mut().enumerate() {
        client.send(format!("SET key{number} {number}\r\nGET key{number}\r\n").as_bytes());
    }
    for (number, client) in clients.iter_mut().enumerate() {
        assert_eq!([client.answer(), client.answer()], ["OK".into(), number.to_string()]);
    }
    drop((clients, extra));
    wait_until_clients_are_gone(rig);
    eventually("the table has space", || rig.metric("dpdk_connections") < 100);
    assert_eq!(connect(REDIS_POOL).ask("GET key7"), "7");
}

fn a_half_open_connection(rig: &mut Rig) {
    let before = rig.metric("dpdk_handshake_timeouts_total");
    with_loss(&format!("ip saddr {HOST} tcp sport 6379"), || {
        let connected = TcpStream::connect_timeout(&REDIS_POOL.parse().expect("is valid"), Duration::from_millis(100));
        assert!(connected.is_err());
        eventually("the handshake times out", || {
            rig.metric("dpdk_handshake_timeouts_total") > before
        });
    });
}

fn a_server_restart(rig: &mut Rig) {
    let mut client = connect(REDIS_POOL);
    assert_eq!(client.ask("GET key7"), "7");
    rig.redis.kill();
    let reply = client.ask("GET key7");
    assert!(reply.starts_with("!ERR server"), "{reply}");
    rig.redis = rig::start_redis();
    eventually("the new server answers", || client.ask("GET key7") == "(nil)");
}

fn reloads(rig: &mut Rig) {
    let mut client = connect(REDIS_POOL);
    assert_eq!(client.ask("SET key value"), "OK");
    let moved = format!("{HOST}:7000");
    rig.reload(&rig.config.replace(REDIS_POOL, &moved));
    eventually("the old port closes", || TcpStream::connect(REDIS_POOL).is_err());
    assert_eq!(connect(&moved).ask("GET key"), "value");

    rig.reload(&rig.config.replace("[dpdk]", "[dpdk]\nbusy-poll = '1s'"));
    eventually("the reload is rejected", || rig.log().contains("dpdk: fixed at start"));
    rig.reload(&rig.config);
    eventually("the old port opens", || TcpStream::connect(REDIS_POOL).is_ok());
    assert_eq!(client.ask("GET key"), "value");
}

/// A thread that polls continuously never gives up its core voluntarily, however busy the machine is.
fn an_idle_proxy_frees_its_core(rig: &mut Rig) {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", rig.proxy.0.id())).expect("the proxy runs");
    let mut tasks = tasks.map(|task| format!("task/{}/status", task.expect("is listed").file_name().display()));
    let worker = tasks
        .find(|task| rig.proc_file(task).contains("proxy-0"))
        .expect("the worker runs");
    let sleeps = || -> u64 {
        let status = rig.proc_file(&worker);
        let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.expect("is reported").trim().parse().expect("is a number")
    };
    let before = sleeps();
    eventually("the worker sleeps between polls", || sleeps() > before + 300);
}

fn shutdown_delivers_replies(rig: &mut Rig) {
    let large = value(50_000);
    assert_eq!(redis_cli(&["-x", "SET", "large"], &large), b"OK");
    let mut client = connect(REDIS_POOL);
    client.command("GET large");
    client.io.peek(&mut [0]).expect("the reply begins");
    rig.proxy.signal(Signal::TERM);
    assert!(client.answer().as_bytes() == large);
    assert!(client.is_closed());
    assert!(rig.proxy.0.wait().expect("exits").success());
}
