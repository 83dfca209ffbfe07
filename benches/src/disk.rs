//! `ferrite-bench disk`: what a bulk load writes to a block device, the space that it takes, and the CPU time of reading it back.
//!
//! Each build runs one store on a volume of its own. The builds load one after the other, because a pause would let compactions
//! catch up. They then read in alternating slices.

mod case;
pub mod latency;
mod records;
mod store;

use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::try_join_all;

use self::case::Case;
use self::records::Read;
use self::store::Store;
use crate::compare::cluster::{ENGINE_DIR, Setup};
use crate::compare::results::{Figure, Method, Results, Row, Sample};
use crate::compare::slices::{self, Account};
use crate::compare::{self, System};
use crate::report::Goal;
use crate::spread;

/// The slices of each kind of read, per build and round.
const READ_SLICES: usize = 6;
/// The counters of the bytes that each part of a store writes. Release 0.5.0 lacks those of the logs.
const PARTS: [(Figure, &str); 4] = [
    (Figure::RaftLogWritten, "ferrite_raftstore_log_written_bytes_total"),
    (Figure::WalWritten, "ferrite_engine_wal_written_bytes_total"),
    (
        Figure::FlushWritten,
        r#"ferrite_engine_sst_written_bytes_total{source="flush"}"#,
    ),
    (
        Figure::CompactionWritten,
        r#"ferrite_engine_sst_written_bytes_total{source="compaction"}"#,
    ),
];

#[derive(clap::Args)]
pub struct Args {
    /// A load, such as `api=txn,values=random,size=1GiB`. Repeatable.
    ///
    ///   api         raw (default): values of 1 KiB in batches of 64; or txn: rows of 200 bytes in batches of 256
    ///   values      json (default) or random, which does not compress
    ///   size        the size of all keys and values (2500MiB, or 855MiB with api=txn)
    ///   order       random (default) or key
    ///   volume      unlimited (default), or limited: 125 MB/s, 3,000 operations per second and syncs of 1 ms
    ///   encryption  on or off (default)
    ///   reads       on (default) or off, which only verifies a sample of the data
    #[arg(long = "case", verbatim_doc_comment, default_values = case::DEFAULTS)]
    cases: Vec<Case>,
    /// Load all builds at the same time. That steadies the ratio of their CPU times, but gives no throughput.
    #[arg(long)]
    together: bool,
    /// A load has ended when the store has hardly computed or written for this long.
    #[arg(long, default_value_t = store::QUIET)]
    quiet: base::TimeSpan,
    #[command(flatten)]
    method: Method,
    #[command(flatten)]
    common: compare::Args,
}

/// Returns false if the first build has written more than its limit.
pub async fn run(args: &Args) -> Result<bool> {
    let systems = args.common.systems(None).await?;
    let mut results = Results::new(args.common.prepare()?, &systems, &args.method);
    let mut report = String::new();
    for case in &args.cases {
        eprintln!("{case}");
        for round in 0..args.method.rounds {
            let outcome = run_round(args, case, &systems, round, &mut results).await;
            report = results.save(&args.common.out, "disk")?;
            outcome.with_context(|| case.to_string())?;
        }
    }
    print!("{report}");
    let mut is_met = true;
    for case in &args.cases {
        if let Some(goal) = written_goal(case, &results) {
            println!("{}", goal.line());
            // The figure for transactions is a target, and not a limit.
            is_met &= goal.is_met() || case.is_txn;
        }
    }
    Ok(is_met)
}

async fn run_round(args: &Args, case: &Case, systems: &[System], round: usize, results: &mut Results) -> Result<()> {
    let mut stores = Vec::new();
    for system in systems {
        stores.push(Store::start(system, case, Setup::stores(1), &args.common.dir).await?);
    }
    let outcome = measure(args, case, &stores, round, results).await;
    stores.iter_mut().try_for_each(|store| store.cluster.check_alive())?;
    outcome
}

