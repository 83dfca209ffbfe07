//! Backups, point-in-time recovery, flashback and standbys return the expected pairs.

use std::path::Path;

use rustix::process::Signal;
use test_cluster::{Cluster, TIMEOUT};
use testkit::Process;

use super::timestamp;

/// The pairs of [`with_data`], before and after [`change`].
const BEFORE: &str = "changed\t1\ndeleted\t1\n";
const AFTER: &str = "added\t2\nchanged\t2\n";

fn with_data() -> Cluster {
    let cluster = Cluster::one(&[]);
    cluster.must_run("put --txn changed 1");
    cluster.must_run("put --txn deleted 1");
    cluster
}

fn change(cluster: &Cluster) {
    for line in ["put --txn added 2", "put --txn changed 2", "del --txn deleted"] {
        cluster.must_run(line);
    }
}

/// Runs `work` while a command follows a feed, from when it prints `ready`. The command catches up before it stops.
fn while_following<T>(cluster: &Cluster, line: &str, ready: &str, dir: &Path, work: impl FnOnce() -> T) -> T {
    let mut command = cluster.new_ctl().line(line).into_command();
    let mut process = Process::start("ctl", &mut command, dir).unwrap();
    let log = || testkit::process::log_tail(&Process::log_path("ctl", dir));
    let is_ready = || process.check_alive().map(|()| log().contains(ready).then_some(()));
    testkit::wait_until(ready, TIMEOUT, is_ready).unwrap();
    let result = work();
    process.signal(Signal::TERM).unwrap();
    assert!(process.wait(TIMEOUT).unwrap().success(), "{}", log());
    result
}

#[test]
fn a_full_and_an_incremental_backup_are_restored_into_another_cluster() {
    let (source, target, dir) = (with_data(), Cluster::one(&[]), tempfile::tempdir().unwrap());
    let dir = dir.path().display();
    source.must_run(&format!("backup create --to {dir}/full"));
    change(&source);
    source.must_run(&format!("backup create --to {dir}/next --base {dir}/full"));
    for (backup, expected) in [("next", AFTER), ("full", BEFORE)] {
        target.must_run(&format!("restore --from {dir}/{backup} --yes"));
        assert_eq!(target.must_run("scan --txn"), expected);
    }
}

#[test]
fn a_log_backup_restores_a_time_between_two_writes() {
    let (cluster, dir) = (with_data(), tempfile::tempdir().unwrap());
    let url = format!("{}/backup", dir.path().display());
    let follow = format!("backup follow --to {url} --interval 200ms");
    let time = while_following(&cluster, &follow, "can be restored", dir.path(), || {
        change(&cluster);
        let time = timestamp(&cluster);
        cluster.must_run("put --txn changed mistake");
        time
    });
    cluster.must_run(&format!("restore --from {url} --to-time {time} --yes"));
    assert_eq!(cluster.must_run("scan --txn"), AFTER);
}

#[test]
fn a_flashback_undoes_recent_writes() {
    let cluster = with_data();
    let time = timestamp(&cluster);
    change(&cluster);
    cluster.must_run(&format!("flashback --to-time {time} --yes"));
    assert_eq!(cluster.must_run("scan --txn"), BEFORE);
}

#[test]
fn a_standby_follows_its_source_and_accepts_writes_once_promoted() {
    let (source, standby, dir) = (with_data(), Cluster::one(&[]), tempfile::tempdir().unwrap());
    let follow = format!("standby follow --txn --from {}", source.endpoints()[0]);
    while_following(&standby, &follow, "following the source", dir.path(), || change(&source));
    drop(source);
    assert!(!standby.run("put --txn new 3").status.success());
    standby.must_run("standby promote --yes");
    assert_eq!(standby.must_run("scan --txn"), AFTER);
    standby.must_run("put --txn new 3");
}
