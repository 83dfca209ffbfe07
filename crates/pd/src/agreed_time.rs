//! The time that PD acts on. One member's wrong clock cannot move it.
//!
//! # Problem
//!
//! Timestamps follow the time, and never go back. A leader whose clock is a day ahead for one second would expire a day's keys.
//!
//! # Rule
//!
//! The time advances with the monotonic clock. Each message between members has its sender's wall clock. The time moves forward
//! to a reading that a majority of the voters has reached, and back to one that a majority has not passed. A message's delay makes
//! a reading lower, which only delays expiries.
//!
//! A member without readings of a majority has only its own clock. It follows a step once that has lasted ten times its size, or
//! [`STEP_WAIT_MAX`]. At its start, it cannot tell a step from downtime, and believes the clock.
//!
//! # Example
//!
//! | Clocks of A, B and C | The time |
//! |---|---|
//! | 12:00, 12:00, 12:00 | 12:00 |
//! | 18:01, 12:01, 12:01 | 12:01, even if A leads |
//! | 18:02, 12:02, silent | 12:02, by the monotonic clock |
//! | 18:03, 18:03, 12:03 | 18:03 |

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, WallTime};
use proto::ferrite_pd::GroupMessage;

use crate::injected_bugs::{self, Bug};

/// The longest time for which a lone member ignores a step of its clock.
pub const STEP_WAIT_MAX: Duration = Duration::from_secs(600);
const STEP_WAIT_FACTOR: u32 = 10;
/// A member uses its own clock while that is this close, because readings of the others vary with the network's delay.
pub const TOLERANCE_MS: u64 = 50;
/// A member's highest reading counts for one to two such periods. It is the one with the least delay.
const PERIOD: Duration = Duration::from_secs(2);

/// Finds the time from the members' clocks.
#[derive(Debug)]
pub struct AgreedTime {
    me: u64,
    origin: Origin,
    /// Whether `origin` comes from a majority.
    is_agreed: bool,
    /// The highest reading of each other member, in this period and the one before.
    readings: [BTreeMap<u64, Origin>; 2],
    period_end: MonoTime,
    /// Where this member's clock has stepped to, and when, while that is not followed.
    step: Option<(Origin, MonoTime)>,
}

/// What a clock shows at the origin of this member's monotonic clock, in milliseconds. It changes only if the clock steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin(pub i64);

impl Origin {
    fn of(now: MonoTime, shown: WallTime) -> Origin {
        Origin((shown.0 as i64).saturating_sub(now.since(MonoTime(0)).as_millis() as i64))
    }

    /// Returns the time at `now`, when this member's clock shows `own`.
    pub fn time(self, now: MonoTime, own: WallTime) -> WallTime {
        let own_origin = Origin::of(now, own);
        if self.is_near(own_origin) || injected_bugs::on(Bug::OwnClockTrusted) {
            return own;
        }
        WallTime(own.0.saturating_add_signed(self.0.saturating_sub(own_origin.0)))
    }

    fn is_near(self, other: Origin) -> bool {
        self.0.abs_diff(other.0) <= TOLERANCE_MS
    }
}

impl AgreedTime {
    pub fn new(me: u64, now: MonoTime, own: WallTime) -> AgreedTime {
        AgreedTime {
            me,
            origin: Origin::of(now, own),
            is_agreed: false,
            readings: Default::default(),
            period_end: now + PERIOD,
            step: None,
        }
    }

    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// Returns false if the time rests on this member's clock alone.
    pub fn is_agreed(&self) -> bool {
        self.is_agreed
    }

    /// Notes the clock of the sender.
    pub fn on_message(&mut self, now: MonoTime, message: &GroupMessage) {
        self.forget_old_readings(now);
        let sender = message.raft.as_ref().and_then(|raft| raft.from);
        if let Some(sender) = sender.filter(|_| message.clock_ms != 0) {
            let reading = Origin::of(now, WallTime(message.clock_ms));
            let highest = self.readings[0].entry(sender.id).or_insert(reading);
            *highest = reading.max(*highest);
        }
    }

    /// Call it after each step of the group, before anything acts on that step's events.
    pub fn update(&mut self, now: MonoTime, own: WallTime, voters: &[u64]) {
        self.forget_old_readings(now);
        let own = Origin::of(now, own);
        let reading = |voter: &u64| {
            let of_other = || self.readings.iter().filter_map(|period| period.get(voter)).max().copied();
            if *voter == self.me { Some(own) } else { of_other() }
        };
        let mut readings = Vec::from_iter(voters.iter().filter_map(reading));
        let majority = voters.len() / 2 + 1;
        if readings.len() < majority.max(2) {
            return self.follow_own_clock(now, own);
        }
        readings.sort();
        let (reached, not_passed) = (readings[readings.len() - majority], readings[majority - 1]);
        self.origin = if reached.is_near(own) && not_passed.is_near(own) {
            own
        } else if self.is_agreed {
            self.origin.clamp(reached, not_passed)
        } else {
            reached
        };
        (self.is_agreed, self.step) = (true, None);
    }

