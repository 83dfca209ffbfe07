//! `ferrite-bench ycsb txn`: transactions of one or two keys with each commit protocol, compared with raw puts and etcd's `Txn`.
//!
//! A transaction either writes its keys blindly in one call, as etcd's does (`TxnClient::write`), or locks them first. After a
//! conflict it is retried until it commits, and its latency includes all attempts. The load generator uses our own client, whose
//! streams all workers share.

mod table;
mod worker;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use client::{ClientOptions, RawClient, TxnClient};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use self::table::{Alternating, Cell, Results};
use self::worker::{Method, Target, TxnWorker, Work};
use super::etcd::Etcd;
use super::suite::{Options, Report};
use crate::cluster::{Cluster, STORES};
use crate::load::{self, Sample, Worker as _};
use crate::process::{stolen, sub_dir, wait_for};

/// How often a disturbed measurement is repeated.
const RETAKES_MAX: usize = 4;

#[derive(clap::Args)]
pub struct Args {
    /// Do not measure etcd.
    #[arg(long)]
    no_etcd: bool,
    /// Measure only the cells whose printed name contains this text, such as `2 keys, 2 regions × 64` or `pessimistic`.
    #[arg(long)]
    only: Option<String>,
    #[command(flatten)]
    options: Options,
}

/// Runs the suite, and returns whether every goal was met.
pub fn run(args: &Args) -> Result<bool> {
    args.options.run("txn", async |dir| measure(args, dir).await)
}

async fn measure(args: &Args, dir: &Path) -> Result<Report> {
    let systems = Systems::start(args, dir).await?;
    let mut cells = table::cells(args.options.clients(), systems.etcd.is_some());
    cells.retain(|cell| args.only.as_ref().is_none_or(|only| cell.to_string().contains(only)));
    let mut results = Results::default();
    for round in 0..args.options.rounds() {
        let measure = async |cell| systems.undisturbed(cell, args).await;
        args.options.measure_round(round, &cells, &mut results.cells, measure).await?;
    }
    if results.cells.contains_key(&Cell::LONE_ONE_PHASE) {
        results.alternating = Some(systems.alternating(args, args.options.rounds() as u32).await?);
    }
    Ok(results.report())
}

/// The systems under test, which all run for the whole benchmark.
struct Systems {
    cluster: Cluster,
    txn: TxnClient,
    raw: RawClient,
    etcd: Option<Etcd>,
}

impl Systems {
    async fn start(args: &Args, dir: &Path) -> Result<Systems> {
        let binary = args.options.ferrite()?;
        let dir_of = |name| sub_dir(dir, name);
        let config = dir.join("config.toml");
        std::fs::write(&config, format!("[pd]\nsplit-txn-keys = [\"{}\"]\n", worker::SPLIT_KEY))?;
        let config = ["--config".to_owned(), config.display().to_string()];
        let cluster = Cluster::start_with(&binary, &dir_of("ferrite")?, &config).await?;
        let options = ClientOptions {
            connections: args.options.connections,
            ..ClientOptions::default()
        };
        let endpoint = [&cluster.pd_address];
        let txn = TxnClient::connect(&endpoint, options.clone()).await?;
        let raw = RawClient::connect(&endpoint, options).await?;
        wait_for(
            "a replica of each region on every store",
            Duration::from_secs(60),
            async || {
                let regions = txn.pd().scan_regions(Bytes::new(), Bytes::new(), 0).await?;
                let replicas = regions
                    .iter()
                    .map(|region| region.region.as_ref().map_or(0, |region| region.peers.len()));
                ensure!(
                    regions.len() == 2 && replicas.min() == Some(STORES),
                    "{} regions",
                    regions.len()
                );
                Ok(())
            },
        )
        .await?;
        let etcd = if args.no_etcd {
            None
        } else {
            Some(Etcd::start(&dir_of("etcd")?, args.options.connections).await?)
        };
        Ok(Systems { cluster, txn, raw, etcd })
    }

    /// Measures one client that switches between protocols every few milliseconds. Their latencies differ by less than the
    /// machine varies from second to second.
    async fn alternating(&self, args: &Args, rounds: u32) -> Result<Alternating> {
        const TURN: usize = 32;
        let targets = [
            Target::Raw(self.raw.clone()),
            Target::Stamped(self.raw.clone()),
            Target::Txn(self.txn.clone(), Method::OnePhase.options()),
        ];
        let mut workers = targets.map(|target| TxnWorker {
            target,
            work: Work::OneKey,
            value: args.options.value(),
        });
        let end = MonoTime::now() + args.options.plan().span * rounds * workers.len() as u32;
        // Run as a task, like the clients of the other cells.
        let measured = tokio::spawn(async move {
            let mut rng = SmallRng::seed_from_u64(end.0);
            let mut latencies = [(); 3].map(|()| Vec::new());
            while latencies[0].is_empty() || MonoTime::now() < end {
                for (worker, latencies) in workers.iter_mut().zip(&mut latencies) {
                    for _ in 0..TURN {
                        let begun = MonoTime::now();
                        worker.work(&mut rng).await?;
                        latencies.push(MonoTime::now().since(begun).as_micros() as u32);
                    }
                }
            }
            let [raw_put, stamped_put, one_phase] = latencies.map(|mut all| {
                all.sort_unstable();
                all[all.len() / 2]
            });
            Ok(Alternating {
                raw_put,
                stamped_put,
                one_phase,
            })
        });
        measured.await?
    }

    /// Measures a cell. If a goal depends on it and CPU steal time exceeded 5%, the measurement is repeated, whatever its result.
    async fn undisturbed(&self, cell: Cell, args: &Args) -> Result<Sample> {
        for _ in 0..if cell.is_judged() && !args.options.quick {
            RETAKES_MAX
        } else {
            0
        } {
            let (begun, before) = (MonoTime::now(), stolen());
            let sample = self.measure(cell, args).await?;
            let share = (stolen() - before).div_duration_f64(MonoTime::now().since(begun));
            if share <= 0.05 {
                return Ok(sample);
            }
            eprintln!("{cell}: repeating, because CPU steal time was {:.0} %", 100.0 * share);
        }
        self.measure(cell, args).await
    }

    async fn measure(&self, cell: Cell, args: &Args) -> Result<Sample> {
        let value = args.options.value();
        let worker = |target| TxnWorker {
            target,
            work: cell.work,
            value: value.clone(),
        };
        let own = |target: Target| (0..cell.clients).map(|_| worker(target.clone())).collect();
        let workers = match (cell.method, &self.etcd) {
            (Method::RawPut, _) => own(Target::Raw(self.raw.clone())),
            (Method::StampedPut, _) => own(Target::Stamped(self.raw.clone())),
            (Method::Etcd, Some(etcd)) => etcd
                .clients(cell.clients)
                .into_iter()
                .map(|client| worker(Target::Etcd(client)))
                .collect(),
            (Method::Etcd, None) => unreachable!("its cells are only made if it runs"),
            (method, _) => own(Target::Txn(self.txn.clone(), method.options())),
        };
        let cpu = || match &self.etcd {
            Some(etcd) if cell.method == Method::Etcd => etcd.cpu(),
            _ => self.cluster.cpu(),
        };
        let sample = load::measure_workers(workers, args.options.plan(), cpu).await;
        // Wait for background commits, so that they do not slow down the next cell.
        self.txn.settled().await;
        sample
    }
}
