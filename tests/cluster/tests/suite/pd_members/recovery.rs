//! Starts after a lost or rolled-back disk either work or stop with advice, and the advice works.

use std::path::Path;
use std::process::Command;

use base::StoreId;
use proto::ferrite_rescue::LedgerRequest;
use proto::ferrite_rescue::rescue_client::RescueClient;
use raftstore::log::ledger::Ledger;
use test_cluster::{Cluster, Node, Part};
use tokio::runtime::Runtime;

use crate::pd_members::tikv_commands::{eventually, retry_ctl};

fn with_data(parts: &[Part]) -> Cluster {
    let cluster = Cluster::start(parts, &[]);
    cluster.must_be_replicated();
    retry_ctl(&cluster, "put k kept");
    cluster
}

/// Starts the node, and expects it to stop with `advice`.
fn must_stop_with(node: &mut Node, advice: &str) {
    node.start();
    assert_eq!(node.must_exit().code(), Some(2), "{}", node.log());
    let log = node.log();
    let error = log.lines().rfind(|line| line.starts_with("ferrite: "));
    assert!(
        error.is_some_and(|line| line.contains(advice)) && !log.contains("panicked"),
        "{log}"
    );
}

fn offline(cluster: &Cluster, command: &str, node: usize) {
    let output = cluster.ctl(&["offline", command, cluster.nodes[node].data_dir().to_str().unwrap(), "--yes"]);
    assert!(output.status.success(), "{output:?}");
}

fn take_snapshot(dir: &Path) {
    let copied = Command::new("cp").arg("-R").arg(dir).arg(dir.with_extension("old")).status();
    assert!(copied.unwrap().success());
}

fn roll_back(dir: &Path) {
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(dir.with_extension("old"), dir).unwrap();
}

fn restart(node: &mut Node) {
    node.start();
    node.must_be_ready();
}

async fn read_ledger(cluster_id: u64, node: &Node) -> Ledger {
    let request = LedgerRequest {
        cluster_id,
        store_id: node.store_id(),
    };
    let mut rescue = RescueClient::connect(format!("http://{}", node.addr)).await.unwrap();
    Ledger(rescue.read_ledger(request).await.unwrap().into_inner())
}

fn must_be_whole(cluster: &Cluster) {
    eventually(cluster, "three members vote", || {
        let members = retry_ctl(cluster, "member --json");
        (members.lines().count() == 3 && !members.contains("learner")).then_some(())
    });
    retry_ctl(cluster, "placement rule check --strict");
    assert_eq!(retry_ctl(cluster, "get k"), "kept");
}

