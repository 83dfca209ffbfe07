//! Transfers a store's region leaderships before it shuts down, so that clients do not wait for an election.
//!
//! This is best effort and has a time limit. A region whose transfer fails elects a new leader, as after a crash.

use std::time::Duration;

use base::{MonoTime, PeerId, RegionId};
use futures::{StreamExt, stream};
use proto::metapb::{PeerRole, Region};
use tracing::info;

use crate::tasks::operators::{CONCURRENT_TRANSFERS_MAX, RunningStore};

/// The drain ends when no transfer has succeeded for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit for all transfers together. Service managers commonly allow 30 s for the whole shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Transfers the leadership of every region that this store leads to another voter.
pub async fn regions(running: &RunningStore) {
    let (_, regions) = running.raft.counts();
    // The second pass covers the transfers that timed out, and the regions that have elected this store in the meantime. With
    // more passes, stores that shut down together would pass leaders back and forth until the timeout.
    let passes = async { transfer_all(running).await && transfer_all(running).await };
    let _in_time = tokio::time::timeout(DRAIN_TIMEOUT, passes).await;
    let (_, left) = running.raft.counts();
    info!(regions, left, "transferred region leadership");
}

/// Tries once for each region. Returns true if some transfers succeeded and they did not stall.
async fn transfer_all(running: &RunningStore) -> bool {
    let mut transfers = stream::iter(running.raft.led_regions().into_iter().enumerate())
        .map(|(number, region)| async move { transfer_leadership(running, &region, number).await })
        .buffer_unordered(CONCURRENT_TRANSFERS_MAX);
    let (mut has_progressed, mut deadline) = (false, MonoTime::now() + STALL_TIMEOUT);
    loop {
        match tokio::time::timeout(deadline.since(MonoTime::now()), transfers.next()).await {
            Ok(Some(true)) => (has_progressed, deadline) = (true, MonoTime::now() + STALL_TIMEOUT),
            Ok(Some(false)) => {}
            Ok(None) => return has_progressed,
            Err(_) => return false,
        }
    }
}

/// Tries each other voter in turn. `number` selects the first, so that the leaders spread over the other stores.
async fn transfer_leadership(running: &RunningStore, region: &Region, number: usize) -> bool {
    let own = running.raft.store_id().0;
    let voters = region
        .peers
        .iter()
        .filter(|peer| peer.store_id != own && peer.role() == PeerRole::Voter);
    let mut others: Vec<PeerId> = voters.map(|peer| PeerId(peer.id)).collect();
    let first = number.checked_rem(others.len()).unwrap_or(0);
    others.rotate_left(first);
    for peer in others {
        if running.transfer_leader(RegionId(region.id), peer).await {
            return true;
        }
    }
    false
}
