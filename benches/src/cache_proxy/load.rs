//! The load generators.
//!
//! Clients that send continuously are tokio tasks, which leave the most CPU to the servers. Paced clients are threads, because
//! tokio's timers have a resolution of one millisecond.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, mpsc};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::runtime::Runtime;

use super::Cell;
use super::request::Exchange;
use crate::load::{Plan, Sample, Window, Worker, measure_workers};

const PACED_CONNECTIONS: usize = 16;
const SATURATING_CONNECTIONS: usize = 50;
const PIPELINE: usize = 16;
const PAUSE: Duration = Duration::from_millis(1);
/// Clients choose among this many exchanges, which are encoded before the measurement.
const EXCHANGES: usize = 4096;
/// The same for large values, of which each exchange holds a copy.
const LARGE_EXCHANGES: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub enum Load {
    /// One connection, one request at a time.
    Single,
    /// Clients that pause after each reply, as applications do.
    Pausing,
    /// Poisson arrivals that do not wait for replies. Latency counts from the scheduled time, which avoids coordinated omission.
    Open { rate: u32 },
    /// Many connections, one request at a time each.
    Saturating,
    /// Many connections that send a pipeline and wait for all of its replies. Latency is that of the whole pipeline.
    Pipelined,
}

impl Load {
    pub fn name(self) -> String {
        match self {
            Self::Single => "1_connection".into(),
            Self::Pausing => "pausing".into(),
            Self::Open { .. } => "open_loop".into(),
            Self::Saturating => format!("{SATURATING_CONNECTIONS}_connections"),
            Self::Pipelined => format!("pipeline_{PIPELINE}"),
        }
    }

    pub fn label(self) -> String {
        match self {
            Self::Single => "1 connection".into(),
            Self::Pausing => format!("{PACED_CONNECTIONS} clients that pause {} ms", PAUSE.as_millis()),
            Self::Open { rate } => format!("open loop at {rate}/s"),
            Self::Saturating => format!("{SATURATING_CONNECTIONS} connections"),
            Self::Pipelined => format!("{SATURATING_CONNECTIONS} connections, pipelines of {PIPELINE}"),
        }
    }
}

/// Measures one cell against `addr`. `cpu` returns the CPU time that the target has used. Any wrong reply is an error.
pub fn measure(runtime: &Runtime, addr: SocketAddr, cell: Cell, plan: Plan, cpu: impl Fn() -> Duration) -> Result<Sample> {
    let depth = if matches!(cell.load, Load::Pipelined) { PIPELINE } else { 1 };
    let mut rng = SmallRng::seed_from_u64(1);
    let count = if cell.request.is_large() { LARGE_EXCHANGES } else { EXCHANGES };
    let exchanges: Arc<[Exchange]> = (0..count).map(|_| Exchange::random(cell.request, depth, &mut rng)).collect();
    let mut sample = match cell.load {
        Load::Single => runtime.block_on(continuous(addr, 1, exchanges, plan, cpu)),
        Load::Saturating | Load::Pipelined => runtime.block_on(continuous(addr, SATURATING_CONNECTIONS, exchanges, plan, cpu)),
        Load::Pausing => pausing(addr, &exchanges, plan, cpu),
        Load::Open { rate } => open_loop(addr, rate, &exchanges, plan, cpu),
    }?;
    ensure!(sample.per_second > 0.0, "no request completed: raise --seconds");
    sample.per_second *= depth as f64;
    sample.cpu_us /= depth as f64;
    Ok(sample)
}

pub fn connect(addr: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&addr, TIMEOUT).with_context(|| format!("connect to {addr}"))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Sends the requests of `exchange` and checks the replies.
pub fn call(mut stream: &TcpStream, exchange: &Exchange) -> Result<()> {
    stream.write_all(&exchange.requests).context("send a request")?;
    receive(stream, exchange)
}

/// Reads the replies of `exchange` and nothing more, because those of a later exchange may follow.
fn receive(mut stream: &TcpStream, exchange: &Exchange) -> Result<()> {
    let (mut buffer, mut offset) = ([0; 1024], 0);
    while offset < exchange.replies.len() {
        let limit = buffer.len().min(exchange.replies.len() - offset);
        let count = stream.read(&mut buffer[..limit]).context("receive a reply")?;
        exchange.check(offset, &buffer[..count])?;
        offset += count;
    }
    Ok(())
}

