//! Sockets by io_uring: what all connections of a thread read and write in one turn of its event loop is one call to the system.
//!
//! tokio stays the event loop. Before it waits it calls [`before_wait`], which hands the turn's operations to the kernel, has it do what has become
//! possible since, and wakes the tasks. The kernel does nothing for the ring in between, so what comes in does not interrupt the thread;
//! it only ends the loop's wait (`watch`).
//! Invariants: memory that the kernel may touch belongs to an operation under way or to the ring, and a ring lives as long as the process; a
//! quiet socket holds no buffer.

#![allow(unsafe_code)] // the kernel reads and writes our memory; each block has its reason

mod buffers;
mod message;
mod watch;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::net::Shutdown;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use base::MonoTime;
use bytes::BytesMut;
use io_uring::{IoUring, cqueue, opcode, squeue, types};
use rustix::io::Errno;
use slab::Slab;
use tokio::net::TcpStream;

use crate::out::Out;
use crate::{clock, piece};
use buffers::Buffers;
use message::Message;
use watch::Watch;

/// Operations that are handed over at once; more go in several calls.
const SUBMISSIONS: u32 = 1024;
/// Completions between two looks; the kernel keeps more than that, for a price.
const COMPLETIONS: u32 = 8192;
/// Bytes that a socket takes while the kernel sends others: what many clients ask of one server in a turn.
const OUTGOING_MAX: usize = 512 * 1024;

/// Bytes that are kept for a task that has not run for long, be the thread ever so busy: more stay with the sender.
const KEPT_MAX: usize = 256 * 1024;
/// Of those, what one read gives.
const READ_MAX: usize = 64 * 1024;

/// Tasks that run between two looks at most.
const TICKS_MAX: u32 = 256;
/// Tasks that run between two readings of the clock.
const TICKS_OF_CLOCK: u32 = 8;

/// A turn that took longer had a sleep or a stall in it.
const TURN_MAX: Duration = Duration::from_millis(2);
/// Calls by which a thread catches up with what came in; the kernel does some twenty things in each.
const FETCHES_MAX: usize = 16;

/// Connections that brought something in one turn, from which on a thread is under load.
const LOAD: usize = 4;
/// It still is in a turn in which fewer did, while so many may bring something soon.
const LOAD_OWING: usize = 12;
/// Under load a thread that has nothing to do sleeps until several have brought something: at most so many, and at most six times as long as
/// its tasks ran before, within these bounds. Who sends much at once waits longer for his replies anyway.
const GATHERED_MAX: usize = 24;
const GATHERING: RangeInclusive<Duration> = Duration::from_micros(200)..=Duration::from_micros(500);
/// Gatherings for which replies wait at most while more are on their way: those of several servers seldom come in one.
const EARLY_WAITS: u8 = 3;
/// Turns after which a connection that was sent something and is silent is not waited for any more.
const TURNS: usize = 8;

thread_local! {
    /// Tasks that ran since the last look.
    static TICKS: Cell<u32> = const { Cell::new(0) };
    static RING: Cell<Option<&'static RefCell<Ring>>> = const { Cell::new(None) };
}

/// Whether the system has io_uring and lets us use it.
pub fn probe() -> io::Result<()> {
    build(1).map(drop)
}

/// Gives this thread a ring, for good. It serves the event loop in which this is called.
pub fn open() -> io::Result<()> {
    let watch = Watch::new()?;
    let uring = build(SUBMISSIONS)?;
    let buffers = Buffers::register(&uring.submitter())?;
    let ring = Ring {
        uring,
        buffers,
        watch,
        operations: Slab::new(),
        named: 0,
        ended: Vec::new(),
        written: Vec::new(),
        starved: VecDeque::new(),
        held: Vec::new(),
        woke: clock::refresh(),
        waited: clock::now(),
        turn: TURNS,
        owing: [0; TURNS],
    };
    RING.set(Some(Box::leak(Box::new(RefCell::new(ring)))));
    Ok(())
}

