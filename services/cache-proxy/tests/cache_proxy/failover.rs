//! Servers that are demoted, hang or die.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use rustix::process::Signal;

use crate::harness::*;

/// An address whose new connections go to the port in `target`, like a DNS name that follows a failover.
fn relay(target: Arc<AtomicU16>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
    let addr = listener.local_addr().expect("has an address").to_string();
    let _relay = base::thread::spawn("relay", move || {
        for near in listener.incoming().map_while(Result::ok) {
            let Ok(far) = TcpStream::connect(("127.0.0.1", target.load(Ordering::SeqCst))) else {
                continue;
            };
            for ends in [[&near, &far], [&far, &near]] {
                let [mut from, mut to] = ends.map(|end| end.try_clone().expect("clones"));
                let _pump = base::thread::spawn("pump", move || {
                    let _copied = std::io::copy(&mut from, &mut to);
                    let _closed = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    addr
}

#[test]
fn one_readonly_error_moves_all_threads_to_the_new_master() {
    let (old, new) = (redis(), redis());
    let target = Arc::new(AtomicU16::new(old.port));
    let proxy = Proxy::start(&pool(&[&old], "").replace(&old.addr, &relay(Arc::clone(&target))));
    // One client on each thread, which then has a shared connection and an idle dedicated one.
    let mut clients = [proxy.client(), proxy.client()];
    let write = |client: &mut Client| ["SET a 1", "MULTI", "SET a 2", "EXEC"].map(|command| client.ask(command));
    for client in &mut clients {
        assert_eq!(write(client), ["OK", "OK", "QUEUED", "[OK]"]);
    }
    assert_eq!(
        Client::connect(&old.addr).ask(&format!("REPLICAOF 127.0.0.1 {}", new.port)),
        "OK"
    );
    target.store(new.port, Ordering::SeqCst);
    assert!(clients[0].ask("SET a 1").starts_with("!READONLY"));
    for client in &mut clients {
        assert_eq!(write(client), ["OK", "OK", "QUEUED", "[OK]"]);
    }
    assert_eq!(Client::connect(&new.addr).ask("GET a"), "2");
}

const FAST_PROBES: &str = "probe-interval = \"50ms\"\ntimeout-connect = \"300ms\"";

#[test]
fn requests_for_a_hung_server_fail_at_once_until_it_is_back() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], &format!("{FAST_PROBES}\ntimeout-request = \"10m\"")));
    let mut client = proxy.client();
    eventually("it answers", || client.ask("SET a 1") == "OK");
    eventually("it is healthy", || client.ask("INFO servers").contains("healthy=1"));
    server.process.signal(Signal::STOP);
    eventually("it is unhealthy", || client.ask("INFO servers").contains("healthy=0"));
    for command in ["GET a", "BLPOP list 0"] {
        assert!(client.ask(command).ends_with("cannot be reached"), "{command}");
    }
    server.process.signal(Signal::CONT);
    eventually("it answers again", || client.ask("GET a") == "1");
}

#[test]
fn requests_for_a_hung_cluster_node_fail_at_once() {
    let node = crate::migration::node(0, 16383);
    let options = format!("backend = \"cluster\"\n{FAST_PROBES}\ntimeout-request = \"300ms\"");
    let proxy = Proxy::start(&pool(&[&node.0], &options));
    let mut client = proxy.client();
    eventually("it answers", || client.ask("SET a 1") == "OK");
    node.0.process.signal(Signal::STOP);
    eventually("requests stop waiting", || client.ask("GET a").ends_with("cannot be reached"));
    node.0.process.signal(Signal::CONT);
    eventually("it answers again", || client.ask("GET a") == "1");
}

#[test]
fn a_server_that_rejects_probes_is_still_used() {
    let server = redis_with(&["--rename-command", "PING", ""]);
    let proxy = Proxy::start(&pool(&[&server], "probe-interval = \"50ms\""));
    let mut client = proxy.client();
    eventually("it is unhealthy", || client.ask("INFO servers").contains("healthy=0"));
    assert_eq!(client.ask("SET a 1"), "OK");
}

#[test]
fn a_pool_without_a_timeout_waits_for_a_hung_server() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], &format!("{FAST_PROBES}\ntimeout-request = \"0s\"")));
    let (mut client, mut observer) = (proxy.client(), proxy.client());
    eventually("it answers", || client.ask("SET a 1") == "OK");
    server.process.signal(Signal::STOP);
    eventually("it is unhealthy", || observer.ask("INFO servers").contains("healthy=0"));
    client.command("GET a");
    assert_eq!(observer.ask("PING"), "PONG");
    server.process.signal(Signal::CONT);
    assert_eq!(client.answer(), "1");
}

#[test]
fn the_keys_of_a_dead_memcached_are_misses_in_a_multi_get() {
    let mut servers = [memcached(), memcached()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "protocol = \"memcached\"\nhash = \"murmur\""));
    let mut client = proxy.client();
    let keys: Vec<_> = (100..200).map(|number| format!("k{number}")).collect();
    for key in &keys {
        client.send(format!("set {key} 0 0 1\r\nx\r\n").as_bytes());
        assert_eq!(client.line(), "STORED");
    }
    let lines = |client: &mut Client, request: &str, end: &str| -> Vec<String> {
        client.send(request.as_bytes());
        let lines = std::iter::repeat_with(|| client.line()).inspect(|line| assert!(!line.contains("ERROR"), "{line}"));
        lines.take_while(|line| line != end).collect()
    };
    servers[0].process.kill();
    let get = format!("get {}\r\n", keys.join(" "));
    let alive = lines(&mut Client::connect(&servers[1].addr), &get, "END");
    assert!((2..200).contains(&alive.len()));
    assert_eq!(lines(&mut client, &get, "END"), alive);
    let meta: String = keys.iter().map(|key| format!("mg {key} v q\r\n")).collect();
    assert_eq!(lines(&mut client, &format!("{meta}mn\r\n"), "MN").len(), alive.len());
    // In the binary protocol, a multi-get is a GETQ for each key and then a NOOP.
    for key in &keys {
        client.send(&[&[0x80, 0x09, 0, 4, 0, 0, 0, 0, 0, 0, 0, 4][..], &[0; 12], key.as_bytes()].concat());
    }
    client.send(&[&[0x80, 0x0a][..], &[0; 22]].concat());
    for _ in 0..alive.len() / 2 {
        assert_eq!(client.bytes(24 + 4 + 1)[..8], [0x81, 0x09, 0, 0, 4, 0, 0, 0]);
    }
    assert_eq!(client.bytes(24)[..2], [0x81, 0x0a]);
}

#[test]
fn a_failing_server_leaves_the_ring_and_comes_back_after_probes() {
    let mut servers = [redis(), redis(), redis()];
    let options = "hash = \"murmur\"\neject = true\nprobe-interval = \"50ms\"\neject-failures = 2";
    let proxy = Proxy::start(&pool(&servers.each_ref(), options));
    let mut client = proxy.client();
    servers[1].process.kill();
    let mut all_work = || (0..60).all(|number| client.ask(&format!("SET k{number} 1")) == "OK");
    eventually("others have its keys", &mut all_work);
    let port = servers[1].port;
    let back = redis_at(port, &[]);
    eventually("it has keys again", || {
        all_work();
        Client::connect(&back.addr).ask("DBSIZE") != "0"
    });
}
