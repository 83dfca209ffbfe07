//! Limits how many idle regions of a store are awake for elections and catch-up at the same time.
//!
//! # Problem
//!
//! One event can give thousands of hibernated regions something to do: a store fails, returns or starts. If they all wake, their
//! ticks and messages exceed the CPU, so heartbeats arrive late, which starts more elections. That storm sustains itself.
//!
//! # Rule
//!
//! Such a peer stays without ticks and joins the store's queue. The [`Pacer`] gives a turn to a limited number of peers, and to
//! the next one when a turn ends. The rate therefore follows the speed of the stores. A request or a message wakes a queued peer
//! immediately, so the regions that clients use never wait for the others. Each region's successor (`peer::failover`) goes first on
//! its store, so that the stores do not spend their turns on the same regions.
//!
//! The store is *busy* while peers are queued or many are awake. Its peers then hibernate sooner, and those that have no leader
//! queue instead of campaigning (`peer::turn`).
//!
//! # Example
//!
//! A store that leads 10,000 hibernated regions crashes. Their followers queue on the other two stores. Each store lets 1,024
//! wake, 64 at a time. A region that has elected a leader hibernates again a few ticks later, and the next one takes its turn.

use std::collections::{BTreeMap, BTreeSet};

use base::RegionId;

use crate::injected_bugs::{self, Bug};
use crate::peer::{Activity, Effects, Event};

/// The concurrent turns of a server's store. This many awake regions take about a tenth of a core.
pub const TURNS_MAX: usize = 1024;
/// The successors that campaign at once, each until it leads or has had a tick. Every message of a wanted region waits behind theirs.
const CAMPAIGNS_MAX: usize = 64;
/// Quiet peers cost next to nothing, but they all need ticks when a session ends, so their number is limited too.
const AWAKE_PER_TURN: usize = 4;
/// The tickets below this one are for the peers that go first. Each does so once per lost leader, so the others cannot starve.
const ORDINARY_TICKETS: u64 = 1 << 63;

/// A store's queue of peers that wait for a turn. It holds each region at most once.
pub struct Pacer {
    turns_max: usize,
    /// The queued regions by ticket, and the reverse.
    queue: BTreeMap<u64, RegionId>,
    tickets: BTreeMap<RegionId, u64>,
    next_ticket: u64,
    /// The regions that have a turn.
    turns: BTreeSet<RegionId>,
    /// Those of them that count against [`CAMPAIGNS_MAX`].
    campaigns: BTreeSet<RegionId>,
}

impl Pacer {
    pub fn new(turns_max: usize) -> Pacer {
        let is_unlimited = injected_bugs::on(Bug::ElectionsNotPaced);
        Pacer {
            turns_max: if is_unlimited { usize::MAX } else { turns_max },
            queue: BTreeMap::new(),
            tickets: BTreeMap::new(),
            next_ticket: 0,
            turns: BTreeSet::new(),
            campaigns: BTreeSet::new(),
        }
    }

    /// Returns true if [`Pacer::on_step`] has something to do for these effects.
    pub fn is_affected_by(fx: &Effects) -> bool {
        fx.activity.is_some() || fx.ends_turn || fx.ends_campaign
    }

    /// Records the effects of a peer's step. Call [`Pacer::next_turn`] afterwards.
    pub fn on_step(&mut self, region: RegionId, fx: &Effects) {
        if fx.ends_turn {
            self.turns.remove(&region);
        }
        if fx.ends_turn || fx.ends_campaign {
            self.campaigns.remove(&region);
        }
        match fx.activity {
            None => {}
            Some(Activity::Awake) => self.dequeue(region),
            Some(Activity::Hibernating) => self.forget(region),
            Some(Activity::Queued) => {
                self.forget(region);
                self.next_ticket += 1;
                let ticket = self.next_ticket + if fx.goes_first { 0 } else { ORDINARY_TICKETS };
                self.tickets.insert(region, ticket);
                self.queue.insert(ticket, region);
            }
        }
    }

    /// Ends a region's turn or its wait, for example because its peer was destroyed. Call [`Pacer::next_turn`] afterwards.
    pub fn forget(&mut self, region: RegionId) {
        self.turns.remove(&region);
        self.campaigns.remove(&region);
        self.dequeue(region);
    }

