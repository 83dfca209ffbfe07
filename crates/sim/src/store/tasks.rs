//! The apply queues of a store's regions. Each runs one task at a time.

use base::{MonoTime, RegionId};
use engine::{Cf, keys};
use raftstore::apply::ApplyTask;
use raftstore::snapshot::Snapshots;

use super::{Out, Store, Timer};

/// Installing a Raft snapshot takes this many times as long as other tasks.
const INSTALL_TASKS: u32 = 20;

impl Store {
    /// Whether a region is installing a Raft snapshot.
    pub fn is_installing(&self, region: RegionId) -> bool {
        let first = self.cells.get(&region).and_then(|cell| cell.tasks.front());
        matches!(first, Some(ApplyTask::Install { .. }))
    }

    /// Queues a task for a region's applier.
    pub(super) fn queue_task(&mut self, now: MonoTime, region: RegionId, task: ApplyTask, out: &mut Out) {
        let Some(cell) = self.cells.get_mut(&region) else { return };
        cell.tasks.push_back(task);
        if cell.tasks.len() == 1 {
            self.begin_task(now, region, out);
        }
    }

    /// Starts the first task in a region's apply queue, if there is one.
    pub(super) fn begin_task(&mut self, now: MonoTime, region: RegionId, out: &mut Out) {
        let Some(cell) = self.cells.get(&region) else { return };
        let Some(task) = cell.tasks.front() else { return };
        let mut mean = self.options.apply_mean;
        if let ApplyTask::Install { key, region, .. } = task
            && self.data.snapshots.contains(*key)
        {
            // Clear the range now, so that a concurrent read would see a partial installation.
            mean *= INSTALL_TASKS;
            let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
            for cf in Cf::DATA {
                match self.data.engine.delete_range(cf, &start, &end) {
                    // The applier repeats it.
                    Err(error) if error.is_transient() => {}
                    cleared => cleared.unwrap_or_else(|error| self.stop(&error)),
                }
            }
        }
        let took = self.rng.exponential(mean);
        out.wake.push((now + took, Timer::Applied(region, cell.peer.peer_id())));
    }

    /// Puts resumed tasks at the front of a region's apply queue.
    pub(super) fn resume_with(&mut self, region: RegionId, tasks: Vec<ApplyTask>) {
        if let Some(cell) = self.cells.get_mut(&region) {
            tasks.into_iter().rev().for_each(|task| cell.tasks.push_front(task));
        }
    }

    pub(super) fn resume(&mut self, now: MonoTime, region: RegionId, out: &mut Out) {
        self.queue_task(now, region, ApplyTask::Resume, out);
    }
}
