//! The formats that only more data brings about: SSTs with a zstd dictionary, and a backup in sections. They exist from release
//! 0.6.0 on, as do the GC life time and the priority of a keyspace.
//!
//! The fixture is a data directory, with the backup in `backup`.

use client::{Pair, ScanOptions};
use futures::TryStreamExt;

use super::data::api;
use super::*;

const FIXTURE: &str = "large";
const DOCUMENTS: usize = 1400;
/// A backup of more than 64 regions has sections.
const REGIONS: usize = 70;

fn key(n: usize) -> String {
    format!("order-{n:04}")
}

fn documents() -> Vec<Pair> {
    let document = |n: usize| {
        let line = |item: usize| {
            format!(
                r#"{{"item":{},"state":"paid in euros, and shipped to the customer"}}"#,
                n * item % 97
            )
        };
        let lines = Vec::from_iter((1..5).map(line)).join(",");
        (key(n).into(), format!(r#"{{"order":{n},"lines":[{lines}]}}"#).into())
    };
    (0..DOCUMENTS).map(document).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "rewrites the fixtures with the released binary"]
async fn write_fixtures() {
    let mut cluster = released_cluster(&[Part::Both], "v2", "small.toml");
    let dir = cluster.nodes[0].data_dir().to_owned();
    let run = |line: &str| ctl(&released(), &cluster, &Vec::from_iter(line.split(' ')), "");
    run("keyspace create shop");
    run("keyspace quota shop --gc-life-time 7d --priority low");
    let (raw, _) = connect(&cluster, api("v2")).await;
    raw.batch_put(documents()).await.unwrap();
    run("data compact");
    assert!(cluster.nodes[0].metric("ferrite_engine_dictionaries_total") > 0.0);
    let splits = (0..DOCUMENTS)
        .step_by(DOCUMENTS / REGIONS)
        .map(|n| format!("--split-at={}", key(n)));
    run(&format!("region --keyspace shop {}", Vec::from_iter(splits).join(" ")));
    let temp = tempfile::tempdir().unwrap();
    let backup = temp.path().join("backup");
    run(&format!("backup create --to {}", backup.display()));
    cluster.nodes[0].stop();
    std::fs::rename(backup, dir.join("backup")).unwrap();
    tar("-czSf", &released_version(), FIXTURE, &dir);
}

#[tokio::test(flavor = "multi_thread")]
async fn dictionaries_and_backups_in_sections_open() {
    for release in RELEASES.into_iter().filter(|release| level_of(release) >= 6) {
        let mut upgraded = stopped_cluster(&[Part::Both], "v2", "small.toml");
        let dir = upgraded.nodes[0].data_dir().to_owned();
        tar("-xzf", release, FIXTURE, &dir);
        assert!(dir.join("backup/SECTIONS").exists());
        upgraded.start_all();
        let restored = Cluster::one(&["--api-version", "v2"]);
        restored.must_run(&format!("restore --from {}/backup", dir.display()));
        for cluster in [&upgraded, &restored] {
            let (raw, _) = connect(cluster, api("v2")).await;
            let pairs: Vec<Pair> = raw.scan(.., ScanOptions::default()).try_collect().await.unwrap();
            assert!(pairs == documents(), "{} pairs differ", pairs.len());
            let usage = cluster.must_run("keyspace usage");
            assert!(usage.contains("168h") && usage.contains("low"), "{usage}");
        }
    }
}