fn build(submissions: u32) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag();
    builder.setup_cqsize(COMPLETIONS).build(submissions)
}

/// Called by the event loop when all tasks have run.
pub fn before_wait() {
    look(true);
}

fn look(may_sleep: bool) {
    TICKS.set(0);
    let Some(ring) = RING.get() else { return };
    let mut ring = ring.borrow_mut();
    let is_loaded = ring.held.len() >= LOAD || (!ring.held.is_empty() && ring.owing() >= LOAD_OWING);
    let gathers = may_sleep && is_loaded && ring.starved.is_empty();
    let worked = clock::refresh().since(ring.woke);
    ring.turn += 1;
    let forgotten = ring.turn % TURNS;
    ring.owing[forgotten] = 0;
    ring.keep_unread(may_sleep);
    ring.submit(gathers.then(|| (6 * worked).clamp(*GATHERING.start(), *GATHERING.end())));
    let mut wakes = ring.complete();
    if !may_sleep {
        wakes |= ring.catch_up();
    }
    // If a task was woken, this is called again when it has run. If none was, what is left must be done now.
    while !wakes && (!ring.written.is_empty() || !ring.starved.is_empty() || ring.fetch()) {
        ring.keep_unread(may_sleep);
        ring.submit(None);
        wakes = ring.complete();
    }
    ring.woke = clock::refresh();
}

/// Called by busy tasks as they run: a loop that never waits looks at the ring after so many of them, as tokio does at its own sockets, and reads
/// the clock more often.
pub fn tick() {
    let ticks = TICKS.get() + 1;
    TICKS.set(ticks);
    if ticks.is_multiple_of(TICKS_OF_CLOCK) {
        clock::refresh();
    }
    if ticks >= TICKS_MAX {
        look(false);
    }
}

/// Whether the system has all that this thread wrote.
pub fn is_idle() -> bool {
    RING.get().is_none_or(|ring| {
        let ring = ring.borrow();
        let sends = |operation: &Operation| matches!(operation, Operation::Send(..));
        ring.written.is_empty() && !ring.operations.iter().any(|(_, operation)| sends(operation))
    })
}

/// Called by the event loop when it has waited.
pub fn after_wait() {
    let woke = clock::refresh();
    if let Some(ring) = RING.get() {
        let mut ring = ring.borrow_mut();
        ring.woke = woke;
        // Timers are about to wake their tasks, which must not take for late what came while the thread stood still.
        if woke.since(std::mem::replace(&mut ring.waited, woke)) > TURN_MAX {
            ring.catch_up();
        }
    }
}

/// What the sockets of a thread share.
struct Ring {
    uring: IoUring,
    buffers: Buffers,
    watch: Watch,
    /// Under way; an operation's place here is the low half of its name for the kernel.
    operations: Slab<Operation>,
    /// The high half of the latest name, so that none comes twice.
    named: u32,
    /// Room for what has ended.
    ended: Vec<cqueue::Entry>,
    /// Sockets with something to send.
    written: Vec<Rc<Socket>>,
    /// Sockets that found no buffer to read into, the earliest first.
    starved: VecDeque<Rc<Socket>>,
    /// Sockets with something in the ring's buffers.
    held: Vec<Rc<Socket>>,
    /// When the thread last began to work.
    woke: MonoTime,
    /// When the event loop last came back from its wait.
    waited: MonoTime,
    /// Counts looks.
    turn: usize,
    /// For each of the latest turns, the sockets that were sent something then and have brought nothing since: servers that are about to
    /// answer, and clients that have their replies and may ask again.
    owing: [usize; TURNS],
}

enum Operation {
    /// Brings whatever comes until it is told to end.
    Receive(Rc<Socket>),
    /// With a list of what it sends, if that lies in several places.
    Send(Rc<Socket>, Option<Box<Message>>),
    /// Tells another one to end.
    Cancel,
}

