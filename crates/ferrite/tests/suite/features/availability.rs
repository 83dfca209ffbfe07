//! Storage, replication and PD keep acknowledged writes when processes are killed.

use test_cluster::{Cluster, Part};

use super::timestamp;

#[test]
fn a_killed_node_recovers_its_tables_and_its_log() {
    let mut cluster = Cluster::one(&[]);
    for line in ["put a 1", "put b 1", "put c 1", "data compact", "put b 2", "del c"] {
        cluster.must_run(line);
    }
    cluster.restart_with(0, &[]);
    assert_eq!(cluster.must_run("scan"), "a\t1\nb\t2\n");
}

#[test]
fn split_regions_survive_the_loss_of_each_store() {
    let mut cluster = Cluster::three(&[]);
    cluster.must_be_replicated();
    cluster.must_run("region --split-at 2 --split-at 3");
    for store in cluster.stores() {
        cluster.must_run(&format!("put {store} before"));
        cluster.nodes[store].kill();
        assert_eq!(cluster.must_run(&format!("get {store}")), "before");
        cluster.must_run(&format!("put {store} after"));
        cluster.restart_with(store, &[]);
    }
    assert_eq!(cluster.must_run("scan"), "1\tafter\n2\tafter\n3\tafter\n");
    assert_eq!(cluster.ctl_json(&["region"]).len(), 3);
}

#[test]
fn pd_keeps_its_keyspaces_and_its_clock_through_the_loss_of_each_member() {
    let mut cluster = Cluster::start(&[Part::Pd, Part::Pd, Part::Pd, Part::Store], &["--api-version", "v2"]);
    cluster.must_run("keyspace create shop");
    cluster.must_run("--keyspace shop put --txn a 1");
    for member in 0..3 {
        let before = timestamp(&cluster);
        cluster.nodes[member].kill();
        assert!(timestamp(&cluster) > before);
        assert_eq!(cluster.must_run("--keyspace shop get --txn a"), "1");
        cluster.restart_with(member, &[]);
    }
}
