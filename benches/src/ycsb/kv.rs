//! `ferrite-bench kv`: the latency and throughput of the key-value API, compared with the machine's limits and with etcd.
//!
//! One run measures the disk's append and fdatasync, a bare tonic echo server, three etcd members, and PD with three stores. All
//! of them sync to the same disk. They alternate within each round, so that a slow period of the machine affects them alike, and
//! figures are medians of the rounds. The servers' CPU time per operation is also reported, because background load does not
//! affect it.

pub mod caller;
pub mod echo;
mod failover;
mod floor;
mod single;
pub mod table;
pub mod unary;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use clap::ValueEnum;

use self::caller::{Caller, Connections, Form};
use self::table::{Cell, Results, System};
use super::etcd;
use crate::cluster::{Cluster, Route};
use crate::load::{self, Keys, Op, Plan, Sample};
use crate::process::{Server, free_ports, wait_for};
use crate::report::Origin;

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
    /// Run a smoke test of a few seconds. Its results are not meaningful.
    #[arg(long)]
    quick: bool,
    /// Numbers of closed-loop clients.
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    clients: Vec<usize>,
    /// Comma-separated operations to measure.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put,get")]
    ops: Vec<Op>,
    /// Comma-separated RPC forms. etcd supports only `unary`.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "unary,batch")]
    forms: Vec<Form>,
    /// Number of times that each cell is measured. Results are medians.
    #[arg(long, default_value_t = crate::spread::ROUNDS)]
    rounds: usize,
    /// Duration of each measurement in seconds, after its warm-up.
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    #[arg(long, default_value_t = 0.5)]
    warm_up_seconds: f64,
    /// Number of keys, which are chosen uniformly.
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    #[arg(long, default_value_t = 16)]
    key_bytes: usize,
    #[arg(long, default_value_t = 128)]
    value_bytes: usize,
    /// Connections that all clients of a system share.
    #[arg(long, default_value_t = 4)]
    connections: usize,
    /// Seconds without a request before the idle memory of a fresh server is read.
    #[arg(long, default_value_t = 10.0)]
    idle_seconds: f64,
    /// Number of times that the leader is killed.
    #[arg(long, default_value_t = 5)]
    kills: usize,
    /// Directory for all data, on a real disk; removed at the end.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// Directory for the result files `kv.json` and `kv.md`.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
    /// The `ferrite` binary [default: in this program's directory].
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: Option<PathBuf>,
}

impl Args {
    fn is_selected(&self, part: Part) -> bool {
        self.only.is_empty() || self.only.contains(&part)
    }

    fn clients(&self) -> &[usize] {
        if self.quick { &[1, 16] } else { &self.clients }
    }

    fn rounds(&self) -> usize {
        if self.quick { 1 } else { self.rounds }
    }

    fn plan(&self) -> Plan {
        let (warm_up, span) = if self.quick {
            (0.1, 0.3)
        } else {
            (self.warm_up_seconds, self.seconds)
        };
        Plan {
            warm_up: Duration::from_secs_f64(warm_up),
            span: Duration::from_secs_f64(span),
        }
    }

    fn ferrite(&self) -> Result<PathBuf> {
        let sibling_binary = || Ok::<_, anyhow::Error>(std::env::current_exe()?.with_file_name("ferrite"));
        let binary = self.ferrite.clone().map_or_else(sibling_binary, Ok)?;
        ensure!(
            binary.exists(),
            "{} does not exist: run `cargo build --release`, or pass --ferrite",
            binary.display()
        );
        Ok(binary)
    }
}

