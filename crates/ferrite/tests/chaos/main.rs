//! Chaos on a real process: `kill -9`, true power cuts and a full disk under load, again and again.
//!
//! Writers number their values, and all keys are read after each fault. The history of that must be linearizable, with every byte as
//! written, and the store must serve reads of all regions and a write again within [`RESTART_WITHIN`]. By default the
//! runs are short; `cargo xtask cluster kill9`, `power-cut`, `disk-full`, `bank`, `elastic` and `network` make them long and optimised.

mod bank;
mod callers;
#[path = "../common/mod.rs"]
mod common;
mod disk;
mod elastic;
mod everything;
mod load;
mod network;
mod process;
mod value;

use std::fs::File;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use common::goal;
use disk::Disk;
use load::Load;
use process::Store;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// From the start of the process until it serves.
const RESTART_WITHIN: Duration = Duration::from_secs(2);
/// Load before a fault: sometimes hardly begun, sometimes long enough for the engine to be flushed.
const LOAD_MS: std::ops::Range<u64> = 20..700;
/// Room on the image beside what is preloaded.
const DISK_MIB: u64 = 4096;
/// A disk that is soon full.
const SMALL_DISK_MIB: u64 = 1024;
/// What a disk that fills up has left: less than the load writes in a second.
const ROOM_LEFT: u64 = 4 << 20;
/// How long the disk is kept full.
const FULL_FOR: Duration = Duration::from_secs(3);
/// The most and the least that a disk is filled by at once.
const FILL_CHUNK: u64 = 16 << 20;
const FILL_BLOCK: u64 = 4 << 10;

/// A way in which a store goes down at once.
trait Fault {
    fn name(&self) -> &'static str;
    /// Where the store keeps its data.
    fn data_dir(&self) -> std::path::PathBuf;
    /// Brings the store down without warning; its data can be opened again afterwards.
    fn strike(&mut self, store: Store) -> Result<()>;
}

struct Kill9(tempfile::TempDir);

impl Fault for Kill9 {
    fn name(&self) -> &'static str {
        "kill"
    }

    fn data_dir(&self) -> std::path::PathBuf {
        self.0.path().join("data")
    }

    fn strike(&mut self, mut store: Store) -> Result<()> {
        store.kill()
    }
}

struct PowerCut {
    disk: Disk,
    cuts: u64,
}

impl Fault for PowerCut {
    fn name(&self) -> &'static str {
        "cut"
    }

    fn data_dir(&self) -> std::path::PathBuf {
        self.disk.path().join("data")
    }

    /// The disk first: the process must not get a chance to write more than a machine without power could.
    fn strike(&mut self, mut store: Store) -> Result<()> {
        self.cuts += 1;
        if self.cuts.is_multiple_of(2) {
            // What tells how far the raft log was synced reaches the disk when the system likes, which may be at the last moment.
            File::open(self.data_dir().join("store/raft-log/SYNCED"))?.sync_data()?;
        }
        self.disk.cut()?;
        store.kill()?;
        drop(store);
        self.disk.unmount()?;
        self.disk.mount()
    }
}

/// The disk fills up. The store must stay up, and must not acknowledge what it cannot keep. It is killed while the disk is full.
struct DiskFull(Disk);

impl Fault for DiskFull {
    fn name(&self) -> &'static str {
        "fill"
    }

    fn data_dir(&self) -> std::path::PathBuf {
        self.0.path().join("data")
    }

    fn strike(&mut self, mut store: Store) -> Result<()> {
        let path = self.0.path().join("filler");
        let filler = File::create(&path).context("create the filler")?;
        fill(&filler, ROOM_LEFT).context("fill the disk")?;
        // What compaction frees while the store goes on is taken as well: the load alone need not outgrow it.
        store.keeps_running(FULL_FOR, || fill(&filler, 0).context("keep the disk full"))?;
        store.kill()?;
        std::fs::remove_file(&path).context("make room again")
    }
}

/// Lets `filler` take the whole disk but for `room` bytes. Blocks are reserved and not written, so nobody's sync waits for them.
fn fill(filler: &File, room: u64) -> Result<()> {
    let mut length = filler.metadata()?.len();
    let mut chunk = FILL_CHUNK;
    while chunk >= FILL_BLOCK {
        match rustix::fs::fallocate(filler, rustix::fs::FallocateFlags::empty(), length, chunk) {
            Ok(()) => length += chunk,
            Err(rustix::io::Errno::NOSPC) => chunk /= 2,
            Err(error) => return Err(error.into()),
        }
    }
    if room > 0 {
        filler.set_len(length.saturating_sub(room))?;
    }
    Ok(())
}

