//! The optional formats of the releases open: zstd, encryption, a tenant policy, backups and change logs. From release 0.4.0
//! on, they include blob files and transactional expiries, from 0.5.0 on exact expiries and lineages, and from 0.6.0 on
//! SST summaries and the owner of the backups' directory.
//!
//! Each fixture is a data directory. Its `backups` has a continuous backup, whose base is empty, and the full backup `last`.

use bytes::Bytes;
use client::{Applied, Mutation, TxnOptions};
use rustix::process::{Pid, Signal};

use super::data::api;
use super::*;

/// In the year 2128.
const EXPIRES_AT: u64 = 5_000_000_000;
const EXPIRES_AT_MS: u64 = EXPIRES_AT * 1000 + 123;
const ROUNDS: usize = 20;
const BACKUP_KEY: &str = "echo 8888888888888888888888888888888888888888888888888888888888888888";

fn pairs(kind: &str, round: usize) -> [(Bytes, Bytes); 2] {
    let value = Bytes::from(format!("{kind}{round}").repeat([1, 100][round % 2]));
    ["a", "z"].map(|prefix| (format!("{prefix}{round}").into(), value.clone()))
}

/// A value above the release's default `engine.blob-threshold`.
fn blob(release: &str) -> Bytes {
    "blob".repeat(if level_of(release) <= 4 { 1000 } else { 5000 }).into()
}

fn stopped_node(name: &str) -> Cluster {
    stopped_cluster(&[Part::Both], "v2", &format!("{name}.toml"))
}

/// Adds the backup key of the fixture `name` to a command.
fn with_key<'a>(name: &str, args: &[&'a str]) -> Vec<&'a str> {
    let key = ["--encryption-key-command", BACKUP_KEY];
    [args, if name == "encrypted" { &key } else { &[] }].concat()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "rewrites the fixtures with the released binary"]
async fn write_fixtures() {
    let release = &released_version();
    for name in ["plain", "encrypted"] {
        let (mut cluster, temp) = (
            released_cluster(&[Part::Both], "v2", &format!("{name}.toml")),
            tempfile::tempdir().unwrap(),
        );
        let (backups, run) = (temp.path().join("backups"), |args: &[&str]| {
            ctl(&released(), &cluster, args, "")
        });
        let (url, last) = (backups.to_str().unwrap(), backups.join("last"));
        run(&["keyspace", "create", "shop"]);
        run(&["keyspace", "quota", "shop", "--space", "10GiB"]);
        let mut follower = Command::new(released());
        follower.args(["ctl", "--timeout", "30s", "--pd-addr", &cluster.endpoints()[0]]);
        follower.args(with_key(name, &["backup", "follow", "--to", url, "--interval", "1s"]));
        let mut follower = follower.spawn().unwrap();
        let has_base =
            || std::fs::read_dir(&backups).is_ok_and(|mut dirs| dirs.any(|dir| dir.unwrap().path().join("MANIFEST").exists()));
        wait_until("the log has a base", has_base);
        let (raw, txn) = connect(&cluster, api("v2")).await;
        if level_of(release) >= 4 {
            raw.put("blob", blob(release)).await.unwrap();
            let [expires_at, exactly] =
                [EXPIRES_AT * 1000, EXPIRES_AT_MS].map(|ms| std::time::UNIX_EPOCH + Duration::from_millis(ms));
            let mut puts = vec![
                Mutation::put("blob", blob(release)).with_ttl(expires_at),
                Mutation::put("short", "1").with_ttl(expires_at),
            ];
            puts.extend((level_of(release) >= 5).then(|| Mutation::put("exact", "2").with_ttl(exactly)));
            assert!(matches!(
                txn.try_apply(vec![], puts).await.unwrap(),
                Applied::Committed { .. }
            ));
        }
        for round in 0..ROUNDS {
            raw.batch_put(pairs("raw", round)).await.unwrap();
            let changes = pairs("txn", round).map(|(key, value)| (key, Some(value)));
            txn.write(changes.into(), TxnOptions::default()).await.unwrap();
            // The later rounds are only in the WAL and in newer SSTs.
            if round == ROUNDS / 2 {
                run(if level_of(release) >= 6 {
                    &["data", "compact"]
                } else {
                    &["compact"]
                });
            }
        }
        rustix::process::kill_process(Pid::from_child(&follower), Signal::TERM).unwrap();
        assert!(follower.wait().unwrap().success());
        run(&with_key(name, &["backup", "create", "--to", last.to_str().unwrap()]));
        cluster.nodes[0].stop();

        // A move to new addresses makes PD write a snapshot, which has the policy.
        let mut moved = stopped_node(name);
        let dir = moved.nodes[0].data_dir().to_owned();
        std::fs::rename(cluster.nodes[0].data_dir(), &dir).unwrap();
        moved.nodes[0].set_binary(&released());
        moved.start_all();
        moved.nodes[0].stop();
        std::fs::rename(&backups, dir.join("backups")).unwrap();
        tar("-czSf", release, name, &dir);
    }
}

