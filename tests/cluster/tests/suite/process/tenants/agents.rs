//! Agents with TLS protect tenants while they are killed and paused. Each tenant reads the result with its own certificate.

use ::recovery::{Connections, lease};
use rustix::process::Signal;
use serde_json::Value;
use test_cluster::Agent;
use test_cluster::compat::read_all;

use super::*;

/// Each has a certificate, a keyspace and a write grant.
const TENANTS: [&str; 2] = ["a", "b"];
/// The key of the backups.
const SECRET: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e70000";

fn start() -> Secure {
    Secure::start_with(Cluster::one_short, "v2", |_| NAMES.to_owned())
}

fn start_with_tenants() -> Secure {
    let secure = start();
    for name in TENANTS {
        secure.admin(&format!("keyspace create {name}"));
        secure.admin(&format!("grants add {name} write --keyspace {name}"));
    }
    secure
}

/// Returns the lines of an agent's configuration that name the admin's certificate.
fn tls_options(secure: &Secure) -> String {
    let Files { ca, cert, key } = secure.files("ops");
    format!("ca-path = {ca:?}\ncert-path = {cert:?}\nkey-path = {key:?}\n")
}

fn start_agent(secure: &Secure, name: &str, places: &str) -> Agent {
    Agent::start(
        name,
        secure.dir.path(),
        &secure.cluster.endpoints(),
        &(tls_options(secure) + places),
    )
    .unwrap()
}

fn start_standby_agent(target: &Secure, name: &str, source: &Secure) -> Agent {
    let (endpoints, tls) = (source.cluster.endpoints(), tls_options(source));
    start_agent(
        target,
        name,
        &format!("[[sources]]\nname = 'other'\npd-addr = {endpoints:?}\n{tls}"),
    )
}

fn rows(secure: &Secure, line: &str) -> Vec<Value> {
    test_cluster::rows(&secure.ctl("ops", &format!("--json {line}")))
}

/// Each tenant writes a raw and a transactional value.
fn write(secure: &Secure, value: &str) {
    for (name, kind) in TENANTS.into_iter().flat_map(|name| [(name, " --raw"), (name, " --txn")]) {
        let line = format!("put --keyspace {name} key {name}-{value}{kind}");
        secure.new_ctl(name).line(&line).must_succeed();
    }
}

/// Each tenant must read its own values, and be denied those of the other.
#[track_caller]
fn must_have(secure: &Secure, value: &str) {
    for (name, kind) in TENANTS.into_iter().flat_map(|name| [(name, " --raw"), (name, " --txn")]) {
        let line = format!("--json get --keyspace {name} key{kind}");
        for reader in TENANTS {
            let output = secure.ctl(reader, &line);
            if reader == name {
                let found = test_cluster::rows(&output).pop().unwrap_or_default();
                assert_eq!(found["value"], format!("{name}-{value}"), "{line}: {output:?}");
            } else {
                assert!(stderr(&output).contains("permission denied"), "{line}: {output:?}");
            }
        }
    }
}

/// Waits until the schedule reports that its log restores the present, and returns the end of that window.
async fn wait_for_window(secure: &Secure) -> String {
    let (now, mut end) = (format!("{:.3}", jiff::Timestamp::now()), String::new());
    let is_current = async || {
        let windows = rows(secure, "backup list");
        let ends = windows
            .iter()
            .filter(|row| row["kind"] == "log")
            .filter_map(|row| row["to"].as_str());
        end = ends.max().unwrap_or_default().to_owned();
        end > now
    };
    cluster_tests::wait_with(Wait::up_to(2 * TIMEOUT).every_ms(250), "the log's window", is_current).await;
    end
}

