//! Large requests, and pipelines that a client writes whole before it reads a reply.

use std::time::Duration;

use crate::harness::*;

/// Returns a client whose writes time out instead of hanging.
fn writer(proxy: &Proxy) -> Client {
    let client = proxy.client();
    client
        .io
        .set_write_timeout(Some(Duration::from_secs(40)))
        .expect("takes a timeout");
    client
}

/// Returns a request and its reply. Both are large, so that a few requests fill the kernel's buffers in both directions.
fn large_get(client: &mut Client) -> (Vec<u8>, Vec<u8>) {
    let (key, value) = ("k".repeat(1000), "v".repeat(1000));
    assert_eq!(client.ask(&format!("SET {key} {value}")), "OK");
    (
        format!("*2\r\n$3\r\nGET\r\n$1000\r\n{key}\r\n").into(),
        format!("$1000\r\n{value}\r\n").into(),
    )
}

#[test]
fn a_pipeline_that_is_written_before_any_read_is_answered() {
    const COUNT: usize = 100_000;
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut client = writer(&proxy);
    let (request, reply) = large_get(&mut client);
    client.send(&request.repeat(COUNT));
    client.io.shutdown(std::net::Shutdown::Write).expect("is connected");
    assert!(client.bytes(reply.len() * COUNT) == reply.repeat(COUNT));
    assert!(client.is_closed());
}

#[test]
fn a_pipeline_beyond_the_limit_gets_an_error_after_the_replies_that_ran() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "client-buffer-max = \"1MiB\""));
    let mut client = writer(&proxy);
    let (request, reply) = large_get(&mut client);
    client.send(&[&request, &b"INCR ran\r\n"[..]].concat().repeat(100_000));
    let mut ran = 0;
    let error = loop {
        match client.reply().expect("the error comes before the end") {
            error if error.starts_with(b"-") => break short(&error),
            other => ran += usize::from(other != reply),
        }
    };
    assert!(error.contains("client-buffer-max (1048576 bytes)"), "{error}");
    assert!(client.is_closed());
    assert_eq!(proxy.client().ask("GET ran"), ran.to_string());
}

#[test]
fn a_client_that_reads_while_it_writes_has_no_limit() {
    const COUNT: usize = 30_000;
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "client-buffer-max = \"64KiB\""));
    let mut client = writer(&proxy);
    let (request, reply) = large_get(&mut client);
    let mut io = client.io.try_clone().expect("clones");
    let writing = base::thread::spawn("writer", move || std::io::Write::write_all(&mut io, &request.repeat(COUNT)));
    assert!(client.bytes(reply.len() * COUNT) == reply.repeat(COUNT));
    writing.join().expect("ends").expect("writes");
}

#[test]
fn an_unauthenticated_client_gets_a_small_buffer() {
    let server = redis();
    let secret = cache_proxy::users::Secret::new(b"sesame", "00");
    let proxy = Proxy::start(&pool(
        &[&server],
        &format!("[[pools.users]]\nname = \"app\"\npassword = \"{secret}\""),
    ));
    let word = "x".repeat(64);
    writer(&proxy).send(format!("{word} {word} {word} {word}\r\n").repeat(300_000).as_bytes());
    assert!(proxy.log().contains("limit=16384"), "{}", proxy.log());
}

#[test]
fn the_error_for_an_oversized_request_reaches_the_client() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "request-max = \"1MiB\""));
    let mut client = writer(&proxy);
    assert!(
        client
            .ask(&format!("SET a {}", "x".repeat(30 << 20)))
            .starts_with("!ERR Protocol error")
    );
    assert!(client.is_closed());
}

#[test]
fn very_large_and_very_wide_requests_work_by_default() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut client = writer(&proxy);
    let size = 70 << 20;
    client.send(
        &[
            format!("*3\r\n$6\r\nAPPEND\r\n$1\r\na\r\n${size}\r\n").as_bytes(),
            &vec![b'x'; size],
            b"\r\n",
        ]
        .concat(),
    );
    assert_eq!(client.answer(), size.to_string());
    assert_eq!(client.ask(&format!("EXISTS{}", " a".repeat(1_100_000))), "1100000");
}

#[test]
fn many_deep_pipelines_are_not_rejected() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "").replace("threads = 2", "threads = 1\nadmin-addr = \"127.0.0.1:0\""));
    assert_eq!(proxy.client().ask("SET a 1"), "OK");
    server.process.signal(rustix::process::Signal::STOP);
    let mut clients: Vec<_> = (0..30).map(|_| proxy.client()).collect();
    clients.iter_mut().for_each(|client| client.send(&b"GET a\r\n".repeat(1000)));
    let in_flight = format!("server_in_flight{{pool=\"main\",server=\"{}\"}} 30000\n", server.addr);
    eventually("all are in flight", || http(&proxy.addrs[1], "/metrics").contains(&in_flight));
    server.process.signal(rustix::process::Signal::CONT);
    for client in &mut clients {
        assert!(client.bytes(7000) == b"$1\r\n1\r\n".repeat(1000));
    }
}

#[test]
fn memcached_pipelines_and_long_multi_gets_work() {
    const COUNT: usize = 100_000;
    let servers = [memcached(), memcached()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "protocol = \"memcached\""));
    let mut client = writer(&proxy);
    let (key, value) = ("k".repeat(250), "v".repeat(100));
    client.send(format!("set {key} 0 0 100\r\n{value}\r\n").as_bytes());
    assert_eq!(client.line(), "STORED");
    let reply = format!("VALUE {key} 0 100\r\n{value}\r\nEND\r\n");
    client.send(format!("get {key}\r\n").repeat(COUNT).as_bytes());
    assert!(client.bytes(reply.len() * COUNT) == reply.repeat(COUNT).as_bytes());
    let missing: String = (0..50_000).map(|number| format!(" missing:{number}")).collect();
    client.send(format!("get{missing} {key}\r\n").as_bytes());
    assert_eq!(client.bytes(reply.len()), reply.as_bytes());
    client.send(format!("get{}\r\n", " k".repeat(9 << 20)).as_bytes());
    assert_eq!(client.line(), "CLIENT_ERROR line too long");
}
