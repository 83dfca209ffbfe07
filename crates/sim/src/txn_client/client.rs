//! [`TxnClient`]: the simulator's interface to a transactional client. It starts transactions, handles messages and timers, and
//! can crash.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use base::MonoTime;
use history::{Kind, Txn};
use proto::metapb::Region;

use super::gc::Pins;
use super::program::{self, Port, Program};
use super::script::{Mode, Script};
use super::session::Session;
use super::transaction::{self, Outcome, Progress};
use crate::client::Timeouts;
use crate::message::Message;
use crate::network::Node;
use crate::rng::Rng;

/// The effects of a client's step.
#[derive(Default)]
pub struct Out {
    pub send: Vec<(Node, Message)>,
    /// Timers to set, each with its delay and its number.
    pub wake: Vec<(Duration, u64)>,
    pub ended: Option<Ended>,
    /// A violation of the stores' guarantees that the client detected.
    pub violation: Option<String>,
}

/// The result of a transaction, to be recorded in the history.
pub struct Ended {
    pub kind: Kind,
    pub txn: Txn,
    pub reason: String,
    /// Whether the client crashed and lost its in-memory state.
    pub crashed: bool,
}

pub struct TxnClient {
    port: Port,
    session: Session,
    running: Option<(Program<Outcome>, Rc<RefCell<Progress>>)>,
    /// Background work: secondary commits, heartbeats and cleanup.
    background: Vec<Program<()>>,
    /// The number of steps until the client crashes.
    crashes_after: Option<u64>,
}

impl TxnClient {
    pub fn new(rng: Rng, timeouts: Timeouts, cached_regions: &[Region], pins: Pins) -> TxnClient {
        let port = Port::default();
        TxnClient {
            session: Session::new(port.clone(), rng, timeouts, cached_regions, pins),
            port,
            running: None,
            background: Vec::new(),
            crashes_after: None,
        }
    }

    /// Replaces the region cache with these regions.
    pub fn set_cached_regions(&mut self, cached_regions: &[Region]) {
        self.session.set_cached_regions(cached_regions);
    }

    /// Whether neither a transaction nor background work is running.
    pub fn is_idle(&self) -> bool {
        self.running.is_none() && self.background.is_empty()
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Starts a transaction. None may be running. With `crashes_after`, the client crashes if it takes more than that many
    /// further steps.
    pub fn begin(&mut self, now: MonoTime, mode: Mode, script: Script, crashes_after: Option<u64>, out: &mut Out) {
        assert!(self.running.is_none(), "one transaction at a time");
        let progress = Rc::new(RefCell::new(Progress {
            txn: script.invocation(),
            may_commit: false,
        }));
        self.port.set_now(now);
        let program = transaction::run(self.session.clone(), mode, script, progress.clone());
        self.running = Some((Box::pin(program), progress));
        self.crashes_after = crashes_after;
        self.step(out);
    }

    /// Starts a GC round in the background.
    pub fn collect(&mut self, now: MonoTime, stores: Vec<u64>, out: &mut Out) {
        self.port.set_now(now);
        self.port.spawn(self.session.with_new_deadline().collect(stores));
        self.step(out);
    }

    pub fn on_message(&mut self, now: MonoTime, message: Message, out: &mut Out) {
        self.port.set_now(now);
        match &message {
            Message::Timestamp { id, .. } => self.port.arrive(*id, message),
            Message::TxnResponse(response) => self.port.arrive(response.id, message),
            Message::Located { .. } => self.port.arrive_located(&message),
            other => panic!("{} is not for a transactional client", other.name()),
        }
        self.step(out);
    }

    /// Handles the expiry of the timer with this number.
    pub fn on_wake(&mut self, now: MonoTime, number: u64, out: &mut Out) {
        self.port.set_now(now);
        self.port.on_wake(number);
        self.step(out);
    }

    fn step(&mut self, out: &mut Out) {
        if let Some(left) = &mut self.crashes_after {
            if *left == 0 {
                return self.crash(out);
            }
            *left -= 1;
        }
        if let Some((program, progress)) = &mut self.running
            && let Some(outcome) = program::step(program)
        {
            let Outcome { kind, reason } = outcome;
            let txn = std::mem::take(&mut progress.borrow_mut().txn);
            let crashed = false;
            out.ended = Some(Ended {
                kind,
                txn,
                reason,
                crashed,
            });
            self.running = None;
        }
        loop {
            self.background.extend(self.port.take_spawned());
            self.background.retain_mut(|program| program::step(program).is_none());
            let spawned = self.port.take_spawned();
            if spawned.is_empty() {
                break;
            }
            self.background.extend(spawned);
        }
        out.send.extend(self.port.take_sends());
        out.wake.extend(self.port.take_wakes());
        out.violation = self.port.take_violation();
    }

    /// Crashes the client. It drops all running work and unsent messages.
    fn crash(&mut self, out: &mut Out) {
        self.crashes_after = None;
        self.background.clear();
        let (kind, txn) = match self.running.take() {
            None => return,
            Some((program, progress)) => {
                drop(program);
                let progress = progress.take();
                let kind = if progress.may_commit { Kind::Info } else { Kind::Fail };
                (kind, progress.txn)
            }
        };
        drop((self.port.take_spawned(), self.port.take_sends(), self.port.take_wakes()));
        let (reason, crashed) = ("the client crashed".into(), true);
        out.ended = Some(Ended {
            kind,
            txn,
            reason,
            crashed,
        });
    }
}

#[cfg(test)]
mod tests;