struct Socket {
    tcp: std::net::TcpStream,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    incoming: Incoming,
    reader: Option<Waker>,
    /// Whether the reader waits for something.
    is_awaited: bool,
    /// Written since the last turn.
    outgoing: Out,
    /// Being sent: nothing touches it while `is_sending`.
    sending: Out,
    is_sending: bool,
    /// Whether it is among those with something to send.
    is_written: bool,
    /// More that could leave with it is likely to follow soon.
    is_early: bool,
    /// Gatherings for which it has waited for that.
    waited: u8,
    /// The turn in which it was last sent something, if it has brought nothing since.
    asked: usize,
    writer: Option<Waker>,
    /// Nothing can be sent any more.
    fault: Option<Errno>,
}

/// Bytes that came in.
#[derive(Default)]
struct Incoming {
    source: Source,
    /// Nobody took them in their turn, so that they had to leave the ring's buffers.
    kept: BytesMut,
    /// Those behind them.
    parts: VecDeque<Part>,
    /// No more come, because of a fault or not.
    end: Option<Option<Errno>>,
}

/// Where more bytes come from.
#[derive(Clone, Copy, Default)]
enum Source {
    #[default]
    None,
    /// The ring had no buffer; it tries again in one of the next turns.
    Starved,
    /// An operation, by its name.
    Operation(u64),
    /// One that is about to end.
    Ending,
}

/// Bytes in a buffer of the ring.
struct Part {
    buffer: u16,
    bytes: Vec<u8>,
}

impl Ring {
    /// Notes an operation that is about to begin. Returns its name.
    fn name(&mut self, operation: Operation) -> u64 {
        self.named = self.named.wrapping_add(1);
        (u64::from(self.named) << 32) | self.operations.insert(operation) as u64
    }

    /// Begins an operation that has a name.
    fn push(&mut self, entry: &squeue::Entry) {
        loop {
            // SAFETY: it names a socket and memory that live in `operations` until it is complete, or memory that `buffers` holds.
            if unsafe { self.uring.submission().push(entry) }.is_ok() {
                return;
            }
            self.hand_over();
        }
    }

    fn receive(&mut self, socket: &Rc<Socket>) {
        let name = self.name(Operation::Receive(Rc::clone(socket)));
        socket.state.borrow_mut().incoming.source = Source::Operation(name);
        let fd = types::Fd(socket.tcp.as_raw_fd());
        self.push(&opcode::RecvMulti::new(fd, buffers::GROUP).build().user_data(name));
    }

    fn send(&mut self, socket: Rc<Socket>) {
        let mut state = socket.state.borrow_mut();
        state.is_written = false;
        if state.is_sending {
            return;
        }
        if state.sending.is_empty() {
            state.sending = std::mem::take(&mut state.outgoing);
        }
        let fd = types::Fd(socket.tcp.as_raw_fd());
        let (entry, message) = match state.sending.as_slice() {
            Some([]) => return,
            Some(all) => (opcode::Send::new(fd, all.as_ptr(), all.len() as u32).build(), None),
            None => {
                let message = Message::of(&state.sending);
                (opcode::SendMsg::new(fd, message.header()).build(), Some(message))
            }
        };
        state.is_sending = true;
        self.settle(&mut state);
        state.asked = self.turn;
        self.owing[self.turn % TURNS] += 1;
        drop(state);
        let name = self.name(Operation::Send(socket, message));
        self.push(&entry.user_data(name));
    }

