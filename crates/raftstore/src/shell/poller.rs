//! [`Poller`]: the epoll set on which the Raft threads wait. It holds the connections from other stores, a bell and an alarm.
//!
//! The kernel reports each event to one waiting thread, and prefers the one that slept last. A connection is one-shot: it reports
//! nothing more until that thread has read it, so its frames stay in order.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::metrics::SerialTimer;
use parking_lot::{Mutex, RwLock};
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::io::Errno;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime};
use tracing::warn;

const BELL: u64 = 0;
const ALARM: u64 = 1;
const FIRST_SOURCE: u64 = 2;
const SOURCE_FLAGS: EventFlags = EventFlags::IN.union(EventFlags::ONESHOT);
/// The events that one thread takes at once. The kernel wakes another thread for the rest.
const EVENTS_MAX: usize = 16;

/// A socket that the Raft threads read.
pub trait Source: AsFd + Send {
    /// Handles a bounded amount of input without blocking. It is called again while the socket is readable. Returns false if the
    /// connection has ended, and the source is then dropped.
    fn read(&mut self) -> bool;
}

type SharedSource = Arc<Mutex<Box<dyn Source>>>;

pub struct Poller {
    epoll: OwnedFd,
    /// The bell and the alarm are edge-triggered, so they need not be read.
    bell: OwnedFd,
    alarm: OwnedFd,
    /// The listener's limit on connections bounds these. A token is never reused.
    sources: RwLock<BTreeMap<u64, SharedSource>>,
    next_token: AtomicU64,
}

/// Keeps a source in the set. Dropping this drops the source, as soon as no thread reads it.
#[must_use]
pub struct Watch {
    poller: Arc<Poller>,
    token: u64,
}

/// The result of one [`Poller::wait`].
pub struct Events(Vec<epoll::Event>);

impl Poller {
    pub fn new() -> io::Result<Arc<Poller>> {
        let poller = Poller {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            bell: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            alarm: timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?,
            sources: RwLock::default(),
            next_token: AtomicU64::new(FIRST_SOURCE),
        };
        for (fd, token) in [(&poller.bell, BELL), (&poller.alarm, ALARM)] {
            epoll::add(&poller.epoll, fd, EventData::new_u64(token), EventFlags::IN | EventFlags::ET)?;
        }
        Ok(Arc::new(poller))
    }

    /// Adds a source to the set.
    pub fn watch(self: &Arc<Self>, source: Box<dyn Source>) -> io::Result<Watch> {
        let token = self.next_token.fetch_add(1, Ordering::Relaxed);
        let source = Arc::new(Mutex::new(source));
        // Insert it first, because a thread can get its event at once.
        self.sources.write().insert(token, source.clone());
        let poller = self.clone();
        let watch = Watch { poller, token };
        epoll::add(&self.epoll, source.lock().as_fd(), EventData::new_u64(token), SOURCE_FLAGS)?;
        Ok(watch)
    }

    /// Replaces `events`. There may be none even with `may_sleep`. The caller must pass them to [`Poller::read`].
    pub fn wait(&self, events: &mut Events, may_sleep: bool) {
        events.0.clear();
        let timeout = (!may_sleep).then(Timespec::default);
        match epoll::wait(&self.epoll, spare_capacity(&mut events.0), timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => panic!("wait on a valid epoll set: {error}"),
        }
    }

    /// Reads the sources that `events` report.
    pub fn read(&self, events: &Events) {
        for token in events.tokens().filter(|token| *token >= FIRST_SOURCE) {
            let source = self.sources.read().get(&token).cloned();
            if source.is_some_and(|source| !self.read_source(token, &source)) {
                self.remove(token);
            }
        }
    }

    /// Wakes one waiting thread, or else the next one that waits.
    pub fn ring(&self) {
        rustix::io::write(&self.bell, &1_u64.to_ne_bytes()).expect("a counter of 64 bits does not overflow");
    }

