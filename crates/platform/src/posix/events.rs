//! [`EventSet`] on `poll`, a pipe and a condition variable.
//!
//! One thread at a time is in `poll`, and takes all events. A byte in the pipe tells it that the set has changed. The other
//! threads wait on the condition variable, and the thread that leaves `poll` wakes one of them to take its place.

use std::collections::BTreeMap;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::{ALARM, BELL};

pub struct EventSet {
    state: Mutex<State>,
    poll_ended: Condvar,
    pipe: (PipeReader, PipeWriter),
}

#[derive(Default)]
struct State {
    sockets: BTreeMap<u64, Socket>,
    has_rung: bool,
    alarm: Option<Instant>,
    is_polling: bool,
    /// The pipe holds a byte. It never holds more, so a write does not block.
    is_interrupted: bool,
}

struct Socket {
    /// A duplicate, because the owner may close its descriptor while a thread is in `poll`.
    fd: Arc<OwnedFd>,
    is_armed: bool,
}

#[derive(Default)]
pub struct Events(Vec<u64>);

impl EventSet {
    pub fn new() -> io::Result<EventSet> {
        Ok(EventSet {
            state: Mutex::default(),
            poll_ended: Condvar::new(),
            pipe: io::pipe()?,
        })
    }

    pub fn add(&self, socket: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        let fd = Arc::new(socket.try_clone_to_owned()?);
        self.change(|state| drop(state.sockets.insert(token, Socket { fd, is_armed: true })));
        Ok(())
    }

    pub fn rearm(&self, _socket: BorrowedFd<'_>, token: u64) -> io::Result<()> {
        self.change(|state| {
            if let Some(socket) = state.sockets.get_mut(&token) {
                socket.is_armed = true;
            }
        });
        Ok(())
    }

    pub fn forget(&self, token: u64) {
        self.change(|state| drop(state.sockets.remove(&token)));
    }

    pub fn wait(&self, events: &mut Events, may_sleep: bool) {
        events.0.clear();
        let mut state = self.lock();
        loop {
            let is_turn = !state.is_polling;
            if is_turn {
                state = self.poll(state, events, may_sleep);
            }
            if std::mem::take(&mut state.has_rung) {
                events.0.push(BELL);
            }
            if state.alarm.take_if(|alarm| *alarm <= Instant::now()).is_some() {
                events.0.push(ALARM);
            }
            if !events.0.is_empty() || !may_sleep {
                break;
            }
            if !is_turn {
                state = self.poll_ended.wait(state).expect("no holder panics");
            }
        }
        if !state.is_polling {
            self.poll_ended.notify_one();
        }
    }

    pub fn ring(&self) {
        self.change(|state| state.has_rung = true);
    }

    pub fn set_alarm(&self, delay: Option<Duration>) {
        self.change(|state| state.alarm = delay.map(|delay| Instant::now() + delay));
    }

    /// Calls `poll` once without the lock. Adds the sockets that are readable to `events`, and disarms them.
    fn poll<'a>(&'a self, mut state: MutexGuard<'a, State>, events: &mut Events, may_sleep: bool) -> MutexGuard<'a, State> {
        let timeout = if may_sleep && !state.has_rung {
            state.alarm.map(|alarm| alarm.saturating_duration_since(Instant::now()))
        } else {
            Some(Duration::ZERO)
        };
        let armed = state.sockets.iter().filter(|(_, socket)| socket.is_armed);
        let armed = Vec::from_iter(armed.map(|(token, socket)| (*token, socket.fd.clone())));
        state.is_polling = true;
        drop(state);

        let mut polled = Vec::from_iter(armed.iter().map(|(_, fd)| PollFd::new(fd, PollFlags::IN)));
        polled.push(PollFd::new(&self.pipe.0, PollFlags::IN));
        let timeout = timeout.map(|timeout| Timespec::try_from(timeout).expect("the delay is short"));
        match poll(&mut polled, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR | Errno::AGAIN) => {}
            Err(error) => panic!("poll open descriptors: {error}"),
        }

        let mut state = self.lock();
        state.is_polling = false;
        if std::mem::take(&mut state.is_interrupted) {
            (&self.pipe.0).read_exact(&mut [0]).expect("the pipe holds a byte");
        }
        for ((token, _), _) in armed.iter().zip(&polled).filter(|(_, polled)| !polled.revents().is_empty()) {
            if let Some(socket) = state.sockets.get_mut(token) {
                socket.is_armed = false;
                events.0.push(*token);
            }
        }
        state
    }

    /// If no thread is in `poll`, either none waits, or one has been woken and will see the change.
    fn change(&self, edit: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        edit(&mut state);
        if state.is_polling && !std::mem::replace(&mut state.is_interrupted, true) {
            (&self.pipe.1).write_all(&[0]).expect("the pipe is open and empty");
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }
}

impl Events {
    pub fn tokens(&self) -> impl Iterator<Item = u64> {
        self.0.iter().copied()
    }
}
