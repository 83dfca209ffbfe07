//! Runs `etcdctl` against PD members.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use super::*;

/// Runs `etcdctl` against all members with `input` on standard input, and returns its output.
fn etcdctl(cluster: &Cluster, args: &[&str], input: &str) -> String {
    let mut child = start(cluster, args);
    child
        .stdin
        .take()
        .expect("a pipe")
        .write_all(input.as_bytes())
        .expect("it reads");
    let output = child.wait_with_output().expect("it ends");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "etcdctl {args:?}: {errors}");
    String::from_utf8(output.stdout).expect("text")
}

fn start(cluster: &Cluster, args: &[&str]) -> std::process::Child {
    let mut command = Command::new("etcdctl");
    command
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &cluster.endpoints().join(",")])
        .args(args);
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    piped.spawn().expect("it is installed")
}

/// Reads the first `count` output lines of a running child.
fn lines(child: &mut std::process::Child, count: usize) -> Vec<String> {
    let output = BufReader::new(child.stdout.as_mut().expect("a pipe"));
    output.lines().take(count).map(|line| line.expect("text")).collect()
}

fn end(mut child: std::process::Child) {
    child.kill().expect("it runs");
    child.wait().expect("it ends");
}

#[test]
fn etcdctl_commands_work() {
    if program("etcdctl").is_none() {
        return;
    }
    let cluster = members(3);
    let ctl = |args: &[&str]| etcdctl(&cluster, args, "");
    assert_eq!(ctl(&["put", "a", "1"]), "OK\n");
    assert_eq!(ctl(&["put", "--prev-kv", "a", "2"]), "OK\na\n1\n");
    ctl(&["put", "ab", "3"]);
    assert_eq!(ctl(&["get", "--prefix", "a"]), "a\n2\nab\n3\n");
    assert_eq!(ctl(&["get", "--rev", "2", "a"]), "a\n1\n");
    assert_eq!(
        ctl(&["get", "--prefix", "--keys-only", "--order", "DESCEND", "a"]),
        "ab\n\na\n\n"
    );
    assert_eq!(ctl(&["get", "--consistency", "s", "ab"]), "ab\n3\n");
    let txn = "value(\"a\") = \"2\"\n\nput b 4\nget b\n\nget a\n\n";
    assert_eq!(etcdctl(&cluster, &["txn"], txn), "SUCCESS\n\nOK\n\nb\n4\n");

    let mut watch = start(&cluster, &["watch", "--rev", "2", "--prev-kv", "a"]);
    assert_eq!(lines(&mut watch, 8), ["PUT", "a", "1", "PUT", "a", "1", "a", "2"]);
    end(watch);
    assert_eq!(ctl(&["del", "--prefix", "a"]), "2\n");

    let granted = ctl(&["lease", "grant", "60"]);
    let id = granted.split(' ').nth(1).expect("an id");
    assert_eq!(granted, format!("lease {id} granted with TTL(60s)\n"));
    ctl(&["put", "--lease", id, "c", "5"]);
    assert_eq!(
        ctl(&["lease", "keep-alive", "--once", id]),
        format!("lease {id} keepalived with TTL(60)\n")
    );
    assert!(ctl(&["lease", "timetolive", "--keys", id]).contains("attached keys([c])"));
    assert_eq!(ctl(&["lease", "list"]), format!("found 1 leases\n{id}\n"));
    assert_eq!(ctl(&["lease", "revoke", id]), format!("lease {id} revoked\n"));
    assert_eq!(ctl(&["get", "c"]), "");

    assert_eq!(ctl(&["lock", "job", "echo", "held"]), "held\n");
    assert_eq!(ctl(&["--user", "root:secret", "get", "--keys-only", "b"]), "b\n\n");
    assert!(ctl(&["compaction", "5"]).contains("compacted revision 5"));

    assert_eq!(
        ctl(&["member", "list"])
            .lines()
            .filter(|line| line.contains("started"))
            .count(),
        3
    );
    let reported = ctl(&["endpoint", "status", "--write-out", "json"]);
    let reported: serde_json::Value = serde_json::from_str(&reported).expect("JSON");
    let leaders = reported
        .as_array()
        .expect("a list")
        .iter()
        .filter(|one| one["Status"]["leader"] == one["Status"]["header"]["member_id"]);
    assert_eq!(leaders.count(), 1, "{reported}");
    ctl(&["endpoint", "health"]);
}

#[test]
#[ignore = "slow: waits for elections, or for stores to count as down"]
fn etcdctl_election_survives_member_restarts() {
    if program("etcdctl").is_none() {
        return;
    }
    let mut cluster = members(3);
    let mut first = start(&cluster, &["elect", "owner", "one"]);
    assert_eq!(lines(&mut first, 2)[1], "one");
    let mut second = start(&cluster, &["elect", "owner", "two"]);
    // Wait until it has registered as a candidate. Before that, it exits if a member dies.
    let candidates = || {
        etcdctl(&cluster, &["get", "--prefix", "--keys-only", "owner/"], "")
            .split_whitespace()
            .count()
    };
    let deadline = MonoTime::now() + TIMEOUT;
    while candidates() < 2 {
        assert!(MonoTime::now() < deadline, "the second candidate did not campaign");
    }
    for node in &mut cluster.nodes[..3] {
        node.kill();
        node.start();
        node.must_be_ready();
    }
    let mut observer = start(&cluster, &["elect", "--listen", "owner"]);
    assert_eq!(lines(&mut observer, 2)[1], "one", "it is kept alive");
    // SIGINT, as from Ctrl-C, makes the leader resign.
    let interrupted = Command::new("kill").args(["-INT", &first.id().to_string()]).status();
    assert!(interrupted.expect("kill is there").success());
    first.wait().expect("it ends");
    assert_eq!(lines(&mut second, 2)[1], "two");
    end(second);
    end(observer);
}
