//! Runs the [`Oracle`], which has no thread or queue. A caller steps it for its own request, and `pd-raft` for the log's events.

use std::sync::mpsc;

use base::{MonoTime, WallTime};
use parking_lot::{Mutex, MutexGuard};

use super::{Callback, Task};
use crate::machine::{Effects, LogEvent, Machine};
use crate::oracle::Oracle;
use crate::request::Request;
use crate::state::State;
use crate::{Error, metrics};

#[derive(Default)]
pub(super) struct Timestamps(Mutex<Phase>);

#[derive(Default)]
enum Phase {
    #[default]
    NotStarted,
    Running(Oracle<Callback>, mpsc::Sender<Task>),
    Stopped,
}

impl Timestamps {
    pub fn start(&self, state: &State, tasks: mpsc::Sender<Task>) {
        *self.0.lock() = Phase::Running(Oracle::new(state), tasks);
    }

    /// Fails all waiting and future requests.
    pub fn stop(&self) {
        let phase = std::mem::replace(&mut *self.0.lock(), Phase::Stopped);
        if let Phase::Running(mut oracle, _) = phase {
            for callback in oracle.take_waiting() {
                callback(Err(Error::Stopped));
            }
        }
    }

    pub fn submit(&self, request: Request, callback: Callback) {
        let mut phase = self.0.lock();
        let error = match &mut *phase {
            Phase::Running(oracle, _) => {
                let effects = oracle.on_request(MonoTime::now(), WallTime::now(), callback, request);
                return execute(phase, effects);
            }
            Phase::NotStarted => Error::NotLeader,
            Phase::Stopped => Error::Stopped,
        };
        drop(phase);
        callback(Err(error));
    }

    /// Steps the oracle, and passes the events to `queue` before any caller can get a timestamp that depends on them.
    pub fn on_log(&self, events: Vec<LogEvent>, queue: impl FnOnce(Vec<LogEvent>)) {
        let mut phase = self.0.lock();
        let Phase::Running(oracle, _) = &mut *phase else { return };
        let effects = oracle.on_log(MonoTime::now(), WallTime::now(), &events);
        queue(events);
        execute(phase, effects);
    }

    pub fn on_applied(&self, machine: &Machine<Callback>) {
        if let Phase::Running(oracle, _) = &mut *self.0.lock() {
            oracle.on_applied(machine.applied(), machine.state());
        }
    }
}

/// Sends the proposals, unlocks the oracle, and runs the callbacks.
fn execute(phase: MutexGuard<'_, Phase>, effects: Effects<Callback>) {
    if let Phase::Running(_, tasks) = &*phase
        && !effects.propose.is_empty()
    {
        // `pd-raft` exits only when the member stops, which fails the waiting callers.
        drop(tasks.send(Task::Propose(effects.propose)));
    }
    drop(phase);
    for (callback, outcome) in effects.reply {
        if matches!(outcome, Err(Error::Busy)) {
            metrics::BUSY.inc();
        }
        callback(outcome);
    }
}
