//! Tests a running process: its status port and its shutdown.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use rustix::process::Signal;

use crate::process::{Server, ferrite, get, http, must, run, stderr};

#[test]
fn status_port_answers() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut server = Server::start(dir.path(), &[]);
    let url = server.status_url();
    let page = |path: &str| get(&format!("{url}{path}"));

    let (code, body) = page("status");
    let report: serde_json::Value = serde_json::from_str(&body).expect("status is JSON");
    assert_eq!(
        (code, &report["version"], &report["commit"]),
        (200, &server::VERSION.into(), &server::COMMIT.into())
    );
    assert_eq!(report["pid"], server.child.id());

    let (code, body) = page("config");
    let config: serde_json::Value = serde_json::from_str(&body).expect("the configuration is JSON");
    assert_eq!((code, &config["raft"]["tick"]), (200, &"100ms".into()));
    assert_eq!(
        config["storage"],
        serde_json::json!({ "api-version": 1, "enable-ttl": false })
    );

    let (code, body) = page("");
    assert!(code == 200 && body.contains("<title>Ferrite</title>"), "{code} {body}");
    assert_eq!(page("metrics").0, 200);
    assert_eq!(page("no/such/page").0, 404);
}

#[test]
fn tidb_reads_and_changes_settings() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let config = dir.path().join("ferrite.toml");
    std::fs::write(&config, "server.tikv-version = '7.5.6'").expect("the file is written");
    let mut server = Server::start(&dir.path().join("data"), &["--config", config.to_str().expect("UTF-8")]);
    let (url, pd) = (server.status_url(), server.logged("placement driver started", "address"));
    must("the store is ready", || (get(&format!("{url}ready")).0 == 200).then_some(()));
    for path in ["version", "config/cluster-version", "stores"] {
        assert!(get(&format!("http://{pd}/pd/api/v1/{path}")).1.contains("7.5.6"), "{path}");
    }
    assert!(get(&format!("{url}metrics")).1.contains("\ntikv_server_cpu_cores_quota "));

    let url = format!("{url}config");
    let shown =
        |headers: &[(&str, &str)]| serde_json::from_str::<serde_json::Value>(&http("GET", &url, headers, "").1).expect("JSON");
    assert_eq!(http("POST", &url, &[], r#"{"split.qps-threshold": 7}"#).0, 200);
    let (code, reason) = http("POST", &url, &[], r#"{"server.split-qps": 8, "raft.tick": "1s"}"#);
    assert!(
        code == 400 && reason.contains("raft.tick is read only at startup"),
        "{reason}"
    );
    assert_eq!(http("POST", &url, &[], "[]").0, 400);
    assert_eq!(shown(&[])["server"]["split-qps"], 7);
    assert_eq!(shown(&[("PD-Allow-follower-handle", "true")])["split"]["qps-threshold"], 7);
    server.signal(Signal::HUP);
    assert_eq!(server.logged("reloaded the configuration", "changed"), "server.split-qps");

    let (code, profile) = get(&format!("http://{pd}/pd/api/v1/debug/pprof/allocs?seconds=1"));
    assert!(code == 200 && profile.contains("alloc_space"), "{code} {profile}");
}

#[test]
fn only_one_profile_runs_at_a_time() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut server = Server::start(dir.path(), &[]);
    let url = server.status_url();
    let cpu = format!("{url}debug/pprof/profile?seconds=1");
    let heap = format!("{url}debug/pprof/heap?seconds=1");
    for seconds in [0, 61] {
        let (code, body) = get(&format!("{url}debug/pprof/profile?seconds={seconds}"));
        assert_eq!(
            (code, body.as_str()),
            (400, format!("seconds = {seconds}: expected 1 to 60\n").as_str())
        );
    }

    let first = base::thread::spawn("test-profile", move || {
        must("the CPU profile has its turn", || get_if_admitted(&cpu))
    });
    must("a second profile is rejected", || (get(&heap).0 == 429).then_some(()));
    // Generate load, so that the profile has samples.
    while !first.is_finished() {
        assert_eq!(get(&format!("{url}metrics")).0, 200);
    }
    let (code, svg) = first.join().expect("the profile comes");
    assert!(code == 200 && svg.trim_end().ends_with("</svg>"), "{code} {svg}");
    assert!(svg.contains("net::listen"), "it names no function of ours: {svg}");

    // Only a fraction of allocations is sampled.
    let (pd, value) = (server.logged("placement driver started", "address"), "v".repeat(100_000));
    must("a heap profile with a stack in it", || {
        std::thread::scope(|scope| {
            let profile = scope.spawn(|| get_if_admitted(&heap));
            while !profile.is_finished() {
                assert!(run(&["ctl", "--pd-addr", &pd, "put", "k", &value]).status.success());
            }
            let (code, dump) = profile.join().expect("the profile comes")?;
            assert!(code == 200 && dump.starts_with("heap_v2/"), "{code} {dump}");
            dump.contains("\n@ 0x").then_some(())
        })
    });
}

fn get_if_admitted(url: &str) -> Option<(u16, String)> {
    Some(get(url)).filter(|(code, _)| *code != 429)
}

#[test]
fn signals_cause_a_graceful_shutdown() {
    for signal in [Signal::TERM, Signal::INT] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut server = Server::start(dir.path(), &[]);
        server.status_url();
        server.signal(signal);
        assert_eq!(server.wait().code(), Some(0), "{signal:?}");
        assert_eq!(server.logged("stopped", "message"), "stopped");
    }
}

