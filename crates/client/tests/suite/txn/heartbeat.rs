//! Heartbeats keep the locks of a running transaction alive.

use super::*;

/// Waits until a lock exists and its TTL is extended.
async fn must_beat(fake: &Fake) {
    let ttl = || fake.mvcc().locks().first().map(|(_, lock)| lock.lock_ttl);
    let beaten = async {
        let mut first = None;
        while first.is_none() || ttl() <= first {
            first = first.or_else(ttl);
            base::runtime::sleep(Duration::from_millis(20)).await;
        }
    };
    let beaten = base::runtime::timeout(Duration::from_secs(5), beaten).await;
    beaten.expect("a heartbeat extends the TTL");
}

#[tokio::test(crate = "crate::virtual_time")]
async fn heartbeats_run_between_calls() {
    let (fake, client) = start_v1().await;
    let mut txn = client.begin(TxnOptions::pessimistic());
    txn.put("a", "1").await.expect("put");
    must_beat(&fake).await;
    txn.commit().await.expect("commit");
}

#[tokio::test(crate = "crate::virtual_time")]
async fn heartbeats_run_during_a_blocked_commit() {
    let (fake, client) = start_v1().await;
    let mut txn = client.begin(TxnOptions::default());
    txn.batch_put([("a", "1"), ("h", "1")]).await.expect("put");
    fake.hung_store.store(2, Ordering::SeqCst);
    tokio::select! {
        ended = txn.commit() => panic!("it ended with {ended:?}"),
        () = must_beat(&fake) => {}
    }
}
