//! Writes a marker into keys and values, moves them through every kind of file, and searches all files for it.

use std::collections::BTreeSet;
use std::path::Path;

use test_cluster::{Cluster, Part};

use super::{Keys, MARKER, WAIT, marked};

const PAIRS: usize = 1500;

/// Returns the files that had the marker after some step.
fn files_with_marker(is_encrypted: bool) -> BTreeSet<String> {
    let keys = Keys::new();
    let [backup, log, csv] = ["found/backup", "found/log", "import.csv"].map(|name| keys.path(name));
    let (master, backup_key) = if is_encrypted {
        (keys.master("a"), format!(" --encryption-key-file {}", keys.path("c")))
    } else {
        Default::default()
    };
    std::fs::create_dir(keys.path("found")).unwrap();
    keys.configure(&format!("{master}[pd]\nreplicas = 1\n[log]\nfile = '{log}'"));
    let mut cluster = keys.start(&[Part::Both, Part::Store]);
    let mut found = BTreeSet::new();
    let mut search = |cluster: &Cluster| {
        found.extend(cluster.nodes.iter().flat_map(|node| marked(node.data_dir())));
        found.extend(marked(Path::new(&keys.path("found"))));
    };

    // More than a memtable.
    let line = |number| format!("{MARKER}{number:04},{}\n", MARKER.repeat(100));
    std::fs::write(&csv, format!("key,value\n{}", (0..PAIRS).map(line).collect::<String>())).unwrap();
    for line in [
        format!("data import --raw {csv}"),
        format!("data import --txn {csv}"),
        format!("region --raw --split-at {MARKER}0700"),
        // PD stores the keys of a rule. No data is in its range.
        format!("placement rule set test/marked --count 1 --override --yes --start {MARKER}x --end {MARKER}y"),
        format!("put --raw {MARKER}last {MARKER}"),
    ] {
        cluster.must_run(&line);
    }
    // The error of this job names its keys.
    let prefix = format!("{MARKER}absent");
    let empty = format!("backup create --to {} --prefix {prefix}{backup_key}", keys.path("empty"));
    cluster.new_ctl().timeout("60s").line(&empty).must_exit(2);
    WAIT.must_hold("the job's failure is logged", || {
        std::fs::read_to_string(&log).unwrap().contains("job failed")
    });
    search(&cluster);

    let stores = [0, 1].map(|node| cluster.nodes[node].store_id());
    let region = || {
        cluster
            .ctl_json(&["region", "--raw", "--key", &format!("{MARKER}last")])
            .pop()
    };
    let mut origin = None;
    WAIT.must_hold("the replica has moved", || {
        let Some(region) = region() else { return false };
        let Some(voter) = region["voters"][0].as_u64() else {
            return false;
        };
        let from = *origin.get_or_insert(voter);
        let to = stores.into_iter().find(|store| *store != from).unwrap();
        let [id, from_text, to_text] = [&region["id"].as_u64().unwrap(), &from, &to].map(u64::to_string);
        // PD rejects the operator while another one runs.
        cluster.ctl(&["placement", "operator", "add", "transfer-peer", &id, &from_text, &to_text]);
        region["voters"] == serde_json::json!([to])
    });
    // A restore stages files, and ingests them.
    for line in [
        format!("backup create --to {backup}{backup_key}"),
        format!("restore --yes --from {backup}{backup_key}"),
        "data compact".into(),
        format!("put --raw {MARKER}unflushed {MARKER}"),
    ] {
        cluster.must_run(&line);
        search(&cluster);
    }

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    search(&cluster);
    cluster.start_all();
    let pairs = cluster.must_run(&format!("scan --raw --prefix {MARKER} --limit 10000"));
    assert_eq!(pairs.lines().count(), PAIRS + 2);
    search(&cluster);
    found
}

#[test]
fn no_file_has_the_marker_with_encryption() {
    assert_eq!(files_with_marker(true), BTreeSet::new());
}

#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn every_kind_of_file_has_the_marker_without_encryption() {
    let found = files_with_marker(false);
    for kind in [
        "0/store/engine/",
        "1/store/engine/",
        "raw-default/tables/",
        "write/tables/",
        "engine/log/",
        "engine/MANIFEST",
        ".raftlog",
        "/pd/",
        "backup/MANIFEST",
    ] {
        assert!(found.iter().any(|path| path.contains(kind)), "{kind} is not among {found:?}");
    }
}
