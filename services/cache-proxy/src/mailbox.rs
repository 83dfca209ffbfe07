//! Where replies for one client arrive, in whatever order, and leave in the order of its requests.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::ahead::{AHEAD, prefetch};
use crate::join::Join;
use crate::meter::{Meter, Tally, is_error};
use crate::out::{APART_MIN, Out};
use crate::redis::retry::Order;
use crate::spare;

/// Bytes of messages that a subscriber may leave unread before it is disconnected. Of others as much is held, or twice
/// the largest reply if that is more, while further replies are on their way.
pub const MESSAGES_MAX: usize = 32 * 1024 * 1024;

/// The replies of one client. Held by its session and by every request of it that is in flight.
pub struct Mailbox {
    /// Unique in the process; clients see it as `CLIENT ID`.
    pub id: u64,
    inner: RefCell<Inner>,
    bell: Bell,
    is_closed: Cell<bool>,
    is_aborted: Cell<bool>,
    is_last: Cell<bool>,
    /// Whether the last reply to `EXEC` had results.
    pub has_committed: Cell<bool>,
    /// In a cluster pool, the slots that the requests in flight touch.
    pub order: RefCell<Order>,
    silence: Cell<Silence>,
    meter: Rc<Meter>,
}

/// Which replies the client does not want, as `CLIENT REPLY` says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Silence {
    #[default]
    None,
    All,
    /// That of the next request alone.
    Next,
}

/// Wakes a task once, however often it rings before the task runs.
#[derive(Default)]
pub struct Bell {
    waker: RefCell<Option<Waker>>,
    rang: Cell<bool>,
}

impl Bell {
    /// Called by the task when it runs.
    pub fn answer(&self, cx: &Context<'_>) {
        self.rang.set(false);
        let mut waker = self.waker.borrow_mut();
        match waker.as_ref() {
            Some(known) if known.will_wake(cx.waker()) => {}
            _ => *waker = Some(cx.waker().clone()),
        }
    }

    /// Lets the task run soon.
    pub fn ring(&self) {
        if !self.rang.replace(true)
            && let Some(waker) = self.waker.borrow().as_ref()
        {
            waker.wake_by_ref();
        }
    }

    /// Looks after something else that the task waits for.
    pub fn poll<T>(&self, future: Pin<&mut dyn Future<Output = T>>) -> Poll<T> {
        let waker = self.waker.borrow();
        future.poll(&mut Context::from_waker(waker.as_ref().unwrap_or(Waker::noop())))
    }
}

#[derive(Default)]
struct Inner {
    /// Number of the request at the front.
    first: u64,
    slots: VecDeque<Slot>,
    early: Early,
    /// Bytes of replies and parts that lie in slots.
    apart: usize,
    out: Out,
}

impl Inner {
    /// The first slot is done with. It is dropped where it lies: to move it would read as a whole what was just written in parts.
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
    tally: Tally,
}

enum State {
    Waiting,
    /// Came before its turn, and lies so in [`Early`].
    Early {
        start: u32,
        len: u32,
    },
    /// The same, in a buffer of its own.
    Apart(Bytes),
    Joining(Box<Join>),
}

/// Small replies that came before their turn, side by side: where requests go to several servers most do, and an allocation for each would cost
/// more than the copy.
#[derive(Default)]
struct Early {
    bytes: Vec<u8>,
    /// Replies that are still wanted. With the last one all bytes go.
    count: usize,
}

/// Bytes of early replies that lie side by side. Where some are always there, their bytes would never go: those beyond lie apart.
const EARLY_MAX: usize = 64 * 1024;

impl Early {
    /// Where it lies now; `None` if there is no room.
    fn keep(&mut self, reply: &[u8]) -> Option<u32> {
        let start = self.bytes.len();
        if reply.len() >= APART_MIN || start + reply.len() > EARLY_MAX {
            return None;
        }
        spare::reserve(&mut self.bytes, reply.len());
        self.bytes.extend_from_slice(reply);
        self.count += 1;
        Some(start as u32)
    }

    /// Copies a reply to `out`.
    fn release(&mut self, start: u32, len: u32, out: &mut Out) {
        let rest = self.bytes.get(start as usize..).unwrap_or_default();
        out.with(|out| out.extend_from_slice(rest.get(..len as usize).unwrap_or_default()));
        self.count -= 1;
        if self.count == 0 {
            spare::give(std::mem::take(&mut self.bytes));
        }
    }
}

