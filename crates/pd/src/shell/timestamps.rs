//! Runs the [`Oracle`], which has no thread or queue. A caller steps it for its own request, and `pd-raft` for the log's events.

use std::sync::mpsc;

use base::Ts;
use parking_lot::{Mutex, MutexGuard};
use proto::ferrite_pd::GroupMessage;

use super::clock::Clock;
use super::{Callback, Task};
use crate::machine::{Effects, LogEvent, Machine, Proposal};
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
    /// With the oracle's last proposal, while that is valid.
    Stopped(Option<Proposal>),
}

impl Timestamps {
    pub fn start(&self, state: &State, tasks: mpsc::Sender<Task>) {
        *self.0.lock() = Phase::Running(Oracle::new(state), tasks);
    }

    /// Fails all waiting and future requests.
    pub fn stop(&self) {
        let mut phase = self.0.lock();
        let (waiting, last) = match &mut *phase {
            Phase::Running(oracle, _) => (oracle.take_waiting(), oracle.last_proposal()),
            Phase::NotStarted => (Vec::new(), None),
            Phase::Stopped(_) => return,
        };
        *phase = Phase::Stopped(last);
        drop(phase);
        for callback in waiting {
            callback(Err(Error::Stopped));
        }
    }

    /// See [`Oracle::last_proposal`]. Only `pd-raft` may call this.
    pub fn take_last_proposal(&self) -> Option<Proposal> {
        match &mut *self.0.lock() {
            Phase::Stopped(last) => last.take(),
            Phase::NotStarted | Phase::Running(..) => None,
        }
    }

    pub fn hand_over(&self, message: &mut GroupMessage) {
        if let Phase::Running(oracle, _) = &*self.0.lock() {
            oracle.hand_over(message);
        }
    }

    pub fn submit(&self, clock: &Clock, request: Request, callback: Callback) {
        let mut phase = self.0.lock();
        let error = match &mut *phase {
            Phase::Running(oracle, _) => {
                let (now, time) = clock.read();
                let effects = oracle.on_request(now, time, callback, request);
                return execute(phase, effects);
            }
            Phase::NotStarted => Error::NotLeader,
            Phase::Stopped(_) => Error::Stopped,
        };
        drop(phase);
        callback(Err(error));
    }

    pub fn try_issue(&self, clock: &Clock, count: u32) -> Option<Ts> {
        let mut phase = self.0.lock();
        let Phase::Running(oracle, _) = &mut *phase else { return None };
        let (now, time) = clock.read();
        let (last, effects) = oracle.try_issue(now, time, count);
        execute(phase, effects);
        last
    }

    /// Steps the oracle, and passes the events to `queue` before any caller can get a timestamp that depends on them.
    pub fn on_log(&self, clock: &Clock, events: Vec<LogEvent>, queue: impl FnOnce(Vec<LogEvent>)) {
        let mut phase = self.0.lock();
        let oracle = match &mut *phase {
            Phase::Running(oracle, _) => oracle,
            Phase::Stopped(last) => {
                last.take_if(|_| {
                    events
                        .iter()
                        .any(|event| matches!(event, LogEvent::Leads | LogEvent::Follows { .. }))
                });
                return;
            }
            Phase::NotStarted => return,
        };
        let (now, time) = clock.read();
        let effects = oracle.on_log(now, time, &events);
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
