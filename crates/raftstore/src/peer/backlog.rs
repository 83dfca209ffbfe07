//! Batches the apply tasks of a busy follower. No client waits for them, and passing each to the applier wakes two threads.
//!
//! To the rest of the system this looks like a slightly slow applier. Tasks keep their order, and are released as soon as
//! something depends on them.
//!
//! Any peer also holds its tasks here from the commit of a membership change until its commit index is durable.

use std::time::Duration;

use base::MonoTime;
use engine::frame;
use raft::StateRole;

use super::{Effects, Peer};
use crate::apply::ApplyTask;

/// Entries are released by the first step after this time (a tick or a heartbeat at the latest), or when they reach `BYTES_MAX`.
const WAIT: Duration = Duration::from_millis(25);
const BYTES_MAX: usize = 256 << 10;

/// Committed entries that have not been passed to the applier.
#[derive(Default)]
pub(super) struct Backlog {
    tasks: Vec<ApplyTask>,
    bytes: usize,
    since: MonoTime,
    /// The commit index of the last append without entries. The leader sends one if the commit must not wait.
    pub announced_index: u64,
}

/// Returns the size of a task, or `None` if it must not be delayed.
fn bytes_of(task: &ApplyTask, announced_index: u64) -> Option<usize> {
    let ApplyTask::Entries(entries) = task else { return None };
    let bytes = entries.iter().map(|entry| {
        let is_awaited = !entry.replies.is_empty() || entry.admin.is_some() || entry.changes_conf;
        (!is_awaited && entry.index > announced_index).then_some(frame::plain_len(&entry.data))
    });
    bytes.sum()
}

impl Peer {
    /// Delays this step's apply tasks, or releases them after the ones delayed earlier.
    pub(super) fn pace_applier(&mut self, now: MonoTime, fx: &mut Effects) {
        // If the whole log is committed, there may be no further step soon.
        let is_busy = self.committed_index() < self.last_index();
        let is_unread = self.node.raft.state == StateRole::Follower && self.reads.is_empty() && !self.is_destroyed();
        let must_wait = !self.writes.has_synced_membership() && !self.is_destroyed();
        let backlog = &mut self.backlog;
        if backlog.tasks.is_empty() {
            if !(must_wait || (is_busy && is_unread)) {
                return;
            }
            (backlog.bytes, backlog.since) = (0, now);
        }
        let bytes: Option<usize> = fx.apply.iter().map(|task| bytes_of(task, backlog.announced_index)).sum();
        backlog.bytes += bytes.unwrap_or(BYTES_MAX);
        for task in fx.apply.drain(..) {
            match (backlog.tasks.last_mut(), task) {
                (Some(ApplyTask::Entries(earlier)), ApplyTask::Entries(entries)) => earlier.extend(entries),
                (_, task) => backlog.tasks.push(task),
            }
        }
        let may_wait = is_busy && is_unread && backlog.bytes < BYTES_MAX && now.since(backlog.since) < WAIT;
        if !must_wait && !may_wait {
            fx.apply = std::mem::take(&mut backlog.tasks);
        }
    }
}
