//! Tests a transaction that is larger than a store's memory budget. `cargo xtask cluster large-txn` runs it at the documented
//! size, and the default is smaller.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use base::{MonoTime, Ts};
use bytes::Bytes;
use client::{Api, ScanOptions, TxnClient, TxnOptions};
use cluster_tests::goal;
use futures::TryStreamExt;
use proto::kvrpcpb::{BatchRollbackRequest, Mutation, Op, PrewriteRequest};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::replica::at_leader;
use super::{Setup, wait_until};

const VALUE_BYTES: usize = 64 << 10;
const MIB: u64 = 384;
const DEADLINE: Duration = Duration::from_secs(600);
/// The time limit for a transaction of 1 GiB.
const SECONDS_MAX: f64 = 120.0;
/// The limit on a store's memory growth, regardless of the transaction size. Requests, unapplied entries and memtables take 250
/// to 370 MiB. A store that also buffered the whole transaction would take 520 MiB for the smallest size.
const GROWTH_MIB_MAX: f64 = 440.0;

fn key(number: u64) -> Bytes {
    // Spread the keys over all regions.
    let first = char::from(b'a' + (number % 26) as u8);
    format!("{first}/large/{number:06}").into()
}

/// Returns an incompressible value that is unique to the key. Values are slices of one buffer, because generating each of them is
/// slow in a debug build.
fn value(number: u64) -> Bytes {
    const OFFSETS: usize = 16 << 20;
    static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
        let mut noise = vec![0; OFFSETS + VALUE_BYTES];
        StdRng::seed_from_u64(1).fill_bytes(&mut noise);
        noise.into()
    });
    // The odd step gives each key its own offset, and neighboring keys share no bytes.
    let start = number as usize * (VALUE_BYTES + 1) % OFFSETS;
    NOISE.slice(start..start + VALUE_BYTES)
}

