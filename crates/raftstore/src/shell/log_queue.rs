//! [`LogQueue`]: group commit for the Raft log, in two stages. One Raft thread at a time runs each.
//!
//! 1. The *append* writes what all threads have queued to the log's file.
//! 2. The *sync* makes everything durable that was appended before it began, notifies the peers, and runs their fetches.
//!
//! Both keep the order of the queue. Usually one thread takes a group through both, while the next group collects. If that one
//! grows large, a second thread appends it during the sync. Syncs never overlap, and each covers all appends since the last one.
//! The disk thus gets one write per sync, however many appends there were.
//!
//! The log also paces the clients' writes. One that arrives while a group is on its way cannot share that sync, so it is *held*:
//! it waits in its mailbox and wakes no thread. All those regions are stepped after the sync, and their entries share one frame
//! per store and the next sync. An alarm ends the hold if the disk is slow, because the followers may be faster.
//!
//! # Example
//!
//! Thread 1 syncs group A. Meanwhile thread 2 appends the large groups B and C, and a small D stays in the queue. Thread 1 then
//! reports only A, although the disk may have parts of B too. Next it appends D, and syncs B, C and D together.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId};
use crossbeam_channel::Sender;
use parking_lot::Mutex;

use super::memory::Share;
use super::poller::Poller;
use crate::log::{RaftWrite, WriteBatch};
use crate::peer::log_cache::Fetch;

/// How long after its start a log write holds the clients' writes.
const HOLD_MAX: Duration = Duration::from_millis(5);
/// How long queued I/O waits for a thread that applies entries first.
const POSTPONE_MAX: Duration = Duration::from_millis(2);
/// What a write adds to a [size](Io::size) besides its entries. Appending that many bytes takes about as long.
const WRITE_BYTES: usize = 512;
/// The size after which nothing more is appended for the next sync.
const GROUP_BYTES: usize = 4 << 20;
/// The queued size from which an append overlaps a sync. A smaller one hardly delays the next sync, and would cost a system call.
const OVERLAP_BYTES_MIN: usize = 128 << 10;
/// Encoding a smaller batch costs the append no more than joining it to the others.
const PREPARED_BYTES_MIN: usize = 2 << 10;
/// Batches are prepared only up to this queued size, which limits the memory of their copies.
const PREPARED_BYTES_MAX: usize = 2 * GROUP_BYTES;
/// The waiting writes and fetches at which no more peers are stepped. Their mailboxes then fill and reject requests.
const OPERATIONS_MAX: usize = 16_384;

/// The log I/O that a batch of peers has requested, or a group of those.
#[derive(Default)]
pub(super) struct Io {
    pub batches: Vec<WriteBatch>,
    /// The number of writes in `batches`.
    pub writes: usize,
    pub entry_bytes: usize,
    pub needs_sync: bool,
    /// The time that its appends and its sync have taken.
    pub took: Duration,
    pub fetches: Vec<(RegionId, Fetch)>,
    /// Notified when this and all earlier I/O is done.
    pub waiters: Vec<Sender<()>>,
    /// Counts the entries until they are durable.
    pub memory: Vec<Share>,
}

/// The stage that a thread has entered, with its group.
pub(super) enum Turn {
    /// Ends with [`LogQueue::end_append`].
    Append(Io),
    /// Ends with [`LogQueue::end_sync`].
    Sync(Io),
}

pub(super) struct LogQueue {
    poller: Arc<Poller>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Io>,
    queued_size: usize,
    /// The group for the next sync.
    appended: Option<Io>,
    /// The writes and fetches whose sync has not begun.
    operations: usize,
    is_appending: bool,
    is_syncing: bool,
    /// The end of the current hold, which may have passed.
    hold_until: Option<MonoTime>,
    held: Vec<RegionId>,
    /// The alarm ends the hold, and wakes a thread for postponed I/O.
    has_alarm: bool,
}

impl Io {
    pub fn new(writes: Vec<RaftWrite>, fetches: Vec<(RegionId, Fetch)>) -> Io {
        let entries = writes.iter().flat_map(|write| &write.entries);
        Io {
            writes: writes.len(),
            entry_bytes: entries.map(|entry| entry.data.len()).sum(),
            needs_sync: writes.iter().any(|write| write.sync),
            batches: vec![WriteBatch::new(writes)],
            fetches,
            ..Io::default()
        }
    }

    fn operations(&self) -> usize {
        self.writes + self.fetches.len()
    }

    /// Estimates the work and the memory of an append, in bytes.
    fn size(&self) -> usize {
        self.entry_bytes + self.writes * WRITE_BYTES
    }

    fn extend(&mut self, later: Io) {
        self.batches.extend(later.batches);
        self.writes += later.writes;
        self.entry_bytes += later.entry_bytes;
        self.needs_sync |= later.needs_sync;
        self.took += later.took;
        self.fetches.extend(later.fetches);
        self.waiters.extend(later.waiters);
        self.memory.extend(later.memory);
    }
}