async fn measure(args: &Args, case: &Case, stores: &[Store], round: usize, results: &mut Results) -> Result<()> {
    let order: Vec<_> = spread::order(round, stores.len()).collect();
    for turn in order.chunks(if args.together { stores.len() } else { 1 }) {
        let samples = try_join_all(turn.iter().map(|index| load(&stores[*index], case, args.quiet.0))).await?;
        for (index, mut sample) in turn.iter().zip(samples) {
            if args.together {
                sample.remove(&Figure::Throughput);
            }
            results.add(load_row(case), *index, round, sample);
        }
    }
    for store in stores {
        store.records.read(Read::Scan, 0).await?;
    }
    if case.has_reads {
        for kind in [Read::Get, Read::Scan, Read::CachedGet] {
            let row = Row::new(&case.to_string(), kind.name(), case.read_targets(kind));
            for (index, sample) in read(stores, kind).await?.into_iter().enumerate() {
                results.add(row.clone(), index, round, sample);
            }
        }
    }
    Ok(())
}

/// The throughput ends with the last response. All other figures include the compactions that follow.
async fn load(store: &Store, case: &Case, quiet: Duration) -> Result<Sample> {
    let Store {
        cluster,
        volume,
        records,
    } = store;
    volume.sync()?;
    let (cpu, counts) = (cluster.cpu(), volume.counts()?);
    let per_second = records.load().await?;
    store.wait_until_quiet(quiet).await?;
    volume.sync()?;
    let loaded = case.size.0 as f64;
    let written = volume.counts()?.since(counts).written_bytes;
    let wal = cluster.disk_bytes(&format!("{ENGINE_DIR}/log"));
    let ssts = cluster.disk_bytes(ENGINE_DIR).saturating_sub(wal);
    let mut sample = Sample::from([
        (Figure::Throughput, per_second),
        (Figure::Cpu, cluster.cpu_us_since(cpu) / case.records() as f64),
        (Figure::WrittenPerLoadedByte, written as f64 / loaded),
        (Figure::SstPerLiveByte, ssts as f64 / loaded),
    ]);
    let metrics = cluster.metrics()?;
    for (figure, series) in PARTS {
        sample.extend(metrics.sum(series).map(|bytes| (figure, bytes / loaded)));
    }
    Ok(sample)
}

/// Sends the same reads to each store, and returns their CPU time. The files are in the page cache.
async fn read(stores: &[Store], kind: Read) -> Result<Vec<Sample>> {
    let mut accounts = Vec::new();
    for store in stores {
        store.cluster.fill_page_cache()?;
        // Loads the indexes, the filters and the dictionaries.
        store.records.read(kind, 0).await?;
        accounts.push(Account::default());
    }
    for (turn, index) in slices::turns(0, READ_SLICES, stores.len()).enumerate() {
        let (store, slice) = (&stores[index], 1 + turn / stores.len());
        accounts[index]
            .charge(&store.cluster, store.records.read(kind, slice as u64))
            .await?;
    }
    let mut samples = Vec::new();
    for (store, mut account) in stores.iter().zip(accounts) {
        let mut sample = account.take(READ_SLICES as f64 * kind.per_slice() as f64);
        sample.remove(&Figure::Sleeps);
        sample.insert(Figure::Resident, store.cluster.resident_percent().await?);
        samples.push(sample);
    }
    Ok(samples)
}

fn load_row(case: &Case) -> Row {
    Row::new(&case.to_string(), "Load", case.load_targets())
}

fn written_goal(case: &Case, results: &Results) -> Option<Goal> {
    let row = results.rows.iter().find(|row| row.is_same_workload(&load_row(case)))?;
    let figure = Figure::WrittenPerLoadedByte;
    let written = row.spread(0, figure)?.median;
    Some(Goal::at_most(
        format!("{case}, {}", figure.name()),
        written,
        case.written_max()?,
    ))
}
