//! The thread `raft-repair`, which runs [`Repair`] and [`Sweep`], and reports what they do.
//!
//! It sleeps while neither has work. The tick thread wakes it when the engine reports corruption or the store's ranges change.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use base::{MonoTime, RegionId};
use crossbeam_channel::Sender;
use parking_lot::Mutex;
use tracing::{error, info, warn};

use super::Shared;
use crate::metrics;
use crate::store::repair::{Repair, Status};
use crate::store::sweep::Sweep;

/// The pause between two checks while there is work.
const INTERVAL: Duration = Duration::from_millis(50);
/// The least time between two warnings that the sweep cannot proceed.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A log line names at most this many regions.
const REGIONS_LOGGED_MAX: usize = 16;

/// Set while the thread sleeps: the version of the registry that it has swept, and the means to wake it.
#[derive(Default)]
pub(super) struct Trigger(Mutex<Option<(u64, Sender<()>)>>);

impl Shared {
    pub(super) fn maybe_wake_repair(&self) {
        let has_work = |swept: u64| swept != self.registry.version() || !self.engine.corruptions().is_empty();
        if let Some((_, wake)) = self.repair.0.lock().take_if(|(swept, _)| has_work(*swept)) {
            let _stopped = wake.send(());
        }
    }

    /// Waits until the next check is due. Returns false if the store stops first.
    fn wait_for_check(&self, status: Status, sweep: &Sweep) -> bool {
        let Some(swept) = sweep.finished_version().filter(|_| status == Status::default()) else {
            return self.shutdown.sleep_until(MonoTime::now() + INTERVAL);
        };
        let (wake, woken) = crossbeam_channel::bounded(1);
        *self.repair.0.lock() = Some((swept, wake));
        self.shutdown.receive(&woken).is_some()
    }
}

pub(super) fn start(shared: Arc<Shared>) -> JoinHandle<()> {
    base::thread::spawn("raft-repair", move || {
        let (store, mut repair, mut sweep) = (shared.store(), Repair::default(), Sweep::default());
        let (mut status, mut affected) = (Status::default(), BTreeSet::new());
        let mut next_warning = MonoTime::default();
        update_metrics(status, status);
        while shared.wait_for_check(status, &sweep) {
            match repair.check(&store) {
                // A region that is gone has taken its data with it.
                Ok(events) => events
                    .into_iter()
                    .for_each(|(region, event)| drop(shared.peers.send(region, event))),
                Err(error) => return shared.die(&error),
            }
            if repair.status() != status || *repair.affected() != affected {
                log(status, &affected, &repair);
                shared.digests.corrupt.lock().clone_from(repair.affected());
                update_metrics(status, repair.status());
                (status, affected) = (repair.status(), repair.affected().clone());
            }
            match sweep.check(&store) {
                Ok(0) => {}
                Ok(ranges) => info!(ranges, "deleted data that no replica owns"),
                Err(error) => return shared.die(&error),
            }
            if let Some(obstacle) = sweep.take_obstacle().filter(|_| MonoTime::now() >= next_warning) {
                next_warning = MonoTime::now() + WARNING_INTERVAL;
                warn!(error = %base::log::chain(&obstacle), "skipped a range that no replica seems to own; will retry");
            }
        }
        update_metrics(status, Status::default());
    })
}

fn log(before: Status, affected_before: &BTreeSet<RegionId>, repair: &Repair) {
    let status = repair.status();
    let only_in = |set: &BTreeSet<RegionId>, other| -> Vec<u64> {
        set.difference(other)
            .take(REGIONS_LOGGED_MAX)
            .map(|region| region.0)
            .collect()
    };
    let regions = only_in(repair.affected(), affected_before);
    if !regions.is_empty() {
        error!(
            ?regions,
            total = status.replicas,
            "replicas are corrupt and will be rebuilt from other stores; check the disk"
        );
    }
    let regions = only_in(affected_before, repair.affected());
    if !regions.is_empty() {
        info!(?regions, remaining = status.replicas, "replicas are no longer corrupt");
    }
    if status.has_corrupt_metadata && !before.has_corrupt_metadata {
        error!("the store's metadata is corrupt, and its next start may fail; replace the store");
    }
}

/// Adds differences, because a process can run several stores.
fn update_metrics(before: Status, after: Status) {
    metrics::CORRUPT_REPLICAS.add(after.replicas as i64 - before.replicas as i64);
    metrics::CORRUPT_METADATA.add(i64::from(after.has_corrupt_metadata) - i64::from(before.has_corrupt_metadata));
}
