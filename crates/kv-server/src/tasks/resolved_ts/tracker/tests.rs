//! Tests of the tracker on store 1 of a made-up cluster, in which store 2 leads every region.

use std::convert::Infallible;

use bytes::Bytes;
use proto::ferrite_read::WokenRegions;
use proto::metapb::{Peer, RegionEpoch};

use super::*;

#[derive(Default)]
struct Cluster {
    tracker: Tracker,
    regions: BTreeMap<u64, Region>,
    /// The wake log of each store.
    wakes: [Vec<u64>; 4],
    /// The regions whose leaders are awake, and have applied more than the followers.
    active: BTreeSet<u64>,
    /// The regions with a lock, and the timestamp that it allows.
    locks: BTreeMap<u64, Ts>,
    down: Option<u64>,
    /// The number of regions that listings have read.
    listed: usize,
}

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

impl Cluster {
    /// Region `n` has the keys from `10 * n`. All are asleep at timestamp 1.
    fn new(regions: u64) -> Cluster {
        let mut cluster = Cluster::default();
        (0..regions).for_each(|id| cluster.put(id, 1, 10 * id..10 * id + 10));
        assert_eq!(cluster.pass(1), (regions as usize, 1));
        cluster
    }

    fn put(&mut self, id: u64, version: u64, keys: std::ops::Range<u64>) {
        let peer = |store_id| Peer {
            store_id,
            ..Peer::default()
        };
        let region = Region {
            id,
            start_key: key(keys.start),
            end_key: key(keys.end),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
            peers: (1..=3).map(peer).collect(),
            ..Region::default()
        };
        self.regions.insert(id, region);
    }

    fn respond(&self, store: u64, regions: Vec<u64>) -> ProgressResponse {
        if self.down == Some(store) {
            return ProgressResponse::default();
        }
        let log = &self.wakes[store as usize];
        let report = |region_id| {
            let is_active = store == 2 && self.active.contains(&region_id);
            ReplicaProgress {
                region_id,
                applied: 5 + u64::from(is_active),
                is_leader: store == 2,
                is_hibernating: !is_active,
            }
        };
        let woken = |since: WakeCursor| WokenRegions {
            regions: log[since.sequence as usize..].to_vec(),
        };
        ProgressResponse {
            replicas: regions.into_iter().map(report).collect(),
            cursor: Some(WakeCursor {
                incarnation: store,
                sequence: log.len() as u64,
            }),
            woken: self.tracker.cursor(store).map(woken),
            resolved: Vec::new(),
        }
    }

    /// Runs a pass without asking leaders. Returns the number of regions that it checked, and the store's resolved timestamp.
    fn pass(&mut self, now: u64) -> (usize, u64) {
        let own = self.respond(1, Vec::new());
        let woken = own.woken.as_ref().map(|woken| &woken.regions[..]);
        self.tracker.on_local_wakes(1, own.cursor.expect("it is up"), woken);
        let get = |id| Ok::<_, Infallible>(self.regions.get(&id).cloned());
        let list = || {
            self.listed += self.regions.len();
            Ok(self.regions.values().cloned().collect())
        };
        let Ok(regions) = self.tracker.regions_to_check(get, list);
        let local = |region: Region| Local {
            resolved: ResolvedTs {
                version: version(&region),
                safe_ts: self.locks.get(&region.id).copied().unwrap_or(Ts(now)),
                index: 5,
            },
            has_locks: self.locks.contains_key(&region.id),
            region: Arc::new(region),
        };
        let locals: Vec<Local> = regions.into_iter().map(local).collect();
        let (checked, requests) = (locals.len(), self.tracker.requests(&locals).into_iter());
        let responses = requests
            .map(|(store, regions)| (store, self.respond(store, regions)))
            .collect();
        self.tracker.on_responses(1, Ts(now), locals, responses);
        (checked, self.tracker.resolved().0)
    }

    fn asleep_ranges(&self) -> Vec<(Bytes, Bytes)> {
        let ranges = self.tracker.asleep_ranges().into_iter();
        ranges.map(|range| (range.start, range.end)).collect()
    }
}

#[test]
fn only_a_woken_region_is_checked_and_holds_the_timestamp_back() {
    let mut cluster = Cluster::new(30_000);
    assert_eq!(cluster.pass(2), (0, 2));
    cluster.active.insert(7);
    cluster.wakes[2].push(7);
    assert_eq!([cluster.pass(3), cluster.pass(4)], [(0, 2), (1, 2)]);
    assert_eq!(cluster.asleep_ranges(), [(key(0), key(70)), (key(80), key(300_000))]);
    cluster.tracker.on_resolved(7, Ts(3));
    assert_eq!(cluster.pass(5), (1, 3));
    cluster.active.clear();
    assert_eq!([cluster.pass(6), cluster.pass(7)], [(1, 6), (0, 7)]);
}

