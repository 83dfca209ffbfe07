//! Restores the order of one client's replies.
//!
//! A client's pipeline is spread over several servers, so replies arrive in any order, but the client matches them to requests by
//! position. Each request therefore reserves a numbered slot before it is sent. A reply fills its slot, and only completed slots
//! at the front move to the output. If request 0 goes to a slow server and request 1 to a fast one, reply 1 waits in its slot and
//! both are written once reply 0 arrives. A second reply for a slot is dropped, which makes hedged reads safe.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::buffer_pool;
use crate::join::Join;
use crate::meter::{Meter, RequestRecord, is_error};
use crate::out::{LARGE_FRAME_MIN, OutBuffer};
use crate::prefetch::{AHEAD, prefetch};
use crate::redis::retry::Order;

/// The bytes of messages that a subscriber may leave unread before it is disconnected. For other clients with more replies
/// outstanding, the limit is this or twice `reply-max`, whichever is larger.
pub const MESSAGES_MAX: usize = 32 * 1024 * 1024;

/// The replies of one client. Its session and each of its requests in flight hold a reference.
pub struct Mailbox {
    /// Unique in the process; clients see it as `CLIENT ID`.
    pub id: u64,
    inner: RefCell<Inner>,
    signal: WakeSignal,
    is_closed: Cell<bool>,
    is_aborted: Cell<bool>,
    is_finishing: Cell<bool>,
    /// True if the last `EXEC` committed.
    pub has_committed: Cell<bool>,
    /// In a cluster pool, the slots that the requests in flight touch.
    pub order: RefCell<Order>,
    suppress: Cell<Suppression>,
    meter: Rc<Meter>,
}

/// Which replies are suppressed by `CLIENT REPLY`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Suppression {
    #[default]
    None,
    All,
    /// Only the reply to the next request.
    Next,
}

/// Wakes a task at most once between two of its polls.
#[derive(Default)]
pub struct WakeSignal {
    waker: RefCell<Option<Waker>>,
    is_woken: Cell<bool>,
}

impl WakeSignal {
    /// Registers the task's waker. The task calls it on every poll.
    pub fn register(&self, cx: &Context<'_>) {
        self.is_woken.set(false);
        let mut waker = self.waker.borrow_mut();
        match waker.as_ref() {
            Some(known) if known.will_wake(cx.waker()) => {}
            _ => *waker = Some(cx.waker().clone()),
        }
    }

    /// Schedules the task unless it is already scheduled.
    pub fn wake(&self) {
        if !self.is_woken.replace(true)
            && let Some(waker) = self.waker.borrow().as_ref()
        {
            waker.wake_by_ref();
        }
    }

    /// Polls another future with the task's waker.
    pub fn poll<T>(&self, future: Pin<&mut dyn Future<Output = T>>) -> Poll<T> {
        let waker = self.waker.borrow();
        future.poll(&mut Context::from_waker(waker.as_ref().unwrap_or(Waker::noop())))
    }
}

#[derive(Default)]
struct Inner {
    /// The number of the request in the first slot.
    first: u64,
    slots: VecDeque<Slot>,
    early: Early,
    /// The invalidations that wait, each for the replies before a request number. Sorted by that number.
    deferred: VecDeque<(u64, Bytes)>,
    /// The bytes of separately allocated replies and parts in the slots, and of deferred invalidations.
    separate_bytes: usize,
    /// An upper bound for the bytes of messages among the buffered frames.
    message_bytes: usize,
    out: OutBuffer,
}

impl Inner {
    fn held(&self) -> usize {
        self.out.len() + self.separate_bytes
    }

    /// Counts a message that is about to be buffered.
    fn count_message(&mut self, bytes: usize) {
        self.message_bytes = self.message_bytes.min(self.held()) + bytes;
    }

    /// Moves the invalidations whose replies have been released to the output.
    #[cold]
    fn release_deferred(&mut self) {
        while let Some((_, frame)) = self.deferred.pop_front_if(|(before, _)| *before <= self.first) {
            self.separate_bytes -= frame.len();
            self.out.push_owned(frame);
        }
        if self.deferred.is_empty() {
            self.deferred = VecDeque::new();
        }
    }