/// Waits until both kinds of data of the standby `target` can recover the present of `source`.
async fn wait_for_standby(target: &Secure, source: &Secure) {
    let now = source.txn("ops", keyspace(0)).await.timestamp().await.unwrap();
    let connections = Connections::new(target.txn("ops", keyspace(0)).await.pd());
    wait_until("the standby catches up", async || {
        let running = lease::list(&connections).await.unwrap().running;
        running.iter().filter(|job| job.work.recoverable_ts() >= now).count() == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: waits for leases and timeouts"]
async fn the_reported_times_of_an_encrypted_schedule_outlast_killed_and_paused_workers() {
    let (mut old, new) = (start_with_tenants(), start());
    let dir = old.dir.path().display().to_string();
    std::fs::write(format!("{dir}/key"), SECRET).unwrap();
    let places = format!("[[destinations]]\nname = 'far'\nurl = '{dir}/far'\nencryption-key-file = '{dir}/key'");
    let first = start_agent(&old, "first", &places);
    old.admin("backup schedule create daily --to far --every 1d --continuous");
    write(&old, "first");
    let mut times = vec![(wait_for_window(&old).await, "first")];

    first.signal_workers(Signal::KILL);
    write(&old, "killed");
    times.push((wait_for_window(&old).await, "killed"));
    let second = start_agent(&old, "second", &places);
    first.process.pause().unwrap();
    first.signal_workers(Signal::STOP);
    write(&old, "paused");
    times.push((wait_for_window(&old).await, "paused"));
    // The worker that has lost its run must not break what its successor has reported.
    first.signal_workers(Signal::CONT);
    first.process.resume().unwrap();
    write(&old, "resumed");
    times.push((wait_for_window(&old).await, "resumed"));

    let mut texts = [first.command_lines(), second.command_lines()].concat();
    old.admin("backup schedule remove daily --yes");
    let restore = format!("restore --from {dir}/far/daily --encryption-key-file {dir}/key --yes --to-time");
    for (time, value) in &times {
        new.admin(&format!("{restore} {time}"));
        must_have(&new, value);
    }
    // A trial restore does not open an existing keyspace to the tenant.
    new.admin("keyspace create trial");
    new.admin(&format!("{restore} latest --keyspace a --into-keyspace trial"));
    assert_eq!(rows(&new, "get --keyspace trial key")[0]["value"], "a-resumed");
    assert!(stderr(&new.ctl("a", "get --keyspace trial key")).contains("permission denied"));

    let node = &mut old.cluster.nodes[0];
    node.kill();
    texts.extend([first.log(), second.log(), node.log()]);
    let (stored, key) = (
        read_all(&node.data_dir().join("pd")).into_values(),
        hex::decode(SECRET).unwrap(),
    );
    for bytes in texts.into_iter().map(String::into_bytes).chain(stored) {
        let is_secret = |part: &[u8]| key.starts_with(part) || SECRET.as_bytes().starts_with(part);
        assert!(!bytes.windows(12).any(is_secret), "{}", String::from_utf8_lossy(&bytes));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: waits for leases and timeouts"]
async fn tenants_switch_over_and_fail_back_with_killed_and_paused_agents() {
    let (east, mut west) = (start_with_tenants(), start());
    write(&east, "copied");
    let first = start_standby_agent(&west, "first", &east);
    west.admin("standby start other");
    wait_for_standby(&west, &east).await;
    let _second = start_standby_agent(&west, "second", &east);
    drop(first);
    write(&east, "switched");
    wait_for_standby(&west, &east).await;
    let tls = flags(&east.files("ops")).join(" ").replace("--", "--from-");
    west.admin(&format!(
        "standby switch-over --from {} {tls} --yes",
        east.cluster.endpoints()[0]
    ));
    must_have(&west, "switched");
    assert!(stderr(&east.ctl("a", "put --keyspace a key stray")).contains("a switchover has fenced"));

    let agent = start_standby_agent(&east, "third", &west);
    east.admin("standby start other");
    west.admin("keyspace quota a --rate 4321");
    write(&west, "followed");
    wait_for_standby(&east, &west).await;
    agent.process.pause().unwrap();
    agent.signal_workers(Signal::STOP);
    write(&west, "lost");
    west.cluster.nodes[0].kill();
    east.admin("standby promote --yes");
    // The paused worker may still find the lost writes in its feed, and must not apply them.
    agent.signal_workers(Signal::CONT);
    agent.process.resume().unwrap();
    agent.stop().unwrap();
    must_have(&east, "followed");
    assert!(String::from_utf8_lossy(&east.ctl("ops", "keyspace usage").stdout).contains("4321"));
    assert_eq!(rows(&east, "backup schedule"), [Value::Null; 0]);
}
