//! Applies journaled writes, range deletions and updates of breaks to a region that covers all keys.

use engine::kv::feed_state::Change;
use engine::kv::{Observer, memory};
use engine::{Batch, Engine, MemEngine, keys};
use parking_lot::Mutex;
use proto::ferrite_raft::break_update::Action;

use super::*;
use crate::apply::{ApplyTask, Committed};
use crate::command::{encode_feed_state, encode_stamped_changes, stamp_of};
use crate::data::size::{self, Limits};
use crate::log::INITIAL;
use crate::registry::Registry;
use crate::snapshot::MemSnapshots;

const REGION: RegionId = RegionId(1);

#[derive(Default)]
struct Batches(Mutex<Vec<AppliedBatch>>);

impl Observer for Batches {
    fn on_batch(&self, applied: AppliedBatch) {
        self.0.lock().push(applied);
    }

    fn on_reset(&self, _region: RegionId) {}
}

struct Fixture {
    engine: Arc<MemEngine>,
    applier: Applier,
    batches: Arc<Batches>,
}

impl Fixture {
    fn new() -> Fixture {
        let (engine, registry, batches) = (
            Arc::<MemEngine>::default(),
            Arc::<Registry>::default(),
            Arc::<Batches>::default(),
        );
        registry.tap().set_observer(batches.clone());
        registry.tap().set_observed(REGION, true);
        let applier = Applier::new(
            Default::default(),
            memory::region(REGION.0, b"", b""),
            INITIAL,
            engine.clone(),
            Arc::<MemSnapshots>::default(),
            Arc::<engine::staging::MemStaging>::default(),
            registry,
        );
        let mut fixture = Fixture {
            engine,
            applier,
            batches,
        };
        fixture.set_journal("", "", true);
        fixture
    }

    /// Returns the bytes that the entry adds to the region's size.
    fn apply(&mut self, encode: impl FnOnce(RegionEpoch) -> Vec<u8>) -> u64 {
        let entry = Committed {
            index: self.applier.applied().index + 1,
            term: INITIAL.term,
            data: encode(region::epoch(&self.applier.region)).into(),
            ..Committed::default()
        };
        let outcome = self.applier.run(ApplyTask::Entries(vec![entry])).expect("memory");
        outcome.applied.expect("it had entries").put_bytes
    }

    fn set_journal(&mut self, start: &'static str, end: &'static str, enable: bool) {
        let (start, end) = (start.into(), end.into());
        let change = SetJournal {
            start,
            end,
            enable,
            ts: 1,
        };
        self.apply(|epoch| encode_feed_state(epoch, Change::Journal(change), Ts(0)));
    }

    /// Updates all raw keys.
    fn update_breaks(&mut self, action: Action, owner: u64, ts: u64) {
        let update = BreakUpdate {
            action: action.into(),
            raw: true,
            owner,
            ..BreakUpdate::default()
        };
        self.apply(|epoch| encode_feed_state(epoch, Change::Breaks(update), Ts(ts)));
    }

    /// Checks a put with a token as the leader does, and returns its entry.
    fn check_put(&self, key: &'static str, fence_token: u64) -> std::result::Result<Vec<u8>, KvError> {
        let ctx = engine::kv::Context {
            fence_token,
            ..memory::context(REGION.0)
        };
        let (change, stamps) = (put(key, "v"), Vec::from_iter(stamp_of(0..1, Ts(100))));
        let checked_fences = self.applier.registry.tap().check_fences(&ctx, [change.target()])?;
        Ok(encode_stamped_changes(ctx.epoch, vec![change], stamps, checked_fences))
    }

    fn write(&mut self, ts: u64, changes: Vec<Modify>) -> u64 {
        let stamps = Vec::from_iter(stamp_of(0..changes.len(), Ts(ts)));
        self.apply(|epoch| encode_stamped_changes(epoch, changes, stamps, 0))
    }

    fn journaled_keys(&self) -> Vec<Bytes> {
        let (start, end) = journal::engine_range(&Range::default());
        let mut cursor = self.engine.snapshot().cursor(journal::CF, &start, &end).expect("memory");
        let entries = std::iter::from_fn(|| cursor.next().expect("memory"));
        Vec::from_iter(entries.map(|(key, value)| journal::Entry::decode(&key, &value).expect("well-formed").key))
    }
}

fn put(key: &'static str, value: impl Into<Bytes>) -> Modify {
    let (cf, key, value) = (journal::SOURCE_CF, key.into(), value.into());
    Modify::Put { cf, key, value }
}

#[test]
fn a_key_that_a_request_repeats_is_reported_once_with_its_last_value() {
    let mut fixture = Fixture::new();
    fixture.write(10, vec![put("a", "first"), put("a", "last")]);
    let applied = fixture.batches.0.lock().pop().expect("a batch");
    let values = applied.batch.ops().iter().filter_map(|op| match op {
        engine::Op::Put { key, value, .. } if journal::is_entry(key) => journal::Entry::decode(key, value).ok()?.value,
        _ => None,
    });
    assert_eq!(Vec::from_iter(values), ["last"]);
}

