//! `ferrite-bench interfaces`: every call that the manual teaches, through every interface, beside PostgreSQL and etcd.
//!
//! [`rows`] lists the workloads. Each interface and each peer has a *driver*, a process that executes [`job`]s. This process starts
//! the [`servers`], sends the same job to all drivers in turn, and measures each from outside.

mod drivers;
mod job;
mod link;
mod results;
mod rows;
mod runner;
mod servers;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub use self::drivers::{Args as DriverArgs, run as drive};
use self::job::{Call, Job};
use self::results::{Cell, Sample};
use self::rows::{ROWS, Row};
use self::runner::{Interface, Runner};
use self::servers::{Servers, System};
use crate::process::sub_dir;
use crate::report::Origin;
use crate::spread;
use crate::values::{Kind, Values};

/// The calls of each row that `--check` counts.
const CHECKED_CALLS: u64 = 20;
/// A driver's first calls open its connections and run its JIT compiler.
const WARM_UP: Duration = Duration::from_secs(1);
/// A batch of the initial data has about this size.
const LOAD_BYTES: u64 = 1 << 20;

#[derive(clap::Args)]
pub struct Args {
    /// A client and the command of its driver, such as `python=python3 interfaces.py`. `go` uses the entry port.
    #[arg(long = "runner", value_name = "CLIENT=COMMAND")]
    runners: Vec<String>,
    /// Only check the round trips of each call, on one node and without peers.
    #[arg(long)]
    check: bool,
    /// Sizes of the clusters.
    #[arg(long, value_delimiter = ',', default_value = "1,3")]
    nodes: Vec<usize>,
    /// Microseconds that the link between client and server adds to a round trip. Round trips and bytes are counted on a link.
    #[arg(long, value_delimiter = ',', default_value = "0,1000")]
    delays: Vec<u64>,
    /// Measure only the rows whose name contains one of these texts.
    #[arg(long, value_delimiter = ';')]
    only: Vec<String>,
    /// Measure only these interfaces, such as `go,postgresql`.
    #[arg(long, value_delimiter = ',')]
    interfaces: Vec<String>,
    /// Number of times that each cell is measured. Results are medians.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Duration of each measurement in milliseconds.
    #[arg(long, default_value_t = 200)]
    milliseconds: u64,
    /// Chooses the keys and the values.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Directory for all data, removed at the end. PostgreSQL's user must be able to enter it.
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Directory for the result file `interfaces.md`.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
    /// The `ferrite` binary.
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: PathBuf,
}

/// A cluster and the link to it.
#[derive(Clone, Copy, PartialEq)]
struct Setup {
    nodes: usize,
    /// `None` for a direct connection.
    link: Option<Duration>,
}

/// Runs the benchmark, and returns false if a call takes too many round trips.
pub fn run(args: &Args) -> Result<bool> {
    let dir = tempfile::tempdir_in(&args.dir).context("create a directory in --dir")?;
    let (mut random, pool) = (StdRng::seed_from_u64(args.seed), dir.path().join("pool"));
    std::fs::write(&pool, Values::new(Kind::Json, job::POOL_BYTES).get(args.seed))?;
    let rows = Vec::from_iter(ROWS.iter().filter(|row| args.selects(row)));
    ensure!(!rows.is_empty(), "--only matches no row");
    let (all, mut cells) = (Interface::all(&args.runners)?, Vec::new());
    let interfaces = Vec::from_iter(all.iter().filter(|interface| args.measures(interface)));
    for &nodes in if args.check { &[1][..] } else { &args.nodes } {
        let data = sub_dir(dir.path(), &nodes.to_string())?;
        let mut servers = Vec::new();
        for system in System::ALL {
            if interfaces.iter().any(|interface| interface.system == system) {
                let started = Servers::start(system, nodes, &args.ferrite, &data)?;
                load(args, &all, &started, &rows, &pool)?;
                servers.push(started);
            }
        }
        for link in args.links() {
            let mut runners = Vec::new();
            for interface in &interfaces {
                let servers = servers.iter().find(|servers| servers.system == interface.system);
                runners.push(Runner::start(
                    interface,
                    servers.expect("they were started"),
                    link,
                    &pool,
                    &args.ferrite,
                )?);
            }
            cells.extend(measure(args, Setup { nodes, link }, &rows, &mut runners, &mut random)?);
        }
    }
    if !args.check {
        let markdown = format!("{}\n\n{}", Origin::of(dir.path()).line(), results::markdown(&cells));
        println!("{markdown}");
        std::fs::create_dir_all(&args.out).context("create --out")?;
        std::fs::write(args.out.join("interfaces.md"), markdown)?;
    }
    let goals = results::goals(&cells);
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(goals.iter().all(|goal| goal.is_met()))
}

