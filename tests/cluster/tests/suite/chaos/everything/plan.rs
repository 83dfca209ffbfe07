//! Decides from a seed which faults happen, where and when. It performs no I/O and reads no clock.
//!
//! A run is a sequence of rounds. A round has as many *victims* as a quorum can lose. Each victim has one fault that lasts until
//! the end of the round, and shorter ones on top of it. An *outage* can also take PD or all stores away, but it damages no data.
//!
//! ```text
//! store 2    HungEngine ───────────────────────────────────────
//! store 2          Partition ────────      OldCopy ──
//! PD                                Kill ──
//! majority   ───────────────────────       ────────────────────
//! ```

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

/// The node of PD's first member, whose faults hit all members. The stores follow it, and then the other members.
pub const PD: usize = 0;
/// A lasting fault that is alone for this long exceeds the limit on unavailability, so the cluster must recover by itself.
const ALONE_MS: u64 = 16_000;
/// The lasting faults of a long round begin within this time.
const ONSET_MS_MAX: u64 = 5000;
/// When a victim is killed whose Raft log has hung since the round began. It still leads, and has applied ahead of its log.
const EARLY_KILL_MS: Range<u64> = 2000..2500;
const SHORT_ROUND_MS: u64 = 24_000;
/// Even after TCP's backoff, no request that a round delays is older than the model allows.
const LONG_ROUND_MS: RangeInclusive<u64> = 30_000..=45_000;
/// Exceeds the time that the status has to report failing requests.
const ALL_DISKS_MS: RangeInclusive<u64> = 26_000..=30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    Kill,
    Pause,
    /// Half of `server.disk-reserve` is free.
    AlmostFull,
    /// Every free block is taken, including those that the store frees.
    Full,
    SlowLog,
    SlowEngine,
    HungLog,
    HungEngine,
    /// The store reaches PD and clients, but no other store.
    Partition,
    /// The store reaches nothing.
    Isolation,
    /// Some of the directed links between the store and the other nodes are broken.
    BrokenLinks,
    /// Nothing reaches the store's port, but the connections that it opens work.
    Firewall,
    /// The store is cut off from the member that leads PD when the fault begins.
    PdLeaderLink,
    /// The store is killed, and stays down until the others have written more than their Raft logs may keep. That can outlast the
    /// round's other faults.
    LongOutage,
    /// An SST has a flipped bit from the start of the round.
    BitFlip,
    /// The store is killed, and restarts on a copy of its data from before the round.
    OldCopy,
}

impl Fault {
    /// The faults that leave the data intact, and can have any length.
    pub const TRANSIENT: [Fault; 13] = [
        Fault::Kill,
        Fault::Pause,
        Fault::AlmostFull,
        Fault::Full,
        Fault::SlowLog,
        Fault::SlowEngine,
        Fault::HungLog,
        Fault::HungEngine,
        Fault::Partition,
        Fault::Isolation,
        Fault::BrokenLinks,
        Fault::Firewall,
        Fault::PdLeaderLink,
    ];

    /// The reason that `ferrite ctl status` must give for a store that has only this fault.
    pub fn status_code(self) -> Option<&'static str> {
        match self {
            Fault::Kill | Fault::Pause | Fault::Isolation | Fault::LongOutage => Some("store_down"),
            Fault::AlmostFull | Fault::Full => Some("disk_full"),
            Fault::SlowLog | Fault::SlowEngine => Some("disk_slow"),
            Fault::HungLog | Fault::HungEngine => Some("disk_hung"),
            Fault::Firewall => Some("link_broken"),
            Fault::Partition | Fault::BrokenLinks | Fault::PdLeaderLink | Fault::BitFlip | Fault::OldCopy => None,
        }
    }
}

/// The faults at one moment, each with its node.
pub type Active = BTreeSet<(usize, Fault)>;

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub stores: usize,
    pub replicas: usize,
    /// The number of PD members.
    pub members: usize,
}

impl Shape {
    pub fn store_nodes(self) -> RangeInclusive<usize> {
        1..=self.stores
    }

    pub fn pd_nodes(self) -> impl Iterator<Item = usize> {
        std::iter::once(PD).chain(self.stores + 1..self.stores + self.members)
    }

    /// Returns whether PD is healthy, and a majority of the replicas of any region is too.
    pub fn has_majority(self, active: &Active) -> bool {
        let sick: BTreeSet<usize> = active.iter().map(|(node, _)| *node).collect();
        !sick.contains(&PD) && sick.len() <= self.victims()
    }

