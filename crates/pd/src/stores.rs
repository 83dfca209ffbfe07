//! What stores tell of themselves, and whether they still do. Volatile: heartbeats rebuild it.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{MonoTime, StoreId, WallTime};
use proto::metapb::Store;
use proto::pdpb::StoreStats;

use crate::regions::StoreLoad;

/// Heartbeats come every ten seconds: two were missed.
pub const DISCONNECTED_AFTER: Duration = Duration::from_secs(20);
/// Long enough for a machine to reboot, short enough that another failure meanwhile is unlikely.
pub const DOWN_AFTER: Duration = Duration::from_secs(30 * 60);

/// Replaces the address of an [unconfirmed](crate::State::unconfirmed_stores) store. Nothing can listen on port 0, so clients treat
/// the store as down and retry. They would reject an empty address.
pub const UNKNOWN_ADDRESS: &str = "0.0.0.0:0";

/// Whether a store answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    Up,
    /// Silent for a while; may come back.
    Disconnected,
    /// Silent for so long that its peers should be replaced.
    Down,
}

/// All that is known of one store.
#[derive(Clone, Debug, PartialEq)]
pub struct StoreView {
    /// With `last_heartbeat` (nanoseconds since 1970) filled in; until the first, when this member came to lead.
    pub store: Store,
    /// None until its first heartbeat reached this member.
    pub stats: Option<StoreStats>,
    pub liveness: Liveness,
    pub load: StoreLoad,
}

/// A heartbeat, and what the directory of regions knew of the store when it came: only together do they tell what has changed since.
#[derive(Debug)]
pub struct Beat {
    at: MonoTime,
    wall: WallTime,
    pub stats: StoreStats,
    known: StoreLoad,
    /// Bytes of regions that left and still lie on its disk: until compaction comes by, which may be never where nobody writes.
    gone: u64,
}

impl Beat {
    /// Whether the directory knew about as many regions there as the store told of. It may know of more: of a peer before it is made.
    pub fn is_known(&self) -> bool {
        let known = self.known.regions;
        u64::from(self.stats.region_count) <= known + 2 + known / 10
    }

    /// Bytes of its regions, and what others that left still take of its disk.
    pub fn held(&self) -> u64 {
        self.known.bytes + (self.gone as f64 * self.compressed()) as u64
    }

    /// What a byte of a region takes on the disk.
    fn compressed(&self) -> f64 {
        (self.stats.used_size as f64 / (self.known.bytes + self.gone) as f64).min(1.0)
    }

    /// How much of what is gone still lies there when so much of the disk is used.
    fn gone_with(&self, used: u64, left: u64) -> u64 {
        let freed = self.stats.used_size.saturating_sub(used) as f64 / self.compressed();
        (self.gone + left).saturating_sub(freed as u64)
    }
}

/// The last heartbeat of each store.
#[derive(Debug, Default)]
pub struct Beats {
    last: BTreeMap<StoreId, Beat>,
    /// Stores that have not spoken yet are given the benefit of the doubt from here on.
    since: (MonoTime, WallTime),
}

impl Beats {
    pub fn new(now: MonoTime, wall: WallTime) -> Beats {
        Beats {
            last: BTreeMap::new(),
            since: (now, wall),
        }
    }

    /// `left`: bytes of the regions that left the store since its last heartbeat.
    pub fn put(&mut self, now: MonoTime, wall: WallTime, stats: StoreStats, known: StoreLoad, left: u64) {
        let store = StoreId(stats.store_id);
        let beat = Beat {
            at: now,
            wall,
            gone: self.last(store).map_or(0, |last| last.gone_with(stats.used_size, left)),
            stats,
            known,
        };
        self.last.insert(store, beat);
    }

    /// The store's last heartbeat, if one came since this member leads.
    pub fn last(&self, store: StoreId) -> Option<&Beat> {
        self.last.get(&store)
    }

    pub fn liveness(&self, now: MonoTime, store: StoreId, down_after: Duration) -> Liveness {
        match now.since(self.last.get(&store).map_or(self.since.0, |beat| beat.at)) {
            silence if silence >= down_after => Liveness::Down,
            silence if silence >= DISCONNECTED_AFTER => Liveness::Disconnected,
            _ => Liveness::Up,
        }
    }

    pub fn view(&self, now: MonoTime, store: &Store, load: StoreLoad, down_after: Duration) -> StoreView {
        let id = StoreId(store.id);
        let beat = self.last.get(&id);
        let mut store = store.clone();
        let heard = beat.map_or(self.since.1, |beat| beat.wall);
        store.last_heartbeat = (heard.0 as i64).saturating_mul(1_000_000);
        StoreView {
            store,
            stats: beat.map(|beat| beat.stats.clone()),
            liveness: self.liveness(now, id, down_after),
            load,
        }
    }
}
