//! Transfers a store's region leaderships before it shuts down, so that clients do not wait for an election.
//!
//! This is best effort and has a time limit. A region whose transfer fails elects a new leader, as after a crash.

use std::sync::Arc;
use std::time::Duration;

use base::{PeerId, RegionId};
use futures::{StreamExt, stream};
use net::drain::poll_until;
use proto::metapb::{PeerRole, Region};
use raftstore::command::AdminError;
use tokio::sync::oneshot;
use tracing::info;

use crate::operators::RunningStore;

/// The time limit for all transfers together.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of concurrent transfers.
const CONCURRENT_TRANSFERS_MAX: usize = 64;
/// Transfers the leadership of every region that this store leads to another voter.
pub async fn regions(running: &RunningStore) {
    let led = running.raft.led_regions();
    let regions = led.len();
    let all = stream::iter(led).for_each_concurrent(CONCURRENT_TRANSFERS_MAX, |region| transfer_leadership(running, region));
    let _in_time = tokio::time::timeout(DRAIN_TIMEOUT, all).await;
    let (_, left) = running.raft.counts();
    info!(regions, left, "transferred region leadership");
}

async fn transfer_leadership(running: &RunningStore, region: Arc<Region>) {
    let (id, own) = (RegionId(region.id), running.raft.store_id().0);
    let others = region
        .peers
        .iter()
        .filter(|peer| peer.store_id != own && peer.role() == PeerRole::Voter);
    for peer in others {
        running.persist_locks(id).await;
        let (sender, receiver) = oneshot::channel();
        let reply = move |outcome: Result<(), AdminError>| {
            // The receiver is gone if the drain has timed out.
            let _late = sender.send(outcome.is_ok());
        };
        running.raft.transfer_leader(id, PeerId(peer.id), Box::new(reply));
        // The transfer is rejected if the peer lags far behind.
        if receiver.await.unwrap_or(false) && poll_until(|| running.raft.led(id).is_none()).await {
            return;
        }
    }
}
