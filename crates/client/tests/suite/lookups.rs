//! Counts the region lookups of calls that span many regions.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use client::{ClientOptions, RawClient, ReadAhead, ScanOptions, TxnClient};
use futures::TryStreamExt;
use futures::future::try_join_all;
use tonic::Code;

use crate::fake::Fake;

fn options() -> ClientOptions {
    ClientOptions {
        deadline: Duration::from_secs(60),
        ..Default::default()
    }
}

fn keys(count: usize, bytes: usize) -> Vec<Bytes> {
    (0..count)
        .map(|number| format!("{number:05}{}", "k".repeat(bytes)).into())
        .collect()
}

/// Starts a cluster with a region at each key.
async fn start(encoded: bool, keys: &[Bytes]) -> Arc<Fake> {
    let fake = Fake::start(encoded).await;
    keys.iter().rev().for_each(|key| fake.split(key, 1));
    fake
}

async fn connect(fake: &Fake) -> RawClient {
    RawClient::connect(&[fake.endpoint()], options()).await.expect("connect")
}

async fn put(client: &RawClient, keys: &[Bytes]) {
    client
        .batch_put(keys.iter().map(|key| (key.clone(), "v")))
        .await
        .expect("put");
}

fn take_lookups(fake: &Fake) -> u64 {
    fake.lookups.swap(0, SeqCst)
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_batch_loads_missing_and_stale_routes_together() {
    let keys = keys(4000, 0);
    let fake = start(false, &Vec::from_iter(keys.iter().step_by(20).cloned())).await;
    let client = connect(&fake).await;
    put(&client, &keys).await;
    assert_eq!((take_lookups(&fake), fake.pairs().len()), (1, 4000));

    fake.replace_replicas(2);
    client.batch_delete(keys.clone()).await.expect("delete");
    let lookups = take_lookups(&fake);
    assert_eq!((lookups, fake.pairs().len()), (1, 0));
}

/// Checks are shared while one waits for PD. Backoffs make the requests overdue at different times, so PD must be slower than those.
#[tokio::test(crate = "crate::virtual_time")]
async fn requests_to_a_hung_store_share_their_leader_checks() {
    let keys = keys(100, 0);
    let fake = start(false, &keys).await;
    let client = connect(&fake).await;
    put(&client, &keys).await;
    *fake.pd_latency.lock() = Duration::from_millis(200);
    fake.hung_store.store(1, SeqCst);
    fake.replace_replicas(2);
    client.batch_get(keys.clone()).await.expect("get");
    let lookups = take_lookups(&fake);
    assert!(lookups <= 25, "{lookups}");
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_transaction_loads_its_routes_together() {
    let keys = keys(100, 0);
    let fake = start(true, &keys).await;
    let client = TxnClient::connect(&[fake.endpoint()], options()).await.expect("connect");
    let mut txn = client.begin(Default::default());
    for key in keys {
        txn.put(key, "v").await.expect("put");
    }
    txn.commit().await.expect("commit");
    assert_eq!(take_lookups(&fake), 1);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn scans_range_deletions_and_jobs_load_routes_in_pages() {
    let keys = keys(300, 0);
    let fake = start(false, &keys).await;
    put(&connect(&fake).await, &keys).await;
    take_lookups(&fake);
    for (reverse, expected) in [(false, 3), (true, 4)] {
        let scan = connect(&fake).await.scan(
            ..,
            ScanOptions {
                reverse,
                ..Default::default()
            },
        );
        let pairs: Vec<_> = scan.try_collect().await.expect("scan");
        assert_eq!((pairs.len(), take_lookups(&fake)), (300, expected));
    }
    let client = connect(&fake).await;
    client.delete_range(..).await.expect("delete");
    assert_eq!((fake.pairs().len(), take_lookups(&fake)), (0, 2));

    let routes = ReadAhead::new(client.pd());
    for keys in keys.chunks(16) {
        let found = try_join_all(keys.iter().map(|key| routes.region(key)))
            .await
            .expect("regions");
        assert!(
            found
                .into_iter()
                .map(|found| found.region.unwrap().start_key)
                .eq(keys.iter().cloned())
        );
    }
    assert!(take_lookups(&fake) <= 4);
    fake.replace_replicas(2);
    routes.forget();
    assert_eq!(routes.region(&keys[0]).await.expect("a region").leader.unwrap().store_id, 2);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn lookups_of_long_keys_stay_within_the_message_limits() {
    let keys = keys(300, 8000);
    let fake = start(false, &keys).await;
    let client = connect(&fake).await;
    put(&client, &keys).await;
    assert!(take_lookups(&fake) <= 12);
    assert_eq!(client.warm_up(.., 1000).await.expect("a page above 4 MiB"), 301);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_pd_that_lacks_or_denies_batches_is_asked_for_each_region() {
    for code in [Code::Unimplemented, Code::PermissionDenied] {
        let keys = keys(50, 0);
        let fake = start(false, &keys).await;
        *fake.batch_scan_error.lock() = Some(code);
        put(&connect(&fake).await, &keys).await;
        assert_eq!(
            (fake.batch_scans.load(SeqCst), take_lookups(&fake), fake.pairs().len()),
            (1, 50, 50)
        );
    }
}
