//! Invalid frames in every protocol. Each gets an error or a closed connection, memory stays bounded, and other clients are
//! unaffected.

use std::io::{Read as _, Write as _};

use crate::harness::*;

/// Returns the resident memory of the proxy in megabytes.
fn rss(proxy: &Proxy) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", proxy.process.0.id())).expect("reads");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("a line");
    let kilobytes: u64 = line
        .split_whitespace()
        .nth(1)
        .and_then(|word| word.parse().ok())
        .expect("a number");
    kilobytes / 1024
}

#[test]
fn bad_frames_close_only_their_own_connection() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], "request-max = \"1MiB\""));
    let mut steady = proxy.client();
    let nested = b"*1\r\n".repeat(1000);
    let endless = vec![b'a'; 70_000];
    let table: [(&str, &[u8]); 15] = [
        ("a negative length", b"*1\r\n$-5\r\n"),
        ("a count that is not a number", b"*-x\r\n"),
        ("1 GiB", b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1073741824\r\n"),
        ("a huge length", b"*1\r\n$99999999999999999999999999\r\n"),
        ("a huge count", b"*99999999999\r\n"),
        ("arrays 1,000 deep", &nested),
        ("a number", b"*1\r\n:5\r\n"),
        ("a RESP3 verbatim string", b"*1\r\n=7\r\ntxt:abc\r\n"),
        ("too long by one", b"*2\r\n$3\r\nGET\r\n$1\r\nkk\r\n"),
        ("too short by one", b"*2\r\n$3\r\nGET\r\n$3\r\nkk\r\n*1"),
        ("an open quote", b"\"unbalanced\r\n"),
        ("no CR", b"*1\r\n$4\r\nPING\n\n"),
        ("no CR in a header", b"*1\n$4\r\nPING\r\n"),
        ("an endless header", b"*1\r\n$00000000000000000000000000000001\r\na\r\n"),
        ("an endless line", &endless),
    ];
    for (what, frame) in table {
        let mut bad = proxy.client();
        bad.send(frame);
        assert!(bad.answer().starts_with("!ERR Protocol error"), "{what}");
        assert!(bad.is_closed(), "{what}");
        assert_eq!(steady.ask("PING"), "PONG", "{what}");
    }
    // The same request, split at every byte.
    let whole = b"*3\r\n$3\r\nSET\r\n$3\r\ncut\r\n$5\r\na\r\nbc\r\n";
    for cut in 1..whole.len() {
        steady.send(&whole[..cut]);
        assert_eq!(proxy.client().ask("PING"), "PONG");
        steady.send(&whole[cut..]);
        assert_eq!(steady.answer(), "OK");
    }
}

#[test]
fn http_requests_are_not_run_as_commands() {
    let (server, other) = (redis(), memcached());
    let pages = format!(
        "[[pools]]\nname = \"pages\"\nlisten = \"127.0.0.1:0\"\nprotocol = \"memcached\"\nservers = [{:?}]\n",
        other.addr
    );
    let proxy = Proxy::start(&format!("{}{pages}", pool(&[&server], "")));
    for (addr, set) in proxy.addrs.iter().zip(["SET k 1\r\n", "set k 0 0 1\r\n1\r\n"]) {
        for method in ["POST", "PUT"] {
            let mut page = Client::connect(addr);
            page.send(format!("{method} / HTTP/1.1\r\nHost: {addr}\r\n\r\n{set}").as_bytes());
            let mut output = String::new();
            page.io.read_to_string(&mut output).expect("ends");
            assert!(output.lines().count() <= 1, "{output}");
        }
    }
    assert_eq!(proxy.client().ask("EXISTS k"), "0");
    let mut client = Client::connect(&proxy.addrs[1]);
    client.send(b"get k\r\n");
    assert_eq!(client.line(), "END");
}

