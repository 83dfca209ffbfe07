//! The state of the directed links between stores. The schedulers, the status and `safe-to-stop` all derive it here.
//!
//! Each store reports whose heartbeats it misses, and who misses its own. To its neighbours, a dead store looks like a broken
//! link. A break therefore has stages:
//!
//! | Stage | When | Effect |
//! |---|---|---|
//! | Suspected | One store reports it, and PD counts both as running | Nothing moves across it |
//! | Confirmed | Both have reported to PD since, and it has lasted [`CONFIRM_AFTER`] more | The status names it, and leaders move |
//! | Remembered | It was confirmed, and the stores no longer exchange heartbeats | Nothing moves across it for [`REMEMBER_FOR`] |
//!
//! # Example
//!
//! 1. A firewall closes the port of the new store 4. PD adds a learner there, to repair a region that store 1 leads.
//! 2. Store 1 misses the heartbeats of store 4. Store 4 does not list store 1, so it has never received its messages: the broken
//!    direction is from 1 to 4.
//! 3. Once that is confirmed, PD removes the learner, and store 1 stops reporting the link. Store 4 is still the emptiest, but
//!    PD remembers the break and chooses store 5.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::MonoTime;
use proto::pdpb::StoreLink;

/// Longer than a store needs to reconnect after a restart or a stall, and to report that.
pub const CONFIRM_AFTER: Duration = Duration::from_secs(5);
/// Only another attempt to move a peer shows whether a remembered link works again.
pub const REMEMBER_FOR: Duration = Duration::from_secs(600);

/// A set of broken links, as the ids of the sender and the receiver. The ids are those of stores, or those of PD members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BrokenLinks(BTreeSet<(u64, u64)>);

impl FromIterator<(u64, u64)> for BrokenLinks {
    fn from_iter<I: IntoIterator<Item = (u64, u64)>>(links: I) -> BrokenLinks {
        BrokenLinks(links.into_iter().collect())
    }
}

impl BrokenLinks {
    /// Returns the suspected breaks between running stores, from the report of each.
    pub fn of_reports(reports: impl IntoIterator<Item = (u64, Vec<StoreLink>)>) -> BrokenLinks {
        let (mut states, now) = (LinkStates::default(), MonoTime::default());
        for (store, links) in reports {
            states.on_report(now, store, &links);
        }
        states.avoided(now, |_| true)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.0.iter().copied()
    }

    /// Returns true if messages pass in both directions.
    pub fn connects(&self, one: u64, other: u64) -> bool {
        !self.0.contains(&(one, other)) && !self.0.contains(&(other, one))
    }

    /// Returns true if `leader` is connected to a majority of a group with `voters` voters, of which only `available` respond.
    pub fn can_lead(&self, leader: u64, available: impl Iterator<Item = u64>, voters: usize) -> bool {
        2 * available.filter(|voter| self.connects(leader, *voter)).count() > voters
    }

    /// Returns true if one of `available` [can lead](Self::can_lead). Followers need no links to each other.
    pub fn has_quorum(&self, available: impl Iterator<Item = u64> + Clone, voters: usize) -> bool {
        available
            .clone()
            .any(|leader| self.can_lead(leader, available.clone(), voters))
    }
}

/// What the status shows of the links.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LinkReport {
    pub confirmed: BrokenLinks,
    /// For each store, some running stores that receive its heartbeats.
    pub heard_by: BTreeMap<u64, Vec<u64>>,
}

/// Limits each list of [`LinkReport::heard_by`].
const WITNESSES_MAX: usize = 5;

/// A fault between two stores. In the arrays, the store with the lower id comes first.
#[derive(Debug, Default)]
struct Break {
    /// Whether the messages that each store sends are lost.
    is_lost: [bool; 2],
    /// Each store's first report since the break began.
    alive_at: [Option<MonoTime>; 2],
    /// Since when neither store lists the other.
    unlisted_at: Option<MonoTime>,
}