/// A clean restart must not warn of a corrupt Raft log.
#[test]
fn a_restart_finds_nothing_wrong_with_the_raft_log() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for _life in 0..2 {
        let mut server = Server::start(dir.path(), &[]);
        assert!(ctl(&mut server, &["put", "k", "v"]).0);
        server.signal(Signal::TERM);
        server.logged("stopped", "message");
        let is_alarming = |event: &&serde_json::Value| event.to_string().contains("Corruption");
        assert_eq!(server.seen.iter().find(is_alarming), None);
        assert_eq!(server.wait().code(), Some(0));
    }
}

/// Runs `ferrite ctl` against this server, and returns whether it succeeded and its output.
fn ctl(server: &mut Server, args: &[&str]) -> (bool, String) {
    ctl_within(server, "20s", args)
}

/// Like `ctl`, with a timeout for a command that keeps retrying.
fn ctl_within(server: &mut Server, timeout: &str, args: &[&str]) -> (bool, String) {
    let pd = server.logged("placement driver started", "address");
    let (verb, rest) = args.split_first().expect("a command");
    let output = run(&[&["ctl", verb, "--pd-addr", &pd, "--timeout", timeout], rest].concat());
    let reported = format!("{}{}", String::from_utf8_lossy(&output.stdout), stderr(&output));
    (output.status.success(), reported)
}

