//! Responses sent with `sendfile` must have the same bytes as ordinary ones.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use blob_store::Key;

use crate::common::{Server, noise, start, start_with, try_call};

/// A keep-alive connection, as build tools use.
struct Connection(TcpStream);

impl Connection {
    fn new(server: &Server) -> Connection {
        let io = TcpStream::connect(&server.addr).expect("connects");
        io.set_read_timeout(Some(Duration::from_secs(20))).expect("is set");
        Connection(io)
    }

    fn send(&mut self, method: &str, path: &str, headers: &str, body: &[u8]) {
        let len = match method {
            "GET" | "HEAD" => String::new(),
            _ => format!("content-length: {}\r\n", body.len()),
        };
        let head = format!("{method} {path} HTTP/1.1\r\nhost: x\r\n{len}{headers}\r\n");
        self.0.write_all(head.as_bytes()).expect("sends");
        self.0.write_all(body).expect("sends");
    }

    /// Reads one response and returns its head and body.
    fn read_response(&mut self) -> (String, Vec<u8>) {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            self.0.read_exact(&mut byte).expect("a head");
            head.push(byte[0]);
        }
        let head = String::from_utf8(head).expect("text").to_lowercase();
        let len = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; len.map_or(0, |len| len.parse().expect("a number"))];
        self.0.read_exact(&mut body).expect("a body");
        (head, body)
    }

    fn get(&mut self, path: &str, headers: &str) -> Vec<u8> {
        self.send("GET", path, headers, b"");
        let (head, body) = self.read_response();
        assert!(head.starts_with("http/1.1 20"), "{head}");
        body
    }
}

/// Returns the number of bytes sent with `sendfile` so far.
fn sendfile_bytes(server: &Server) -> u64 {
    let text = String::from_utf8(server.call("GET", "/metrics", &[], b"").2).expect("text");
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("ferrite_build_cache_sendfile_bytes_total "));
    line.map_or(0, |number| number.parse().expect("a number"))
}

#[test]
fn one_connection_serves_every_encoding_and_range() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let mut io = Connection::new(&server);
    // Odd seeds are incompressible and stored raw; even seeds are compressed.
    for (seed, len) in [(1, 40_000), (2, 40_000), (3, 2_500_000), (4, 2_500_000)] {
        let body = noise(seed, len);
        let path = format!("/cas/{}", Key::sha256(&body));
        io.send("PUT", &path, "", &body);
        assert!(io.read_response().0.starts_with("http/1.1 200"));
        let before = sendfile_bytes(&server);
        for round in 0..4 {
            if round == 2 {
                io = Connection::new(&server); // a connection without uploads is served differently
            }
            assert!(io.get(&path, "") == body, "{seed}, round {round}");
            let got = io.get(&path, "accept-encoding: zstd\r\n");
            let is_zstd = got != body;
            assert_eq!(is_zstd, seed % 2 == 0);
            assert!(!is_zstd || zstd::stream::decode_all(&got[..]).expect("is zstd") == body);
            for (start, end) in [(0, len), (1, len - 1), (5_000, 39_000), (len / 2, len), (len - 10, len)] {
                let range = format!("range: bytes={start}-{}\r\n", end - 1);
                assert!(
                    io.get(&path, &range) == body[start..end],
                    "{seed}: {start}..{end}, round {round}"
                );
            }
        }
        // `sendfile` covers all raw data. For compressed blobs, it covers zstd responses and content that is read repeatedly.
        if len > 1_000_000 {
            assert!(
                sendfile_bytes(&server) - before > len as u64,
                "{seed}: {} bytes lent",
                sendfile_bytes(&server) - before
            );
        }
        io.send("HEAD", &path, "", b"");
        let mut head = [0; 12];
        io.0.read_exact(&mut head).expect("a head");
        assert_eq!(&head, b"HTTP/1.1 200");
        io = Connection::new(&server);
    }
}

