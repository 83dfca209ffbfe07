//! Encryption at rest: what reaches the disks, wrong keys, rotations, kills, and backups.

mod marker;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base::MonoTime;
use client::{ClientOptions, RawClient};
use rustix::process::{Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use test_cluster::{Cluster, Host, Part, Wait, get};

use crate::process::{assert_rejected, run, run_in, stderr};

/// Eight bytes at the start of a key stay together in its memcomparable encoding.
const MARKER: &str = "mArK3r7q";
const TIMEOUT: Duration = Duration::from_secs(120);
const WAIT: Wait = Wait::up_to(TIMEOUT).every_ms(100);
const SMALL: &str =
    "[engine]\ncompression = 'none'\nmemtable-size = '1MiB'\nblob-threshold = '1KiB'\n[raft-log]\nfile-size = '1MiB'\n";

/// The keys `a`, `b` and `c`, and a configuration file.
struct Keys(TempDir);

impl Keys {
    fn new() -> Keys {
        let keys = Keys(tempfile::tempdir().unwrap());
        for name in ["a", "b", "c"] {
            fs::write(keys.path(name), format!("{}\n", name.repeat(64))).unwrap();
        }
        keys.configure("");
        keys
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().unwrap().to_owned()
    }

    fn master(&self, name: &str) -> String {
        format!("master-key = {{ type = 'file', path = '{}' }}\n", self.path(name))
    }

    /// Replaces the section `[security.encryption]`.
    fn configure(&self, settings: &str) {
        fs::write(self.path("config"), format!("{SMALL}[security.encryption]\n{settings}")).unwrap();
    }

    fn start(&self, parts: &[Part]) -> Cluster {
        let hosts = Host::on_loopback(parts.len());
        Cluster::start_on(hosts, parts, &["--config", &self.path("config")])
    }
}

/// Waits until the store and the PD member of a single node have one key each, which `is_expected`.
fn wait_for_keys(cluster: &Cluster, is_expected: impl Fn(&Value) -> bool) -> Vec<Value> {
    let mut rows = Vec::new();
    WAIT.must_hold("the old keys are retired", || {
        rows = cluster.ctl_json(&["security", "encryption"]);
        rows.len() == 2 && rows.iter().all(&is_expected)
    });
    rows
}

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    // A running server deletes files.
    for path in fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else if !path.ends_with("ballast") {
            found.extend(fs::read(&path).map(|bytes| (path, bytes)));
        }
    }
    found
}

/// The files below `dir` that contain the marker, as it is or in hexadecimal.
fn marked(dir: &Path) -> Vec<String> {
    let hex = hex::encode(MARKER);
    let pattern = regex::bytes::Regex::new(&format!("{MARKER}|{hex}|{}", hex.to_uppercase())).unwrap();
    let found = files(dir).into_iter().filter(|(_, bytes)| pattern.is_match(bytes));
    found.map(|(path, _)| path.display().to_string()).collect()
}

fn restart(cluster: &mut Cluster) {
    cluster.nodes[0].stop();
    cluster.start_all();
}

