//! Simulated power cuts during the operations that span several parts of a server. All nodes lose power together.
//!
//! Each cut costs a start, so these tests sample the syncs unless `FERRITE_POWER_ROUNDS` is set. The tests of the Raft log, the
//! engine and PD's log cut at every sync.

use std::path::Path;

use test_cluster::compat::{fixture, tar};
use test_cluster::{Cluster, Launch, Node, Part};
use testkit::power::{self, Effort, Progress};
use testkit::{Capability, has_or_skip};

const EFFORT: Effort = Effort::Sample(2);
const V2_FLAGS: &str = "--keyspace DEFAULT ";

/// `config` names a fixture.
fn launch(api_version: &str, config: &str) -> Launch {
    Launch {
        has_short_timings: true,
        ..Launch::for_tests(&["--api-version", api_version, "--config", fixture(config).to_str().unwrap()])
    }
}

/// Runs `work` with the data of all nodes below `dir`, and then kills them.
fn run_in(dir: &Path, cluster: &mut Cluster, work: impl FnOnce(&mut Cluster)) {
    for (number, node) in cluster.nodes.iter_mut().enumerate() {
        node.set_data_dir(&dir.join(number.to_string()));
    }
    cluster.start_all();
    work(cluster);
    cluster.check_alive().unwrap();
    cluster.nodes.iter_mut().for_each(Node::kill);
}

/// After each cut during `operation` or the start before it, the cluster must start, pass `check`, and accept a write.
fn check_cuts(
    dir: &Path,
    cluster: &mut Cluster,
    operation: impl FnOnce(&mut Cluster, &Progress) + Send,
    check: impl Fn(&Cluster, u64) + Sync,
) {
    let recording = power::record(dir, |progress| run_in(dir, cluster, |cluster| operation(cluster, progress)));
    recording.check(EFFORT, |dir, progress| {
        run_in(dir, cluster, |cluster| {
            check(cluster, progress.get());
            let is_v2 = std::fs::read(dir.join("0/store/api-version")).unwrap() == b"v2\n";
            cluster.must_run(&format!("{}put written again", if is_v2 { V2_FLAGS } else { "" }));
        });
    });
}

/// Writes values that span several blocks to several regions. `flags` ends with a space, unless it is empty.
fn fill(cluster: &Cluster, flags: &str) {
    cluster.must_run(&format!("{flags}region --split-at=k1 --split-at=k2"));
    for number in 0..3 {
        cluster.must_run(&format!("{flags}put k{number} {}", "v".repeat(9000)));
    }
}

fn must_be_filled(cluster: &Cluster, flags: &str) {
    let expected = String::from_iter((0..3).map(|number| format!("k{number}\t{}\n", "v".repeat(9000))));
    assert!(
        cluster.must_run(&format!("{flags}scan --prefix k")) == expected,
        "the values differ"
    );
}

#[test]
fn the_first_start_survives_cuts() {
    let mut cluster = launch("v1", "small.toml").stopped(&[Part::Both]).unwrap();
    let operation = |cluster: &mut Cluster, progress: &Progress| {
        cluster.must_run("put k v");
        progress.raise(1);
        cluster.nodes[0].stop();
        cluster.start_all();
    };
    check_cuts(
        tempfile::tempdir().unwrap().path(),
        &mut cluster,
        operation,
        |cluster, progress| {
            assert!(cluster.must_run("scan --prefix k") == "k\tv\n" || progress == 0);
        },
    );
}

#[test]
fn the_migration_of_release_0_1_survives_cuts() {
    let mut cluster = launch("v1", "small.toml").stopped(&[Part::Both]).unwrap();
    let [dir, control] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for dir in [&dir, &control] {
        tar("-xzf", "0.1.0", "v1", &dir.path().join("0"));
    }
    let read =
        |cluster: &Cluster| cluster.must_run("scan --raw --prefix key-00") + &cluster.must_run("scan --txn --prefix key-00");
    let mut expected = String::new();
    run_in(control.path(), &mut cluster, |cluster| expected = read(cluster));
    assert!(expected.contains("raw 1 2;") && expected.contains("txn 1 2;"));
    check_cuts(
        dir.path(),
        &mut cluster,
        |_, _| {},
        |cluster, _| assert!(read(cluster) == expected),
    );
}