struct Client {
    stream: tokio::net::TcpStream,
    exchanges: Arc<[Exchange]>,
    buffer: Vec<u8>,
}

impl Worker for Client {
    async fn work(&mut self, rng: &mut SmallRng) -> Result<()> {
        let exchange = &self.exchanges[rng.random_range(0..self.exchanges.len())];
        self.stream.write_all(&exchange.requests).await?;
        let mut offset = 0;
        while offset < exchange.replies.len() {
            let count = self.stream.read(&mut self.buffer).await?;
            exchange.check(offset, &self.buffer[..count])?;
            offset += count;
        }
        Ok(())
    }
}

async fn continuous(
    addr: SocketAddr,
    connections: usize,
    exchanges: Arc<[Exchange]>,
    plan: Plan,
    cpu: impl Fn() -> Duration,
) -> Result<Sample> {
    let mut clients = Vec::new();
    for _ in 0..connections {
        let stream = connect(addr)?;
        stream.set_nonblocking(true)?;
        clients.push(Client {
            stream: tokio::net::TcpStream::from_std(stream)?,
            exchanges: exchanges.clone(),
            // A read that does not fill the buffer spares tokio a second one.
            buffer: vec![0; 16 << 10],
        });
    }
    let measured = tokio::time::timeout(plan.warm_up + plan.span + TIMEOUT, measure_workers(clients, plan, cpu));
    let sample = measured.await.context("timed out waiting for a reply")??;
    ensure!(sample.errors == 0, "{} requests failed", sample.errors);
    Ok(sample)
}

/// The measured part of a run. A paced request counts if it starts in it, however late its reply arrives.
#[derive(Clone, Copy)]
struct Span {
    begin: MonoTime,
    end: MonoTime,
}

impl Span {
    fn after_warm_up(plan: Plan) -> Self {
        let begin = MonoTime::now() + plan.warm_up;
        Self {
            begin,
            end: begin + plan.span,
        }
    }

    /// Returns the latency in µs of a request that completes now, or `None` during the warm-up.
    fn latency(self, start: MonoTime) -> Option<u32> {
        (start >= self.begin).then(|| MonoTime::now().since(start).as_micros() as u32)
    }

    /// Measures the CPU time of the span, then collects the latencies of `clients`.
    fn sample(self, clients: Vec<ScopedJoinHandle<'_, Result<Vec<u32>>>>, cpu: impl Fn() -> Duration) -> Result<Sample> {
        sleep_until(self.begin);
        let cpu_before = cpu();
        sleep_until(self.end);
        let window = Window {
            span: self.end.since(self.begin),
            cpu: cpu().saturating_sub(cpu_before),
        };
        let mut latencies = Vec::new();
        for client in clients {
            latencies.extend(client.join().expect("clients do not panic")?);
        }
        Ok(Sample::new(latencies, 0, window))
    }
}

fn connect_paced(addr: SocketAddr) -> Result<Vec<TcpStream>> {
    (0..PACED_CONNECTIONS).map(|_| connect(addr)).collect()
}

fn pausing(addr: SocketAddr, exchanges: &[Exchange], plan: Plan, cpu: impl Fn() -> Duration) -> Result<Sample> {
    let streams = connect_paced(addr)?;
    let span = Span::after_warm_up(plan);
    let client = |stream, seed| {
        let (mut rng, mut latencies) = (SmallRng::seed_from_u64(seed), Vec::new());
        loop {
            // Equal pauses would keep the clients in lockstep.
            sleep_until(MonoTime::now() + PAUSE.mul_f64(rng.random_range(0.5..1.5)));
            let start = MonoTime::now();
            if start >= span.end {
                return Ok(latencies);
            }
            call(stream, &exchanges[rng.random_range(0..exchanges.len())])?;
            latencies.extend(span.latency(start));
        }
    };
    std::thread::scope(|scope| {
        let clients = streams.iter().zip(0..);
        let clients = clients.map(|(stream, seed)| scope.spawn(move || client(stream, seed)));
        span.sample(clients.collect(), cpu)
    })
}

