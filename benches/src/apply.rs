//! `ferrite-bench apply`: atomic batches on three stores, each compared with the transaction that has the same effect.
//! It compares serializable transactions with snapshot isolation in the same way.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::apply::{decode_counter, encode_counter};
use bytes::Bytes;
use client::{Applied, Check, ClientOptions, Isolation, Mutation, TxnClient, TxnOptions};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::cluster::Cluster;
use crate::load::{self, Plan, Sample, Worker};
use crate::report::{Goal, Origin, Table};
use crate::spread::{self, Spread};

const COUNTER_SPEEDUP_MIN: f64 = 10.0;
const CONDITIONAL_PUT_CPU_MAX: f64 = 0.6;
const SERIALIZABLE_CPU_MAX: f64 = 1.5;
const ONE_STEP_CPU_MAX: f64 = 1.1;

const COUNTER: &str = "counter";
const KEYS_PER_CLIENT: u64 = 1000;
const VALUE: &[u8] = &[b'v'; 100];
const WARM_UP: Duration = Duration::from_secs(1);
/// A client can wait for the counter's lock for seconds. That is a result, not a failure.
const DEADLINE: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub struct Args {
    /// Measure only these workloads.
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Work>,
    /// Number of closed-loop clients. The goals assume the default.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=4096))]
    clients: u64,
    /// Duration of each measurement.
    #[arg(long, default_value = "5s")]
    duration: base::TimeSpan,
    /// Number of pairs of measurements.
    #[arg(long, default_value_t = spread::ROUNDS, value_parser = spread::rounds_parser())]
    rounds: usize,
    /// Directory for the data, on a real disk; removed at the end.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// The binary to measure.
    #[arg(long, env = "FERRITE_BIN", default_value = "target/release/ferrite")]
    ferrite: PathBuf,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Work {
    /// All clients add to one counter. The transaction locks, reads and writes it.
    Counter,
    /// Each client puts its own keys if they have the expected value. The transaction gets, compares and puts.
    ConditionalPut,
    /// Each client puts new keys if they are absent. The transaction inserts them, and needs no read.
    Insert,
    /// Each client gets four of its own keys and puts two of them with 2PC, serializably and under snapshot isolation.
    Serializable,
    /// Each client gets one of its own keys and puts another, serializably in one step and under snapshot isolation with 1PC.
    OneStep,
}

/// The measurements of one round.
struct Round {
    subject: Sample,
    baseline: Sample,
}

/// The operations of all clients, including those of warm-ups.
#[derive(Default)]
struct Totals {
    started: AtomicU64,
    committed: AtomicU64,
}

struct Client {
    txns: TxnClient,
    work: Work,
    is_subject: bool,
    number: u64,
    totals: Arc<Totals>,
}

/// Runs the benchmark, and returns whether every goal was met.
pub fn run(args: &Args) -> Result<bool> {
    std::fs::create_dir_all(&args.dir)?;
    println!("{}", Origin::of(&args.dir).line());
    let runtime = load::runtime()?;
    let (mut table, mut goals) = (
        Table::new(&["Workload", "Per second", "p99 µs", "Server CPU µs"]),
        Vec::<Goal>::new(),
    );
    for work in [
        Work::Counter,
        Work::ConditionalPut,
        Work::Insert,
        Work::Serializable,
        Work::OneStep,
    ] {
        if args.only.is_empty() || args.only.contains(&work) {
            let rounds = runtime.block_on(measure(args, work)).context(work.name())?;
            add_rows(&mut table, work, &rounds);
            goals.extend(work.goal(&rounds));
        }
    }
    println!("{}", table.markdown());
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(goals.iter().all(Goal::is_met))
}

/// Starts a cluster, on which the subject and its baseline take turns.
async fn measure(args: &Args, work: Work) -> Result<Vec<Round>> {
    let dir = tempfile::tempdir_in(&args.dir)?;
    let cluster = Cluster::start(&args.ferrite, dir.path()).await?;
    let options = ClientOptions {
        deadline: DEADLINE,
        ..ClientOptions::default()
    };
    let txns = TxnClient::connect(&[&cluster.pd_address], options)
        .await?
        .with_isolation(client::Isolation::Snapshot);
    if matches!(work, Work::ConditionalPut | Work::Serializable | Work::OneStep) {
        load_keys(&txns, args.clients).await?;
    }
    let plan = Plan {
        warm_up: WARM_UP,
        span: args.duration.0,
    };
    let totals = Arc::new(Totals::default());
    let sample = async |is_subject: bool| {
        let client = |number: u64| Client {
            txns: txns.clone(),
            work,
            is_subject,
            number,
            totals: totals.clone(),
        };
        load::measure_workers(Vec::from_iter((0..args.clients).map(client)), plan, || cluster.cpu()).await
    };
    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        let subject_first = round.is_multiple_of(2);
        let (first, second) = (sample(subject_first).await?, sample(!subject_first).await?);
        let (subject, baseline) = if subject_first { (first, second) } else { (second, first) };
        rounds.push(Round { subject, baseline });
    }
    if work == Work::Counter {
        check_counter(&txns, &totals).await?;
    }
    Ok(rounds)
}

