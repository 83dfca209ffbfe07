//! The workloads of the durable cells. Every reply is checked, and every write changes its key.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::RngExt as _;
use rand::distr::SampleString as _;
use rand::rngs::SmallRng;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::cache_proxy::request::{KEYS, LARGE_KEYS, VALUE_BYTES, array};
use crate::load::{Plan, Sample, Worker, measure_workers};

pub const CONNECTIONS: usize = 50;
pub const PIPELINE: usize = 16;
/// The fields of a hash, and the members of a sorted set.
const ELEMENTS: u32 = 10;
/// The elements that a list has before the measurement. Each connection then pushes and pops in turn.
const BACKLOG: usize = 200;
const LARGE_BYTES: usize = 100_000;
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    Get,
    Set,
    Hset,
    Zadd,
    /// All connections increment one key.
    OneCounter,
    /// Each connection has its own list.
    OwnList,
    /// All connections share one list.
    OneList,
    /// A single connection waits for each reply.
    LoneSet,
    GetLarge,
    SetLarge,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cell {
    pub workload: Workload,
    /// The commands that a connection sends at once.
    depth: usize,
}

impl Cell {
    pub fn single(workload: Workload) -> Cell {
        Cell { workload, depth: 1 }
    }

    pub fn pipelined(workload: Workload) -> Cell {
        Cell {
            workload,
            depth: PIPELINE,
        }
    }

    /// The name in goal lines and for `--only`, such as `durable_set_pipeline_16`.
    pub fn name(self) -> String {
        let suffix = if self.depth > 1 {
            format!("_pipeline_{}", self.depth)
        } else {
            String::new()
        };
        format!("durable_{}{suffix}", self.names().0)
    }

    pub fn label(self) -> String {
        let suffix = if self.depth > 1 {
            format!(", pipelines of {}", self.depth)
        } else {
            String::new()
        };
        format!("{}{suffix}", self.names().1)
    }

    fn names(self) -> (&'static str, &'static str) {
        match self.workload {
            Workload::Get => ("get", "GET"),
            Workload::Set => ("set", "SET"),
            Workload::Hset => ("hset", "HSET"),
            Workload::Zadd => ("zadd", "ZADD"),
            Workload::OneCounter => ("one_counter", "INCR, one key"),
            Workload::OwnList => ("distinct_lists", "LPUSH and RPOP, distinct lists"),
            Workload::OneList => ("one_list", "LPUSH and RPOP, one list"),
            Workload::LoneSet => ("lone_set", "SET, one connection"),
            Workload::GetLarge => ("get_100kb", "GET of 100 kB"),
            Workload::SetLarge => ("set_100kb", "SET of 100 kB"),
        }
    }
}

struct Client {
    stream: BufReader<TcpStream>,
    cell: Cell,
    list: String,
    pops_next: bool,
    /// Random letters and digits.
    large_value: String,
    /// Its seed differs between measurements, because writing the same values again would change nothing.
    rng: SmallRng,
    requests: Vec<u8>,
    /// The first byte of the reply to each request.
    expected: Vec<u8>,
}

impl Client {
    async fn connect(addr: SocketAddr, cell: Cell, index: usize) -> Result<Client> {
        let stream = TcpStream::connect(addr).await.with_context(|| format!("connect to {addr}"))?;
        stream.set_nodelay(true)?;
        Ok(Client {
            stream: BufReader::new(stream),
            cell,
            list: if cell.workload == Workload::OneList {
                "list".into()
            } else {
                format!("list:{index}")
            },
            pops_next: false,
            large_value: rand::distr::Alphanumeric.sample_string(&mut rand::make_rng::<SmallRng>(), LARGE_BYTES),
            rng: rand::make_rng::<SmallRng>(),
            requests: Vec::new(),
            expected: Vec::new(),
        })
    }

    fn add(&mut self, args: &[&str], reply: u8) {
        array(&mut self.requests, args);
        self.expected.push(reply);
    }

