//! Group commit for the Raft log: the writes of many regions share one sync.
//!
//! A dedicated thread writes the log, so that peers can run during the sync. A Raft thread with no other work writes directly,
//! which saves two thread wakeups.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use base::{MonoTime, RegionId};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};

use super::memory::Share;
use super::{Shared, background};
use crate::log::RaftWrite;
use crate::peer::Event;
use crate::peer::log_cache::Fetch;
use crate::space::DiskSpace;
use crate::{Error, metrics};

/// The log I/O that a batch of peers has requested.
#[derive(Default)]
pub(super) struct Io {
    pub writes: Vec<RaftWrite>,
    pub fetches: Vec<(RegionId, Fetch)>,
    /// Notified when this and all earlier I/O is done.
    pub waiters: Vec<Sender<()>>,
    /// Counts the entries while they wait for the log thread.
    memory: Vec<Share>,
}

impl Io {
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.fetches.is_empty()
    }
}

/// Tracks the log thread's backlog and the disk's latency.
#[derive(Default)]
pub(super) struct Pace {
    /// The number of batches that were sent to the thread. `done` counts the finished ones.
    submitted: AtomicU64,
    done: AtomicU64,
    /// The moving average of a synced write's duration, in nanoseconds.
    sync_time: AtomicU64,
    /// Bytes of entries since the last request for a flush.
    unflushed_bytes: AtomicU64,
}

/// Raft threads write directly only while syncs are faster than this. Peers then stay responsive on a slow or failing disk.
const FAST_SYNC: Duration = Duration::from_millis(1);

impl Pace {
    fn is_idle(&self) -> bool {
        self.done.load(Ordering::Acquire) == self.submitted.load(Ordering::Acquire)
    }

    fn is_fast(&self) -> bool {
        Duration::from_nanos(self.sync_time.load(Ordering::Relaxed)) < FAST_SYNC
    }

    fn on_sync(&self, took: Duration) {
        let before = self.sync_time.load(Ordering::Relaxed);
        let now = (before * 7 + took.as_nanos() as u64) / 8;
        self.sync_time.store(now, Ordering::Relaxed);
    }
}

/// Submits log I/O. It runs on the calling thread if no other peer waits for that thread (`alone`), the log thread has no earlier
/// work, and the disk is fast.
pub(super) fn submit(shared: &Shared, thread: &Sender<Io>, mut io: Io, alone: bool) {
    // On a full disk a write can block for long, and the peers must continue to serve reads.
    let is_fast = shared.pace.is_fast() && shared.disk_space() == DiskSpace::Enough;
    if alone && io.fetches.is_empty() && shared.pace.is_idle() && is_fast {
        if let Err(error) = write(shared, io.writes) {
            shared.die(&error);
        }
        return;
    }
    io.memory.extend(shared.memory.count_unwritten(weight(&io.writes)));
    shared.pace.submitted.fetch_add(1, Ordering::AcqRel);
    if thread.send(io).is_err() {
        assert!(
            shared.shutdown.is_stopped(),
            "the raft log thread exited before the store was shut down"
        );
    }
}

/// The engine is synced and the log purged after this many bytes of entries, even if `flush-interval` has not passed.
const FLUSH_BYTES: u64 = 32 << 20;
/// Bytes of entries after which a group is closed.
const GROUP_BYTES: usize = 4 << 20;

pub(super) fn start(shared: Arc<Shared>, inbox: Receiver<Io>) -> JoinHandle<()> {
    base::thread::spawn("raft-log", move || {
        while !shared.shutdown.is_stopped() {
            let Ok(mut group) = inbox.recv_timeout(Duration::from_millis(50)) else {
                continue;
            };
            let (mut bytes, mut parts) = (weight(&group.writes), 1);
            while bytes < GROUP_BYTES {
                let Ok(more) = inbox.try_recv() else { break };
                bytes += weight(&more.writes);
                parts += 1;
                group.writes.extend(more.writes);
                group.fetches.extend(more.fetches);
                group.waiters.extend(more.waiters);
                group.memory.extend(more.memory);
            }
            if let Err(error) = write(&shared, group.writes).and_then(|()| fetch(&shared, group.fetches)) {
                // After a failed sync, no written data can be trusted. The store must restart and recover.
                return shared.die(&error);
            }
            shared.pace.done.fetch_add(parts, Ordering::AcqRel);
            for waiter in group.waiters {
                // The waiter may have exited.
                let _gone = waiter.send(());
            }
        }
    })
}

/// Waits until all submitted I/O is done. Returns false if the store shuts down first.
pub(super) fn wait_written(shared: &Shared, thread: &Sender<Io>) -> bool {
    let (waiter, written) = crossbeam_channel::bounded(1);
    let io = Io {
        waiters: vec![waiter],
        ..Io::default()
    };
    submit(shared, thread, io, false);
    // The log thread does not drain its queue at shutdown.
    while !shared.shutdown.is_stopped() {
        match written.recv_timeout(Duration::from_millis(50)) {
            Err(RecvTimeoutError::Timeout) => {}
            result => return result.is_ok(),
        }
    }
    false
}

fn weight(writes: &[RaftWrite]) -> usize {
    writes
        .iter()
        .flat_map(|write| &write.entries)
        .map(|entry| entry.data.len())
        .sum()
}

fn write(shared: &Shared, writes: Vec<RaftWrite>) -> Result<(), Error> {
    if writes.is_empty() {
        return Ok(());
    }
    let sync = writes.iter().any(|write| write.sync);
    let (timer, begun) = (metrics::LOG_WRITE.start_timer(), MonoTime::now());
    let written = shared.stall.watch(|| shared.log.write(&writes, sync));
    written.map_err(|source| Error::Log { act: "write", source })?;
    timer.observe_duration();
    if sync {
        shared.pace.on_sync(MonoTime::now().since(begun));
    }
    let unflushed = &shared.pace.unflushed_bytes;
    if unflushed.fetch_add(weight(&writes) as u64, Ordering::Relaxed) >= FLUSH_BYTES {
        unflushed.store(0, Ordering::Relaxed);
        let _busy = shared.background.try_send(background::Job::Flush);
    }
    metrics::LOG_GROUP.observe(writes.len() as f64);
    // Notify the peers before sending, so that each knows that its write is durable before a response to its messages can arrive.
    for write in writes.iter().filter(|write| write.ready > 0) {
        // The region may have been destroyed.
        let _gone = shared.peers.send(write.region, Event::Persisted { ready: write.ready });
    }
    shared.send(writes.into_iter().flat_map(|write| write.send_after).collect());
    Ok(())
}

fn fetch(shared: &Shared, fetches: Vec<(RegionId, Fetch)>) -> Result<(), Error> {
    for (region, fetch) in fetches {
        let read = || shared.log.entries(region, fetch.low, fetch.high, fetch.bytes_max);
        let entries = shared
            .stall
            .watch(read)
            .map_err(|source| Error::Log { act: "read", source })?;
        let _gone = shared.peers.send(region, Event::Fetched { fetch, entries });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_disk_disables_direct_writes_until_it_recovers() {
        let pace = Pace::default();
        pace.on_sync(Duration::from_micros(300));
        assert!(pace.is_fast());
        pace.on_sync(Duration::from_secs(1));
        assert!(!pace.is_fast());
        (0..40).for_each(|_| pace.on_sync(Duration::from_micros(300)));
        assert!(pace.is_fast());
    }
}
