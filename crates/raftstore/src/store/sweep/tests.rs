use std::sync::Arc;

use base::{MonoTime, PeerId, RegionId, StoreId};
use engine::kv::region_range;
use engine::staging::MemStaging;
use engine::{Batch, MemEngine, keys};
use proto::metapb::{Peer, RegionEpoch};

use super::*;
use crate::log::{INITIAL, MemLog};
use crate::region::merge::Merging;
use crate::region::split::Parts;
use crate::registry::Tombstone;
use crate::snapshot::{FileSnapshots, Generate, Key, MemSnapshots, Snapshots};
use crate::store::write_regions;

const KEYS: [&str; 4] = ["a", "g", "m", "t"];

fn region(id: u64, start: &'static str, end: &'static str) -> Region {
    let peer = Peer {
        id: 10 * id,
        store_id: 1,
        ..Peer::default()
    };
    Region {
        id,
        start_key: start.into(),
        end_key: end.into(),
        peers: vec![peer],
        ..Region::default()
    }
}

/// Returns the region as a split or merge leaves it.
fn changed(region: Region) -> Region {
    Region {
        region_epoch: Some(RegionEpoch { conf_ver: 0, version: 1 }),
        ..region
    }
}

fn parts() -> Parts {
    Parts {
        region: changed(region(1, "m", "")),
        children: vec![changed(region(2, "", "m"))],
    }
}

/// Returns where `key` is stored: in each column family of data, and in the journal.
fn places(key: &'static str) -> Vec<(Cf, Bytes)> {
    let in_journal = journal::engine_range(&region_range(&region(0, key, ""))).0;
    let data = Cf::DATA.map(|cf| (cf, keys::data_key(key.as_bytes())));
    data.into_iter().chain([(journal::CF, in_journal)]).collect()
}

/// Starts a store that has `regions`, and data at all of [`KEYS`].
fn start(regions: &[Region]) -> (Store, Arc<MemSnapshots>) {
    let (engine, log) = (Arc::<MemEngine>::default(), Arc::<MemLog>::default());
    let (snapshots, staging) = (Arc::<MemSnapshots>::default(), Arc::<MemStaging>::default());
    write_regions(&*engine, &*log, StoreId(1), regions).expect("memory writes");
    let mut store = Store::new(StoreId(1), Arc::default(), engine, log, snapshots.clone(), staging, 7);
    store.recover(MonoTime(0)).expect("memory reads");
    let mut batch = Batch::new();
    for (cf, key) in KEYS.into_iter().flat_map(places) {
        batch.put(cf, key, "value");
    }
    store.engine.write(batch).expect("memory writes");
    (store, snapshots)
}

/// Runs the sweep for a whole pass, and returns the keys that remain.
fn must_sweep(sweep: &mut Sweep, store: &Store) -> String {
    for _ in 0..2 * PAUSE_CHECKS {
        sweep.check(store).expect("memory writes");
    }
    let remains = |key: &&'static str| {
        let is_stored = |(cf, key): (Cf, Bytes)| store.engine.get(cf, &key).expect("memory reads").is_some();
        let stored: Vec<bool> = places(key).into_iter().map(is_stored).collect();
        assert!(stored.iter().all(|each| *each == stored[0]), "{key} is partly deleted");
        stored[0]
    };
    KEYS.into_iter().filter(remains).collect()
}

#[test]
fn the_sweep_deletes_exactly_the_ranges_without_a_replica() {
    let cases = [
        (vec![region(1, "", "")], "agmt"),
        (vec![region(1, "", "m"), region(2, "m", "")], "agmt"),
        (vec![region(1, "g", "m")], "g"),
        (vec![region(1, "", "g"), region(2, "t", "")], "at"),
    ];
    for (regions, kept) in cases {
        assert_eq!(must_sweep(&mut Sweep::default(), &start(&regions).0), kept);
    }
}

#[test]
fn the_sweep_waits_until_a_smaller_range_is_stored() {
    let ((store, _), mut sweep) = (start(&[region(1, "", "")]), Sweep::default());
    assert_eq!(must_sweep(&mut sweep, &store), "agmt");
    let smaller = region(1, "m", "");
    store.registry.on_installed(&smaller);
    assert_eq!(must_sweep(&mut sweep, &store), "agmt", "a restart would load the old range");
    write_regions(&*store.engine, &*store.log, StoreId(1), &[smaller]).expect("memory writes");
    assert_eq!(must_sweep(&mut sweep, &store), "mt");
}

#[test]
fn the_sweep_spares_new_peers_and_their_snapshots() {
    let ((store, snapshots), mut sweep) = (start(&[region(1, "g", "m")]), Sweep::default());
    let key = Key {
        region: RegionId(2),
        position: INITIAL,
    };
    let job = Generate {
        key,
        region: region(2, "", "g"),
        data: store.engine.snapshot(),
    };
    snapshots.generate(&job).expect("memory writes");
    snapshots.receive(key, snapshots.made(key).expect("just made"));
    assert!(store.registry.try_register(PeerId(30), &region(3, "m", "t")));
    store.registry.hold(RegionId(4), PeerId(40), None);
    assert!(store.registry.reserve(&region(4, "t", ""), INITIAL));
    assert_eq!(must_sweep(&mut sweep, &store), "agmt");

    snapshots.remove(key);
    assert_eq!(must_sweep(&mut sweep, &store), "gmt");
    store.registry.release(RegionId(4), INITIAL);
    assert_eq!(must_sweep(&mut sweep, &store), "gm");
    store.registry.free(RegionId(3));
    assert_eq!(must_sweep(&mut sweep, &store), "g");
}

