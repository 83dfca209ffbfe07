//! `ferrite-bench ycsb`: YCSB's core workloads on client-go, on several systems in one run.
//!
//! A *case* loads one data set and runs a list of steps on it. In each round, every system runs the case on a new cluster.
//! Only one cluster runs at a time, so that one system's compactions do not slow down another.
//!
//! Two [`Suite`]s measure what client-go cannot: bare RPCs, our own client, and systems with other protocols.

mod case;
mod etcd;
mod kv;
mod suite;
mod txn;

use std::time::Duration;

use anyhow::{Context, Result};
use base::MonoTime;
use client::{ClientOptions, RawClient};

use self::case::{Case, Step};
pub use self::kv::echo;
use crate::compare::cluster::{self, Cluster, Setup};
use crate::compare::generator::{self, Generator, Reply, Request};
use crate::compare::results::{Figure, Method, Results, Row, Sample, Targets};
use crate::compare::security::CLIENT;
use crate::compare::{self, External};
use crate::report::Target;
use crate::spread;

/// After a load, the servers must be idle for this long. Deferred compactions start within that time.
const IDLE_AFTER_LOAD: Duration = Duration::from_secs(5);
/// Before the disk is measured, regions must also have hibernated and their Raft logs must have been purged.
const IDLE_BEFORE_FOOTPRINT: Duration = Duration::from_secs(22);
/// Uniform keys make most reads miss the cache, and decrypt a block.
const ENCRYPTION_CASE: &str = "size=2560MiB,keys=uniform,run=c+b+a+e+put";
const ENCRYPTION_TARGETS: Targets = &[(Figure::Throughput, Target::AtLeast(0.93))];

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(
    subcommand_value_name = "SUITE",
    subcommand_help_heading = "Suites",
    disable_help_subcommand = true
)]
pub struct Args {
    #[command(subcommand)]
    suite: Option<Suite>,
    /// A data set and its steps, such as `api=txn,value=100B,size=1GiB,run=c+f/fair+footprint`. Repeatable.
    ///
    ///   api     raw (default) or txn
    ///   value   the size of a value (1KiB)
    ///   size    the size of all keys and values (100MiB)
    ///   keys    zipfian (default) or uniform
    ///   stores  1 (default) or 3
    ///   run     the steps after the load (c+b+a+f+d+e+put):
    ///     a, b, c    reads with 50%, 5% and no updates
    ///     d, e       reads of recent records, and short scans, each with 5% inserts
    ///     f          half reads, half read-modify-writes
    ///     put        inserts of single keys
    ///     hot        pessimistic transactions on 16 keys in each of two regions
    ///     footprint  memory, disk, write amplification and start time
    ///     uncached   keeps the SSTs out of the page cache in all later steps
    ///
    /// Transactions are optimistic and use 1PC where possible. After a workload, `/pessimistic` or
    /// `/fair` selects locking, and `/async` or `/2pc` the commit protocol. TiDB uses fair locking.
    /// The default cases cover every goal, and take about 15 minutes per system.
    #[arg(long = "case", verbatim_doc_comment, default_values = case::DEFAULTS)]
    #[arg(default_value_if("encryption", "true", ENCRYPTION_CASE))]
    cases: Vec<Case>,
    /// Number of closed-loop clients.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    clients: u64,
    /// Duration of each workload. A warm-up of a quarter of this precedes it.
    #[arg(long, default_value = "6s")]
    duration: base::Span,
    /// The longest wait for the servers to become idle, after a load and before `footprint`.
    #[arg(long, default_value = "2m")]
    settle: base::Span,
    /// Compare this build with a grant for the client's keys, and without any. Both use TLS.
    #[arg(long, conflicts_with_all = ["baseline", "rocksdb", "pd"])]
    grants: bool,
    /// Compare this build with and without encryption at rest. The default case then has ten times the data of the cache.
    #[arg(long, conflicts_with_all = ["baseline", "rocksdb", "pd", "grants"])]
    encryption: bool,
    #[command(flatten)]
    method: Method,
    #[command(flatten)]
    generator: generator::Args,
    #[command(flatten)]
    common: compare::Args,
    #[command(flatten)]
    external: External,
}

/// Runs instead of the core workloads. `ferrite-bench` also accepts each name without `ycsb`.
#[derive(clap::Subcommand)]
pub enum Suite {
    /// Measure puts, gets, startup and failover, compared with etcd, a gRPC echo server and the disk's fsync rate.
    Kv(kv::Args),
    /// Measure transactions of one and two keys with 1PC, async commit and 2PC, compared with etcd.
    Txn(txn::Args),
}

impl Suite {
    /// Returns whether every goal was met.
    pub fn run(&self) -> Result<bool> {
        match self {
            Suite::Kv(args) => kv::run(args),
            Suite::Txn(args) => txn::run(args),
        }
    }
}

/// Returns false if a suite missed a goal. The goals of the core workloads are informational.
pub fn run(args: &Args) -> Result<bool> {
    match &args.suite {
        Some(suite) => suite.run(),
        None => compare::run(run_cases(args)).map(|()| true),
    }
}

