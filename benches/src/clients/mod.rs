//! `ferrite-bench clients`: the cost of a call in each language compared with the Rust client, and the Rust client compared with
//! the `tikv-client` crate, on one cluster.
//!
//! Each client is a separate process that reports its operations and CPU time (`bindings/conformance/src/load.rs`). In every
//! round it runs directly after the Rust client and is compared with that run, so that background load affects both alike.
//!
//! Sequential writes are limited by the stores, whichever client sends them. They are therefore also compared by the time spent
//! outside the stores, which is derived from the stores' request metrics.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use client::{ClientOptions, RawClient};

use crate::cluster::Cluster;
use crate::process::sub_dir;
use crate::report::{Goal, Origin, Table};
use crate::spread;

const MODES: [&str; 3] = ["get", "put", "txn"];
/// The Rust client, and the crate that it is compared with.
const CORE: &str = "rust";
const PEER: &str = "tikv-client";
/// The CPU microseconds that a binding may add to a call.
const ADDED_US_MAX: [(&str, f64); 5] = [("c", 5.0), ("cpp", 5.0), ("python", 25.0), ("node", 25.0), ("java", 15.0)];
const KEYS: usize = 10_000;
/// Disables load-based splits, so that all clients use the same region. `tikv-client` 0.4 can panic during a split.
const NO_SPLITS: &str = "[server]\nsplit-qps = 0\nsplit-byte-rate = 0\nsplit-cpu = 0\n";

#[derive(clap::Args)]
pub struct Args {
    /// A client and the command that generates its load, such as `python=python3 load.py`. `rust` is required.
    #[arg(long = "runner", value_name = "CLIENT=COMMAND", required = true)]
    runners: Vec<String>,
    /// Calls in flight.
    #[arg(long, value_delimiter = ',', default_value = "1,64")]
    in_flight: Vec<usize>,
    /// Number of times that each cell is measured. Results are medians.
    #[arg(long, default_value_t = crate::spread::ROUNDS)]
    rounds: usize,
    /// Duration of each measurement in milliseconds, after a warm-up of half that time.
    #[arg(long, default_value_t = 1000)]
    milliseconds: u64,
    /// Measure only the cells whose name contains this text, such as `get 64 python`.
    #[arg(long)]
    only: Option<String>,
    /// Do not measure `tikv-client`.
    #[arg(long)]
    no_peer: bool,
    /// Directory for all data, removed at the end. The default is in memory, so that disk latency does not hide client overhead.
    #[arg(long, default_value = "/dev/shm")]
    dir: PathBuf,
    /// Directory for the result files `clients.json` and `clients.md`.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
    /// The `ferrite` binary [default: in this program's directory].
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: Option<PathBuf>,
}

/// The results of one process.
#[derive(Clone, Copy, Debug)]
struct Sample {
    per_second: f64,
    cpu_us: f64,
    p50_us: f64,
    p99_us: f64,
    /// The mean time that a request spent in a store. Each call is one request.
    store_us: f64,
    failures: f64,
}

/// A client's results, and those of the Rust client directly before it.
struct Pair {
    core: Sample,
    own: Sample,
}

