//! Models of writers and readers that share a memtable.

use std::ops::Bound::Unbounded;
use std::sync::Arc;

use base::RegionId;
use sync::model::{self, spawn};

use super::Visible;
use crate::dead_ranges::{DeadRanges, Kind, Moment, Stretch};
use crate::kv::{AppliedBatch, Observer, Tap};
use crate::lsm::memtable::Memory;
use crate::lsm::record::Body;
use crate::{Batch, Cf};

const CF: Cf = Cf::Default;
const REGION: RegionId = RegionId(1);

/// What a write passes through after the log.
struct Store {
    memory: Memory,
    dead_ranges: DeadRanges,
    visible: Visible,
    tap: Tap,
}

struct Feed;

impl Store {
    fn new() -> Arc<Store> {
        Arc::new(Store {
            memory: Memory::new(1),
            dead_ranges: DeadRanges::default(),
            visible: Visible::new(1),
            tap: Tap::default(),
        })
    }

    fn spawn<T: Send + 'static>(self: &Arc<Store>, work: fn(&Store) -> T) -> model::Thread<T> {
        let store = self.clone();
        spawn(move || work(&store))
    }

    /// Puts one new key between `a` and `z`.
    fn write(&self, seqno: u64) {
        let mut batch = Batch::new();
        batch.put(CF, format!("m{seqno}"), "value");
        self.memory.insert(seqno, batch.ops(), &Body::encode(batch.ops()));
        self.dead_ranges.on_write(batch.ops());
        self.visible.publish(seqno);
    }

    fn scans_all_visible_keys(&self) -> bool {
        let end = self.visible.end();
        self.memory.active[CF as usize].walk([Unbounded; 2], end, true).count() as u64 == end - 1
    }

    /// Reports a stretch without keys of a scan at `seqno`, and returns whether the scan may skip what follows.
    fn pass(&self, seqno: u64, from: Option<&[u8]>, to: &[u8]) -> bool {
        let stretch = Stretch {
            from,
            to,
            forward: true,
            floor: 0,
            ts: 0,
        };
        let (kind, moment) = (Kind::Tombstones(CF), Moment { seqno, generation: 0 });
        let is_unchanged = |span: &_| self.memory.is_unchanged_since(CF, span, seqno);
        self.dead_ranges.pass(kind, &stretch, moment, is_unchanged).is_some()
    }
}

impl Observer for Feed {
    fn on_batch(&self, _: AppliedBatch) {}
    fn on_reset(&self, _: RegionId) {}
}

#[test]
fn concurrent_scans_of_the_memtable_find_a_visible_batch() {
    model::must_hold_unless_relaxed("lsm/visible.rs", || {
        let store = Store::new();
        let scans = [(); 2].map(|()| store.spawn(Store::scans_all_visible_keys));
        store.write(1);
        scans.map(model::Thread::join) == [true; 2]
    });
}

#[test]
fn a_writer_that_overtakes_another_is_woken_and_finds_both_batches() {
    model::must_hold(|| {
        let store = Store::new();
        let first = store.spawn(|store| store.write(1));
        store.write(2);
        let holds = store.visible.end() == 3 && store.scans_all_visible_keys();
        first.join();
        holds
    });
}

#[test]
fn a_dead_range_never_hides_a_concurrent_put() {
    model::must_hold_unless_relaxed("dead_ranges.rs", || {
        let store = Store::new();
        let writer = store.spawn(|store| store.write(1));
        store.pass(1, Some(b"a"), b"z");
        writer.join();
        !store.pass(2, None, b"m1")
    });
}

#[test]
fn a_new_feed_gets_a_batch_from_its_snapshot_or_from_the_applier() {
    model::must_hold_unless_relaxed("kv/tap.rs", || {
        let store = Store::new();
        store.tap.set_observer(Arc::new(Feed));
        let applier = store.spawn(|store| {
            store.write(1);
            store.tap.observer_of(REGION).is_some()
        });
        store.tap.set_observed(REGION, true);
        let is_in_snapshot = store.visible.end() > 1;
        applier.join() || is_in_snapshot
    });
}
