//! Slow servers, and clients that read slowly or not at all.

use std::io::Write as _;

use crate::harness::*;

#[test]
fn one_slow_server_does_not_take_all_requests() {
    let servers = [redis(), redis()];
    let config = pool(
        &servers.each_ref(),
        "in-flight-max = 5\ntimeout-request = \"1m\"\nhash = \"murmur\"",
    );
    let proxy = Proxy::start(&config.replace("threads = 2", "threads = 1\nadmin-addr = \"127.0.0.1:0\""));
    let mut client = proxy.client();
    let is_at_first = |key: &String| Client::connect(&servers[0].addr).ask(&format!("EXISTS {key}")) == "1";
    let keys: Vec<_> = (0..100).map(|number| format!("k{number}")).collect();
    keys.iter()
        .for_each(|key| assert_eq!(client.ask(&format!("SET {key} 1")), "OK"));
    let slow: Vec<_> = keys.iter().filter(|key| is_at_first(key)).take(10).collect();
    let fast = keys.iter().find(|key| !is_at_first(key)).expect("both have keys");
    servers[0].process.signal(rustix::process::Signal::STOP);
    slow.iter().for_each(|key| client.command(&format!("GET {key}")));
    let rejected = format!("server_refused_total{{pool=\"main\",server=\"{}\"}} 5\n", servers[0].addr);
    eventually("five wait, and five are rejected", || {
        http(&proxy.addrs[1], "/metrics").contains(&rejected)
    });
    // The same thread still serves other clients. The server resumes only afterwards, and the waiting requests have not timed
    // out.
    assert_eq!(proxy.client().ask(&format!("GET {fast}")), "1");
    servers[0].process.signal(rustix::process::Signal::CONT);
    let answers: Vec<_> = slow.iter().map(|_| client.answer()).collect();
    assert_eq!(answers[..5], ["1"; 5]);
    let is_rejection = |answer: &String| answer.contains("too many requests in flight");
    assert!(answers[5..].iter().all(is_rejection), "{answers:?}");
    assert_eq!(client.ask(&format!("GET {}", slow[0])), "1");
}

#[test]
fn a_hung_server_applies_backpressure_to_large_requests() {
    const SIZE: usize = 8_000_000;
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "timeout-request = \"1m\""));
    let mut client = proxy.client();
    assert_eq!(client.ask("GET k"), "(nil)");
    server.process.signal(rustix::process::Signal::STOP);
    let request = [
        format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${SIZE}\r\n").as_bytes(),
        &vec![b'x'; SIZE],
        b"\r\n",
    ]
    .concat();
    let requests = request.repeat(20);
    client
        .io
        .set_write_timeout(Some(std::time::Duration::from_secs(1)))
        .expect("takes a timeout");
    let mut rest = requests.as_slice();
    while let Ok(count @ 1..) = client.io.write(rest) {
        rest = &rest[count..];
    }
    assert!(rest.len() > requests.len() / 2, "{} bytes are left", rest.len());
    server.process.signal(rustix::process::Signal::CONT);
    client.io.set_write_timeout(None).expect("takes none");
    client.send(rest);
    (0..20).for_each(|_| assert_eq!(client.answer(), "OK"));
}

#[test]
fn a_client_with_many_unread_large_replies_is_disconnected() {
    let servers = [redis(), redis()];
    let proxy = Proxy::start(&pool(&servers.each_ref(), "reply-max = \"8MiB\"\ntimeout-request = \"1m\""));
    let (mut client, mut steady) = (proxy.client(), proxy.client());
    assert_eq!(steady.ask("SETRANGE large 7999999 x"), "8000000");
    // Use one write, because a later one might find the connection closed.
    let gets = b"*2\r\n$3\r\nGET\r\n$5\r\nlarge\r\n".repeat(30);
    client.send(&gets);
    let mut is_alone = || steady.ask("INFO clients").contains("connected_clients:1\r");
    eventually("it is disconnected", &mut is_alone);
    // The limit also applies to replies that wait behind a reply from another server.
    let has = |server: &Server, key: &str| Client::connect(&server.addr).ask(&format!("EXISTS {key}")) == "1";
    let slow = servers.iter().find(|server| !has(server, "large")).expect("one has it");
    let mut client = proxy.client();
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| client.ask(&format!("SET {key} 1")) == "OK" && has(slow, key));
    slow.process.signal(rustix::process::Signal::STOP);
    client.command(&format!("GET {}", key.expect("some are there")));
    client.send(&gets);
    eventually("it is disconnected too", &mut is_alone);
}

/// The reply is written immediately, and nothing else wakes the client's task.
#[test]
fn reading_continues_after_a_large_reply() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut client = proxy.client();
    for size in (1..20).map(|size| size * 200_000) {
        assert_eq!(client.ask(&format!("ECHO {}", "x".repeat(size))).len(), size);
    }
}
