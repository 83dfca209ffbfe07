//! An HTTP client for servers that may be killed.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

/// Returns the status and the body, or `None` if the connection breaks.
pub fn call(addr: &str, method: &str, path: &str, body: &[u8]) -> Option<(u16, String)> {
    let mut io = TcpStream::connect(addr).ok()?;
    io.set_read_timeout(Some(Duration::from_secs(120))).ok()?;
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: {addr}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    io.write_all(&[head.as_bytes(), body].concat()).ok()?;
    let mut response = String::new();
    io.read_to_string(&mut response).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    let len = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "))
        .unwrap_or("0");
    (len.parse() == Ok(body.len())).then_some((head.split(' ').nth(1)?.parse().ok()?, body.to_owned()))
}