#[test]
fn an_existing_node_is_encrypted_changes_its_keys_and_is_decrypted() {
    let keys = Keys::new();
    let mut cluster = keys.start(&[Part::Both]);
    let dir = cluster.nodes[0].data_dir().to_owned();
    for line in [
        format!("put {MARKER}1 {MARKER}"),
        format!("region --split-at {MARKER}"),
        "data compact".into(),
    ] {
        cluster.must_run(&line);
    }
    assert!(stderr(&cluster.ctl(&["security", "encryption", "rotate"])).contains("encryption is off"));

    keys.configure(&keys.master("a"));
    for copy in ["store/engine.rocksdb", "pd.before-move.2"] {
        fs::create_dir(dir.join(copy)).unwrap();
        let (config, data) = (keys.path("config"), dir.to_str().unwrap());
        let output = crate::process::run(&["server", "--check-config", "--config", &config, "--data-dir", data]);
        assert!(!output.status.success() && stderr(&output).contains(copy), "{output:?}");
        fs::remove_dir(dir.join(copy)).unwrap();
    }
    restart(&mut cluster);
    let bytes = |cluster: &Cluster, key| cluster.nodes[0].metric(&format!("ferrite_encryption_bytes{{key=\"{key}\"}}"));
    let first = wait_for_keys(&cluster, |row| row["data_key"] != "plaintext" && row["bytes"] != 0);
    assert_eq!(marked(&dir), [""; 0]);

    // The key is an argument of the command, which `/config` must not show.
    let key_b = "b".repeat(64);
    keys.configure(&format!("master-key = {{ type = 'command', command = ['echo', '{key_b}'] }}"));
    kill_process(cluster.nodes[0].pid(), Signal::HUP).unwrap();
    let page = |path| get(cluster.nodes[0].status, path, &[]).unwrap().1;
    WAIT.must_hold("the configuration is reloaded", || page("/config").contains("echo"));
    cluster.must_run("security encryption rotate");
    cluster.must_run("data compact");
    let second = wait_for_keys(&cluster, |row| row["master_key"] != first[0]["master_key"]);
    let (master, data) = (
        second[0]["master_key"].as_str().unwrap(),
        second[0]["data_key"].as_str().unwrap(),
    );
    WAIT.must_hold("the dashboard shows the keys", || {
        let overview = page("/dashboard/api/overview");
        overview.contains(master) && overview.contains(data)
    });
    WAIT.must_hold("the metric shows only the current key", || {
        ["current", "old", "plaintext"].map(|key| bytes(&cluster, key) > 0.0) == [true, false, false]
    });
    for path in ["/config", "/debug/support/config", "/debug/support/log", "/status"] {
        assert!(!page(path).contains(&key_b), "{path}");
    }
    let limits = fs::read_to_string(format!("/proc/{}/limits", cluster.nodes[0].pid().as_raw_nonzero())).unwrap();
    let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
    assert!(
        core.split_whitespace().eq("Max core file size 0 0 bytes".split(' ')),
        "{core}"
    );

    keys.configure(&(keys.master("b") + "data-encryption-method = 'plaintext'"));
    restart(&mut cluster);
    cluster.must_run("data compact");
    wait_for_keys(&cluster, |row| row["master_key"].is_null());
    keys.configure("");
    restart(&mut cluster);
    assert_eq!(cluster.must_run(&format!("get {MARKER}1")).trim(), MARKER);
    assert!(
        fs::read_to_string(dir.join("store/engine/FORMAT"))
            .unwrap()
            .starts_with("ferrite engine 6 key ")
    );
}

#[test]
fn a_wrong_key_changes_nothing_and_the_right_one_opens_a_moved_directory() {
    let keys = Keys::new();
    keys.configure(&keys.master("a"));
    let mut cluster = keys.start(&[Part::Both]);
    cluster.must_run("put key value");
    cluster.nodes[0].kill();
    let dir = PathBuf::from(keys.path("moved"));
    fs::rename(cluster.nodes[0].data_dir(), &dir).unwrap();
    let before = files(&dir);
    for (settings, reason) in [
        (keys.master("b"), "wrong master key"),
        (String::new(), "no master key is configured"),
        (keys.master("absent"), "cannot read the key from file"),
        (
            "master-key = { type = 'command', command = ['echo', 'no key'] }".into(),
            "64 hexadecimal digits",
        ),
    ] {
        keys.configure(&settings);
        assert_rejected(&run_in(&dir, &["--config", &keys.path("config")]), reason);
        assert!(stderr(&run_in(&dir, &["--config", &keys.path("config"), "--check-config"])).contains(reason));
        assert!(files(&dir) == before, "{reason}");
    }

    let offline = |line: &str| run(&format!("ctl offline {line} {}", dir.display()).split(' ').collect::<Vec<_>>());
    assert!(stderr(&offline("check")).contains("--master-key-file"));
    for command in ["check", "digest", "unsafe-recover-pd", "found-pd --yes"] {
        if command.starts_with("found-pd") {
            fs::remove_dir_all(dir.join("pd")).unwrap();
        }
        let [wrong, right] = ["b", "a"].map(|name| keys.path(name));
        let output = offline(&format!("{command} --master-key-file {wrong} --master-key-file {right}"));
        assert!(output.status.success(), "{command}: {}", stderr(&output));
    }
    assert!(pd::log::file::is_encrypted(&dir.join("pd")));

    keys.configure(&format!("{}previous-{}", keys.master("b"), keys.master("a")));
    fs::rename(&dir, cluster.nodes[0].data_dir()).unwrap();
    cluster.start_all();
    keys.configure(&keys.master("b"));
    restart(&mut cluster);
    assert_eq!(cluster.must_run("get key").trim(), "value");
}

#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn a_failing_key_command_does_not_hold_back_other_settings() {
    let keys = Keys::new();
    keys.configure(&keys.master("a"));
    let cluster = keys.start(&[Part::Both]);
    keys.configure("master-key = { type = 'command', command = ['false'] }\n[log]\nslow-threshold = '1234ms'");
    let node = &cluster.nodes[0];
    kill_process(node.pid(), Signal::HUP).unwrap();
    let config = || get(node.status, "/config", &[]).unwrap().1;
    WAIT.must_hold("the configuration is reloaded", || config().contains("1234ms"));
    assert!(config().contains(&keys.path("a")));
    WAIT.must_hold("the failure is logged", || {
        node.log().contains("failed to reload the master key")
    });
}