    fn follow_own_clock(&mut self, now: MonoTime, own: Origin) {
        if self.origin.is_near(own) {
            (self.origin, self.step) = (own, None);
            return;
        }
        let (_, since) = self
            .step
            .filter(|(stepped_to, _)| stepped_to.is_near(own))
            .unwrap_or((own, now));
        let size = Duration::from_millis(self.origin.0.abs_diff(own.0));
        if now.since(since) >= STEP_WAIT_MAX.min(size.saturating_mul(STEP_WAIT_FACTOR)) {
            (self.origin, self.step, self.is_agreed) = (own, None, false);
        } else {
            self.step = Some((own, since));
        }
    }

    fn forget_old_readings(&mut self, now: MonoTime) {
        if now >= self.period_end {
            let latest = std::mem::take(&mut self.readings[0]);
            self.readings[1] = if now < self.period_end + PERIOD {
                latest
            } else {
                BTreeMap::new()
            };
            self.period_end = now + PERIOD;
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::ferrite_raft::RaftMessage;
    use proto::metapb::Peer;

    use super::*;

    const DAY_MS: i64 = 86_400_000;

    /// Member 1 of `voters`.
    struct Rig {
        time: AgreedTime,
        now: MonoTime,
        voters: Vec<u64>,
    }

    fn clock(now: MonoTime, ahead_ms: i64) -> WallTime {
        WallTime((1_700_000_000_000 + now.0 / 1_000_000).saturating_add_signed(ahead_ms))
    }

    impl Rig {
        fn new(voters: u64, ahead_ms: i64) -> Rig {
            let now = MonoTime(1_000_000_000);
            let (time, voters) = (AgreedTime::new(1, now, clock(now, ahead_ms)), Vec::from_iter(1..=voters));
            Rig { time, now, voters }
        }

        /// Runs with the first members' clocks this far ahead, and the others silent. Returns how far the time is ahead then.
        fn run(&mut self, seconds: u64, ahead_ms: &[i64]) -> i64 {
            for _ in 0..10 * seconds {
                self.now = self.now + Duration::from_millis(100);
                for (id, ahead_ms) in (1..).zip(ahead_ms).skip(1) {
                    let from = Some(Peer { id, ..Peer::default() });
                    let message = GroupMessage {
                        raft: Some(RaftMessage {
                            from,
                            ..RaftMessage::default()
                        }),
                        clock_ms: clock(self.now, *ahead_ms).0,
                        ..GroupMessage::default()
                    };
                    self.time.on_message(self.now, &message);
                }
                self.time.update(self.now, clock(self.now, ahead_ms[0]), &self.voters);
            }
            self.time.origin().time(self.now, clock(self.now, ahead_ms[0])).0 as i64 - clock(self.now, 0).0 as i64
        }
    }

    #[test]
    fn no_single_clock_moves_the_time_in_either_direction() {
        for (wrong_ms, wrong, running) in [DAY_MS, -DAY_MS]
            .into_iter()
            .flat_map(|ms| [(ms, 0, 3), (ms, 1, 3), (ms, 0, 2), (ms, 1, 2)])
        {
            let (mut rig, mut clocks) = (Rig::new(3, 0), [0; 3]);
            assert_eq!(rig.run(1, &clocks), 0);
            clocks[wrong] = wrong_ms;
            assert_eq!(
                rig.run(2 * STEP_WAIT_MAX.as_secs(), &clocks[..running]),
                0,
                "{clocks:?} of {running}"
            );
        }
    }

    #[test]
    fn a_member_that_starts_with_a_wrong_clock_takes_the_time_of_the_others() {
        assert_eq!(Rig::new(3, DAY_MS).run(1, &[DAY_MS, 0]), 0);
        assert_eq!(Rig::new(2, DAY_MS).run(1, &[DAY_MS, 0]), 0);
        assert_eq!(Rig::new(5, DAY_MS).run(1, &[DAY_MS, DAY_MS, 0]), 0);
        assert_eq!(Rig::new(3, -DAY_MS).run(1, &[-DAY_MS, 0, 0]), 0);
    }

    #[test]
    fn a_majority_moves_the_time() {
        let mut rig = Rig::new(3, 0);
        assert_eq!(rig.run(1, &[0, DAY_MS, DAY_MS]), DAY_MS);
        assert_eq!(rig.run(5, &[0, 0, DAY_MS]), 0);
    }

    #[test]
    fn a_step_since_the_last_update_is_ignored() {
        let rig = Rig::new(1, 0);
        assert_eq!(rig.time.origin().time(rig.now, clock(rig.now, DAY_MS)), clock(rig.now, 0));
    }

    #[test]
    fn a_lone_member_follows_a_step_only_after_it_has_lasted() {
        let (mut rig, wait) = (Rig::new(1, 0), STEP_WAIT_MAX.as_secs());
        assert_eq!(rig.run(wait - 1, &[DAY_MS]), 0);
        assert_eq!(rig.run(1, &[0]), 0);
        assert_eq!(rig.run(wait - 1, &[DAY_MS]), 0, "the first step does not count");
        assert_eq!(rig.run(2, &[DAY_MS]), DAY_MS);
        assert_eq!(rig.run(19, &[DAY_MS - 2_000]), DAY_MS);
        assert_eq!(rig.run(2, &[DAY_MS - 2_000]), DAY_MS - 2_000);
    }
}
