//! Injects one fault at a time, and heals it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};

use super::{RECOVERY_TIMEOUT, RETRY_INTERVAL, Run};
use crate::common::{Cluster, Node};
use crate::disk::Disk;

const DISK_MIB: u64 = 1024;

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillStore,
    KillPd,
    KillAll,
    Pause,
    FullDisk,
    BitFlip,
}

pub struct Faults {
    random: StdRng,
    /// The disk of each store, in the order of [`Cluster::stores`]. Empty on a machine that cannot mount images.
    disks: Vec<Disk>,
    /// The rest of the current round. Each round has every fault once, in random order.
    pending: Vec<Fault>,
    rounds_started: u64,
}

impl Faults {
    /// Puts each store of a stopped cluster on a disk of its own.
    pub fn new(cluster: &Cluster, seed: u64) -> Result<Faults> {
        let disks: Result<Vec<Disk>> = cluster.stores().iter().map(|_| Disk::create(DISK_MIB)).collect();
        let disks = disks.unwrap_or_else(|error| {
            testkit::skip_unsupported(&format!("full disks are not tested: {error:#}"));
            Vec::new()
        });
        for (store, disk) in cluster.stores().into_iter().zip(&disks) {
            let data_dir = disk.path().join("data");
            fs::create_dir(&data_dir)?;
            std::os::unix::fs::symlink(data_dir, cluster.nodes[store].data_dir())?;
        }
        Ok(Faults {
            random: StdRng::seed_from_u64(seed),
            disks,
            pending: Vec::new(),
            rounds_started: 0,
        })
    }

    pub fn has_injected_all(&self) -> bool {
        self.rounds_started > u64::from(!self.pending.is_empty())
    }

    /// Lets the cluster run for a moment, injects the next fault, and heals it. Fails if a process has exited by itself.
    pub async fn inject(&mut self, cluster: &mut Cluster, run: &Run) -> Result<()> {
        self.sleep(1000..4000).await;
        let fault = self.next_fault();
        let stores = cluster.stores();
        let victim = self.random.random_range(0..stores.len());
        let store = stores[victim];
        eprintln!("{fault:?}, store on node {store}");
        match fault {
            Fault::KillStore => self.restart(&mut cluster.nodes[store..=store]).await,
            Fault::KillPd => self.restart(&mut cluster.nodes[..1]).await,
            Fault::KillAll => self.restart(&mut cluster.nodes).await,
            Fault::Pause => {
                let node = cluster.nodes.choose(&mut self.random).expect("the cluster has nodes");
                node.pause();
                self.sleep(500..4000).await;
                node.resume();
            }
            Fault::FullDisk => self.fill_disk(victim, &mut cluster.nodes[store]).await?,
            Fault::BitFlip => self.flip_bit(&mut cluster.nodes[store], run).await?,
        }
        cluster.nodes.iter_mut().for_each(Node::must_be_ready);
        run.record(match fault {
            Fault::KillStore | Fault::KillPd | Fault::KillAll => "kill",
            Fault::Pause => "pause",
            Fault::FullDisk => "full disk",
            Fault::BitFlip => "bit flip",
        });
        Ok(())
    }

    fn next_fault(&mut self) -> Fault {
        if self.pending.is_empty() {
            self.pending = vec![Fault::KillStore, Fault::KillPd, Fault::KillAll, Fault::Pause, Fault::BitFlip];
            self.pending.extend(self.disks.first().map(|_| Fault::FullDisk));
            self.pending.shuffle(&mut self.random);
            self.rounds_started += 1;
        }
        self.pending.pop().expect("a round has faults")
    }

    async fn restart(&mut self, nodes: &mut [Node]) {
        // A kill would hide that a process had already exited.
        nodes.iter_mut().for_each(Node::must_be_ready);
        nodes.iter_mut().for_each(Node::kill);
        self.sleep(0..3000).await;
        nodes.iter_mut().for_each(Node::start);
    }

    /// Takes every free block of a disk, including those that the store frees. Sometimes the store also restarts.
    async fn fill_disk(&mut self, disk: usize, node: &mut Node) -> Result<()> {
        let path = self.disks[disk].path().join("filler");
        let filler = File::create(&path)?;
        let restart_at = self.random.random_range(0..40);
        for step in 0..20 {
            crate::fill(&filler, 0)?;
            if step == restart_at {
                node.kill();
                node.start();
            }
            self.sleep(100..400).await;
        }
        Ok(fs::remove_file(path)?)
    }

    /// Flips a bit in an SST, and waits until the store has dropped the file, so that no region loses two replicas at once.
    /// Sometimes the store is killed during the repair.
    async fn flip_bit(&mut self, node: &mut Node, run: &Run) -> Result<()> {
        let deadline = MonoTime::now() + RECOVERY_TIMEOUT;
        let store = node.store_id().to_string();
        let compact = ["compact", "--store", &store];
        let path = loop {
            let ssts = ssts(node.data_dir())?;
            // A compaction may delete the file at any time.
            match ssts.choose(&mut self.random) {
                Some(path) if flip_random_bit(path, &mut self.random).is_ok() => break path.clone(),
                _ => ensure!(MonoTime::now() < deadline, "store {store} has no SST"),
            }
            run.ctl(&compact).await?;
        };
        self.sleep(0..2000).await;
        let mut should_restart = self.random.random_ratio(1, 3);
        while path.exists() {
            ensure!(MonoTime::now() < deadline, "{} was not repaired", path.display());
            // A compaction reads every block, so it finds the corruption if no client has.
            run.ctl(&compact).await?;
            if std::mem::take(&mut should_restart) {
                self.restart(std::slice::from_mut(node)).await;
            }
            node.must_be_ready();
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        run.ctl_until_success(&["rule", "check"]).await
    }

    async fn sleep(&mut self, milliseconds: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.random.random_range(milliseconds))).await;
    }
}

/// Lists the SSTs of replicated data. The store's own records in `local` have no other copy from which to repair them.
fn ssts(data_dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for family in fs::read_dir(data_dir.join("store/engine")).context("list the engine's files")? {
        let family = family?;
        if family.file_name() == "local" {
            continue;
        }
        for entry in fs::read_dir(family.path().join("tables")).into_iter().flatten() {
            paths.push(entry?.path());
        }
    }
    Ok(paths)
}

fn flip_random_bit(path: &Path, random: &mut StdRng) -> Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    ensure!(length > 0, "the file is empty");
    let (offset, mut byte) = (random.random_range(0..length), [0]);
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1 << random.random_range(0..8);
    file.write_all_at(&byte, offset)?;
    eprintln!("flipped a bit at {offset} of {length} in {}", path.display());
    Ok(())
}
