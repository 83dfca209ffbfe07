//! The remedies for jobs, backups and their agents.

use std::process::Command;

use client::{ClientOptions, RawClient};
use dashboard::Condition::*;
use test_cluster::{Agent, Part};
use testkit::Process;

use super::{Outcome, Site};

cases! {
    long backup_failed: RecoveryPointOld;
    long backup_overdue: RecoveryPointOld;
    long agents_disagree: RecoveryPointOld;
    long cluster_moved: ClusterMoved, RecoveryPointOld;
    long job_lagging: JobRunning, RecoveryPointOld;
    long job_unfinished: JobUnfinished;
    long rehearsal_failed: RehearsalFailed;
    long keyspace_removed: KeyspaceRemoved;
}

fn backup_failed() -> Outcome {
    let mut site = Site::start("");
    // A file is in the way of each directory.
    let [manual, scheduled] = ["manual", "scheduled"].map(|name| path(&site, name));
    [&manual, &scheduled]
        .into_iter()
        .for_each(|path| std::fs::write(path, "").unwrap());
    let create = ["backup", "create", "--to", &format!("{manual}/full")];
    assert!(!site.cluster.ctl(&create).status.success());
    site.must_report(RecoveryPointOld, "Fix the cause and repeat its command");
    std::fs::remove_file(&manual).unwrap();
    site.ctl(&create);
    site.must_be_healthy();

    assert!(!site.cluster.ctl(&create).status.success());
    let reason = site.must_report(RecoveryPointOld, "job remove");
    site.follow(&reason, "job remove", &["--yes"]);
    site.must_be_healthy();

    let _agent = agent(&site, "a", "scheduled");
    site.ctl(&["backup", "schedule", "create", "daily", "--to", "far", "--every", "1d"]);
    let reason = site.must_report(RecoveryPointOld, "The agents try again");
    std::fs::remove_file(&scheduled).unwrap();
    site.follow(&reason, "backup schedule run", &[]);
    site.finish()
}

fn backup_overdue() -> Outcome {
    let mut site = Site::start("");
    site.ctl(&[
        "backup",
        "schedule",
        "create",
        "often",
        "--to",
        "far",
        "--every",
        "1s",
        "--continuous",
    ]);
    site.must_report(RecoveryPointOld, "Start `ferrite agent`");
    site.must_report(RecoveryPointOld, "Start an agent");
    assert!(site.ctl(&["job"]).contains("none has ever succeeded"));
    let _agent = agent(&site, "a", "far");
    site.retry(&["backup", "list"]);
    // On a busy machine, a backup takes longer than the interval. The advice for that is to raise it.
    let set_interval = |site: &Site, span| site.ctl(&["backup", "schedule", "set", "often", "--every", span]);
    set_interval(&site, "1d");
    site.must_be_healthy();

    site.ctl(&["backup", "schedule", "pause", "often"]);
    set_interval(&site, "1s");
    let backups = |site: &Site| site.ctl(&["backup", "list"]).matches(" backup ").count();
    let before = backups(&site);
    let reason = site.must_report(RecoveryPointOld, "schedule resume");
    site.follow(&reason, "backup schedule resume", &[]);
    site.until("the missed backup is taken", |site| (backups(site) > before).then_some(()));
    set_interval(&site, "1d");
    site.finish()
}

fn agents_disagree() -> Outcome {
    let mut site = Site::start("");
    let _first = agent(&site, "a", "far");
    let reason = site.must_report(RecoveryPointOld, "schedule create");
    site.follow(&reason, "backup schedule create", &["daily", "--to", "far", "--every", "1d"]);
    site.retry(&["backup", "list"]);
    let second = agent(&site, "b", "mistyped");
    let reason = site.must_report(RecoveryPointOld, "Correct that agent's configuration, and restart it");
    assert!(reason.message.contains("agent b has"), "{reason:?}");
    second.stop().unwrap();
    let _second = agent(&site, "b", "far");
    site.finish()
}

/// The operator resumes the schedule in a copy, so the original has to take its directory back.
fn cluster_moved() -> Outcome {
    let [mut site, mut other] = [(); 2].map(|()| Site::with_parts(&[Part::Both], "", |_, _| {}));
    site.boot();
    let first = agent(&site, "a", "far");
    site.ctl(&["backup", "schedule", "create", "daily", "--to", "far", "--every", "1d"]);
    let back_up = ["backup", "schedule", "run", "daily", "--wait"];
    site.retry(&back_up);
    first.stop().unwrap();
    site.cluster.nodes[0].stop();
    let [from, to] = [&site, &other].map(|site| site.cluster.nodes[0].data_dir());
    assert!(Command::new("cp").arg("-aT").args([from, to]).status().unwrap().success());

    std::mem::swap(&mut site.cluster, &mut other.cluster);
    site.cluster.start_all();
    let second = agent(&site, "b", "far");
    let reason = site.must_report(ClusterMoved, "In a copy, remove the schedules");
    let by_name = site.cluster.ctl(&["backup", "schedule", "resume", "daily"]);
    assert_eq!(by_name.status.code(), Some(2), "{by_name:?}");
    site.follow(&reason, "backup schedule resume", &[]);
    site.retry(&back_up);
    site.must_be_healthy();
    second.stop().unwrap();

    std::mem::swap(&mut site.cluster, &mut other.cluster);
    site.cluster.start_all();
    let (_third, directory) = (agent(&site, "c", "far"), path(&site, "far/daily"));
    assert!(!site.cluster.ctl(&back_up).status.success());
    let reason = site.must_report(RecoveryPointOld, "Fix the cause");
    assert!(reason.message.contains(&format!("backup claim {directory}`")), "{reason:?}");
    let prune = ["backup", "prune", &directory, "--keep", "0", "--yes"];
    assert!(!site.cluster.ctl(&prune).status.success());
    site.ctl(&["backup", "claim", &directory, "--yes"]);
    site.must_be_healthy();
    assert!(site.ctl(&prune).contains("foreign"));
    site.finish()
}

