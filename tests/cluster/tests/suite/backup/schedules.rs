//! Backup schedules with real agents, and the records of failed backup commands.

use rustix::process::Signal;
use test_cluster::Agent;
use test_cluster::compat::read_all;

use super::s3::{Fault, S3, SECRET};
use super::*;

/// Each poll starts a process.
const WAIT: Wait = Wait::up_to(TIMEOUT).every_ms(250);

pub fn agent(cluster: &Cluster, dir: &Backups, name: &str, url: &str) -> Agent {
    let config = format!("[[destinations]]\nname = 'far'\nurl = {url:?}");
    Agent::start(name, dir.0.path(), &cluster.endpoints(), &config).unwrap()
}

pub fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
pub fn ctl(cluster: &Cluster, line: &str) -> Value {
    must_succeed(cluster, &words(line))
}

/// Repeats a command until it prints a row that matches, and returns that row.
#[track_caller]
pub fn wait_for_row(cluster: &Cluster, line: &str, matches: impl Fn(&Value) -> bool) -> Value {
    let mut rows = Vec::new();
    let found = WAIT.poll(|| {
        rows = cluster.ctl_json(&words(line));
        rows.iter().find(|row| matches(row)).cloned()
    });
    let Some(row) = found else {
        panic!("{line}: {rows:?}\n{:?}", cluster.ctl(&["status"]));
    };
    row
}

