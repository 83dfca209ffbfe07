//! Writes of the raft log: one sync for those of many regions, group after group.
//!
//! They have a thread of their own, so that peers are stepped on while the disk works. If there is nothing else to step, the raft thread
//! writes by itself, which spares the waking of both threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use base::{MonoTime, RegionId};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};

use super::{Shared, background};
use crate::peer::{Event, RaftWrite};
use crate::space::DiskSpace;
use crate::storage::Fetch;
use crate::{Error, metrics};

/// What a poll of peers wants of the raft log.
#[derive(Default)]
pub(super) struct Io {
    pub writes: Vec<RaftWrite>,
    pub fetches: Vec<(RegionId, Fetch)>,
    /// Who wants to hear that all of it was done, and all that came before.
    pub waiters: Vec<Sender<()>>,
}

impl Io {
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.fetches.is_empty()
    }
}

/// How the log's thread and the disk keep up.
#[derive(Default)]
pub(super) struct Pace {
    /// How much the thread was given, and how much of that it has done.
    given: AtomicU64,
    done: AtomicU64,
    /// What a synced write took of late, in nanoseconds.
    sync_time: AtomicU64,
    /// Bytes of entries since the last request for a flush.
    unflushed_bytes: AtomicU64,
}

/// Raft threads leave writes to the log's thread while they take longer than this: on a slow disk, or one that begins to fail, peers go on
/// answering.
const QUICK: Duration = Duration::from_millis(1);

impl Pace {
    fn is_idle(&self) -> bool {
        self.done.load(Ordering::Acquire) == self.given.load(Ordering::Acquire)
    }

    fn is_quick(&self) -> bool {
        Duration::from_nanos(self.sync_time.load(Ordering::Relaxed)) < QUICK
    }

    fn on_sync(&self, took: Duration) {
        let before = self.sync_time.load(Ordering::Relaxed);
        let now = (before * 7 + took.as_nanos() as u64) / 8;
        self.sync_time.store(now, Ordering::Relaxed);
    }
}

/// Has this written: here, if no peer waits for the calling thread (`alone`), the log's thread has nothing of before, which must come first,
/// and the disk is quick.
pub(super) fn hand_over(shared: &Shared, thread: &Sender<Io>, io: Io, alone: bool) {
    // On a full disk a write can block for long, and the peers must continue to serve reads.
    let is_quick = shared.pace.is_quick() && shared.disk_space() == DiskSpace::Enough;
    if alone && io.fetches.is_empty() && shared.pace.is_idle() && is_quick {
        if let Err(error) = write(shared, io.writes) {
            shared.die(&error);
        }
        return;
    }
    shared.pace.given.fetch_add(1, Ordering::AcqRel);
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
            }
            if let Err(error) = write(&shared, group.writes).and_then(|()| fetch(&shared, group.fetches)) {
                // After a failed sync nothing that was written may be believed: stop, restart, recover.
                return shared.die(&error);
            }
            shared.pace.done.fetch_add(parts, Ordering::AcqRel);
            for waiter in group.waiters {
                // Whoever waited may have ended.
                let _gone = waiter.send(());
            }
        }
    })
}

/// Waits until all that was handed over is written. False if the store is told to stop meanwhile.
pub(super) fn wait_written(shared: &Shared, thread: &Sender<Io>) -> bool {
    let (waiter, written) = crossbeam_channel::bounded(1);
    let io = Io {
        waiters: vec![waiter],
        ..Io::default()
    };
    hand_over(shared, thread, io, false);
    // A thread that stops leaves its queue as it is.
    while !shared.shutdown.is_stopped() {
        match written.recv_timeout(Duration::from_millis(50)) {
            Err(RecvTimeoutError::Timeout) => {}
            heard => return heard.is_ok(),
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
    // First, so that no answer to a message finds a peer that has yet to hear that what it promised there is durable.
    for write in writes.iter().filter(|write| write.ready > 0) {
        // A region that was destroyed meanwhile needs no news.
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
    fn a_disk_that_slows_down_is_left_to_its_thread_until_it_is_quick_again() {
        let pace = Pace::default();
        pace.on_sync(Duration::from_micros(300));
        assert!(pace.is_quick());
        pace.on_sync(Duration::from_secs(1));
        assert!(!pace.is_quick());
        (0..40).for_each(|_| pace.on_sync(Duration::from_micros(300)));
        assert!(pace.is_quick());
    }
}
