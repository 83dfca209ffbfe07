//! Memcached clients: text, meta, binary.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::harness::*;

fn pool_of(servers: &[&Server], options: &str) -> String {
    pool(servers, &format!("protocol = \"memcached\"\n{options}"))
}

impl Client {
    fn assert_replies(&mut self, line: &str, expected: &[&str]) {
        self.send(format!("{line}\r\n").as_bytes());
        for expected in expected {
            assert_eq!(self.line(), *expected, "{line}");
        }
    }
}

/// Consecutive single-key `get`s are batched into one command for the server.
#[test]
fn gets_of_one_key_each_are_answered_as_by_a_server() {
    let (server, direct) = (memcached(), memcached());
    // The values of a batch together exceed `reply-max`.
    let proxy = Proxy::start(&pool_of(&[&server], "reply-max = \"4KiB\""));
    let mut script = String::new();
    for number in 0..3000_usize {
        let key = number * number % 13;
        script += &match number % 101 {
            0 | 7 | 50 => format!(
                "set k{key} {number} 0 {}\r\n{}\r\n",
                number / 5 * 5,
                "END\r\n".repeat(number / 5)
            ),
            51 => format!("delete k{key}\r\n"),
            53 => format!("get k{key} k\r\n"),
            _ => format!("get k{key}\r\n"),
        };
    }
    script += "mn\r\n";
    let [ours, theirs] = [&proxy.addrs[0], &direct.addr].map(|addr| {
        let mut client = Client::connect(addr);
        client.send(script.as_bytes());
        std::iter::repeat_with(|| client.line())
            .take_while(|line| line != "MN")
            .collect::<Vec<_>>()
    });
    assert!(ours == theirs && ours.iter().filter(|line| line.starts_with("VALUE")).count() > 1000);
    let read_by = |server: &Server| {
        let mut client = Client::connect(&server.addr);
        client.send(b"stats\r\n");
        let mut lines = std::iter::repeat_with(|| client.line());
        lines
            .find_map(|line| line.strip_prefix("STAT bytes_read ")?.parse::<usize>().ok())
            .expect("reports bytes_read")
    };
    assert!(read_by(&server) + 4 * 2000 < read_by(&direct), "the gets were not batched");
}

#[test]
fn text_commands_over_several_servers() {
    let servers = [memcached(), memcached(), memcached()];
    let proxy = Proxy::start(&pool_of(&servers.each_ref(), ""));
    let mut client = proxy.client();
    client.assert_replies("set a 5 0 3\r\nabc", &["STORED"]);
    client.assert_replies("get a", &["VALUE a 5 3", "abc", "END"]);
    client.assert_replies("add a 0 0 1\r\nx", &["NOT_STORED"]);
    client.assert_replies("append a 0 0 1\r\nd", &["STORED"]);
    client.assert_replies("get none", &["END"]);
    client.assert_replies("set n 0 0 2\r\n10", &["STORED"]);
    client.assert_replies("incr n 5", &["15"]);
    client.assert_replies("decr n 1 noreply\r\nget n", &["VALUE n 0 2", "14", "END"]);
    client.assert_replies("touch n 100", &["TOUCHED"]);
    client.assert_replies("delete n", &["DELETED"]);
    client.assert_replies("delete n", &["NOT_FOUND"]);
    client.assert_replies("frobnicate", &["ERROR"]);
    client.assert_replies("set a 0 0 x", &["CLIENT_ERROR bad command line format"]);
    client.assert_replies(
        "flush_all",
        &["CLIENT_ERROR flush_all runs on all servers: set admin = true in the pool's configuration"],
    );
    // A pipeline with keys on all servers, and values that look like protocol lines.
    let mut batch = String::new();
    for number in 0..100 {
        batch += &format!("set k{number} 0 0 7 noreply\r\nEND\r\n{:02}\r\n", number % 100);
    }
    client.send(batch.as_bytes());
    let keys: Vec<_> = (0..100).map(|number| format!("k{number}")).collect();
    client.send(format!("get {}\r\n", keys.join(" ")).as_bytes());
    let mut found = Vec::new();
    for _ in 0..100 {
        let head = client.line();
        found.push(head.split(' ').nth(1).expect("a key").to_owned());
        assert!(client.bytes(9).starts_with(b"END\r\n"), "{head}");
    }
    assert_eq!(client.line(), "END");
    found.sort();
    let mut expected = keys;
    expected.sort();
    assert_eq!(found, expected);
}