/// Mode, calls in flight, client.
type Cell = (&'static str, usize, String);
type Cells = BTreeMap<Cell, Vec<Pair>>;

/// Runs the benchmark, and returns whether every goal was met.
pub fn run(args: &Args) -> Result<bool> {
    ensure!(
        !args.in_flight.contains(&0) && args.rounds > 0,
        "--in-flight and --rounds must be at least 1"
    );
    std::fs::create_dir_all(&args.dir).context("create --dir")?;
    std::fs::create_dir_all(&args.out).context("create --out")?;
    let dir = tempfile::tempdir_in(&args.dir)?;
    let origin = Origin::of(dir.path());
    eprintln!("{}", origin.line());
    let sibling_binary = || Ok::<_, anyhow::Error>(std::env::current_exe()?.with_file_name("ferrite"));
    let binary = args.ferrite.clone().map_or_else(sibling_binary, Ok)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let config = dir.path().join("config.toml");
    std::fs::write(&config, NO_SPLITS)?;
    let config = ["--config".to_owned(), config.display().to_string()];
    let cluster = runtime.block_on(Cluster::start_with(&binary, &sub_dir(dir.path(), "ferrite")?, &config))?;
    runtime.block_on(fill(&cluster.pd_address))?;
    let cells = measure(args, &cluster)?;
    let goals = goals(&cells);
    let markdown = format!("{}\n\n{}", origin.line(), markdown(&cells));
    println!("{markdown}");
    std::fs::write(args.out.join("clients.md"), &markdown)?;
    let json = serde_json::json!({
        "bench": "clients", "origin": origin.json(),
        "cells": cells.iter().map(|(cell, pairs)| json_of(cell, pairs)).collect::<Vec<_>>(),
        "goals": goals.iter().map(Goal::json).collect::<Vec<_>>(),
    });
    std::fs::write(args.out.join("clients.json"), serde_json::to_string_pretty(&json)?)?;
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(goals.iter().all(Goal::is_met))
}

/// Writes the keys that the gets read.
async fn fill(pd_address: &str) -> Result<()> {
    let client = RawClient::connect(&[pd_address], ClientOptions::default()).await?;
    let value = bytes::Bytes::from(vec![b'v'; 100]);
    for from in (0..KEYS).step_by(1000) {
        let pairs = (from..from + 1000).map(|number| (format!("bench/k/{number:06}"), value.clone()));
        client.batch_put(pairs).await?;
    }
    Ok(())
}

fn measure(args: &Args, cluster: &Cluster) -> Result<Cells> {
    let mut commands = BTreeMap::new();
    for runner in &args.runners {
        let (client, command) = runner
            .split_once('=')
            .with_context(|| format!("{runner}: expected CLIENT=COMMAND"))?;
        commands.insert(client.to_owned(), command.to_owned());
    }
    let core = commands
        .remove(CORE)
        .with_context(|| format!("`{CORE}` is not among the runners"))?;
    if !args.no_peer {
        let peer = std::env::current_exe()?.with_file_name("tikv-client-load");
        commands.insert(PEER.to_owned(), peer.display().to_string());
    }
    let mut cells = Cells::new();
    for round in 0..args.rounds {
        for in_flight in &args.in_flight {
            for mode in MODES {
                for (client, command) in &commands {
                    let name = format!("{mode} {in_flight} {client}");
                    if args.only.as_ref().is_some_and(|only| !name.contains(only.as_str())) {
                        continue;
                    }
                    let of = |command| load(command, cluster, mode, *in_flight, args.milliseconds).with_context(|| name.clone());
                    let core = of(&core)?;
                    let own = of(command)?;
                    eprintln!(
                        "round {} of {}: {name}: {:.0}/s, {:.1} us of CPU, p99 {:.0} us; the core {:.0}/s, {:.1} us, p99 {:.0} us",
                        round + 1,
                        args.rounds,
                        own.per_second,
                        own.cpu_us,
                        own.p99_us,
                        core.per_second,
                        core.cpu_us,
                        core.p99_us,
                    );
                    let mut push = |client: &str, own| {
                        cells
                            .entry((mode, *in_flight, client.to_owned()))
                            .or_default()
                            .push(Pair { core, own })
                    };
                    push(client, own);
                    push(CORE, core);
                }
            }
        }
    }
    Ok(cells)
}

/// Runs one client's load generator.
fn load(command: &str, cluster: &Cluster, mode: &str, in_flight: usize, milliseconds: u64) -> Result<Sample> {
    let before = cluster.served()?;
    let mut words = command.split_whitespace();
    let mut process = Command::new(words.next().context("the command is empty")?);
    process.args(words).args([
        cluster.pd_address.as_str(),
        "-",
        mode,
        &in_flight.to_string(),
        &milliseconds.to_string(),
        "bench",
    ]);
    let output = process.stdin(Stdio::null()).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        bail!("ended with {}", output.status);
    }
    let after = cluster.served()?;
    let output_json: serde_json::Value = serde_json::from_slice(&output.stdout).context("its figures")?;
    let figure = |name: &str| {
        output_json[name]
            .as_f64()
            .with_context(|| format!("no {name} in {output_json}"))
    };
    let operations = figure("operations")?;
    Ok(Sample {
        per_second: operations / figure("seconds")?,
        cpu_us: figure("cpu_seconds")? / operations * 1e6,
        p50_us: figure("p50_us")?,
        p99_us: figure("p99_us")?,
        store_us: (after.seconds - before.seconds) / (after.requests - before.requests) * 1e6,
        failures: figure("failures")?,
    })
}

