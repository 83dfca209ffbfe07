//! The lifetime of client connections: idle timeout, keepalive and shutdown.

use crate::harness::*;

#[test]
fn subscribers_and_slow_readers_are_not_idle() {
    let server = redis();
    let mut direct = Client::connect(&server.addr);
    let size = 40_000_000;
    direct.ask(&format!("SETRANGE large {} x", size - 1));
    let config = pool(&[&server], "timeout-client = \"3s\"");
    let proxy = Proxy::start(&config.replace("threads = 2", "threads = 1"));
    let (mut subscriber, mut reader, mut idle) = (proxy.client(), proxy.client(), proxy.client());
    assert_eq!(subscriber.ask("SUBSCRIBE news"), "[subscribe news 1]");
    assert_eq!(idle.ask("PING"), "PONG");
    reader.command("GET large");
    let header = format!("${size}\r\n");
    assert_eq!(reader.bytes(header.len()), header.as_bytes());
    for _ in 0..25 {
        // Slow the reader down.
        direct.ask("BLPOP none 0.3");
        reader.bytes(size / 25);
    }
    assert_eq!(reader.bytes(2), b"\r\n");
    assert!(idle.is_closed());
    assert_eq!(direct.ask("PUBLISH news 1"), "1");
    assert_eq!(subscriber.answer(), "[message news 1]");
}

/// A peer that vanishes would never be noticed without TCP keepalive on both client and server connections.
#[test]
fn idle_connections_use_tcp_keepalive() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut client = proxy.client();
    assert_eq!(client.ask("GET a"), "(nil)");
    let proxy_port: u16 = proxy.addrs[0]
        .rsplit(':')
        .next()
        .and_then(|port| port.parse().ok())
        .expect("a port");
    let ends = [(1, format!(":{proxy_port:04X}")), (2, format!(":{:04X}", server.port))];
    eventually("both connections have a keepalive timer", || {
        let table = std::fs::read_to_string("/proc/net/tcp").expect("reads");
        let rows: Vec<Vec<_>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
        let is_kept = |row: &Vec<&str>| row[3] == "01" && row[5].starts_with("02:");
        ends.iter()
            .all(|(side, port)| rows.iter().any(|row| row[*side].ends_with(port) && is_kept(row)))
    });
}

#[test]
fn a_stop_waits_for_a_client_that_reads_slowly() {
    let server = redis();
    assert_eq!(Client::connect(&server.addr).ask("SETRANGE large 5999999 x"), "6000000");
    // The size of the socket buffer is unknown. For some of these sizes, only the end of the reply waits in the proxy.
    let mut served: Vec<_> = (1..15)
        .rev()
        .map(|size| {
            let proxy = Proxy::start(&pool(&[&server], "").replace("threads = 2", "threads = 2\ndrain = \"50s\""));
            let client = proxy.client();
            (size * 400_000, proxy, client)
        })
        .collect();
    for (size, proxy, client) in &mut served {
        client.command(&format!("GETRANGE large 0 {}", *size - 1));
        let header = format!("${size}\r\n");
        assert_eq!(client.bytes(header.len()), header.as_bytes());
        proxy.process.signal(rustix::process::Signal::TERM);
    }
    // The last proxy has nothing left to send. By the time it exits, the others would have exited too if they did not wait.
    let last = served
        .last_mut()
        .map(|(_, proxy, _)| &mut proxy.process.0)
        .expect("there are some");
    eventually("the proxy with the shortest reply ends", || {
        last.try_wait().is_ok_and(|ended| ended.is_some())
    });
    for (size, _, client) in &mut served {
        assert!(client.bytes(*size + 2).ends_with(b"\r\n"));
    }
}