#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn a_change_of_the_master_key_that_cannot_be_written_is_repeated() {
    let keys = Keys::new();
    keys.configure(&keys.master("a"));
    let cluster = keys.start(&[Part::Both]);
    let first = wait_for_keys(&cluster, |row| row["data_key"] != "plaintext");
    let node = &cluster.nodes[0];
    std::os::unix::fs::symlink("/dev/full", node.data_dir().join("store/KEYS.new")).unwrap();
    keys.configure(&keys.master("b"));
    kill_process(node.pid(), Signal::HUP).unwrap();
    WAIT.must_hold("the change has failed", || node.log().contains("No space left"));
    // The failed write removes its temporary file, and with it the link.
    WAIT.must_hold("the master key has changed", || {
        let rows = cluster.ctl_json(&["security", "encryption"]);
        rows.iter().all(|row| row["master_key"] != first[0]["master_key"])
    });
}

#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn a_rotation_does_not_undo_a_concurrent_change_of_the_master_key() {
    let keys = Keys::new();
    let gate = keys.path("gate");
    let configure = |name, threshold: &str| {
        let (script, key) = (
            "while [ -e $0 ]; do touch $0.reached; sleep 0.05; done; cat $1",
            keys.path(name),
        );
        keys.configure(&format!(
            "master-key = {{ type = 'command', command = ['sh', '-c', '{script}', '{gate}', '{key}'] }}\n[log]\nslow-threshold = '{threshold}'"
        ));
    };
    configure("a", "1s");
    let cluster = keys.start(&[Part::Both]);
    let (node, reached) = (&cluster.nodes[0], keys.path("gate.reached"));
    let mut before = wait_for_keys(&cluster, |row| row["data_key"] != "plaintext");
    for (round, name) in ["b", "a"].into_iter().cycle().take(8).enumerate() {
        // A setting that shows in `/config` when this round's reload is done.
        let threshold = format!("{}ms", 1231 + round);
        fs::write(&gate, "").unwrap();
        std::thread::scope(|scope| {
            // The store and the PD member each get a request, so one waits for the other.
            scope.spawn(|| cluster.must_run("security encryption rotate"));
            WAIT.must_hold("the command runs", || Path::new(&reached).exists());
            configure(name, &threshold);
            kill_process(node.pid(), Signal::HUP).unwrap();
            // This only makes the race more likely.
            std::thread::park_timeout(Duration::from_millis(100));
            fs::remove_file(&gate).unwrap();
        });
        WAIT.must_hold("the configuration is reloaded", || {
            get(node.status, "/config", &[]).unwrap().1.contains(&threshold)
        });
        fs::remove_file(&reached).unwrap();
        let after = cluster.ctl_json(&["security", "encryption"]);
        assert!(
            after.iter().all(|row| row["master_key"] != before[0]["master_key"]),
            "{after:?}"
        );
        before = after;
    }
}

#[test]
fn a_node_that_waits_for_its_key_can_be_stopped() {
    let keys = Keys::new();
    // The command runs until the test deletes its directory.
    let (script, started) = ("touch $0; while [ -e $0 ]; do sleep 1; done", keys.path("started"));
    keys.configure(&format!(
        "master-key = {{ type = 'command', command = ['sh', '-c', '{script}', '{started}'] }}"
    ));
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &["--config", &keys.path("config")]);
    cluster.nodes[0].start();
    WAIT.must_hold("the command runs", || Path::new(&started).exists());
    cluster.nodes[0].stop();
}

#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn a_node_waits_for_its_key_service_and_reports_a_lost_key() {
    let keys = Keys::new();
    let service = keys.path("service");
    keys.configure(&format!(
        "master-key = {{ type = 'command', command = ['cat', '{service}'] }}"
    ));
    let mut cluster = Cluster::stopped(Host::on_loopback(1), &[Part::Both], &["--config", &keys.path("config")]);
    let node = &mut cluster.nodes[0];
    node.start();
    WAIT.must_hold("the reason is logged", || node.log().contains("waiting for the key service"));
    assert_eq!(get(node.status, "/live", &[]).unwrap().1, "live\n");
    let (_, reason) = get(node.status, "/ready", &[]).unwrap();
    assert!(reason.contains("waiting for its master key"), "{reason}");
    assert!(std::net::TcpStream::connect(node.pd_addr).is_err(), "clients would hang");
    fs::rename(keys.path("a"), &service).unwrap();
    node.must_be_ready();
    cluster.must_run("put key value");

    let node = &cluster.nodes[0];
    fs::remove_file(&service).unwrap();
    kill_process(node.pid(), Signal::HUP).unwrap();
    WAIT.must_hold("the lost key is reported", || {
        String::from_utf8_lossy(&cluster.ctl(&["status", "--json"]).stdout).contains("master_key_lost")
    });
    fs::rename(keys.path("b"), &service).unwrap();
    kill_process(node.pid(), Signal::HUP).unwrap();
    WAIT.must_hold("a new key has replaced it", || {
        node.metric("ferrite_encryption_master_key_lost") == 0.0
    });
    restart(&mut cluster);
    assert_eq!(cluster.must_run("get key").trim(), "value");
}

