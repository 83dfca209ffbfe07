//! The cluster with its disks and its network, and the means to put them into the state that a set of faults describes.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::fs::FallocateFlags;
use test_cluster::{Cluster, Host, Launch, Node, Part};

use super::balancer::Backend;
use super::damage;
use super::plan::{Active, Fault, PD, Shape};
use super::sync_delays::{HUNG, SyncDelays};
use crate::chaos::disk::Disk;
use crate::chaos::network::lan::Lan;

const DISK_MIB: u64 = 1024;
/// Half of the configured `server.disk-reserve`.
const ALMOST_FULL_FREE_BYTES: u64 = 32 << 20;
const SLOW: Duration = Duration::from_millis(400);

pub struct Testbed {
    /// Declared first, so that the processes end before their disks are unmounted.
    pub cluster: Cluster,
    pub shape: Shape,
    /// The stores' entry ports, if they have any.
    pub entries: Vec<Backend>,
    /// The disk of each store, with the file that fills it. Empty on a machine that cannot mount images.
    disks: Vec<(File, Disk)>,
    lan: Option<Lan>,
    delays: SyncDelays,
    dir: PathBuf,
    active: Active,
}

impl Testbed {
    /// Starts a cluster that logs to the canonical path `dir`. Only a test in private namespaces may set `has_namespaces`.
    pub fn start(shape: Shape, args: &[&str], dir: &Path, has_namespaces: bool, has_entries: bool) -> Result<Testbed> {
        let parts = [
            vec![Part::Pd],
            vec![Part::Store; shape.stores],
            vec![Part::Pd; shape.members - 1],
        ]
        .concat();
        let lan = has_namespaces.then(|| Lan::build(parts.len())).transpose()?;
        let delays = SyncDelays::build(dir)?;
        let mut launch = Launch::for_tests(args);
        (launch.wrapper, launch.dir) = (delays.wrapper(), Some(dir.to_owned()));
        let hosts = if has_namespaces {
            launch.args.push("--allow-insecure".to_owned());
            (0..parts.len()).map(crate::chaos::network::host).collect()
        } else {
            Host::on_loopback(parts.len())
        };
        let disks: Vec<(File, Disk)> = if testkit::has_or_skip(testkit::Capability::LoopDevices) {
            shape.store_nodes().map(|_| create_disk()).collect::<Result<_>>()?
        } else {
            Vec::new()
        };
        let mut cluster = launch.stopped_on(hosts, &parts)?;
        for (node, (_, disk)) in shape.store_nodes().zip(&disks) {
            cluster.nodes[node].set_data_dir(&disk.path().canonicalize()?.join("data"));
        }
        let entry_nodes = shape.store_nodes().filter(|_| has_entries);
        let entries = entry_nodes.map(|node| open_entry(&mut cluster.nodes[node])).collect();
        cluster.nodes.iter_mut().try_for_each(|node| node.try_start())?;
        cluster.wait_until_ready()?;
        Ok(Testbed {
            cluster,
            shape,
            entries,
            disks,
            lan,
            delays,
            dir: dir.to_owned(),
            active: Active::new(),
        })
    }

    /// Returns the transient faults that this machine can inject.
    pub fn supported(&self) -> Vec<Fault> {
        let is_supported = |fault: &Fault| match fault {
            Fault::AlmostFull | Fault::Full => !self.disks.is_empty(),
            Fault::Partition | Fault::Isolation | Fault::BrokenLinks | Fault::Firewall | Fault::PdLeaderLink => {
                self.lan.is_some()
            }
            _ => true,
        };
        Fault::TRANSIENT.into_iter().filter(is_supported).collect()
    }

    /// Takes the copy that the store's next [`Fault::OldCopy`] puts back.
    pub fn take_copy(&self, node: usize) -> Result<()> {
        damage::take_copy(&self.cluster.nodes[node], &self.copy_path(node))
    }

