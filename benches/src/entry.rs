//! The server CPU that an entry port adds to a request.
//!
//! The entry port belongs to a process that runs only PD, so it relays every request. The CPU time is that of all servers.

mod http;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use client::{ClientOptions, RawClient, TxnClient, TxnOptions};
use test_cluster::{Cluster, Part, free_ports};

use crate::cluster::{STORES, launch};
use crate::report::{Goal, Origin, Table};
use crate::spread::{self, Spread};

/// The goal for the added CPU time, as a share of a direct request's.
const ADDED_MAX: f64 = 0.4;
const KEYS: usize = 1000;
const VALUE: &[u8] = &[b'v'; 100];
const WARM_UP: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub struct Args {
    /// Duration of each measurement in seconds.
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// Number of times that each route is measured. The routes take turns.
    #[arg(long, default_value_t = spread::ROUNDS, value_parser = spread::rounds_parser())]
    rounds: usize,
    /// Concurrent callers, each with one operation in flight.
    #[arg(long, default_value_t = 64)]
    callers: usize,
    /// Send unary calls instead of batches.
    #[arg(long)]
    unary: bool,
    /// Compare gets of the HTTP API with relayed gets over gRPC instead.
    #[arg(long, conflicts_with = "unary")]
    http: bool,
    /// The binary to measure.
    #[arg(long, env = "FERRITE_BIN", default_value = "target/release/ferrite")]
    ferrite: PathBuf,
}

#[derive(Clone, Copy)]
enum Operation {
    Put,
    Get,
    Transaction,
}

/// The clients of one route.
#[derive(Clone)]
struct Clients {
    raw: RawClient,
    txn: TxnClient,
}

/// Prints the goals, which are informational.
pub fn run(args: &Args) -> Result<()> {
    ensure!(
        args.seconds > 0 && args.callers > 0,
        "--seconds and --callers must be at least 1"
    );
    let dir = tempfile::tempdir()?;
    println!("{}", Origin::of(dir.path()).line());
    let mut cluster = launch(&args.ferrite, dir.path(), &[]).stopped(&[&[Part::Pd][..], &[Part::Store; STORES]].concat())?;
    let entry = free_ports(1)[0].to_string();
    cluster.nodes[0].add_args(&["--entry-addr", &entry]);
    cluster.nodes.iter_mut().try_for_each(|node| node.try_start())?;
    cluster.wait_until_ready()?;
    cluster.must_be_replicated();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    if args.http {
        return runtime.block_on(http::compare(args, &cluster, &entry));
    }
    runtime.block_on(compare(args, &cluster, &entry))
}

async fn compare(args: &Args, cluster: &Cluster, entry: &str) -> Result<()> {
    let routes = [connect(args, &cluster.endpoints()[0]).await?, connect(args, entry).await?];
    let mut table = Table::new(&["Operation", "Direct, µs", "Relayed, µs", "Added share"]);
    let mut goals = Vec::new();
    // The puts come first, so that the gets find their keys.
    for (name, operation) in [
        ("put", Operation::Put),
        ("get", Operation::Get),
        ("txn", Operation::Transaction),
    ] {
        let mut micros = [Vec::new(), Vec::new()];
        for route in (0..args.rounds).flat_map(|round| spread::order(round, routes.len())) {
            load(args, &routes[route], operation, WARM_UP).await?;
            let before = cluster.cpu();
            let operations = load(args, &routes[route], operation, Duration::from_secs(args.seconds)).await?;
            micros[route].push((cluster.cpu() - before).as_secs_f64() * 1e6 / operations as f64);
        }
        let [direct, relayed] = micros;
        let added: Vec<f64> = direct
            .iter()
            .zip(&relayed)
            .map(|(direct, relayed)| relayed / direct - 1.0)
            .collect();
        let median = Spread::of(added.clone()).context("there is no round")?.median;
        goals.push(Goal::at_most(format!("entry_added_cpu_{name}"), median, ADDED_MAX));
        table.row(vec![
            name.to_owned(),
            spread::cell(direct),
            spread::cell(relayed),
            spread::cell(added),
        ]);
    }
    println!("{}", table.markdown());
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(())
}

async fn connect(args: &Args, address: &str) -> Result<Clients> {
    let options = ClientOptions {
        batch_commands: !args.unary,
        ..ClientOptions::default()
    };
    Ok(Clients {
        raw: RawClient::connect(&[address], options.clone()).await?,
        txn: TxnClient::connect(&[address], options)
            .await?
            .with_isolation(client::Isolation::Snapshot),
    })
}

/// Returns the number of operations that all callers complete in `duration`.
async fn load(args: &Args, clients: &Clients, operation: Operation, duration: Duration) -> Result<usize> {
    let end = MonoTime::now() + duration;
    let callers = (0..args.callers).map(|caller| tokio::spawn(call(clients.clone(), operation, caller, end)));
    let mut operations = 0;
    for caller in callers.collect::<Vec<_>>() {
        operations += caller.await??;
    }
    Ok(operations)
}

/// Each caller has its own keys, so transactions do not conflict.
async fn call(clients: Clients, operation: Operation, caller: usize, end: MonoTime) -> Result<usize> {
    let mut operations = 0;
    while MonoTime::now() < end {
        let key = format!("{caller}/{}", operations % KEYS);
        match operation {
            Operation::Put => clients.raw.put(key, VALUE).await?,
            Operation::Get => drop(clients.raw.get(key).await?),
            Operation::Transaction => {
                let changes = vec![(key.into(), Some(VALUE.into()))];
                clients.txn.write(changes, TxnOptions::default()).await?;
            }
        }
        operations += 1;
    }
    Ok(operations)
}