    /// Wakes one thread after `delay`, or cancels that. It replaces the previous alarm.
    pub(super) fn set_alarm(&self, delay: Option<Duration>) {
        // Zero would cancel the alarm.
        let delay = delay.map_or(Duration::ZERO, |delay| delay.max(Duration::from_nanos(1)));
        let time = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec::try_from(delay).expect("the delay is short"),
        };
        timerfd_settime(&self.alarm, TimerfdTimerFlags::empty(), &time).expect("the timer and its time are valid");
    }

    /// Returns false if the source has ended.
    fn read_source(&self, token: u64, source: &SharedSource) -> bool {
        let mut source = source.lock();
        let _serial = SerialTimer::start("raft_receive");
        source.read()
            && epoll::modify(&self.epoll, source.as_fd(), EventData::new_u64(token), SOURCE_FLAGS)
                .inspect_err(|error| warn!(%error, "cannot wait for a connection from another store; closing it"))
                .is_ok()
    }

    /// Closing the socket also takes it out of the epoll set.
    fn remove(&self, token: u64) {
        let source = self.sources.write().remove(&token);
        // The lock is free by now.
        drop(source);
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.poller.remove(self.token);
    }
}

impl Default for Events {
    fn default() -> Events {
        Events(Vec::with_capacity(EVENTS_MAX))
    }
}

impl Events {
    pub fn has_bell(&self) -> bool {
        self.tokens().any(|token| token == BELL)
    }

    pub(super) fn has_alarm(&self) -> bool {
        self.tokens().any(|token| token == ALARM)
    }

    fn tokens(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|event| EventData::u64(event.data))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::fd::BorrowedFd;
    use std::os::unix::net::UnixStream;

    use crossbeam_channel::{Sender, TryRecvError};

    use super::*;

    /// Forwards one byte per call.
    struct Bytewise(UnixStream, Sender<u8>);

    impl AsFd for Bytewise {
        fn as_fd(&self) -> BorrowedFd<'_> {
            self.0.as_fd()
        }
    }

    impl Source for Bytewise {
        fn read(&mut self) -> bool {
            let mut byte = [0];
            self.0.read_exact(&mut byte).is_ok() && self.1.send(byte[0]).is_ok()
        }
    }

    fn poll(poller: &Poller, may_sleep: bool) -> Events {
        let mut events = Events::default();
        poller.wait(&mut events, may_sleep);
        events
    }

    #[test]
    fn a_source_has_one_reader_at_a_time_until_it_ends() {
        let poller = Poller::new().expect("descriptors");
        let ((mut near, far), (sender, received)) = (UnixStream::pair().expect("sockets"), crossbeam_channel::unbounded());
        let _watch = poller.watch(Box::new(Bytewise(far, sender))).expect("watch");
        near.write_all(&[1, 2]).expect("it is open");
        drop(near);
        for expected in [Ok(1), Ok(2), Err(TryRecvError::Disconnected)] {
            let events = poll(&poller, true);
            assert_eq!(poll(&poller, false).tokens().count(), 0, "a second thread gets no event");
            poller.read(&events);
            assert_eq!(received.try_recv(), expected);
        }
    }

    #[test]
    fn dropping_a_watch_closes_its_source() {
        let poller = Poller::new().expect("descriptors");
        let ((mut near, far), (sender, received)) = (UnixStream::pair().expect("sockets"), crossbeam_channel::unbounded());
        let watch = poller.watch(Box::new(Bytewise(far, sender))).expect("watch");
        near.write_all(&[1]).expect("it is open");
        let events = poll(&poller, true);
        drop(watch);
        poller.read(&events);
        assert_eq!(received.try_recv(), Err(TryRecvError::Disconnected));
    }

    #[test]
    fn each_ring_and_alarm_is_reported_once() {
        let poller = Poller::new().expect("descriptors");
        for _ in 0..2 {
            poller.ring();
            assert!(poll(&poller, true).has_bell());
            poller.set_alarm(Some(Duration::ZERO));
            assert!(poll(&poller, true).has_alarm());
            poller.set_alarm(Some(Duration::ZERO));
            poller.set_alarm(None);
            assert_eq!(poll(&poller, false).tokens().count(), 0);
        }
    }
}
