//! The optional formats of release 0.3.0 open: zstd, encryption, a tenant policy, backups and change logs.
//!
//! Each fixture is a data directory. Its `backups` has a continuous backup, whose base is empty, and the full backup `last`.

use rustix::process::{Pid, Signal};

use super::data::api;
use super::*;

const RELEASE: &str = "0.3.0";
const ROUNDS: usize = 20;
const BACKUP_KEY: &str = "echo 8888888888888888888888888888888888888888888888888888888888888888";

fn stopped_node(name: &str) -> Cluster {
    stopped_cluster(&[Part::Both], "v2", &format!("{name}.toml"))
}

/// Adds the backup key of the fixture `name` to a command.
fn with_key<'a>(name: &str, args: &[&'a str]) -> Vec<&'a str> {
    let key = ["--encryption-key-command", BACKUP_KEY];
    [args, if name == "encrypted" { &key } else { &[] }].concat()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "rewrites the fixtures with the binary of release 0.3.0"]
async fn write_fixtures() {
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
        for round in 0..ROUNDS {
            load::write(&raw, &txn, round).await;
            // The later rounds are only in the WAL and in newer SSTs.
            if round == ROUNDS / 2 {
                run(&["compact"]);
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
        tar("-czSf", RELEASE, name, &dir);
    }
}

async fn must_have_data(cluster: &Cluster) {
    let (raw, txn) = connect(cluster, api("v2")).await;
    for round in 0..ROUNDS {
        load::verify(&raw, &txn, round).await;
    }
}

/// The fixture must have these formats of the engine, of PD's snapshot and of its backups.
async fn check_fixture(name: &str, engine: &str, pd: u32, backup: u32) {
    let mut cluster = stopped_node(name);
    let dir = cluster.nodes[0].data_dir().to_owned();
    tar("-xzf", RELEASE, name, &dir);
    let read = |path: &str| std::fs::read(dir.join(path)).unwrap();
    let version = |path: &str| u32::from_le_bytes(read(path)[8..12].try_into().unwrap());
    assert!(read("store/engine/FORMAT").starts_with(engine.as_bytes()));
    assert_eq!(
        ["pd/snapshot", "backups/last/MANIFEST", "backups/log/LOG"].map(version),
        [pd, backup, backup]
    );

    for expected in [3, 4] {
        cluster.start_all();
        assert_eq!(level(&cluster), expected);
        must_have_data(&cluster).await;
        let usage = ctl(CURRENT, &cluster, &["keyspace", "usage", "--json"], "");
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
        ctl(CURRENT, &target, &with_key(name, &restore), "");
        must_have_data(&target).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_data_and_backups_open() {
    check_fixture("plain", "ferrite engine 3", 4, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_data_and_backups_open() {
    check_fixture("encrypted", "ferrite engine 4", 3, 256).await;
}