    /// Gives the kernel what is to be done, in one call. If it is to be `gathering` for so long, the call also sleeps until more has come in,
    /// and what is early stays here: a turn for many requests costs little more than one for few, since they share wake-ups and packets.
    fn submit(&mut self, gathering: Option<Duration>) {
        // More than there are buffers would only fail again, turn after turn.
        for _ in 0..buffers::COUNT {
            let Some(socket) = self.starved.pop_front() else { break };
            self.receive(&socket);
        }
        let waits = |socket: &mut Rc<Socket>| {
            let mut state = socket.state.borrow_mut();
            let waits = gathering.is_some() && state.is_early && state.waited < EARLY_WAITS;
            state.waited = if waits { state.waited + 1 } else { 0 };
            waits
        };
        // Its room is for the next turn again.
        let mut written = std::mem::take(&mut self.written);
        let mut sends = 0;
        for socket in written.extract_if(.., |socket| !waits(socket)) {
            self.send(socket);
            sends += 1;
        }
        written.append(&mut self.written);
        self.written = written;
        if let Some(gathering) = gathering {
            // Most of those that may bring something soon; the last ones would keep the others waiting.
            let most = self.owing() * 3 / 4;
            // What is sent now ends within the call too.
            let ends = sends + most.clamp(1, GATHERED_MAX);
            let gathering = types::Timespec::from(gathering);
            let args = types::SubmitArgs::new().timespec(&gathering);
            // However it ends, what the kernel did not take is handed over below.
            let _woken = self.uring.submitter().submit_with_args(ends, &args);
        } else if self.uring.submission().taskrun() {
            self.hand_over();
        }
        while !self.uring.submission().is_empty() {
            self.hand_over();
        }
    }

    fn owing(&self) -> usize {
        self.owing.iter().sum()
    }

    /// It is not waited for any more.
    fn settle(&mut self, state: &mut State) {
        if state.asked + TURNS > self.turn {
            self.owing[state.asked % TURNS] -= 1;
        }
        state.asked = 0;
    }

    fn hand_over(&mut self) {
        // It takes no more while completions wait, or is short of memory for a moment.
        if self.uring.submit().is_err() {
            self.complete();
        }
    }

    /// Has the kernel go on with the work that it put off, until something has ended. False if nothing has.
    fn fetch(&mut self) -> bool {
        // A hint only: it may stay set when all is done, until there is work again.
        if self.uring.submission().taskrun() {
            let at_once = types::Timespec::new();
            let _none = self
                .uring
                .submitter()
                .submit_with_args(1, &types::SubmitArgs::new().timespec(&at_once));
        }
        !self.uring.completion().is_empty()
    }

    /// As [`Ring::complete`], also for what the kernel has put off.
    fn catch_up(&mut self) -> bool {
        let mut wakes = false;
        for _ in 0..FETCHES_MAX {
            if !self.fetch() {
                break;
            }
            wakes |= self.complete();
        }
        wakes
    }

    /// Notes what has ended, and wakes who waits for it. False if nobody does.
    fn complete(&mut self) -> bool {
        let mut wakes = false;
        loop {
            let mut ended = std::mem::take(&mut self.ended);
            ended.extend(self.uring.completion());
            for entry in ended.drain(..) {
                let at = entry.user_data() as u32 as usize;
                wakes |= match self.operations.get(at) {
                    Some(Operation::Receive(socket)) if cqueue::more(entry.flags()) => self.received(Rc::clone(socket), &entry),
                    _ => match self.operations.remove(at) {
                        Operation::Receive(socket) => {
                            socket.state.borrow_mut().incoming.source = Source::None;
                            self.received(socket, &entry)
                        }
                        Operation::Send(socket, _message) => self.sent(socket, entry.result()),
                        Operation::Cancel => false,
                    },
                };
            }
            self.ended = ended;
            if !self.uring.submission().cq_overflow() {
                return wakes;
            }
            let _fetched = self.uring.submit();
        }
    }

