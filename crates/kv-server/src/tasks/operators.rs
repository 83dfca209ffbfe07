//! Executes PD's operators for the regions that a store leads.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::{MonoTime, PeerId, RegionId};
use net::drain::poll_until;
use pd::Operator;
use proto::eraftpb::ConfChangeType;
use proto::metapb::{Peer, RegionEpoch};
use raftstore::command::{ConfKind, ConfOne};
use raftstore::peer::SplitWanted;
use raftstore::region::{AdminError, AdminReply};
use raftstore::shell::RaftStore;
use storage::txn::Txn;
use tokio::sync::oneshot;
use tracing::{debug, info};

use crate::pd_client::{PdEvent, PdEventHandler};
use crate::tasks::region_tasks::RegionTasks;
use crate::tasks::split::Splitter;

/// How long a leader transfer or merge waits for the region's in-memory locks to be persisted.
const PERSIST_LOCKS_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of concurrent leader transfers. The next starts when one has ended, so their rate follows the stores'
/// speed.
pub(crate) const CONCURRENT_TRANSFERS_MAX: usize = 64;
/// PD abandons a leader transfer after this time, so one that has been queued for longer is dropped.
const TRANSFER_WAIT_MAX: Duration = Duration::from_secs(10);

/// Handles to a running store.
#[derive(Clone)]
pub struct RunningStore {
    pub raft: RaftStore,
    pub txn: Arc<Txn>,
}

/// Empty until the store has started.
pub type RunningStoreCell = Arc<OnceLock<RunningStore>>;

impl RunningStore {
    /// Persists a region's in-memory pessimistic locks, which would be lost when its leader or range changes.
    pub async fn persist_locks(&self, region: RegionId) {
        if let Some(led) = self.raft.led(region) {
            self.txn.persist_locks(&led, MonoTime::now() + PERSIST_LOCKS_TIMEOUT).await;
        }
    }

    /// Transfers a region's leadership, and returns whether this store has given it up.
    pub(crate) async fn transfer_leader(&self, region: RegionId, to: PeerId) -> bool {
        self.persist_locks(region).await;
        let (sender, receiver) = oneshot::channel();
        let reply = move |outcome: Result<(), AdminError>| {
            // The receiver is gone if a drain has timed out.
            let _late = sender.send(outcome.is_ok());
            log_failure(region)(outcome);
        };
        self.raft.transfer_leader(region, to, Box::new(reply));
        // The transfer is rejected if the peer is unreachable or lags far behind.
        receiver.await.unwrap_or(false) && poll_until(|| self.raft.led(region).is_none()).await
    }
}

/// Returns the callback that handles PD's notifications. It ignores them until the store has started. Requires a Tokio runtime.
pub fn on_pd_event(started: RunningStoreCell, splitter: Arc<OnceLock<Splitter>>) -> PdEventHandler {
    let tasks = RegionTasks::new(CONCURRENT_TRANSFERS_MAX);
    Arc::new(move |pd_events| {
        let (Some(running), Some(splitter)) = (started.get(), splitter.get()) else {
            return;
        };
        match pd_events {
            PdEvent::ReportAllRegions => running.raft.report_all(),
            PdEvent::ReportRegion(region) => running.raft.report(region),
            PdEvent::Balancing(learner) => running.raft.on_balancing(learner),
            PdEvent::Operator {
                region,
                epoch,
                leader: _,
                operator,
            } => execute(running, splitter, &tasks, region, epoch, operator),
        }
    })
}

fn execute(
    running: &RunningStore,
    splitter: &Splitter,
    tasks: &RegionTasks,
    region: RegionId,
    epoch: RegionEpoch,
    operator: Operator,
) {
    let conf_change = |kind: ConfKind, peer: Peer| {
        info!(region_id = region.0, peer_id = peer.id, store_id = peer.store_id, change = ?kind, "PD requested a membership change");
        ConfOne {
            kind: kind as i32,
            peer: Some(peer),
        }
    };
    let change = |changes| running.raft.change_membership(region, epoch, changes, log_failure(region));
    match operator {
        Operator::AddLearner(peer) => change(vec![conf_change(ConfKind::AddLearner, peer)]),
        Operator::Promote { peer, instead_of } => {
            let demoted = instead_of.map(|old| conf_change(ConfKind::AddLearner, old));
            change([conf_change(ConfKind::AddVoter, peer)].into_iter().chain(demoted).collect());
        }
        Operator::Remove(peer) => change(vec![conf_change(ConfKind::Remove, peer)]),
        // This asks the region to leave its joint configuration, which it does by itself.
        Operator::ChangePeers(changes) if changes.is_empty() => {}
        Operator::ChangePeers(changes) => {
            let kind = |kind| match kind {
                ConfChangeType::AddNode => ConfKind::AddVoter,
                ConfChangeType::AddLearnerNode => ConfKind::AddLearner,
                ConfChangeType::RemoveNode => ConfKind::Remove,
            };
            change(changes.into_iter().map(|(of, peer)| conf_change(kind(of), peer)).collect());
        }
        Operator::Split(keys) => {
            // Ignore an operator for another epoch. PD sends it again in response to the next heartbeat.
            let led = running.raft.led(region).filter(|led| led.region_epoch == Some(epoch));
            if let Some(led) = led {
                let region = (*led).clone();
                if keys.is_empty() {
                    splitter.begin_halving(running.raft.engine().clone(), region)
                } else {
                    splitter.begin(SplitWanted { region, keys }, "placement driver")
                }
            }
        }
        Operator::Merge(target) => {
            let running = running.clone();
            tasks.submit(region, async move {
                info!(region_id = region.0, target = target.id, "PD requested a merge");
                running.persist_locks(region).await;
                running.raft.merge(region, epoch, target, log_failure(region));
            });
        }
        Operator::TransferLeader(peer) => {
            let (running, expiry) = (running.clone(), MonoTime::now() + TRANSFER_WAIT_MAX);
            tasks.submit(region, async move {
                if MonoTime::now() >= expiry {
                    // PD responds with the operator that it requires now.
                    return running.raft.report(region);
                }
                info!(
                    region_id = region.0,
                    store_id = peer.store_id,
                    "PD requested a leader transfer"
                );
                running.transfer_leader(region, PeerId(peer.id)).await;
            });
        }
    }
}

/// Returns a callback that only logs a failure, because PD resends an operator for as long as it is needed.
fn log_failure(region: RegionId) -> AdminReply {
    Box::new(move |outcome: Result<(), AdminError>| {
        if let Err(error) = outcome {
            debug!(region_id = region.0, error = %base::log::chain(&error), "failed to execute an operator");
        }
    })
}