async fn run_cases(args: &Args) -> Result<()> {
    let (name, systems) = if args.grants {
        ("ycsb-grants", args.common.systems_with_and_without_grants().await?)
    } else if args.encryption {
        ("ycsb-encryption", args.common.systems_with_and_without_encryption().await?)
    } else {
        ("ycsb", args.common.systems(Some(&args.external)).await?)
    };
    let mut results = Results::new(args.common.prepare()?, &systems, &args.method);
    let mut report = String::new();
    for (number, case) in args.cases.iter().enumerate() {
        eprintln!("{case}");
        for round in 0..args.method.rounds {
            for index in spread::order(round, systems.len()) {
                let mut cluster = systems[index].start(&Setup::stores(case.stores), &args.common.dir).await?;
                let add = |mut row: Row, sample| {
                    if args.encryption {
                        row.targets = ENCRYPTION_TARGETS.to_vec();
                    }
                    results.add(row, index, round, sample);
                };
                let measured = measure(args, case, number, &mut cluster, add).await;
                cluster
                    .check_alive()
                    .and(measured)
                    .with_context(|| format!("{case}: {}", systems[index].name))?;
            }
            report = results.save(&args.common.out, name)?;
        }
    }
    print!("{report}");
    Ok(())
}

async fn measure(args: &Args, case: &Case, number: usize, cluster: &mut Cluster, mut add: impl FnMut(Row, Sample)) -> Result<()> {
    let group = case.to_string();
    let mut generator =
        Generator::start_with(&args.generator, &cluster.pd, &cluster.tls_flags(CLIENT), &case.data, number).await?;
    let before = cluster.cpu();
    let mut reply = generator.load(args.clients).await?;
    // Work that a system defers belongs to the load.
    cluster.wait_until_idle(IDLE_AFTER_LOAD, args.settle.0).await;
    add(
        Row::new(&group, "Load", case.load_targets()),
        sample(cluster, before, &reply)?,
    );
    for step in &case.steps {
        let suffix = if cluster.is_uncached() { ", uncached" } else { "" };
        match *step {
            Step::Run(request) => {
                let lasting = |duration: Duration| Request {
                    clients: args.clients,
                    seconds: duration.as_secs_f64(),
                    ..request
                };
                generator.run(lasting(args.duration.0 / 4)).await?;
                let before = cluster.cpu();
                reply = generator.run(lasting(args.duration.0)).await?;
                let row = Row::new(&group, &(case::name(&request) + suffix), case.targets(&request));
                add(row, sample(cluster, before, &reply)?);
            }
            // The files of an external cluster are out of reach.
            Step::Uncached if !cluster.is_local() => break,
            Step::Footprint if !cluster.is_local() => {}
            Step::Uncached => cluster.evict_from_page_cache(),
            Step::Footprint => {
                cluster.wait_until_idle(IDLE_BEFORE_FOOTPRINT, args.settle.0).await;
                let row = Row::new(&group, &format!("Footprint{suffix}"), &[]);
                add(row, footprint(case, cluster, &reply).await?);
            }
        }
    }
    Ok(())
}

fn sample(cluster: &Cluster, cpu_before: Duration, reply: &Reply) -> Result<Sample> {
    let mut sample = Sample::from([
        (Figure::Throughput, reply.per_second),
        (Figure::P50, reply.p50_us),
        (Figure::P99, reply.p99_us),
        (Figure::Cpu, cluster.cpu_us_since(cpu_before) / reply.operations as f64),
    ]);
    if reply.retries > 0 {
        sample.insert(Figure::Retries, reply.retries as f64 / reply.operations as f64);
    }
    if cluster.is_local() {
        sample.insert(Figure::Memory, cluster.memory_mib()?);
    }
    Ok(sample)
}

/// Measures the cost of the stored data, and the time from a kill to the first read.
async fn footprint(case: &Case, cluster: &mut Cluster, last: &Reply) -> Result<Sample> {
    let per_byte = |bytes: u64, records: u64| bytes as f64 / (records * case.data.record_bytes() * case.stores) as f64;
    let mut sample = Sample::from([
        (Figure::Memory, cluster.memory_mib()?),
        (Figure::DiskPerLiveByte, per_byte(cluster.disk_bytes(""), last.records)),
        (
            Figure::EnginePerLiveByte,
            per_byte(cluster.disk_bytes(cluster::ENGINE_DIR), last.records),
        ),
        (Figure::WriteAmplification, per_byte(cluster.written_bytes()?, last.written)),
    ]);
    cluster.kill()?;
    let start = MonoTime::now();
    cluster.spawn().await?;
    // A new client has no broken connections to back off from.
    let options = ClientOptions {
        tls: cluster.tls_options(CLIENT),
        ..ClientOptions::default()
    };
    let client = RawClient::connect(&[&cluster.pd], options).await?;
    client.with_deadline(cluster::TIMEOUT).get(generator::PREFIX).await?;
    sample.insert(Figure::Start, MonoTime::now().since(start).as_secs_f64() * 1e3);
    Ok(sample)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn suites_have_their_own_options_and_need_no_client_go() {
        let suite = |line: &str| Command::try_parse_from(line.split(' ')).map(|command| command.args.suite);
        assert!(matches!(
            suite("ycsb kv --only floor,echo --clients 1,2"),
            Ok(Some(Suite::Kv(_)))
        ));
        assert!(matches!(suite("ycsb txn --only 2PC --no-etcd"), Ok(Some(Suite::Txn(_)))));
        for invalid in ["ycsb --rounds 1 kv", "ycsb kv --case run=a", "ycsb txn --kills 1"] {
            assert!(suite(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn encryption_has_a_default_case_of_its_own() {
        let cases = |flags: &[&str]| Command::parse_from([&["ycsb", "--client-go=x"], flags].concat()).args.cases;
        assert_eq!(cases(&[]).len(), case::DEFAULTS.len());
        let [case] = cases(&["--encryption"]).try_into().unwrap();
        assert!(case.data.records * case.data.record_bytes() > 9 * cluster::CACHE_BYTES);
    }
}
