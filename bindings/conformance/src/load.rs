//! The Rust load generator for `cargo xtask bench clients` and `cargo xtask bindings soak`. Every other language has an
//! equivalent `load` program among its tests.
//!
//! The command line is `load ENDPOINTS KEYSPACE MODE IN_FLIGHT AMOUNT PREFIX`. The keyspace `-` selects API V1. The modes are:
//! - `get` and `put` use 10,000 keys `PREFIX/k/000000` with values of 100 bytes, and `txn` puts two keys and commits. IN_FLIGHT
//!   loops run for AMOUNT milliseconds, after a warm-up of half that time. The output is one line of JSON: operations, seconds,
//!   the process's CPU seconds, p50, p99 and failures. With one loop, Python and Java make blocking calls, as a sequential
//!   program would.
//! - `soak` runs AMOUNT operations in IN_FLIGHT loops with separate keys. Of 50 operations, 45 are gets, four are puts, and one
//!   is a transaction that increments two keys. Each result must match the loop's earlier writes. Keys are abandoned after an
//!   undetermined write, and a retryable error means that nothing was written. It prints `progress N` every second and the counts
//!   at the end, and exits with 1 at the first wrong result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::MonoTime;
use client::{Api, ClientOptions, Error, Hint, Keyspace, RawClient, TxnClient, TxnOptions};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

const KEYS: u32 = 10_000;
const SLOTS: u64 = 8;
/// Each round of a soak test consists of gets, then puts up to `PUTS_END`, then transactions.
const ROUND: u64 = 50;
const GETS: u64 = 45;
const PUTS_END: u64 = GETS + 4;

/// The operation to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    Get,
    Put,
    Txn,
    Soak,
}

/// The arguments, which are the same in all languages.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    pub endpoints: String,
    pub keyspace: String,
    pub mode: Mode,
    pub in_flight: usize,
    pub amount: u64,
    pub prefix: String,
}

#[derive(Clone)]
struct Clients {
    raw: RawClient,
    txns: TxnClient,
}

/// Builds a runtime with one thread, like that of the other languages' clients.
pub fn runtime() -> std::io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(1).enable_all().build()
}

/// Runs the load and prints the result.
pub fn run(args: Args) -> Result<()> {
    runtime()?.block_on(load(args))
}

async fn load(args: Args) -> Result<()> {
    let options = ClientOptions {
        deadline: Duration::from_secs(20),
        api: match args.keyspace.as_str() {
            "-" => ClientOptions::default().api,
            name => Api::V2(Keyspace::Name(name.to_owned())),
        },
        ..ClientOptions::default()
    };
    let endpoints: Vec<&str> = args.endpoints.split(',').collect();
    let clients = Clients {
        raw: RawClient::connect(&endpoints, options.clone()).await?,
        txns: TxnClient::connect(&endpoints, options).await?,
    };
    if args.mode == Mode::Soak {
        return soak(&args, clients).await;
    }
    let (mode, prefix) = (args.mode, Arc::<str>::from(args.prefix.as_str()));
    let call = move |worker, random| {
        let (clients, prefix) = (clients.clone(), prefix.clone());
        async move { clients.call(mode, &prefix, worker, random).await.is_ok() }
    };
    println!("{}", bench(args.in_flight, Duration::from_millis(args.amount), call).await?);
    Ok(())
}

/// Returns the key for a get or a put.
pub fn key(prefix: &str, random: u32) -> String {
    format!("{prefix}/k/{:06}", random % KEYS)
}

/// Returns the two keys of a transaction.
pub fn pair(prefix: &str, worker: usize, random: u32) -> [String; 2] {
    ["a", "b"].map(|half| format!("{prefix}/t/{worker}/{}/{half}", random % 100))
}

pub fn value() -> Vec<u8> {
    vec![b'v'; 100]
}

impl Clients {
    async fn call(&self, mode: Mode, prefix: &str, worker: usize, random: u32) -> Result<(), Error> {
        match mode {
            Mode::Get => self.raw.get(key(prefix, random)).await.map(drop),
            Mode::Put => self.raw.put(key(prefix, random), value()).await,
            Mode::Txn | Mode::Soak => {
                let mut txn = self.txns.begin(TxnOptions::default());
                for key in pair(prefix, worker, random) {
                    txn.put(key, value()).await?;
                }
                txn.commit().await.map(drop)
            }
        }
    }
}

/// Measures `in_flight` loops of `call(worker, random)`, which returns whether it succeeded. Returns the result as JSON.
pub async fn bench<F, C>(in_flight: usize, span: Duration, call: F) -> Result<String>
where
    F: Fn(usize, u32) -> C + Clone + Send + Sync + 'static,
    C: Future<Output = bool> + Send + 'static,
{
    let over = Arc::new(AtomicBool::new(false));
    let epoch = Arc::new(AtomicUsize::new(0));
    let mut workers = JoinSet::new();
    for worker in 0..in_flight {
        let (over, epoch, call) = (over.clone(), epoch.clone(), call.clone());
        workers.spawn(async move {
            let (mut number, mut seen) = (worker as u32 * 7919, 0);
            let (mut latencies, mut failures) = (Vec::<f64>::new(), 0u64);
            while !over.load(Relaxed) {
                number = number.wrapping_mul(1_103_515_245).wrapping_add(12345) & 0x7fff_ffff;
                let begun = MonoTime::now();
                let is_ok = call(worker, number >> 8).await;
                let now = epoch.load(Relaxed);
                if seen != now {
                    (seen, failures) = (now, 0);
                    latencies.clear();
                }
                latencies.push(MonoTime::now().since(begun).as_secs_f64() * 1e6);
                failures += u64::from(!is_ok);
            }
            (latencies, failures)
        });
    }
    tokio::time::sleep(span / 2).await;
    epoch.store(1, Relaxed);
    let (begun, cpu) = (MonoTime::now(), cpu()?);
    tokio::time::sleep(span).await;
    let (seconds, cpu) = (MonoTime::now().since(begun).as_secs_f64(), self::cpu()? - cpu);
    over.store(true, Relaxed);
    let (mut latencies, mut failures) = (Vec::new(), 0);
    while let Some(worker) = workers.join_next().await {
        let (more, failed) = worker?;
        latencies.extend(more);
        failures += failed;
    }
    latencies.sort_by(f64::total_cmp);
    let at = |share: usize| latencies.get(latencies.len() * share / 100).copied();
    let summary = serde_json::json!({
        "operations": latencies.len(), "seconds": seconds, "cpu_seconds": cpu, "p50_us": at(50), "p99_us": at(99), "failures": failures,
    });
    Ok(summary.to_string())
}