async fn must_have_data(cluster: &Cluster, release: &str) {
    let (raw, txn) = connect(cluster, api("v2")).await;
    let snapshot = txn.snapshot(txn.timestamp().await.unwrap());
    for (key, value) in (0..ROUNDS).flat_map(|round| pairs("raw", round)) {
        assert_eq!(raw.get(key).await.unwrap(), Some(value));
    }
    for (key, value) in (0..ROUNDS).flat_map(|round| pairs("txn", round)) {
        assert_eq!(snapshot.get(key).await.unwrap(), Some(value));
    }
    if level_of(release) >= 4 {
        assert_eq!(raw.get("blob").await.unwrap(), Some(blob(release)));
        for (key, value) in [("blob", blob(release)), ("short", "1".into())] {
            let entry = snapshot.get_entry(key).await.unwrap().unwrap();
            assert_eq!((entry.expires_at_ms(), entry.value), (Some(EXPIRES_AT * 1000), value));
        }
    }
    if level_of(release) >= 5 {
        let exact = snapshot.get_entry("exact").await.unwrap().unwrap();
        assert_eq!((exact.expires_at_ms(), exact.value), (Some(EXPIRES_AT_MS), "2".into()));
    }
}

/// The fixture must have these formats of the engine, of PD's snapshot and of its backups.
async fn check_fixture(release: &str, name: &str, engine: &str, pd: u32, backup: u32) {
    let mut cluster = stopped_node(name);
    let dir = cluster.nodes[0].data_dir().to_owned();
    tar("-xzf", release, name, &dir);
    let read = |path: &str| std::fs::read(dir.join(path)).unwrap();
    let version = |path: &str| u32::from_le_bytes(read(path)[8..12].try_into().unwrap());
    assert!(read("store/engine/FORMAT").starts_with(engine.as_bytes()));
    assert_eq!(
        ["pd/snapshot", "backups/last/MANIFEST", "backups/log/LOG"].map(version),
        [pd, backup, backup]
    );
    let is_blob_file = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "blob");
    assert_eq!(
        read_all(&dir.join("store/engine")).keys().any(is_blob_file),
        level_of(release) >= 4
    );
    assert_eq!(dir.join("backups/OWNER").exists(), level_of(release) >= 6);

    for expected in [oldest_level(), newest_level()] {
        cluster.start_all();
        assert_eq!(level(&cluster), expected);
        must_have_data(&cluster, release).await;
        let usage = ctl(ferrite(), &cluster, &["keyspace", "usage", "--json"], "");
        assert!(usage.contains(&(10_u64 << 30).to_string()), "{usage}");
        must_finish_upgrade(&cluster);
        cluster.nodes[0].kill();
    }

    let (last, backups) = (dir.join("last"), dir.join("backups"));
    // The log is then the only source of the data in its directory.
    std::fs::rename(backups.join("last"), &last).unwrap();
    for (from, time) in [(&last, &[][..]), (&backups, &["--to-time", "latest"])] {
        let target = Cluster::one(&["--api-version", "v2"]);
        let restore = [&["restore", "--from", from.to_str().unwrap()], time].concat();
        ctl(ferrite(), &target, &with_key(name, &restore), "");
        must_have_data(&target, release).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_data_and_backups_open() {
    check_fixture("0.3.0", "plain", "ferrite engine 3", 4, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_data_and_backups_open() {
    check_fixture("0.3.0", "encrypted", "ferrite engine 4", 3, 256).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_blob_files_and_expiries_open() {
    check_fixture("0.4.0", "plain", "ferrite engine 5 key", 5, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_blob_files_and_expiries_open() {
    check_fixture("0.4.0", "encrypted", "ferrite engine 5 (encrypted)", 6, 256).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_exact_expiries_open() {
    check_fixture("0.5.0", "plain", "ferrite engine 5 key", 5, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_exact_expiries_open() {
    check_fixture("0.5.0", "encrypted", "ferrite engine 5 (encrypted)", 6, 256).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_summaries_and_owners_open() {
    check_fixture("0.6.0", "plain", "ferrite engine 6 key", 5, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_summaries_and_owners_open() {
    check_fixture("0.6.0", "encrypted", "ferrite engine 6 (encrypted)", 6, 256).await;
}

#[test]
fn lineages_are_read() {
    let cluster = stopped_node("plain");
    let dir = cluster.nodes[0].data_dir();
    tar("-xzf", "0.5.0", "plain", dir);
    let report = ctl(ferrite(), &cluster, &["offline", "report", dir.to_str().unwrap()], "");
    let starts = r#""term-starts":[[7,51,6,5005638234055944576],[6,6,5,3188179674665303975]]"#;
    assert!(String::from_iter(report.split_whitespace()).contains(starts), "{report}");
}

#[test]
fn an_offline_check_leaves_the_oldest_engine_as_it_is() {
    let cluster = stopped_node("plain");
    let dir = cluster.nodes[0].data_dir();
    tar("-xzf", "0.1.0", "v2", dir);
    ctl(ferrite(), &cluster, &["offline", "check", dir.to_str().unwrap()], "");
    let format = std::fs::read_to_string(dir.join("store/engine/FORMAT")).unwrap();
    assert!(format.starts_with("ferrite engine 1 "), "{format}");
    assert!(!dir.join("store/engine.upgrading").exists());
}
