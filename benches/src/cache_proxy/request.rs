//! The requests that the benchmark sends, and the exact replies that it expects.

use std::io::Write as _;

use rand::RngExt;
use rand::rngs::SmallRng;

pub const KEYS: u32 = 10_000;
pub const VALUE_BYTES: usize = 64;
const MGET_KEYS: usize = 10;
/// The value of every key.
const VALUE: [u8; VALUE_BYTES] = [b'v'; VALUE_BYTES];
/// The keys with large values, which only the Redis servers have.
pub const LARGE_KEYS: u32 = 100;
static LARGE_VALUE: [u8; 100_000] = [b'v'; 100_000];

#[derive(Clone, Copy, PartialEq)]
pub enum Protocol {
    Redis,
    Memcached,
}

#[derive(Clone, Copy)]
pub enum Request {
    Get,
    Set,
    Mget,
    GetLarge,
    SetLarge,
    MemcachedGet,
}

/// Requests to send in one write, and the replies to them.
#[derive(Default)]
pub struct Exchange {
    pub requests: Vec<u8>,
    pub replies: Vec<u8>,
}

impl Request {
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Set => "set",
            Self::Mget => "mget",
            Self::GetLarge => "get_100kb",
            Self::SetLarge => "set_100kb",
            Self::MemcachedGet => "memcached_get",
        }
    }

    pub fn label(self) -> String {
        match self {
            Self::Get => "GET".into(),
            Self::Set => "SET".into(),
            Self::Mget => format!("MGET of {MGET_KEYS} keys"),
            Self::GetLarge => "GET of 100 kB".into(),
            Self::SetLarge => "SET of 100 kB".into(),
            Self::MemcachedGet => "memcached get".into(),
        }
    }

    pub fn is_large(self) -> bool {
        matches!(self, Self::GetLarge | Self::SetLarge)
    }

    pub fn protocol(self) -> Protocol {
        match self {
            Self::Get | Self::Set | Self::Mget | Self::GetLarge | Self::SetLarge => Protocol::Redis,
            Self::MemcachedGet => Protocol::Memcached,
        }
    }
}

impl Exchange {
    /// Returns `count` requests for random keys.
    pub fn random(request: Request, count: usize, rng: &mut SmallRng) -> Self {
        let mut exchange = Self::default();
        let mut next_key = || {
            if request.is_large() {
                large_key(rng.random_range(0..LARGE_KEYS))
            } else {
                key(rng.random_range(0..KEYS))
            }
        };
        for _ in 0..count {
            match request {
                Request::Get => {
                    array(&mut exchange.requests, &[b"GET".as_slice(), next_key().as_bytes()]);
                    bulk(&mut exchange.replies, &VALUE);
                }
                Request::Set => exchange.set(Protocol::Redis, &next_key()),
                Request::Mget => {
                    let words: Vec<_> = std::iter::once("MGET".to_owned())
                        .chain((0..MGET_KEYS).map(|_| next_key()))
                        .collect();
                    array(&mut exchange.requests, &words);
                    array(&mut exchange.replies, &[VALUE; MGET_KEYS]);
                }
                Request::GetLarge => {
                    array(&mut exchange.requests, &[b"GET".as_slice(), next_key().as_bytes()]);
                    bulk(&mut exchange.replies, &LARGE_VALUE);
                }
                Request::SetLarge => exchange.set_large(&next_key()),
                Request::MemcachedGet => {
                    let key = next_key();
                    exchange.requests.extend(format!("get {key}\r\n").bytes());
                    exchange.replies.extend(format!("VALUE {key} 0 {VALUE_BYTES}\r\n").bytes());
                    exchange.replies.extend(VALUE.iter().chain(b"\r\nEND\r\n"));
                }
            }
        }
        exchange
    }

    /// Returns requests that write the keys with these numbers.
    pub fn fill(protocol: Protocol, numbers: impl Iterator<Item = u32>) -> Self {
        let mut exchange = Self::default();
        numbers.for_each(|number| exchange.set(protocol, &key(number)));
        exchange
    }

    /// Returns the request that writes the large key with this number.
    pub fn fill_large(number: u32) -> Self {
        let mut exchange = Self::default();
        exchange.set_large(&large_key(number));
        exchange
    }

    fn set_large(&mut self, key: &str) {
        array(&mut self.requests, &[b"SET".as_slice(), key.as_bytes(), &LARGE_VALUE]);
        self.replies.extend(b"+OK\r\n");
    }

    fn set(&mut self, protocol: Protocol, key: &str) {
        match protocol {
            Protocol::Redis => {
                array(&mut self.requests, &[b"SET".as_slice(), key.as_bytes(), &VALUE]);
                self.replies.extend(b"+OK\r\n");
            }
            Protocol::Memcached => {
                self.requests.extend(format!("set {key} 0 0 {VALUE_BYTES}\r\n").bytes());
                self.requests.extend(VALUE.iter().chain(b"\r\n"));
                self.replies.extend(b"STORED\r\n");
            }
        }
    }

    /// Checks `bytes`, which were received after `offset` bytes of the replies. An error reply or a miss must not count as a
    /// result.
    pub fn check(&self, offset: usize, bytes: &[u8]) -> anyhow::Result<()> {
        anyhow::ensure!(!bytes.is_empty(), "the connection was closed");
        anyhow::ensure!(
            self.replies[offset..].starts_with(bytes),
            "unexpected reply {:.200}",
            bytes.escape_ascii().to_string()
        );
        Ok(())
    }
}

fn key(number: u32) -> String {
    format!("key:{number:012}")
}

/// The number comes first, because FNV puts a few keys that differ only at the end on the same server.
fn large_key(number: u32) -> String {
    format!("{number:010}:large")
}

pub fn array(out: &mut Vec<u8>, items: &[impl AsRef<[u8]>]) {
    write!(out, "*{}\r\n", items.len()).expect("writing to memory");
    items.iter().for_each(|item| bulk(out, item.as_ref()));
}

fn bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    write!(out, "${}\r\n", bytes.len()).expect("writing to memory");
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}
