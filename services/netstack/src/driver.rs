//! The task that polls the device.
//!
//! It shares a single-threaded tokio runtime with the tasks that use the connections. One turn receives frames, lets the woken
//! tasks run, and sends all that they have written in one burst.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use base::MonoTime;

use crate::device::{Device, Frames};
use crate::flow::Flow;
use crate::socket::Stack;
use crate::stats::DropReason;

/// A turn receives no further bursts after this many frames.
const RECEIVE_FRAMES_MAX: usize = 256;
/// Under load, a turn waits for further frames until it has this many, none has arrived for [`BATCH_GAP`], or [`BATCH_DELAY_MAX`]
/// has passed. Like a network card's interrupt moderation, this spreads the cost of a burst, and of the peers' reads, over more
/// requests.
const BATCH_FRAMES: usize = 64;
const BATCH_GAP: Duration = Duration::from_micros(30);
const BATCH_DELAY_MAX: Duration = Duration::from_micros(200);
/// Turns wait only if recent ones received this many frames on average, so a lone request is never delayed.
const BATCH_LOAD_MIN: f32 = 2.0;
/// After this long without traffic, a polling driver offers its core to other threads, which may be the peers that it waits for.
const YIELD_INTERVAL: Duration = Duration::from_micros(100);
/// How often a busy driver lets tokio run its timers and poll kernel sockets, which costs a system call.
const REACTOR_INTERVAL: Duration = Duration::from_millis(1);
/// The sleep of an idle driver. tokio rounds it up to its next tick, which is at most a millisecond away.
const IDLE_SLEEP: Duration = Duration::from_micros(100);
/// Frames are dropped if the device accepts none for this long, for example because its link is down.
const STALL_MAX: Duration = Duration::from_millis(20);
const DEVICE_STATS_INTERVAL: Duration = Duration::from_millis(250);
/// How long a stopping driver waits for peers to acknowledge the remaining output.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// Moves frames between a stack and a device.
pub struct Driver<D> {
    stack: Stack,
    device: D,
    busy_poll: Duration,
    /// Frames that the device has not accepted yet. The stack produces no data segments until they are gone.
    unsent: Frames,
    /// When the device last accepted a frame or had none to send.
    progress_at: MonoTime,
    /// When a connection last received a segment, or the stack last sent a frame.
    active_at: MonoTime,
    /// A moving average of the frames per turn, over the turns that received any.
    load: f32,
    yielded_at: MonoTime,
    reactor_at: MonoTime,
    device_stats_at: MonoTime,
}

impl<D: Device> Driver<D> {
    /// The value for tokio's `event_interval`. The default would make a system call every few turns. The driver itself yields to
    /// tokio's reactor once per millisecond.
    pub const EVENT_INTERVAL: u32 = 1 << 16;

    /// The driver polls continuously until no connection has been active for `busy_poll`, and then once per millisecond.
    pub fn new(stack: Stack, mut device: D, busy_poll: Duration) -> Driver<D> {
        stack.table.lock().ip.link.stats.device = device.stats();
        Driver {
            stack,
            device,
            busy_poll,
            unsent: Frames::default(),
            progress_at: MonoTime(0),
            active_at: MonoTime(0),
            load: 0.0,
            yielded_at: MonoTime(0),
            reactor_at: MonoTime(0),
            device_stats_at: MonoTime(0),
        }
    }

    /// Runs until `is_stopping` returns true. Then it closes all connections, and resets those whose output cannot be delivered.
    /// `clock` is called at least once per turn.
    pub async fn run(mut self, clock: impl Fn() -> MonoTime, is_stopping: impl Fn() -> bool) {
        while !is_stopping() {
            self.turn(&clock).await;
        }
        self.stack.table.lock().close_all(Flow::close);
        self.drain(&clock).await;
        self.stack.table.lock().close_all(Flow::abort);
        self.drain(&clock).await;
    }

