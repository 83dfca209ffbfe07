//! Every later version must restore the backups of release 0.2.0. Never regenerate them; add a directory for a new format.

use client::{Pair, ScanOptions, Ttl};
use futures::TryStreamExt;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn format_1_is_restored() {
    // A restore writes next to its backup, and other tests read the release's files meanwhile.
    let (original, copy) = (test_cluster::releases().join("0.2.0/backup"), tempfile::tempdir().unwrap());
    for backup in std::fs::read_dir(original).unwrap().map(Result::unwrap) {
        let to = copy.path().join(backup.file_name());
        std::fs::create_dir(&to).unwrap();
        for file in std::fs::read_dir(backup.path()).unwrap().map(Result::unwrap) {
            std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
    let url = &format!("{}/increment", copy.path().display());
    let cluster = Cluster::one(&["--api-version", "v2"]);
    assert_eq!(cluster.ctl_json(&["backup", "verify", url])[0]["valid"], true);
    ctl(ferrite(), &cluster, &["restore", "--from", url], "");
    let (raw, txn) = connect(&cluster, data::api("v2")).await;
    let snapshot = txn.snapshot(txn.timestamp().await.unwrap());
    let txn_pairs: Vec<Pair> = snapshot.scan(.., ScanOptions::default()).try_collect().await.unwrap();
    let raw_pairs: Vec<Pair> = raw.scan(.., ScanOptions::default()).try_collect().await.unwrap();
    // The full backup also has a raw and a transactional key `deleted`.
    assert_eq!(
        txn_pairs,
        pairs(&[("changed", "2"), ("kept", "1"), ("long", &"0".repeat(300))])
    );
    assert_eq!(raw_pairs, pairs(&[("expires", "in a century"), ("plain", "\0\n")]));
    assert!(matches!(raw.ttl("expires").await.unwrap(), Some(Ttl::Left(_))));
    let rules = cluster.ctl_json(&["placement", "rule", "list", "--timeout", "30s"]);
    assert!(rules.iter().any(|rule| rule.to_string().contains("archive")), "{rules:?}");

    must_exit(&Cluster::one(&[]), &["restore", "--from", url], 2, "--api-version v2");
}

fn pairs(texts: &[(&str, &str)]) -> Vec<Pair> {
    Vec::from_iter(
        texts
            .iter()
            .map(|(key, value)| (key.to_string().into(), value.to_string().into())),
    )
}