#[test]
fn kill9() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    must_survive(Kill9(dir), count("FERRITE_CHAOS_KILLS", 5));
}

#[test]
fn power_cut() {
    on_a_disk("FERRITE_CHAOS_CUTS", DISK_MIB, |disk| PowerCut { disk, cuts: 0 }, 3);
}

#[test]
fn disk_full() {
    on_a_disk("FERRITE_CHAOS_FULL", SMALL_DISK_MIB, DiskFull, 2);
}

/// Strikes as often as `variable` says, on a disk of the test's own.
fn on_a_disk<F: Fault>(variable: &str, mib: u64, fault: impl FnOnce(Disk) -> F, rounds: u64) {
    match Disk::create(mib + 3 * preload_mib()) {
        Ok(disk) => must_survive(fault(disk), count(variable, rounds)),
        // Asked for by name, it must run; as a part of all tests it may lack root or loop devices.
        Err(error) if std::env::var_os(variable).is_some() => panic!("no disk of its own: {error:#}"),
        Err(error) => testkit::skip_unsupported(&format!("no disk of its own: {error:#}")),
    }
}

fn must_survive(mut fault: impl Fault, rounds: u64) {
    let seed = count("FERRITE_CHAOS_SEED", u64::from(std::process::id()));
    let survived = runtime().block_on(survive(&mut fault, rounds, &mut StdRng::seed_from_u64(seed)));
    if let Err(error) = survived {
        panic!("{} (FERRITE_CHAOS_SEED={seed}): {error:?}", fault.name());
    }
}

/// Strikes `rounds` times, reading everything after each.
async fn survive(fault: &mut impl Fault, rounds: u64, random: &mut StdRng) -> Result<()> {
    let mut load = Load::default();
    let mut store = Store::start(&fault.data_dir())?;
    let mut hasty = store.serves(&[], RESTART_WITHIN * 5).await.context("first start")?;
    load.preload(&store.patient_client().await?, load::preloaded(preload_mib()))
        .await
        .context("load ahead of the faults")?;
    let mut restarts = Vec::new();
    for round in 1..=rounds {
        load.begin(&hasty);
        // Not a wait for something: how long the load runs before the fault is the random part of the test.
        tokio::time::sleep(Duration::from_millis(random.random_range(LOAD_MS))).await;
        fault.strike(store).with_context(|| format!("strike {round}"))?;
        load.end().await;

        let begin = MonoTime::now();
        store = Store::start(&fault.data_dir())?;
        hasty = store
            .serves(&load.some_keys(), RESTART_WITHIN * 5)
            .await
            .with_context(|| format!("restart {round}"))?;
        restarts.push(MonoTime::now().since(begin));
        let checked = load
            .read_back(&store.patient_client().await?, round)
            .await
            .with_context(|| format!("after {} {round}", fault.name()))?;
        eprintln!(
            "{} {round}: {checked} keys read, served after {:?}",
            fault.name(),
            restarts[restarts.len() - 1]
        );
    }
    load.check(&store.patient_client().await?).await?;
    store.kill()?;
    tell(fault.name(), &load, restarts)
}

/// One line per goal.
fn tell(name: &str, load: &Load, mut restarts: Vec<Duration>) -> Result<()> {
    restarts.sort_unstable();
    let (median, longest) = (restarts[restarts.len() / 2], restarts[restarts.len() - 1]);
    let (rounds, acknowledged) = (restarts.len(), load.acknowledged());
    eprintln!("{rounds} {name}s, {acknowledged} writes acknowledged; restart to serving: median {median:?}, longest {longest:?}");
    ensure!(
        acknowledged > rounds,
        "only {acknowledged} writes were acknowledged: nothing was tested"
    );
    goal(&format!("{name}_lost_writes"), 0.0, 0.0);
    let met = goal(
        &format!("{name}_restart_s"),
        longest.as_secs_f64(),
        RESTART_WITHIN.as_secs_f64(),
    );
    // Unoptimised and beside other tests the clock proves nothing; the optimised run is the one that counts.
    ensure!(met || cfg!(debug_assertions), "the store took {longest:?} to answer");
    Ok(())
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime")
}

fn preload_mib() -> u64 {
    count("FERRITE_CHAOS_PRELOAD_MIB", 0)
}

fn count(variable: &str, default: u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text
            .parse()
            .unwrap_or_else(|_| panic!("{variable} = {text}: wanted a number")),
        Err(_) => default,
    }
}