    /// Passes received frames to the stack. Returns how many belonged to a connection.
    pub(crate) fn receive(&mut self, now: MonoTime) -> usize {
        let (mut total, mut segments) = (0, 0);
        while total < RECEIVE_FRAMES_MAX {
            // The lock is taken only if there are frames, so that an idle loop does not keep other threads out.
            let mut table = None;
            let count = self.device.receive(|frame| {
                segments += usize::from(table.get_or_insert_with(|| self.stack.table.lock()).on_frame(now, frame));
            });
            if count == 0 {
                break;
            }
            total += count;
        }
        segments
    }

    /// Like [`Driver::receive`], but under load it waits briefly for further frames.
    pub(crate) fn receive_batch(&mut self, start: MonoTime, clock: &impl Fn() -> MonoTime) -> usize {
        let mut total = self.receive(start);
        if total == 0 {
            return 0;
        }
        let (mut now, mut deadline) = (start, start + BATCH_GAP);
        while self.load >= BATCH_LOAD_MIN && total < BATCH_FRAMES && now < deadline {
            now = clock();
            let count = self.receive(now);
            if count > 0 {
                total += count;
                deadline = (now + BATCH_GAP).min(start + BATCH_DELAY_MAX);
            }
        }
        self.load += (total as f32 - self.load) / 8.0;
        total
    }

    /// Runs the stack's timers, and passes its output to the device. Returns true if there was any.
    pub(crate) fn transmit(&mut self, now: MonoTime) -> bool {
        if self.unsent.is_empty() {
            let mut table = self.stack.table.lock();
            table.transmit(now);
            std::mem::swap(&mut self.unsent, &mut table.ip.link.output);
            self.progress_at = now;
        }
        if self.unsent.is_empty() {
            return false;
        }
        let mut sent = 0;
        while !self.unsent.is_empty()
            && let count @ 1.. = self.device.send(self.unsent.iter())
        {
            self.unsent.advance(count);
            self.progress_at = now;
            sent += count;
        }
        let stats = &mut self.stack.table.lock().ip.link.stats;
        stats.frames_sent += sent as u64;
        if now.since(self.progress_at) >= STALL_MAX {
            stats.count_drops(DropReason::QueueFull, self.unsent.len());
            self.unsent.advance(self.unsent.len());
        }
        true
    }

    async fn turn(&mut self, clock: &impl Fn() -> MonoTime) {
        let mut now = clock();
        let has_received = self.receive_batch(now, clock) > 0;
        if has_received {
            // First the readers run, and then the writers that they wake.
            requeue().await;
            requeue().await;
            now = clock();
        }
        if self.transmit(now) || has_received {
            self.active_at = now;
        }
        if now >= self.device_stats_at {
            self.device_stats_at = now + DEVICE_STATS_INTERVAL;
            let stats = self.device.stats();
            self.stack.table.lock().ip.link.stats.device = stats;
        }
        if now.since(self.active_at) > self.busy_poll {
            self.load = 0.0;
            return self.sleep().await;
        }
        if now >= self.active_at.max(self.yielded_at) + YIELD_INTERVAL {
            std::thread::yield_now();
            self.yielded_at = clock();
        }
        if now >= self.reactor_at {
            self.reactor_at = now + REACTOR_INTERVAL;
            tokio::task::yield_now().await;
        } else {
            requeue().await;
        }
    }

    /// Waits for the next tick, or until the application has something to send.
    async fn sleep(&mut self) {
        let mut tick = pin!(tokio::time::sleep(IDLE_SLEEP));
        let has_work = |waker: &Waker| self.stack.table.lock().poll_work(waker).is_ready();
        poll_fn(|cx| {
            if has_work(cx.waker()) {
                Poll::Ready(())
            } else {
                tick.as_mut().poll(cx)
            }
        })
        .await;
    }

    async fn drain(&mut self, clock: &impl Fn() -> MonoTime) {
        let deadline = clock() + DRAIN_MAX;
        while clock() < deadline && !(self.unsent.is_empty() && self.stack.table.lock().is_drained()) {
            self.turn(clock).await;
        }
    }
}

/// Moves the task to the end of the run queue. Unlike `yield_now`, it does not make tokio poll its reactor.
async fn requeue() {
    let mut has_yielded = false;
    poll_fn(|cx: &mut Context<'_>| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
