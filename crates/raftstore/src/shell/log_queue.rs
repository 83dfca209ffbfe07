//! [`LogQueue`]: group commit for the Raft log. One Raft thread at a time is the *writer*, and takes what all of them have
//! queued.
//!
//! The log also paces the clients' writes. One that arrives during a log write could not reach this log any sooner, so it is
//! *held*: it waits in its mailbox and wakes no thread. The writer steps all those regions when it returns, and their entries
//! share one frame per store and the next sync. An alarm ends the hold if the disk is slow, because the followers may be faster.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, RegionId};
use crossbeam_channel::Sender;
use parking_lot::Mutex;

use super::memory::Share;
use super::poller::Poller;
use crate::log::RaftWrite;
use crate::peer::log_cache::Fetch;

/// How long after its start a log write holds the clients' writes.
const HOLD_MAX: Duration = Duration::from_millis(5);
/// How long queued I/O waits for a thread that applies entries first.
const POSTPONE_MAX: Duration = Duration::from_millis(2);
/// Bytes of entries after which a group is closed.
const GROUP_BYTES: usize = 4 << 20;
/// The queued writes and fetches at which no more peers are stepped. Their mailboxes then fill and reject requests.
const OPERATIONS_MAX: usize = 16_384;

/// The log I/O that a batch of peers has requested.
#[derive(Default)]
pub(super) struct Io {
    pub writes: Vec<RaftWrite>,
    pub fetches: Vec<(RegionId, Fetch)>,
    /// Notified when this and all earlier I/O is done.
    pub waiters: Vec<Sender<()>>,
    /// Counts the entries until they are written.
    pub memory: Vec<Share>,
}

pub(super) struct LogQueue {
    poller: Arc<Poller>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Io>,
    operations: usize,
    has_writer: bool,
    /// The end of the current hold, or a time in the past.
    hold_until: MonoTime,
    held: Vec<RegionId>,
    /// With a writer, the alarm ends the hold. Without one, it wakes a thread for postponed I/O.
    has_alarm: bool,
}

impl Io {
    /// Returns the number of writes and fetches.
    pub fn operations(&self) -> usize {
        self.writes.len() + self.fetches.len()
    }

    pub fn entry_bytes(&self) -> usize {
        let entries = self.writes.iter().flat_map(|write| &write.entries);
        entries.map(|entry| entry.data.len()).sum()
    }
}

impl LogQueue {
    pub fn new(poller: Arc<Poller>) -> LogQueue {
        let state = Mutex::default();
        LogQueue { poller, state }
    }

    /// Queues I/O without waking a thread.
    pub fn push(&self, io: Io) {
        let mut state = self.state.lock();
        state.operations += io.operations();
        state.queue.push_back(io);
    }

    pub fn is_full(&self) -> bool {
        self.state.lock().operations >= OPERATIONS_MAX
    }

    pub fn needs_writer(&self) -> bool {
        self.state.lock().needs_writer()
    }

    /// Makes sure that the queued I/O starts even if the calling thread now blocks.
    pub fn postpone(&self) {
        let mut state = self.state.lock();
        if state.needs_writer() {
            self.set_alarm(&mut state, Some(POSTPONE_MAX));
        }
    }

    /// Makes the caller the writer and returns its group, unless there is a writer or nothing to do.
    pub fn begin(&self, now: MonoTime) -> Option<Io> {
        let mut state = self.state.lock();
        if state.has_writer {
            return None;
        }
        let mut group = state.queue.pop_front()?;
        let mut bytes = group.entry_bytes();
        while let Some(more) = state.queue.pop_front_if(|_| bytes < GROUP_BYTES) {
            bytes += more.entry_bytes();
            group.writes.extend(more.writes);
            group.fetches.extend(more.fetches);
            group.waiters.extend(more.waiters);
            group.memory.extend(more.memory);
        }
        state.operations -= group.operations();
        (state.has_writer, state.hold_until) = (true, now + HOLD_MAX);
        self.set_alarm(&mut state, None);
        Some(group)
    }

    /// Ends the writer's turn. Returns the held regions, which the caller must notify.
    pub fn end(&self) -> Vec<RegionId> {
        let mut state = self.state.lock();
        state.has_writer = false;
        self.set_alarm(&mut state, None);
        state.end_hold()
    }

    /// Holds a region that has just received a client's write. Returns false if the caller must notify it instead.
    pub fn hold(&self, region: RegionId, now: MonoTime) -> bool {
        let mut state = self.state.lock();
        let left = state.hold_until.since(now);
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
        state.end_hold()
    }

    /// Cancels the alarm, or sets it unless it is set.
    fn set_alarm(&self, state: &mut State, delay: Option<Duration>) {
        if std::mem::replace(&mut state.has_alarm, delay.is_some()) != delay.is_some() {
            self.poller.set_alarm(delay);
        }
    }
}

impl State {
    fn needs_writer(&self) -> bool {
        !self.has_writer && !self.queue.is_empty()
    }

    fn end_hold(&mut self) -> Vec<RegionId> {
        self.hold_until = MonoTime::default();
        std::mem::take(&mut self.held)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::poller::Events;

    const NOW: MonoTime = MonoTime(1 << 30);

    fn queue_with(regions: impl IntoIterator<Item = u64>) -> LogQueue {
        let queue = LogQueue::new(Poller::new().expect("descriptors"));
        regions.into_iter().for_each(|region| push(&queue, region));
        queue
    }

    fn push(queue: &LogQueue, region: u64) {
        let write = RaftWrite {
            region: RegionId(region),
            ..RaftWrite::default()
        };
        queue.push(Io {
            writes: vec![write],
            ..Io::default()
        });
    }

    fn begin(queue: &LogQueue) -> Option<Vec<u64>> {
        Some(queue.begin(NOW)?.writes.iter().map(|write| write.region.0).collect())
    }

    fn must_get_alarm(queue: &LogQueue) -> Vec<RegionId> {
        let mut events = Events::default();
        queue.poller.wait(&mut events, true);
        assert!(events.has_alarm());
        queue.on_alarm()
    }

    #[test]
    fn one_writer_at_a_time_takes_the_queue_in_order() {
        let queue = queue_with([1, 2]);
        assert_eq!(begin(&queue), Some(vec![1, 2]));
        (0..OPERATIONS_MAX).for_each(|_| push(&queue, 3));
        assert!(begin(&queue).is_none() && !queue.needs_writer() && queue.is_full());
        assert!(queue.end().is_empty() && queue.needs_writer());
        assert_eq!(begin(&queue), Some(vec![3; OPERATIONS_MAX]));
        assert!(!queue.is_full());
    }

    #[test]
    fn a_hold_ends_with_the_log_write_or_with_the_alarm() {
        let (queue, region) = (queue_with([1]), RegionId(7));
        assert!(!queue.hold(region, NOW), "the log is idle");
        assert!(begin(&queue).is_some() && queue.hold(region, NOW));
        assert!(!queue.hold(region, NOW + HOLD_MAX), "the disk is slow");
        assert_eq!(queue.end(), [region]);
        assert!(!queue.hold(region, NOW));
        push(&queue, 1);
        assert!(begin(&queue).is_some() && queue.hold(region, NOW));
        assert_eq!(must_get_alarm(&queue), [region]);
        assert!(!queue.hold(region, NOW) && queue.end().is_empty());
    }

    #[test]
    fn postponed_io_wakes_a_thread() {
        let queue = queue_with([1]);
        for _ in 0..2 {
            queue.postpone();
            assert!(must_get_alarm(&queue).is_empty() && queue.needs_writer());
        }
    }
}
