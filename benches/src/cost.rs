//! `ferrite-bench cost`: the instructions, allocations, system calls and syncs of fixed operations.
//!
//! Counts depend little on the machine's other work, so they show changes that timing cannot. One client sends one operation at
//! a time to one process with PD and a store. The counts cover the whole process, less what it uses when idle for the same time.
//! The data fits in the memtables, so flushes, compactions, replication and batching are not measured.

mod meter;

use std::time::Duration;

use anyhow::{Context, Result};

use self::meter::{Meter, Tool};
use crate::compare::generator::{self, DataSet, Generator, Request};
use crate::compare::results::{Figure, Method, Results, Row, Sample, Targets};
use crate::compare::{self, System};
use crate::report::Target;
use crate::spread;

const GROUP: &str = "Per operation, one client, one store";
const RECORDS: u64 = 1000;
const IDLE_SECONDS: usize = 6;
/// The tolerance covers the noise of background work.
const TARGETS: Targets = &[(Figure::Instructions, Target::AtMost(1.05))];

#[derive(clap::Args)]
pub struct Args {
    /// Number of operations per round. Batches run a tenth of it.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(10..=100_000))]
    operations: u64,
    #[command(flatten)]
    method: Method,
    #[command(flatten)]
    generator: generator::Args,
    #[command(flatten)]
    common: compare::Args,
}

#[derive(Clone, Copy)]
enum Data {
    Raw,
    Txn,
    /// These values are too long to be stored in the commit record.
    TxnLarge,
}

const OPERATIONS: [(&str, Data, Request); 14] = [
    ("Raw get", Data::Raw, Request::new("c")),
    ("Raw scan of 1 to 100", Data::Raw, Request::new("scan")),
    ("Raw put", Data::Raw, Request::new("put")),
    ("Raw put of 64", Data::Raw, Request::new("batch")),
    ("Snapshot get", Data::Txn, Request::new("c")),
    ("Snapshot scan of 1 to 100", Data::Txn, Request::new("scan")),
    ("Insert, 1PC", Data::Txn, Request::new("put")),
    ("Insert, async commit", Data::Txn, Request::new("put").with_commit("async")),
    ("Insert, 2PC", Data::Txn, Request::new("put").with_commit("2pc")),
    ("Insert of 1 KiB, 1PC", Data::TxnLarge, Request::new("put")),
    ("Insert of 64, 1PC", Data::Txn, Request::new("batch")),
    ("Optimistic update", Data::Txn, Request::new("modify")),
    ("Pessimistic update", Data::Txn, Request::new("modify").with_locking("fair")),
    ("Pessimistic update in two regions", Data::Txn, Request::new("hot")),
];

/// One system under one tool.
struct Subject {
    /// Indexed by [`Data`].
    generators: Vec<Generator>,
    meter: Meter,
    /// The counts per second without requests.
    idle: Sample,
}

pub async fn run(args: &Args) -> Result<()> {
    let systems = args.common.systems(None).await?;
    let mut results = Results::new(args.common.prepare()?, &systems, &args.method);
    let mut report = String::new();
    // Valgrind serializes threads and turns clock reads into system calls, so strace counts those in a separate run.
    for tool in [Tool::Callgrind, Tool::Strace] {
        let mut subjects = Vec::new();
        for system in &systems {
            subjects.push(Subject::start(args, tool, system).await?);
        }
        for round in 0..args.method.rounds {
            for index in spread::order(round, systems.len()) {
                let subject = &mut subjects[index];
                for (name, data, request) in OPERATIONS {
                    let operations = args.operations / if request.workload == "batch" { 10 } else { 1 };
                    let sample = subject.measure(data, Request { operations, ..request }).await;
                    let sample = sample.with_context(|| format!("{name}: {}", systems[index].name))?;
                    results.add(Row::new(GROUP, name, TARGETS), index, round, sample);
                }
            }
            report = results.save(&args.common.out, "cost")?;
        }
    }
    print!("{report}");
    Ok(())
}

impl Subject {
    /// Loads the data, and runs each operation once to open connections and split the region.
    async fn start(args: &Args, tool: Tool, system: &System) -> Result<Subject> {
        let mut meter = Meter::start(tool, system, &args.common.dir).await?;
        let mut generators = Vec::new();
        for (is_txn, value_bytes) in [(false, 100), (true, 100), (true, 1024)] {
            let data = DataSet {
                is_txn,
                records: RECORDS,
                value_bytes,
                is_uniform: true,
            };
            let mut generator = Generator::start(&args.generator, meter.pd(), &data, generators.len()).await?;
            generator.load(1).await?;
            generators.push(generator);
        }
        for (_, data, request) in OPERATIONS {
            generators[data as usize]
                .run(Request {
                    operations: 1,
                    ..request
                })
                .await?;
        }
        let idle = idle_rates(&mut meter).await?;
        Ok(Subject { generators, meter, idle })
    }

    async fn measure(&mut self, data: Data, request: Request) -> Result<Sample> {
        self.meter.reset().await?;
        let reply = self.generators[data as usize].run(request).await?;
        let (mut counts, seconds) = self.meter.read().await?;
        for (figure, count) in &mut counts {
            let per_operation = (*count - self.idle[figure] * seconds).max(0.0) / reply.operations as f64;
            // Smaller amounts are noise, and their ratios would mislead.
            *count = (per_operation * 10.0).round() / 10.0;
        }
        Ok(counts)
    }
}

/// Returns the counts of the quietest second. The others can include the work that follows a start.
async fn idle_rates(meter: &mut Meter) -> Result<Sample> {
    let mut rates = Sample::new();
    for _ in 0..IDLE_SECONDS {
        meter.reset().await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (counts, seconds) = meter.read().await?;
        for (figure, count) in counts {
            let lowest = rates.entry(figure).or_insert(f64::INFINITY);
            *lowest = lowest.min(count / seconds);
        }
    }
    Ok(rates)
}