impl Args {
    fn selects(&self, row: &Row) -> bool {
        let is_named = self.only.is_empty() || self.only.iter().any(|text| row.name.contains(text));
        is_named && (!self.check || row.round_trips.is_some())
    }

    fn measures(&self, interface: &Interface) -> bool {
        let is_named = self.interfaces.is_empty() || self.interfaces.contains(&interface.name);
        is_named && (!self.check || (interface.system == System::Ferrite && !interface.is_command))
    }

    fn links(&self) -> Vec<Option<Duration>> {
        if self.check {
            return vec![Some(Duration::ZERO)];
        }
        Vec::from_iter(
            self.delays
                .iter()
                .map(|&micros| (micros > 0).then(|| Duration::from_micros(micros))),
        )
    }

    /// `--check` runs on a debug build, and so has fewer keys.
    fn job(&self, row: &Row, count: u64, start: u64) -> Job {
        let keys = if self.check { row.data.keys.min(1000) } else { row.data.keys };
        Job {
            call: row.call,
            callers: row.callers,
            count,
            items: row.items,
            bytes: row.data.bytes,
            prefix: row.data.prefix.to_owned(),
            keys,
            start,
        }
    }
}

/// Writes the keys that `rows` read.
fn load(args: &Args, all: &[Interface], servers: &Servers, rows: &[&Row], pool: &Path) -> Result<()> {
    let loader = all.iter().find(|interface| interface.system == servers.system);
    let mut runner = Runner::start(loader.expect("each system has a driver"), servers, None, pool, &args.ferrite)?;
    let mut loaded = Vec::new();
    for row in rows.iter().filter(|row| row.call.reads_data()) {
        if !loaded.contains(&row.data.prefix) {
            loaded.push(row.data.prefix);
            let mut job = args.job(row, 0, 0);
            (job.call, job.callers) = (Call::Fill, 1);
            job.items = [1000, 100, 1]
                .into_iter()
                .find(|items| job.keys.is_multiple_of(*items) && items * job.bytes <= LOAD_BYTES)
                .unwrap_or(1);
            job.count = job.keys / job.items;
            runner.execute(&job)?.context("the driver cannot write")?;
        }
    }
    servers.analyze()
}

fn measure(args: &Args, setup: Setup, rows: &[&'static Row], runners: &mut [Runner], random: &mut StdRng) -> Result<Vec<Cell>> {
    let mut cells = Vec::new();
    for (index, row) in rows.iter().enumerate() {
        let mut job = |count| args.job(row, count, random.random_range(0..row.data.keys));
        let mut counts = Vec::new();
        for runner in runners.iter_mut() {
            let span = Duration::from_millis(args.milliseconds);
            counts.push(if args.check {
                runner.execute(&job(2))?.map(|_| CHECKED_CALLS)
            } else {
                calibrate(runner, &mut job, if index == 0 { WARM_UP } else { span / 2 }, span)?
            });
        }
        let mut samples: Vec<Vec<Sample>> = vec![Vec::new(); runners.len()];
        for at in (0..usize::from(args.rounds)).flat_map(|round| spread::order(round, counts.len())) {
            if let Some(count) = counts[at] {
                samples[at].extend(runners[at].execute(&job(count))?);
            }
        }
        for (runner, samples) in runners.iter().zip(samples).filter(|(_, samples)| !samples.is_empty()) {
            let cell = Cell::new(setup, row, runner.interface, &samples);
            if !args.check {
                eprintln!("{}", cell.line());
            }
            cells.push(cell);
        }
    }
    Ok(cells)
}

/// Runs ever longer jobs for about `warm_up`. Returns the count that takes `span`, or `None` if the driver lacks the call.
fn calibrate(runner: &mut Runner, job: &mut impl FnMut(u64) -> Job, warm_up: Duration, span: Duration) -> Result<Option<u64>> {
    let mut count = 1;
    // The first call may open a connection.
    runner.execute(&job(count))?;
    loop {
        let job = job(count);
        let Some(sample) = runner.execute(&job)? else {
            return Ok(None);
        };
        let micros = sample.micros * job.callers as f64;
        if micros * count as f64 >= warm_up.as_micros() as f64 / 3.0 {
            return Ok(Some((span.as_micros() as f64 / micros).ceil() as u64));
        }
        count *= 3;
    }
}