/// Returns the median of a figure over the rounds.
fn median(pairs: &[Pair], figure: impl Fn(&Pair) -> f64) -> f64 {
    let mut figures: Vec<f64> = pairs.iter().map(figure).collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

/// Returns the CPU microseconds per call that a client adds to the Rust client's.
fn added_us(pairs: &[Pair]) -> f64 {
    median(pairs, |pair| pair.own.cpu_us - pair.core.cpu_us)
}

fn failures(pairs: &[Pair]) -> f64 {
    pairs.iter().map(|pair| pair.own.failures).sum()
}

fn markdown(cells: &Cells) -> String {
    let mut table = Table::new(&[
        "calls",
        "in flight",
        "client",
        "per second",
        "CPU µs per call",
        "added to the core",
        "p50 µs",
        "p99 µs",
        "mean µs in a store",
        "failures",
    ]);
    for ((mode, in_flight, client), pairs) in cells {
        table.row(vec![
            (*mode).to_owned(),
            in_flight.to_string(),
            client.clone(),
            spread::cell(pairs.iter().map(|pair| pair.own.per_second)),
            spread::cell(pairs.iter().map(|pair| pair.own.cpu_us)),
            format!("{:+.1}", added_us(pairs)),
            format!("{:.0}", median(pairs, |pair| pair.own.p50_us)),
            format!("{:.0}", median(pairs, |pair| pair.own.p99_us)),
            format!("{:.0}", median(pairs, |pair| pair.own.store_us)),
            format!("{:.0}", failures(pairs)),
        ]);
    }
    table.markdown()
}

fn json_of((mode, in_flight, client): &Cell, pairs: &[Pair]) -> serde_json::Value {
    serde_json::json!({
        "calls": mode, "in_flight": in_flight, "client": client, "per_second": median(pairs, |pair| pair.own.per_second),
        "cpu_us": median(pairs, |pair| pair.own.cpu_us), "added_cpu_us": added_us(pairs), "p50_us": median(pairs, |pair| pair.own.p50_us),
        "p99_us": median(pairs, |pair| pair.own.p99_us), "store_us": median(pairs, |pair| pair.own.store_us), "failures": failures(pairs),
    })
}

fn goals(cells: &Cells) -> Vec<Goal> {
    let mut goals = Vec::new();
    for ((mode, in_flight, client), pairs) in cells {
        // A transaction is four calls.
        let calls = if *mode == "txn" { 4.0 } else { 1.0 };
        if let Some((_, most)) = ADDED_US_MAX.iter().find(|(name, _)| name == client) {
            let name = format!("added_cpu_us_{client}_{mode}_{in_flight}");
            goals.push(Goal::at_most(name, added_us(pairs) / calls, *most));
        }
        if client == PEER {
            goals.extend(goals_against_peer(mode, *in_flight, pairs));
        }
    }
    goals
}

/// Returns the Rust client's goals relative to `tikv-client`.
fn goals_against_peer(mode: &str, in_flight: usize, pairs: &[Pair]) -> Vec<Goal> {
    let faster = median(pairs, |pair| pair.core.per_second / pair.own.per_second);
    let p99 = median(pairs, |pair| pair.core.p99_us / pair.own.p99_us);
    let mut goals = vec![
        Goal::at_least(format!("core_vs_tikv_client_{mode}_{in_flight}"), faster, 1.5),
        Goal::at_most(format!("core_vs_tikv_client_p99_{mode}_{in_flight}"), p99, 0.7),
    ];
    if in_flight == 1 && mode != "get" {
        let outside = |sample: &Sample| 1e6 / sample.per_second - sample.store_us;
        let faster = median(pairs, |pair| outside(&pair.own) / outside(&pair.core));
        let name = format!("core_vs_tikv_client_outside_stores_{mode}_1");
        goals.push(Goal::at_least(name, faster, 1.5));
    }
    goals
}
