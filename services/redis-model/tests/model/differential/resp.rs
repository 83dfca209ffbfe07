//! A Redis server for one test, and a client that keeps the type of every reply.

use std::fmt;
use std::io::{BufRead, BufReader, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::{Args, Server, Version};

/// A reply, with its first byte on the wire.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Frame {
    Scalar(char, Vec<u8>),
    /// A map is a list of its keys and values in turn.
    List(char, Vec<Frame>),
    Null(char),
}

impl Frame {
    pub fn read(input: &mut impl BufRead) -> Frame {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line).expect("the server replies");
        let [kind, text @ .., b'\r', b'\n'] = &line[..] else {
            panic!("expected a reply, but got {:?}", line.escape_ascii().to_string());
        };
        let (kind, len) = (char::from(*kind), String::from_utf8_lossy(text).parse::<usize>());
        match (kind, len) {
            ('_', _) | ('$' | '*', Err(_)) => Frame::Null(kind),
            ('$' | '=', Ok(len)) => {
                let mut data = vec![0; len + 2];
                input.read_exact(&mut data).expect("the server replies");
                Frame::Scalar(kind, data[..len].to_vec())
            }
            ('*' | '~', Ok(len)) => Frame::List(kind, (0..len).map(|_| Frame::read(input)).collect()),
            ('%', Ok(len)) => Frame::List(kind, (0..2 * len).map(|_| Frame::read(input)).collect()),
            _ => Frame::Scalar(kind, text.to_vec()),
        }
    }

    /// Returns the content of a scalar, and nothing for other frames.
    pub fn text(&self) -> &[u8] {
        match self {
            Frame::Scalar(_, text) => text,
            Frame::List(..) | Frame::Null(_) => &[],
        }
    }
}

impl fmt::Debug for Frame {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Frame::Scalar(kind, text) => write!(out, "{kind}{:.200}", text.escape_ascii().to_string()),
            Frame::List(kind, items) => write!(out, "{kind}{items:?}"),
            Frame::Null(kind) => write!(out, "{kind}nil"),
        }
    }
}

pub struct Connection(BufReader<TcpStream>);

impl Connection {
    pub fn open(port: u16) -> Connection {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("connects");
        stream.set_nodelay(true).expect("is a socket");
        stream.set_read_timeout(Some(Duration::from_secs(120))).expect("is a socket");
        Connection(BufReader::new(stream))
    }
}

impl Server for Connection {
    fn pipeline(&mut self, requests: &[Args]) -> Vec<Frame> {
        let mut bytes = Vec::new();
        for args in requests {
            bytes.extend(format!("*{}\r\n", args.len()).bytes());
            for arg in args {
                bytes.extend([format!("${}\r\n", arg.len()).as_bytes(), arg, b"\r\n"].concat());
            }
        }
        self.0.get_mut().write_all(&bytes).expect("sends");
        requests.iter().map(|_| Frame::read(&mut self.0)).collect()
    }
}

pub struct RedisServer {
    pub port: u16,
    process: Child,
}

impl RedisServer {
    /// Returns `None`, and skips the test, unless Redis 7.0 or later is installed.
    pub fn start() -> Option<RedisServer> {
        let port = testkit::free_port();
        let mut command = Command::new("redis-server");
        // The high frequency makes short timeouts of blocking commands short.
        command.args([
            "--bind",
            "127.0.0.1",
            "--save",
            "",
            "--hz",
            "500",
            "--port",
            &port.to_string(),
        ]);
        // `SORT` depends on the locale.
        command.env("LC_ALL", "C");
        let Ok(process) = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn() else {
            testkit::skip_missing("redis-server");
            return None;
        };
        let mut server = RedisServer { port, process };
        let mut log = BufReader::new(server.process.stdout.as_mut().expect("is a pipe"))
            .lines()
            .map_while(Result::ok);
        assert!(log.any(|line| line.contains("Ready to accept")), "redis-server exited");
        if Version::of(&mut Connection::open(port)) < Version(7, 0) {
            testkit::skip_missing("redis-server 7.0 or later");
            return None;
        }
        Some(server)
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        // It may have exited already.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