    /// Returns a region whose peer must be sent [`Event::Turn`]. Call it until it returns `None`.
    pub fn next_turn(&mut self) -> Option<RegionId> {
        let (&ticket, &region) = self.queue.first_key_value()?;
        if self.turns.len() >= self.turns_max || self.campaigns.len() >= CAMPAIGNS_MAX {
            return None;
        }
        self.dequeue(region);
        self.campaigns.extend((ticket < ORDINARY_TICKETS).then_some(region));
        self.turns.insert(region);
        Some(region)
    }

    /// Returns true if a store must use [`Event::BusyTick`] when `ticking` of its `awake` peers need a tick.
    pub fn is_busy(&self, awake: usize, ticking: usize) -> bool {
        !self.queue.is_empty() || ticking > self.turns_max || awake / AWAKE_PER_TURN > self.turns_max
    }

    /// Returns the number of regions that wait for a turn.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Returns true if the region waits for a turn or has one.
    pub fn contains(&self, region: RegionId) -> bool {
        self.tickets.contains_key(&region) || self.turns.contains(&region)
    }

    fn dequeue(&mut self, region: RegionId) {
        if let Some(ticket) = self.tickets.remove(&region) {
            self.queue.remove(&ticket);
        }
    }
}

/// Returns the tick for a store's awake peers. See [`Pacer::is_busy`].
pub fn tick(is_busy: bool) -> Event {
    if is_busy { Event::BusyTick } else { Event::Tick }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records a change of activity, and returns the regions that get a turn.
    fn step(pacer: &mut Pacer, region: u64, activity: Option<Activity>) -> Vec<u64> {
        let fx = Effects {
            activity,
            ends_turn: activity.is_none(),
            ..Effects::default()
        };
        pacer.on_step(RegionId(region), &fx);
        std::iter::from_fn(|| pacer.next_turn()).map(|region| region.0).collect()
    }

    #[test]
    fn a_successor_overtakes_the_other_peers() {
        let mut pacer = Pacer::new(4);
        for region in 1..=4 {
            let fx = Effects {
                activity: Some(Activity::Queued),
                goes_first: region > 2,
                ..Effects::default()
            };
            pacer.on_step(RegionId(region), &fx);
        }
        assert_eq!(step(&mut pacer, 9, None), [3, 4, 1, 2]);
    }

    #[test]
    fn few_successors_campaign_at_once() {
        let mut pacer = Pacer::new(TURNS_MAX);
        let (mut queued, mut elected) = (Effects::default(), Effects::default());
        (queued.activity, queued.goes_first, elected.ends_campaign) = (Some(Activity::Queued), true, true);
        (0..1000).for_each(|region| pacer.on_step(RegionId(region), &queued));
        assert_eq!(step(&mut pacer, 1000, Some(Activity::Queued)).len(), 64);
        pacer.on_step(RegionId(0), &elected);
        pacer.forget(RegionId(1));
        assert_eq!(step(&mut pacer, 2, None), [64, 65, 66]);
    }

    #[test]
    fn turns_are_limited_and_given_in_order() {
        let mut pacer = Pacer::new(2);
        let turns = [9, 8, 7, 6, 5, 4].map(|region| step(&mut pacer, region, Some(Activity::Queued)));
        assert_eq!(turns.concat(), [9, 8]);
        assert!(pacer.is_busy(0, 0) && pacer.queued() == 4);
        assert!(step(&mut pacer, 9, Some(Activity::Awake)).is_empty(), "the turn goes on");
        assert!(step(&mut pacer, 7, Some(Activity::Awake)).is_empty(), "a request woke it");
        assert_eq!(step(&mut pacer, 9, Some(Activity::Hibernating)), [6]);
        assert_eq!(step(&mut pacer, 8, Some(Activity::Queued)), [5], "it goes to the end");
        assert_eq!(step(&mut pacer, 6, None), [4]);
        pacer.forget(RegionId(5));
        assert_eq!(pacer.next_turn(), Some(RegionId(8)));
        assert!(!pacer.is_busy(8, 2) && pacer.is_busy(3, 3) && pacer.is_busy(12, 0));
    }
}