impl LogQueue {
    pub fn new(poller: Arc<Poller>) -> LogQueue {
        let state = Mutex::default();
        LogQueue { poller, state }
    }

    /// Returns true if the caller should [prepare](crate::log::RaftLog::prepare) `io` before it queues it.
    pub fn should_prepare(&self, io: &Io) -> bool {
        io.size() >= PREPARED_BYTES_MIN && self.state.lock().queued_size + io.size() <= PREPARED_BYTES_MAX
    }

    /// Queues I/O without waking a thread.
    pub fn push(&self, io: Io) {
        let mut state = self.state.lock();
        state.operations += io.operations();
        state.queued_size += io.size();
        state.queue.push_back(io);
    }

    pub fn is_full(&self) -> bool {
        self.state.lock().operations >= OPERATIONS_MAX
    }

    /// Returns true if [`LogQueue::begin`] would return a turn.
    pub fn needs_thread(&self) -> bool {
        self.state.lock().needs_thread()
    }

    /// Makes sure that the waiting I/O starts even if the calling thread now blocks.
    pub fn postpone(&self) {
        let mut state = self.state.lock();
        if state.needs_thread() {
            self.set_alarm(&mut state, Some(POSTPONE_MAX));
        }
    }

    /// Enters a stage that is free and has work. The append comes first, so that its writes share the next sync.
    pub fn begin(&self, now: MonoTime) -> Option<Turn> {
        let mut state = self.state.lock();
        let turn = match state.begin_append() {
            Some(group) => Turn::Append(group),
            None => Turn::Sync(state.begin_sync()?),
        };
        self.on_turn(&mut state, now);
        Some(turn)
    }

    /// Passes an appended group on. Unless another thread syncs, the caller gets the group of a [`Turn::Sync`].
    pub fn end_append(&self, group: Io, now: MonoTime) -> Option<Io> {
        let mut state = self.state.lock();
        state.is_appending = false;
        match &mut state.appended {
            Some(earlier) => earlier.extend(group),
            None => state.appended = Some(group),
        }
        let group = state.begin_sync()?;
        self.on_turn(&mut state, now);
        Some(group)
    }

    /// Returns the held regions, which the caller must notify.
    pub fn end_sync(&self) -> Vec<RegionId> {
        let mut state = self.state.lock();
        (state.is_syncing, state.hold_until) = (false, None);
        self.set_alarm(&mut state, None);
        std::mem::take(&mut state.held)
    }

    /// Holds a region that has just received a client's write. Returns false if the caller must notify it instead.
    pub fn hold(&self, region: RegionId, now: MonoTime) -> bool {
        let mut state = self.state.lock();
        let left = state.hold_until.unwrap_or_default().since(now);
        if left.is_zero() {
            return false;
        }
        state.held.push(region);
        self.set_alarm(&mut state, Some(left));
        true
    }

    /// Returns the held regions, which the caller must notify. The event of an earlier alarm only ends a hold early.
    pub fn on_alarm(&self) -> Vec<RegionId> {
        let mut state = self.state.lock();
        state.has_alarm = false;
        // The next hold starts only after the sync.
        state.hold_until = state.hold_until.and(Some(MonoTime::default()));
        std::mem::take(&mut state.held)
    }

    /// Starts a hold if there is none. The caller takes over the postponed I/O, and postpones the rest again if it blocks.
    fn on_turn(&self, state: &mut State, now: MonoTime) {
        state.hold_until.get_or_insert(now + HOLD_MAX);
        if state.held.is_empty() {
            self.set_alarm(state, None);
        }
    }

    /// Cancels the alarm, or sets it unless it is set.
    fn set_alarm(&self, state: &mut State, delay: Option<Duration>) {
        if std::mem::replace(&mut state.has_alarm, delay.is_some()) != delay.is_some() {
            self.poller.set_alarm(delay);
        }
    }
}

impl State {
    fn needs_thread(&self) -> bool {
        self.may_append() || (!self.is_syncing && self.appended.is_some())
    }

    fn may_append(&self) -> bool {
        let is_due = !self.queue.is_empty() && (!self.is_syncing || self.queued_size >= OVERLAP_BYTES_MIN);
        is_due && !self.is_appending && self.room() > 0
    }

    /// Returns the size that the next sync can still take.
    fn room(&self) -> usize {
        GROUP_BYTES.saturating_sub(self.appended.as_ref().map_or(0, Io::size))
    }

    fn begin_append(&mut self) -> Option<Io> {
        if !self.may_append() {
            return None;
        }
        let (mut group, room) = (self.queue.pop_front()?, self.room());
        while let Some(later) = self.queue.pop_front_if(|_| group.size() < room) {
            group.extend(later);
        }
        self.queued_size -= group.size();
        self.is_appending = true;
        Some(group)
    }

    fn begin_sync(&mut self) -> Option<Io> {
        let group = self.appended.take_if(|_| !self.is_syncing)?;
        self.operations -= group.operations();
        self.is_syncing = true;
        Some(group)
    }
}

#[cfg(test)]
mod tests;
