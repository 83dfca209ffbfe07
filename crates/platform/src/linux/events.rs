//! [`EventSet`]: an epoll set with an eventfd as its bell and a timerfd as its alarm.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::io::Errno;
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime};

use crate::{ALARM, BELL};

const SOCKET_FLAGS: EventFlags = EventFlags::IN.union(EventFlags::ONESHOT);
/// The events that one thread takes at once. The kernel wakes another thread for the rest.
const EVENTS_MAX: usize = 16;

/// Sockets, a bell and an alarm, on which several threads wait. Each event is reported to one thread. The kernel prefers the one
/// that slept last.
pub struct EventSet {
    epoll: OwnedFd,
    /// The bell and the alarm are edge-triggered, so they need not be read.
    bell: OwnedFd,
    alarm: OwnedFd,
}

/// The result of one [`EventSet::wait`].
pub struct Events(Vec<epoll::Event>);

impl EventSet {
    pub fn new() -> io::Result<EventSet> {
        let set = EventSet {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            bell: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            alarm: timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?,
        };
        for (fd, token) in [(&set.bell, BELL), (&set.alarm, ALARM)] {
            epoll::add(&set.epoll, fd, EventData::new_u64(token), EventFlags::IN | EventFlags::ET)?;
        }
        Ok(set)
    }

    /// Reports `token` once when `socket` is readable, and then not before [`EventSet::rearm`].
    pub fn add(&self, socket: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        Ok(epoll::add(&self.epoll, socket, EventData::new_u64(token), SOCKET_FLAGS)?)
    }

    #[inline]
    pub fn rearm(&self, socket: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        Ok(epoll::modify(&self.epoll, socket, EventData::new_u64(token), SOCKET_FLAGS)?)
    }

    /// Call this for a socket that is being closed. Here, closing alone takes it out of the set.
    #[inline]
    pub fn forget(&self, _token: u64) {}

    /// Replaces `events`. There may be none even with `may_sleep`.
    #[inline]
    pub fn wait(&self, events: &mut Events, may_sleep: bool) {
        events.0.clear();
        let timeout = (!may_sleep).then(Timespec::default);
        match epoll::wait(&self.epoll, spare_capacity(&mut events.0), timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => panic!("wait on a valid epoll set: {error}"),
        }
    }

    /// Wakes one waiting thread, or else the next one that waits.
    #[inline]
    pub fn ring(&self) {
        rustix::io::write(&self.bell, &1_u64.to_ne_bytes()).expect("a counter of 64 bits does not overflow");
    }

    /// Wakes one thread after `delay`, or cancels that. It replaces the previous alarm.
    #[inline]
    pub fn set_alarm(&self, delay: Option<Duration>) {
        // Zero would cancel the alarm.
        let delay = delay.map_or(Duration::ZERO, |delay| delay.max(Duration::from_nanos(1)));
        let time = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec::try_from(delay).expect("the delay is short"),
        };
        timerfd_settime(&self.alarm, TimerfdTimerFlags::empty(), &time).expect("the timer and its time are valid");
    }
}

impl Default for Events {
    fn default() -> Events {
        Events(Vec::with_capacity(EVENTS_MAX))
    }
}

impl Events {
    #[inline]
    pub fn tokens(&self) -> impl Iterator<Item = u64> {
        self.0.iter().map(|event| EventData::u64(event.data))
    }
}
