//! Finds data that a store keeps outside its replicas. It does not ask the registry, on which the sweep relies.

use bytes::Bytes;
use engine::kv::{journal, region_range};
use engine::{Cf, keys};
use proto::metapb::Region;
use raftstore::snapshot::Snapshots;

use super::World;
use crate::store::Store;

type EngineRange = (Bytes, Bytes);

impl World {
    /// Describes a pair on a running store that none of its replicas or received Raft snapshots covers.
    pub fn unowned_data(&self) -> Option<String> {
        self.stores.keys().find_map(|&id| {
            let (cf, key) = first_unowned(self.running(id)?)?;
            Some(format!("store {id} did not delete the unowned key {key:?} of {cf:?}"))
        })
    }
}

fn first_unowned(store: &Store) -> Option<(Cf, Bytes)> {
    let (data, owners) = (store.data().engine.snapshot(), owners(store));
    let first = |cf: Cf, (start, end): &EngineRange| {
        let pair = data.cursor(cf, start, end).and_then(|mut cursor| cursor.next());
        pair.expect("reads do not fail").map(|(key, _)| (cf, key))
    };
    let data_gaps = gaps(&owners, |region| {
        (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key))
    });
    let journal_gaps = gaps(&owners, |region| journal::engine_range(&region_range(region)));
    let first_in_data = |gap: &EngineRange| Cf::DATA.into_iter().find_map(|cf| first(cf, gap));
    let found = data_gaps.iter().find_map(first_in_data);
    found.or_else(|| journal_gaps.iter().find_map(|gap| first(journal::CF, gap)))
}

fn owners(store: &Store) -> Vec<Region> {
    let snapshots = &store.data().snapshots;
    let received = snapshots.received().expect("memory can be listed").into_iter();
    let mut owners: Vec<Region> = received.map(|key| snapshots.region(key).expect("it was listed")).collect();
    let replicas = store.peers().filter_map(|peer| store.region(peer.region_id()));
    // An uninitialized replica has no members, and no range yet.
    owners.extend(replicas.filter(|region| !region.peers.is_empty()).cloned());
    owners
}

/// Returns the ranges outside `owners`, in the part of the engine to which `range_of` maps regions.
fn gaps(owners: &[Region], range_of: fn(&Region) -> EngineRange) -> Vec<EngineRange> {
    let (mut next, last) = range_of(&Region::default());
    let mut owned: Vec<EngineRange> = owners.iter().map(range_of).collect();
    owned.sort();
    owned.push((last.clone(), last));
    let mut gaps = Vec::new();
    for (start, end) in owned {
        if next < start {
            gaps.push((next.clone(), start));
        }
        next = next.max(end);
    }
    gaps
}
