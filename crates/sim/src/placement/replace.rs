//! Permanently removes PD members and replaces them with new ones.
//!
//! The removal is requested until it succeeds. The member's process and disk are destroyed at that moment, so the remaining
//! members must manage without it.

use std::time::Duration;

use base::MonoTime;
use pd::log::Stored;
use pd::{MemberId, Request};

use super::faults::Fault;
use super::{Members, Message, Out, Timer, founder};

/// The difference between the ids of successive members in a slot.
const GENERATION: u64 = 100;
/// The retry interval.
const PAUSE: Duration = Duration::from_millis(200);

/// Returns the slot of the member with this id.
pub(super) fn place(id: u64) -> u64 {
    id % GENERATION
}

impl Members {
    /// Replaces one or two members. Replacing two temporarily leaves a single member.
    pub fn replace_some(&mut self, now: MonoTime, out: &mut Out) {
        let first = self.rng.between(1, self.count());
        let second = Some(first % self.count() + 1).filter(|_| self.rng.chance(0.5));
        for place in [first].into_iter().chain(second) {
            self.remove(now, self.slots[&place].id, out);
        }
    }

    /// Requests the removal of a member, and retries until it succeeds.
    pub(super) fn remove(&mut self, now: MonoTime, id: u64, out: &mut Out) {
        if self.slots[&place(id)].id != id {
            return;
        }
        out.wake.push((now + PAUSE, Timer::Fault(Fault::Remove(id))));
        let Some(leader) = self.leader() else { return };
        if leader == place(id) {
            let next = self.slots[&(leader % self.count() + 1)].id;
            return self.with(now, leader, out, |running, wall, out| {
                running.ask_here(now, wall, Request::TransferLeader(MemberId(next)), out);
            });
        }
        self.with(now, leader, out, |running, wall, out| {
            running.ask_for(now, wall, id, Request::RemoveMember(MemberId(id)), out);
        });
    }

    /// Handles the response to an administrator's request. A removal's request id is the member's id. Other responses are
    /// ignored.
    pub(super) fn on_answer_to_people(&mut self, now: MonoTime, message: Message, out: &mut Out) {
        let Message::Answer { id, reply: Ok(_) } = message else {
            return;
        };
        let place = place(id);
        if id == 0 || self.slots[&place].id != id {
            return;
        }
        self.crash(place);
        let slot = self.slots.get_mut(&place).expect("places are never removed");
        slot.id += GENERATION;
        let identity = slot.stored.identity.clone();
        slot.stored = Stored::joining(MemberId(slot.id), identity.group, identity.founders);
        self.counts.add("pd_replaced");
        // The leader may crash immediately after it responds.
        if self.rng.chance(0.5) {
            self.crash_leader(now, out);
        }
        self.start(now, place, out);
        self.enlist(now, place, out);
    }

    /// Registers a new member, and retries until it appears in its own member list.
    pub(super) fn enlist(&mut self, now: MonoTime, place: u64, out: &mut Out) {
        let slot = &self.slots[&place];
        let me = founder(slot.id);
        let knows_itself = |running: &super::Member| running.state().members.contains_key(&MemberId(me.id));
        if slot.running.as_ref().is_some_and(knows_itself) {
            return;
        }
        out.wake.push((now + PAUSE, Timer::Fault(Fault::Enlist(place))));
        if let Some(leader) = self.leader() {
            self.with(now, leader, out, |running, wall, out| {
                running.ask_here(now, wall, Request::Enlist(me), out);
            });
        }
    }
}