/// Returns the user and system CPU time of this process, in seconds.
fn cpu() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").context("read the CPU time")?;
    // Skip the program name, which may contain spaces. Fields 14 and 15 are in hundredths of a second.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: Vec<f64> = fields.skip(11).take(2).map_while(|field| field.parse().ok()).collect();
    ensure!(ticks.len() == 2, "/proc/self/stat is malformed: {stat}");
    Ok((ticks[0] + ticks[1]) / 100.0)
}

#[derive(Default)]
struct Counts {
    begun: AtomicU64,
    undetermined: AtomicU64,
    failed: AtomicU64,
}

async fn soak(args: &Args, clients: Clients) -> Result<()> {
    let counts = Arc::<Counts>::default();
    let mut workers = JoinSet::new();
    for worker in 0..args.in_flight {
        let own = format!("{}/{worker}", args.prefix);
        workers.spawn(soak_worker(clients.clone(), counts.clone(), own, worker, args.amount));
    }
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            ended = workers.join_next() => match ended {
                Some(ended) => ended??,
                None => break,
            },
            _ = tick.tick() => println!("progress {}", counts.begun.load(Relaxed).min(args.amount)),
        }
    }
    let [undetermined, failed] = [&counts.undetermined, &counts.failed].map(|count| count.load(Relaxed));
    println!(
        "{}",
        serde_json::json!({ "operations": args.amount, "undetermined": undetermined, "failed": failed })
    );
    Ok(())
}

async fn soak_worker(clients: Clients, counts: Arc<Counts>, own: String, worker: usize, operations: u64) -> Result<()> {
    let (mut generations, mut expected) = ([0u64; SLOTS as usize], [const { None::<Vec<u8>> }; SLOTS as usize]);
    let (mut pair, mut count) = (0u64, 0u64);
    loop {
        let number = counts.begun.fetch_add(1, Relaxed) + 1;
        if number > operations {
            return Ok(());
        }
        let (slot, kind) = ((number % SLOTS) as usize, number / SLOTS % ROUND);
        let key = format!("{own}/{slot}/{}", generations[slot]);
        let done = match kind {
            0..GETS => match clients.raw.get(key.clone()).await {
                Ok(found) => {
                    let found = found.map(|found| found.to_vec());
                    ensure!(found == expected[slot], "{key} is {found:?}, expected {:?}", expected[slot]);
                    Ok(())
                }
                Err(error) => Err(error),
            },
            GETS..PUTS_END => {
                let value = [format!("{worker}:{number}:").into_bytes(), value()].concat();
                let put = clients.raw.put(key, value.clone()).await;
                put.map(|()| expected[slot] = Some(value))
            }
            _ => match count_up(&clients.txns, &format!("{own}/t{pair}"), count).await {
                Ok(Ok(())) => {
                    count += 1;
                    Ok(())
                }
                Ok(Err(error)) => Err(error),
                Err(wrong) => return Err(wrong),
            },
        };
        match done {
            Ok(()) => {}
            // The write may still take effect, so its keys are abandoned.
            Err(Error::Undetermined { .. }) => {
                counts.undetermined.fetch_add(1, Relaxed);
                if kind < PUTS_END {
                    generations[slot] += 1;
                    expected[slot] = None;
                } else {
                    (pair, count) = (pair + 1, 0);
                }
            }
            Err(error) => {
                counts.failed.fetch_add(1, Relaxed);
                if !matches!(error.hint(), Hint::Retry | Hint::RetryTransaction) {
                    bail!("{}", base::log::chain(&error));
                }
            }
        }
    }
}

/// Increments both keys of a pair in a transaction. The outer error reports a wrong result.
async fn count_up(txns: &TxnClient, pair: &str, count: u64) -> Result<Result<(), Error>> {
    let mut txn = txns.begin(TxnOptions::default());
    for half in ["a", "b"] {
        let key = format!("{pair}{half}");
        let found = match txn.get(key.clone()).await {
            Ok(found) => found,
            Err(error) => return Ok(Err(error)),
        };
        let expected = (count > 0).then(|| count.to_string());
        ensure!(
            found.as_deref() == expected.as_deref().map(str::as_bytes),
            "{key} counts {found:?}, expected {expected:?}"
        );
        if let Err(error) = txn.put(key, (count + 1).to_string()).await {
            return Ok(Err(error));
        }
    }
    Ok(txn.commit().await.map(drop))
}
