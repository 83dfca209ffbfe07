//! Remedies for slow and hung disks, and for the slow and failing requests that they cause.
//!
//! Where the status recommends checking a disk, a case ends its delays, as an operator would lift a volume's throttling.

use std::path::Path;
use std::time::Duration;

use client::{ClientOptions, RawClient};
use dashboard::Condition::*;
use tokio::runtime::{Builder, Runtime};

use super::{Outcome, Site};
use crate::chaos::everything::sync_delays::{HUNG, SyncDelays};

cases! {
    long disk_slow_syncs: DiskDegraded;
    long disk_slow_on_a_pd_member: DiskDegraded;
    long disk_slow_and_hung_reads: DiskDegraded, DiskHung;
    long disk_hung_syncs: DiskHung;
    long disk_hung_without_majority: WritesBlocked;
    long lag_growing: StoreCatchingUp, LagGrowing;
    long node_not_ready: NodeNotReady;
    long requests_slow: RequestsSlow, DiskDegraded;
    long requests_failing: RequestsFailing, DiskHung;
}

/// Longer than any election timeout.
const SLOW: Duration = Duration::from_millis(1600);

fn disk_slow_syncs() -> Outcome {
    let (mut site, disks) = start(SyncDelays::build);
    let sick = leader(&mut site);
    delay(&site, &disks, &[sick], "store", SLOW);
    site.must_report(DiskDegraded, "replace the store");
    must_lose_leaders(&mut site, sick);
    replace(&mut site, &disks, sick);
    site.finish()
}

fn disk_slow_on_a_pd_member() -> Outcome {
    let (mut site, disks) = start(SyncDelays::build);
    delay(&site, &disks, &[1], "pd", SLOW);
    let reason = site.must_report(DiskDegraded, "Check the disk");
    assert!(reason.message.contains("pd-2"), "{reason:?}");
    site.write();
    repair(&disks);
    site.finish()
}

fn disk_slow_and_hung_reads() -> Outcome {
    let (mut site, disks) = start(SyncDelays::build_for_reads);
    let sick = leader(&mut site);
    delay(&site, &disks, &[sick], "store/engine", Duration::from_millis(300));
    site.must_report(DiskDegraded, "Check the disk");
    must_lose_leaders(&mut site, sick);
    delay(&site, &disks, &[sick], "store/engine", HUNG);
    site.must_report(DiskHung, "Check the kernel log");
    site.write();
    repair(&disks);
    site.finish()
}

fn disk_hung_syncs() -> Outcome {
    let (mut site, disks) = start(SyncDelays::build);
    let sick = leader(&mut site);
    delay(&site, &disks, &[sick], "", HUNG);
    site.must_report(DiskHung, "replace the node");
    site.write();
    replace(&mut site, &disks, sick);
    site.finish()
}

fn disk_hung_without_majority() -> Outcome {
    let (mut site, disks) = start(SyncDelays::build);
    site.cluster.nodes[2].stop();
    site.write();
    delay(&site, &disks, &[1], "", HUNG);
    site.must_report(WritesBlocked, "start the nodes that are down");
    site.cluster.nodes[2].start();
    site.write();
    site.must_report(DiskHung, "Check the kernel log");
    repair(&disks);
    site.finish()
}

/// The store's log takes a fraction of the writes.
fn lag_growing() -> Outcome {
    let (mut site, disks) = start(SyncDelays::build);
    delay(&site, &disks, &[2], "store/raft-log", SLOW);
    must_lose_leaders(&mut site, 2);
    let load = start_writes(&site, Duration::from_secs(10), 1 << 20);
    site.must_report(StoreCatchingUp, "Wait");
    site.must_report(LagGrowing, "Check its disk");
    let first = site.cluster.nodes[0].store_id().to_string();
    assert_eq!(site.cluster.ctl(&["safe-to-stop", &first]).status.code(), Some(1));
    repair(&disks);
    site.must_be_healthy();
    drop(load);
    site.finish()
}

/// The node's PD member serves, while its store cannot finish starting.
fn node_not_ready() -> Outcome {
    let (mut site, disks) = start(SyncDelays::build);
    site.cluster.nodes[2].kill();
    delay(&site, &disks, &[2], "store/engine", HUNG);
    site.cluster.nodes[2].start();
    let reason = site.must_report(NodeNotReady, "check its disk");
    assert!(reason.message.contains("the store is starting"), "{reason:?}");
    site.write();
    repair(&disks);
    site.finish()
}

