//! Multiplexed connections whose client misbehaves. The Go client's tests cover their ordinary use.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};

use bytes::{Buf, BufMut};
use serde_json::{Value, json};
use test_cluster::{Cluster, HttpApi, TIMEOUT, free_ports};

const REQUEST: u8 = 0;
const CANCEL: u8 = 1;
const CREDIT: u8 = 2;

const LAST: u8 = 0;
const PART: u8 = 1;
const ERROR: u8 = 2;
const KEEP_ALIVE: u8 = 3;

struct Connection {
    socket: BufReader<TcpStream>,
    received: Vec<u8>,
}

impl Connection {
    fn open(entry: SocketAddr) -> Connection {
        let mut socket = BufReader::new(TcpStream::connect(entry).unwrap());
        socket.get_ref().set_read_timeout(Some(TIMEOUT)).unwrap();
        let headers = "Content-Type: application/vnd.ferrite.frames\r\nTransfer-Encoding: chunked";
        write!(
            socket.get_ref(),
            "POST /kv/v1/multiplex HTTP/1.1\r\nHost: {entry}\r\n{headers}\r\n\r\n"
        )
        .unwrap();
        let head = Vec::from_iter((&mut socket).lines().map(Result::unwrap).take_while(|line| !line.is_empty()));
        assert_eq!(head[0], "HTTP/1.1 200 OK");
        Connection {
            socket,
            received: Vec::new(),
        }
    }

    fn send(&self, id: u32, kind: u8, rest: &[u8]) {
        let mut chunk = format!("{:x}\r\n", 9 + rest.len()).into_bytes();
        chunk.put_u32(rest.len() as u32);
        chunk.put_u32(id);
        chunk.put_u8(kind);
        self.socket.get_ref().write_all(&[&chunk, rest, b"\r\n"].concat()).unwrap();
    }

    /// A stream gets the credit for one part.
    fn request_bytes(&self, id: u32, name: &str, body: &[u8]) {
        let mut head = Vec::new();
        head.put_u32(TIMEOUT.as_millis() as u32);
        head.put_u32(1);
        self.send(
            id,
            REQUEST,
            &[&head[..], &[0, name.len() as u8], name.as_bytes(), body].concat(),
        );
    }

    fn request(&self, id: u32, name: &str, body: &Value) {
        self.request_bytes(id, name, &rmp_serde::to_vec(body).unwrap());
    }

    /// Returns the ID, the kind and the rest as text, or `None` at the end of the connection.
    fn receive(&mut self) -> Option<(u32, u8, String)> {
        let mut head = &self.take(9)?[..];
        let (length, id, kind) = (head.get_u32(), head.get_u32(), head.get_u8());
        let rest = String::from_utf8_lossy(&self.take(length as usize)?).into_owned();
        if kind == KEEP_ALIVE {
            self.receive()
        } else {
            Some((id, kind, rest))
        }
    }

    fn take(&mut self, length: usize) -> Option<Vec<u8>> {
        while self.received.len() < length {
            let line = (&mut self.socket).lines().next()?.ok()?;
            let size = u64::from_str_radix(&line, 16).ok().filter(|size| *size > 0)?;
            (&mut self.socket).take(size).read_to_end(&mut self.received).unwrap();
            self.socket.read_exact(&mut [0; 2]).unwrap();
        }
        Some(self.received.drain(..length).collect())
    }

    #[track_caller]
    fn expect(&mut self, id: u32, kind: u8, text: &str) {
        let frame = self.receive().unwrap();
        assert!((frame.0, frame.1) == (id, kind) && frame.2.contains(text), "{frame:?}");
    }
}

#[test]
fn a_bad_request_fails_alone_and_a_bad_frame_ends_its_connection() {
    let entry = free_ports(1)[0];
    let _cluster = Cluster::one_short(&["--entry-addr", &entry.to_string()]);
    let puts = Vec::from_iter((0..300).map(|n| json!({"op": "put", "key": format!("k/{n:03}"), "value": "v"})));
    HttpApi::new(entry).must("apply", json!({"mutations": puts}));
    let mut connection = Connection::open(entry);

    connection.request(1, "scan-all", &json!({"prefix": "k/"}));
    connection.expect(1, PART, "");
    connection.expect(1, PART, "k/127");
    connection.request(2, "frobnicate", &json!({}));
    connection.expect(2, ERROR, "not_found");
    connection.request(2, "get", &json!({"key": "k/000", "keys": []}));
    connection.expect(2, ERROR, "keys");
    // These are cut off, claim billions of items, and nest without end.
    for body in [
        &b"\x81\xa3key\xc4\x09k"[..],
        b"\x81\xa4keys\xdd\xff\xff\xff\xff",
        &[0x91; 100_000],
    ] {
        connection.request_bytes(2, "batch-get", body);
        connection.expect(2, ERROR, "invalid");
    }

    // The scan has waited for its credit all this time.
    connection.send(1, CREDIT, &u32::MAX.to_be_bytes());
    connection.expect(1, PART, "k/299");
    connection.expect(1, LAST, "");
    connection.request(1, "scan-all", &json!({"prefix": "k/"}));
    connection.expect(1, PART, "");
    connection.expect(1, PART, "k/127");
    connection.send(1, CANCEL, &[]);
    connection.send(1, CREDIT, &u32::MAX.to_be_bytes());
    connection.request(1, "get", &json!({"key": "k/007"}));
    connection.expect(1, LAST, "k/007");

    for (kind, rest) in [(9, &[][..]), (CANCEL, &[0]), (REQUEST, &[0; 3])] {
        let mut connection = Connection::open(entry);
        connection.send(1, kind, rest);
        assert_eq!(connection.receive(), None);
    }
}
