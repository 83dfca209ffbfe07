//! Nodes that start from an old copy of their disks. The first node is always the intact one.

use std::process::Command;

use dashboard::Condition::*;
use proto::ferrite_rescue::LedgerRequest;
use proto::ferrite_rescue::rescue_client::RescueClient;
use raftstore::log::ledger::is_later;
use test_cluster::Node;

use super::site::printed;
use super::{Outcome, Site};

cases! {
    long store_behind: StoreBehind;
    long regions_forked_and_pd_forked: RegionsForked, PdForked;
    long regions_forked_with_writes_on_both_sides: RegionsForked, PdForked;
    long regions_forked_and_recovered_offline: RegionsForked, PdForked;
}

/// Copies the disks of running nodes, and waits until the first node has seen them get further.
fn copy_disks(site: &mut Site, nodes: &[usize]) {
    let (runtime, client) = site.connect();
    let ledger = |node: &Node| {
        let (cluster_id, store_id) = (client.pd().cluster_id(), node.store_id());
        let mut store = runtime
            .block_on(RescueClient::connect(format!("http://{}", node.addr)))
            .expect("connect");
        runtime
            .block_on(store.read_ledger(LedgerRequest { cluster_id, store_id }))
            .expect("a ledger")
            .into_inner()
    };
    let marks = Vec::from_iter(nodes.iter().map(|&node| {
        let node = &site.cluster.nodes[node];
        node.pause();
        let copied = Command::new("cp")
            .arg("-a")
            .arg(node.data_dir())
            .arg(node.data_dir().with_extension("old"))
            .status();
        assert!(copied.expect("every Linux has it").success());
        node.resume();
        let mut mark = ledger(node).runs.pop().expect("a mark");
        // The next one may already be on the disk.
        mark.count += 1;
        (node.store_id(), mark)
    }));
    site.until("the copies are known to be old", |site| {
        let records = ledger(&site.cluster.nodes[0]).records;
        marks
            .iter()
            .all(|(store, mark)| records.get(store).is_some_and(|record| is_later(*record, Some(*mark))))
            .then_some(())
    });
    // Records reach the disk with the node's own marks, and the next of those may already be in progress.
    let own_marks = |site: &Site| ledger(&site.cluster.nodes[0]).runs.pop().expect("a mark").count;
    let before = own_marks(site);
    site.until("the records are durable", |site| (own_marks(site) > before + 1).then_some(()));
}

fn roll_back(node: &mut Node) {
    node.kill();
    node.wipe();
    std::fs::rename(node.data_dir().with_extension("old"), node.data_dir()).expect("the disk was copied");
    node.accept_copy();
}

/// Lets the other two nodes serve without a key that the first one has, and returns that key. The first node stays down.
fn fork(site: &mut Site, rolled_back: &[usize]) -> String {
    site.must_have_equal_replicas();
    if !rolled_back.contains(&2) {
        site.cluster.nodes[2].kill();
    }
    copy_disks(site, rolled_back);
    let key = site.write();
    // The first node learns of the commit, and stores that.
    let _compared = site.cluster.ctl(&["region", "--compare"]);
    site.cluster.nodes.iter_mut().for_each(Node::kill);
    rolled_back.iter().for_each(|&node| roll_back(&mut site.cluster.nodes[node]));
    site.cluster.nodes[1..].iter_mut().for_each(Node::start);
    site.until("the key is missing", |site| {
        (site.cluster.ctl(&["get", "--raw", &key]).status.code() == Some(1)).then_some(())
    });
    key
}

/// Starts the first node, and waits until the cluster knows of the fork and of all rollbacks.
fn reunite(site: &mut Site, rolled_back: usize) -> dashboard::Reason {
    site.cluster.nodes[0].start();
    site.is_supervised = true;
    site.until("the rollbacks are noticed", |site| {
        (site.must_report(StoreBehind, "").nodes.len() == rolled_back).then_some(())
    });
    site.must_report(
        PdForked,
        "Stop all PD members, and continue from one with `ferrite ctl offline unsafe-recover-pd`",
    );
    site.must_report(RegionsForked, "shows both sides")
}

fn split(site: &mut Site) {
    let (runtime, client) = site.connect();
    let split = || runtime.block_on(client.pd().split_regions(vec![client.border("s")]));
    site.until("the region splits", |_| split().ok().filter(|(percent, _)| *percent == 100));
}