impl Mailbox {
    /// Empty.
    pub fn new(id: u64, meter: Rc<Meter>) -> Rc<Mailbox> {
        Rc::new(Mailbox {
            id,
            inner: RefCell::default(),
            bell: Bell::default(),
            is_closed: Cell::new(false),
            is_aborted: Cell::new(false),
            is_last: Cell::new(false),
            has_committed: Cell::new(false),
            order: RefCell::default(),
            silence: Cell::default(),
            meter,
        })
    }

    /// For the session's task.
    pub fn bell(&self) -> &Bell {
        &self.bell
    }

    /// Where what was counted goes.
    pub fn meter(&self) -> &Meter {
        &self.meter
    }

    /// A place for the reply of a request that goes to one server. Returns its number.
    pub fn expect(&self, tally: Tally) -> u64 {
        self.expect_with(|| tally)
    }

    /// The same with a tally that is made when there is room for it, so that it is written once, where it stays.
    #[inline(always)]
    pub fn expect_with(&self, tally: impl FnOnce() -> Tally) -> u64 {
        self.slot(|| State::Waiting, tally)
    }

    /// A place for a reply made of several.
    pub fn expect_join(&self, join: Join, tally: Tally) -> u64 {
        self.slot(|| State::Joining(Box::new(join)), || tally)
    }

    /// Requests from now on get replies, or none.
    pub fn silence(&self, silence: Silence) {
        self.silence.set(silence);
    }

    /// Which replies the client does not want now.
    pub fn silenced(&self) -> Silence {
        self.silence.get()
    }

    fn is_silent(&self) -> bool {
        match self.silence.get() {
            Silence::None => false,
            Silence::All => true,
            Silence::Next => {
                self.silence.set(Silence::None);
                true
            }
        }
    }

    #[inline(always)]
    fn slot(&self, state: impl FnOnce() -> State, tally: impl FnOnce() -> Tally) -> u64 {
        let is_silent = self.is_silent();
        let mut inner = self.inner.borrow_mut();
        inner.slots.extend(std::iter::once_with(|| {
            let (state, mut tally) = (state(), tally());
            tally.is_silent = is_silent;
            Slot { state, tally }
        }));
        inner.slots.back().inspect(|last| prefetch(*last, AHEAD));
        inner.first + inner.slots.len() as u64 - 1
    }

    /// Appends a reply that is known at once, behind those that are awaited.
    pub fn say(&self, mut tally: Tally, reply: impl FnOnce(&mut Vec<u8>)) {
        tally.is_silent = self.is_silent();
        let mut inner = self.inner.borrow_mut();
        if inner.slots.is_empty() && !tally.is_silent {
            let before = inner.out.len();
            inner.out.with(|out| {
                let start = out.len();
                reply(out);
                tally.is_error = is_error(out.get(start..).unwrap_or_default());
            });
            let bytes = inner.out.len() - before;
            self.meter.done(&tally, bytes);
            return;
        }
        let mut bytes = Vec::new();
        reply(&mut bytes);
        tally.is_error = is_error(&bytes);
        inner.apart += bytes.len();
        inner.slots.push_back(Slot {
            state: State::Apart(bytes.into()),
            tally,
        });
        if tally.is_silent {
            self.release(&mut inner);
        }
    }

    /// The reply to request `number` is about to come.
    #[inline]
    pub fn prepare(&self, number: u64) {
        let inner = self.inner.borrow();
        if let Some(slot) = inner.slots.get(number.wrapping_sub(inner.first) as usize) {
            prefetch(slot, 0);
            prefetch(std::ptr::from_ref(slot).cast::<u8>(), size_of::<Slot>() - 1);
        }
    }