/// One thread sends on schedule, and one thread per connection receives.
fn open_loop(addr: SocketAddr, rate: u32, exchanges: &[Exchange], plan: Plan, cpu: impl Fn() -> Duration) -> Result<Sample> {
    let streams = connect_paced(addr)?;
    let mut due = MonoTime::now();
    let span = Span::after_warm_up(plan);
    std::thread::scope(|scope| {
        let (mut connections, mut threads) = (Vec::new(), Vec::new());
        for stream in &streams {
            // The socket buffers bound this queue: the sender blocks when they are full.
            let (pending, queue) = mpsc::channel::<(MonoTime, &Exchange)>();
            connections.push((stream, pending));
            threads.push(scope.spawn(move || {
                let mut latencies = Vec::new();
                for (due, exchange) in queue {
                    receive(stream, exchange)?;
                    latencies.extend(span.latency(due));
                }
                Ok(latencies)
            }));
        }
        threads.push(scope.spawn(move || {
            let mut rng = SmallRng::seed_from_u64(1);
            for ((stream, pending), exchange) in connections.iter().cycle().zip(exchanges.iter().cycle()) {
                due = due + Duration::from_secs_f64(-(1.0 - rng.random::<f64>()).ln() / f64::from(rate));
                if due >= span.end {
                    break;
                }
                sleep_until(due);
                let mut stream: &TcpStream = stream;
                stream.write_all(&exchange.requests).context("send a request")?;
                if pending.send((due, exchange)).is_err() {
                    break; // The receiver has failed, and returns the error.
                }
            }
            Ok(Vec::new())
        }));
        span.sample(threads, cpu)
    })
}

#[allow(clippy::disallowed_methods, reason = "pacing a load needs a precise sleep")]
fn sleep_until(time: MonoTime) {
    std::thread::sleep(time.since(MonoTime::now()));
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::cache_proxy::request::Request;

    const PLAN: Plan = Plan {
        warm_up: Duration::ZERO,
        span: Duration::from_millis(500),
    };

    /// Runs `client` against a server that answers each one-byte request with `reply`, but not before `stall` has elapsed.
    fn with_server<T>(reply: u8, stall: Duration, client: impl FnOnce(SocketAddr) -> T) -> T {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for stream in listener.incoming().take(PACED_CONNECTIONS) {
                    let mut stream = stream.unwrap();
                    scope.spawn(move || {
                        let mut stall = stall;
                        while stream.read_exact(&mut [0]).is_ok() {
                            sleep_until(MonoTime::now() + std::mem::take(&mut stall));
                            let _ = stream.write_all(&[reply]);
                        }
                    });
                }
            });
            client(listener.local_addr().unwrap())
        })
    }

    fn exchanges() -> [Exchange; 1] {
        [Exchange {
            requests: b"?".to_vec(),
            replies: b"+".to_vec(),
        }]
    }

    #[test]
    fn open_loop_keeps_its_rate_and_counts_the_wait_during_a_stall() {
        let stall = Duration::from_secs(1);
        let sample = with_server(b'+', stall, |addr| {
            open_loop(addr, 1000, &exchanges(), PLAN, Duration::default)
        })
        .unwrap();
        // A closed loop would have sent one request per connection: 32 per second.
        assert!(sample.per_second > 100.0, "{sample:?}");
        assert!(sample.p50_us >= 500_000, "{sample:?}");
    }

    #[test]
    fn an_error_reply_fails_the_measurement() {
        let measured = with_server(b'-', Duration::ZERO, |addr| {
            open_loop(addr, 1000, &exchanges(), PLAN, Duration::default)
        });
        assert_eq!(measured.unwrap_err().to_string(), "unexpected reply -");
    }

    #[test]
    fn a_miss_is_not_a_result() {
        let exchange = Exchange::random(Request::Get, 1, &mut SmallRng::seed_from_u64(1));
        exchange.check(0, b"$64\r\nvv").unwrap();
        assert!(exchange.check(0, b"$-1\r\n").is_err());
    }
}
