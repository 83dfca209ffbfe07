//! Garbage collection.

use super::*;

#[tokio::test(crate = "crate::virtual_time")]
async fn gc_resolves_locks_up_to_the_safe_point() {
    let (fake, client) = start_v1().await;
    leave_locks(&fake, &["a", "h"], 60_000, false);
    leave_locks(&fake, &["b", "i", "z"], 60_000, true);
    let safe_point = now(&client).await;
    let later = leave_locks(&fake, &["c", "j"], 60_000, false);
    assert_eq!(client.gc(safe_point).await.expect("gc"), safe_point);
    assert_eq!(fake.safe_point.load(Ordering::SeqCst), safe_point.0);
    let locks = fake.mvcc().locks();
    assert!(locks.iter().all(|(_, lock)| lock.lock_version == later.0), "{locks:?}");
    assert_eq!(locks.len(), 2);
    assert_eq!(
        must_get(&client, "z").await,
        Some("dead".into()),
        "an async commit with all its locks is one"
    );
    assert_eq!(must_get(&client, "h").await, None);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn gc_stops_at_a_service_safe_point() {
    let (fake, client) = start_tikv(ClientOptions::default()).await;
    let held = now(&client).await;
    fake.held_by_service.store(held.0, Ordering::SeqCst);
    assert_eq!(client.gc(now(&client).await).await.expect("gc"), held);
    assert_eq!(fake.safe_point.load(Ordering::SeqCst), held.0);
}