/// Runs a script of `ctl txn` and returns whether it succeeded.
fn txn_script(server: &mut Server, script: &str) -> bool {
    let pd = server.logged("placement driver started", "address");
    let mut ctl = ferrite(&["ctl", "--pd-addr", &pd, "txn"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    ctl.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
    ctl.wait().unwrap().success()
}

#[test]
fn a_failed_txn_script_leaves_no_locks() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start(dir.path(), &[]);
    assert!(txn_script(&mut server, "begin\nput z taken\ncommit\n"));
    assert!(ctl(&mut server, &["region", "--txn", "--split-at", "m"]).0);
    for script in [
        "begin\nput a 1\ninsert z again\ncommit\n",
        "begin pessimistic\nput b 1\nnonsense\n",
    ] {
        assert!(!txn_script(&mut server, script));
        let (is_listed, locks) = ctl(&mut server, &["debug", "locks", "--json"]);
        assert!(is_listed && !locks.contains("primary"), "{script}: {locks}");
    }
}

#[test]
fn a_web_page_cannot_call_any_port() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::start(dir.path(), &[]);
    let status = server.status_url().replace("http://", "").replace('/', "");
    let (pd, store) = (
        server.logged("placement driver started", "address"),
        server.logged("store started", "address"),
    );
    for (address, method, path, host, code) in [
        (&store, "POST", "/tikvpb.Tikv/UnsafeDestroyRange", "localhost", 415),
        (&pd, "POST", "/etcdserverpb.KV/Put", "localhost", 415),
        (&pd, "POST", "/pd/api/v2/keyspaces", "localhost", 403),
        (&pd, "GET", "/pd/api/v1/regions", "site.example", 403),
        (&status, "GET", "/config", "site.example", 403),
    ] {
        let headers = [("Host", host), ("Origin", "http://site.example")];
        let (status, body) = http(method, &format!("http://{address}{path}"), &headers, "");
        assert_eq!(status, code, "{method} {path}: {body}");
    }
}

#[test]
fn almost_full_disk_rejects_puts_but_accepts_deletes() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let start = |reserve: u64, data: &Path| {
        let file = dir.path().join("ferrite.toml");
        std::fs::write(&file, format!("[server]\ndisk-reserve = \"{reserve}B\"\n")).expect("write the file");
        Server::start(data, &["--config", file.to_str().expect("a plain path")])
    };
    let data = dir.path().join("data");
    let mut server = start(0, &data);
    for key in ["a", "b"] {
        assert_eq!(ctl(&mut server, &["put", key, "1"]), (true, String::new()));
    }
    server.signal(Signal::TERM);
    server.wait();

    // A reserve of twice the free space makes the disk count as almost full.
    let free = kv_server::disk::data_dir::free_bytes(dir.path()).expect("a disk").0;
    let mut server = start(2 * free, &data);
    server.logged("disk is almost full: rejecting writes that add data", "free");
    // Wait until the server is serving, so that startup does not consume the put's short timeout.
    assert_eq!(ctl(&mut server, &["get", "b"]), (true, "1".into()));
    let (done, reported) = ctl_within(&mut server, "4s", &["put", "a", "2"]);
    assert!(!done && reported.contains("disk is full"), "{reported}");
    assert_eq!(ctl(&mut server, &["get", "a"]), (true, "1".into()));
    assert_eq!(ctl(&mut server, &["del", "b"]), (true, String::new()));
    server.signal(Signal::TERM);
    server.wait();

    let mut server = start(0, &data);
    assert_eq!(ctl(&mut server, &["put", "a", "2"]), (true, String::new()));
    assert!(!ctl(&mut server, &["get", "b"]).0);
}

#[cfg(target_os = "linux")]
#[test]
fn batch_scheduling_is_opt_in() {
    for (setting, wanted) in [("batch-scheduling = true", libc::SCHED_BATCH), ("", libc::SCHED_OTHER)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let config = dir.path().join("ferrite.toml");
        std::fs::write(&config, format!("[server]\n{setting}")).expect("a file can be written");
        let mut server = Server::start(&dir.path().join("data"), &["--config", config.to_str().expect("text")]);
        server.status_url();
        // The policy is field 41. Field 2 is the thread name, which contains no space here (proc_pid_stat(5)).
        let policy = |state: String| state.split(' ').nth(40).and_then(|field| field.parse::<i32>().ok());
        // A thread gets its name only once it has started running.
        let policies = must("a thread serves the network", || {
            let threads = std::fs::read_dir(format!("/proc/{}/task", server.child.id())).expect("it runs");
            let states = threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("stat")).ok());
            let policies: BTreeSet<Option<i32>> = states.filter(|state| state.contains("(grpc)")).map(policy).collect();
            (!policies.is_empty()).then_some(policies)
        });
        assert_eq!(policies, BTreeSet::from([Some(wanted)]), "with {setting:?}");
    }
}
