//! The cost of thousands of idle regions, and the time to serve again after a restart. [`cluster`] measures three stores.

mod cluster;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use client::{ClientOptions, RawClient};
use test_cluster::{Cluster, Node};

use crate::cluster::launch;
use crate::process::wait_for;
use crate::report::{Goal, Origin};

/// The number of regions to which the goals apply.
const GOAL_REGIONS: usize = 10_000;
/// In percent of one core.
const CPU_MAX: f64 = 2.0;
const REGION_KIB_MAX: f64 = 16.0;
const RESTART_MS_MAX: f64 = 5_000.0;
/// The time limit for starting, and for all regions to hibernate.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub struct Args {
    /// Measure only the single store, or only the cluster of three.
    #[arg(long, value_enum)]
    only: Option<Part>,
    /// Number of regions in the cluster.
    #[arg(long, default_value_t = 30_000)]
    cluster_regions: usize,
    /// Numbers of regions on the single store.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 100, 1_000, 10_000, 30_000])]
    regions: Vec<usize>,
    /// Seconds for which CPU time is measured after all regions have hibernated.
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Directory for the data, on a real disk; removed at the end.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// The binary to measure.
    #[arg(long, env = "FERRITE_BIN", default_value = "target/release/ferrite")]
    ferrite: PathBuf,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Part {
    Single,
    Cluster,
}

/// The results for one number of regions.
struct Cost {
    regions: usize,
    start_ms: f64,
    /// The time from the first response until all regions hibernate.
    hibernate_s: f64,
    cpu_percent: f64,
    rss_bytes: u64,
    restart_ms: f64,
}

/// Runs the benchmark, and returns whether every goal was met.
pub fn run(args: &Args) -> Result<bool> {
    ensure!(
        !args.regions.is_empty() && args.cluster_regions > 0 && args.seconds > 0,
        "--regions, --cluster-regions and --seconds must be at least 1"
    );
    println!("{}", Origin::of(&args.dir).line());
    std::fs::create_dir_all(&args.dir)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let mut goals = Vec::new();
    if args.only != Some(Part::Cluster) {
        goals.extend(runtime.block_on(measure_single(args))?);
    }
    if args.only != Some(Part::Single) {
        let dir = tempfile::tempdir_in(&args.dir)?;
        goals.extend(runtime.block_on(cluster::measure(args, dir.path()))?);
    }
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(goals.iter().all(Goal::is_met))
}

async fn measure_single(args: &Args) -> Result<Vec<Goal>> {
    let mut costs: Vec<Cost> = Vec::new();
    for &regions in &args.regions {
        let dir = tempfile::tempdir_in(&args.dir)?;
        let cost = measure(args, dir.path(), regions).await?;
        let each = costs.first().map_or(0.0, |base| kib_each(base, &cost));
        println!(
            "{:>6} regions: first response after {:.0} ms, all hibernated {:.0} s later, {:.2}% of a core, {:.1} MiB in memory ({each:.1} KiB per additional region), responds {:.0} ms after a restart",
            cost.regions,
            cost.start_ms,
            cost.hibernate_s,
            cost.cpu_percent,
            cost.rss_bytes as f64 / 1048576.0,
            cost.restart_ms,
        );
        costs.push(cost);
    }
    let Some((base, at_goal_size)) = costs.first().zip(costs.iter().find(|cost| cost.regions == GOAL_REGIONS)) else {
        println!("no goal: --regions does not include {GOAL_REGIONS}");
        return Ok(Vec::new());
    };
    Ok(vec![
        Goal::at_most("idle_cpu_percent_10000", at_goal_size.cpu_percent, CPU_MAX),
        Goal::at_most("idle_kib_per_region_10000", kib_each(base, at_goal_size), REGION_KIB_MAX),
        Goal::at_most("restart_ms_10000", at_goal_size.restart_ms, RESTART_MS_MAX),
    ])
}

fn kib_each(base: &Cost, cost: &Cost) -> f64 {
    let more = cost.regions.saturating_sub(base.regions).max(1);
    (cost.rss_bytes as f64 - base.rss_bytes as f64) / 1024.0 / more as f64
}

async fn measure(args: &Args, dir: &Path, regions: usize) -> Result<Cost> {
    let keys: Vec<String> = (1..regions).map(|at| format!("\"{}\"", key(at))).collect();
    let config = dir.join("ferrite.toml");
    // Disable merges, which would combine these empty regions.
    std::fs::write(
        &config,
        format!("[pd]\nmerge-after = \"0s\"\nsplit-keys = [{}]\n", keys.join(",")),
    )?;
    let begin = MonoTime::now();
    let mut server = start(args, dir, &config)?;
    wait_until_serving(&mut server, regions, true).await?;
    let start_ms = millis_since(begin);
    let begin = MonoTime::now();
    wait_for("all regions to hibernate", TIMEOUT, async || {
        server.check_alive()?;
        tokio::time::sleep(Duration::from_millis(100)).await;
        let Counts { peers, hibernating, .. } = counts(&server.nodes[0])?;
        ensure!(peers == regions && hibernating == peers, "{hibernating} of {peers} do");
        Ok(())
    })
    .await?;
    let hibernate_s = millis_since(begin) / 1e3;
    let before = server.cpu();
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let used = server.cpu() - before;
    let rss_bytes = server.rss_bytes()?;
    drop(server);
    let begin = MonoTime::now();
    let mut server = start(args, dir, &config)?;
    wait_until_serving(&mut server, regions, false).await?;
    Ok(Cost {
        regions,
        start_ms,
        hibernate_s,
        cpu_percent: 100.0 * used.as_secs_f64() / args.seconds as f64,
        rss_bytes,
        restart_ms: millis_since(begin),
    })
}

fn millis_since(begin: MonoTime) -> f64 {
    MonoTime::now().since(begin).as_secs_f64() * 1e3
}

/// Returns the first key of a region.
fn key(region: usize) -> String {
    format!("idle/{region:08}")
}

/// Starts a server on new ports, with the data that `dir` already has.
fn start(args: &Args, dir: &Path, config: &Path) -> Result<Cluster> {
    launch(&args.ferrite, dir, &[format!("--config={}", config.display())]).spawn(&[test_cluster::Part::Both])
}

/// Waits until the first, middle and last region accept a write, or return what was written.
async fn wait_until_serving(server: &mut Cluster, regions: usize, write: bool) -> Result<()> {
    wait_for("the first answer", TIMEOUT, async || {
        server.check_alive()?;
        let client = RawClient::connect(&server.endpoints(), ClientOptions::default()).await?;
        for region in [0, regions / 2, regions - 1] {
            let key = key(region);
            if write {
                client.put(key, "value").await?
            } else {
                ensure!(client.get(key.clone()).await?.is_some(), "{key} is lost")
            }
        }
        Ok(())
    })
    .await
}

/// The regions of one store.
struct Counts {
    peers: usize,
    leaders: usize,
    hibernating: usize,
}

fn counts(store: &Node) -> Result<Counts> {
    let report: serde_json::Value = serde_json::from_str(&store.page("/status")?)?;
    let count = |name: &str| report["stores"][0][name].as_u64().with_context(|| format!("its {name}"));
    Ok(Counts {
        peers: count("regions")? as usize,
        leaders: count("leaders")? as usize,
        hibernating: count("hibernating")? as usize,
    })
}