    /// Removes the first slot. Its state is dropped in place, because moving a struct that was just written field by field stalls
    /// the CPU's store forwarding.
    #[inline(always)]
    fn pop(&mut self) {
        if let Some(slot) = self.slots.front_mut() {
            slot.state = State::Waiting;
        }
        std::mem::forget(self.slots.pop_front());
        self.first += 1;
    }
}

struct Slot {
    state: State,
    record: RequestRecord,
}

enum State {
    Waiting,
    /// The reply arrived out of order, and is stored at this range of [`Early`].
    Early {
        start: u32,
        len: u32,
    },
    /// The reply arrived out of order, and has its own buffer.
    Separate(Bytes),
    Joining(Box<Join>),
}

/// One buffer for small replies that arrived out of order. With several servers, most replies do, and allocating for each would
/// cost more than the copy.
#[derive(Default)]
struct Early {
    bytes: Vec<u8>,
    /// The replies that have not been released yet. The buffer is freed with the last one.
    count: usize,
}

/// The size limit of [`Early`]. The buffer would grow without bound if it never became empty, so further replies get their own
/// buffers.
const EARLY_MAX: usize = 64 * 1024;

impl Early {
    /// Stores a reply and returns its offset, or `None` if it does not fit.
    fn keep(&mut self, reply: &[u8]) -> Option<u32> {
        let start = self.bytes.len();
        if reply.len() >= LARGE_FRAME_MIN || start + reply.len() > EARLY_MAX {
            return None;
        }
        buffer_pool::reserve(&mut self.bytes, reply.len());
        self.bytes.extend_from_slice(reply);
        self.count += 1;
        Some(start as u32)
    }

    /// Copies a reply to `out`.
    fn release(&mut self, start: u32, len: u32, out: &mut OutBuffer) {
        let rest = self.bytes.get(start as usize..).unwrap_or_default();
        out.with(|out| out.extend_from_slice(rest.get(..len as usize).unwrap_or_default()));
        self.count -= 1;
        if self.count == 0 {
            buffer_pool::recycle(std::mem::take(&mut self.bytes));
        }
    }
}

impl Mailbox {
    /// Creates an empty mailbox.
    pub fn new(id: u64, meter: Rc<Meter>) -> Rc<Mailbox> {
        Rc::new(Mailbox {
            id,
            inner: RefCell::default(),
            signal: WakeSignal::default(),
            is_closed: Cell::new(false),
            is_aborted: Cell::new(false),
            is_finishing: Cell::new(false),
            has_committed: Cell::new(false),
            order: RefCell::default(),
            suppress: Cell::default(),
            meter,
        })
    }

    /// Returns the signal that wakes the session's task.
    pub fn signal(&self) -> &WakeSignal {
        &self.signal
    }

    /// Returns the meter that records the client's requests.
    pub fn meter(&self) -> &Meter {
        &self.meter
    }

    /// Reserves a slot for the reply to a request that goes to one server. Returns the request's number.
    pub fn expect(&self, record: RequestRecord) -> u64 {
        self.expect_with(|| record)
    }

    /// Like [`Mailbox::expect`], but builds the record directly in the slot to avoid a copy.
    #[inline(always)]
    pub fn expect_with(&self, record: impl FnOnce() -> RequestRecord) -> u64 {
        self.slot(|| State::Waiting, record)
    }

    /// Reserves a slot for a reply that is combined from several parts.
    pub fn expect_join(&self, join: Join, record: RequestRecord) -> u64 {
        self.slot(|| State::Joining(Box::new(join)), || record)
    }

    /// Sets which replies to later requests are suppressed.
    pub fn suppress(&self, suppress: Suppression) {
        self.suppress.set(suppress);
    }

    /// Returns which replies are suppressed.
    pub fn suppression(&self) -> Suppression {
        self.suppress.get()
    }

    fn is_suppressed(&self) -> bool {
        match self.suppress.get() {
            Suppression::None => false,
            Suppression::All => true,
            Suppression::Next => {
                self.suppress.set(Suppression::None);
                true
            }
        }
    }