    fn add_random(&mut self) {
        let (key, element) = (self.rng.random_range(0..KEYS), self.rng.random_range(0..ELEMENTS).to_string());
        let number: u32 = self.rng.random();
        let value = || format!("{number:0VALUE_BYTES$}");
        match self.cell.workload {
            Workload::Get => self.add(&["GET", &format!("read:{key}")], b'$'),
            Workload::Set | Workload::LoneSet => self.add(&["SET", &format!("string:{key}"), &value()], b'+'),
            Workload::Hset => self.add(&["HSET", &format!("hash:{key}"), &element, &value()], b':'),
            Workload::Zadd => self.add(&["ZADD", &format!("zset:{key}"), &number.to_string(), &element], b':'),
            Workload::GetLarge => self.add(&["GET", &format!("read-large:{}", key % LARGE_KEYS)], b'$'),
            Workload::SetLarge => {
                let value = value() + &self.large_value[VALUE_BYTES..];
                self.add(&["SET", &format!("large:{}", key % LARGE_KEYS), &value], b'+');
            }
            Workload::OneCounter => self.add(&["INCR", "counter"], b':'),
            Workload::OwnList | Workload::OneList => {
                let list = self.list.clone();
                if self.pops_next {
                    self.add(&["RPOP", &list], b'$');
                } else {
                    self.add(&["LPUSH", &list, &value()], b':');
                }
                self.pops_next = !self.pops_next;
            }
        }
    }

    /// Sends the requests that were added, and checks their replies.
    async fn exchange(&mut self) -> Result<()> {
        self.stream.write_all(&self.requests).await?;
        self.requests.clear();
        let mut reply = Vec::new();
        for kind in self.expected.drain(..) {
            reply.clear();
            self.stream.read_until(b'\n', &mut reply).await?;
            ensure!(
                reply.first() == Some(&kind) && !reply.starts_with(b"$-"),
                "unexpected reply {}",
                reply.escape_ascii()
            );
            if kind == b'$' {
                let len = self.stream.read_until(b'\n', &mut reply).await?;
                let expected = if self.cell.workload == Workload::GetLarge {
                    LARGE_BYTES
                } else {
                    VALUE_BYTES
                };
                ensure!(len == expected + 2, "unexpected reply {}", reply.escape_ascii());
            }
        }
        Ok(())
    }
}

impl Worker for Client {
    async fn work(&mut self, _rng: &mut SmallRng) -> Result<()> {
        (0..self.cell.depth).for_each(|_| self.add_random());
        self.exchange().await
    }
}

/// Writes the keys that `GET` reads, and the backlog of each list if `has_lists`.
pub async fn fill(addr: SocketAddr, has_lists: bool) -> Result<()> {
    let mut client = Client::connect(addr, Cell::single(Workload::Get), 0).await?;
    let value = "v".repeat(VALUE_BYTES);
    for first in (0..KEYS).step_by(100) {
        let keys: Vec<String> = (first..KEYS.min(first + 100)).map(|key| format!("read:{key}")).collect();
        let pairs = keys.iter().flat_map(|key| [key.as_str(), &value]);
        client.add(&Vec::from_iter(["MSET"].into_iter().chain(pairs)), b'+');
        client.exchange().await?;
    }
    let large_value = client.large_value.clone();
    for key in 0..LARGE_KEYS {
        client.add(&["SET", &format!("read-large:{key}"), &large_value], b'+');
        client.exchange().await?;
    }
    let lists = (0..CONNECTIONS)
        .map(|index| format!("list:{index}"))
        .chain(["list".to_owned()]);
    for list in lists.filter(|_| has_lists) {
        client.add(&[&["LPUSH", &list][..], &[value.as_str(); BACKLOG]].concat(), b':');
        client.exchange().await?;
    }
    Ok(())
}

/// Measures one cell against `addr`. `cpu` returns the CPU time that the server has used.
pub async fn measure(addr: SocketAddr, cell: Cell, plan: Plan, cpu: impl Fn() -> Duration) -> Result<Sample> {
    let mut clients = Vec::new();
    for index in 0..if cell.workload == Workload::LoneSet { 1 } else { CONNECTIONS } {
        clients.push(Client::connect(addr, cell, index).await?);
    }
    let measured = tokio::time::timeout(plan.warm_up + plan.span + TIMEOUT, measure_workers(clients, plan, cpu));
    let mut sample = measured.await.context("timed out waiting for a reply")??;
    ensure!(sample.errors == 0, "{} requests failed", sample.errors);
    sample.per_second *= cell.depth as f64;
    sample.cpu_us /= cell.depth as f64;
    Ok(sample)
}
