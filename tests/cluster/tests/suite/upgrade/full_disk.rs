//! The migration of an old data directory on a full disk.

use super::*;

#[test]
fn an_upgrade_without_disk_space_changes_nothing() {
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &[]);
    let dir = cluster.nodes[0].data_dir().to_owned();
    let Some(disk) = test_cluster::SmallDisk::under(&dir, 64) else {
        return;
    };
    tar("-xzf", "0.1.0", "v1", &dir);
    let data = || ["pd", "store"].map(|part| read_all(&dir.join(part)));
    let before = data();
    let wal_bytes: usize = read_all(&dir.join("store/engine/log")).values().map(Vec::len).sum();
    // The copy fails in the first case, and the migration in the second.
    for free in [0, wal_bytes + (128 << 10)] {
        disk.fill(free as u64);
        cluster.nodes[0].start();
        assert_eq!(cluster.nodes[0].must_exit().code(), Some(2));
        assert!(data() == before, "{}", cluster.logs());
        disk.free();
    }
    cluster.start_all();
}
