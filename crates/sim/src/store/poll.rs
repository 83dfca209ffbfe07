//! Passes the events in the mailboxes to the peers, as a Raft thread does.

use std::time::Duration;

use base::{MonoTime, RegionId};
use raftstore::peer::Event;

use super::{Out, Store, Timer};

/// The maximum delay between a message's arrival and the poll of its mailbox, if the thread is free.
const POLL_DELAY_MAX: Duration = Duration::from_micros(50);

impl Store {
    /// Queues an event for a peer. It is dropped if the store has no peer of the region.
    pub fn post(&mut self, now: MonoTime, region: RegionId, event: Event, out: &mut Out) {
        let Some(cell) = self.cells.get_mut(&region) else { return };
        cell.mailbox.push_back(event);
        if !std::mem::replace(&mut self.poll_due, true) {
            let delay = self.rng.span(Duration::ZERO, POLL_DELAY_MAX);
            out.wake.push((now.max(self.thread_free_at) + delay, Timer::Poll));
        }
    }

    /// Sets the CPU time that the Raft thread needs for one event.
    pub fn set_event_cost(&mut self, cost: Duration) {
        self.options.event_cost = cost;
    }

    /// Handles one batch of events from each mailbox.
    pub(super) fn poll(&mut self, now: MonoTime, out: &mut Out) {
        self.poll_due = false;
        let batch_max = self.options.batch_max;
        let waiting = self.cells.iter().filter(|(_, cell)| !cell.mailbox.is_empty());
        let due: Vec<_> = waiting.map(|(&region, cell)| (region, cell.mailbox.len())).collect();
        let events: usize = due.iter().map(|(_, events)| batch_max.min(*events)).sum();
        self.thread_free_at = now + self.options.event_cost * events as u32;
        for (region, _) in due {
            let Some(cell) = self.cells.get_mut(&region) else { continue };
            let batch = cell.mailbox.len().min(batch_max);
            let events: Vec<_> = cell.mailbox.drain(..batch).collect();
            let fx = cell.peer.step(now, events);
            if cell.peer.is_leader() && std::mem::replace(&mut cell.led_term, cell.peer.term()) != cell.peer.term() {
                self.note_leader(region);
            }
            self.apply_effects(now, region, fx, out);
        }
        let left = self.cells.values().any(|cell| !cell.mailbox.is_empty());
        if left && !std::mem::replace(&mut self.poll_due, true) {
            out.wake.push((self.thread_free_at + POLL_DELAY_MAX, Timer::Poll));
        }
    }
}
