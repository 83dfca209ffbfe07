//! Fault injection for PD members.

use std::time::Duration;

use base::MonoTime;
use pd::{MemberId, Request};

use super::{Members, Message, Out, Timer};
use crate::network::{Cut, Network, Node};

/// A scheduled step of a fault, usually its end.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    Restart(u64),
    Resume(u64),
    Reconnect,
    DiskRecovers(u64),
    /// The only voter that the leader still reached restarts and is partitioned from it.
    RestartVoter {
        leader: u64,
        voter: u64,
    },
    /// Retries the removal of the member with this id.
    Remove(u64),
    /// Retries the registration of the new member in this slot.
    Register(u64),
}

impl Members {
    /// Picks a random member, with a bias towards the leader.
    fn pick(&mut self) -> u64 {
        match self.leader().filter(|_| self.rng.chance(0.6)) {
            Some(leader) => leader,
            None => self.rng.between(1, self.count()),
        }
    }

    /// Injects a random temporary fault into a member. `others` are the non-member processes that it may be partitioned from.
    pub fn fail(&mut self, now: MonoTime, network: &mut Network, others: &[Node], out: &mut Out) {
        let id = self.pick();
        // Some faults end before the other members notice them.
        let lasts = if self.rng.chance(0.3) {
            self.rng.span(Duration::from_millis(1), Duration::from_millis(50))
        } else {
            self.rng.span(Duration::from_millis(50), Duration::from_secs(4))
        };
        let mut ends = |fault| out.wake.push((now + lasts, Timer::Fault(fault)));
        match self.rng.below(7) {
            0 => {
                let all = self.rng.chance(0.2);
                for id in if all { (1..=self.count()).collect() } else { vec![id] } {
                    self.crash(id);
                    ends(Fault::Restart(id));
                }
            }
            1 => {
                let slot = self.slots.get_mut(&id).expect("picked from the members");
                if slot.running.is_some() && slot.inbox.is_none() {
                    slot.inbox = Some(Vec::new());
                    self.counts.add("pd_pause");
                    ends(Fault::Resume(id));
                }
            }
            2 | 3 => {
                ends(Fault::Reconnect);
                self.cut_off(id, network, others);
            }
            4 => {
                self.jump(id);
            }
            5 => {
                self.slots.get_mut(&id).expect("picked from the members").disk.slowness = self.rng.between(10, 200) as u32;
                ends(Fault::DiskRecovers(id));
            }
            _ => {
                let to = self.rng.between(1, self.count());
                let to = MemberId(self.slots[&to].id);
                self.counts.add("pd_transfer_requested");
                self.with(now, id, out, |running, wall, out| {
                    running.ask_here(now, wall, Request::TransferLeader(to), out);
                });
            }
        }
    }

    /// Tests that a restarted voter respects the lease that it granted.
    ///
    /// The leader is partitioned from all but one voter. That voter then restarts and loses contact with the leader too. If it
    /// voted immediately, the third member, whose election timeout has long expired, would become leader while the old lease is
    /// still valid.
    pub fn forget_leader(&mut self, now: MonoTime, network: &mut Network, out: &mut Out) {
        let Some(leader) = self.leader() else { return };
        let voter = leader % self.count() + 1;
        let mut others = self.nodes();
        others.retain(|node| ![Node::Member(leader), Node::Member(voter)].contains(node));
        network.cut_both_ways(&[Node::Member(leader)], &others);
        // Restart soon after the third member's election timeout. Once that member misses an entry, the voter would reject it for
        // its stale log.
        let after = self.rng.span(Duration::from_millis(900), Duration::from_millis(1500));
        out.wake
            .push((now + after, Timer::Fault(Fault::RestartVoter { leader, voter })));
    }

    fn forget(&mut self, now: MonoTime, leader: u64, voter: u64, network: &mut Network, out: &mut Out) {
        self.counts.add("pd_forgot_leader");
        network.cut_both_ways(&[Node::Member(leader)], &[Node::Member(voter)]);
        self.crash(voter);
        self.restart(now, voter, out);
        out.wake.push((now + Duration::from_secs(2), Timer::Fault(Fault::Reconnect)));
    }