    fn received(&mut self, socket: Rc<Socket>, entry: &cqueue::Entry) -> bool {
        let mut state = socket.state.borrow_mut();
        self.settle(&mut state);
        let incoming = &mut state.incoming;
        let buffer = cqueue::buffer_select(entry.flags());
        let mut is_held = false;
        match (usize::try_from(entry.result()), buffer) {
            (Ok(len @ 1..), Some(buffer)) => {
                is_held = incoming.parts.is_empty();
                let bytes = self.buffers.take(buffer, len);
                incoming.parts.push_back(Part { buffer, bytes });
            }
            (Ok(_), buffer) => {
                if let Some(buffer) = buffer {
                    let room = self.buffers.take(buffer, 0);
                    self.buffers.give(buffer, room);
                }
                incoming.end = Some(None);
            }
            (Err(_), _) => match Errno::from_raw_os_error(-entry.result()) {
                Errno::NOBUFS | Errno::INTR | Errno::AGAIN | Errno::CANCELED => {
                    // Who does not wait asks again when he does.
                    if state.is_awaited {
                        state.incoming.source = Source::Starved;
                        drop(state);
                        self.starved.push_back(socket);
                    }
                    return false;
                }
                error => incoming.end = Some(Some(error)),
            },
        }
        let wakes = std::mem::take(&mut state.is_awaited);
        if wakes && let Some(reader) = &state.reader {
            reader.wake_by_ref();
        }
        drop(state);
        if is_held {
            self.held.push(socket);
        }
        wakes
    }

    fn sent(&mut self, socket: Rc<Socket>, result: i32) -> bool {
        let mut state = socket.state.borrow_mut();
        state.is_sending = false;
        match usize::try_from(result) {
            Ok(sent) => state.sending.advance(sent),
            Err(_) => match Errno::from_raw_os_error(-result) {
                Errno::INTR | Errno::AGAIN => {}
                error => {
                    state.fault = Some(error);
                    state.outgoing.clear();
                    state.sending.clear();
                }
            },
        }
        let writer = state.writer.take();
        let is_done = state.sending.is_empty() && state.outgoing.is_empty();
        if !is_done && !std::mem::replace(&mut state.is_written, true) {
            drop(state);
            self.written.push(socket);
        }
        writer.map(Waker::wake).is_some()
    }

    /// Takes what no task wanted in its turn out of the ring's buffers, which others need. Who did not want it gets no more for now: if `all_ran`,
    /// or if much lies there.
    fn keep_unread(&mut self, all_ran: bool) {
        while let Some(socket) = self.held.pop() {
            let mut state = socket.state.borrow_mut();
            let incoming = &mut state.incoming;
            if incoming.parts.is_empty() {
                continue;
            }
            for Part { buffer, bytes } in std::mem::take(&mut incoming.parts) {
                incoming.kept.extend_from_slice(&bytes);
                self.buffers.give(buffer, bytes);
            }
            let is_enough = all_ran || incoming.kept.len() > KEPT_MAX;
            if is_enough && let Source::Operation(name) = incoming.source {
                incoming.source = Source::Ending;
                drop(state);
                let cancel = self.name(Operation::Cancel);
                self.push(&opcode::AsyncCancel::new(name).build().user_data(cancel));
            }
        }
    }
}

/// Bytes that were read; none at the end.
pub enum Came {
    Lent(Lent),
    Kept(BytesMut),
}

/// Bytes in a buffer of the ring. When they are dropped the kernel gets that back, or another one.
pub struct Lent {
    ring: &'static RefCell<Ring>,
    part: Part,
}

impl Came {
    /// Shows them to `see`, which may keep [pieces](piece) of them.
    pub fn show<T>(mut self, see: impl FnOnce(&[u8]) -> T) -> T {
        match &mut self {
            Came::Lent(lent) => piece::lend(&mut lent.part.bytes, see),
            Came::Kept(bytes) => see(bytes),
        }
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        let room = std::mem::take(&mut self.part.bytes);
        self.ring.borrow_mut().buffers.give(self.part.buffer, room);
    }
}

/// A TCP connection of this thread's ring.
pub struct UringStream {
    socket: Rc<Socket>,
    ring: &'static RefCell<Ring>,
}

