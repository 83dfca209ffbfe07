//! Tests clients that are killed with SIGKILL between prewrite and commit. Each victim is this test binary, run as a child
//! process.

use std::process::{Child, Command, Stdio};

use base::Ts;
use bytes::Bytes;
use client::{Api, Keyspace, TxnOptions};
use rustix::process::{Pid, Signal, getpid, kill_process};
use tikv_client::{TimestampExt, TransactionOptions};

use super::txn::optimistic;
use super::{Setup, connect_ferrite, connect_tikv, wait_until};

/// The environment variable that makes this binary a victim. It holds the client, the commit protocol, the API version, an
/// endpoint and PD's process ID.
const VICTIM: &str = "FERRITE_TEST_VICTIM";
const COMMIT_MODES: [[&str; 2]; 4] = [
    ["own", "ordinary"],
    ["registry", "ordinary"],
    ["own", "async"],
    ["registry", "async"],
];

/// The key prefix of each region.
const FIRST: [&str; 3] = ["a", "h", "q"];

/// Returns the keys of the victim's transaction.
fn keys() -> impl Iterator<Item = String> {
    FIRST
        .into_iter()
        .flat_map(|first| (0..20).map(move |number| format!("{first}victim{number:02}")))
}

/// The body of the victim process, not a test by itself. It dies with all its keys locked and none committed.
///
/// A two-phase commit needs a commit timestamp, so the victim suspends PD and blocks there. After an async commit, it kills
/// itself before its only thread can run the client's background commits.
#[tokio::test]
async fn victim() {
    let Ok(reported) = std::env::var(VICTIM) else { return };
    let [whose, mode, api, endpoint, pd] = reported.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{VICTIM} = {reported}");
    };
    let (endpoints, is_async) = ([endpoint.to_owned()], mode == "async");
    let api = match api {
        "v1" => Api::V1,
        _ => Api::V2(Keyspace::Id(0)),
    };
    let stop_time = || {
        let pd = pd.parse().ok().and_then(Pid::from_raw).expect("a process");
        if !is_async {
            kill_process(pd, Signal::STOP).expect("it takes signals");
        }
    };
    // Each client reads first, so that the region locations are cached before PD is suspended.
    if whose == "own" {
        let mode = if is_async {
            TxnOptions::default()
        } else {
            TxnOptions::two_phase()
        };
        let mut txn = connect_ferrite(&endpoints, &api).await.begin(mode);
        txn.batch_get(keys()).await.expect("get");
        txn.batch_put(keys().map(|key| (key, reported.clone()))).await.expect("put");
        stop_time();
        txn.commit().await.expect("commit");
    } else {
        let mode = TransactionOptions::new_optimistic();
        let mode = if is_async { mode.use_async_commit() } else { mode };
        let client = connect_tikv(&endpoints, &api).await;
        let mut txn = client.begin_with_options(mode).await.expect("begin");
        drop(txn.batch_get(keys()).await.expect("get"));
        for key in keys() {
            txn.put(key, reported.clone()).await.expect("put");
        }
        stop_time();
        txn.commit().await.expect("commit");
    }
    kill_process(getpid(), Signal::KILL).expect("it takes signals");
}

/// Starts a victim, and returns it with the value that it writes.
fn start_victim(setup: &Setup, [whose, mode]: [&str; 2]) -> (Child, String) {
    let api = match setup.api {
        Api::V1 => "v1",
        Api::V2(_) => "v2",
    };
    let pd = setup.cluster.nodes[0].pid().as_raw_nonzero().to_string();
    let reported = [whose, mode, api, &setup.cluster.endpoints()[0], &pd].join(" ");
    let mut command = Command::new(std::env::current_exe().expect("this binary"));
    command
        .args(["--exact", "killed_clients::victim", "--nocapture"])
        .env(VICTIM, &reported);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    (command.spawn().expect("the binary runs"), reported)
}

/// Makes a victim lock all its keys and die. Returns the value that it wrote.
async fn leave_locks(setup: &Setup, [whose, mode]: [&str; 2]) -> String {
    let before = setup.prewrites(mode);
    let (mut victim, value) = start_victim(setup, [whose, mode]);
    wait_until("all keys are locked", async || {
        setup.prewrites(mode) >= before + FIRST.len() as f64
    })
    .await;
    victim.kill().expect("a child can be killed");
    victim.wait().expect("a child can be waited for");
    setup.cluster.nodes[0].resume();
    value
}

/// An async commit takes effect once all keys are locked, and a two-phase commit only once its primary is committed. Readers must
/// observe that outcome and leave no lock behind.
async fn clients_killed_before_they_commit(setup: Setup) {
    let (own, registry) = (setup.own().await, connect_tikv(&setup.cluster.endpoints(), &setup.api).await);
    let locks = async || {
        let now = registry.current_timestamp().await.expect("timestamp");
        let locks = registry.scan_locks(&now, "a".to_owned().., 1024).await;
        (now, locks.expect("scan locks").len())
    };
    // Pin the leaders, because a new leader would need a timestamp from the suspended PD.
    setup.spread_leaders().await;
    for [whose, mode] in COMMIT_MODES {
        let value = leave_locks(&setup, [whose, mode]).await;
        let (now, left) = locks().await;
        assert_eq!(left, keys().count(), "locks of {whose}, {mode}");
        let is_async = mode == "async";
        let values: Vec<Bytes> = if is_async {
            // `tikv-client` resolves async commit locks only during GC.
            let pairs = own.snapshot(Ts(now.version())).batch_get(keys()).await.expect("get");
            pairs.into_iter().map(|(_, value)| value).collect()
        } else {
            let pairs = registry.snapshot(now, optimistic()).batch_get(keys()).await.expect("get");
            pairs.map(|pair| pair.value().clone().into()).collect()
        };
        let wanted = if is_async { keys().count() } else { 0 };
        assert_eq!(values, vec![Bytes::from(value); wanted], "{whose}, {mode}");
        assert_eq!(locks().await.1, 0, "locks behind readers of {whose}, {mode}");
    }
    // No client reads these keys before `tikv-client` runs GC.
    let value = leave_locks(&setup, ["own", "async"]).await;
    let (now, left) = locks().await;
    assert_eq!(left, keys().count());
    registry.gc(now).await.expect("gc");
    let (now, left) = locks().await;
    assert_eq!(left, 0, "locks behind a collection");
    let pairs = registry.snapshot(now, optimistic()).batch_get(keys()).await.expect("get");
    let values: Vec<Vec<u8>> = pairs.map(|pair| pair.value().clone()).collect();
    assert_eq!(values, vec![value.into_bytes(); keys().count()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: runs under load or kills"]
async fn killed_before_they_commit_v1() {
    clients_killed_before_they_commit(Setup::v1()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_before_they_commit_v2() {
    clients_killed_before_they_commit(Setup::v2()).await;
}
