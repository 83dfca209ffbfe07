//! Passes the events in the mailboxes to the peers, as a Raft thread does.

use std::time::Duration;

use base::{MonoTime, RegionId};
use raftstore::peer::Event;

use super::{Out, Store, Timer};

/// The maximum delay between a message's arrival and the poll of its mailbox, if the thread is free.
const POLL_DELAY_MAX: Duration = Duration::from_micros(50);

/// A peer that is not polled, and the ticks for which the shell's watchdog would have seen that.
#[derive(Default)]
pub(super) struct Stuck {
    region: Option<RegionId>,
    ticks: u32,
}

impl Store {
    /// Queues an event for a peer. It is dropped if the store has no peer of the region.
    pub fn post(&mut self, now: MonoTime, region: RegionId, event: Event, out: &mut Out) {
        let Some(cell) = self.cells.get_mut(&region) else { return };
        cell.mailbox.push_back(event);
        self.schedule_poll(now, out);
    }

    fn schedule_poll(&mut self, now: MonoTime, out: &mut Out) {
        if !std::mem::replace(&mut self.poll_due, true) {
            out.wake
                .push((now + self.rng.span(Duration::ZERO, POLL_DELAY_MAX), Timer::Poll));
        }
    }

    /// Sets the CPU time that the Raft thread needs for a step, for an event other than a tick, and for sending a message.
    pub fn set_event_cost(&mut self, cost: Duration) {
        self.options.event_cost = cost;
    }

    /// Stops polling a peer, or continues by the next tick.
    pub fn set_stuck_peer(&mut self, region: Option<RegionId>) {
        self.stuck.region = region;
    }

    /// Counts a tick, and returns the consecutive ones at which a peer was stuck.
    pub(super) fn count_stuck_ticks(&mut self, now: MonoTime, out: &mut Out) -> u32 {
        if self.due_regions().next().is_some() {
            self.schedule_poll(now, out);
        }
        self.stuck.ticks = self.stuck.region.map_or(0, |_| self.stuck.ticks + 1);
        self.stuck.ticks
    }

    fn due_regions(&self) -> impl Iterator<Item = RegionId> {
        let waiting = self.cells.iter().filter(|(_, cell)| !cell.mailbox.is_empty());
        waiting
            .map(|(&region, _)| region)
            .filter(|region| self.stuck.region != Some(*region))
    }

    /// Handles one batch of events from each mailbox.
    pub(super) fn poll(&mut self, now: MonoTime, out: &mut Out) {
        if now < self.thread_free_at {
            return out.wake.push((self.thread_free_at, Timer::Poll));
        }
        self.poll_due = false;
        let due: Vec<_> = self.due_regions().collect();
        let mut work = 0;
        for region in due {
            let Some(cell) = self.cells.get_mut(&region) else { continue };
            let batch = cell.mailbox.len().min(self.options.batch_max);
            let events: Vec<_> = cell.mailbox.drain(..batch).collect();
            work += 1 + events
                .iter()
                .filter(|event| !matches!(event, Event::Tick | Event::BusyTick))
                .count();
            let committed = cell.peer.committed_index();
            let is_early = |event: &Event| matches!(event, Event::Read { at: Some(index), .. } if *index > committed);
            if events.iter().any(is_early) {
                self.counts.add("read_waited_for_commit_index");
            }
            let fx = cell.peer.step(now, events);
            work += fx.send.len();
            let mut entries = fx.writes.iter().flat_map(|write| &write.entries);
            if entries.any(|entry| engine::frame::is_frame(&entry.data)) {
                self.counts.add("compressed_entry_written");
            }
            if let Some(is_forked) = fx.is_forked {
                self.control.registry().set_forked(region, is_forked);
                self.counts.add_many("replica_forked", u64::from(is_forked));
            }
            if cell.peer.is_leader() && std::mem::replace(&mut cell.led_term, cell.peer.term()) != cell.peer.term() {
                self.note_leader(region);
            }
            self.apply_effects(now, region, fx, out);
        }
        self.thread_free_at = now + self.options.event_cost * work as u32;
        let left = self.due_regions().next().is_some();
        if left && !std::mem::replace(&mut self.poll_due, true) {
            out.wake.push((now + POLL_DELAY_MAX, Timer::Poll));
        }
    }
}