#[test]
fn announcing_a_large_request_allocates_little() {
    let server = redis();
    let proxy = Proxy::start(&pool(&[&server], ""));
    let mut steady = proxy.client();
    assert_eq!(steady.ask("SET k v"), "OK");
    let before = rss(&proxy);
    let mut heads: Vec<_> = (0..300).map(|_| proxy.client()).collect();
    for client in &mut heads {
        client.send(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$60000000\r\nhalf a frame");
        client.send(b"and a little more");
    }
    assert_eq!(steady.ask("GET k"), "v");
    // Announce a million arguments and send only one.
    for client in &mut heads {
        let mut wide = proxy.client();
        wide.send(b"*1048576\r\n$1\r\na\r\n");
        *client = wide;
    }
    assert_eq!(steady.ask("GET k"), "v");
    let grown = rss(&proxy).saturating_sub(before);
    assert!(grown < 40, "{grown} MB for 300 clients");
}

/// The cost of an invalid line must not depend on the input after it. A quadratic cost would block the thread for seconds.
#[test]
fn many_invalid_lines_take_linear_time() {
    const LINES: usize = 1 << 16;
    let server = memcached();
    let config = pool(&[&server], "protocol = \"memcached\"");
    let proxy = Proxy::start(&config);
    let mut bad = proxy.client();
    bad.send(&[b'\n'; LINES]);
    assert_eq!(bad.bytes(LINES * 7), b"ERROR\r\n".repeat(LINES));
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", proxy.process.0.id())).expect("it runs");
    let user_ticks: u32 = stat.split(' ').nth(13).and_then(|ticks| ticks.parse().ok()).expect("utime");
    assert!(user_ticks < 200, "{user_ticks} hundredths of a second");
}

#[test]
fn bad_memcached_frames_close_only_their_own_connection() {
    let server = memcached();
    let proxy = Proxy::start(&pool(&[&server], "protocol = \"memcached\"\nrequest-max = \"1MiB\""));
    let mut steady = proxy.client();
    let mut assert_served = move |what: &str| {
        steady.send(b"set k 0 0 2\r\nab\r\nget k\r\n");
        let lines: Vec<_> = (0..4).map(|_| steady.line()).collect();
        assert_eq!(lines, ["STORED", "VALUE k 0 2", "ab", "END"], "{what}");
    };
    let endless = vec![b'a'; 70_000];
    let huge_key = [&b"get "[..], &[b'k'; 300], b"\r\n"].concat();
    // (frame, prefix of the reply, whether the connection closes)
    let table: [(&[u8], &str, bool); 10] = [
        (b"set k 0 0 -1\r\n", "CLIENT_ERROR", false),
        (b"set k 0 0 1073741824\r\n", "SERVER_ERROR object too large", true),
        (b"set k 0 0 99999999999999999999\r\n", "CLIENT_ERROR", false),
        (b"set k 0 0 1\r\nabc\r\n", "CLIENT_ERROR bad data chunk", true),
        (b"ms k -1\r\n", "CLIENT_ERROR", false),
        (b"ms k 1073741824\r\n", "SERVER_ERROR object too large", true),
        (b"mg ===== b\r\n", "CLIENT_ERROR", false),
        (&huge_key, "CLIENT_ERROR", false),
        (b"\x00\xff\r\n", "ERROR", false),
        (&endless, "CLIENT_ERROR line too long", true),
    ];
    for (frame, expected, ends) in table {
        let what = frame[..frame.len().min(40)].escape_ascii().to_string();
        let mut bad = proxy.client();
        bad.send(frame);
        let line = bad.line();
        assert!(line.starts_with(expected), "{what}: {line}");
        if ends {
            assert!(bad.is_closed(), "{what}");
        } else {
            bad.send(b"mn\r\n");
            assert_eq!(bad.line(), "MN", "{what}");
        }
        assert_served(&what);
    }
    // Binary: inconsistent lengths, and 4 GiB.
    for (key, extras, body) in [(10u16, 5u8, 14u32), (251, 0, 300), (1, 8, u32::MAX)] {
        let mut packet = vec![0x80, 1];
        packet.extend(key.to_be_bytes());
        packet.extend([extras, 0, 0, 0]);
        packet.extend(body.to_be_bytes());
        packet.extend([0; 12]);
        let mut bad = proxy.client();
        bad.send(&packet);
        assert_eq!(bad.bytes(8)[6..], [0, 4], "invalid arguments");
        assert_served("binary");
    }
    // Text and meta commands, split at every byte.
    let whole = b"set c 0 0 4\r\na\r\nb\r\nms m 3\r\nxyz\r\nmg m v\r\n";
    let mut cut_up = proxy.client();
    for cut in 1..whole.len() {
        cut_up.io.write_all(&whole[..cut]).expect("sends");
        assert_served("another client is half way");
        cut_up.io.write_all(&whole[cut..]).expect("sends");
        let lines: Vec<_> = (0..4).map(|_| cut_up.line()).collect();
        assert_eq!(lines, ["STORED", "HD", "VA 3", "xyz"]);
    }
}
