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

use crate::pd_client::{News, OnNews};
use crate::split::Splitter;

/// How long a leader transfer or merge waits for the region's in-memory locks to be persisted.
const STORE_LOCKS_TIME: Duration = Duration::from_secs(1);

/// Handles to a running store.
#[derive(Clone)]
pub struct Running {
    pub raft: RaftStore,
    pub txn: Arc<Txn>,
}

/// Empty until the store has started.
pub type Started = Arc<OnceLock<Running>>;

impl Running {
    /// Persists a region's in-memory pessimistic locks, which would be lost when its leader or range changes.
    pub async fn persist_locks(&self, region: RegionId) {
        if let Some(led) = self.raft.led(region) {
            self.txn.persist_locks(&led, MonoTime::now() + STORE_LOCKS_TIME).await;
        }
    }
}

/// Returns the callback that handles PD's notifications. It ignores them until the store has started. Requires a Tokio runtime.
pub fn on_news(started: Started, splitter: Arc<OnceLock<Splitter>>) -> OnNews {
    let runtime = Handle::current();
    Arc::new(move |news| {
        let (Some(running), Some(splitter)) = (started.get(), splitter.get()) else {
            return;
        };
        match news {
            News::Forgotten => running.raft.report_all(),
            News::Wanted(region) => running.raft.report(region),
            News::Order {
                region,
                epoch,
                leader: _,
                operator,
            } => carry_out(running, splitter, &runtime, region, epoch, operator),
        }
    })
}

fn carry_out(running: &Running, splitter: &Splitter, runtime: &Handle, region: RegionId, epoch: RegionEpoch, operator: Operator) {
    let one = |kind: ConfKind, peer: Peer| {
        info!(region_id = region.0, peer_id = peer.id, store_id = peer.store_id, change = ?kind, "PD requested a membership change");
        ConfOne {
            kind: kind as i32,
            peer: Some(peer),
        }
    };
    let change = |changes| running.raft.change_membership(region, epoch, changes, told(region));
    match operator {
        Operator::AddLearner(peer) => change(vec![one(ConfKind::AddLearner, peer)]),
        Operator::Promote { peer, instead_of } => {
            let demoted = instead_of.map(|old| one(ConfKind::AddLearner, old));
            change([one(ConfKind::AddVoter, peer)].into_iter().chain(demoted).collect());
        }
        Operator::Remove(peer) => change(vec![one(ConfKind::Remove, peer)]),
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
                running.raft.merge(region, epoch, target, told(region));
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
                running.raft.transfer_leader(region, PeerId(peer.id), told(region));
            });
        }
    }
}

/// Returns a callback that only logs a failure, because PD resends an operator for as long as it is needed.
fn told(region: RegionId) -> AdminReply {
    Box::new(move |outcome: Result<(), AdminError>| {
        if let Err(error) = outcome {
            debug!(region_id = region.0, error = %base::log::chain(&error), "failed to execute an operator");
        }
    })
}