/// All disks are slow, including PD's. The cluster keeps serving, and even survives the loss of a node.
fn requests_slow() -> Outcome {
    let (mut site, disks) = start(SyncDelays::build);
    let load = start_load(&site, Duration::from_secs(60));
    // Each timestamp now waits for a commit, and outlasts a client's first attempt.
    delay(&site, &disks, &[0, 1, 2], "pd", 2 * SLOW);
    must_serve_slowly(&site, "first");
    delay(&site, &disks, &[0, 1, 2], "", SLOW);
    site.must_report(DiskDegraded, "Check the disk");
    site.must_report(RequestsSlow, "Check the disks");
    must_serve_slowly(&site, "before");
    let dead = leader(&mut site);
    site.cluster.nodes[dead].kill();
    must_serve_slowly(&site, "after");
    repair(&disks);
    site.cluster.nodes[dead].start();
    site.must_be_healthy();
    drop(load);
    site.finish()
}

fn requests_failing() -> Outcome {
    let (mut site, disks) = start(SyncDelays::build);
    let load = start_load(&site, Duration::from_secs(3));
    delay(&site, &disks, &[0, 1], "store/raft-log", HUNG);
    site.must_report(RequestsFailing, "Resolve the other reasons first");
    site.must_report(DiskHung, "Check the kernel log");
    repair(&disks);
    site.must_be_healthy();
    drop(load);
    site.finish()
}

fn start(build: fn(&Path) -> anyhow::Result<SyncDelays>) -> (Site, SyncDelays) {
    let mut disks = None;
    let mut site = Site::stopped("", |launch, dir| {
        launch.wrapper = disks.insert(build(dir).expect("a C compiler")).wrapper()
    });
    site.boot();
    (site, disks.expect("the launch was adjusted"))
}

/// Delays the files under `dir` in the data directories of `nodes`, and no others.
fn delay(site: &Site, disks: &SyncDelays, nodes: &[usize], dir: &str, delay: Duration) {
    let path = |node: &usize| {
        site.cluster.nodes[*node]
            .data_dir()
            .join(dir)
            .canonicalize()
            .expect("the directory exists")
    };
    disks
        .set(&Vec::from_iter(nodes.iter().map(|node| (path(node), delay))))
        .expect("set the delays");
}

fn repair(disks: &SyncDelays) {
    disks.set(&[]).expect("end the delays");
}

/// Gives a node a new disk, as the manual describes.
fn replace(site: &mut Site, disks: &SyncDelays, node: usize) {
    let store = site.cluster.nodes[node].store_id().to_string();
    site.cluster.nodes[node].kill();
    site.retry(&["store", "remove", &store, "--yes"]);
    site.cluster.nodes[node].wipe();
    repair(disks);
    site.cluster.nodes[node].start();
    site.retry(&["placement", "rule", "check", "--strict"]);
}

/// Returns a node that leads a region.
fn leader(site: &mut Site) -> usize {
    site.until("a store leads", |site| {
        site.cluster.nodes.iter().position(|node| node.leaders() > 0)
    })
}

fn must_lose_leaders(site: &mut Site, node: usize) {
    site.until("the store leads no region", |site| {
        (site.cluster.nodes[node].leaders() == 0).then_some(())
    });
    site.write();
}

/// Writes `value` to a raw and a transactional key, and reads it back.
fn must_serve_slowly(site: &Site, value: &str) {
    for flags in [&["--timeout", "60s", "--raw"][..], &["--timeout", "60s", "--txn"]] {
        site.retry(&[&["put", "slow", value], flags].concat());
        assert!(site.retry(&[&["get", "slow"], flags].concat()).contains(value));
    }
}

/// Starts five puts per second, whose outcome does not matter, until the runtime is dropped.
fn start_load(site: &Site, deadline: Duration) -> Runtime {
    start_writes(site, deadline, 5)
}

fn start_writes(site: &Site, deadline: Duration, value_bytes: usize) -> Runtime {
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let endpoints = site.cluster.endpoints();
    let options = ClientOptions {
        deadline,
        ..ClientOptions::default()
    };
    let client = runtime.block_on(RawClient::connect(&endpoints, options)).expect("connect");
    runtime.spawn(async move {
        for number in 0..u32::MAX {
            let client = client.clone();
            tokio::spawn(async move { client.put(format!("load/{number}"), vec![b'v'; value_bytes]).await });
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
    runtime
}