    /// Multiplies the latency of all members' disks, until [`Members::heal`].
    pub fn slow_down_disks(&mut self, slowness: u32) {
        self.slots.values_mut().for_each(|slot| slot.disk.slowness = slowness);
    }

    /// Throttles a member's disk, until [`Members::heal`].
    pub fn throttle_disk(&mut self, id: u64, throttle: Duration) {
        self.slots.get_mut(&id).expect("slots are never removed").disk.throttle = throttle;
    }

    /// Crashes the leader, and restarts it after a delay.
    pub fn crash_leader(&mut self, now: MonoTime, out: &mut Out) {
        let Some(id) = self.leader() else { return };
        self.crash(id);
        let down = self.rng.span(Duration::from_millis(5), Duration::from_millis(500));
        out.wake.push((now + down, Timer::Fault(Fault::Restart(id))));
    }

    fn cut_off(&mut self, id: u64, network: &mut Network, others: &[Node]) {
        let nodes = self.nodes();
        self.counts.add("pd_partition");
        if nodes.len() < 2 || (!others.is_empty() && self.rng.chance(0.4)) {
            // The member still reaches the other members, so it can remain the leader.
            self.counts.add("pd_cut_off_from_stores");
            return network.cut_both_ways(&[Node::Member(id)], others);
        }
        if self.rng.chance(0.3) {
            // Partition only two members from each other. The follower among them campaigns whenever the others forget the
            // leader.
            let other = *self.rng.pick(&nodes);
            return network.cut_both_ways(&[Node::Member(id)], &[other]);
        }
        let cut = *self.rng.pick(&[Cut::Halves, Cut::OneWay, Cut::Isolate]);
        network.cut(cut, &nodes);
    }

    /// Offsets a member's wall clock by up to an hour in either direction.
    fn jump(&mut self, id: u64) {
        let (id, off) = (
            self.only_wrong_clock.unwrap_or(id),
            self.rng.between(0, 7_200_000) as i64 - 3_600_000,
        );
        self.slots.get_mut(&id).expect("picked from the members").wall_offset_ms = off;
        self.counts.add("pd_clock_jump");
    }

    /// Makes a member's clock jump, and sometimes also crashes and restarts the member at that moment.
    pub fn jump_some(&mut self, now: MonoTime, out: &mut Out) {
        let id = self.pick();
        self.jump(id);
        if self.rng.chance(0.5) {
            self.crash(id);
            self.restart(now, id, out);
        }
    }

    fn restart(&mut self, now: MonoTime, id: u64, out: &mut Out) {
        if self.slots[&id].running.is_none() {
            self.counts.add("pd_restart");
            self.start(now, id, out);
        }
    }

    /// Performs a scheduled step of a fault.
    pub fn on_fault(&mut self, now: MonoTime, fault: Fault, network: &mut Network, out: &mut Out) {
        match fault {
            Fault::Restart(id) => self.restart(now, id, out),
            Fault::Resume(id) => self.resume(now, id, out),
            Fault::Reconnect => network.reconnect_where(|node| matches!(node, Node::Member(_))),
            Fault::DiskRecovers(id) => self.slots.get_mut(&id).expect("slots are never removed").disk.slowness = 1,
            Fault::RestartVoter { leader, voter } => self.forget(now, leader, voter, network, out),
            Fault::Remove(id) => self.remove(now, id, out),
            Fault::Register(slot_number) => self.register(now, slot_number, out),
        }
    }

    fn resume(&mut self, now: MonoTime, id: u64, out: &mut Out) {
        let slot = self.slots.get_mut(&id).expect("slots are never removed");
        let Some(mut inbox) = slot.inbox.take() else { return };
        // Threads resume in any order, so requests may be handled before the Raft thread runs.
        if self.rng.chance(0.7) {
            inbox.sort_by_key(|(_, message)| matches!(message, Message::Group(_)));
        }
        for (from, message) in inbox {
            self.on_message(now, from, id, message, out);
        }
    }

    /// Restarts and resumes all members, and makes their disks healthy. Their clocks stay as they are.
    pub fn heal(&mut self, now: MonoTime, out: &mut Out) {
        for id in 1..=self.count() {
            let slot = self.slots.get_mut(&id).expect("slots are never removed");
            slot.disk.heal();
            self.restart(now, id, out);
            self.resume(now, id, out);
        }
    }
}
