//! Clients that are killed between prewrite and commit, with SIGKILL, in processes of their own: this test binary, started again.

use std::process::{Child, Command, Stdio};

use base::Ts;
use bytes::Bytes;
use client::{Api, Keyspace, TxnOptions};
use rustix::process::{Pid, Signal, getpid, kill_process};
use tikv_client::{TimestampExt, TransactionOptions};

use super::registry::optimistic;
use super::{Setup, connect_own, connect_registry, must_become};

/// What makes this binary a victim: whose client it uses, how it commits, the API, an endpoint, and the placement driver's process.
const VICTIM: &str = "FERRITE_TEST_VICTIM";
const WAYS: [[&str; 2]; 4] = [
    ["own", "ordinary"],
    ["registry", "ordinary"],
    ["own", "async"],
    ["registry", "async"],
];

/// With what keys of each region begin.
const FIRST: [&str; 3] = ["a", "h", "q"];

/// Those of its transaction.
fn keys() -> impl Iterator<Item = String> {
    FIRST
        .into_iter()
        .flat_map(|first| (0..20).map(move |number| format!("{first}victim{number:02}")))
}

/// Not a test by itself: what the victim does. All its keys are locked when it dies, and none is committed. An ordinary commit then wants a
/// timestamp, so that one waits for a placement driver that stands still. After an async one it ends itself, before its only thread turns
/// to what the client left for later.
#[tokio::test]
async fn victim() {
    let Ok(told) = std::env::var(VICTIM) else { return };
    let [whose, way, api, endpoint, pd] = told.split(' ').collect::<Vec<_>>()[..] else {
        panic!("{VICTIM} = {told}");
    };
    let (endpoints, is_async) = ([endpoint.to_owned()], way == "async");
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
    // Each reads first, to know by then where the keys are.
    if whose == "own" {
        let way = if is_async {
            TxnOptions::default()
        } else {
            TxnOptions::two_phase()
        };
        let mut txn = connect_own(&endpoints, &api).await.begin(way);
        txn.batch_get(keys()).await.expect("get");
        txn.batch_put(keys().map(|key| (key, told.clone()))).await.expect("put");
        stop_time();
        txn.commit().await.expect("commit");
    } else {
        let way = TransactionOptions::new_optimistic();
        let way = if is_async { way.use_async_commit() } else { way };
        let client = connect_registry(&endpoints, &api).await;
        let mut txn = client.begin_with_options(way).await.expect("begin");
        drop(txn.batch_get(keys()).await.expect("get"));
        for key in keys() {
            txn.put(key, told.clone()).await.expect("put");
        }
        stop_time();
        txn.commit().await.expect("commit");
    }
    kill_process(getpid(), Signal::KILL).expect("it takes signals");
}

/// Starts a victim; returns it with the value that it writes.
fn start_victim(setup: &Setup, [whose, way]: [&str; 2]) -> (Child, String) {
    let api = match setup.api {
        Api::V1 => "v1",
        Api::V2(_) => "v2",
    };
    let pd = setup.cluster.nodes[0].pid().as_raw_nonzero().to_string();
    let told = [whose, way, api, &setup.cluster.endpoints()[0], &pd].join(" ");
    let mut command = Command::new(std::env::current_exe().expect("this binary"));
    command.args(["--exact", "dead::victim", "--nocapture"]).env(VICTIM, &told);
    command.stdin(Stdio::null()).stdout(Stdio::null());
    (command.spawn().expect("the binary runs"), told)
}

/// Has a victim lock all its keys and die. Returns the value that it wrote.
async fn leave_locks(setup: &Setup, [whose, way]: [&str; 2]) -> String {
    let before = setup.prewrites(way);
    let (mut victim, value) = start_victim(setup, [whose, way]);
    must_become("all keys are locked", async || {
        setup.prewrites(way) >= before + FIRST.len() as f64
    })
    .await;
    victim.kill().expect("a child can be killed");
    victim.wait().expect("a child can be waited for");
    setup.cluster.nodes[0].resume();
    value
}

/// An async commit counts once all keys are locked, an ordinary one not before its primary is committed. Readers find it so, and no lock is
/// left behind them.
async fn clients_killed_before_they_commit(setup: Setup) {
    let (own, registry) = (setup.own().await, setup.registry().await);
    let locks = async || {
        let now = registry.current_timestamp().await.expect("timestamp");
        let locks = registry.scan_locks(&now, "a".to_owned().., 1024).await;
        (now, locks.expect("scan locks").len())
    };
    // A new leader would ask the placement driver for the time.
    setup.spread_leaders().await;
    for [whose, way] in WAYS {
        let value = leave_locks(&setup, [whose, way]).await;
        let (now, left) = locks().await;
        assert_eq!(left, keys().count(), "locks of {whose}, {way}");
        let is_async = way == "async";
        let values: Vec<Bytes> = if is_async {
            // The registry's client ends async commits only when it collects.
            let pairs = own.snapshot(Ts(now.version())).batch_get(keys()).await.expect("get");
            pairs.into_iter().map(|(_, value)| value).collect()
        } else {
            let pairs = registry.snapshot(now, optimistic()).batch_get(keys()).await.expect("get");
            pairs.map(|pair| pair.value().clone().into()).collect()
        };
        let wanted = if is_async { keys().count() } else { 0 };
        assert_eq!(values, vec![Bytes::from(value); wanted], "{whose}, {way}");
        assert_eq!(locks().await.1, 0, "locks behind readers of {whose}, {way}");
    }
    // Nobody reads these before the registry's client collects.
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
async fn killed_before_they_commit_v1() {
    clients_killed_before_they_commit(Setup::v1()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_before_they_commit_v2() {
    clients_killed_before_they_commit(Setup::v2()).await;
}