    #[inline(always)]
    fn slot(&self, state: impl FnOnce() -> State, record: impl FnOnce() -> RequestRecord) -> u64 {
        let is_suppressed = self.is_suppressed();
        let mut inner = self.inner.borrow_mut();
        inner.slots.extend(std::iter::once_with(|| {
            let (state, mut record) = (state(), record());
            record.is_suppressed = is_suppressed;
            Slot { state, record }
        }));
        inner.slots.back().inspect(|last| prefetch(*last, AHEAD));
        inner.first + inner.slots.len() as u64 - 1
    }

    /// Appends a reply that the proxy generates itself, after all outstanding replies.
    pub fn reply_now(&self, mut record: RequestRecord, reply: impl FnOnce(&mut Vec<u8>)) {
        record.is_suppressed = self.is_suppressed();
        let mut inner = self.inner.borrow_mut();
        if inner.slots.is_empty() && !record.is_suppressed {
            let before = inner.out.len();
            inner.out.with(|out| {
                let start = out.len();
                reply(out);
                record.is_error = is_error(out.get(start..).unwrap_or_default());
            });
            let bytes = inner.out.len() - before;
            self.meter.done(&record, bytes);
            return;
        }
        let mut bytes = Vec::new();
        reply(&mut bytes);
        record.is_error = is_error(&bytes);
        inner.separate_bytes += bytes.len();
        inner.slots.push_back(Slot {
            state: State::Separate(bytes.into()),
            record,
        });
        if record.is_suppressed {
            self.release(&mut inner);
        }
    }

    /// Prefetches the slot of request `number`.
    #[inline]
    pub fn prepare(&self, number: u64) {
        let inner = self.inner.borrow();
        if let Some(slot) = inner.slots.get(number.wrapping_sub(inner.first) as usize) {
            prefetch(slot, 0);
            prefetch(std::ptr::from_ref(slot).cast::<u8>(), size_of::<Slot>() - 1);
        }
    }

    /// Delivers the reply to request `number`, or to part `part` of it.
    pub fn deliver(&self, number: u64, part: u16, reply: &[u8]) {
        let mut inner = self.inner.borrow_mut();
        let inner = &mut *inner;
        let Some(at) = number.checked_sub(inner.first) else {
            return;
        };
        let Some(slot) = inner.slots.get_mut(at as usize) else {
            return;
        };
        match &mut slot.state {
            State::Waiting if at == 0 => {
                if !slot.record.is_suppressed {
                    inner.out.forward(reply);
                }
                slot.record.is_error = is_error(reply);
                self.meter.done(&slot.record, reply.len());
                inner.pop();
            }
            State::Waiting => {
                slot.record.is_error = is_error(reply);
                slot.state = if let Some(start) = inner.early.keep(reply) {
                    let len = reply.len() as u32;
                    State::Early { start, len }
                } else {
                    inner.separate_bytes += reply.len();
                    self.wake_if_over_limit(inner.separate_bytes);
                    State::Separate(Bytes::copy_from_slice(reply))
                };
                // Nothing can be released until the first slot is complete.
                return;
            }
            State::Joining(join) => {
                inner.separate_bytes += join.take(part, Bytes::copy_from_slice(reply));
                if !join.is_complete() {
                    return self.wake_if_over_limit(inner.separate_bytes);
                }
            }
            State::Early { .. } | State::Separate(_) => return,
        }
        self.release(inner);
    }

    /// Wakes the session to enforce the memory limit, although there is nothing to write.
    fn wake_if_over_limit(&self, separate_bytes: usize) {
        if separate_bytes > MESSAGES_MAX {
            self.signal.wake();
        }
    }