    fn victims(self) -> usize {
        self.replicas / 2
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Episode {
    node: usize,
    fault: Fault,
    /// From the start of the round.
    span_ms: Range<u64>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Round(Vec<Episode>);

impl Round {
    /// Returns each millisecond at which a fault begins or ends, with the faults from then on. The last entry has none.
    pub fn changes(&self) -> Vec<(u64, Active)> {
        let moments: BTreeSet<u64> = self.0.iter().flat_map(|it| [it.span_ms.start, it.span_ms.end]).collect();
        moments.into_iter().map(|ms| (ms, self.active_at(ms))).collect()
    }

    /// Returns the moment at which the lasting faults have all been alone for [`ALONE_MS`], if no other fault comes first.
    pub fn alone_until(&self) -> Option<u64> {
        let end = self.0.iter().map(|it| it.span_ms.end).max()?;
        let is_lasting = |it: &&Episode| it.span_ms.start < ONSET_MS_MAX && it.span_ms.end == end;
        let (lasting, others): (Vec<&Episode>, Vec<&Episode>) = self.0.iter().partition(is_lasting);
        let moment = lasting.iter().map(|it| it.span_ms.start).max()? + ALONE_MS;
        others.iter().all(|it| it.span_ms.start >= moment).then_some(moment)
    }

    pub fn nodes_with(&self, fault: Fault) -> Vec<usize> {
        self.0.iter().filter(|it| it.fault == fault).map(|it| it.node).collect()
    }

    fn active_at(&self, ms: u64) -> Active {
        let episodes = self.0.iter().filter(|it| it.span_ms.contains(&ms));
        episodes.map(|it| (it.node, it.fault)).collect()
    }

    fn add(&mut self, nodes: impl IntoIterator<Item = usize>, fault: Fault, span_ms: Range<u64>) {
        self.0.extend(nodes.into_iter().map(|node| Episode {
            node,
            fault,
            span_ms: span_ms.clone(),
        }));
    }
}

pub struct Plan {
    shape: Shape,
    /// The transient faults that this machine can inject.
    supported: Vec<Fault>,
    /// The lasting faults of the next victims. Each fault has its turn before any repeats.
    upcoming: Vec<Fault>,
    random: StdRng,
}

impl Plan {
    pub fn new(seed: u64, shape: Shape, supported: Vec<Fault>) -> Plan {
        Plan {
            shape,
            supported,
            upcoming: Vec::new(),
            random: StdRng::seed_from_u64(seed),
        }
    }

    /// Makes the faults with these comma-separated names the next lasting ones. Returns `None` if one is not supported.
    pub fn begin_with(&mut self, names: &str) -> Option<()> {
        let find = |name| self.lasting().find(|fault| format!("{fault:?}") == name);
        self.upcoming = names.rsplit(',').map(find).collect::<Option<_>>()?;
        Some(())
    }

    /// Returns the only round of a short run. It has every fault but [`Fault::OldCopy`] and [`Fault::LongOutage`], which take long.
    pub fn short_round(&mut self) -> Round {
        let victim = self.random.random_range(self.shape.store_nodes());
        // Other short tests cover a store that is dead or unreachable.
        let mut candidates = vec![Fault::AlmostFull, Fault::HungLog, Fault::HungEngine, Fault::Partition];
        candidates.retain(|fault| self.supported.contains(fault));
        let lasting = *candidates.choose(&mut self.random).expect("any machine can delay syncs");

        let mut round = Round::default();
        round.add([victim], lasting, 0..SHORT_ROUND_MS);
        round.add([victim], Fault::BitFlip, 0..SHORT_ROUND_MS);
        let late = ALONE_MS..SHORT_ROUND_MS;
        for fault in self.supported.clone().into_iter().filter(|fault| *fault != lasting) {
            round.add([victim], fault, self.span(&late, 1000..=4000));
        }
        round.add([PD], Fault::Kill, self.span(&late, 100..=2000));
        round.add(PD..=self.shape.stores, Fault::Kill, self.span(&late, 100..=2000));
        round
    }

    /// Returns the next round of a campaign.
    pub fn long_round(&mut self) -> Round {
        let end = self.random.random_range(LONG_ROUND_MS);
        // A kill can do what the cluster should have done by itself, so half of the rounds begin with the lasting faults alone.
        let start = [0, ONSET_MS_MAX + ALONE_MS][self.random.random_range(0..2)];
        let window = start..end;
        let mut stores: Vec<usize> = self.shape.store_nodes().collect();
        stores.shuffle(&mut self.random);

        let mut round = Round::default();
        for &victim in &stores[..self.shape.victims()] {
            let is_killed_early = start == 0 && self.random.random_ratio(2, 3);
            let onset_min = if is_killed_early { EARLY_KILL_MS.end } else { 0 };
            let onset = self.random.random_range(onset_min..ONSET_MS_MAX);
            round.add([victim], self.next_lasting(), onset..end);
            if is_killed_early {
                round.add([victim], Fault::HungLog, 0..EARLY_KILL_MS.end);
                round.add([victim], Fault::Kill, EARLY_KILL_MS);
            }
            for _ in 0..self.random.random_range(1..=3) {
                let fault = *self.supported.choose(&mut self.random).expect("any machine can kill");
                round.add([victim], fault, self.span(&window, 500..=15_000));
            }
            match self.random.random_range(0..3) {
                0 => round.add([victim], Fault::BitFlip, 0..end),
                1 => round.add([victim], Fault::OldCopy, self.span(&window, 100..=3000)),
                _ => {}
            }
        }
        self.maybe_add_outage(&mut round, &window);
        round
    }

    fn maybe_add_outage(&mut self, round: &mut Round, window: &Range<u64>) {
        match self.random.random_range(0..8) {
            0 => round.add([PD], Fault::Kill, self.span(window, 100..=5000)),
            1 => round.add([PD], Fault::Pause, self.span(window, 500..=5000)),
            2 | 3 => round.add(PD..=self.shape.stores, Fault::Kill, self.span(window, 100..=3000)),
            4 => {
                let fault = [Fault::HungLog, Fault::HungEngine, Fault::SlowLog][self.random.random_range(0..3)];
                round.add(self.shape.store_nodes(), fault, self.span(&(0..window.end), ALL_DISKS_MS));
            }
            _ => {}
        }
    }

    fn lasting(&self) -> impl Iterator<Item = Fault> {
        self.supported.iter().copied().chain([Fault::LongOutage])
    }

    fn next_lasting(&mut self) -> Fault {
        if self.upcoming.is_empty() {
            self.upcoming = self.lasting().collect();
            self.upcoming.shuffle(&mut self.random);
        }
        self.upcoming.pop().expect("any machine can kill")
    }

    /// Returns a random part of `window`.
    fn span(&mut self, window: &Range<u64>, length_ms: RangeInclusive<u64>) -> Range<u64> {
        let length = self.random.random_range(length_ms).min(window.end - window.start);
        let start = self.random.random_range(window.start..=window.end - length);
        start..start + length
    }
}
