//! The sweeper on a cluster that has a long history, large values or little free space.

use base::WallTime;

use super::*;
use crate::layout::Layout;

const HOUR_MS: u64 = 3_600_000;

/// Sweeps like a proxy that has just started, without its pauses, until only records with these tags are left.
async fn sweep_until(memory: &Memory, proxy: &Handle, tags: &str) {
    let mut position = crate::sweeper::Position::default();
    eventually(|| position.sweep(proxy.database().shared()).is_ok() && memory.tags() == tags).await;
}

/// Adds the tombstones of `count` keys that expired `step_ms` apart, before `end_ms`.
fn add_history(memory: &Memory, end_ms: u64, step_ms: u64, count: u64) {
    let layout = Layout::new(PREFIX.into());
    let entry = |n| (layout.expiry(end_ms - n * step_ms, &layout.head(0, b"old")), vec![(0, None)]);
    memory.state().records.extend((1..=count).map(entry));
}

#[tokio::test]
async fn tombstones_of_the_expiry_index_do_not_stop_the_sweeper() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    add_history(&memory, WallTime::now().0 - HOUR_MS, 60_000, 1000);
    memory.state().read_records_max = Some(200);
    proxy.run("set session x px 1").await;
    sweep_until(&memory, &proxy, "").await;
}

#[tokio::test]
async fn large_values_do_not_stop_the_sweeper() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    let value = "x".repeat(512 << 10);
    for n in 0..60 {
        proxy.run(&format!("rpush list {value}")).await;
        proxy.run(&format!("set page{n} {value} px 1")).await;
    }
    proxy.run("del list").await;
    memory.state().read_bytes_max = Some(20 << 20);
    sweep_until(&memory, &proxy, "").await;
}

#[tokio::test]
async fn data_can_be_removed_while_the_disk_is_almost_full() {
    let memory = Memory::default();
    let proxy = open_quiet(&memory);
    let items = words(0..3000, |n| n.to_string());
    proxy
        .pipeline(&[format!("rpush list {items}"), format!("sadd set {items}"), "set n 1".into()])
        .await;
    memory.state().is_almost_full = true;
    for write in ["set n 2", "rpush list x", "lmove list other left left", "copy set copy"] {
        assert!(proxy.try_pipeline(&[write]).await.is_err(), "{write}");
    }
    for (removal, reply) in [("lpop list", "0"), ("srem set 7", "1"), ("del list", "1"), ("flushdb", "OK")] {
        assert_eq!(proxy.run(removal).await, reply);
    }
    sweep_until(&memory, &proxy, "s").await;
}

#[tokio::test]
async fn keys_expire_by_the_clusters_clock() {
    let memory = Memory::default();
    memory.state().behind_ms = 2 * HOUR_MS;
    let proxy = open_quiet(&memory);
    proxy
        .run(&format!("set session x pxat {}", WallTime::now().0 - HOUR_MS))
        .await;
    proxy.sweep().await;
    assert_eq!(proxy.run("get session").await, "x");
    assert!(proxy.database().stats().clock_skew_ms > HOUR_MS as i64);

    memory.state().behind_ms = 0;
    sweep_until(&memory, &proxy, "").await;
}