async fn load_keys(txns: &TxnClient, clients: u64) -> Result<()> {
    for client in 0..clients {
        let puts = (0..KEYS_PER_CLIENT).map(|number| (key(client, number), Some(Bytes::from_static(VALUE))));
        txns.write(puts.collect(), TxnOptions::default()).await?;
    }
    Ok(())
}

async fn check_counter(txns: &TxnClient, totals: &Totals) -> Result<()> {
    let count = count_of(txns.get_entry(COUNTER).await?.map(|entry| entry.value))? as u64;
    let possible = totals.committed.load(Relaxed)..=totals.started.load(Relaxed);
    ensure!(possible.contains(&count), "the counter is {count}, expected {possible:?}");
    Ok(())
}

fn add_rows(table: &mut Table, work: Work, rounds: &[Round]) {
    let figures: [fn(&Sample) -> f64; 3] = [
        |sample| sample.per_second,
        |sample| f64::from(sample.p99_us),
        |sample| sample.cpu_us,
    ];
    let labels = match work {
        Work::Serializable | Work::OneStep => ["serializable", "snapshot isolation", "ratio"],
        _ => ["batch", "transaction", "ratio"],
    };
    let mut rows = labels.map(|label| vec![format!("{}: {label}", work.name())]);
    for figure in figures {
        rows[0].push(spread::cell(rounds.iter().map(|round| figure(&round.subject))));
        rows[1].push(spread::cell(rounds.iter().map(|round| figure(&round.baseline))));
        rows[2].push(spread::cell(ratios(rounds, figure)));
    }
    rows.into_iter().for_each(|row| table.row(row));
}

/// Divides the subject's figure by the baseline's within each round, which cancels slow periods of the machine.
fn ratios(rounds: &[Round], figure: fn(&Sample) -> f64) -> Vec<f64> {
    rounds
        .iter()
        .map(|round| figure(&round.subject) / figure(&round.baseline))
        .collect()
}

fn key(client: u64, number: u64) -> Bytes {
    format!("keys/{client:04}/{number:012}").into()
}

fn count_of(value: Option<Bytes>) -> Result<i64> {
    let Some(value) = value else { return Ok(0) };
    decode_counter(&value).context("the counter is not numeric")
}

impl Work {
    fn name(self) -> &'static str {
        match self {
            Work::Counter => "Hot counter",
            Work::ConditionalPut => "Conditional put",
            Work::Insert => "Insert",
            Work::Serializable => "Four reads and two writes",
            Work::OneStep => "One read and one write",
        }
    }

    fn goal(self, rounds: &[Round]) -> Option<Goal> {
        let median = |figure: fn(&Sample) -> f64| Spread::of(ratios(rounds, figure)).map_or(f64::NAN, |spread| spread.median);
        match self {
            Work::Counter => {
                let speedup = median(|sample| sample.per_second);
                Some(Goal::at_least("hot counter vs pessimistic", speedup, COUNTER_SPEEDUP_MIN))
            }
            Work::ConditionalPut => {
                let cpu = median(|sample| sample.cpu_us);
                Some(Goal::at_most(
                    "conditional put CPU vs transaction",
                    cpu,
                    CONDITIONAL_PUT_CPU_MAX,
                ))
            }
            Work::Insert => None,
            Work::OneStep => Some(Goal::at_most(
                "one-step CPU vs 1PC",
                median(|sample| sample.cpu_us),
                ONE_STEP_CPU_MAX,
            )),
            Work::Serializable => {
                let cpu = median(|sample| sample.cpu_us);
                Some(Goal::at_most(
                    "serializable CPU vs snapshot isolation",
                    cpu,
                    SERIALIZABLE_CPU_MAX,
                ))
            }
        }
    }
}

