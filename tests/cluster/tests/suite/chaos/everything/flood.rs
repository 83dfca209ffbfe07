//! Overwrites one key while a store is down, with twice as many bytes as the other stores' Raft logs may keep for it.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::MonoTime;
use bytes::Bytes;
use test_cluster::Node;

use super::table::if_available;
use super::{RECOVERY_TIMEOUT, RETRY_INTERVAL, Run};
use crate::chaos::value;

/// Gives the Raft log the smallest budget that it can have.
pub const CONFIG: &str = "[raft-log]\nfile-size = \"1MiB\"\npurge-threshold = \"4MiB\"\n";
const BUDGET_MIB: u64 = 64;
/// Allows for the files that are kept for reuse.
const LOG_MIB_MAX: u64 = BUDGET_MIB + 16;
const KEY: &str = "flood-";
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Within these bounds, a pause lasts as long as the write before it, so that a busy machine has time for the other clients.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Gives the key a region of its own, with a replica on `store`.
pub async fn prepare(run: &Run, store: u64) -> Result<()> {
    let (pd, deadline) = (run.raw.pd(), MonoTime::now() + RECOVERY_TIMEOUT);
    let bounds = vec![run.raw.border(KEY), run.raw.border(format!("{KEY}~"))];
    loop {
        let found = if_available(pd.region(bounds[0].clone()).await)?;
        if let Some(region) = found.and_then(|found| found.region) {
            if region.peers.iter().all(|peer| peer.store_id != store) {
                let [id, from, to] = [region.id, region.peers[0].store_id, store].map(|id| id.to_string());
                run.ctl(&["placement", "operator", "add", "transfer-peer", &id, &from, &to])
                    .await?;
            } else if matches!(pd.split_regions(bounds.clone()).await, Ok((100, _))) {
                return Ok(());
            }
        }
        ensure!(MonoTime::now() < deadline, "store {store} gets no region for {KEY}");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Fails if the writes stop although a healthy majority exists.
pub async fn write(run: &Run) -> Result<()> {
    let (client, value) = (
        run.raw.with_deadline(ATTEMPT_TIMEOUT),
        Bytes::from(value::of(KEY, 1, 1 << 20)),
    );
    let (mut written_mib, mut since) = (0, MonoTime::now());
    while written_mib < 2 * BUDGET_MIB {
        let sent = MonoTime::now();
        let result = client.put(KEY, value.clone()).await;
        let checked = run.availability.lock().check(since, MonoTime::now());
        checked.with_context(|| format!("key {KEY} after {written_mib} MiB, whose last attempt returned {result:?}"))?;
        if if_available(result)?.is_some() {
            (written_mib, since) = (written_mib + 1, MonoTime::now());
        }
        tokio::time::sleep(MonoTime::now().since(sent).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
    run.record("long outage");
    Ok(())
}

/// Waits until a running store's log is within its budget. It needs more for a moment while it is rewritten.
pub async fn wait_for_budget(node: &Node) -> Result<()> {
    let (dir, deadline) = (
        node.data_dir().join("store/raft-log"),
        MonoTime::now() + test_cluster::TIMEOUT,
    );
    loop {
        // The store may delete a file at any time.
        let files = std::fs::read_dir(&dir)?.filter_map(|file| file.ok()?.metadata().ok());
        let mib = files.map(|file| file.blocks() * 512).sum::<u64>() >> 20;
        if mib <= LOG_MIB_MAX {
            return Ok(());
        }
        ensure!(
            MonoTime::now() < deadline,
            "{} keeps {mib} MiB; the limit is {LOG_MIB_MAX} MiB",
            dir.display()
        );
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
