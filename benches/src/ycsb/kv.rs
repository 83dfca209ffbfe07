//! `ferrite-bench ycsb kv`: the latency and throughput of the key-value API, compared with the machine's limits and with etcd.
//!
//! One run measures the disk's append and fdatasync, a bare tonic echo server, three etcd members, and PD with three stores. All
//! of them sync to the same disk. The servers' CPU time per operation is also reported, because background load does not
//! affect it.

pub mod caller;
pub mod echo;
mod failover;
mod floor;
mod single;
mod table;
pub mod unary;
mod workload;

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use testkit::{Process, free_port};

use self::caller::{Caller, Connections, Form};
use self::table::{Cell, Results, System};
use self::workload::{Keys, Op};
use super::etcd;
use super::suite::{Options, Report};
use crate::cluster::Cluster;
use crate::load::{Plan, Sample};
use crate::process::{sub_dir, wait_for};
use crate::route::{self, Route};

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Part {
    Floor,
    Echo,
    Etcd,
    Ferrite,
    /// A fresh single server: start, memory, disk.
    Single,
    /// Failover: kill the leader under load.
    Failover,
}

#[derive(clap::Args)]
pub struct Args {
    /// Comma-separated parts to measure [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    only: Vec<Part>,
    /// Comma-separated operations to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put,get")]
    ops: Vec<Op>,
    /// Comma-separated RPC forms. etcd supports only `unary`.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "unary,batch")]
    forms: Vec<Form>,
    /// Number of keys, which are chosen uniformly.
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Size of each key.
    #[arg(long, default_value_t = 16)]
    key_bytes: usize,
    /// Seconds without a request before the idle memory of a fresh server is read.
    #[arg(long, default_value_t = 10.0)]
    idle_seconds: f64,
    /// Number of times that the leader is killed.
    #[arg(long, default_value_t = 5)]
    kills: usize,
    #[command(flatten)]
    options: Options,
}

impl Args {
    fn is_selected(&self, part: Part) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }
}

/// Runs the suite, and returns whether every goal was met.
pub fn run(args: &Args) -> Result<bool> {
    args.options.run("kv", async |dir| measure(args, dir).await)
}

async fn measure(args: &Args, dir: &Path) -> Result<Report> {
    let mut results = Results::default();
    if args.is_selected(Part::Single) {
        let idle = if args.options.quick { 1.0 } else { args.idle_seconds };
        let single_dir = sub_dir(dir, "single")?;
        results.single = Some(single::measure(&args.options.ferrite()?, &single_dir, Duration::from_secs_f64(idle)).await?);
    }
    let value = args.options.value();
    let keys = Arc::new(Keys {
        count: if args.options.quick { 500 } else { args.keys },
        key_bytes: args.key_bytes,
        value,
    });
    let mut systems = Systems::start(args, dir, &keys).await?;
    for round in 0..args.options.rounds() {
        if args.is_selected(Part::Floor) {
            for floor in floor::FLOORS {
                results
                    .floor
                    .entry(floor)
                    .or_default()
                    .push(floor.measure(dir, args.options.plan().span)?);
            }
        }
        let measure = async |cell| systems.measure(cell, &keys, args.options.plan()).await;
        args.options
            .measure_round(round, &systems.cells(args), &mut results.load, measure)
            .await?;
    }
    if args.is_selected(Part::Failover) {
        let kills = if args.options.quick { 1 } else { args.kills };
        let cluster = match &mut systems.ferrite {
            Some((cluster, _, _)) => cluster,
            None => &mut Cluster::start(&args.options.ferrite()?, &sub_dir(dir, "failover")?).await?,
        };
        results.gaps = failover::measure(cluster, &keys, kills).await?;
    }
    Ok(results.report())
}

/// The systems under test, which all run for the whole benchmark.
struct Systems {
    echo: Option<(Process, Connections)>,
    etcd: Option<etcd::Etcd>,
    ferrite: Option<(Cluster, Connections, Route)>,
}

impl Systems {
    /// Starts the selected systems, and writes every key once.
    async fn start(args: &Args, dir: &Path, keys: &Arc<Keys>) -> Result<Self> {
        let mut systems = Self {
            echo: None,
            etcd: None,
            ferrite: None,
        };
        if args.is_selected(Part::Echo) {
            systems.echo = Some(start_echo(dir, args).await?);
        }
        if args.is_selected(Part::Etcd) {
            let etcd = etcd::Etcd::start(&sub_dir(dir, "etcd")?, args.options.connections).await?;
            eprintln!("etcd {}: three members", etcd.version);
            workload::fill(etcd.callers(64), keys).await.context("fill etcd")?;
            systems.etcd = Some(etcd);
        }
        if args.is_selected(Part::Ferrite) {
            let cluster = Cluster::start(&args.options.ferrite()?, &sub_dir(dir, "ferrite")?).await?;
            let route = cluster.route().await?;
            let connections = Connections::open(&route.address, args.options.connections).await?;
            workload::fill(connections.callers(64, Form::Unary, &route.context), keys)
                .await
                .context("fill ferrite")?;
            systems.ferrite = Some((cluster, connections, route));
        }
        Ok(systems)
    }

    /// Returns the cells of a round, ordered so that the systems are measured consecutively under each load.
    fn cells(&self, args: &Args) -> Vec<Cell> {
        let mut cells = Vec::new();
        for &op in &args.ops {
            for &clients in args.options.clients() {
                for &form in &args.forms {
                    let cell = |system| Cell {
                        op,
                        form,
                        clients,
                        system,
                    };
                    cells.extend(self.echo.iter().map(|_| cell(System::Echo)));
                    cells.extend(self.ferrite.iter().map(|_| cell(System::Ferrite)));
                    cells.extend(self.etcd.iter().filter(|_| form == Form::Unary).map(|_| cell(System::Etcd)));
                }
            }
        }
        cells
    }

    async fn measure(&self, cell: Cell, keys: &Arc<Keys>, plan: Plan) -> Result<Sample> {
        let (callers, cpu): (Vec<Caller>, Box<dyn Fn() -> Duration + '_>) = match cell.system {
            System::Echo => {
                let (server, connections) = self.echo.as_ref().expect("its cells are only made if it runs");
                (
                    connections.callers(cell.clients, cell.form, &route::some_context()),
                    Box::new(|| server.cpu()),
                )
            }
            System::Etcd => {
                let etcd = self.etcd.as_ref().expect("its cells are only made if it runs");
                (etcd.callers(cell.clients), Box::new(|| etcd.cpu()))
            }
            System::Ferrite => {
                let (cluster, connections, route) = self.ferrite.as_ref().expect("its cells are only made if it runs");
                (
                    connections.callers(cell.clients, cell.form, &route.context),
                    Box::new(|| cluster.cpu()),
                )
            }
        };
        workload::measure(callers, cell.op, keys, plan, cpu).await
    }
}

/// Starts the echo server in a separate process, like the other servers, by running this binary again.
async fn start_echo(dir: &Path, args: &Args) -> Result<(Process, Connections)> {
    let address = format!("127.0.0.1:{}", free_port());
    let mut command = Command::new(std::env::current_exe()?);
    command.args([
        "echo",
        "--addr",
        &address,
        "--value-bytes",
        &args.options.value_bytes.to_string(),
    ]);
    let mut server = Process::start("echo", &mut command, dir)?;
    let connections = wait_for("the echo", Duration::from_secs(10), async || {
        server.check_alive()?;
        Connections::open(&address, args.options.connections).await
    });
    let connections = connections.await?;
    Ok((server, connections))
}
