//! The thread `pd-log`, which makes the group's writes durable while `pd-raft` keeps exchanging heartbeats.
//!
//! The writes that arrive during one sync share the next, so a slow disk delays each by at most two syncs.

use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use base::MonoTime;
use raftstore::disk_health::{DiskState, History};

use super::{Inbox, Task};
use crate::metrics;
use crate::raft::group::{NumberedWrite, TICK};
use crate::raft::log::file::FileLog;
use crate::raft::log::{Error, Write};

/// Bytes of entries after which no further write shares a sync.
const GROUP_BYTES: usize = 4 << 20;
/// A store probes its disk this often. More samples would make a short delay count as a slow disk.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Judges the disk by some of the log's writes.
#[derive(Default)]
pub(super) struct Samples {
    history: History,
    next: MonoTime,
}

impl Samples {
    pub fn is_slow(&self) -> bool {
        self.history.health(self.next).state == DiskState::Slow
    }

    fn on_written(&mut self, started: MonoTime, ended: MonoTime) {
        if started >= self.next {
            self.next = started + SAMPLE_INTERVAL;
            self.history.on_begin(started);
            self.history.on_end(ended, false);
        }
    }
}

/// Starts the thread. It reports to `tasks`, and exits once the returned sender is dropped and all writes are done.
pub(super) fn start(
    mut log: FileLog,
    inbox: Arc<Inbox>,
    tasks: mpsc::Sender<Task>,
) -> (mpsc::Sender<NumberedWrite>, JoinHandle<()>) {
    // Bounded by the group, which stops taking part if its writes do not return.
    let (writes, queue) = mpsc::channel();
    let thread = base::thread::spawn("pd-log", move || {
        while let Ok(first) = queue.recv() {
            for group in merge(std::iter::once(first).chain(queue.try_iter())) {
                // Sending fails only while the member stops.
                match persist(&mut log, &inbox, &group.write) {
                    Ok(()) => drop(tasks.send(Task::Written(group.number, group.send_after))),
                    // The member was stopped while it waited for space.
                    Err(error) if error.is_disk_full() => return,
                    Err(error) => return drop(tasks.send(Task::WriteFailed(error))),
                }
            }
        }
    });
    (writes, thread)
}

/// Returns fewer writes with the same effect. Only the first write of each can have a snapshot.
fn merge(writes: impl Iterator<Item = NumberedWrite>) -> Vec<NumberedWrite> {
    let (mut groups, mut bytes) = (Vec::<NumberedWrite>::new(), 0);
    for next in writes {
        let added: usize = next.write.entries.iter().map(|entry| entry.data.len()).sum();
        let Some(group) = groups
            .last_mut()
            .filter(|_| next.write.snapshot.is_none() && bytes < GROUP_BYTES)
        else {
            bytes = added;
            groups.push(next);
            continue;
        };
        let Write { entries, hard_state, .. } = &mut group.write;
        if let Some(first) = next.write.entries.first() {
            entries.truncate(entries.partition_point(|entry| entry.index < first.index));
        }
        entries.extend(next.write.entries);
        *hard_state = next.write.hard_state.or(*hard_state);
        group.write.lineage = next.write.lineage.or(group.write.lineage.take());
        group.number = group.number.max(next.number);
        group.send_after.extend(next.send_after);
        bytes += added;
    }
    groups
}

/// Makes a write durable, and records how long that takes.
fn persist(log: &mut FileLog, inbox: &Inbox, write: &Write) -> Result<(), Error> {
    if *write == Write::default() {
        return Ok(());
    }
    let started = MonoTime::now();
    inbox.queue.lock().write_started = Some(started);
    let has_waited = write_when_possible(log, inbox, write)?;
    let took = MonoTime::now().since(started);
    metrics::LOG_SECONDS.observe(took.as_secs_f64());
    let mut queue = inbox.queue.lock();
    (queue.write_started, queue.last_write) = (None, took);
    if !has_waited && write.snapshot.is_none() {
        queue.samples.on_written(started, started + took);
    }
    Ok(())
}

/// Repeats a write until the disk has space for it, or the member is stopped. Returns true if it had to wait.
fn write_when_possible(log: &mut FileLog, inbox: &Inbox, write: &Write) -> Result<bool, Error> {
    let mut has_waited = false;
    loop {
        match log.write(write) {
            Err(error) if error.is_disk_full() && !inbox.queue.lock().closed => {
                if !std::mem::replace(&mut has_waited, true) {
                    tracing::error!(error = %base::log::chain(&error), "the PD member is paused until its disk has space");
                }
                std::thread::park_timeout(TICK);
            }
            result => return result.map(|()| has_waited),
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::ferrite_raft::Entry;

    use super::*;
    use crate::raft::log::{HardState, Snapshot, Stored};

    #[test]
    fn a_disk_is_slow_after_seconds_of_slow_writes_until_they_are_fast_again() {
        let (mut samples, mut now) = (Samples::default(), MonoTime(0));
        let is_slow_after = |(writes, millis): (u32, u64)| {
            for _ in 0..writes {
                let started = now;
                now = now + Duration::from_millis(millis);
                samples.on_written(started, now);
            }
            samples.is_slow()
        };
        let phases = [(12, 250), (12, 250), (600, 10), (600, 10)];
        assert_eq!(phases.map(is_slow_after), [false, true, true, false]);
    }

    #[test]
    fn merged_writes_leave_the_same_log_and_keep_their_messages() {
        let append = |term, indexes: std::ops::Range<u64>| Write {
            entries: indexes
                .map(|index| Entry {
                    index,
                    term,
                    ..Entry::default()
                })
                .collect(),
            hard_state: Some(HardState {
                term,
                vote: 1,
                commit: 2,
            }),
            ..Write::default()
        };
        let mut snapshot = Snapshot::default();
        snapshot.position.index = 2;
        let compaction = Write {
            snapshot: Some(snapshot),
            ..Write::default()
        };
        let writes = [
            (1, append(1, 1..6)),
            (2, append(2, 4..5)),
            (0, compaction),
            (3, append(3, 5..7)),
            (0, Write::default()),
        ];
        let (mut expected, mut stored) = (Stored::default(), Stored::default());
        writes.iter().for_each(|(_, write)| expected.apply(write));
        let numbered = |(number, write)| NumberedWrite {
            number,
            write,
            send_after: vec![Default::default()],
        };
        let groups = merge(writes.into_iter().map(numbered));
        groups.iter().for_each(|group| stored.apply(&group.write));
        assert_eq!(stored, expected);
        let reports: Vec<_> = groups.iter().map(|group| (group.number, group.send_after.len())).collect();
        assert_eq!(reports, [(2, 2), (3, 3)]);
    }
}
