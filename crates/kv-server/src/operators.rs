//! Executes PD's operators for the regions that a store leads.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base::{MonoTime, PeerId, RegionId};
use pd::Operator;
use proto::metapb::{Peer, RegionEpoch};
use raftstore::command::{AdminError, ConfKind, ConfOne};
use raftstore::peer::{AdminReply, SplitWanted};
use raftstore::shell::RaftStore;
use storage::txn::Txn;
use tokio::runtime::Handle;
use tracing::{debug, info};

use crate::pd_client::{PdEvent, PdEventHandler};
use crate::split::Splitter;

/// How long a leader transfer or merge waits for the region's in-memory locks to be persisted.
const PERSIST_LOCKS_TIMEOUT: Duration = Duration::from_secs(1);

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
}

/// Returns the callback that handles PD's notifications. It ignores them until the store has started. Requires a Tokio runtime.
pub fn on_pd_event(started: RunningStoreCell, splitter: Arc<OnceLock<Splitter>>) -> PdEventHandler {
    let runtime = Handle::current();
    Arc::new(move |pd_events| {
        let (Some(running), Some(splitter)) = (started.get(), splitter.get()) else {
            return;
        };
        match pd_events {
            PdEvent::ReportAllRegions => running.raft.report_all(),
            PdEvent::ReportRegion(region) => running.raft.report(region),
            PdEvent::Operator {
                region,
                epoch,
                leader: _,
                operator,
            } => execute(running, splitter, &runtime, region, epoch, operator),
        }
    })
}

fn execute(
    running: &RunningStore,
    splitter: &Splitter,
    runtime: &Handle,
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
            info!(region_id = region.0, target = target.id, "PD requested a merge");
            let running = running.clone();
            runtime.spawn(async move {
                running.persist_locks(region).await;
                running.raft.merge(region, epoch, target, log_failure(region));
            });
        }
        Operator::TransferLeader(peer) => {
            info!(
                region_id = region.0,
                store_id = peer.store_id,
                "PD requested a leader transfer"
            );
            let running = running.clone();
            runtime.spawn(async move {
                running.persist_locks(region).await;
                running.raft.transfer_leader(region, PeerId(peer.id), log_failure(region));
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