/// `FERRITE_CRASH_ROUNDS` sets the number of kills.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn kills_during_rotations_lose_no_write() {
    let keys = Keys::new();
    let configure = |round: usize| {
        let [new, old] = [round, round + 1].map(|number| keys.master(["a", "b"][number % 2]));
        keys.configure(&format!("{new}previous-{old}data-key-rotation-period = '1s'"));
    };
    configure(0);
    let mut cluster = keys.start(&[Part::Both]);
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..ClientOptions::default()
    };
    let client = RawClient::connect(&cluster.endpoints(), options).await.unwrap();
    let pair = |number: usize| (format!("{MARKER}{number}"), format!("{number}{MARKER}").repeat(400));
    let (rounds, mut written) = (
        std::env::var("FERRITE_CRASH_ROUNDS").map_or(4, |text| text.parse().unwrap()),
        0,
    );
    for round in 1..=rounds {
        // The kills come at different times after a change of the master key, and of the rewrite that follows it.
        let kill_at = MonoTime::now() + Duration::from_millis(round as u64 * 619 % 1500);
        configure(round);
        kill_process(cluster.nodes[0].pid(), Signal::HUP).unwrap();
        while MonoTime::now() < kill_at || written < 10 * round {
            let (key, value) = pair(written);
            client.put(key, value).await.unwrap();
            written += 1;
        }
        cluster.nodes[0].kill();
        assert_eq!(marked(cluster.nodes[0].data_dir()), [""; 0]);
        cluster.start_all();
    }
    for (key, value) in (0..written).map(pair) {
        assert_eq!(client.get(key).await.unwrap().unwrap(), value);
    }
    let data_key = || {
        cluster
            .ctl_json(&["security", "encryption"])
            .last()
            .map(|row| row["data_key"].clone())
    };
    let mut seen = Vec::new();
    WAIT.must_hold("a data key has rotated by age", || {
        seen.extend(data_key());
        seen.first() != seen.last()
    });
}

#[test]
fn a_backup_chain_needs_its_key() {
    let (keys, cluster) = (Keys::new(), Cluster::one(&[]));
    let [all, full, more] = ["backups", "backups/full", "backups/more"].map(|name| keys.path(name));
    let [right, wrong] = ["c", "a"].map(|name| format!("--encryption-key-file {}", keys.path(name)));
    cluster.must_run("put key old");
    cluster.must_run(&format!("backup create --to {full} {right}"));
    cluster.must_run("put key new");
    for (line, reason) in [
        (format!("backup verify {full}"), "is encrypted; pass its key"),
        (format!("backup verify {full} {wrong}"), "encrypted with another key"),
        (format!("restore --yes --from {full} {wrong}"), "encrypted with another key"),
        (
            format!("backup create --to {more} --base {full}"),
            "is encrypted; pass its key",
        ),
        (format!("backup create --to {more} --format tikv {right}"), "is not supported"),
    ] {
        let output = cluster.ctl(&line.split(' ').collect::<Vec<_>>());
        assert!(
            output.status.code() == Some(2) && stderr(&output).contains(reason),
            "{line}: {output:?}"
        );
    }
    cluster.must_run(&format!("backup create --to {more} --base {full} {right}"));
    assert_eq!(
        cluster
            .must_run(&format!("backup prune {all} --keep 0s --yes {wrong}"))
            .matches("unreadable")
            .count(),
        2
    );
    assert_eq!(
        cluster
            .must_run(&format!("backup list {all} {right}"))
            .matches("complete")
            .count(),
        2
    );
    let command = format!("cat {}", keys.path("c"));
    assert!(
        cluster
            .ctl(&["backup", "verify", &more, "--encryption-key-command", &command])
            .status
            .success()
    );
    cluster.must_run("del key");
    cluster.must_run(&format!("restore --yes --from {more} {right}"));
    assert_eq!(cluster.must_run("get key").trim(), "new");
}

#[test]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
fn a_rotation_includes_a_store_that_has_just_joined() {
    let keys = Keys::new();
    keys.configure(&keys.master("a"));
    let mut cluster = keys.start(&[Part::Both]);
    wait_for_keys(&cluster, |row| row["data_key"] != "plaintext");
    cluster.add_store();
    cluster.wait_until_ready().unwrap();
    let printed = cluster.must_run("security encryption rotate");
    assert_eq!(printed.matches(" current ").count(), 3, "{printed}");
}