fn dir(site: &Site, node: usize) -> String {
    site.cluster.nodes[node].data_dir().display().to_string()
}

/// All nodes must have stopped.
fn recover_pd(site: &mut Site, survivor: usize) {
    site.ctl(&["offline", "unsafe-recover-pd", &dir(site, survivor), "--yes"]);
    site.cluster.nodes[survivor].start();
    site.cluster.nodes[survivor].must_be_ready();
    for node in (0..3).filter(|node| *node != survivor) {
        let node = &mut site.cluster.nodes[node];
        std::fs::remove_dir_all(node.data_dir().join("pd")).expect("remove the member");
        node.start();
        node.must_be_ready();
    }
}

fn store_behind() -> Outcome {
    let mut site = Site::start("");
    copy_disks(&mut site, &[1]);
    site.write();
    // Without a quorum, the rebuild waits until the status has reported it.
    site.restart(2, super::nodes::ONLY_PD);
    roll_back(&mut site.cluster.nodes[1]);
    std::fs::remove_dir_all(site.cluster.nodes[1].data_dir().join("pd")).expect("remove the member");
    site.cluster.nodes[1].start();
    site.must_report(StoreBehind, "Its replicas are rebuilt from the others");
    site.must_report(RegionsUnavailable, "Start the stores that are down");
    site.restart(2, &[]);
    site.finish()
}

fn regions_forked_and_pd_forked() -> Outcome {
    let mut site = Site::start("");
    fork(&mut site, &[1, 2]);
    let reason = reunite(&mut site, 2);
    let unsafe_stop = site.cluster.ctl(&["safe-to-stop", "pd-3"]);
    assert!(
        unsafe_stop.status.code() == Some(1) && printed(&unsafe_stop).contains("fork"),
        "{unsafe_stop:?}"
    );
    let compared = site.cluster.ctl_json(&["region", "--compare"]);
    assert_eq!(compared[0]["differ"][0], site.cluster.nodes[0].store_id(), "{compared:?}");
    let recovered = site.follow(&reason, "unsafe-recover", &["--yes"]);
    assert!(recovered.contains("done:") && !recovered.contains("loses"), "{recovered}");
    site.cluster.nodes.iter_mut().for_each(Node::stop);
    recover_pd(&mut site, 0);
    site.finish()
}

/// Keeps the side that has also split the region, and imports the writes of the other.
fn regions_forked_with_writes_on_both_sides() -> Outcome {
    let mut site = Site::start("");
    let [intact, kept] = [0, 2].map(|node| site.cluster.nodes[node].store_id().to_string());
    fork(&mut site, &[1]);
    site.write();
    split(&mut site);
    let reason = reunite(&mut site, 1);
    site.cluster.nodes.iter_mut().for_each(Node::stop);
    recover_pd(&mut site, 2);

    let refused = site.cluster.ctl(&["unsafe-recover", "--yes"]);
    assert!(
        refused.status.code() == Some(1) && printed(&refused).contains("nothing was changed"),
        "{refused:?}"
    );
    assert!(printed(&refused).contains(&format!("`ferrite ctl data export --from-store {intact}`")));
    let [raw, txn] = ["raw.csv", "txn.csv"].map(|name| site.dir().join(name).display().to_string());
    site.ctl(&["data", "export", "--from-store", &intact, "--raw", &raw]);
    site.ctl(&["data", "export", "--from-store", &intact, "--txn", &txn]);
    site.follow(&reason, "unsafe-recover", &["--keep-stores", &kept, "--yes"]);
    site.ctl(&["data", "import", "--raw", &raw]);
    site.ctl(&["data", "import", "--txn", &txn]);
    site.finish()
}

fn regions_forked_and_recovered_offline() -> Outcome {
    let mut site = Site::start("");
    let intact = site.cluster.nodes[0].store_id().to_string();
    fork(&mut site, &[1]);
    let key = site.write();
    split(&mut site);
    reunite(&mut site, 1);
    site.cluster.nodes.iter_mut().for_each(Node::stop);
    let [first, second, third] = [0, 1, 2].map(|node| dir(&site, node));
    let recovered = site.ctl(&[
        "offline",
        "unsafe-recover",
        "--keep-stores",
        &intact,
        "--yes",
        &first,
        &second,
        &third,
    ]);
    assert!(recovered.contains("loses its writes"), "{recovered}");
    site.give_up(&key);
    recover_pd(&mut site, 0);
    site.finish()
}
