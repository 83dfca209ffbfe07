//! Locks, from the shell and from Rust.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use base::MonoTime;
use client::{Applied, Check, ClientOptions, Lease, LeaseOptions, Mutation, TxnClient};
use futures::future::try_join_all;
use rustix::process::{Pid, Signal, kill_process};
use test_cluster::{Cluster, TIMEOUT};

const ANNOUNCE: &str = "echo $FERRITE_LOCK_TOKEN $FERRITE_LOCK_GUARD";
/// A lease with this TTL survives a stall of the machine of up to 9 s.
const RENEWED_TTL: Duration = Duration::from_secs(15);

/// A running `ferrite ctl lock`. Its script ends with its input.
struct Holder {
    process: Child,
    output: BufReader<ChildStdout>,
    token: u64,
    guard: String,
}

impl Holder {
    fn start(cluster: &Cluster, name: &str, ttl: &str) -> Holder {
        Holder::run(cluster, name, ttl, &format!("{ANNOUNCE}; read line; exit 7"))
    }

    fn run(cluster: &Cluster, name: &str, ttl: &str, script: &str) -> Holder {
        let mut command = Command::new(test_cluster::ferrite());
        command.args(["ctl", "--timeout", "60s", "--pd-addr", &cluster.endpoints()[0]]);
        command.args(["lock", name, "--ttl", ttl, "--value", "ada", "--", "sh", "-c"]);
        command.arg(script);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (mut output, mut line) = (BufReader::new(process.stdout.take().unwrap()), String::new());
        output.read_line(&mut line).unwrap();
        let (token, guard) = line.trim().split_once(' ').expect("the script runs");
        let (token, guard) = (token.parse().unwrap(), guard.to_owned());
        Holder {
            process,
            output,
            token,
            guard,
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Waits until the script has exited too.
    fn exit_code(&mut self) -> Option<i32> {
        self.output.read_to_end(&mut Vec::new()).unwrap();
        self.process.wait().unwrap().code()
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        let _may_have_exited = (self.process.kill(), self.process.wait());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_lock_has_one_holder_at_a_time() {
    let cluster = Cluster::one(&[]);
    let options = ClientOptions {
        deadline: TIMEOUT,
        ..Default::default()
    };
    let client = TxnClient::connect(&cluster.endpoints(), options).await.unwrap();
    // This lease ages during the other checks.
    let renewed = client
        .lock("renewed", LeaseOptions::new(RENEWED_TTL).wait(TIMEOUT))
        .await
        .unwrap();
    let acquired = MonoTime::now();
    check_scripts(&cluster);
    // macOS lacks the program `setsid`.
    if cfg!(target_os = "linux") {
        check_workers(&cluster);
    }
    check_paused_holder(&cluster, &client).await;
    check_guarded_counter(&cluster, &client).await;
    check_renewal(renewed, acquired).await;
}

fn check_scripts(cluster: &Cluster) {
    let code = |line: &str| cluster.run(line).status.code();
    let mut holder = Holder::start(cluster, "report", "1h");
    assert_eq!(cluster.must_run("lock report --holder"), "ada\n");
    assert_eq!(code("lock report --wait 0 -- sh -c :"), Some(1));
    let guarded = format!("apply if-value report {} add reports 1", holder.guard);
    assert_eq!(code(&guarded), Some(0));
    holder.process.stdin.take();
    assert_eq!(holder.exit_code(), Some(7));
    assert_eq!(code(&guarded), Some(1));
    assert_eq!(code("lock report --wait 0 -- /no/such/program"), Some(2));

    for (signal, expected) in [(Signal::TERM, Some(143)), (Signal::KILL, None)] {
        assert_eq!(code("lock report --holder"), Some(1));
        let mut holder = Holder::start(cluster, "report", "1h");
        holder.signal(signal);
        assert_eq!(holder.exit_code(), expected);
    }
}

/// The worker ignores SIGTERM, and has left the script's session. It keeps the output open, so `exit_code` waits for it.
fn check_workers(cluster: &Cluster) {
    let script = format!("setsid sh -c 'trap \"\" TERM; {ANNOUNCE}; read line'; exit 7");
    let mut holder = Holder::run(cluster, "work", "1h", &script);
    holder.signal(Signal::TERM);
    assert_eq!(cluster.run("lock work --wait 300ms -- sh -c :").status.code(), Some(1));
    holder.process.stdin.take();
    assert_eq!(holder.exit_code(), Some(143));

    let mut holder = Holder::run(cluster, "work", "1h", &script);
    holder.signal(Signal::KILL);
    assert_eq!(holder.exit_code(), None);
}

async fn check_paused_holder(cluster: &Cluster, client: &TxnClient) {
    let mut paused = Holder::start(cluster, "leader", "1500ms");
    paused.signal(Signal::STOP);
    let options = LeaseOptions::new(Duration::from_secs(3600)).wait(TIMEOUT).value("bob");
    let lease = client.lock("leader", options.clone()).await.unwrap();
    assert!(lease.token().0 > paused.token);
    paused.signal(Signal::CONT);
    assert_eq!(paused.exit_code(), Some(2));
    let guards = vec![lease.guard(), Check::value("leader", paused.guard.clone())];
    let applied = client.try_apply(guards, Vec::new()).await.unwrap();
    assert!(matches!(applied, Applied::CheckFailed { index: 1, .. }), "{applied:?}");

    assert!(client.try_lock("leader", options.clone()).await.unwrap().is_none());
    drop(lease);
    assert!(client.lock("leader", options).await.unwrap().is_held());
}

/// The lease outlives its TTL both in the client and in the cluster, where the release must still find its key.
async fn check_renewal(lease: Lease, acquired: MonoTime) {
    let expired = acquired + RENEWED_TTL + Duration::from_secs(1);
    let lost = tokio::time::timeout(expired.since(MonoTime::now()), lease.lost()).await;
    assert!(
        lost.is_err(),
        "the lease has ended after {:?}",
        MonoTime::now().since(acquired)
    );
    assert!(lease.release().await.unwrap());
}

/// Concurrent guarded batches must not queue on the lease's key, where they would delay its renewals.
async fn check_guarded_counter(cluster: &Cluster, client: &TxnClient) {
    const BATCHES: usize = 12;
    client.pd().split_regions(vec![client.border("m")]).await.unwrap();
    let lease = client
        .lock("busy", LeaseOptions::new(Duration::from_secs(3600)))
        .await
        .unwrap();
    let batches = (0..BATCHES).map(|_| client.try_apply(vec![lease.guard()], vec![Mutation::add("total", 1)]));
    try_join_all(batches).await.unwrap();
    client.settled().await;
    assert_eq!(cluster.must_run("get --txn total"), BATCHES.to_string());
    let records = cluster.must_run("debug mvcc busy --json");
    assert!(records.matches(r#":"lock""#).count() < BATCHES, "{records}");
}
