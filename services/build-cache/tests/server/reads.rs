//! Plain reads are served by a loop of their own, all else by `hyper`: nobody may notice which it was.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use blob_store::Key;

use crate::common::{Server, noise, start, start_with, wait_until};

/// Sends `parts`, each by itself, and reads until the server ends the connection, which the last request asks for.
fn talk(server: &Server, parts: &[&[u8]]) -> Vec<u8> {
    let mut io = TcpStream::connect(&server.addr).expect("connects");
    io.set_nodelay(true).expect("is set");
    io.set_read_timeout(Some(Duration::from_secs(20))).expect("is set");
    for part in parts {
        io.write_all(part).expect("sends");
    }
    let mut got = Vec::new();
    io.read_to_end(&mut got).expect("is answered");
    got
}

/// Lines of the head without the date, sorted, and the body.
fn parts_of(answer: &[u8]) -> (Vec<String>, Vec<u8>) {
    let end = answer.windows(4).position(|four| four == b"\r\n\r\n").expect("a head") + 4;
    let head = std::str::from_utf8(&answer[..end]).expect("text");
    let lines = head.lines().filter(|line| !line.starts_with("date: "));
    let mut lines: Vec<String> = lines.map(str::to_owned).collect();
    assert_eq!(lines.len() + 1, head.lines().count(), "one date");
    lines.sort();
    (lines, answer[end..].to_vec())
}

#[test]
fn both_ways_answer_alike() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let (small, large) = (noise(2, 20_000), noise(4, 2_500_000));
    let [small, large] = [small, large].map(|body| {
        let path = format!("/cas/{}", Key::sha256(&body));
        assert_eq!(server.status("PUT", &path, &body), 200);
        path
    });
    let mut statuses = Vec::new();
    for path in [
        &small,
        &large,
        "/",
        "/status",
        "/gradle/none",
        "/v8/artifacts/status",
        "/dav/",
        "/dav/%zz",
        "/x?y=z",
    ] {
        for method in ["GET", "HEAD"] {
            for field in [
                "accept: */*",
                "accept-encoding: gzip, zstd",
                "range: bytes=5-900",
                "range: bytes=99999999-",
                "authorization: Bearer x",
            ] {
                let [plain, other] = ["", "content-length: 0\r\n"].map(|more| {
                    let head = format!("{method} {path} HTTP/1.1\r\nHost: x\r\n{field}\r\nconnection: close\r\n{more}\r\n");
                    parts_of(&talk(&server, &[head.as_bytes()]))
                });
                // Figures of the store's status may change meanwhile.
                assert_eq!(plain.0.len(), other.0.len(), "{method} {path}, {field}");
                if !["/", "/status"].contains(&path) {
                    assert!(plain == other, "{method} {path}, {field}: {:#?}, {:#?}", plain.0, other.0);
                }
                statuses.push(
                    plain
                        .0
                        .iter()
                        .find_map(|line| line.strip_prefix("HTTP/1.1 "))
                        .expect("a status")
                        .to_owned(),
                );
            }
        }
    }
    statuses.sort();
    statuses.dedup();
    assert!(statuses.len() > 4, "many kinds of answers: {statuses:?}");
}

#[test]
fn a_connection_changes_hands_wherever_it_is_cut() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start(dir.path(), &[]);
    let [first, second] = [&b"the first"[..], &b"the second"[..]];
    let [old, new] = [first, second].map(|body| format!("/cas/{}", Key::sha256(body)));
    assert_eq!(server.status("PUT", &old, first), 200);
    let asked = format!(
        "GET {old} HTTP/1.1\r\nhost: x\r\n\r\nHEAD {old} HTTP/1.1\r\n\r\nPUT {new} HTTP/1.1\r\ncontent-length: {}\r\n\r\nthe secondGET {new} HTTP/1.1\r\nconnection: close\r\n\r\n",
        second.len()
    );
    for at in 0..=asked.len() {
        let (head, tail) = asked.as_bytes().split_at(at);
        let answers = String::from_utf8(talk(&server, &[head, tail])).expect("text");
        assert_eq!(answers.matches("HTTP/1.1 200 OK\r\n").count(), 4, "cut at {at}: {answers}");
        let bodies = [answers.matches("the first").count(), answers.matches("the second").count()];
        assert_eq!(bodies, [1, 1], "cut at {at}: {answers}");
        assert!(answers.ends_with("the second"), "cut at {at}: {answers}");
    }
}

/// What it is sent could never go, nor could another blob have its place.
#[test]
fn a_client_that_takes_nothing_of_its_answer_is_cut_off() {
    let dir = tempfile::tempdir().expect("a folder");
    let server = start_with(dir.path(), "[server]\nidle = \"3s\"\n");
    assert_eq!(server.status("PUT", "/dav/large", &noise(3, 40_000_000)), 201);
    // The second asks for more than a plain read.
    let deaf = ["x: y", "content-type: text/plain"].map(|field| {
        let mut io = TcpStream::connect(&server.addr).expect("connects");
        let request = format!("GET /dav/large HTTP/1.1\r\nhost: x\r\n{field}\r\n\r\n");
        io.write_all(request.as_bytes()).expect("asks");
        io.peek(&mut [0]).expect("is answered");
        io
    });
    wait_until("they are cut off", || server.figures()["connections"] == 1);
    drop(deaf);
}
