//! The remedies for full disks. Each way of deleting data must free all three stores, without any other space.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use client::{Api, ClientOptions, Keyspace, RawClient, TxnClient, TxnOptions};
use dashboard::Condition::{DiskFull, DiskLow};
use dashboard::Reason;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;
use test_cluster::{Node, SmallDisk};
use tokio::runtime::Runtime;

use super::{Outcome, Site};

cases! {
    quick disk_full_and_a_range_is_deleted: DiskFull;
    long disk_full_and_a_keyspace_is_removed: DiskFull;
    long disk_full_and_gc_advances: DiskFull;
    long disk_full_and_gc_advances_while_nodes_are_killed: DiskFull;
    long disk_full_and_scattered_keys_are_deleted: DiskFull;
    long disk_full_on_a_store_that_has_missed_writes: DiskFull;
    long disk_low: DiskLow;
}

const CONFIG: &str = r#"
server.disk-reserve = "8MiB"
engine.memtable-size = "1MiB"
engine.blob-threshold = "1KiB"
raft.flush-interval = "1s"
raft.log-bytes-max = "4MiB"
"#;
const DISK_MIB: u32 = 160;
const ROWS: u32 = 6000;
const ROW_BYTES: usize = 4000;
const BATCH_ROWS: usize = 100;
/// A full store shrinks its Raft log to less than this.
const SHRUNK_LOG_BYTES: u64 = 4 << 20;
/// A node releases less than this of a ballast at a time. A case that took it in every poll would use up the ballast.
const BALLAST_PART_BYTES_MAX: u64 = 1 << 20;

/// Nodes on small disks, and rows in the keyspace `bulk`.
struct Bulk {
    site: Site,
    disks: Vec<SmallDisk>,
    /// Holds the mount points, which outlive the site.
    _mounts: TempDir,
    shape: Shape,
    raw: RawClient,
    txn: TxnClient,
    runtime: Runtime,
}

#[derive(Clone, Copy)]
struct Shape {
    is_txn: bool,
    /// With long keys, a delete is as large as its row. With short ones, the values are in blob files.
    key_bytes: usize,
}

const RAW_VALUES: Shape = Shape {
    is_txn: false,
    key_bytes: 8,
};
const RAW_KEYS: Shape = Shape {
    is_txn: false,
    key_bytes: 3500,
};
const TXN_VALUES: Shape = Shape {
    is_txn: true,
    key_bytes: 8,
};
const TXN_KEYS: Shape = Shape {
    is_txn: true,
    key_bytes: 500,
};

fn disk_full_and_a_range_is_deleted() -> Outcome {
    let Some(mut bulk) = Bulk::load(RAW_VALUES) else {
        return Outcome::Skipped;
    };
    bulk.fill(0..3, 0);
    bulk.site
        .retry(&["--keyspace", "bulk", "del", "--raw", "--prefix", "drop", "--yes"]);
    bulk.finish()
}

fn disk_full_and_a_keyspace_is_removed() -> Outcome {
    let Some(mut bulk) = Bulk::load(TXN_VALUES) else {
        return Outcome::Skipped;
    };
    bulk.fill(0..3, 0);
    bulk.site.retry(&["keyspace", "disable", "bulk"]);
    bulk.site.retry(&["keyspace", "remove", "bulk", "--yes", "--erase-now"]);
    bulk.site.finish()
}

fn disk_full_and_gc_advances() -> Outcome {
    let Some(mut bulk) = Bulk::load(TXN_VALUES) else {
        return Outcome::Skipped;
    };
    bulk.delete_keys();
    let reason = bulk.fill(0..3, 0);
    bulk.advance_gc(&reason);
    bulk.finish()
}

/// The entries of GC are larger than the ballast, and the leader cannot keep them for the node that is down.
fn disk_full_and_gc_advances_while_nodes_are_killed() -> Outcome {
    let Some(mut bulk) = Bulk::load(TXN_KEYS) else {
        return Outcome::Skipped;
    };
    bulk.delete_keys();
    bulk.fill(0..3, 0);
    bulk.site.cluster.nodes[2].kill();
    // The command fails until the store counts as down.
    bulk.site.retry(&["gc", "advance", "--keep", "0s", "--yes"]);
    bulk.site.until("GC has begun", |site| {
        let has_begun = |node: &Node| node.metric("ferrite_txn_gc_records_total") > 0.0;
        site.cluster.nodes[..2].iter().any(has_begun).then_some(())
    });
    bulk.site.cluster.nodes[0].kill();
    bulk.site.cluster.nodes[0].start();
    bulk.site.write();
    bulk.site.cluster.nodes[2].start();
    bulk.finish()
}

/// The deletes are three times as large as the free space.
fn disk_full_and_scattered_keys_are_deleted() -> Outcome {
    let Some(mut bulk) = Bulk::load(RAW_KEYS) else {
        return Outcome::Skipped;
    };
    bulk.fill(0..3, 7 << 20);
    bulk.delete_keys();
    bulk.finish()
}

fn disk_full_on_a_store_that_has_missed_writes() -> Outcome {
    let Some(mut bulk) = Bulk::load(RAW_VALUES) else {
        return Outcome::Skipped;
    };
    bulk.fill(2..3, 0);
    bulk.site.retry(&["--keyspace", "bulk", "put", "--raw", "drop-missed", "1"]);
    bulk.site
        .retry(&["--keyspace", "bulk", "del", "--raw", "--prefix", "drop", "--yes"]);
    bulk.finish()
}

