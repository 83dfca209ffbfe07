//! `ferrite-bench cache-proxy`: latency and throughput of the cache proxy, compared with nutcracker and with no proxy.
//!
//! All targets use the same servers. They alternate within each round, so a slow period of the machine affects them alike, and
//! each figure is the median of the rounds. The cells of `durable` then compare a Ferrite pool with Redis and Kvrocks.

pub mod dpdk;
mod durable;
mod load;
mod request;
mod servers;
mod table;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use self::load::Load;
use self::request::{KEYS, Request, VALUE_BYTES};
use self::servers::{SERVERS, Servers, Target};
use self::table::Row;
use crate::load::Plan;
use crate::report::Origin;

#[derive(clap::Args)]
pub struct Args {
    /// Measure only the cells whose name contains one of these comma-separated strings, such as get_pausing or durable.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Number of times that each cell is measured. Results are medians.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=99))]
    rounds: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Warm-up before each measurement, in seconds.
    #[arg(long, default_value_t = 0.2)]
    warm_up_seconds: f64,
    /// Requests per second of the open-loop cell.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// Threads of ferrite-cache-proxy; 0 is one per core. nutcracker always has one.
    #[arg(long, default_value_t = 1)]
    threads: usize,
    /// Directory for the result file `cache-proxy.md`.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
    /// The `ferrite-cache-proxy` binary [default: in this program's directory].
    #[arg(long)]
    proxy: Option<PathBuf>,
    #[command(flatten)]
    durable: durable::Args,
}

/// One kind of request under one load.
#[derive(Clone, Copy)]
struct Cell {
    request: Request,
    load: Load,
}

impl Cell {
    /// The name in goal lines and for `--only`, such as `get_pipeline_16`.
    fn name(self) -> String {
        format!("{}_{}", self.request.name(), self.load.name())
    }
}

impl Args {
    fn cells(&self) -> Vec<Cell> {
        let all = [
            (Request::Get, Load::Single),
            (Request::Get, Load::Pausing),
            (Request::Get, Load::Open { rate: self.rate }),
            (Request::Get, Load::Saturating),
            (Request::Get, Load::Pipelined),
            (Request::Set, Load::Saturating),
            (Request::Set, Load::Pipelined),
            (Request::Mget, Load::Saturating),
            (Request::GetLarge, Load::Single),
            (Request::GetLarge, Load::Saturating),
            (Request::SetLarge, Load::Single),
            (Request::SetLarge, Load::Saturating),
            (Request::MemcachedGet, Load::Saturating),
            (Request::MemcachedGet, Load::Pipelined),
        ];
        let cells = all.into_iter().map(|(request, load)| Cell { request, load });
        cells.filter(|cell| self.is_selected(&cell.name())).collect()
    }

    fn is_selected(&self, cell: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|part| cell.contains(part))
    }

    fn plan(&self) -> Result<Plan> {
        ensure!(
            (0.01..=60.0).contains(&self.seconds),
            "--seconds {}: expected 0.01 to 60",
            self.seconds
        );
        ensure!(
            (0.0..=60.0).contains(&self.warm_up_seconds),
            "--warm-up-seconds {}: expected 0 to 60",
            self.warm_up_seconds
        );
        Ok(Plan {
            warm_up: Duration::from_secs_f64(self.warm_up_seconds),
            span: Duration::from_secs_f64(self.seconds),
        })
    }
}

/// Runs the benchmark. Its goals are comparisons with another system, so a missed goal is not an error.
pub fn run(args: &Args) -> Result<()> {
    let (plan, cells) = (args.plan()?, args.cells());
    let durable_cells = durable::cells(|name| args.is_selected(name));
    ensure!(
        cells.len() + durable_cells.len() > 0,
        "--only {} matches no cell",
        args.only.join(",")
    );
    std::fs::create_dir_all(&args.out).context("create --out")?;
    let proxy = match &args.proxy {
        Some(proxy) => proxy.clone(),
        None => std::env::current_exe()?.with_file_name("ferrite-cache-proxy"),
    };
    // The system's temporary directory can be in memory, where a sync costs nothing.
    let dir = tempfile::tempdir_in(args.out.canonicalize()?)?;
    let origin = Origin::of(dir.path());
    eprintln!("{}", origin.line());

    let mut markdown = format!(
        "{}\n\nProxy threads: {}; medians of {} rounds of {} s.\n",
        origin.line(),
        args.threads,
        args.rounds,
        args.seconds
    );
    let mut goals = Vec::new();
    if !cells.is_empty() {
        let rows = measure(args, &proxy, cells, plan, dir.path())?;
        let table = table::markdown(&rows);
        markdown += &format!("\n{SERVERS} servers per protocol; {KEYS} keys with {VALUE_BYTES}-byte values.\n\n{table}");
        goals.extend(rows.iter().flat_map(Row::goals));
    }
    if !durable_cells.is_empty() {
        let results = durable::measure(args, &proxy, &durable_cells, plan, dir.path())?;
        markdown += &format!("\n{}", results.markdown());
        goals.extend(results.goals());
    }
    println!("{markdown}");
    std::fs::write(args.out.join("cache-proxy.md"), &markdown)?;
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(())
}

/// Measures the cells that run on Redis and memcached servers.
fn measure(args: &Args, proxy: &Path, cells: Vec<Cell>, plan: Plan, dir: &Path) -> Result<Vec<Row>> {
    let runtime = crate::load::runtime()?;
    let servers = runtime.block_on(Servers::start(proxy, args.threads, dir))?;
    let mut rows: Vec<_> = cells.into_iter().map(Row::new).collect();
    for round in 1..=args.rounds {
        let mut targets = Target::ALL;
        targets.rotate_left(round as usize % Target::ALL.len());
        for row in &mut rows {
            for target in targets {
                let (cell, label) = (row.cell, format!("{}, {}", row.cell.name(), target.name()));
                let addr = servers.addr(target, cell.request.protocol());
                let sample = load::measure(&runtime, addr, cell, plan, || servers.cpu(target)).context(label.clone())?;
                eprintln!(
                    "round {round} of {}: {label}: p50 {} µs, p99 {} µs, {:.0}/s",
                    args.rounds, sample.p50_us, sample.p99_us, sample.per_second
                );
                row.push(target, sample);
            }
        }
    }
    Ok(rows)
}
