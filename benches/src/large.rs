//! `ferrite-bench large`: a cluster with ten times more data than memory serves verified load while an operator works on it.
//!
//! The load runs throughout the loss and replacement of a store, a rolling restart, a backup, the deletion of half of the data, and
//! the restore of that half. A failed request or a wrong value ends the run.

mod load;
mod rows;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{ByteSize, MonoTime};
use clap::ValueEnum;

use self::load::Load;
use self::rows::{Half, Rows};
use crate::compare::cluster::MemoryLimit;
use crate::database::{Database, KEYSPACE, REPLICAS, TIMEOUT, poll, wait_until_ready};
use crate::process::{disk_bytes, io_counter};
use crate::values::{Kind, Values};

/// The node whose disk is lost.
const LOST: usize = 1;
const PHASE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The time for which the load is measured alone, before the first phase.
const CALM: Duration = Duration::from_secs(20);
/// After half of the data is deleted, the disks must shrink to this share by themselves.
const SHARE_AFTER_DELETION: f64 = 0.65;

#[derive(clap::Args)]
pub struct Args {
    /// The size of all replicas on disk. The run needs about twice as much free space.
    #[arg(long, default_value = "20GiB")]
    size: ByteSize,
    /// The memory of all servers together, including their page cache; with cgroup v2, of each one. The limit requires root.
    #[arg(long, default_value = "2GiB")]
    memory: ByteSize,
    /// The load continues after the last phase until it has run this long.
    #[arg(long, default_value = "1h")]
    duration: base::TimeSpan,
    /// Puts per second. Each follows a get that verifies the old value.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// What the values contain.
    #[arg(long, default_value = "random")]
    values: Kind,
    /// The size of a value.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u16).range(16..=16_384))]
    value_bytes: u16,
    /// Stop after this phase.
    #[arg(long, default_value = "restore")]
    until: Phase,
    /// Directory for all data, on a real disk. The data is removed afterwards.
    #[arg(long, default_value = "target")]
    dir: PathBuf,
    /// The `ferrite` binary to measure.
    #[arg(long, env = "FERRITE_BIN", default_value = "target/release/ferrite")]
    ferrite: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd, ValueEnum)]
enum Phase {
    Calm,
    Loss,
    Repair,
    Restart,
    Backup,
    Deletion,
    Restore,
}

pub async fn run(args: &Args) -> Result<()> {
    let limit = MemoryLimit::create(args.memory)?;
    // Each of the four processes would otherwise assume that it has all of the memory.
    let config = format!("[server]\nmemory-limit = \"{}B\"\n", args.memory.0 / (REPLICAS as u64 + 1));
    let mut database = Database::start(&args.ferrite, &args.dir, REPLICAS, &config, &limit.wrapper).await?;
    let outcome = exercise(args, &mut database).await;
    outcome.inspect_err(|_| eprintln!("{}", database.processes.logs()))
}

async fn exercise(args: &Args, database: &mut Database) -> Result<()> {
    let (mut rows, began) = (
        Rows::new(database, Values::new(args.values, args.value_bytes.into())),
        MonoTime::now(),
    );
    while engine_bytes(database).await? < args.size.0 {
        rows.grow().await.context("load the data")?;
    }
    let (stored, regions) = (mib(engine_bytes(database).await?), database.regions().await?.len());
    let values = mib(2 * rows.per_half() * u64::from(args.value_bytes));
    println!(
        "loaded {values:.0} MiB of values in {:.0} s: {stored:.0} MiB on disk, {regions} regions",
        seconds_since(began)
    );

    let (load, lost) = (Load::new(&rows), database.processes.nodes[LOST].store_id());
    let phases = async {
        let end = MonoTime::now() + args.duration.0;
        for &phase in Phase::value_variants().iter().filter(|phase| **phase <= args.until) {
            let began = MonoTime::now();
            let result = run_phase(phase, database, &rows, lost)
                .await
                .with_context(|| format!("{phase:?}"))?;
            println!("{phase:?}, {:.0} s: {result}; {}", seconds_since(began), load.take_report());
        }
        if MonoTime::now() < end {
            tokio::time::sleep(end.since(MonoTime::now())).await;
            println!("Afterwards: {}", load.take_report());
        }
        load.stop();
        Ok(())
    };
    tokio::try_join!(load.run(args.rate), phases)?;

    rows.verify(Half::Kept, |row| load.version(row)).await?;
    database.ctl("region --compare").await?;
    let peaks = Vec::from_iter(database.running().map(test_cluster::Node::peak_memory_mib));
    println!("all rows and replicas are right; peak memory of PD and the stores: {peaks:?} MiB");
    Ok(())
}

