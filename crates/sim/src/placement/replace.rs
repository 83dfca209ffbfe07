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
pub(super) const GENERATION: u64 = 100;
/// The retry interval.
const PAUSE: Duration = Duration::from_millis(200);

/// Returns the slot of the member with this id.
pub(super) fn slot_number(id: u64) -> u64 {
    id % GENERATION
}

impl Members {
    /// Replaces one or two members. Replacing two temporarily leaves a single member.
    pub fn replace_some(&mut self, now: MonoTime, out: &mut Out) {
        let first = self.rng.between(1, self.count());
        let second = self.rng.chance(0.5).then_some(first % self.count() + 1);
        for slot_number in [first].into_iter().chain(second) {
            self.remove(now, self.slots[&slot_number].id, out);
        }
    }

    /// Requests the removal of a member, and retries until it succeeds.
    pub(super) fn remove(&mut self, now: MonoTime, id: u64, out: &mut Out) {
        if self.slots[&slot_number(id)].id != id {
            return;
        }
        out.wake.push((now + PAUSE, Timer::Fault(Fault::Remove(id))));
        let Some(leader) = self.leader() else { return };
        if leader == slot_number(id) {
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
    pub(super) fn on_admin_response(&mut self, now: MonoTime, message: Message, out: &mut Out) {
        let Message::Answer { id, reply: Ok(_) } = message else {
            return;
        };
        let slot_number = slot_number(id);
        if id == 0 || self.slots[&slot_number].id != id {
            return;
        }
        self.crash(slot_number);
        let slot = self.slots.get_mut(&slot_number).expect("slots are never removed");
        slot.id += GENERATION;
        let identity = slot.stored.identity.clone();
        slot.stored = Stored::joining(MemberId(slot.id), identity.group, identity.founders);
        self.counts.add("pd_replaced");
        // The leader may crash immediately after it responds.
        if self.rng.chance(0.5) {
            self.crash_leader(now, out);
        }
        self.start(now, slot_number, out);
        self.register(now, slot_number, out);
    }

    /// Registers a new member, and retries until it appears in its own member list.
    pub(super) fn register(&mut self, now: MonoTime, slot_number: u64, out: &mut Out) {
        let slot = &self.slots[&slot_number];
        let me = founder(slot.id);
        let knows_itself = |running: &super::Member| running.state().members.contains_key(&MemberId(me.id));
        if slot.running.as_ref().is_some_and(knows_itself) {
            return;
        }
        out.wake.push((now + PAUSE, Timer::Fault(Fault::Register(slot_number))));
        if let Some(leader) = self.leader() {
            self.with(now, leader, out, |running, wall, out| {
                running.ask_here(now, wall, Request::RegisterMember(me, base::ClusterLevel::NEWEST), out);
            });
        }
    }
}