fn disk_low() -> Outcome {
    let Some(mut bulk) = Bulk::load(TXN_VALUES) else {
        return Outcome::Skipped;
    };
    // With the old versions, 11 MiB are above the reserve and below a fifth.
    bulk.write(0..ROWS, true);
    bulk.fill(0..3, 11 << 20);
    let reason = bulk.site.must_report(DiskLow, "frees old and deleted versions");
    bulk.delete_keys();
    bulk.advance_gc(&reason);
    bulk.finish()
}

impl Bulk {
    fn load(shape: Shape) -> Option<Bulk> {
        let mut site = Site::stopped(CONFIG, |launch, _| {
            launch.args.extend(["--api-version", "v2"].map(String::from))
        });
        let (mounts, mut disks) = (TempDir::new().unwrap(), Vec::new());
        for (number, node) in site.cluster.nodes.iter_mut().enumerate() {
            node.set_data_dir(&mounts.path().join(number.to_string()));
            disks.push(SmallDisk::under(node.data_dir(), DISK_MIB)?);
        }
        site.boot();
        site.create_keyspace("bulk");
        let options = ClientOptions {
            api: Api::V2(Keyspace::Name("bulk".into())),
            deadline: Duration::from_secs(60),
            ..ClientOptions::default()
        };
        let (runtime, endpoints) = (Runtime::new().unwrap(), site.cluster.endpoints());
        let bulk = Bulk {
            raw: runtime.block_on(RawClient::connect(&endpoints, options.clone())).unwrap(),
            txn: runtime.block_on(TxnClient::connect(&endpoints, options)).unwrap(),
            site,
            disks,
            _mounts: mounts,
            shape,
            runtime,
        };
        bulk.write(0..ROWS, true);
        Some(bulk)
    }

    /// The keys are in random order, and nothing compresses.
    fn row(&self, number: u32) -> (Bytes, Bytes) {
        let mut row = vec![0; ROW_BYTES];
        StdRng::seed_from_u64(number.into()).fill_bytes(&mut row);
        let (key, value) = row.split_at(self.shape.key_bytes);
        let prefix: &[u8] = if is_kept(number) { b"keep" } else { b"drop" };
        ([prefix, key].concat().into(), value.to_vec().into())
    }

    fn write(&self, numbers: impl Iterator<Item = u32>, is_put: bool) {
        for batch in Vec::from_iter(numbers).chunks(BATCH_ROWS) {
            let rows = batch.iter().map(|number| self.row(*number));
            let written = self.runtime.block_on(async {
                if self.shape.is_txn {
                    let changes = rows.map(|(key, value)| (key, is_put.then_some(value)));
                    self.txn.write(changes.collect(), TxnOptions::default()).await.map(drop)
                } else if is_put {
                    self.raw.batch_put(rows).await
                } else {
                    self.raw.batch_delete(rows.map(|(key, _)| key)).await
                }
            });
            written.unwrap();
        }
        self.runtime.block_on(self.txn.settled());
    }

    fn delete_keys(&self) {
        self.write((0..ROWS).filter(|number| !is_kept(*number)), false);
    }

    /// Takes all space of `nodes`, including what they free by themselves, until the status reports that. Then returns `leave`.
    fn fill(&mut self, nodes: Range<usize>, leave: u64) -> Reason {
        // A replica that lags could have too few rows for their deletion to free its disk.
        self.site.must_have_equal_replicas();
        let disks = &self.disks[nodes.clone()];
        let reason = self
            .site
            .until("the stores are full, and their Raft logs have shrunk", |site| {
                let nodes = &site.cluster.nodes[nodes.clone()];
                let has_shrunk = nodes.iter().all(|node| log_bytes(node) < SHRUNK_LOG_BYTES);
                for (node, disk) in nodes.iter().zip(disks) {
                    if free_bytes(node) > BALLAST_PART_BYTES_MAX {
                        disk.fill(0);
                    }
                }
                let reason = site.reason(DiskFull, "delete data")?;
                (has_shrunk && reason.nodes.len() == disks.len()).then_some(reason)
            });
        disks.iter().for_each(|disk| disk.fill(leave));
        reason
    }

    fn advance_gc(&self, reason: &Reason) {
        self.site.follow(reason, "gc advance", &["--keep", "0s", "--yes"]);
    }

    /// Also requires exactly the rows that were not deleted.
    fn finish(mut self) -> Outcome {
        self.site.must_be_healthy();
        let numbers = (0..ROWS).filter(|number| is_kept(*number) || is_kept(number + 1));
        let keys = numbers.clone().map(|number| self.row(number).0);
        let found = self.runtime.block_on(async {
            if self.shape.is_txn {
                self.txn.snapshot(self.txn.timestamp().await?).batch_get(keys).await
            } else {
                self.raw.batch_get(keys).await
            }
        });
        let mut found = found.unwrap();
        let mut kept = Vec::from_iter(numbers.filter(|number| is_kept(*number)).map(|number| self.row(number)));
        found.sort();
        kept.sort();
        assert!(found == kept, "{} rows were found, and {} kept", found.len(), kept.len());
        self.site.finish()
    }
}

fn is_kept(number: u32) -> bool {
    number.is_multiple_of(30)
}

fn free_bytes(node: &Node) -> u64 {
    let disk = rustix::fs::statvfs(node.data_dir()).unwrap();
    disk.f_bavail * disk.f_frsize
}

fn log_bytes(node: &Node) -> u64 {
    let files = std::fs::read_dir(node.data_dir().join("store/raft-log")).unwrap();
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}
