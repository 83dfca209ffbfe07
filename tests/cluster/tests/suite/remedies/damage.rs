//! Corrupt files.

use std::os::unix::fs::FileExt;

use dashboard::Condition::*;

use super::nodes::ONLY_PD;
use super::{Outcome, Site};

cases! {
    long corrupt_replicas_and_corruption_repaired: AllStoresCorrupt, CorruptReplicas, CorruptionRepaired;
    long corrupt_replicas_everywhere: AllStoresCorrupt;
    long corrupt_metadata: CorruptMetadata;
}

/// Returns a site whose data is in SSTs.
fn flushed_site() -> Site {
    let site = Site::start("");
    site.must_have_equal_replicas();
    site.ctl(&["data", "compact"]);
    site
}

/// Overwrites a part of the first block in each SST of a column family.
fn corrupt(site: &Site, node: usize, family: &str) {
    let dir = site.cluster.nodes[node]
        .data_dir()
        .join(format!("store/engine/{family}/tables"));
    let tables = Vec::from_iter(std::fs::read_dir(dir).expect("a directory"));
    assert!(!tables.is_empty(), "{family} has no SST");
    for table in tables {
        let file = std::fs::File::options().write(true).open(table.expect("an entry").path());
        file.and_then(|file| file.write_all_at(b"bad", 8)).expect("change the SST");
    }
}

fn corrupt_replicas_and_corruption_repaired() -> Outcome {
    let mut site = flushed_site();
    let store = site.cluster.nodes[0].store_id();
    (1..3).for_each(|node| site.restart(node, ONLY_PD));
    corrupt(&site, 0, "raw-default");
    // A start empties the caches, and begins a scrub.
    site.restart(0, &[]);
    site.must_report(AllStoresCorrupt, "Start the others");
    site.cluster.add_store();
    site.must_report(CorruptReplicas, "start the stores that are down");
    (1..3).for_each(|node| site.restart(node, &[]));
    site.must_report(CorruptionRepaired, "replace it");
    site.replace_disk(0, store);
    site.finish()
}

fn corrupt_replicas_everywhere() -> Outcome {
    let mut site = flushed_site();
    let backup = site.dir().join("backup").display().to_string();
    site.ctl(&["backup", "create", "--to", &backup]);
    let later = site.write();
    site.cluster.nodes.iter_mut().for_each(test_cluster::Node::kill);
    for family in ["raw-default", "write"] {
        (0..3).for_each(|node| corrupt(&site, node, family));
    }
    site.cluster.start_all();
    site.must_report(AllStoresCorrupt, "restore a backup");
    let plan = site.ctl(&["restore", "--from", &backup, "--dry-run"]);
    assert!(plan.contains("DELETE"), "{plan}");
    site.give_up(&later);
    site.ctl(&["restore", "--from", &backup, "--yes"]);
    site.must_be_healthy();
    // No corrupt block may remain for a compaction or the next scrub to find.
    site.ctl(&["data", "compact"]);
    (0..3).for_each(|node| site.restart(node, &[]));
    site.finish()
}

fn corrupt_metadata() -> Outcome {
    let mut site = flushed_site();
    let store = site.cluster.nodes[2].store_id();
    corrupt(&site, 2, "local");
    site.write();
    let _finds_it = site.cluster.ctl(&["data", "compact"]);
    site.must_report(CorruptMetadata, "Replace the store");
    site.replace_disk(2, store);
    site.finish()
}
