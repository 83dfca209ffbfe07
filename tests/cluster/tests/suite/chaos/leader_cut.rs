//! Power cuts of a whole cluster while the leader acknowledges writes that only its followers have synced.
//!
//! All nodes share one disk. The leader's Raft log hangs shortly before the cut, and its engine keeps syncing. The leader
//! therefore restarts with more applied than its log has, and the followers' logs must hold every acknowledged write.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use client::{ClientOptions, RawClient};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use test_cluster::{Cluster, Launch, Part, TIMEOUT};

use crate::chaos::disk::Disk;
use crate::chaos::everything::sync_delays::{HUNG, SyncDelays};
use crate::chaos::load::{self, Load};
use crate::chaos::{DISK_MIB, count, runtime, with_disk};

const CUTS: &str = "FERRITE_CHAOS_CUTS";
const CONFIG: &str = "[raft]\nflush-interval = \"200ms\"\n";
/// How long the leader's log hangs before the cut. After 5 s, the store would give up its leaderships.
const HANG_MS: std::ops::Range<u64> = 100..1500;
/// The deadline of the writers, which end when it expires after a cut.
const DEADLINE: Duration = Duration::from_secs(3);
/// A run with this many cuts must have found an engine ahead of its log.
const CUTS_FOR_COVERAGE: u64 = 10;
const CONTINUED_LOG: &str = "continue the raft log after the applied index";

#[test]
#[ignore = "slow: a campaign that occupies the machine"]
fn power_cut() {
    with_disk(CUTS, DISK_MIB, |mut disk| {
        let seed = count("FERRITE_CHAOS_SEED", 1);
        let survived = runtime().block_on(survive(&mut disk, count(CUTS, 1), &mut StdRng::seed_from_u64(seed)));
        if let Err(error) = survived {
            panic!("FERRITE_CHAOS_SEED={seed}: {error:?}");
        }
    });
}

async fn survive(disk: &mut Disk, cuts: u64, random: &mut StdRng) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let delays = SyncDelays::build(dir.path())?;
    let mut cluster = start(disk, dir.path(), &delays)?;
    let mut load = Load::default();
    load.read_back(&connect(&cluster, TIMEOUT).await?, 0).await?;
    for cut in 1..=cuts {
        let before = load.acknowledged();
        load.begin(&connect(&cluster, DEADLINE).await?);
        cluster.wait_until("a write is acknowledged", || load.acknowledged() > before)?;
        let log_dir = cluster.nodes[leader(&cluster)?].data_dir().join("store/raft-log");
        delays.set(&[(log_dir, HUNG)])?;
        // This sleep is not waiting for a condition: it randomizes the moment of the fault.
        tokio::time::sleep(Duration::from_millis(random.random_range(HANG_MS))).await;

        disk.cut(&Vec::from_iter(cluster.nodes.iter().map(|node| node.pid())))?;
        cluster.nodes.iter_mut().for_each(|node| node.kill());
        delays.set(&[])?;
        disk.unmount()?;
        disk.mount()?;
        load.end().await;

        cluster.start_all();
        let read = load.read_back(&connect(&cluster, TIMEOUT).await?, cut).await;
        read.with_context(|| format!("after cut {cut}"))?;
    }
    load.check(&connect(&cluster, TIMEOUT).await?).await?;
    ensure!(
        cuts < CUTS_FOR_COVERAGE || has_continued_a_log(dir.path())?,
        "no leader restarted ahead of its log: nothing was tested"
    );
    Ok(())
}

/// Starts PD and three stores on `disk`. Their configuration and their logs are in `dir`.
fn start(disk: &Disk, dir: &Path, delays: &SyncDelays) -> Result<Cluster> {
    let (mut launch, config) = (Launch::for_tests(&[]), dir.join("config.toml"));
    let of_all_tests = launch.config.as_ref().map(std::fs::read_to_string).transpose()?;
    std::fs::write(&config, of_all_tests.unwrap_or_default() + CONFIG)?;
    (launch.config, launch.wrapper) = (Some(config.into()), delays.wrapper());
    launch.dir = Some(dir.to_owned());
    let mut cluster = launch.stopped(&[Part::Pd, Part::Store, Part::Store, Part::Store])?;
    for (number, node) in cluster.nodes.iter_mut().enumerate() {
        node.set_data_dir(&disk.path().canonicalize()?.join(format!("node-{number}")));
    }
    cluster.start_all();
    cluster.must_be_replicated();
    Ok(cluster)
}

/// Returns the node that leads the writers' region, as far as PD knows.
fn leader(cluster: &Cluster) -> Result<usize> {
    let mut found = None;
    cluster.wait_until("the writers' region has a leader", || {
        let region = cluster.ctl_json(&["region", "--raw", "--key", &load::key(0)]).pop();
        let store = region.and_then(|region| region["leader"].as_u64());
        let leads = |node: &usize| Some(cluster.nodes[*node].store_id()) == store;
        found = cluster.stores().into_iter().find(leads);
        found.is_some()
    })?;
    found.context("no leader")
}

/// Searches the logs of the processes in `dir`.
fn has_continued_a_log(dir: &Path) -> Result<bool> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|it| it == "log") && std::fs::read_to_string(&path)?.contains(CONTINUED_LOG) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns a client that does not retry writes with an unknown outcome.
async fn connect(cluster: &Cluster, deadline: Duration) -> Result<RawClient> {
    let options = ClientOptions {
        deadline,
        ..ClientOptions::default()
    };
    Ok(RawClient::connect(&cluster.endpoints(), options).await?)
}
