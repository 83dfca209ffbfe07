//! `ferrite-bench sustained`: whether one store keeps its write rate for minutes, and what happened in its slow seconds.
//!
//! Clients overwrite uniformly chosen records with single raw puts. Each second records the throughput and the possible causes
//! of a dip, both in the store and in the machine. RocksDB can run the same load for comparison.

mod db_bench;
mod probe;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{ByteSize, TimeSpan};
use futures::future::try_join_all;

use self::db_bench::DbBench;
use self::probe::{COLUMNS, Second};
use crate::compare::cluster::{Cluster, Setup};
use crate::compare::generator::{self, DataSet, Generator, Request};
use crate::compare::{self, System};
use crate::report::{Goal, Table};
use crate::spread::{self, Spread};

const VALUE_BYTES: u64 = 1024;

#[derive(clap::Args)]
pub struct Args {
    /// Duration of the writes on each system.
    #[arg(long, default_value = "10m")]
    duration: TimeSpan,
    /// Size of the keys and values, which are loaded first.
    #[arg(long, default_value = "1GiB")]
    size: ByteSize,
    /// Number of closed-loop clients.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    clients: u64,
    /// Also measure RocksDB, with this `db_bench` program. It syncs each write, but has no network and no Raft log.
    #[arg(long, num_args = 0..=1, default_missing_value = "db_bench")]
    db_bench: Option<PathBuf>,
    /// Run the systems at the same time. They then see the same disturbances of the machine, but also compete for it.
    #[arg(long)]
    concurrent: bool,
    #[command(flatten)]
    generator: generator::Args,
    #[command(flatten)]
    common: compare::Args,
}

/// A system that has its data.
enum Subject {
    Store(Generator, Cluster),
    RocksDb(DbBench),
}

/// What a system did in each second.
struct Timeline {
    name: String,
    version: String,
    /// The percentage of a store's data that was in the page cache at the end.
    resident: Option<f64>,
    writes: Vec<f64>,
    seconds: Vec<Second>,
}

pub async fn run(args: &Args) -> Result<()> {
    ensure!(
        args.duration.0.as_secs() >= 2,
        "--duration {}: expected at least 2s",
        args.duration
    );
    let machine = args.common.prepare()?;
    let systems = args.common.systems(None).await?;
    // `None` is RocksDB.
    let all: Vec<_> = systems.iter().map(Some).chain(args.db_bench.as_ref().map(|_| None)).collect();
    let (mut timelines, mut report) = (Vec::new(), String::new());
    for together in all.chunks(if args.concurrent { all.len() } else { 1 }) {
        let mut subjects = Vec::new();
        for system in together {
            subjects.push(load(args, *system).await?);
        }
        let runs = subjects
            .into_iter()
            .map(|(subject, timeline)| measure(args, subject, timeline));
        timelines.extend(try_join_all(runs).await?);
        report = save(args, &machine, &timelines)?;
    }
    let goal = Goal::at_most(
        "sustained writes, seconds below half the median",
        timelines[0].slow().len() as f64,
        0.0,
    );
    println!("{report}\n{}\n{}", causes(&timelines).markdown(), goal.line());
    Ok(())
}

async fn load(args: &Args, system: Option<&System>) -> Result<(Subject, Timeline)> {
    let data = DataSet {
        is_uniform: true,
        ..DataSet::of_size(args.size.0, VALUE_BYTES)
    };
    let name = system.map_or("RocksDB", |system| system.name.as_str());
    eprintln!("{name}: loading {}", args.size);
    let (subject, version) = if let Some(system) = system {
        let cluster = system.start(&Setup::stores(1), &args.common.dir).await?;
        let mut generator = Generator::start(&args.generator, &cluster.pd, &data, 0).await?;
        generator.load(args.clients).await?;
        cluster.wait_until_idle(Duration::from_secs(5), Duration::from_secs(60)).await;
        (Subject::Store(generator, cluster), system.version.clone())
    } else {
        let program = args.db_bench.as_ref().expect("RocksDB runs only with --db-bench");
        let db_bench = DbBench::load(program, data, &args.common.dir).await?;
        let version = db_bench.version()?;
        (Subject::RocksDb(db_bench), version)
    };
    let timeline = Timeline {
        name: name.to_owned(),
        version,
        resident: None,
        writes: Vec::new(),
        seconds: Vec::new(),
    };
    Ok((subject, timeline))
}