/// Runs the benchmark, and returns whether every goal was met.
pub fn run(args: &Args) -> Result<bool> {
    ensure!(
        !args.clients().contains(&0) && args.rounds > 0 && args.connections > 0,
        "--clients, --rounds and --connections must be at least 1"
    );
    std::fs::create_dir_all(&args.dir).context("create --dir")?;
    std::fs::create_dir_all(&args.out).context("create --out")?;
    let dir = tempfile::tempdir_in(&args.dir)?;
    let origin = Origin::of(dir.path());
    ensure!(
        origin.file_system != "tmpfs",
        "{} is in memory, where fsync costs nothing: pass a directory on a disk to --dir",
        args.dir.display()
    );
    eprintln!("{}", origin.line());

    let results = load::runtime()?.block_on(measure(args, dir.path()))?;
    let goals = results.goals();
    let markdown = format!("{}\n\n{}", origin.line(), results.markdown());
    println!("{markdown}");
    std::fs::write(args.out.join("kv.md"), &markdown)?;
    let json = serde_json::json!({
        "bench": "kv", "quick": args.quick, "origin": origin.json(), "results": results.json(),
        "goals": goals.iter().map(crate::report::Goal::json).collect::<Vec<_>>(),
    });
    std::fs::write(args.out.join("kv.json"), serde_json::to_string_pretty(&json)?)?;
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    results.bound().iter().for_each(|bound| println!("{}", bound.line()));
    Ok(goals.iter().all(crate::report::Goal::is_met))
}

async fn measure(args: &Args, dir: &Path) -> Result<Results> {
    let mut results = Results::default();
    if args.is_selected(Part::Single) {
        let idle = if args.quick { 1.0 } else { args.idle_seconds };
        let single_dir = sub_dir(dir, "single")?;
        results.single = Some(single::measure(&args.ferrite()?, &single_dir, Duration::from_secs_f64(idle)).await?);
    }
    let value = Bytes::from(vec![b'v'; args.value_bytes]);
    let keys = Arc::new(Keys {
        count: if args.quick { 500 } else { args.keys },
        key_bytes: args.key_bytes,
        value,
    });
    let mut systems = Systems::start(args, dir, &keys).await?;
    for round in 0..args.rounds() {
        if args.is_selected(Part::Floor) {
            for floor in floor::FLOORS {
                results
                    .floor
                    .entry(floor)
                    .or_default()
                    .push(floor.measure(dir, args.plan().span)?);
            }
        }
        for cell in systems.cells(args) {
            let sample = systems
                .measure(cell, &keys, args.plan())
                .await
                .with_context(|| cell.to_string())?;
            eprintln!(
                "round {} of {}: {cell}: {}",
                round + 1,
                args.rounds(),
                table::one_line(&sample)
            );
            results.load.entry(cell).or_default().push(sample);
        }
    }
    if args.is_selected(Part::Failover) {
        let kills = if args.quick { 1 } else { args.kills };
        let cluster = match &mut systems.ferrite {
            Some((cluster, _, _)) => cluster,
            None => &mut Cluster::start(&args.ferrite()?, &sub_dir(dir, "failover")?).await?,
        };
        results.gaps = failover::measure(cluster, &keys, kills).await?;
    }
    Ok(results)
}

/// The systems under test, which all run for the whole benchmark.
struct Systems {
    echo: Option<(Server, Connections)>,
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
            let etcd = etcd::Etcd::start(&sub_dir(dir, "etcd")?, args.connections).await?;
            eprintln!("etcd {}: three members", etcd.version);
            load::fill(etcd.callers(64), keys).await.context("fill etcd")?;
            systems.etcd = Some(etcd);
        }
        if args.is_selected(Part::Ferrite) {
            let cluster = Cluster::start(&args.ferrite()?, &sub_dir(dir, "ferrite")?).await?;
            let route = cluster.route().await?;
            let connections = Connections::open(&route.address, args.connections).await?;
            load::fill(connections.callers(64, Form::Unary, &route.context), keys)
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
            for &clients in args.clients() {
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
                    connections.callers(cell.clients, cell.form, &crate::cluster::some_context()),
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
        load::measure(callers, cell.op, keys, plan, cpu).await
    }
}

/// Starts the echo server in a separate process, like the other servers, by running this binary again.
async fn start_echo(dir: &Path, args: &Args) -> Result<(Server, Connections)> {
    let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["echo", "--addr", &address, "--value-bytes", &args.value_bytes.to_string()]);
    let mut server = Server::start("echo", &mut command, dir)?;
    let connections = wait_for("the echo", Duration::from_secs(10), async || {
        server.check_alive()?;
        Connections::open(&address, args.connections).await
    });
    let connections = connections.await?;
    Ok((server, connections))
}

pub fn sub_dir(dir: &Path, name: &str) -> Result<PathBuf> {
    let path = dir.join(name);
    std::fs::create_dir_all(&path)?;
    Ok(path)
}