impl Break {
    fn has_lasted(&self, now: MonoTime) -> bool {
        self.alive_at
            .iter()
            .all(|at| at.is_some_and(|at| now.since(at) >= CONFIRM_AFTER))
    }
}

/// The latest report of each store, and the breaks that follow from them. Both have at most one entry per pair and direction.
#[derive(Debug, Default)]
pub struct LinkStates {
    reports: BTreeMap<u64, BTreeMap<u64, StoreLink>>,
    breaks: BTreeMap<[u64; 2], Break>,
}

impl LinkStates {
    /// Discards what is known of a store that has restarted or was absent. The others missed it for that reason.
    pub fn forget(&mut self, store: u64) {
        self.reports.remove(&store);
        self.breaks.retain(|pair, _| !pair.contains(&store));
    }

    pub fn on_report(&mut self, now: MonoTime, store: u64, links: &[StoreLink]) {
        self.reports
            .insert(store, links.iter().map(|link| (link.store_id, *link)).collect());
        for &other in self.reports.keys().filter(|other| **other != store) {
            let pair @ [low, high] = [store.min(other), store.max(other)];
            let (of_low, of_high) = (self.reports[&low].get(&high), self.reports[&high].get(&low));
            let is_lost = [is_lost(of_low, of_high), is_lost(of_high, of_low)];
            if is_lost.contains(&true) {
                let found = self.breaks.entry(pair).or_default();
                (found.is_lost, found.unlisted_at) = (is_lost, None);
                found.alive_at[usize::from(store == high)].get_or_insert(now);
            } else if let Some(found) = self.breaks.get_mut(&pair) {
                if of_low.or(of_high).is_none() && found.has_lasted(now) {
                    found.unlisted_at.get_or_insert(now);
                } else {
                    self.breaks.remove(&pair);
                }
            }
        }
    }

    /// Returns the breaks of all stages between the stores for which `runs` is true.
    pub fn avoided(&self, now: MonoTime, runs: impl Fn(u64) -> bool) -> BrokenLinks {
        self.select(runs, |found| found.unlisted_at.is_none_or(|at| now.since(at) < REMEMBER_FOR))
    }

    pub fn confirmed(&self, now: MonoTime, runs: impl Fn(u64) -> bool) -> BrokenLinks {
        self.select(runs, |found| found.unlisted_at.is_none() && found.has_lasted(now))
    }

    pub fn report(&self, now: MonoTime, runs: impl Fn(u64) -> bool) -> LinkReport {
        let mut heard_by = BTreeMap::<u64, Vec<u64>>::new();
        for (store, links) in self.reports.iter().filter(|(store, _)| runs(**store)) {
            for link in links.values().filter(|link| !link.is_inbound_broken) {
                let witnesses = heard_by.entry(link.store_id).or_default();
                if witnesses.len() < WITNESSES_MAX {
                    witnesses.push(*store);
                }
            }
        }
        let confirmed = self.confirmed(now, runs);
        LinkReport { confirmed, heard_by }
    }

    fn select(&self, runs: impl Fn(u64) -> bool, counts: impl Fn(&Break) -> bool) -> BrokenLinks {
        let breaks = self
            .breaks
            .iter()
            .filter(|([low, high], found)| counts(found) && runs(*low) && runs(*high));
        let directions = breaks.flat_map(|(&[low, high], found)| [(low, high), (high, low)].into_iter().zip(found.is_lost));
        directions.filter_map(|(link, is_lost)| is_lost.then_some(link)).collect()
    }
}

/// Decides whether messages are lost, from what the sender and the receiver report about each other.
fn is_lost(sender: Option<&StoreLink>, receiver: Option<&StoreLink>) -> bool {
    match (sender, receiver) {
        (Some(sender), Some(receiver)) => sender.is_outbound_broken || receiver.is_inbound_broken,
        // The receiver would list the sender and respond if anything had arrived.
        (Some(sender), None) => sender.is_outbound_broken || sender.is_inbound_broken,
        (None, _) => false,
    }
}