#[test]
fn a_hibernated_region_with_a_lock_is_never_asleep() {
    let mut cluster = Cluster::new(3);
    cluster.locks.insert(0, Ts(2));
    cluster.wakes[1].push(0);
    assert_eq!([cluster.pass(5), cluster.pass(6)], [(1, 2), (1, 2)]);
    assert_eq!(cluster.asleep_ranges(), [(key(10), key(30))]);
}

#[test]
fn regions_sleep_again_without_a_failed_follower_but_not_without_their_leader() {
    let mut cluster = Cluster::new(3);
    cluster.down = Some(3);
    assert_eq!([cluster.pass(2), cluster.pass(3), cluster.pass(4)], [(0, 1), (3, 3), (0, 4)]);
    cluster.down = Some(2);
    assert_eq!([cluster.pass(5), cluster.pass(6)], [(0, 4), (3, 4)]);
    assert_eq!(cluster.asleep_ranges(), []);
}

#[test]
fn splits_new_replicas_and_removals_are_noticed() {
    let mut cluster = Cluster::new(3);
    // The snapshot shows the split before the new region is in the wake log.
    cluster.wakes[1].push(1);
    cluster.put(1, 2, 15..20);
    cluster.put(8, 2, 10..15);
    cluster.locks.insert(8, Ts(2));
    assert_eq!(cluster.pass(5), (2, 2));
    cluster.regions.remove(&8);
    assert_eq!(cluster.pass(6), (0, 6));
    cluster.put(9, 1, 50..60);
    cluster.wakes[1].push(9);
    assert_eq!(cluster.pass(7), (1, 7));
    assert_eq!(
        cluster.asleep_ranges(),
        [(key(0), key(10)), (key(15), key(30)), (key(50), key(60))]
    );
}

#[test]
fn splits_merges_and_new_replicas_read_no_idle_region() {
    for regions in [100, 1000] {
        let mut cluster = Cluster::new(regions);
        cluster.listed = 0;
        cluster.put(1, 2, 15..20);
        cluster.put(5000, 2, 10..15);
        cluster.locks.insert(5000, Ts(2));
        cluster.wakes[1].extend([1, 5000]);
        assert_eq!(cluster.pass(5), (2, 2));
        cluster.regions.remove(&5000);
        cluster.put(0, 4, 0..15);
        cluster.put(6000, 1, 60_000..60_010);
        cluster.wakes[1].extend([0, 5000, 6000]);
        assert_eq!([cluster.pass(6), cluster.pass(7)], [(2, 6), (0, 7)]);
        assert_eq!(cluster.listed, 0);
    }
}

#[test]
fn a_region_is_idle_only_if_one_replica_leads_and_all_agree_or_a_majority_hibernates() {
    let peers = (1..=3)
        .map(|store_id| Peer {
            store_id,
            ..Peer::default()
        })
        .collect();
    let region = Region {
        id: 9,
        peers,
        ..Region::default()
    };
    let with_hibernated = |hibernated: u64, replicas: &[(u64, bool)]| {
        let report = |(store, &(applied, is_leader))| {
            (
                (9, store),
                ReplicaProgress {
                    region_id: 9,
                    applied,
                    is_leader,
                    is_hibernating: store <= hibernated,
                },
            )
        };
        activity(&region, 5, &(1..).zip(replicas).map(report).collect())
    };
    let of = |replicas: &[(u64, bool)]| with_hibernated(0, replicas);
    let active = Activity::Active { leader: StoreId(2) };
    assert_eq!(of(&[(5, false), (5, true), (5, false)]), Activity::Idle);
    assert_eq!(of(&[(5, false), (5, false), (5, false)]), Activity::NoLeader);
    assert_eq!(of(&[(5, false), (5, true)]), active);
    assert_eq!(of(&[(5, false), (6, true), (5, true)]), active);
    assert_eq!(of(&[(6, false), (6, true), (6, false)]), active);
    assert_eq!(with_hibernated(2, &[(5, false), (5, true)]), Activity::Idle);
    assert_eq!(with_hibernated(1, &[(5, false), (5, true)]), active);
    assert_eq!(with_hibernated(2, &[(6, false), (6, true)]), active);
    assert_eq!(with_hibernated(2, &[(5, false), (5, false)]), Activity::NoLeader);
}