    /// Injects the faults in `active`, heals all others, and returns the previous ones. The network drops `lost_packets`.
    pub fn set_faults(&mut self, active: Active, lost_packets: &[String]) -> Result<Active> {
        let before = std::mem::replace(&mut self.active, active);
        // This comes first, because a kill would hide that a process had already exited.
        self.maintain()?;
        self.delays.set(&self.sync_delays())?;
        if let Some(lan) = &self.lan {
            lan.drop_packets(lost_packets)?;
        }
        for node in 0..self.cluster.nodes.len() {
            self.update_process(node)?;
            if self.has(node, Fault::OldCopy) && !before.contains(&(node, Fault::OldCopy)) {
                // The copy may be larger than the data that it replaces.
                if let Some((filler, _)) = self.disks.get(node - 1) {
                    filler.set_len(0)?;
                }
                damage::put_back(&self.cluster.nodes[node], &self.copy_path(node))?;
            }
        }
        Ok(before)
    }

    /// Keeps each disk as full as its faults require. Fails if a process has exited by itself.
    pub fn maintain(&mut self) -> Result<()> {
        for (node, (filler, disk)) in self.shape.store_nodes().zip(&self.disks) {
            if self.has(node, Fault::Full) {
                crate::chaos::fill(filler, 0)?;
            } else if self.has(node, Fault::AlmostFull) {
                keep_almost_full(filler, disk)?;
            } else if filler.metadata()?.len() > 0 {
                filler.set_len(0)?;
            }
        }
        let mut started = self.cluster.nodes.iter_mut().filter(|node| node.process().is_ok());
        started.try_for_each(supervise)
    }

    fn update_process(&mut self, number: usize) -> Result<()> {
        let should_run = ![Fault::Kill, Fault::LongOutage, Fault::OldCopy]
            .into_iter()
            .any(|fault| self.has(number, fault));
        let should_pause = self.has(number, Fault::Pause);
        let node = &mut self.cluster.nodes[number];
        if !should_run {
            node.kill();
            return Ok(());
        }
        if node.process().is_err() {
            node.try_start()?;
        }
        let process = node.process()?;
        if should_pause { process.pause() } else { process.resume() }
    }

    fn sync_delays(&self) -> Vec<(PathBuf, Duration)> {
        let mut delays = Vec::new();
        for node in self.shape.store_nodes() {
            let delay = |hung, slow| match (self.has(node, hung), self.has(node, slow)) {
                (true, _) => HUNG,
                (false, true) => SLOW,
                (false, false) => Duration::ZERO,
            };
            // Everything but the Raft log is on the engine's disk.
            let dir = self.cluster.nodes[node].data_dir().join("store");
            delays.push((dir.join("raft-log"), delay(Fault::HungLog, Fault::SlowLog)));
            delays.push((dir, delay(Fault::HungEngine, Fault::SlowEngine)));
        }
        delays
    }

    fn has(&self, node: usize, fault: Fault) -> bool {
        let node = if node > self.shape.stores { PD } else { node };
        self.active.contains(&(node, fault))
    }

    fn copy_path(&self, node: usize) -> PathBuf {
        self.dir.join(format!("copy-{node}"))
    }
}

/// Fails if a process has exited, unless it was a store that could not start because its disk was both rolled back and full.
/// A supervisor restarts it.
fn supervise(node: &mut Node) -> Result<()> {
    let Err(error) = node.check_alive() else { return Ok(()) };
    let log = node.log();
    let reason = log.lines().last().unwrap_or_default();
    let lacks_space = reason.contains("record that the disk was rolled back") && reason.contains("no space left");
    if !reason.starts_with("ferrite: ") || !lacks_space {
        return Err(error);
    }
    node.kill();
    node.try_start()
}

fn open_entry(node: &mut Node) -> Backend {
    let entry = SocketAddr::new(node.addr.ip(), testkit::free_port());
    node.add_args(&["--entry-addr", &entry.to_string()]);
    Backend {
        entry,
        status: node.status,
    }
}

fn create_disk() -> Result<(File, Disk)> {
    let disk = Disk::create(DISK_MIB)?;
    Ok((File::create(disk.path().join("filler"))?, disk))
}

/// Grows or shrinks `filler`, so that the disk neither recovers nor fills up completely.
fn keep_almost_full(filler: &File, disk: &Disk) -> Result<()> {
    let space = rustix::fs::statvfs(disk.path())?;
    let length = filler.metadata()?.len();
    let target = (length + space.f_bavail * space.f_frsize).saturating_sub(ALMOST_FULL_FREE_BYTES);
    if target <= length {
        return Ok(filler.set_len(target)?);
    }
    rustix::fs::fallocate(filler, FallocateFlags::empty(), length, target - length).context("grow the filler")
}
