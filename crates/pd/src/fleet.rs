//! The stores as schedulers see them: a table that is kept up rather than made anew for every region that reports.
//!
//! What depends on the clock, on people or on a store's own heartbeat is looked at once a second and whenever a store or a setting
//! changes ([`Fleet::renew`]); what changes with a region, for the stores of that region alone ([`Fleet::recount`]).

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, StoreId};
use proto::metapb::{Store, StoreLabel, StoreState};

use crate::operator::Operators;
use crate::pacing::Pacing;
use crate::regions::Directory;
use crate::scheduling::Scheduling;
use crate::settings::Settings;
use crate::stores::{Beat, Beats, Liveness};

/// Peers on their way to one store at a time, unless people say otherwise: each is a raft snapshot.
pub const ARRIVING_MAX: u64 = 4;
/// What a region costs its stores besides its bytes: stores of the same bytes are evened out by number.
pub const REGION_WEIGHT: u64 = 8 << 20;
/// A store takes no further peers when less than this part of its disk is left.
const CLOSED_BELOW: f64 = 0.1;
/// It hands peers to stores with more room when less than this is left: before it is closed.
const SHORT_BELOW: f64 = 0.15;
/// From here on stores are compared by what they weigh alone. So far above that what left a store does not come back with each compaction.
pub const AMPLE_FROM: f64 = 0.25;
/// Between two looks at what the clock changes.
const RENEW: Duration = Duration::from_secs(1);

/// Whether a store with this part of its disk left may relieve one that is short and has that part: else they would swap for ever.
pub fn has_clearly_more(left: f64, of_short: f64) -> bool {
    left >= of_short + 0.05
}

/// The room on a store's disk, by its last heartbeat.
#[derive(Clone, Copy, Debug, Default)]
pub struct Room {
    /// Zero: it was not told.
    pub capacity: u64,
    pub available: u64,
    /// Bytes of regions on it then, as far as was known, and of some that had left.
    pub held: u64,
}

impl Room {
    pub fn of(beat: &Beat) -> Room {
        Room {
            capacity: beat.stats.capacity,
            available: beat.stats.available,
            held: beat.held(),
        }
    }

    /// The part of the disk that is left with so many more bytes on it than then.
    fn left_with(self, more: f64) -> f64 {
        match self.capacity {
            0 => 1.0,
            capacity => (self.available as f64 - more) / capacity as f64,
        }
    }
}

/// A store as schedulers see it.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub store: StoreId,
    pub liveness: Liveness,
    /// How long a peer there must be unreachable before it is replaced.
    pub down_after: Duration,
    /// How many regions have a peer there, what these weigh, and how many are led there, with those on their way counted.
    pub regions: u64,
    pub weight: u64,
    pub leaders: u64,
    /// Peers on their way to it, and how many may be.
    pub arriving: u64,
    pub arriving_max: u64,
    /// None is known while it did not speak since this member leads.
    pub room: Option<Room>,
    /// When it last spoke the directory knew its regions.
    pub is_known: bool,
    /// It is to be emptied.
    pub leaves: bool,
    /// It must not lead: somebody said so, or it is about to stop.
    pub evicts: bool,
    /// It is to lead what it can.
    pub grants: bool,
    /// Where it stands, from the largest unit (a zone) to the smallest (a host), as far as it says; each stands for a value.
    pub location: Vec<u64>,
    pub labels: Arc<[StoreLabel]>,
}

impl Candidate {
    /// Whether a peer there counts.
    pub fn stays(&self) -> bool {
        self.liveness != Liveness::Down && !self.leaves
    }

    /// Whether it may take a further peer at some time.
    pub fn is_open(&self) -> bool {
        self.liveness == Liveness::Up && !self.leaves && self.room.is_some() && !self.is_full()
    }

    /// Whether it said to have so little room that it may refuse raft snapshots.
    pub fn is_full(&self) -> bool {
        self.room.is_some_and(|room| room.left_with(0.0) < CLOSED_BELOW)
    }

    /// Whether it had better hold less.
    pub fn is_short(&self) -> bool {
        self.left_with(0.0) < SHORT_BELOW
    }

    /// Whether a peer of `size` from another store would stay, rather than have to go again for want of room.
    pub fn keeps(&self, size: u64, from: &Candidate) -> bool {
        let left = self.left_with(size as f64);
        left >= SHORT_BELOW || !has_clearly_more(from.left_with(-(size as f64)), left)
    }

    /// The part of its disk that is left with so many more bytes there than now, once it is free of all that left. What is on its way counts
    /// as well, so that no more moves than has to.
    pub fn left_with(&self, more: f64) -> f64 {
        let held = self.weight.saturating_sub(self.regions * REGION_WEIGHT) as f64;
        self.room.map_or(1.0, |room| room.left_with(held - room.held as f64 + more))
    }

    /// The store with the least is the best for a further peer: one with ample room, then the lightest.
    pub fn burden(&self) -> (bool, u64) {
        (self.left_with(0.0) < AMPLE_FROM, self.weight)
    }

    /// Whether it may take a further peer now.
    pub fn takes_peers(&self) -> bool {
        self.is_open() && self.arriving < self.arriving_max
    }

    pub fn may_lead(&self) -> bool {
        self.liveness == Liveness::Up && !self.leaves && !self.evicts
    }
}