#[test]
fn a_single_node_without_pd_data_creates_no_cluster() {
    let mut cluster = with_data(&[Part::Both]);
    cluster.nodes[0].kill();
    std::fs::remove_dir_all(cluster.nodes[0].data_dir().join("pd")).unwrap();
    must_stop_with(&mut cluster.nodes[0], "ferrite ctl offline found-pd");
    offline(&cluster, "found-pd", 0);
    restart(&mut cluster.nodes[0]);
    assert_eq!(retry_ctl(&cluster, "get k"), "kept");
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn initial_members_without_pd_data_create_no_cluster() {
    let mut cluster = with_data(&[Part::Both, Part::Pd, Part::Pd]);
    for node in &mut cluster.nodes {
        node.kill();
        std::fs::remove_dir_all(node.data_dir().join("pd")).unwrap();
    }
    // These two have no store, so they would form a group with the first.
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    must_stop_with(&mut cluster.nodes[0], "ferrite ctl offline found-pd");
    offline(&cluster, "found-pd", 0);
    restart(&mut cluster.nodes[0]);
    cluster.nodes.iter_mut().for_each(Node::must_be_ready);
    assert_eq!(retry_ctl(&cluster, "get k"), "kept");
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn a_rolled_back_pd_member_stops_with_advice_and_then_rejoins() {
    let mut cluster = with_data(&[Part::Both, Part::Pd, Part::Pd]);
    retry_ctl(&cluster, "member transfer-leader pd-1");
    let dir = cluster.nodes[2].data_dir().join("pd");
    cluster.nodes[2].kill();
    take_snapshot(&dir);
    restart(&mut cluster.nodes[2]);
    // A change can now commit only with the third member's acknowledgement.
    cluster.nodes[1].kill();
    retry_ctl(&cluster, "store limit all 7");
    restart(&mut cluster.nodes[1]);
    cluster.nodes[2].kill();
    roll_back(&dir);

    cluster.nodes[2].start();
    // After an election the new leader has forgotten the acknowledgement, and the member catches up instead.
    let name = ["member", "transfer-leader", "pd-3", "--timeout", "1s"];
    let has_stopped = eventually(&cluster, "the member stops or catches up", || {
        let has_stopped = cluster.nodes[2]
            .log()
            .contains("ferrite: this PD member has lost log entries");
        (has_stopped || cluster.ctl(&name).status.success()).then_some(has_stopped)
    });
    if has_stopped {
        assert_eq!(cluster.nodes[2].must_exit().code(), Some(2));
        std::fs::remove_dir_all(&dir).unwrap();
        restart(&mut cluster.nodes[2]);
    }
    retry_ctl(&cluster, "member transfer-leader pd-3");
}

#[test]
fn a_rolled_back_store_does_not_vote_and_is_rebuilt() {
    let mut cluster = with_data(&[Part::Pd, Part::Store, Part::Store, Part::Store]);
    retry_ctl(&cluster, "region --compare");
    let dir = cluster.nodes[2].data_dir().join("store");
    // The copy is of a running store.
    cluster.nodes[2].pause();
    take_snapshot(&dir);
    cluster.nodes[2].resume();
    cluster.nodes[3].stop();
    retry_ctl(&cluster, "put k newer");
    cluster.nodes[1].kill();
    cluster.nodes[2].stop();
    roll_back(&dir);
    cluster.nodes[2].accept_copy();

    cluster.nodes[2].start();
    cluster.nodes[3].start();
    assert!(!cluster.ctl(&["get", "k", "--timeout", "4s"]).status.success());
    cluster.nodes[1].start();
    let are_equal = || cluster.ctl(&["region", "--compare", "--timeout", "1s"]).status.success();
    eventually(&cluster, "the old replica is removed", || are_equal().then_some(()));
    cluster.must_be_replicated();
    eventually(&cluster, "the new replica is complete", || are_equal().then_some(()));
    assert_eq!(retry_ctl(&cluster, "get k"), "newer");
}

/// Only the first node remembers that the second one has got further than its copy.
fn with_copy_and_lagging_node() -> Cluster {
    let mut cluster = with_data(&[Part::Both; 3]);
    retry_ctl(&cluster, "region --compare");
    cluster.nodes[2].kill();
    cluster.nodes[1].stop();
    take_snapshot(cluster.nodes[1].data_dir());
    restart(&mut cluster.nodes[1]);
    retry_ctl(&cluster, "put k newer");
    cluster.nodes.iter_mut().for_each(Node::kill);
    roll_back(cluster.nodes[1].data_dir());
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    let waits = || cluster.nodes[1].log().contains("directory is a copy").then_some(());
    eventually(&cluster, "the copy waits", waits);
    cluster
}

#[test]
fn a_copied_node_helps_to_serve_nothing_until_all_others_have_responded() {
    let mut cluster = with_copy_and_lagging_node();
    assert!(!cluster.ctl(&["get", "k", "--timeout", "4s"]).status.success());
    cluster.nodes[0].start();
    assert_eq!(retry_ctl(&cluster, "get k"), "newer");
}

#[test]
fn a_copy_of_a_running_node_is_noticed_if_it_overwrites_the_original() {
    let mut cluster = with_data(&[Part::Both; 3]);
    let files = ["pd", "store"].map(|part| cluster.nodes[1].data_dir().join(part).join("FINGERPRINT"));
    let copies = files.each_ref().map(|file| std::fs::read(file).unwrap());
    cluster.nodes[1].stop();
    cluster.nodes.iter_mut().step_by(2).for_each(Node::kill);
    for (file, copy) in files.iter().zip(copies) {
        assert_ne!(std::fs::read(file).unwrap(), copy, "rsync would skip {file:?}");
        std::fs::write(file, copy).unwrap();
    }
    cluster.nodes[1].start();
    let waits = || cluster.nodes[1].log().contains("directory is a copy").then_some(());
    eventually(&cluster, "the copy waits", waits);
}

#[test]
fn an_operator_can_accept_a_copy_that_waits() {
    let cluster = with_copy_and_lagging_node();
    cluster.nodes[1].accept_copy();
    assert_eq!(retry_ctl(&cluster, "get k"), "kept");
}

#[test]
fn a_copy_of_the_whole_cluster_starts_with_paused_schedules() {
    let mut cluster = with_data(&[Part::Both; 3]);
    retry_ctl(&cluster, "backup schedule create daily --to far --every 1d");
    let is_paused = |cluster: &Cluster| retry_ctl(cluster, "backup schedule").contains("paused");
    for copies in [1, 3] {
        assert!(!is_paused(&cluster));
        cluster.nodes.iter_mut().for_each(Node::stop);
        for node in &cluster.nodes[..copies] {
            take_snapshot(node.data_dir());
            roll_back(node.data_dir());
        }
        cluster.start_all();
        assert_eq!(retry_ctl(&cluster, "get k"), "kept");
    }
    eventually(&cluster, "the schedule is paused", || is_paused(&cluster).then_some(()));
}

#[test]
fn a_missing_volume_creates_no_second_cluster() {
    let (mut cluster, root) = (with_data(&[Part::Both]), tempfile::tempdir().unwrap());
    let (node, file) = (&mut cluster.nodes[0], root.path().join("cluster"));
    node.stop();
    node.add_args(&["--cluster-file", file.to_str().unwrap()]);
    restart(node);
    node.stop();
    take_snapshot(node.data_dir());
    node.wipe();
    must_stop_with(node, "mount its volume");
    std::fs::create_dir_all(node.data_dir()).unwrap();
    roll_back(node.data_dir());
    restart(node);
    assert_eq!(retry_ctl(&cluster, "get k"), "kept");

    cluster.nodes[0].stop();
    cluster.nodes[0].wipe();
    std::fs::remove_file(file).unwrap();
    restart(&mut cluster.nodes[0]);
    retry_ctl(&cluster, "put k new");
}

/// Stops the cluster, and starts its last node with an empty directory, and then the others.
fn boot_without_a_volume(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(Node::stop);
    let dir = cluster.nodes[2].data_dir();
    std::fs::rename(dir, dir.with_extension("old")).unwrap();
    cluster.nodes.iter_mut().rev().for_each(Node::start);
}

#[test]
fn a_node_that_boots_without_its_volume_does_not_replace_its_member() {
    let mut cluster = with_data(&[Part::Both; 3]);
    let ids = |cluster: &Cluster| {
        Vec::from_iter(
            retry_ctl(cluster, "member")
                .lines()
                .map(|row| row.split(' ').next().map(str::to_owned)),
        )
    };
    let before = ids(&cluster);
    boot_without_a_volume(&mut cluster);
    assert_eq!(cluster.nodes[2].must_exit().code(), Some(2));
    assert!(cluster.nodes[2].log().contains("check that its volume is mounted"));
    assert_eq!(ids(&cluster), before);
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn a_replaced_member_that_returns_does_not_count_as_up() {
    let mut cluster = with_data(&[Part::Both, Part::Both, Part::Pd]);
    boot_without_a_volume(&mut cluster);
    cluster.nodes[2].must_be_ready();
    cluster.nodes[2].kill();
    roll_back(cluster.nodes[2].data_dir());
    cluster.nodes[2].start();
    let says = |args: &[&str], text| {
        String::from_utf8_lossy(&cluster.ctl(args).stdout)
            .contains(text)
            .then_some(())
    };
    eventually(&cluster, "the status names it", || says(&["status"], "runs a removed member"));
}

#[test]
fn a_rebuilt_pd_pauses_gc_and_keeps_a_keyspace_disabled() {
    let mut cluster = Cluster::start(&[Part::Both], &["--api-version", "v2"]);
    retry_ctl(&cluster, "keyspace create shop");
    retry_ctl(&cluster, "keyspace disable shop");
    let (dir, is_disabled) = (cluster.nodes[0].data_dir().join("pd"), |cluster: &Cluster| {
        retry_ctl(cluster, "keyspace")
            .lines()
            .any(|row| row.contains("shop") && row.contains("disabled"))
    });
    let node = &cluster.nodes[0];
    eventually(&cluster, "the store has saved the state", || {
        node.log().contains("saved the keyspaces").then_some(())
    });
    cluster.nodes[0].stop();
    std::fs::remove_dir_all(dir).unwrap();
    offline(&cluster, "found-pd", 0);
    restart(&mut cluster.nodes[0]);
    assert!(is_disabled(&cluster));
    assert!(retry_ctl(&cluster, "gc").contains("found-pd"));
    retry_ctl(&cluster, "gc remove found-pd --yes");
    assert!(!retry_ctl(&cluster, "gc").contains("found-pd"));
}

/// The store is killed in the run from which the copy was taken, so only its regular marks show the rollback.
#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn another_store_notices_the_copy_of_a_running_store() {
    let (mut cluster, runtime) = (
        Cluster::start(&[Part::Pd, Part::Store, Part::Store], &[]),
        Runtime::new().unwrap(),
    );
    let cluster_id = runtime.block_on(async { crate::pd_members::connect(&cluster).await.pd().cluster_id() });
    let ledger = |node: &Node| runtime.block_on(read_ledger(cluster_id, node));
    let (id, dir) = (
        StoreId(cluster.nodes[2].store_id()),
        cluster.nodes[2].data_dir().join("store"),
    );
    cluster.nodes[2].pause();
    take_snapshot(&dir);
    cluster.nodes[2].resume();
    // The copy can have a mark whose sync had not returned yet.
    let count_max = ledger(&cluster.nodes[2]).latest().count + 1;
    eventually(&cluster, "the other store has a later record", || {
        ledger(&cluster.nodes[1]).record_of(id).filter(|mark| mark.count > count_max)
    });
    cluster.nodes[2].kill();
    roll_back(&dir);
    cluster.nodes[2].accept_copy();

    cluster.nodes[1].pause();
    restart(&mut cluster.nodes[2]);
    // On a slow machine, a heartbeat has given PD a later record too.
    let has_noticed = |node: &Node| ledger(node).0.first_run > 0;
    let pd_has_noticed = has_noticed(&cluster.nodes[2]);
    cluster.nodes[1].resume();
    if !pd_has_noticed {
        let store = &mut cluster.nodes[2];
        assert_eq!(store.must_exit().code(), Some(2));
        assert!(store.log().contains("this store has lost Raft entries"), "{}", store.log());
        restart(store);
        assert!(has_noticed(store));
    }
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn the_only_replica_stays_behind_until_its_loss_is_accepted() {
    let mut cluster = with_data(&[Part::Pd, Part::Store]);
    let dir = cluster.nodes[1].data_dir().join("store");
    cluster.nodes[1].kill();
    take_snapshot(&dir);
    restart(&mut cluster.nodes[1]);
    retry_ctl(&cluster, "put k lost");
    cluster.nodes[1].kill();
    roll_back(&dir);
    for _ in 0..2 {
        cluster.nodes[1].start();
        let is_planned = || cluster.ctl(&["unsafe-recover"]).status.success();
        eventually(&cluster, "the store reports its quarantine", || is_planned().then_some(()));
        assert!(!cluster.ctl(&["get", "k", "--timeout", "500ms"]).status.success());
        cluster.nodes[1].kill();
    }
    take_snapshot(&dir);
    cluster.nodes[1].start();
    let is_recovered = || cluster.ctl(&["unsafe-recover", "--yes"]).status.success();
    eventually(&cluster, "the region is recovered", || is_recovered().then_some(()));
    cluster.nodes[1].kill();
    restart(&mut cluster.nodes[1]);
    assert_eq!(retry_ctl(&cluster, "get k"), "kept");

    let join = cluster.endpoints().join(",");
    let store = &mut cluster.nodes[1];
    store.kill();
    roll_back(&dir);
    let flags = format!("server --join {join} --addr 127.0.0.1:0 --status-addr {}", store.status);
    store.set_command(test_cluster::ferrite(), &flags);
    must_stop_with(store, "is an outdated copy of the store at");
}

#[test]
fn a_store_stops_with_advice_if_all_of_pd_was_rolled_back() {
    let mut cluster = with_data(&[Part::Pd, Part::Store]);
    let dir = cluster.nodes[0].data_dir().join("pd");
    cluster.nodes[0].kill();
    take_snapshot(&dir);
    restart(&mut cluster.nodes[0]);
    cluster.add_store().must_be_ready();
    cluster.nodes.iter_mut().for_each(Node::kill);
    roll_back(&dir);
    restart(&mut cluster.nodes[0]);
    must_stop_with(&mut cluster.nodes[2], "ferrite ctl offline unsafe-recover-pd");
    cluster.nodes[0].kill();
    offline(&cluster, "unsafe-recover-pd", 0);
    cluster.start_all();
    assert_eq!(retry_ctl(&cluster, "get k"), "kept");
}

#[test]
fn a_store_skips_join_addresses_of_other_clusters() {
    let (other, mut cluster) = (Cluster::one(&[]), with_data(&[Part::Pd, Part::Store]));
    let join = [other.endpoints(), vec!["127.0.0.1:1".to_owned()], cluster.endpoints()]
        .concat()
        .join(",");
    let store = &mut cluster.nodes[1];
    store.kill();
    let flags = format!("server --join {join} --addr 127.0.0.1:0 --status-addr {}", store.status);
    store.set_command(test_cluster::ferrite(), &flags);
    restart(store);
    assert_eq!(retry_ctl(&cluster, "get k"), "kept");
}

/// Follows docs/operate/recover.md, after one replacement was started too early.
#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn two_of_three_machines_are_replaced() {
    let mut cluster = with_data(&[Part::Both; 3]);
    retry_ctl(&cluster, "region --compare");
    let lost = format!("{},{}", cluster.nodes[1].store_id(), cluster.nodes[2].store_id());
    let pre_votes = |cluster: &Cluster| cluster.nodes[0].log().matches("no PD leader is reachable").count();
    let pre_votes_before = pre_votes(&cluster);
    for node in &mut cluster.nodes[1..] {
        node.kill();
        node.wipe();
    }
    // While its lease lasts, a surviving leader would reject the replacement's address.
    eventually(&cluster, "PD has lost its leader", || {
        (pre_votes(&cluster) > pre_votes_before).then_some(())
    });
    cluster.nodes[1].start();
    eventually(&cluster, "the replacement has joined the group without a quorum", || {
        let snapshot = std::fs::read(cluster.nodes[1].data_dir().join("pd/snapshot")).ok()?;
        // The snapshot lists the initial members once the member has found their group.
        String::from_utf8_lossy(&snapshot).contains("pd-1").then_some(())
    });
    cluster.nodes[..2].iter_mut().for_each(Node::kill);

    offline(&cluster, "unsafe-recover-pd", 0);
    restart(&mut cluster.nodes[0]);
    retry_ctl(&cluster, &format!("unsafe-recover --lost-stores {lost} --yes"));
    assert_eq!(retry_ctl(&cluster, "get k"), "kept");
    cluster.nodes[1..].iter_mut().for_each(restart);
    must_be_whole(&cluster);
}
