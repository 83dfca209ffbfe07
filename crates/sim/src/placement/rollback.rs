//! Rolls back the disks of PD members, and recovers PD from the fork that follows.

use base::MonoTime;
use pd::log::Stored;
use pd::{MemberId, recovery};

use super::replace::GENERATION;
use super::{Members, Out, true_wall};

impl Members {
    /// Kills a member, and returns its disk.
    pub fn disk(&mut self, slot_number: u64) -> &mut Stored {
        self.crash(slot_number);
        &mut self.slots.get_mut(&slot_number).expect("slots are never removed").stored
    }

    /// Makes one member the only one, and lets new members join it.
    pub fn continue_from(&mut self, now: MonoTime, survivor: u64, out: &mut Out) {
        let alone = recovery::alone(self.disk(survivor), true_wall(now)).expect("the log is valid");
        let alone = alone.expect("the survivor is a member");
        for slot_number in 1..=self.count() {
            *self.disk(slot_number) = alone.clone();
            if let Some(slot) = self.slots.get_mut(&slot_number).filter(|_| slot_number != survivor) {
                slot.id += GENERATION;
                slot.stored = Stored::joining(MemberId(slot.id), alone.identity.group, alone.identity.founders.clone());
            }
            self.start(now, slot_number, out);
            self.register(now, slot_number, out);
        }
    }
}