    /// Hands over the reply to request `number`, or to part `part` of it.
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
                if !slot.tally.is_silent {
                    inner.out.push(reply);
                }
                slot.tally.is_error = is_error(reply);
                self.meter.done(&slot.tally, reply.len());
                inner.pop();
            }
            State::Waiting => {
                slot.tally.is_error = is_error(reply);
                slot.state = if let Some(start) = inner.early.keep(reply) {
                    let len = reply.len() as u32;
                    State::Early { start, len }
                } else {
                    inner.apart += reply.len();
                    self.tell_much(inner.apart);
                    State::Apart(Bytes::copy_from_slice(reply))
                };
                // Nothing can leave before the first one.
                return;
            }
            State::Joining(join) => {
                inner.apart += join.take(part, Bytes::copy_from_slice(reply));
                if !join.is_complete() {
                    return self.tell_much(inner.apart);
                }
            }
            State::Early { .. } | State::Apart(_) => return,
        }
        self.release(inner);
    }

    /// The session must know of it, though nothing can leave.
    fn tell_much(&self, apart: usize) {
        if apart > MESSAGES_MAX {
            self.bell.ring();
        }
    }

    /// Moves what is complete from the front to the output.
    fn release(&self, inner: &mut Inner) {
        while let Some(slot) = inner.slots.front_mut() {
            let mut dropped;
            let out = if slot.tally.is_silent {
                dropped = Out::default();
                &mut dropped
            } else {
                &mut inner.out
            };
            let before = out.len();
            match &mut slot.state {
                State::Waiting => break,
                State::Joining(join) if !join.is_complete() => break,
                State::Early { start, len } => inner.early.release(*start, *len, out),
                State::Apart(piece) => {
                    inner.apart -= piece.len();
                    out.push_owned(std::mem::take(piece));
                }
                State::Joining(join) => {
                    inner.apart -= join.bytes();
                    slot.tally.is_error = join.finish(out);
                }
            }
            self.meter.done(&slot.tally, out.len() - before);
            inner.pop();
        }
        if inner.slots.is_empty() && inner.slots.capacity() > 64 {
            inner.slots = VecDeque::new();
        }
        self.bell.ring();
    }

    /// Appends bytes that answer no request: messages to a subscriber.
    pub fn tell(&self, bytes: &[u8]) {
        if !self.is_closed.get() {
            self.inner.borrow_mut().out.push(bytes);
            self.bell.ring();
        }
    }

    /// Requests whose replies have not left.
    pub fn waiting(&self) -> usize {
        self.inner.borrow().slots.len()
    }

    /// The numbers of the requests whose replies have not left. The next request gets the number at the end of the range.
    pub fn numbers(&self) -> std::ops::Range<u64> {
        let inner = self.inner.borrow();
        inner.first..inner.first + inner.slots.len() as u64
    }

    /// Returns true if the client is gone.
    pub fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    /// Bytes that wait to be written.
    pub fn backlog(&self) -> usize {
        self.inner.borrow().out.len()
    }

    /// Bytes of replies that are here, also of those that others must leave before.
    pub fn held(&self) -> usize {
        let inner = self.inner.borrow();
        inner.out.len() + inner.apart
    }

    /// Whether so many requests wait for replies, or so many bytes to be written.
    pub fn is_full(&self, requests: usize, bytes: usize) -> bool {
        let inner = self.inner.borrow();
        inner.slots.len() >= requests || inner.out.len() >= bytes
    }

    /// Uses the output, which nobody else may touch meanwhile.
    pub fn with_out<T>(&self, with: impl FnOnce(&mut Out) -> T) -> T {
        with(&mut self.inner.borrow_mut().out)
    }

    /// The client is gone: replies that still come are dropped.
    pub fn close(&self) {
        self.is_closed.set(true);
        let mut inner = self.inner.borrow_mut();
        inner.slots = VecDeque::new();
        inner.early = Early::default();
        inner.out.clear();
    }

    /// Lets the session look at what it stands on, also if its client says nothing.
    pub fn wake(&self) {
        self.bell.ring();
    }

    /// The client is to be disconnected: what it relied on is gone.
    pub fn abort(&self) {
        self.is_aborted.set(true);
        self.bell.ring();
    }

    /// The client gets the replies that it waits for, and is disconnected then.
    pub fn finish(&self) {
        self.is_last.set(true);
        self.bell.ring();
    }

    /// Whether no further request of the client is to be read.
    pub fn is_finishing(&self) -> bool {
        self.is_last.get()
    }

    /// Whether the client is to be disconnected.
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
    fn replies_leave_in_the_order_of_requests() {
        let mailbox = mailbox();
        let (a, b) = (mailbox.expect(Tally::default()), mailbox.expect(Tally::default()));
        mailbox.say(Tally::default(), |out| out.extend_from_slice(b"+C\r\n"));
        mailbox.deliver(b, 0, b"+B\r\n");
        assert_eq!(mailbox.backlog(), 0);
        mailbox.deliver(a, 0, b"+A\r\n");
        assert_eq!(written(&mailbox), b"+A\r\n+B\r\n+C\r\n");
        assert_eq!(mailbox.waiting(), 0);
    }

    #[test]
    fn early_replies_of_any_size_and_number_keep_their_order() {
        let mailbox = mailbox();
        let numbers: Vec<u64> = (0..1000).map(|_| mailbox.expect(Tally::default())).collect();
        let reply = |number: u64| format!("+{}\r\n", "x".repeat(number as usize)).into_bytes();
        for number in numbers.iter().rev() {
            mailbox.deliver(*number, 0, &reply(*number));
        }
        assert!(written(&mailbox) == numbers.iter().flat_map(|number| reply(*number)).collect::<Vec<_>>());
        let inner = mailbox.inner.borrow();
        assert_eq!(
            (inner.early.count, inner.early.bytes.capacity()),
            (0, 0),
            "nothing is held while nothing waits"
        );
    }

    #[test]
    fn small_replies_that_had_to_wait_leave_side_by_side() {
        let mailbox = mailbox();
        let first = mailbox.expect(Tally::default());
        (0..100).for_each(|_| mailbox.say(Tally::default(), |out| out.extend_from_slice(b"+OK\r\n")));
        mailbox.deliver(first, 0, b"+OK\r\n");
        assert_eq!(mailbox.with_out(|out| out.as_slice().map(<[u8]>::len)), Some(505));
    }

    #[test]
    fn a_second_reply_to_one_request_is_dropped() {
        let mailbox = mailbox();
        let (a, b) = (mailbox.expect(Tally::default()), mailbox.expect(Tally::default()));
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
        let number = mailbox.expect_join(Join::new(JoinKind::Sum, 2), Tally::default());
        mailbox.deliver(number, 1, b":2\r\n");
        assert_eq!(mailbox.waiting(), 1);
        mailbox.deliver(number, 0, b":3\r\n");
        assert_eq!(written(&mailbox), b":5\r\n");
    }

    #[test]
    fn replies_count_wherever_they_lie() {
        let mailbox = mailbox();
        let first = mailbox.expect(Tally::default());
        let join = mailbox.expect_join(Join::new(JoinKind::Concat, 2), Tally::default());
        let large = mailbox.expect(Tally::default());
        (0..2).for_each(|_| mailbox.deliver(join, 1, b"*1\r\n:1\r\n"));
        mailbox.deliver(large, 0, &[b'x'; EARLY_MAX + 1]);
        mailbox.say(Tally::default(), |out| out.extend_from_slice(b"+OK\r\n"));
        assert_eq!((mailbox.held(), mailbox.backlog()), (8 + EARLY_MAX + 1 + 5, 0));
        mailbox.deliver(join, 0, b"*1\r\n:2\r\n");
        mailbox.deliver(first, 0, b"+A\r\n");
        assert_eq!(mailbox.held(), mailbox.backlog());
        assert_eq!(mailbox.backlog(), 4 + 12 + EARLY_MAX + 1 + 5);
    }

    #[test]
    fn who_wants_no_replies_gets_none() {
        let mailbox = mailbox();
        let text = |text: &'static str| move |out: &mut Vec<u8>| out.extend_from_slice(text.as_bytes());
        let a = mailbox.expect(Tally::default());
        mailbox.silence(Silence::Next);
        let b = mailbox.expect(Tally::default());
        let c = mailbox.expect(Tally::default());
        mailbox.deliver(b, 0, b"+B\r\n");
        mailbox.deliver(c, 0, b"+C\r\n");
        mailbox.deliver(a, 0, b"+A\r\n");
        assert_eq!(written(&mailbox), b"+A\r\n+C\r\n");
        mailbox.silence(Silence::All);
        let number = mailbox.expect_join(Join::new(JoinKind::Sum, 1), Tally::default());
        mailbox.deliver(number, 0, b":2\r\n");
        let number = mailbox.expect(Tally::default());
        mailbox.deliver(number, 0, b"+D\r\n");
        mailbox.say(Tally::default(), text("+E\r\n"));
        mailbox.silence(Silence::None);
        mailbox.say(Tally::default(), text("+F\r\n"));
        assert_eq!((written(&mailbox), mailbox.waiting()), (b"+F\r\n".to_vec(), 0));
    }

    #[test]
    fn nothing_is_kept_for_who_is_gone() {
        let mailbox = mailbox();
        let number = mailbox.expect(Tally::default());
        mailbox.close();
        mailbox.deliver(number, 0, b"+A\r\n");
        mailbox.tell(b"x");
        assert_eq!((mailbox.backlog(), mailbox.waiting()), (0, 0));
    }
}