#[test]
fn pipelined_requests_are_served_in_order() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let bodies: Vec<Vec<u8>> = (0..12).map(|n| noise(n, 30_000 * n as usize + 10)).collect();
    let path = |body: &[u8]| format!("/cas/{}", Key::sha256(body));
    for body in &bodies {
        assert_eq!(server.status("PUT", &path(body), body), 200);
    }
    for _ in 0..3 {
        let mut io = Connection::new(&server);
        for body in &bodies {
            io.send("GET", &path(body), "", b"");
        }
        for body in &bodies {
            assert!(io.read_response().1 == *body);
        }
    }
    assert!(sendfile_bytes(&server) > 100_000);
}

#[test]
fn slow_reader_gets_the_original_content() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start_with(dir.path(), "[server]\nmemory-max = \"64MiB\"\n");
    // Larger than both socket buffers. The even seed is cached in memory from its second read on.
    for seed in [1, 2] {
        let (old, new) = (noise(seed, 24_000_000), noise(seed + 2, 24_000_000));
        let path = format!("/dav/{seed}");
        assert_eq!(server.status("PUT", &path, &old), 201);
        (0..3).for_each(|_| assert!(server.call("GET", &path, &[], b"").2 == old));
        let before = sendfile_bytes(&server);
        let mut io = Connection::new(&server);
        io.send("GET", &path, "", b"");
        let mut first = vec![0; 1000];
        io.0.read_exact(&mut first).expect("begins");
        // Replace it on disk, evict it from memory, and delete it.
        assert_eq!(server.status("PUT", &path, &new), 201);
        (0..3).for_each(|_| assert!(server.call("GET", &path, &[], b"").2 == new));
        let other = noise(seed + 4, 24_000_000);
        assert_eq!(server.status("PUT", "/dav/other", &other), 201);
        (0..3).for_each(|_| assert!(server.call("GET", "/dav/other", &[], b"").2 == other));
        assert_eq!(server.status("DELETE", &path, b""), 204);
        let mut rest = first;
        let head = rest.windows(4).position(|four| four == b"\r\n\r\n").expect("a head") + 4;
        let mut more = vec![0; head + old.len() - rest.len()];
        io.0.read_exact(&mut more).expect("goes on");
        rest.extend(more);
        assert!(rest[head..] == old, "{seed}");
        assert!(sendfile_bytes(&server) - before > old.len() as u64, "{seed}");
    }
}

#[test]
fn truncated_file_aborts_the_response_and_becomes_a_miss() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let body = noise(5, 3_000_000);
    let path = format!("/cas/{}", Key::sha256(&body));
    assert_eq!(server.status("PUT", &path, &body), 200);
    let file = only_file(&dir.path().join("files"));
    let cut = std::fs::OpenOptions::new().write(true).open(file).expect("opens");
    cut.set_len(2_000_000).expect("cuts");
    assert!(try_call(&server.addr, "GET", &path, &[], b"").is_err(), "cut off, not short");
    assert_eq!(server.status("GET", &path, b""), 404);
}

fn only_file(folder: &Path) -> std::path::PathBuf {
    let folders = std::fs::read_dir(folder)
        .expect("reads")
        .map(|entry| entry.expect("reads").path());
    let mut files = folders.flat_map(|path| std::fs::read_dir(path).expect("reads"));
    files.next().expect("one is there").expect("reads").path()
}

#[test]
fn corrupt_blob_is_not_sent_after_a_power_failure() {
    let dir = tempfile::tempdir().expect("a folder");
    let (good, bad) = (noise(7, 1_000_000), noise(9, 1_000_000));
    let path = |body: &[u8]| format!("/cas/{}", Key::sha256(body));
    let server = start(dir.path(), &[]);
    assert_eq!(server.status("PUT", &path(&bad), &bad), 200);
    let file = only_file(&dir.path().join("files"));
    assert_eq!(server.status("PUT", &path(&good), &good), 200);
    drop(server); // the marker below turns this kill into a power failure
    std::fs::write(dir.path().join("marker"), "whole in-another-run\n").expect("writes");
    let mut bytes = std::fs::read(&file).expect("reads");
    bytes[500_000] ^= 1;
    std::fs::write(&file, bytes).expect("writes");
    let server = start(dir.path(), &[]);
    assert_eq!(server.status("GET", &path(&bad), b""), 404);
    assert_eq!(sendfile_bytes(&server), 0);
    assert!(server.call("GET", &path(&good), &[], b"").2 == good);
    assert_eq!(sendfile_bytes(&server), good.len() as u64);
}