impl Worker for Client {
    async fn work(&mut self, rng: &mut SmallRng) -> Result<()> {
        let started = self.totals.started.fetch_add(1, Relaxed);
        let key = match self.work {
            Work::Counter => Bytes::from(COUNTER),
            Work::ConditionalPut => key(self.number, rng.random_range(0..KEYS_PER_CLIENT)),
            Work::Insert => key(self.number, started),
            Work::Serializable | Work::OneStep => return self.read_and_write(rng.random_range(0..KEYS_PER_CLIENT - 3)).await,
        };
        if self.is_subject {
            self.apply(key).await?;
        } else {
            self.transact(key).await?;
        }
        self.totals.committed.fetch_add(1, Relaxed);
        Ok(())
    }
}

impl Client {
    async fn read_and_write(&self, first: u64) -> Result<()> {
        let isolation = if self.is_subject {
            Isolation::Serializable
        } else {
            Isolation::Snapshot
        };
        let (options, read, written) = match self.work {
            Work::OneStep => (TxnOptions::default(), 0..1, 1..2),
            _ => (TxnOptions::two_phase(), 0..4, 0..2),
        };
        let mut txn = self.txns.with_isolation(isolation).begin(options);
        for offset in read {
            ensure!(txn.get(key(self.number, first + offset)).await?.is_some(), "a key is missing");
        }
        txn.batch_put(Vec::from_iter(
            written.map(|offset| (key(self.number, first + offset), VALUE)),
        ))
        .await?;
        txn.commit().await?;
        Ok(())
    }

    async fn apply(&self, key: Bytes) -> Result<()> {
        let (checks, mutation) = match self.work {
            Work::Counter => (Vec::new(), Mutation::add(key, 1)),
            Work::ConditionalPut => (vec![Check::value(key.clone(), VALUE)], Mutation::put(key, VALUE)),
            Work::Insert => (vec![Check::absent(key.clone())], Mutation::put(key, VALUE)),
            Work::Serializable | Work::OneStep => unreachable!("it has no batch"),
        };
        let applied = self.txns.try_apply(checks, vec![mutation]).await?;
        ensure!(matches!(applied, Applied::Committed { .. }), "a check failed: {applied:?}");
        Ok(())
    }

    /// Commits with 1PC. None of the workloads has write conflicts, so there are no retries.
    async fn transact(&self, key: Bytes) -> Result<()> {
        let mut txn = self.txns.begin(TxnOptions {
            pessimistic: self.work == Work::Counter,
            ..TxnOptions::default()
        });
        match self.work {
            Work::Counter => {
                let count = count_of(txn.get_for_update(key.clone()).await?)?;
                txn.put(key, encode_counter(count + 1)).await?;
            }
            Work::ConditionalPut => {
                let value = txn.get(key.clone()).await?;
                ensure!(value.as_deref() == Some(VALUE), "a key has another value");
                txn.put(key, VALUE).await?;
            }
            Work::Insert => txn.insert(key, VALUE).await?,
            Work::Serializable | Work::OneStep => unreachable!("it has its own transaction"),
        }
        txn.commit().await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goals_take_the_median_of_the_ratios_within_rounds() {
        let sample = |per_second: f64| Sample {
            per_second,
            p50_us: 1,
            p99_us: 1,
            cpu_us: 1e6 / per_second,
            errors: 0,
        };
        let rounds = [(4000.0, 1000.0), (800.0, 100.0), (6000.0, 200.0)].map(|(batch, txn)| Round {
            subject: sample(batch),
            baseline: sample(txn),
        });
        let [counter, put] = [Work::Counter, Work::ConditionalPut].map(|work| work.goal(&rounds).unwrap());
        assert_eq!((counter.value, counter.is_met()), (8.0, false));
        assert_eq!((put.value, put.is_met()), (0.125, true));
    }
}
