//! [`Poller`]: the set on which the Raft threads wait. It holds the connections from other stores, a bell and an alarm.
//!
//! Each event is reported to one waiting thread. A connection is one-shot: it reports nothing more until that thread has read it, so
//! its frames stay in order.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base::metrics::SerialTimer;
use parking_lot::{Mutex, RwLock};
use platform::events::{self, EventSet};
use platform::{ALARM, BELL, FIRST_SOCKET};
use tracing::warn;

/// A socket that the Raft threads read.
pub trait Source: AsFd + Send {
    /// Handles a bounded amount of input without blocking. It is called again while the socket is readable. Returns false if the
    /// connection has ended, and the source is then dropped.
    fn read(&mut self) -> bool;
}

type SharedSource = Arc<Mutex<Box<dyn Source>>>;

pub struct Poller {
    set: EventSet,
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
#[derive(Default)]
pub struct Events(events::Events);

impl Poller {
    pub fn new() -> io::Result<Arc<Poller>> {
        Ok(Arc::new(Poller {
            set: EventSet::new()?,
            sources: RwLock::default(),
            next_token: AtomicU64::new(FIRST_SOCKET),
        }))
    }

    /// Adds a source to the set.
    pub fn watch(self: &Arc<Self>, source: Box<dyn Source>) -> io::Result<Watch> {
        let token = self.next_token.fetch_add(1, Ordering::Relaxed);
        let source = Arc::new(Mutex::new(source));
        // Insert it first, because a thread can get its event at once.
        self.sources.write().insert(token, source.clone());
        let poller = self.clone();
        let watch = Watch { poller, token };
        self.set.add(source.lock().as_fd(), token)?;
        Ok(watch)
    }

    /// Replaces `events`. There may be none even with `may_sleep`. The caller must pass them to [`Poller::read`].
    pub fn wait(&self, events: &mut Events, may_sleep: bool) {
        self.set.wait(&mut events.0, may_sleep);
    }

    /// Reads the sources that `events` report.
    pub fn read(&self, events: &Events) {
        for token in events.tokens().filter(|token| *token >= FIRST_SOCKET) {
            let source = self.sources.read().get(&token).cloned();
            if source.is_some_and(|source| !self.read_source(token, &source)) {
                self.remove(token);
            }
        }
    }

    /// Wakes one waiting thread, or else the next one that waits.
    pub fn ring(&self) {
        self.set.ring();
    }

    /// Wakes one thread after `delay`, or cancels that. It replaces the previous alarm.
    pub(super) fn set_alarm(&self, delay: Option<Duration>) {
        self.set.set_alarm(delay);
    }

    /// Returns false if the source has ended.
    fn read_source(&self, token: u64, source: &SharedSource) -> bool {
        let mut source = source.lock();
        let _serial = SerialTimer::start("raft_receive");
        source.read()
            && (self.set.rearm(source.as_fd(), token))
                .inspect_err(|error| warn!(%error, "cannot wait for a connection from another store; closing it"))
                .is_ok()
    }

    fn remove(&self, token: u64) {
        self.set.forget(token);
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

impl Events {
    pub fn has_bell(&self) -> bool {
        self.tokens().any(|token| token == BELL)
    }

    pub(super) fn has_alarm(&self) -> bool {
        self.tokens().any(|token| token == ALARM)
    }

    fn tokens(&self) -> impl Iterator<Item = u64> {
        self.0.tokens()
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