#[test]
fn the_sweep_spares_a_range_that_is_taken_during_its_pass() {
    let ((store, _), mut sweep) = (start(&[region(1, "", "g")]), Sweep::default());
    sweep.maybe_start_pass(&store);
    assert!(store.registry.try_register(PeerId(20), &region(2, "m", "t")));
    assert_eq!(must_sweep(&mut sweep, &store), "am");
}

/// The applier has split the region, and the peer has not learned of it yet.
#[test]
fn the_sweep_spares_a_range_that_a_follower_may_still_read() {
    let ((store, _), mut sweep) = (start(&[region(1, "", "")]), Sweep::default());
    let parts = parts();
    let removed = Tombstone {
        peer: PeerId(20),
        ..Tombstone::default()
    };
    store.registry.restore_tombstone(RegionId(2), removed);
    let (created, ()) = store.registry.split(&parts, &parts.region.peers[0], |_| ());
    assert!(created.is_empty());
    write_regions(&*store.engine, &*store.log, StoreId(1), std::slice::from_ref(&parts.region)).expect("memory writes");
    store.registry.on_region_changed(&parts.region);
    store.registry.on_peer_updated(&region(1, "", ""));
    assert_eq!(must_sweep(&mut sweep, &store), "agmt");
    store.registry.on_peer_updated(&parts.region);
    assert_eq!(must_sweep(&mut sweep, &store), "mt");
}

#[test]
fn a_destroyed_child_leaves_its_data_while_the_parent_may_read_it() {
    let ((store, _), mut sweep) = (start(&[region(1, "", "")]), Sweep::default());
    let parts = parts();
    store.registry.split(&parts, &parts.region.peers[0], |_| ());
    write_regions(&*store.engine, &*store.log, StoreId(1), std::slice::from_ref(&parts.region)).expect("memory writes");
    store.destroy(&parts.children[0], PeerId(20)).expect("memory writes");
    assert_eq!(must_sweep(&mut sweep, &store), "agmt");
    store.registry.on_peer_updated(&parts.region);
    assert_eq!(must_sweep(&mut sweep, &store), "mt");
}

/// The source's peer never learns of its prepare entry.
#[test]
fn a_destroyed_merge_target_leaves_the_data_that_the_source_may_read() {
    let ((store, _), mut sweep) = (start(&[region(1, "", "m"), region(2, "m", "")]), Sweep::default());
    let (source, merged) = (RegionId(2), changed(region(1, "", "")));
    store.registry.set_merging(source, Some(Merging::default()));
    assert_eq!(store.registry.merge(source, &merged, |_| ()), Some(()));
    store.destroy(&merged, PeerId(10)).expect("memory writes");
    assert_eq!(must_sweep(&mut sweep, &store), "mt");
    store.end_merged(source).expect("memory writes");
    assert_eq!(must_sweep(&mut sweep, &store), "");
}

#[test]
fn an_owner_on_disk_protects_only_its_own_range() {
    let ((store, _), mut sweep) = (start(&[region(1, "", "g")]), Sweep::default());
    write_regions(&*store.engine, &*store.log, StoreId(1), &[region(2, "m", "t")]).expect("memory writes");
    assert_eq!(must_sweep(&mut sweep, &store), "am");
}

#[test]
fn the_sweep_deletes_nothing_while_a_check_fails() {
    let ((mut store, _), mut sweep) = (start(&[region(1, "g", "m")]), Sweep::default());
    let parent = tempfile::tempdir().expect("a temporary directory");
    let dir = parent.path().join("snap");
    store.snapshots = Arc::new(FileSnapshots::open(&dir).expect("a new directory"));
    let mut must_skip = || {
        assert_eq!(must_sweep(&mut sweep, &store), "agmt");
        sweep.take_obstacle().expect("the sweep reports why")
    };

    std::fs::remove_dir(&dir).expect("it is empty");
    assert!(matches!(must_skip(), Obstacle::Listing(_)));
    std::fs::create_dir(&dir).expect("create");

    let file = dir.join("got-2-5-5.snap");
    std::fs::write(&file, "not a snapshot").expect("write");
    assert!(matches!(must_skip(), Obstacle::Records(Error::Snapshot { .. })));
    std::fs::remove_file(&file).expect("remove");

    let (state, mut garble, mut repair) = (keys::region_state(RegionId(2)), Batch::new(), Batch::new());
    garble.put(Cf::Local, state.clone(), vec![0xff_u8]);
    store.engine.write(garble).expect("memory writes");
    assert!(matches!(must_skip(), Obstacle::Records(Error::Decode { .. })));
    repair.delete(Cf::Local, state);
    store.engine.write(repair).expect("memory writes");

    assert_eq!(must_sweep(&mut sweep, &store), "g");
}