impl UringStream {
    /// Takes a connection over, if the thread has a ring.
    pub fn new(tcp: TcpStream) -> io::Result<Result<UringStream, TcpStream>> {
        let Some(ring) = RING.get() else { return Ok(Err(tcp)) };
        let tcp = tcp.into_std()?;
        // The kernel would give operations up where it is to wait.
        tcp.set_nonblocking(false)?;
        ring.borrow().watch.add(tcp.as_fd())?;
        let state = RefCell::default();
        Ok(Ok(UringStream {
            socket: Rc::new(Socket { tcp, state }),
            ring,
        }))
    }

    /// Reads once, without a copy.
    pub fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Came>> {
        let mut state = self.socket.state.borrow_mut();
        let State {
            incoming,
            reader,
            is_awaited,
            ..
        } = &mut *state;
        if !incoming.kept.is_empty() {
            return Poll::Ready(Ok(Came::Kept(match incoming.kept.len() > READ_MAX {
                true => incoming.kept.split_to(READ_MAX),
                false => std::mem::take(&mut incoming.kept),
            })));
        }
        if let Some(part) = incoming.parts.pop_front() {
            return Poll::Ready(Ok(Came::Lent(Lent { ring: self.ring, part })));
        }
        if let Some(error) = &mut incoming.end {
            return Poll::Ready(
                error
                    .take()
                    .map_or(Ok(Came::Kept(BytesMut::new())), |error| Err(error.into())),
            );
        }
        *is_awaited = true;
        match reader {
            Some(reader) => reader.clone_from(cx.waker()),
            None => *reader = Some(cx.waker().clone()),
        }
        if let Source::None = incoming.source {
            drop(state);
            self.ring.borrow_mut().receive(&self.socket);
        }
        Poll::Pending
    }

    /// Takes over from `out` as much as it has room for, which leaves at the end of the turn. The task is woken when there is room for the rest.
    pub fn poll_write(&mut self, cx: &mut Context<'_>, out: &mut Out) -> Poll<io::Result<usize>> {
        if out.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let mut state = self.socket.state.borrow_mut();
        if let Some(fault) = state.fault {
            return Poll::Ready(Err(fault.into()));
        }
        let room = OUTGOING_MAX - state.outgoing.len();
        let taken = out.move_to(&mut state.outgoing, room);
        if !out.is_empty() {
            state.writer = Some(cx.waker().clone());
        }
        if taken == 0 {
            return Poll::Pending;
        }
        if !std::mem::replace(&mut state.is_written, true) {
            self.ring.borrow_mut().written.push(Rc::clone(&self.socket));
        }
        Poll::Ready(Ok(taken))
    }

    /// Whether more that could leave with what was written is likely to follow soon.
    pub fn set_early(&mut self, is_early: bool) {
        self.socket.state.borrow_mut().is_early = is_early;
    }

    /// Ready once everything written has left, or never will.
    pub fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.socket.state.borrow_mut();
        if state.is_idle() {
            return Poll::Ready(());
        }
        state.writer = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl State {
    /// Whether nothing is to be sent.
    fn is_idle(&self) -> bool {
        self.fault.is_some() || (self.outgoing.is_empty() && self.sending.is_empty())
    }
}

impl Drop for UringStream {
    fn drop(&mut self) {
        let mut ring = self.ring.borrow_mut();
        let mut state = self.socket.state.borrow_mut();
        // To wake a task that is gone would bring no further turn.
        (state.is_awaited, state.writer) = (false, None);
        let is_idle = state.is_idle();
        drop(state);
        if !is_idle {
            // As far as the connection has room for it.
            ring.submit(None);
        }
        // Ends the operations under way, and with the last one the socket goes.
        if Rc::strong_count(&self.socket) > 1 {
            let _closed = self.socket.tcp.shutdown(Shutdown::Both);
        }
    }
}

#[cfg(test)]
mod tests;