#[test]
fn the_journal_counts_towards_the_size_and_splits_its_region() {
    let (mut fixture, mut estimate) = (Fixture::new(), 0);
    for ts in 10..110 {
        let changes = ["a", "b", "c", "d"].map(|key| put(key, vec![0; 1000]));
        estimate += fixture.write(ts, changes.into());
    }
    let limits = Limits {
        bytes: 200_000,
        bytes_max: 300_000,
        keys: u64::MAX,
        keys_max: u64::MAX,
    };
    let measured = size::measure(&*fixture.engine, &fixture.applier.region, &limits).expect("memory");
    assert!(measured.bytes > 400_000 && estimate > 800_000, "{measured:?}, {estimate}");
    let [cut] = &measured.cuts[..] else { panic!("{measured:?}") };
    assert!(cut[..] > b"a"[..] && cut[..] <= b"d"[..], "{cut:?}");
}

#[test]
fn opting_out_deletes_the_journal_of_the_range() {
    let mut fixture = Fixture::new();
    fixture.write(10, ["a", "b", "c"].map(|key| put(key, "v")).into());
    fixture.set_journal("b", "c", false);
    assert_eq!(fixture.journaled_keys(), ["a", "c"]);
}

#[test]
fn a_range_deletion_is_recorded_before_it_removes_anything() {
    let version = keys::data_key(b"a");
    // A crash keeps a prefix of the writes, which is also what a concurrent snapshot sees.
    for kept_writes in 0.. {
        let (mut fixture, mut batch) = (Fixture::new(), Batch::new());
        batch.put(Cf::Write, version.clone(), "record");
        fixture
            .engine
            .write(batch)
            .and_then(|()| fixture.engine.sync())
            .expect("memory");
        let (start, end) = (Bytes::from("a"), Bytes::from("b"));
        let delete = |cf| Modify::DeleteRange {
            cf,
            start: start.clone(),
            end: end.clone(),
        };
        fixture.write(10, Cf::TXN.map(delete).into());
        let snapshot = fixture.engine.crash(kept_writes).snapshot();
        if snapshot.get(Cf::Write, &version).expect("memory").is_none() {
            return assert_eq!(FeedState::read(&*snapshot, REGION).expect("memory").events().len(), 1);
        }
        assert!(kept_writes < 10, "the version is never deleted");
    }
}

#[test]
fn a_write_that_was_checked_against_other_fences_does_not_apply() {
    let mut fixture = Fixture::new();
    let of_application = fixture.check_put("a", 0).expect("there is no fence");
    fixture.update_breaks(Action::Fence, 10, 11);
    fixture.apply(|_| of_application);
    assert_eq!(fixture.check_put("a", 0), Err(KvError::Closed(Box::default())));

    let [in_time, late, very_late] = ["b", "c", "d"].map(|key| fixture.check_put(key, 10).expect("it owns the fence"));
    fixture.apply(|_| in_time);
    fixture.update_breaks(Action::Fence, 20, 21);
    fixture.apply(|_| late);
    fixture.update_breaks(Action::Unfence, 20, 22);
    fixture.apply(|_| very_late);
    assert_eq!(fixture.check_put("e", 10), Err(KvError::FenceLost));

    let after_promotion = fixture.check_put("f", 0).expect("there is no fence");
    fixture.apply(|_| after_promotion);
    assert_eq!(fixture.journaled_keys(), ["b", "f"]);
}

#[test]
fn the_observer_learns_when_a_restore_opens_and_ends_and_gc_drops_it() {
    let mut fixture = Fixture::new();
    fixture.update_breaks(Action::OpenRestore, 10, 11);
    fixture.update_breaks(Action::EndRestore, 10, 12);
    let batches = std::mem::take(&mut *fixture.batches.0.lock());
    let events = batches.iter().flat_map(|applied| &applied.events);
    assert_eq!(
        Vec::from_iter(events.map(|event| (event.is_open, event.ts))),
        [(true, 11), (false, 12)]
    );

    fixture.applier.registry.tap().set_collected(Ts(12));
    fixture.update_breaks(Action::Fence, 20, 21);
    let state = FeedState::read(&*fixture.engine.snapshot(), REGION).expect("memory");
    assert_eq!((state.breaks().count(), state.fences().len()), (0, 1));
}

#[test]
fn the_sweep_learns_of_expiries_and_searches_again_after_a_restart_or_a_promotion() {
    let mut fixture = Fixture::new();
    let registry = fixture.applier.registry.clone();
    let is_due = |seconds: u64| {
        registry
            .tap()
            .expiries()
            .take_due(base::WallTime(seconds * 1000))
            .contains_key(&REGION)
    };
    let commit = |fixture: &mut Fixture, fields: &[u8]| {
        let put = Modify::Put {
            cf: Cf::Write,
            key: "key".into(),
            value: [&b"P\0\0\0\0\0\0\0\x05"[..], fields].concat().into(),
        };
        fixture.applier.add_changes(vec![put]).expect("memory");
        fixture.applier.write_batch().expect("memory");
    };
    commit(&mut fixture, b"v\x01e");
    fixture.applier.load_feed_state().expect("memory");
    assert!(!is_due(1000), "a region without expiries is never searched");

    commit(&mut fixture, b"e\0\0\0\0\0\0\0\x09");
    assert_eq!([8, 9].map(is_due), [false, true]);
    fixture.applier.load_feed_state().expect("memory");
    assert!(is_due(1));
    fixture.update_breaks(Action::Unfence, 20, 21);
    assert!(is_due(1));
}
