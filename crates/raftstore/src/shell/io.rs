//! Executes the I/O of the [`LogQueue`](super::log_queue::LogQueue), and reports the results to the peers.

use std::collections::BTreeMap;

use base::RegionId;

use super::Shared;
use super::log_queue::Io;
use crate::log::RaftWrite;
use crate::peer::Event;
use crate::peer::log_cache::Fetch;
use crate::{Error, RaftMessage, Result, metrics};

/// The size of a fetch while many entries are queued. A store that returns makes every leader fetch at the same time.
const SMALL_FETCH_BYTES: u64 = 4 << 10;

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

/// Writes the group's entries to the log, with at most one sync.
pub(super) fn write(shared: &Shared, group: &Io) -> Result<()> {
    let sync = group.writes.iter().any(|write| write.sync);
    let timer = metrics::LOG_WRITE.start_timer();
    let written = shared.stall.watch(|| shared.log.write(&group.writes, sync));
    written.map_err(|source| Error::Log { act: "write", source })?;
    timer.observe_duration();
    metrics::LOG_GROUP.observe(group.writes.len() as f64);
    shared.on_entries_written(group.entry_bytes() as u64);
    Ok(())
}

/// Notifies the peers that their writes are durable, and returns the messages that waited for that. Each peer thus knows it
/// before a response to those messages can arrive.
pub(super) fn on_written(shared: &Shared, writes: Vec<RaftWrite>) -> Vec<RaftMessage> {
    let mut last_numbers = BTreeMap::<RegionId, u64>::new();
    for write in writes.iter().filter(|write| write.ready > 0) {
        let last = last_numbers.entry(write.region).or_default();
        *last = write.ready.max(*last);
    }
    for (region, ready) in last_numbers {
        // The region may have been destroyed.
        let _gone = shared.peers.send(region, Event::Persisted { ready });
    }
    writes.into_iter().flat_map(|write| write.send_after).collect()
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
            .watch(read)
            .map_err(|source| Error::Log { act: "read", source })?;
        let _gone = shared.peers.send(region, Event::Fetched { fetch, entries });
    }
    Ok(())
}