    /// Moves the completed slots at the front to the output.
    fn release(&self, inner: &mut Inner) {
        while let Some(slot) = inner.slots.front_mut() {
            let mut dropped;
            let out = if slot.record.is_suppressed {
                dropped = OutBuffer::default();
                &mut dropped
            } else {
                &mut inner.out
            };
            let before = out.len();
            match &mut slot.state {
                State::Waiting => break,
                State::Joining(join) if !join.is_complete() => break,
                State::Early { start, len } => inner.early.release(*start, *len, out),
                State::Separate(piece) => {
                    inner.separate_bytes -= piece.len();
                    out.push_owned(std::mem::take(piece));
                }
                State::Joining(join) => {
                    inner.separate_bytes -= join.bytes();
                    slot.record.is_error = join.finish(out);
                }
            }
            self.meter.done(&slot.record, out.len() - before);
            inner.pop();
        }
        if !inner.deferred.is_empty() {
            inner.release_deferred();
        }
        if inner.slots.is_empty() && inner.slots.capacity() > 64 {
            inner.slots = VecDeque::new();
        }
        self.signal.wake();
    }

    /// Appends a frame that is not a reply, such as a message to a subscriber.
    pub fn push_message(&self, bytes: &[u8]) {
        if !self.is_closed.get() {
            let mut inner = self.inner.borrow_mut();
            inner.count_message(bytes.len());
            inner.out.push(bytes);
            self.signal.wake();
        }
    }

    /// Appends an invalidation after all replies that have arrived, because they may hold the value that it invalidates. It does
    /// not wait for later replies: those are newer, and a blocking command may never return.
    pub fn invalidate(&self, frame: &[u8]) {
        let has_arrived = |slot: &Slot| !matches!(slot.state, State::Waiting);
        let last = self.inner.borrow().slots.iter().rposition(has_arrived);
        self.push_after(last.map_or(0, |at| at + 1), frame);
    }

    /// Appends an invalidation after the replies to all requests so far.
    pub fn invalidate_after_replies(&self, frame: &[u8]) {
        self.push_after(self.waiting(), frame);
    }

    /// Appends a message once the first `slots` slots have been released.
    fn push_after(&self, slots: usize, frame: &[u8]) {
        if slots == 0 {
            return self.push_message(frame);
        }
        let mut inner = self.inner.borrow_mut();
        inner.count_message(frame.len());
        inner.separate_bytes += frame.len();
        let before = inner.first + slots as u64;
        let at = inner.deferred.partition_point(|(other, _)| *other <= before);
        inner.deferred.insert(at, (before, Bytes::copy_from_slice(frame)));
        self.wake_if_over_limit(inner.separate_bytes);
    }

    /// Returns the number of requests whose replies have not been released to the output.
    pub fn waiting(&self) -> usize {
        self.inner.borrow().slots.len()
    }

    /// Returns the numbers of those requests. The next request gets the number at the end of the range.
    pub fn numbers(&self) -> std::ops::Range<u64> {
        let inner = self.inner.borrow();
        inner.first..inner.first + inner.slots.len() as u64
    }

    /// Returns true if the client is gone.
    pub fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Returns the bytes that are ready to be written.
    pub fn backlog(&self) -> usize {
        self.inner.borrow().out.len()
    }

    /// Returns the bytes of buffered replies, including those that wait for earlier replies.
    pub fn held(&self) -> usize {
        self.inner.borrow().held()
    }

    /// Returns true if the client has left more than [`MESSAGES_MAX`] of messages unread. Replies do not count.
    pub fn has_too_many_messages(&self) -> bool {
        let mut inner = self.inner.borrow_mut();
        inner.count_message(0);
        inner.message_bytes > MESSAGES_MAX
    }

    /// Returns true if at least `requests` replies are outstanding, or at least `bytes` are ready to be written.
    pub fn is_full(&self, requests: usize, bytes: usize) -> bool {
        let inner = self.inner.borrow();
        inner.slots.len() >= requests || inner.out.len() >= bytes
    }

    /// Calls `with` on the output buffer. It must not use the mailbox.
    pub fn with_out<T>(&self, with: impl FnOnce(&mut OutBuffer) -> T) -> T {
        with(&mut self.inner.borrow_mut().out)
    }

    /// Marks the client as disconnected. Later replies are dropped.
    pub fn close(&self) {
        self.is_closed.set(true);
        let mut inner = self.inner.borrow_mut();
        inner.slots = VecDeque::new();
        inner.early = Early::default();
        inner.deferred = VecDeque::new();
        inner.out.clear();
    }

    /// Wakes the session so that it applies a new plan, even if its client is idle.
    pub fn wake(&self) {
        self.signal.wake();
    }

