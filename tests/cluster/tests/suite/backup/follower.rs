//! Runs the commands that follow a feed: `backup follow` and `standby follow`.

use recovery::{Connections, lease};
use rustix::process::{Pid, Signal};

use super::*;

pub const CONTINUOUS_BACKUP: &str = "continuous-backup";
pub const STANDBY: &str = "standby";

pub fn follow_log(source: &Cluster, to: &str, args: &[&str]) -> Background {
    Background::ctl(
        source,
        &[&["backup", "follow", "--to", to, "--interval", "200ms"], args].concat(),
    )
}

pub fn follow_source(target: &Cluster, source: &Cluster, args: &[&str]) -> Background {
    Background::ctl(target, &standby_args("follow", &source.endpoints().join(","), args))
}

pub fn standby_args<'a>(verb: &'a str, from: &'a str, args: &[&'a str]) -> Vec<&'a str> {
    [&["standby", verb, "--from", from], args].concat()
}

pub fn migrate<'a>(from: &'a str, args: &[&'a str]) -> Vec<&'a str> {
    [&["data", "migrate", "--from", from], args].concat()
}

/// Sends SIGTERM, and expects the follower to catch up.
pub fn must_stop(follower: Background) -> Value {
    rustix::process::kill_process(Pid::from_child(&follower.0), Signal::TERM).unwrap();
    follower.must_succeed()
}

/// Sends SIGTERM, and returns the exit code.
pub fn stop(mut follower: Background) -> Option<i32> {
    rustix::process::kill_process(Pid::from_child(&follower.0), Signal::TERM).unwrap();
    follower.0.wait().unwrap().code()
}

/// Waits until a running job of this kind can recover the current time of `source`, and returns that time. `host` has the job.
pub async fn must_catch_up(kind: &str, host: &Clients, source: &Clients) -> Ts {
    let (now, connections) = (source.txn.timestamp().await.unwrap(), Connections::new(host.txn.pd()));
    wait_until(kind, async || {
        let running = lease::list(&connections).await.unwrap().running;
        running
            .iter()
            .any(|job| job.kind().name() == kind && job.work.recoverable_ts() >= now)
    })
    .await;
    now
}

/// The first and the last timestamp of each row of `backup list` with this state.
pub fn intervals(cluster: &Cluster, args: &[&str], state: &str) -> Vec<(u64, u64)> {
    let rows = test_cluster::rows(&run(cluster, &[&["backup", "list"], args].concat(), 0));
    let bounds = |row: &Value| (row["from_ts"].as_u64().unwrap(), row["to_ts"].as_u64().unwrap());
    rows.iter().filter(|row| row["state"] == state).map(bounds).collect()
}

/// Waits until `ferrite ctl status` gives a reason with this code and text.
pub async fn must_report(cluster: &Cluster, code: &str, text: &str) {
    let is_reported = async || {
        let status = cluster.ctl_json(&["status"]).pop().unwrap_or_default();
        let mut reasons = status["reasons"].as_array().into_iter().flatten();
        reasons.any(|reason| reason["code"] == code && reason["message"].as_str().unwrap().contains(text))
    };
    wait_until(text, is_reported).await;
}

/// Forgets the job with this kind or subject, and returns what the command has printed to stderr.
pub fn forget(cluster: &Cluster, name: &str) -> String {
    let jobs = cluster.ctl_json(&["job"]);
    let job = jobs.iter().find(|job| job["kind"] == name || job["subject"] == name);
    let id = job.unwrap_or_else(|| panic!("no job {name} in {jobs:?}"))["id"]
        .as_str()
        .unwrap();
    String::from_utf8(run(cluster, &["job", "remove", id, "--yes"], 0).stderr).unwrap()
}

/// Releases the GC barrier or service safe point of a standby, and collects everything.
pub async fn collect_past_standby(cluster: &Cluster, clients: &Clients) {
    let barriers = cluster.ctl_json(&["gc"]);
    let mut names = barriers.iter().filter_map(|barrier| barrier["name"].as_str());
    let name = names.find(|name| name.contains(STANDBY)).unwrap();
    must_succeed(cluster, &["gc", "remove", name, "--yes"]);
    let now = clients.txn.timestamp().await.unwrap();
    assert_eq!(clients.txn.gc(now).await.unwrap(), now);
}