/// A server would reject the line and then run the data block as a command.
#[test]
fn lines_that_a_server_would_reject_are_not_sent() {
    let server = memcached();
    let proxy = Proxy::start(&pool_of(&[&server], ""));
    let (mut client, mut other) = (proxy.client(), proxy.client());
    other.assert_replies("set kept 0 0 1\r\n1", &["STORED"]);
    for line in [
        "set k 0 1750000000000 9",
        "set k x 0 9",
        "set k 0 0 9 more",
        "cas k 0 0 9",
        &format!("ms k 9{}", " T1".repeat(30)),
    ] {
        client.assert_replies(&format!("{line}\r\nflush_all"), &["CLIENT_ERROR bad command line format"]);
        client.assert_replies("get k", &["END"]);
        other.assert_replies("get kept", &["VALUE kept 0 1", "1", "END"]);
    }
}

/// The mock server rejects `ms` and then runs the value as a command, as old servers do.
#[test]
fn a_value_is_not_run_as_a_command_by_an_old_server() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
    let addr = listener.local_addr().expect("has an address").to_string();
    let has_flushed = Arc::new(AtomicBool::new(false));
    let flushed = Arc::clone(&has_flushed);
    let _server = base::thread::spawn("old", move || {
        for link in listener.incoming().map_while(Result::ok) {
            let flushed = Arc::clone(&flushed);
            let _link = base::thread::spawn("link", move || {
                for line in BufReader::new(&link).lines().map_while(Result::ok) {
                    flushed.fetch_or(line == "flush_all", Ordering::Relaxed);
                    let answer: &[u8] = match line.split(' ').next() {
                        Some("version") => b"VERSION 1.6.9\r\n",
                        Some("get") => b"END\r\n",
                        _ => b"ERROR\r\n",
                    };
                    if (&link).write_all(answer).is_err() {
                        break;
                    }
                }
            });
        }
    });
    let proxy = Proxy::start(&format!(
        "[server]\nthreads = 1\n[[pools]]\nname = \"main\"\nlisten = \"127.0.0.1:0\"\nprotocol = \"memcached\"\nservers = [{addr:?}]\n"
    ));
    let (mut client, mut other) = (proxy.client(), proxy.client());
    // First during the handshake, then once the server's version is known.
    for _ in 0..3 {
        client.send(b"ms x 9\r\nflush_all\r\n");
        let answer = client.line();
        assert!(answer.contains("too old for ms"), "{answer}");
        eventually("others are served", || {
            other.send(b"get k\r\n");
            other.line() == "END"
        });
    }
    assert!(!has_flushed.load(Ordering::Relaxed));
}

#[test]
fn meta_commands_with_and_without_the_quiet_flag() {
    let servers = [memcached(), memcached()];
    let proxy = Proxy::start(&pool_of(&servers.each_ref(), ""));
    let mut client = proxy.client();
    client.assert_replies("ms a 3 T0\r\nabc", &["HD"]);
    client.assert_replies("mg a v t k", &["VA 3 t-1 ka", "abc"]);
    client.assert_replies("mg none v", &["EN"]);
    client.assert_replies("ms q 1 q\r\nx\r\nmg none v q\r\nmg q v q\r\nmn", &["VA 1", "x", "MN"]);
    client.assert_replies("ma n N0 J7", &["HD"]);
    client.assert_replies("ma n v", &["VA 1", "8"]);
    client.assert_replies("md q q\r\nmd a\r\nmn", &["HD", "MN"]);
    // The same key, plain and in base64.
    client.send(b"ms Zm9v b 2\r\nhi\r\n");
    assert_eq!(client.line(), "CLIENT_ERROR bad command line format");
    drop(client);
    let mut client = proxy.client();
    client.assert_replies("ms Zm9v 2 b\r\nhi", &["HD"]);
    client.assert_replies("mg foo v", &["VA 2", "hi"]);
}