/// The transaction appears atomically, concurrent readers do not abort it, and the stores' memory stays bounded.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: repeated restarts, large data, or waits for periodic tasks"]
async fn a_large_transaction_is_written_in_bounded_memory() {
    let mib: u64 = std::env::var("FERRITE_TXN_LARGE_MIB").map_or(MIB, |text| text.parse().expect("a number of MiB"));
    let keys = (mib << 20) / VALUE_BYTES as u64;
    // Use a small block cache, because cached reads are not part of the memory that the transaction needs.
    let setup = Setup::start_with(Api::V1, "[engine]\ncache-size = \"16MiB\"");
    let client = setup.own().await;
    let options = TxnOptions {
        deadline: Some(DEADLINE),
        ..TxnOptions::default()
    };
    let mut txn = client.begin(options);
    txn.batch_put((0..keys).map(|number| (key(number), value(number))))
        .await
        .expect("put");

    let (before, begun) = (peaks_mib(&setup), MonoTime::now());
    let (over, looks) = (AtomicBool::new(false), AtomicU64::new(0));
    let committed = async {
        let committed = txn.commit().await;
        over.store(true, Relaxed);
        committed.expect("commit").expect("something was written")
    };
    let watched = async {
        let other = setup.own().await;
        let mut last = None;
        while !over.load(Relaxed) {
            let ts = other.pd().timestamp().await.expect("timestamp");
            let ends = [key(0), key(keys - 1)];
            // A read that times out on live locks has observed nothing.
            if let Ok(pairs) = other.snapshot(ts).batch_get(ends).await {
                assert!(pairs.is_empty() || pairs.len() == 2, "half a transaction is seen at {ts}");
                last = pairs.is_empty().then_some(ts).or(last);
                looks.fetch_add(1, Relaxed);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        last
    };
    let (commit_ts, unseen) = tokio::join!(committed, watched);
    assert!(looks.load(Relaxed) > 0, "no read ran");
    assert!(
        unseen.is_none_or(|ts| ts < commit_ts),
        "not seen at {unseen:?}, committed at {commit_ts}"
    );

    let took = MonoTime::now().since(begun);
    client.settled().await;
    let growth = peaks_mib(&setup).into_iter().zip(before);
    let growth: Vec<u64> = growth.map(|(after, before)| after - before).collect();
    println!("{mib} MiB written in {took:.1?}; stores grew by {growth:?} MiB");
    let most = growth.into_iter().max().expect("there are stores");
    let is_bounded = goal("txn_large_store_mib", most as f64, GROWTH_MIB_MAX);
    assert!(is_bounded, "a store took {most} MiB for {mib}");
    // Timing is enforced only in optimized builds, because debug builds run slowly and alongside other tests.
    let is_quick = goal("txn_large_s", took.as_secs_f64(), SECONDS_MAX);
    assert!(is_quick || !test_cluster::is_optimized(), "{mib} MiB took {took:?}");
    must_be_readable(&client, commit_ts, keys).await;
}

/// Heartbeats can extend only the primary lock, and they queue behind the transaction's own requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_transaction_locks_its_primary_first_and_for_longer() {
    const KEYS: u64 = 520;
    let setup = Setup::v1();
    let client = setup.own().await;
    let mut txn = client.begin(TxnOptions::default());
    // Start the transaction before the ones that block it, so that it waits for their locks.
    assert_eq!(txn.get(key(0)).await.expect("get"), None);
    let pairs = (0..KEYS).map(|number| (key(number), value(number)));
    txn.batch_put(pairs).await.expect("put");
    let mut of_primary = client.begin(TxnOptions::pessimistic());
    of_primary.put(key(0), "held").await.expect("lock");
    // A commit that holds locks waits only for optimistic transactions.
    let start_version = client.pd().timestamp().await.expect("a timestamp").0;
    let of_another = PrewriteRequest {
        mutations: vec![Mutation {
            op: Op::Del.into(),
            key: key(1),
            ..Mutation::default()
        }],
        primary_lock: key(1),
        start_version,
        lock_ttl: DEADLINE.as_millis() as u64,
        ..PrewriteRequest::default()
    };
    assert_eq!(at_leader!(setup, "b/large/000001", kv_prewrite, of_another).errors, []);
    let committed = tokio::spawn(txn.commit());
    let prewritten = || {
        let locks = setup.cluster.ctl_json(&["debug", "locks"]).into_iter();
        locks.filter(|lock| lock["type"] == "put").collect::<Vec<_>>()
    };

    let has_waited = |&(cause, times): &(&str, u64)| cause == "locked" && times > 0;
    wait_until("it waits", async || client.metrics().retries.iter().any(has_waited)).await;
    assert_eq!(prewritten().len(), 0, "keys are locked before the primary");
    of_primary.rollback().await.expect("roll back");
    wait_until("it locks", async || prewritten().len() > 1).await;
    for lock in prewritten() {
        assert!(lock["ttl_ms"].as_u64().expect("a number") >= 19_000, "{lock}");
    }
    let rollback = BatchRollbackRequest {
        keys: vec![key(1)],
        start_version,
        ..BatchRollbackRequest::default()
    };
    assert_eq!(at_leader!(setup, "b/large/000001", kv_batch_rollback, rollback).error, None);
    // The rollback record is newer than the transaction.
    let outcome = committed.await.expect("no panic");
    assert!(matches!(outcome, Err(client::Error::WriteConflict { .. })), "{outcome:?}");
    wait_until("its locks are removed", async || prewritten().is_empty()).await;
}

/// Returns the peak memory of each store.
fn peaks_mib(setup: &Setup) -> Vec<u64> {
    let stores = setup.cluster.stores().into_iter();
    stores.map(|store| setup.cluster.nodes[store].peak_memory_mib()).collect()
}

async fn must_be_readable(client: &TxnClient, commit_ts: Ts, keys: u64) {
    let snapshot = client.snapshot(commit_ts);
    let pairs = snapshot.scan(.., ScanOptions::default()).try_collect::<Vec<_>>().await;
    let pairs = pairs.expect("scan");
    assert_eq!(pairs.len() as u64, keys);
    for (found_key, found_value) in pairs {
        let number = std::str::from_utf8(&found_key[8..]).expect("text").parse().expect("a number");
        assert!(
            found_key == key(number) && found_value == value(number),
            "key {number} is not what was written"
        );
    }
}
