//! Executes the I/O of the [`LogQueue`](super::log_queue::LogQueue), and reports the results to the peers.

use base::{MonoTime, RegionId};

use super::Shared;
use super::log_queue::Io;
use crate::log::{RaftWrite, WriteBatch};
use crate::peer::Event;
use crate::peer::log_cache::Fetch;
use crate::{Error, RaftMessage, Result, metrics};

/// The size of a fetch while many entries are queued. A store that returns makes every leader fetch at the same time.
const SMALL_FETCH_BYTES: u64 = 4 << 10;

/// Prepares and queues the I/O of a batch of peers. It does not block.
pub(super) fn submit(shared: &Shared, writes: Vec<RaftWrite>, fetches: Vec<(RegionId, Fetch)>) {
    if writes.is_empty() && fetches.is_empty() {
        return;
    }
    let mut io = Io::new(writes, fetches);
    io.memory.extend(shared.memory.count_unwritten(io.entry_bytes));
    if shared.log_queue.should_prepare(&io) {
        io.batches.iter_mut().for_each(|batch| shared.log.prepare(batch));
    }
    shared.log_queue.push(io);
}

/// Waits until all queued I/O is done. Returns false if the store shuts down first.
pub(super) fn wait_written(shared: &Shared) -> bool {
    let (waiter, written) = crossbeam_channel::bounded(1);
    shared.log_queue.push(Io {
        waiters: vec![waiter],
        ..Io::default()
    });
    shared.crew.on_work(1);
    // The queue is not drained at shutdown.
    shared.shutdown.receive(&written).is_some()
}

/// Writes the group's entries to the log.
pub(super) fn append(shared: &Shared, group: &mut Io) -> Result<()> {
    let started = MonoTime::now();
    let written = shared.stall.appends.watch(|| shared.log.append(&mut group.batches));
    written.map_err(|source| Error::Log { act: "write", source })?;
    group.took += MonoTime::now().since(started);
    metrics::LOG_GROUP.observe(group.writes as f64);
    shared.on_entries_written(group.entry_bytes as u64);
    Ok(())
}

/// Makes an appended group durable.
pub(super) fn sync(shared: &Shared, group: &mut Io) -> Result<()> {
    let started = MonoTime::now();
    let synced = shared.stall.syncs.watch(|| shared.log.sync());
    synced.map_err(|source| Error::Log { act: "sync", source })?;
    (group.needs_sync, group.took) = (false, group.took + MonoTime::now().since(started));
    Ok(())
}

/// Notifies the peers that their writes are durable. `numbers` is an empty buffer.
pub(super) fn on_durable(shared: &Shared, group: &Io, numbers: &mut Vec<(RegionId, u64)>) {
    assert!(!group.needs_sync, "a write is reported only after its sync");
    if group.writes > 0 {
        metrics::LOG_WRITE.observe(group.took.as_secs_f64());
    }
    let writes = group.batches.iter().flat_map(WriteBatch::writes);
    numbers.extend(
        writes
            .filter(|write| write.ready > 0)
            .map(|write| (write.region, write.ready)),
    );
    numbers.sort_unstable();
    for &(region, ready) in numbers.chunk_by(|a, b| a.0 == b.0).filter_map(<[_]>::last) {
        // The region may have been destroyed.
        let _gone = shared.peers.send(region, Event::Persisted { ready });
    }
    numbers.clear();
}

/// Takes the messages that waited for the group. Call it after [`on_durable`], so that each peer knows of its sync before a
/// response to those messages can arrive.
pub(super) fn take_messages(group: &mut Io) -> Vec<RaftMessage> {
    let writes = group.batches.drain(..).flat_map(WriteBatch::into_writes);
    writes.flat_map(|write| write.send_after).collect()
}

pub(super) fn fetch(shared: &Shared, fetches: Vec<(RegionId, Fetch)>) -> Result<()> {
    for (region, fetch) in fetches {
        let bytes_max = if shared.admits_fetches() {
            fetch.bytes_max
        } else {
            fetch.bytes_max.min(SMALL_FETCH_BYTES)
        };
        let read = || shared.log.entries(region, fetch.low, fetch.high, bytes_max);
        let entries = shared
            .stall
            .syncs
            .watch(read)
            .map_err(|source| Error::Log { act: "read", source })?;
        let _gone = shared.peers.send(region, Event::Fetched { fetch, entries });
    }
    Ok(())
}