#[test]
fn text_and_binary_clients_use_separate_server_connections() {
    let server = memcached();
    let proxy = Proxy::start(&pool_of(&[&server], "").replace("threads = 2", "threads = 1"));
    let (mut text, mut binary) = (proxy.client(), proxy.client());
    // A binary GET of "a": the header, then the key.
    let mut get = vec![0x80, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 9, 9, 9, 9];
    get.extend([0; 8]);
    get.push(b'a');
    for _ in 0..10 {
        text.assert_replies("set a 0 0 1\r\nx", &["STORED"]);
        binary.send(&get);
        let reply = binary.bytes(24 + 4 + 1);
        assert_eq!(
            (&reply[..2], &reply[12..16], &reply[28..]),
            (&[0x81, 0][..], &[9; 4][..], &b"x"[..])
        );
    }
}

#[test]
fn statistics_of_all_servers_are_added() {
    let mut servers = [memcached(), memcached()];
    let proxy = Proxy::start(&pool_of(&servers.each_ref(), "admin = true"));
    let mut client = proxy.client();
    (0..20).for_each(|number| client.assert_replies(&format!("set k{number} 0 0 1\r\nx"), &["STORED"]));
    client.send(b"stats\r\n");
    let lines: Vec<_> = std::iter::repeat_with(|| client.line())
        .take_while(|line| line != "END")
        .collect();
    let items = "STAT curr_items 20".to_owned();
    assert_eq!(
        lines
            .iter()
            .filter(|line| line.starts_with("STAT curr_items"))
            .collect::<Vec<_>>(),
        [&items]
    );
    // The binary reply has one packet for each statistic, and an empty one at the end.
    let mut binary = proxy.client();
    binary.send(&[&[0x80, 0x10][..], &[0; 22]].concat());
    let mut packets = Vec::new();
    loop {
        let head = binary.bytes(24);
        assert_eq!(head[..2], [0x81, 0x10]);
        let body = binary.bytes(usize::from(head[11]));
        if body.is_empty() {
            break;
        }
        packets.push(body);
    }
    assert!(packets.contains(&b"curr_items20".to_vec()), "{} packets", packets.len());
    servers[0].process.kill();
    for words in ["stats", "stats settings"] {
        client.send(format!("{words}\r\n").as_bytes());
        let mut lines = std::iter::repeat_with(|| client.line()).take_while(|line| line != "END");
        assert!(lines.all(|line| line.starts_with("STAT ")), "{words} without a server");
    }
}

#[test]
fn memccapable_passes_in_text_and_binary() {
    for count in [1, 3] {
        let servers: Vec<_> = (0..count).map(|_| memcached()).collect();
        let proxy = Proxy::start(&pool_of(&servers.iter().collect::<Vec<_>>(), "admin = true"));
        assert_memccapable(&proxy, "-a", &[]);
        assert_memccapable(&proxy, "-b", &[]);
    }
}

/// Asserts that of the 27 memccapable tests for text (`-a`) or binary (`-b`), exactly those in `failing` fail.
pub fn assert_memccapable(proxy: &Proxy, mode: &str, failing: &[&str]) {
    let port = proxy.addrs[0].rsplit(':').next().expect("a port");
    let ran = Command::new(program("memccapable", "libmemcached-tools"))
        .args(["-h", "127.0.0.1", "-p", port, "-t", "15", mode])
        .output()
        .expect("runs");
    let text = String::from_utf8_lossy(&ran.stdout).into_owned() + &String::from_utf8_lossy(&ran.stderr);
    let passed: Vec<&str> = text
        .lines()
        .filter_map(|line| line.strip_suffix("[pass]"))
        .map(str::trim)
        .collect();
    assert_eq!(passed.len(), 27 - failing.len(), "{mode}:\n{text}");
    assert!(failing.iter().all(|name| !passed.contains(name)), "{mode}:\n{text}");
    assert_eq!(ran.status.code(), Some(i32::from(!failing.is_empty())), "{mode}:\n{text}");
}

#[test]
fn a_server_that_is_down_gives_errors_of_the_protocol() {
    let mut servers = [memcached()];
    let proxy = Proxy::start(&pool_of(&servers.each_ref(), ""));
    let mut client = proxy.client();
    client.assert_replies("set a 0 0 1\r\nx", &["STORED"]);
    servers[0].process.kill();
    eventually("an error", || {
        client.send(b"get a\r\n");
        client.line().starts_with("SERVER_ERROR server")
    });
}
