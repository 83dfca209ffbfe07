//! The loop of the Raft threads. They are identical, and the one that wakes takes its work as far as it can.
//!
//! 1. It reads the connections from other stores into the mailboxes.
//! 2. It steps a batch of peers, sends their messages with one write per store, and encodes and queues their log writes.
//! 3. It applies the small entries that those peers have committed, and steps the peers again to report that.
//! 4. It appends to the log and syncs it, each unless another thread does. The next pass reports that to the peers.
//!
//! Steps 3 and 4 can block. The thread holds no peer and no connection meanwhile, and only a limited number of threads can be in
//! each (see [`Crew`](super::crew::Crew)). The others still wait for events, so a hung disk or a stalled engine blocks only the
//! work that needs it.
//!
//! # Example
//!
//! A follower receives an append. One thread wakes, steps the peer, syncs the entry, sends the acknowledgement and sleeps. On the
//! leader, the thread that sent the append may still be in its sync. The acknowledgement then wakes a second thread, which
//! commits and applies the entry.

use std::sync::Arc;
use std::thread::JoinHandle;

use base::metrics::SerialTimer;
use base::{MonoTime, RegionId};

use super::applying::{self, ApplierClaim};
use super::log_queue::{Io, Turn};
use super::mailbox::Ready;
use super::poller::Events;
use super::{Shared, io, stepping};
use crate::peer::{Event, Peer};
use crate::{RaftMessage, Result};

/// How often a pass steps and applies before it writes the log.
const ROUNDS_MAX: usize = 2;

struct Worker {
    number: usize,
    shared: Arc<Shared>,
    ready: Ready<Peer, Event>,
}

pub(super) fn start(number: usize, shared: Arc<Shared>, ready: Ready<Peer, Event>) -> JoinHandle<()> {
    base::thread::spawn(&format!("raft-{number}"), move || {
        let worker = Worker { number, shared, ready };
        if let Err(error) = worker.run() {
            // After a failed write or sync, no written data can be trusted. The store must restart and recover.
            worker.shared.die(&error);
        }
        // The bell wakes one thread, so each passes the shutdown on.
        worker.shared.crew.poller.ring();
    })
}

impl Worker {
    fn run(&self) -> Result<()> {
        let (mut events, mut numbers) = (Events::default(), Vec::new());
        // The messages that waited for this thread's last log write. They share a frame with those of the next steps.
        let mut unsent = Vec::new();
        self.shared.crew.join();
        while !self.shared.shutdown.is_stopped() {
            self.receive(&mut events, !unsent.is_empty());
            for _ in 0..ROUNDS_MAX {
                let appliers = self.step(std::mem::take(&mut unsent));
                if !self.apply(appliers)? {
                    break;
                }
            }
            if let Some(group) = self.append_to_log()? {
                unsent = self.sync_log(group, &mut numbers)?;
            }
        }
        Ok(())
    }

    /// Takes the poller's events. It sleeps until there is one, unless there is work.
    fn receive(&self, events: &mut Events, has_unsent: bool) {
        let Shared { crew, log_queue, .. } = &*self.shared;
        let has_work = || self.peers_to_step() > 0 || log_queue.needs_thread();
        self.shared.watchdog.pulse(self.number).waiting(|| {
            if has_unsent || has_work() {
                crew.poller.wait(events, false);
            } else {
                crew.away(|| crew.poller.wait(events, !has_work()));
            }
        });
        if events.has_bell() {
            crew.on_bell(|| self.peers_to_step());
        }
        if events.has_alarm() {
            self.release(log_queue.on_alarm());
        }
        crew.poller.read(events);
    }

    /// Returns the number of peers that a thread could step now. The holder of a token looks for peers again after it returns the
    /// token, and so does a thread that has taken a group to sync from a full queue.
    fn peers_to_step(&self) -> usize {
        let waiting = self.ready.waiting();
        let may_step = waiting > 0 && self.shared.crew.steps.has_free() && !self.shared.log_queue.is_full();
        if may_step { waiting } else { 0 }
    }

    /// Steps a batch of peers if this thread may. It sends `messages` in any case.
    fn step(&self, messages: Vec<RaftMessage>) -> Vec<ApplierClaim> {
        let shared = &*self.shared;
        match shared.crew.steps.take().filter(|_| !shared.log_queue.is_full()) {
            Some(_token) => stepping::step_batch(shared, &self.ready, messages),
            None => {
                shared.send(messages);
                Vec::new()
            }
        }
    }

    /// Runs the appliers that have little to do, and leaves the others to the apply threads. Returns whether it has run any.
    fn apply(&self, appliers: Vec<ApplierClaim>) -> Result<bool> {
        let shared = &*self.shared;
        let appliers = applying::select_light(shared, appliers);
        if appliers.is_empty() {
            return Ok(false);
        }
        let Some(_token) = shared.crew.applies.take() else {
            return Ok(false);
        };
        self.may_block(|| applying::run_light(shared, appliers)).finish(shared)?;
        Ok(true)
    }

    /// Appends the queued writes if this thread may. Returns the group that it must then sync, if any.
    fn append_to_log(&self) -> Result<Option<Io>> {
        let shared = &*self.shared;
        let mut group = match shared.log_queue.begin(MonoTime::now()) {
            Some(Turn::Append(group)) => group,
            Some(Turn::Sync(group)) => return Ok(Some(group)),
            None => return Ok(None),
        };
        let _serial = SerialTimer::start("raft_log");
        if group.writes > 0 {
            self.may_block(|| io::append(shared, &mut group))?;
        }
        Ok(shared.log_queue.end_append(group, MonoTime::now()))
    }

    /// Completes an appended group. Returns the messages that can now be sent.
    fn sync_log(&self, mut group: Io, numbers: &mut Vec<(RegionId, u64)>) -> Result<Vec<RaftMessage>> {
        let shared = &*self.shared;
        let serial = SerialTimer::start("raft_log_sync");
        if group.needs_sync {
            self.may_block(|| io::sync(shared, &mut group))?;
        }
        io::on_durable(shared, &group, numbers);
        if !group.fetches.is_empty() {
            shared.send(io::take_messages(&mut group));
            self.may_block(|| io::fetch(shared, std::mem::take(&mut group.fetches)))?;
        }
        for waiter in &group.waiters {
            // The waiter may have exited.
            let _gone = waiter.send(());
        }
        drop(serial);
        self.release(shared.log_queue.end_sync());
        Ok(io::take_messages(&mut group))
    }

    /// Runs `work`, after making sure that nothing else depends on this thread's return.
    fn may_block<T>(&self, work: impl FnOnce() -> T) -> T {
        let Shared { crew, log_queue, .. } = &*self.shared;
        crew.away(|| {
            crew.on_work(self.peers_to_step());
            log_queue.postpone();
            self.shared.watchdog.pulse(self.number).waiting(work)
        })
    }

    /// Schedules the regions whose writes the log has held.
    fn release(&self, held: Vec<RegionId>) {
        for mailbox in held.into_iter().filter_map(|region| self.shared.peers.get(region)) {
            mailbox.notify_if_pending();
        }
    }
}