    /// Disconnects the client immediately, because something that it relied on is gone.
    pub fn abort(&self) {
        self.is_aborted.set(true);
        self.signal.wake();
    }

    /// Disconnects the client after its outstanding replies are written.
    pub fn finish(&self) {
        self.is_finishing.set(true);
        self.signal.wake();
    }

    /// Returns true if no more requests of the client may be read.
    pub fn is_finishing(&self) -> bool {
        self.is_finishing.get()
    }

    /// Returns true if the client must be disconnected immediately.
    pub fn is_aborted(&self) -> bool {
        self.is_aborted.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::join::{Join, JoinKind};

    fn mailbox() -> Rc<Mailbox> {
        Mailbox::new(1, Rc::new(Meter::default()))
    }

    fn written(mailbox: &Mailbox) -> Vec<u8> {
        mailbox.with_out(|out| std::mem::take(out).to_vec())
    }

    #[test]
    fn replies_are_released_in_request_order() {
        let mailbox = mailbox();
        let (a, b) = (
            mailbox.expect(RequestRecord::default()),
            mailbox.expect(RequestRecord::default()),
        );
        mailbox.reply_now(RequestRecord::default(), |out| out.extend_from_slice(b"+C\r\n"));
        mailbox.deliver(b, 0, b"+B\r\n");
        assert_eq!(mailbox.backlog(), 0);
        mailbox.deliver(a, 0, b"+A\r\n");
        assert_eq!(written(&mailbox), b"+A\r\n+B\r\n+C\r\n");
        assert_eq!(mailbox.waiting(), 0);
    }

    #[test]
    fn early_replies_of_any_size_and_number_keep_their_order() {
        let mailbox = mailbox();
        let numbers: Vec<u64> = (0..1000).map(|_| mailbox.expect(RequestRecord::default())).collect();
        let reply = |number: u64| format!("+{}\r\n", "x".repeat(number as usize)).into_bytes();
        for number in numbers.iter().rev() {
            mailbox.deliver(*number, 0, &reply(*number));
        }
        assert!(written(&mailbox) == numbers.iter().flat_map(|number| reply(*number)).collect::<Vec<_>>());
        let inner = mailbox.inner.borrow();
        assert_eq!(
            (inner.early.count, inner.early.bytes.capacity()),
            (0, 0),
            "the buffer is freed when it is empty"
        );
    }

    #[test]
    fn small_delayed_replies_share_one_buffer() {
        let mailbox = mailbox();
        let first = mailbox.expect(RequestRecord::default());
        (0..100).for_each(|_| mailbox.reply_now(RequestRecord::default(), |out| out.extend_from_slice(b"+OK\r\n")));
        mailbox.deliver(first, 0, b"+OK\r\n");
        assert_eq!(mailbox.with_out(|out| out.as_slice().map(<[u8]>::len)), Some(505));
    }

    #[test]
    fn a_second_reply_to_one_request_is_dropped() {
        let mailbox = mailbox();
        let (a, b) = (
            mailbox.expect(RequestRecord::default()),
            mailbox.expect(RequestRecord::default()),
        );
        mailbox.deliver(b, 0, b"+B\r\n");
        mailbox.deliver(b, 0, b"+X\r\n");
        mailbox.deliver(a, 0, b"+A\r\n");
        mailbox.deliver(a, 0, b"+X\r\n");
        mailbox.deliver(99, 0, b"+X\r\n");
        assert_eq!(written(&mailbox), b"+A\r\n+B\r\n");
    }

    #[test]
    fn a_joined_reply_waits_for_all_its_parts() {
        let mailbox = mailbox();
        let number = mailbox.expect_join(Join::new(JoinKind::Sum, 2), RequestRecord::default());
        mailbox.deliver(number, 1, b":2\r\n");
        assert_eq!(mailbox.waiting(), 1);
        mailbox.deliver(number, 0, b":3\r\n");
        assert_eq!(written(&mailbox), b":5\r\n");
    }

    #[test]
    fn held_bytes_include_unreleased_replies() {
        let mailbox = mailbox();
        let first = mailbox.expect(RequestRecord::default());
        let join = mailbox.expect_join(Join::new(JoinKind::Concat, 2), RequestRecord::default());
        let large = mailbox.expect(RequestRecord::default());
        (0..2).for_each(|_| mailbox.deliver(join, 1, b"*1\r\n:1\r\n"));
        mailbox.deliver(large, 0, &[b'x'; EARLY_MAX + 1]);
        mailbox.reply_now(RequestRecord::default(), |out| out.extend_from_slice(b"+OK\r\n"));
        assert_eq!((mailbox.held(), mailbox.backlog()), (8 + EARLY_MAX + 1 + 5, 0));
        mailbox.deliver(join, 0, b"*1\r\n:2\r\n");
        mailbox.deliver(first, 0, b"+A\r\n");
        assert_eq!(mailbox.held(), mailbox.backlog());
        assert_eq!(mailbox.backlog(), 4 + 12 + EARLY_MAX + 1 + 5);
    }

    #[test]
    fn suppressed_replies_are_dropped() {
        let mailbox = mailbox();
        let text = |text: &'static str| move |out: &mut Vec<u8>| out.extend_from_slice(text.as_bytes());
        let a = mailbox.expect(RequestRecord::default());
        mailbox.suppress(Suppression::Next);
        let b = mailbox.expect(RequestRecord::default());
        let c = mailbox.expect(RequestRecord::default());
        mailbox.deliver(b, 0, b"+B\r\n");
        mailbox.deliver(c, 0, b"+C\r\n");
        mailbox.deliver(a, 0, b"+A\r\n");
        assert_eq!(written(&mailbox), b"+A\r\n+C\r\n");
        mailbox.suppress(Suppression::All);
        let number = mailbox.expect_join(Join::new(JoinKind::Sum, 1), RequestRecord::default());
        mailbox.deliver(number, 0, b":2\r\n");
        let number = mailbox.expect(RequestRecord::default());
        mailbox.deliver(number, 0, b"+D\r\n");
        mailbox.reply_now(RequestRecord::default(), text("+E\r\n"));
        mailbox.suppress(Suppression::None);
        mailbox.reply_now(RequestRecord::default(), text("+F\r\n"));
        assert_eq!((written(&mailbox), mailbox.waiting()), (b"+F\r\n".to_vec(), 0));
    }

    #[test]
    fn an_invalidation_follows_the_replies_that_arrived_before_it() {
        let mailbox = mailbox();
        let [slow, stale, blocked] = [(); 3].map(|()| mailbox.expect(RequestRecord::default()));
        mailbox.invalidate(b"first ");
        mailbox.invalidate_after_replies(b"last ");
        mailbox.deliver(stale, 0, b"stale ");
        mailbox.invalidate(b"second ");
        assert_eq!(written(&mailbox), b"first ");
        mailbox.deliver(slow, 0, b"slow ");
        assert_eq!(written(&mailbox), b"slow stale second ");
        mailbox.deliver(blocked, 0, b"blocked ");
        assert_eq!((written(&mailbox), mailbox.held()), (b"blocked last ".to_vec(), 0));
    }

    #[test]
    fn only_unread_messages_count_towards_their_limit() {
        let (mailbox, half) = (mailbox(), vec![b'x'; MESSAGES_MAX / 2]);
        mailbox.push_message(&half);
        mailbox.with_out(OutBuffer::clear);
        assert!(!mailbox.has_too_many_messages());
        mailbox.deliver(mailbox.expect(RequestRecord::default()), 0, &half);
        mailbox.push_message(&half);
        mailbox.expect(RequestRecord::default());
        mailbox.invalidate_after_replies(&half);
        assert!(!mailbox.has_too_many_messages());
        mailbox.invalidate(b"x");
        assert!(mailbox.has_too_many_messages());
    }

    #[test]
    fn a_closed_mailbox_drops_replies() {
        let mailbox = mailbox();
        let number = mailbox.expect(RequestRecord::default());
        mailbox.close();
        mailbox.deliver(number, 0, b"+A\r\n");
        mailbox.push_message(b"x");
        assert_eq!((mailbox.backlog(), mailbox.waiting()), (0, 0));
    }
}