async fn measure(args: &Args, mut subject: Subject, mut timeline: Timeline) -> Result<Timeline> {
    let seconds = args.duration.0.as_secs();
    let writes = match &mut subject {
        Subject::Store(generator, cluster) => {
            let request = Request {
                clients: args.clients,
                seconds: seconds as f64,
                ..Request::new("sustained")
            };
            let run = tokio::try_join!(generator.run(request), probe::watch(&timeline.name, Some(cluster), seconds));
            cluster.check_alive()?;
            let (reply, watched) = run?;
            timeline.seconds = watched;
            timeline.resident = Some(cluster.resident_percent().await?);
            reply.timeline
        }
        Subject::RocksDb(db_bench) => {
            let run = db_bench.overwrite(args.clients, seconds);
            let (writes, watched) = tokio::try_join!(run, probe::watch(&timeline.name, None, seconds))?;
            timeline.seconds = watched;
            writes
        }
    };
    timeline.writes = writes.into_iter().take(seconds as usize).map(|count| count as f64).collect();
    ensure!(!timeline.writes.is_empty(), "{} reported no second", timeline.name);
    Ok(timeline)
}

impl Timeline {
    fn spread(&self) -> Spread {
        Spread::of(self.writes.iter().copied()).expect("there is a second")
    }

    /// Returns the seconds with less than half the median throughput.
    fn slow(&self) -> Vec<usize> {
        let half = self.spread().median / 2.0;
        (0..self.writes.len()).filter(|second| self.writes[*second] < half).collect()
    }
}

/// Writes every second to `sustained.csv` and the summary to `sustained.md`, and returns the summary.
fn save(args: &Args, machine: &str, timelines: &[Timeline]) -> Result<String> {
    let mut csv = vec![format!(
        "system,second,writes,{}",
        COLUMNS.map(|column| column.name).join(",")
    )];
    let mut table = Table::new(&[
        "System",
        "Puts in the median second",
        "Slowest second",
        "Seconds below half the median",
        "Resident %",
    ]);
    for timeline in timelines {
        for (second, (writes, figures)) in timeline.writes.iter().zip(&timeline.seconds).enumerate() {
            let cells = figures.map(|figure| spread::cell([figure])).join(",");
            csv.push(format!("{},{},{writes},{cells}", timeline.name, second + 1));
        }
        let Spread { median, min, .. } = timeline.spread();
        let slow = format!("{} of {}", timeline.slow().len(), timeline.writes.len());
        table.row(vec![
            timeline.version.clone(),
            format!("{median:.0}"),
            format!("{min:.0}"),
            slow,
            spread::cell(timeline.resident),
        ]);
    }
    let order = if args.concurrent { ", systems at the same time" } else { "" };
    let (size, clients) = (args.size, args.clients);
    let summary = format!("{}\n{size} of data, {clients} clients{order}; {machine}.\n", table.markdown());
    for (name, text) in [("sustained.csv", &(csv.join("\n") + "\n")), ("sustained.md", &summary)] {
        let path = args.common.out.join(name);
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(summary)
}

/// Compares the slow seconds with the others. A cause is a column that differs.
fn causes(timelines: &[Timeline]) -> Table {
    let names = COLUMNS.map(|column| column.name);
    let mut table = Table::new(&[&["mean per second"], &names[..]].concat());
    for timeline in timelines {
        let slow = timeline.slow();
        let others = (0..timeline.writes.len()).filter(|second| !slow.contains(second)).collect();
        for (kind, seconds) in [("slow", slow), ("other", others)] {
            let mean = |column: usize| {
                let figures = seconds.iter().map(|second| timeline.seconds[*second][column]);
                let known: Vec<f64> = figures.filter(|figure| figure.is_finite()).collect();
                spread::cell([known.iter().sum::<f64>() / known.len() as f64])
            };
            let label = format!("{}, {} {kind}", timeline.name, seconds.len());
            table.row(std::iter::once(label).chain((0..COLUMNS.len()).map(mean)).collect());
        }
    }
    table
}
