//! While regions wait for their turn to replace a failed store's leaders, asks PD which of them clients want.

use std::time::Duration;

use base::MonoTime;
use raftstore::shell::RaftStore;

use crate::pd_client::PdLink;

/// The time between two checks for a failover, and between two requests during one.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(super) async fn wake_wanted_regions(link: &dyn PdLink, raft: &RaftStore) {
    loop {
        let failed = raft.stores_in_failover();
        if failed.is_empty() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            continue;
        }
        match link.wanted_regions(raft.store_id(), failed, MonoTime::now() + TIMEOUT).await {
            Ok(regions) => regions.into_iter().for_each(|region| raft.on_wanted(region)),
            // The regions still get their turns.
            Err(error) => tracing::debug!(%error, "failed to ask PD for the wanted regions"),
        }
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
}
