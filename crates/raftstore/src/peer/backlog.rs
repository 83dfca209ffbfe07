//! [`Backlog`]: a busy follower applies many entries at once. Nobody waits for them there, and each hand-over wakes two threads.
//!
//! To all else it is the same as an applier that is a little slow: tasks keep their order, and leave with the next step that has a reason.

use std::time::Duration;

use base::MonoTime;
use raft::StateRole;

use super::{Effects, Peer};
use crate::apply::ApplyTask;

/// Entries leave with the first step after this time, which is a tick at the latest; or once they are so many bytes.
const WAIT: Duration = Duration::from_millis(25);
const BYTES_MAX: usize = 256 << 10;

/// Committed entries that the applier has not been given.
#[derive(Default)]
pub(super) struct Backlog {
    tasks: Vec<ApplyTask>,
    bytes: usize,
    since: MonoTime,
}

/// The bytes of a task that may wait.
fn bytes_of(task: &ApplyTask) -> Option<usize> {
    let ApplyTask::Entries(entries) = task else { return None };
    let bytes = entries.iter().map(|entry| {
        let is_awaited = !entry.replies.is_empty() || entry.admin.is_some() || entry.changes_conf;
        (!is_awaited).then_some(entry.data.len())
    });
    bytes.sum()
}

impl Peer {
    /// Keeps back what this step has for the applier, or puts before it what was kept back.
    pub(super) fn pace_applier(&mut self, now: MonoTime, fx: &mut Effects) {
        // Where all of the log is committed, no more may come.
        let is_busy = self.committed_index() < self.last_index();
        let is_unread = self.node.raft.state == StateRole::Follower && self.reads.is_empty() && !self.is_destroyed();
        let backlog = &mut self.backlog;
        if backlog.tasks.is_empty() {
            (backlog.bytes, backlog.since) = (0, now);
        }
        let bytes: Option<usize> = fx.apply.iter().map(bytes_of).sum();
        backlog.bytes += bytes.unwrap_or(BYTES_MAX);
        backlog.tasks.append(&mut fx.apply);
        if !(is_busy && is_unread && backlog.bytes < BYTES_MAX && now.since(backlog.since) < WAIT) {
            fx.apply = std::mem::take(&mut backlog.tasks);
        }
    }
}