async fn run_phase(phase: Phase, database: &mut Database, rows: &Rows, lost: u64) -> Result<String> {
    match phase {
        Phase::Calm => {
            tokio::time::sleep(CALM).await;
            Ok("only the load".to_owned())
        }
        Phase::Loss => lose_store(database, lost).await,
        Phase::Repair => replace_store(database, lost).await,
        Phase::Restart => restart_each(database).await,
        Phase::Backup => {
            database
                .ctl(&format!("backup create --keyspace {KEYSPACE} --to ./backup"))
                .await?;
            Ok("all data".to_owned())
        }
        Phase::Deletion => delete_half(database, rows).await,
        Phase::Restore => {
            let (began, prefix) = (MonoTime::now(), Half::Deleted.prefix());
            database
                .ctl(&format!(
                    "restore --keyspace {KEYSPACE} --prefix {prefix} --from ./backup --yes"
                ))
                .await?;
            let seconds = seconds_since(began);
            rows.verify(Half::Deleted, |_| 0).await?;
            Ok(format!("restored the deleted half in {seconds:.0} s, and verified it"))
        }
    }
}

async fn lose_store(database: &mut Database, id: u64) -> Result<String> {
    let lost = &mut database.processes.nodes[LOST];
    lost.kill();
    let dir = lost.data_dir().to_owned();
    tokio::task::spawn_blocking(|| std::fs::remove_dir_all(dir)).await??;
    poll("the store's removal", TIMEOUT, async || {
        database.ctl(&format!("store remove {id} --yes")).await
    })
    .await?;
    Ok("killed and removed a store".to_owned())
}

async fn replace_store(database: &mut Database, id: u64) -> Result<String> {
    let new = database.processes.add_store().process()?.id();
    database.wait_until_replicated(Some(id), PHASE_TIMEOUT).await?;
    Ok(format!("the new store wrote {:.0} MiB", mib(io_counter(new, "wchar")?)))
}

async fn restart_each(database: &mut Database) -> Result<String> {
    for at in 0..database.processes.nodes.len() {
        let node = &database.processes.nodes[at];
        if node.process().is_err() {
            continue;
        }
        // PD has only one member, so it is never safe to stop.
        if at > 0 {
            database.ctl(&format!("safe-to-stop {} --wait 10m", node.addr)).await?;
        }
        database.stop(at).await?;
        database.processes.nodes[at].try_start()?;
        wait_until_ready(&mut database.processes.nodes[at]).await?;
    }
    database.wait_until_replicated(None, PHASE_TIMEOUT).await?;
    Ok("PD and each store".to_owned())
}

async fn delete_half(database: &Database, rows: &Rows) -> Result<String> {
    let before = mib(engine_bytes(database).await?);
    rows.delete(Half::Deleted).await?;
    // GC must not pass the transactions of the load.
    tokio::time::sleep(Duration::from_secs(60)).await;
    database.ctl("gc advance --keep 60s --yes").await?;
    poll("the space to be freed", PHASE_TIMEOUT, async || {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let after = mib(engine_bytes(database).await?);
        let change = format!("from {before:.0} to {after:.0} MiB on disk");
        ensure!(after <= SHARE_AFTER_DELETION * before, change);
        Ok(change)
    })
    .await
}

/// Returns the size of the stores' engines, which excludes their Raft logs and ballast.
async fn engine_bytes(database: &Database) -> Result<u64> {
    // A listing fails if a compaction deletes a file meanwhile.
    let sum = async || {
        database
            .running_stores()
            .map(|store| disk_bytes(&store.data_dir().join("store/engine")))
            .sum()
    };
    poll("the size of the files", TIMEOUT, sum).await
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

fn seconds_since(began: MonoTime) -> f64 {
    MonoTime::now().since(began).as_secs_f64()
}
