//! Chaos tests on real processes: repeated `kill -9`, power cuts and full disks under load.
//!
//! Writers number their values, and all keys are read after each fault. The history must be linearizable, and every value must be
//! intact. The store must serve a write and reads of all regions again within [`RESTART_WITHIN`]. The runs are short by default.
//! `cargo xtask cluster kill9`, `power-cut`, `disk-full`, `bank`, `watch`, `elastic` and `network` run them for longer with an optimized
//! build.

mod bank;
mod callers;
mod cut_off;
mod disk;
mod elastic;
pub mod everything;
mod isolation;
mod leader_cut;
mod load;
mod model;
mod namespaces;
mod network;
mod process;
mod relays;
pub mod value;
mod watch;

use std::fs::File;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use cluster_tests::goal;
use disk::Disk;
use load::Load;
use process::Store;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The limit on the time from process start to serving requests.
const RESTART_WITHIN: Duration = Duration::from_secs(2);
/// How long the load runs before a fault. The range covers a load that has barely started, and one long enough to flush the
/// engine.
const LOAD_MS: std::ops::Range<u64> = 20..700;
/// The size of the disk image, in addition to the preloaded data.
const DISK_MIB: u64 = 4096;
/// The size of the image for the disk-full test.
const SMALL_DISK_MIB: u64 = 1024;
/// The free space that is left when the disk is first filled. The load writes more than this in a second.
const FREE_BYTES_LEFT: u64 = 4 << 20;
/// How long the disk is kept full.
const FULL_FOR: Duration = Duration::from_secs(3);
/// The largest and the smallest allocation used to fill a disk.
const FILL_CHUNK: u64 = 16 << 20;
const FILL_BLOCK: u64 = 4 << 10;

/// A way to crash a store.
trait Fault {
    fn name(&self) -> &'static str;
    /// Returns the store's data directory.
    fn data_dir(&self) -> std::path::PathBuf;
    /// Crashes the store without warning. Afterwards its data can be opened again.
    fn inject(&mut self, store: Store) -> Result<()>;
}

struct Kill9(tempfile::TempDir);

impl Fault for Kill9 {
    fn name(&self) -> &'static str {
        "kill"
    }

    fn data_dir(&self) -> std::path::PathBuf {
        self.0.path().join("data")
    }

    fn inject(&mut self, mut store: Store) -> Result<()> {
        store.kill();
        Ok(())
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

    fn inject(&mut self, mut store: Store) -> Result<()> {
        self.cuts += 1;
        if self.cuts.is_multiple_of(2) {
            // The kernel may write back the Raft log's sync marker at any time, including just before the power fails.
            File::open(self.data_dir().join("store/raft-log/SYNCED"))?.sync_data()?;
        }
        self.disk.cut(&[store.pid()])?;
        store.kill();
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

    fn inject(&mut self, mut store: Store) -> Result<()> {
        let path = self.0.path().join("filler");
        let filler = File::create(&path).context("create the filler")?;
        fill(&filler, FREE_BYTES_LEFT).context("fill the disk")?;
        // Also take the space that compaction frees, because the load alone might not use it up.
        store.keeps_running(FULL_FOR, || fill(&filler, 0).context("keep the disk full"))?;
        store.kill();
        std::fs::remove_file(&path).context("free the disk space")
    }
}

/// Extends `filler` until only `room` bytes are free. The blocks are allocated but not written, so no sync has to wait for them.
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
#[ignore = "slow: a campaign that occupies the machine"]
fn disk_full() {
    on_a_disk("FERRITE_CHAOS_FULL", SMALL_DISK_MIB, DiskFull, 2);
}

/// Injects a fault on a dedicated disk. The environment variable `variable` overrides the number of rounds.
fn on_a_disk<F: Fault>(variable: &str, mib: u64, fault: impl FnOnce(Disk) -> F, rounds: u64) {
    with_disk(variable, mib + 3 * preload_mib(), |disk| {
        must_survive(fault(disk), count(variable, rounds));
    });
}

/// Runs a test on a dedicated disk, if this machine can create one.
fn with_disk(variable: &str, mib: u64, test: impl FnOnce(Disk)) {
    // An explicitly requested run must not be skipped.
    if std::env::var_os(variable).is_some() || testkit::has_or_skip(testkit::Capability::LoopDevices) {
        test(Disk::create(mib).expect("create a disk, which requires root and loop devices"));
    }
}

fn must_survive(mut fault: impl Fault, rounds: u64) {
    let seed = count("FERRITE_CHAOS_SEED", 1);
    let survived = runtime().block_on(survive(&mut fault, rounds, &mut StdRng::seed_from_u64(seed)));
    if let Err(error) = survived {
        panic!("{} (FERRITE_CHAOS_SEED={seed}): {error:?}", fault.name());
    }
}

/// Injects the fault `rounds` times, and reads the data back after each.
async fn survive(fault: &mut impl Fault, rounds: u64, random: &mut StdRng) -> Result<()> {
    let mut load = Load::default();
    let mut store = Store::start(&fault.data_dir())?;
    let mut impatient = store.serves(&[], RESTART_WITHIN * 5).await.context("first start")?;
    load.preload(&store.client_with_long_deadline().await?, load::preloaded(preload_mib()))
        .await
        .context("load ahead of the faults")?;
    let mut restarts = Vec::new();
    for round in 1..=rounds {
        load.begin(&impatient);
        // This sleep is not waiting for a condition: it randomizes the moment of the fault.
        tokio::time::sleep(Duration::from_millis(random.random_range(LOAD_MS))).await;
        fault.inject(store).with_context(|| format!("strike {round}"))?;
        load.end().await;

        let begin = MonoTime::now();
        store = Store::start(&fault.data_dir())?;
        impatient = store
            .serves(&load.some_keys(), RESTART_WITHIN * 5)
            .await
            .with_context(|| format!("restart {round}"))?;
        restarts.push(MonoTime::now().since(begin));
        let checked = load
            .read_back(&store.client_with_long_deadline().await?, round)
            .await
            .with_context(|| format!("after {} {round}", fault.name()))?;
        eprintln!(
            "{} {round}: {checked} keys read, served after {:?}",
            fault.name(),
            restarts[restarts.len() - 1]
        );
    }
    load.check(&store.client_with_long_deadline().await?).await?;
    store.kill();
    report_goals(fault.name(), &load, restarts)
}

/// Prints one line per goal, and checks the goals.
fn report_goals(name: &str, load: &Load, mut restarts: Vec<Duration>) -> Result<()> {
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
    // Timing is enforced only in optimized builds, because debug builds run slowly and alongside other tests.
    ensure!(met || !test_cluster::is_optimized(), "the store took {longest:?} to answer");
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
            .unwrap_or_else(|_| panic!("{variable} = {text}: expected a number")),
        Err(_) => default,
    }
}