/// Stands for the value of a label (FNV-1a): locations are compared for every region that reports.
pub fn location_unit(labels: &[StoreLabel], key: &str) -> Option<u64> {
    let label = labels.iter().find(|label| label.key == key)?;
    let mix = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    Some(label.value.bytes().fold(0xcbf2_9ce4_8422_2325, mix))
}

/// All that the table is made of.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    pub scheduling: &'a Scheduling,
    pub beats: &'a Beats,
    pub regions: &'a Directory,
    pub operators: &'a Operators,
    pub settings: &'a Settings,
    pub pacing: &'a Pacing,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Fleet {
    /// In ascending order of their ids.
    stores: Vec<Candidate>,
    knows_regions: bool,
    least_weight: u64,
    least_leaders: u64,
    renewed: Option<MonoTime>,
}

impl Fleet {
    /// A table that is what it is: for tests, and for questions.
    pub fn of(mut stores: Vec<Candidate>) -> Fleet {
        stores.sort_by_key(|candidate| candidate.store);
        let mut fleet = Fleet {
            stores,
            ..Fleet::default()
        };
        fleet.look();
        fleet
    }

    /// The next look makes the table anew.
    pub fn outdate(&mut self) {
        self.renewed = None;
    }

    /// Makes the table of the stores that were not taken out, if it is time.
    pub fn renew<'a>(&mut self, now: MonoTime, stores: impl Iterator<Item = &'a Store>, sources: Sources<'_>) {
        if self.renewed.is_some_and(|at| now.since(at) < RENEW) {
            return;
        }
        self.renewed = Some(now);
        self.stores.clear();
        for store in stores {
            self.stores.push(candidate(now, store, sources));
            self.count(self.stores.len() - 1, sources);
        }
        self.look();
    }

    /// Counts anew what these stores hold.
    pub fn recount(&mut self, touched: impl Iterator<Item = StoreId>, sources: Sources<'_>) {
        let mut is_other = false;
        for store in touched {
            if let Some(at) = self.place(store) {
                self.count(at, sources);
                is_other = true;
            }
        }
        if is_other {
            self.look();
        }
    }

    /// All stores, in ascending order of their ids.
    pub fn all(&self) -> &[Candidate] {
        &self.stores
    }

    pub fn get(&self, store: StoreId) -> Option<&Candidate> {
        self.place(store).map(|at| &self.stores[at])
    }

    /// Whether leaders are to be on this store (`grant-leader`).
    pub fn grants(&self, store: StoreId) -> bool {
        self.get(store).is_some_and(|store| store.grants)
    }

    /// Whether the directory knew all regions that stores told of. A member that has come to lead hears of regions bit by bit; until
    /// then stores would seem emptier than they are.
    pub fn knows_regions(&self) -> bool {
        self.knows_regions
    }

    /// The least weight of a store that takes peers.
    pub fn least_weight(&self) -> u64 {
        self.least_weight
    }

    /// The fewest leaders of a store that may lead.
    pub fn least_leaders(&self) -> u64 {
        self.least_leaders
    }

    fn place(&self, store: StoreId) -> Option<usize> {
        self.stores.binary_search_by_key(&store, |candidate| candidate.store).ok()
    }

    fn count(&mut self, at: usize, sources: Sources<'_>) {
        let store = &mut self.stores[at];
        let (load, moving) = (sources.regions.load(store.store), sources.operators.moving(store.store));
        store.regions = (load.regions + moving.arriving).saturating_sub(moving.departing);
        let weight = load.bytes + load.regions * REGION_WEIGHT;
        store.weight = (weight + moving.arriving_weight).saturating_sub(moving.departing_weight);
        store.leaders = load.leaders.saturating_add_signed(moving.leading);
        store.arriving = moving.arriving + moving.catching_up;
    }

    /// Looks at all stores for what is asked of them together.
    fn look(&mut self) {
        // One that is gone says no more than it last did.
        let mut speaking = self.stores.iter().filter(|store| store.liveness == Liveness::Up);
        self.knows_regions = speaking.all(|store| store.is_known);
        let (mut weight, mut leaders) = (u64::MAX, u64::MAX);
        for store in &self.stores {
            if store.takes_peers() {
                weight = weight.min(store.weight);
            }
            if store.may_lead() {
                leaders = leaders.min(store.leaders);
            }
        }
        (self.least_weight, self.least_leaders) = (weight, leaders);
    }
}

fn candidate(now: MonoTime, store: &Store, sources: Sources<'_>) -> Candidate {
    let id = StoreId(store.id);
    let beat = sources.beats.last(id);
    Candidate {
        store: id,
        liveness: sources.beats.liveness(now, id, sources.settings.down_after()),
        down_after: sources.settings.down_after(),
        regions: 0,
        weight: 0,
        leaders: 0,
        arriving: 0,
        arriving_max: match sources.pacing.is_exhausted(now, id) {
            true => 0,
            false => sources.scheduling.arriving_max(id).unwrap_or(sources.settings.arriving_max),
        },
        room: beat.map(Room::of),
        is_known: beat.is_some_and(Beat::is_known),
        leaves: store.state() == StoreState::Offline,
        evicts: sources.scheduling.evicts(id) || beat.is_some_and(|beat| beat.stats.is_busy),
        grants: sources.scheduling.grants(id),
        location: sources.scheduling.location(store),
        labels: store.labels.as_slice().into(),
    }
}