fn job_lagging() -> Outcome {
    let mut site = Site::start("");
    let [log, moved] = ["log", "moved"].map(|name| path(&site, name));
    let follow = ["backup", "follow", "--to", &log, "--interval", "500ms"];
    let follower = background(&site, &follow);
    let reason = site.must_report(JobRunning, "for its lag");
    site.until("the log has a base", |site| {
        site.follow(&reason, "job", &[]).contains(" follow ").then_some(())
    });

    // The follower would create a missing directory again.
    follower.pause().unwrap();
    std::fs::rename(&log, &moved).unwrap();
    std::fs::write(&log, "").unwrap();
    follower.resume().unwrap();
    site.must_report(RecoveryPointOld, "Fix the cause");
    follower.pause().unwrap();
    std::fs::remove_file(&log).unwrap();
    std::fs::rename(&moved, &log).unwrap();
    follower.resume().unwrap();
    site.retry(&["status"]);

    drop(follower);
    site.must_report(RecoveryPointOld, "Repeat its command");
    let follower = background(&site, &follow);
    site.until("the log continues", |site| {
        (!site.ctl(&["job"]).contains("unfinished")).then_some(())
    });
    site.retry(&["status"]);
    drop(follower);
    let reason = site.must_report(RecoveryPointOld, "job remove");
    site.follow(&reason, "job remove", &["--yes"]);
    site.finish()
}

fn rehearsal_failed() -> Outcome {
    let mut site = Site::start("");
    let _agent = agent(&site, "a", "far");
    site.ctl(&[
        "backup",
        "schedule",
        "create",
        "daily",
        "--to",
        "far",
        "--every",
        "1d",
        "--full-every",
        "1d",
    ]);
    let back_up = ["backup", "schedule", "run", "daily", "--wait"];
    site.retry(&back_up);
    let files = |directory: std::path::PathBuf| std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    for file in files(path(&site, "far/daily").into()).flat_map(files) {
        if file.extension().is_some_and(|extension| extension == "data") {
            let damaged = vec![0; file.metadata().unwrap().len() as usize];
            std::fs::write(file, damaged).unwrap();
        }
    }
    site.ctl(&["backup", "schedule", "set", "daily", "--rehearse-every", "1s"]);
    let reason = site.must_report(RehearsalFailed, "Fix the cause");
    site.follow(&reason, "backup schedule run", &["--wait"]);
    site.finish()
}

fn keyspace_removed() -> Outcome {
    let mut site = Site::stopped("", |launch, _| launch.args.extend(["--api-version", "v2"].map(String::from)));
    site.boot();
    for action in [&["create"][..], &["disable"], &["remove", "--yes"]] {
        site.retry(&[&["keyspace"], action, &["shop"]].concat());
    }
    let reason = site.must_report(KeyspaceRemoved, "keyspace undelete");
    site.follow(&reason, "keyspace undelete", &["shop"]);
    site.finish()
}

fn job_unfinished() -> Outcome {
    let mut site = Site::start("");
    let backup = path(&site, "full");
    site.retry(&["backup", "create", "--to", &backup]);
    let restore = ["restore", "--from", &backup, "--yes"];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = site.until("a client connects", |site| {
        runtime
            .block_on(RawClient::connect(&site.cluster.endpoints(), ClientOptions::default()))
            .ok()
    });
    site.until("a restore is killed after it has closed the keys", |site| {
        let is_closed = || {
            matches!(
                runtime.block_on(client.get("remedy/0001")),
                Err(client::Error::Refused { .. })
            )
        };
        let mut process = background(site, &restore);
        while process.try_wait().unwrap().is_none() && !is_closed() {}
        process.kill();
        is_closed().then_some(())
    });
    site.must_report(JobUnfinished, "Repeat its command");
    site.ctl(&restore);
    site.finish()
}

fn path(site: &Site, name: &str) -> String {
    site.dir().join(name).to_str().unwrap().to_owned()
}

/// Starts an agent whose destination `far` is the given directory.
fn agent(site: &Site, name: &str, directory: &str) -> Agent {
    let config = format!("[[destinations]]\nname = 'far'\nurl = {:?}", path(site, directory));
    Agent::start(name, site.dir(), &site.cluster.endpoints(), &config).unwrap()
}

fn background(site: &Site, args: &[&str]) -> Process {
    Process::start("ctl", &mut site.cluster.new_ctl().args(args).into_command(), site.dir()).unwrap()
}
