//! `copr`: the CPU time per row of pushed-down queries, compared with a bare MVCC scan, TiDB's embedded unistore and DuckDB.
//!
//! One server holds compacted rows of seven columns. The bare scan reads the same files without decoding rows. unistore's figure
//! includes TiDB's SQL layer. DuckDB reads columns from memory on one thread.

pub mod orders;
mod store;

use std::collections::BTreeMap;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::Ts;
use copr::tipb::DagRequest;
use engine::kv::SnapshotRef;
use txn::mvcc::{BatchScanner, ReadOptions, Scan};

use crate::report::{Goal, Origin, Table};
use crate::spread::{self, ROUNDS, Spread};
use store::Store;

const POINT_READ_TIME: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub struct Args {
    #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(10..=1_000_000_000))]
    rows: u64,
    /// The most rows for unistore, which loads and scans them much more slowly.
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(1..))]
    unistore_rows: u64,
    /// A tidb-server binary. Without it, unistore is not measured.
    #[arg(long, env = "TIDB_SERVER")]
    tidb_server: Option<PathBuf>,
    /// A Python interpreter with the packages duckdb and PyMySQL.
    #[arg(long, default_value = "python3")]
    python: PathBuf,
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: PathBuf,
    /// The directory for copr.md and the temporary data.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
}

/// Nanoseconds per row, by query.
type Costs = BTreeMap<String, f64>;

pub fn run(args: &Args) -> Result<()> {
    std::fs::create_dir_all(&args.out)?;
    let dir = tempfile::tempdir_in(&args.out)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    eprintln!("loading {} rows", args.rows);
    let store = runtime.block_on(Store::load(&args.ferrite, dir.path(), args.rows))?;
    let ferrite = runtime.block_on(query_costs(&store, args.rows))?;
    let [_, _, (_, group_by), _] = orders::queries();
    let small = runtime.block_on(memory_growth_mib(&store, &group_by, args.rows / 10))?;
    let large = runtime.block_on(memory_growth_mib(&store, &group_by, args.rows))?;
    let [alone, with_scan] = runtime.block_on(point_read_micros(&store, &group_by, args.rows))?;
    let bare = store.read_offline(|snapshot| bare_scan_cost(&snapshot, args.rows))?;
    let duckdb = peer_costs(args, args.rows, None)?;
    let unistore_rows = args.rows.min(args.unistore_rows);
    let unistore = args
        .tidb_server
        .as_deref()
        .map(|tidb| peer_costs(args, unistore_rows, Some(tidb)))
        .transpose()?;

    let mut table = Table::new(&["CPU ns per row", "Ferrite", "Bare MVCC scan", "unistore", "DuckDB"]);
    let mut goals = Vec::new();
    for (name, cost) in ferrite {
        let unistore = unistore.as_ref().map(|costs| costs[name]);
        let peers = [unistore, Some(duckdb[name])].map(|cost| cost.map_or("not measured".to_owned(), spread::number));
        table.row(
            [name.to_owned(), cost.to_string(), bare.to_string()]
                .into_iter()
                .chain(peers)
                .collect(),
        );
        let name = name.replace('-', "_");
        goals.push(Goal::at_most(format!("{name}_vs_scan"), cost.median / bare.median, 2.0));
        goals.extend(unistore.map(|other| Goal::at_least(format!("{name}_speedup_vs_unistore"), other / cost.median, 8.0)));
    }
    goals.push(Goal::at_most("point_read_p99_with_scan", with_scan / alone, 2.0));
    let results = format!(
        "{}; {} rows, {unistore_rows} for unistore.\n\n{}\n\
         The group-by raises the server's peak memory by {small:.1} MiB over a tenth of the rows, and by {large:.1} MiB over all.\n\
         The p99 of point reads is {alone:.0} µs alone, and {with_scan:.0} µs while the group-by runs.\n",
        Origin::of(dir.path()).line(),
        args.rows,
        table.markdown()
    );
    println!("{results}");
    goals.iter().for_each(|goal| println!("{}", goal.line()));
    Ok(std::fs::write(args.out.join("copr.md"), results)?)
}

/// Counts the CPU time of the whole server process.
async fn query_costs(store: &Store, rows: u64) -> Result<BTreeMap<&'static str, Spread>> {
    let mut times = BTreeMap::<_, Vec<_>>::new();
    for _ in 0..ROUNDS {
        for (name, plan) in orders::queries() {
            let before = store.server.cpu();
            store.query(&plan, rows).await?;
            times.entry(name).or_default().push(store.server.cpu() - before);
        }
    }
    Ok(times.into_iter().map(|(name, times)| (name, per_row(&times, rows))).collect())
}

async fn memory_growth_mib(store: &Store, plan: &DagRequest, rows: u64) -> Result<f64> {
    let before = store.server.rss_bytes()?;
    let (mut peak, mut query) = (before, std::pin::pin!(store.query(plan, rows)));
    loop {
        tokio::select! {
            done = &mut query => return done.map(|()| (peak - before) as f64 / f64::from(1 << 20)),
            () = tokio::time::sleep(Duration::from_millis(1)) => peak = peak.max(store.server.rss_bytes()?),
        }
    }
}

/// The p99 without and with a concurrent query.
async fn point_read_micros(store: &Store, plan: &DagRequest, rows: u64) -> Result<[f64; 2]> {
    let alone = store.point_read_p99(POINT_READ_TIME).await?;
    let mut reads = std::pin::pin!(store.point_read_p99(POINT_READ_TIME));
    loop {
        tokio::select! {
            with_scan = &mut reads => return Ok([alone, with_scan?].map(|time| time.as_secs_f64() * 1e6)),
            done = store.query(plan, rows) => done?,
        }
    }
}

/// Visits each visible pair without decoding it.
fn bare_scan_cost(snapshot: &SnapshotRef, rows: u64) -> Result<Spread> {
    let own_cpu = || testkit::process::cpu(std::process::id()).context("read this process's CPU time");
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        let (before, mut read) = (own_cpu()?, 0);
        let scan = Scan {
            reverse: false,
            key_only: false,
        };
        let mut scanner = BatchScanner::new(
            snapshot.clone(),
            vec![Default::default()],
            scan,
            ReadOptions::snapshot(Ts::MAX),
        );
        let mut visit = |key: &[u8], value: &[u8], _| {
            black_box((key, value));
            read += 1;
            true
        };
        while scanner.read(&mut visit)? {}
        ensure!(read == rows, "the bare scan read {read} of {rows} rows");
        times.push(own_cpu()? - before);
    }
    Ok(per_row(&times, rows))
}

/// Measures unistore if `tidb` is given, and otherwise DuckDB.
fn peer_costs(args: &Args, rows: u64, tidb: Option<&Path>) -> Result<Costs> {
    let mut command = Command::new(&args.python);
    command
        .args(["-c", include_str!("../../copr_peers.py"), &rows.to_string()])
        .args(tidb);
    let output = command.stderr(Stdio::inherit()).output().context("start Python")?;
    ensure!(output.status.success(), "copr_peers.py failed: see above");
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn per_row(times: &[Duration], rows: u64) -> Spread {
    Spread::of(times.iter().map(|time| time.as_nanos() as f64 / rows as f64)).expect("there is a round")
}