#[track_caller]
pub fn wait_for_text(cluster: &Cluster, line: &str, text: &str) -> Value {
    wait_for_row(cluster, line, |row| row.to_string().contains(text))
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

/// Waits until the log's reported window includes the present, and returns its end.
pub fn wait_for_window(cluster: &Cluster) -> String {
    let now = format!("{:.3}", jiff::Timestamp::now());
    let is_current = |row: &Value| row["kind"] == "log" && text(&row["to"]) > now.as_str();
    text(&wait_for_row(cluster, "backup list", is_current)["to"]).to_owned()
}

#[tokio::test]
async fn another_agent_continues_the_log_of_a_killed_one() {
    let (cluster, dir) = (Cluster::one_short(&[]), Backups::new());
    let (clients, url) = (Clients::of(&cluster).await, dir.at("far"));
    ctl(
        &cluster,
        "backup schedule create daily --to far --every 1d --continuous --keep 14d",
    );
    let mut first = agent(&cluster, &dir, "first", &url);
    clients.put_both("key", "1").await;
    let before = wait_for_window(&cluster);
    let second = agent(&cluster, &dir, "second", &url);
    first.process.kill();
    clients.put_both("key", "2").await;
    let after = wait_for_window(&cluster);

    ctl(&cluster, "backup schedule remove daily --yes");
    second.stop().unwrap();
    assert_eq!(column(&cluster, &["job"], "state"), ["succeeded"]);
    for (time, value) in [(before, "1"), (after, "2")] {
        ctl(&cluster, &format!("restore --from {url}/daily --to-time {time} --yes"));
        clients.must_both_be(&[("key", value)]).await;
    }
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_divided_log_loses_no_change_with_its_helper() {
    let (cluster, dir) = (Cluster::one_short(&[]), Backups::new());
    let (clients, url) = (Clients::of(&cluster).await, dir.at("far"));
    ctl(&cluster, "backup schedule create daily --to far --every 1d --continuous");
    let first = agent(&cluster, &dir, "first", &url);
    wait_for_window(&cluster);
    let mut second = agent(&cluster, &dir, "second", &url);
    let batches = std::cell::Cell::new(0);
    let write = async || {
        let batch = batches.replace(batches.get() + 1);
        let keys = Vec::from_iter((0..200).map(|key| format!("{key}/{batch}")));
        clients
            .commit(&Vec::from_iter(keys.iter().map(|key| (key.as_str(), Some("1")))))
            .await;
    };
    wait_until("the log is divided", async || {
        write().await;
        first.log().contains("txn changes: 2")
    })
    .await;
    write().await;
    wait_for_window(&cluster);
    second.process.kill();
    write().await;
    let (expected, time) = (clients.txn_pairs().await, wait_for_window(&cluster));

    ctl(&cluster, "backup schedule remove daily --yes");
    ctl(&cluster, &format!("restore --from {url}/daily --to-time {time} --yes"));
    assert_eq!(clients.txn_pairs().await, expected);
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_divided_standby_outlives_its_helper() {
    let (source, target, dir) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let (clients, from) = (Clients::of(&source).await, format!("--from {}", source.endpoints()[0]));
    let config = format!("[[sources]]\nname = 'east'\npd-addr = {:?}", source.endpoints());
    let start = |name| Agent::start(name, dir.0.path(), &target.endpoints(), &config).unwrap();
    let write = async |value: &str| {
        clients.commit(&[("a", Some(value)), ("z", Some(value))]).await;
        clients.put_both("y", value).await;
    };
    ctl(&source, "region --txn --split-at m");
    write("copied").await;
    let first = start("first");
    ctl(&target, "standby start east");
    wait_for_text(&target, "get y --txn --stale", "copied");
    let mut second = start("second");
    wait_until("the division", async || first.log().matches("among 2").count() >= 2).await;

    write("divided").await;
    // Without --yes, this only waits for a recovery point after the writes.
    must_fail(&target, &words(&format!("standby switch-over {from}")), 2, "pass --yes");
    ctl(&target, &format!("standby compare {from}"));
    second.process.kill();
    write("last").await;
    let written = (clients.txn_pairs().await, clients.raw_pairs().await);
    ctl(&target, &format!("standby switch-over {from} --yes"));
    let promoted = Clients::of(&target).await;
    assert_eq!((promoted.txn_pairs().await, promoted.raw_pairs().await), written);
}

#[test]
#[ignore = "slow: a backup scenario on real clusters"]
fn nothing_is_pruned_while_a_kept_backup_is_damaged_or_belongs_to_another_cluster() {
    let (cluster, dir) = (Cluster::one_short(&[]), Backups::new());
    let [url, old, damaged] = ["far", "far/daily/old", "far/daily/damaged"].map(|name| dir.at(name));
    ctl(&cluster, "put key 1");
    ctl(&cluster, &format!("backup create --to {old}"));
    // It is the latest backup of its keys, so it is kept at any age.
    ctl(&cluster, &format!("backup create --to {damaged} --prefix k"));
    let file = files(&damaged, "")
        .into_iter()
        .find(|file| !file.ends_with("MANIFEST"))
        .unwrap();
    std::fs::write(&file, vec![0; file.metadata().unwrap().len() as usize]).unwrap();
    let _agent = agent(&cluster, &dir, "a", &url);
    ctl(&cluster, "backup schedule create daily --to far --every 2s --keep 1s");
    wait_for_text(&cluster, "status", "nothing was pruned");
    ctl(&cluster, "backup schedule run daily --wait");
    ctl(&cluster, &format!("backup verify {old}"));

    std::fs::remove_dir_all(&damaged).unwrap();
    cluster
        .wait_until("the old backup is pruned", || !Path::new(&old).exists())
        .unwrap();
    ctl(&cluster, "backup schedule pause daily");
    for location in column(&cluster, &words("backup list"), "location") {
        ctl(&cluster, &format!("backup verify {}", text(&location)));
    }

    let copy = Cluster::one_short(&[]);
    let _agent = agent(&copy, &dir, "b", &url);
    ctl(&copy, "backup schedule create daily --to far --every 1d --keep 1s");
    assert_eq!(wait_for_text(&copy, "job", "of another cluster")["state"], "failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn failed_and_killed_runs_are_reported_without_credentials() {
    let Some(s3) = S3::start().await else { return };
    let (mut cluster, dir, url) = (Cluster::one_short(&[]), Backups::new(), s3.url(SECRET));
    must_fail(
        &cluster,
        &words(&format!("backup schedule create daily --every 1d --to {url}")),
        2,
        "not an address",
    );
    s3.set_policy(|_| Some(Fault::Forbidden));
    let agent = agent(&cluster, &dir, "a", &url);
    ctl(&cluster, "backup schedule create daily --to far --every 1d");
    must_fail(&cluster, &["backup", "create", "--to", &url], 2, "403");
    let mut texts = vec![wait_for_text(&cluster, "status", "its backup failed on agent a").to_string()];

    s3.set_policy(|_| Some(Fault::Hold));
    ctl(&cluster, "backup schedule run daily");
    wait_for_row(&cluster, "job", |row| {
        must_have_no_secret(agent.command_lines());
        agent.signal_workers(Signal::KILL);
        row.to_string().contains("SIGKILL")
    });
    s3.set_policy(|_| None);
    agent.signal_workers(Signal::KILL);
    ctl(&cluster, "backup schedule run daily");
    wait_for_row(&cluster, "backup schedule", |row| row["state"] == "ok");
    super::follower::forget(&cluster, "s3://bucket/one");
    wait_for_text(&cluster, "status", "healthy");

    cluster.nodes[0].kill();
    let stored = read_all(cluster.nodes[0].data_dir()).into_values();
    texts.extend(stored.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()));
    assert!(
        texts[1..].iter().any(|text| text.contains("s3://bucket/one")),
        "PD's data was not searched"
    );
    must_have_no_secret([texts, vec![agent.log(), cluster.nodes[0].log()]].concat());
}

#[track_caller]
fn must_have_no_secret(texts: Vec<String>) {
    assert_eq!(texts.iter().find(|text| text.contains(SECRET)), None);
}

#[test]
#[ignore = "slow: a backup scenario on real clusters"]
fn a_promotion_ends_the_schedule_of_its_standby() {
    let (source, target, dir) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let config = format!("[[sources]]\nname = 'east'\npd-addr = {:?}", source.endpoints());
    let _agent = Agent::start("a", dir.0.path(), &target.endpoints(), &config).unwrap();
    ctl(&target, "standby start mistyped");
    ctl(&target, "standby start east");
    for value in ["copied", "followed"] {
        for kind in [" --raw", " --txn"] {
            ctl(&source, &format!("put key {value}{kind}"));
        }
        wait_for_text(&target, "get key --txn --stale", value);
    }
    // A standby serves no raw keys. Without --yes, this only waits until it has them.
    let catch_up = format!("standby switch-over --from {}", source.endpoints()[0]);
    wait_for_row(&target, "backup schedule", |row| row["state"] == "ok");
    must_fail(&target, &words(&catch_up), 2, "pass --yes");
    must_fail(&target, &words("standby start mistyped"), 2, "already follows source east");
    wait_for_row(&target, "standby promote --force --yes", |_| true);
    assert_eq!(ctl(&target, "backup schedule"), Value::Null);
    for line in ["get key --raw", "get key"] {
        assert_eq!(ctl(&target, line)["value"], "followed");
    }

    ctl(&target, "put key own --txn");
    ctl(&target, "standby start east --name again");
    wait_for_text(&target, "status", "its standby failed");
    assert_eq!(ctl(&target, "get key --txn")["value"], "own");
}

#[test]
#[ignore = "slow: a backup scenario on real clusters"]
fn a_switchover_is_no_failure_of_its_standby() {
    let (source, target, dir) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let config = format!("[[sources]]\nname = 'east'\npd-addr = {:?}", source.endpoints());
    let agent = Agent::start("a", dir.0.path(), &target.endpoints(), &config).unwrap();
    ctl(&source, "put key copied --raw");
    ctl(&target, "standby start east --name mirror");
    wait_for_row(&target, "backup schedule", |row| row["state"] == "ok");
    ctl(&source, "put key last --txn");
    ctl(
        &target,
        &format!("standby switch-over --from {} --yes", source.endpoints()[0]),
    );
    assert_eq!(ctl(&target, "get key --txn")["value"], "last");
    assert_eq!(ctl(&target, "get key --raw")["value"], "copied");
    target
        .wait_until("the run ends", || agent.log().contains("the run has"))
        .unwrap();
    assert!(!agent.log().contains("ended by itself"), "{}", agent.log());
}

#[test]
#[ignore = "slow: a backup scenario on real clusters"]
fn a_switchover_suspends_the_log_until_the_cluster_is_the_primary_again() {
    let (east, west, dir) = (Cluster::one_short(&[]), Cluster::one_short(&[]), Backups::new());
    let _agent = agent(&east, &dir, "a", &dir.at("far"));
    ctl(&east, "backup schedule create daily --to far --every 1d --continuous");
    for (name, source, target, state) in [("b", &east, &west, "ok"), ("c", &west, &east, "follows-primary")] {
        let config = format!("[[sources]]\nname = 'other'\npd-addr = {:?}", source.endpoints());
        let _agent = Agent::start(name, dir.0.path(), &target.endpoints(), &config).unwrap();
        ctl(target, "standby start other");
        wait_for_row(target, "backup schedule", |row| {
            row["name"] == "standby" && row["state"] == "ok"
        });
        wait_for_row(&east, "backup schedule", |row| {
            row["name"] == "daily" && row["state"] == state
        });
        wait_for_row(&east, "status", |row| row["verdict"] == "healthy");
        ctl(target, &format!("standby switch-over --from {} --yes", source.endpoints()[0]));
    }
    wait_for_window(&east);
}

#[tokio::test]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_failed_or_killed_command_is_reported_until_its_destination_has_its_keys() {
    let (cluster, dir) = (Cluster::one_short(&[]), Backups::new());
    let line = |action: &str, name: &str, flags: &str| format!("backup {action} --to {} {flags}", dir.at(name));
    let failed = || {
        column(&cluster, &["job"], "state")
            .iter()
            .filter(|state| **state == "failed")
            .count()
    };
    let clients = Clients::of(&cluster).await;
    for number in 0..4 {
        clients.put_both(&format!("key{number}"), &"v".repeat(1 << 20)).await;
    }
    for action in ["create", "follow"] {
        run(&cluster, &words(&line(action, "a", "--encryption-key-file /nonexistent")), 2);
    }
    wait_for_text(&cluster, "status", "2 backup jobs have failed");
    let follower = wait_for_text(&cluster, "job", "continuous-backup");
    ctl(&cluster, &format!("job remove {} --yes", text(&follower["id"])));
    ctl(&cluster, &line("create", "b", "--prefix key0"));
    ctl(&cluster, &line("create", "elsewhere/c", "--rate-limit 0"));
    assert_eq!(failed(), 1);
    ctl(&cluster, &line("create", "2027-01-02/c", "--rate-limit 0"));
    assert_eq!(failed(), 0);

    let slow = Background::ctl(&cluster, &words(&line("create", "d", "--rate-limit 64KiB")));
    wait_until("the start", async || Path::new(&dir.at("d/STARTED")).exists()).await;
    assert_eq!(failed(), 0);
    drop(slow);
    wait_for_text(&cluster, "status", "its command was killed");
}