#[test]
fn offline_tools_open_a_migration_that_was_cut_between_its_renames() {
    let dir = tempfile::tempdir().unwrap();
    tar("-xzf", "0.1.0", "v1", dir.path());
    std::fs::rename(dir.path().join("store/engine"), dir.path().join("store/engine.replaced")).unwrap();
    let output = super::run(&["ctl", "offline", "check", dir.path().to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_key_rotation_and_the_removal_of_a_keyspace_survive_cuts() {
    // A process with a master key shows its descriptors only to root, or to the owner of its user namespace.
    if !has_or_skip(Capability::UserNamespaces) {
        return;
    }
    let (dir, mut launch) = (tempfile::tempdir().unwrap(), launch("v2", "encrypted.toml"));
    launch.wrapper = vec!["unshare".into(), "--map-root-user".into()];
    let mut cluster = launch.stopped(&[Part::Both]).unwrap();
    run_in(dir.path(), &mut cluster, |cluster| {
        fill(cluster, V2_FLAGS);
        for line in ["keyspace create shop", "--keyspace shop put k v", "keyspace disable shop"] {
            cluster.must_run(line);
        }
    });
    let operation = |cluster: &mut Cluster, progress: &Progress| {
        cluster.must_run("security encryption rotate");
        cluster.must_run("keyspace remove shop --yes --erase-now");
        progress.raise(1);
        let record = cluster.nodes[0].data_dir().join("store/erased-keyspaces");
        let is_erased = || record.metadata().is_ok_and(|meta| meta.len() > 0);
        cluster
            .wait_until("the keyspace is erased from the Raft log", is_erased)
            .unwrap();
        cluster.must_run("data compact");
        let is_retired = || !cluster.must_run("security encryption").contains(" old ");
        cluster.wait_until("the old keys are retired", is_retired).unwrap();
    };
    check_cuts(dir.path(), &mut cluster, operation, |cluster, progress| {
        must_be_filled(cluster, V2_FLAGS);
        assert!(progress == 0 || cluster.must_run("keyspace").contains("tombstone"));
    });
}

#[test]
fn a_restore_survives_cuts() {
    let mut cluster = launch("v1", "small.toml").stopped(&[Part::Both]).unwrap();
    let [dir, backup] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (backup, value) = (backup.path().join("full"), "v".repeat(100_000));
    run_in(dir.path(), &mut cluster, |cluster| {
        cluster.must_run(&format!("put --txn k {value}"));
        cluster.must_run(&format!("backup create --to {}", backup.display()));
        cluster.must_run("put --txn k changed");
    });
    let restore = format!("restore --from {} --yes", backup.display());
    let operation = |cluster: &mut Cluster, progress: &Progress| {
        cluster.must_run(&restore);
        progress.raise(1);
    };
    check_cuts(dir.path(), &mut cluster, operation, |cluster, progress| {
        if progress == 0 {
            cluster.must_run(&restore);
        }
        assert!(cluster.must_run("scan --txn") == format!("k\t{value}\n"), "the value differs");
    });
}

#[test]
fn a_new_store_and_its_raft_snapshots_survive_cuts() {
    let (dir, mut cluster) = (
        tempfile::tempdir().unwrap(),
        launch("v1", "small.toml")
            .stopped(&[Part::Both, Part::Store, Part::Store])
            .unwrap(),
    );
    let new_stores = cluster.nodes.split_off(1);
    run_in(dir.path(), &mut cluster, |cluster| fill(cluster, ""));
    cluster.nodes.extend(new_stores);
    check_cuts(
        dir.path(),
        &mut cluster,
        |cluster, _| cluster.must_be_replicated(),
        |cluster, _| {
            cluster.must_be_replicated();
            must_be_filled(cluster, "");
            cluster.must_run("region --compare");
        },
    );
}

#[test]
fn issuing_certificates_survives_cuts() {
    let issue = |dir: &Path| {
        let output = super::run(&["ctl", "security", "certificates", "--dir", dir.to_str().unwrap(), "node"]);
        assert!(output.status.success(), "{output:?}");
    };
    let dir = tempfile::tempdir().unwrap();
    let recording = power::record(dir.path(), |progress| {
        issue(dir.path());
        progress.raise(1);
    });
    recording.check(Effort::EverySync { recoveries: 0 }, |left, progress| {
        for name in ["ca.pem", "ca.key", "node.pem", "node.key"] {
            let [found, issued] = [left, dir.path()].map(|dir| std::fs::read(dir.join(name)).ok());
            assert!(found == issued || (found.is_none() && progress.get() == 0), "{name}");
        }
        issue(left);
    });
}
