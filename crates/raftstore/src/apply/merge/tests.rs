//! Applies merges of two adjacent regions on one store, entry by entry.

use std::sync::Arc;

use base::PeerId;
use bytes::Bytes;
use engine::kv::{Error as KvError, Modify};
use engine::{Engine, Fault, MemEngine};
use proto::metapb::{Peer, RegionEpoch};

use super::*;
use crate::command::{ConfKind, ConfOne, encode_changes};
use crate::log::INITIAL;
use crate::region::merge::merging_of;
use crate::region::split::{self, SplitOne};
use crate::registry::Registry;
use crate::snapshot::{MemSnapshots, Snapshots};

const TARGET: RegionId = RegionId(1);
const SOURCE: RegionId = RegionId(2);
const TERM: u64 = 6;
const ME: u64 = 3;

/// Returns an epoch with this version. These tests never change the membership.
fn epoch(version: u64) -> RegionEpoch {
    RegionEpoch { conf_ver: 1, version }
}

fn peer(region: RegionId) -> Peer {
    Peer {
        id: 10 * region.0,
        store_id: ME,
        ..Peer::default()
    }
}

fn region(id: RegionId, start: &'static str, end: &'static str) -> Region {
    Region {
        id: id.0,
        start_key: start.into(),
        end_key: end.into(),
        region_epoch: Some(epoch(1)),
        peers: vec![peer(id)],
        ..Region::default()
    }
}

/// A store with the target `["", "m")` and the source `["m", "")`, both at version 1.
struct Store {
    engine: Arc<MemEngine>,
    snapshots: Arc<MemSnapshots>,
    registry: Arc<Registry>,
    target: Applier,
    source: Applier,
}

impl Store {
    fn new() -> Store {
        let (engine, snapshots) = (Arc::<MemEngine>::default(), Arc::<MemSnapshots>::default());
        let registry = Arc::<Registry>::default();
        let applier = |region: Region| {
            let id = RegionId(region.id);
            registry.hold(id, PeerId(peer(id).id), Some(region.clone()));
            Applier::new(
                peer(id),
                region,
                INITIAL,
                engine.clone(),
                snapshots.clone(),
                Arc::<engine::staging::MemStaging>::default(),
                registry.clone(),
            )
        };
        let (target, source) = (applier(region(TARGET, "", "m")), applier(region(SOURCE, "m", "")));
        Store {
            engine,
            snapshots,
            registry,
            target,
            source,
        }
    }

    fn holds(&self, key: &str) -> bool {
        let found = self.engine.get(Cf::Default, &keys::data_key(key.as_bytes()));
        found.expect("memory reads").is_some()
    }

    /// Prepares the source to merge into the target at its initial epoch.
    fn prepare(&mut self) -> Outcome {
        apply(&mut self.source, merge::encode_prepare(epoch(1), region(TARGET, "", "m")))
    }

    fn commit(&mut self) -> Outcome {
        apply(&mut self.target, commit(PREPARED))
    }
}

fn state(engine: &MemEngine, region: RegionId) -> RegionState {
    let found = engine.get(Cf::Local, &keys::region_state(region)).expect("memory reads");
    found.map_or_else(RegionState::default, |bytes| {
        RegionState::decode(bytes).expect("the record is valid")
    })
}

fn run(applier: &mut Applier, task: ApplyTask) -> Outcome {
    applier.run(task).expect("memory writes")
}

fn next(applier: &Applier, data: Vec<u8>) -> Committed {
    Committed {
        index: applier.applied().index + 1,
        term: TERM,
        data: data.into(),
        // The context only makes the applier check whether the entry is a commit.
        context: Bytes::from_static(merge::COMMIT_CONTEXT),
        replies: vec![Box::new(|_| ())],
        admin: Some(Box::new(|_| ())),
        ..Committed::default()
    }
}

fn apply(applier: &mut Applier, data: Vec<u8>) -> Outcome {
    let entry = next(applier, data);
    run(applier, ApplyTask::Entries(vec![entry]))
}

/// Encodes a write under this region version.
fn put(version: u64, key: &str) -> Vec<u8> {
    let change = Modify::Put {
        cf: Cf::Default,
        key: key.to_owned().into(),
        value: "v".into(),
    };
    encode_changes(epoch(version), vec![change])
}

/// The position of the first entry after a region's initial state.
const PREPARED: LogPosition = LogPosition {
    index: INITIAL.index + 1,
    term: TERM,
};

/// Encodes the commit of a merge that was prepared at `at`.
fn commit(at: LogPosition) -> Vec<u8> {
    let target = region(TARGET, "", "m");
    let source = merge::prepare(&region(SOURCE, "m", ""), epoch(1), &target).expect("neighbours");
    let source = MergeSource {
        region: Some(source),
        index: at.index,
        term: at.term,
    };
    merge::encode_commit(epoch(1), source)
}

fn written(outcome: &Outcome) -> std::result::Result<(), KvError> {
    outcome.write_results[0].result.clone()
}

fn done(outcome: &Outcome) -> std::result::Result<(), AdminError> {
    outcome.admin_results[0].1.clone()
}

#[test]
fn prepared_source_is_merged_into_target() {
    let mut store = Store::new();
    let prepared = store.prepare();
    assert_eq!((done(&prepared), prepared.wakes), (Ok(()), Some(TARGET)));
    let merging = merging_of(&state(&store.engine, SOURCE)).expect("the prepared merge is stored");
    assert_eq!((merging.target.id, merging.at), (TARGET.0, PREPARED));

    let outcome = store.commit();
    assert_eq!((outcome.merged, outcome.waits), (vec![SOURCE], None));
    let whole = store.target.region().clone();
    assert_eq!((&whole.start_key[..], &whole.end_key[..]), (&b""[..], &b""[..]));
    assert_eq!(whole.region_epoch, Some(epoch(3)), "above both");
    assert!(written(&apply(&mut store.target, put(3, "x"))).is_ok() && store.holds("x"));
}

/// A replica that catches up applies many entries in one task.
#[test]
fn one_task_reports_the_sources_of_all_its_merges() {
    let mut store = Store::new();
    assert!(done(&store.prepare()).is_ok());
    // A second source, whose prepare records the target as it is after the first merge.
    let (id, mut whole) = (RegionId(3), region(TARGET, "b", ""));
    whole.region_epoch = Some(epoch(3));
    store.target.region.start_key = "b".into();
    let left = merge::prepare(&region(id, "", "b"), epoch(1), &whole).expect("neighbours");
    store.registry.hold(id, PeerId(peer(id).id), Some(left.clone()));
    let (target, at) = (whole, PREPARED);
    store.registry.set_merging(id, Some(Merging { target, at }));

    let source = MergeSource {
        region: Some(left),
        index: at.index,
        term: at.term,
    };
    let first = next(&store.target, commit(PREPARED));
    let second = Committed {
        index: first.index + 1,
        ..next(&store.target, merge::encode_commit(epoch(3), source))
    };
    let outcome = run(&mut store.target, ApplyTask::Entries(vec![first, second]));
    assert_eq!(outcome.merged, [SOURCE, id]);
}

/// The process crashes before or after the merge batch reaches the disk.
#[test]
fn range_has_one_owner_after_any_crash() {
    for (kept, owner) in [(0, SOURCE), (1, SOURCE), (2, TARGET)] {
        let mut store = Store::new();
        assert!(done(&store.prepare()).is_ok());
        store.engine.sync().expect("memory writes");
        store.engine.inject(Fault::Sync);
        let entry = next(&store.target, commit(PREPARED));
        assert!(
            store.target.run(ApplyTask::Entries(vec![entry])).is_err(),
            "the source's log must not be deleted"
        );
        assert_eq!(store.engine.unsynced(), 2, "what was applied before, and the merge");
        let found = store.engine.crash(kept);
        let (source, target) = (state(&found, SOURCE), state(&found, TARGET));
        match owner {
            SOURCE => assert_eq!((source.state(), target.region), (region_state::State::Merging, None)),
            _ => {
                assert_eq!(
                    (source.state(), source.merged_into),
                    (region_state::State::Tombstone, TARGET.0)
                );
                assert_eq!(target.region.map(|region| region.end_key), Some(Bytes::new()));
                let applied = found.get(Cf::Local, &keys::apply_state(SOURCE));
                assert_eq!(applied.expect("memory reads"), None);
            }
        }
    }
}

#[test]
fn target_waits_for_source_to_apply_prepare() {
    let mut store = Store::new();
    let first = INITIAL.index + 1;
    let entries = [put(1, "a"), commit(PREPARED), put(3, "x")];
    let entries = entries.into_iter().zip(first..).map(|(data, index)| Committed {
        index,
        ..next(&store.target, data)
    });
    let entries = entries.collect();
    let outcome = run(&mut store.target, ApplyTask::Entries(entries));
    let wait = Wait {
        source: SOURCE,
        at: PREPARED,
        is_gone: false,
    };
    assert_eq!(outcome.waits, Some(wait));
    assert_eq!(outcome.applied.map(|applied| applied.position.index), Some(first));
    let later = Committed {
        index: first + 3,
        ..next(&store.target, put(3, "y"))
    };
    let held = run(&mut store.target, ApplyTask::Entries(vec![later]));
    assert!(held.applied.is_none() && held.write_results.is_empty());
    assert!(store.holds("a") && !store.holds("x") && !store.holds("y"));

    assert_eq!(store.prepare().wakes, Some(TARGET));
    let resumed = run(&mut store.target, ApplyTask::Resume).resumed;
    let merged: Vec<_> = resumed
        .into_iter()
        .flat_map(|task| run(&mut store.target, task).merged)
        .collect();
    assert_eq!(merged, [SOURCE]);
    assert_eq!(store.target.applied().index, first + 3);
    assert!(store.holds("x") && store.holds("y"));
}

/// Other stores have finished the merge, and this store has destroyed its source replica to accept the target's snapshot.
#[test]
fn target_without_source_installs_snapshot() {
    let mut other = Store::new();
    assert!(written(&apply(&mut other.source, put(1, "x"))).is_ok());
    assert!(done(&other.prepare()).is_ok());
    let at = LogPosition {
        index: PREPARED.index + 1,
        ..PREPARED
    };
    assert_eq!(apply(&mut other.target, commit(at)).merged, [SOURCE]);
    let job = run(&mut other.target, ApplyTask::Generate).generate.expect("a job");
    other.snapshots.generate(&job).expect("memory writes");
    let file = other.snapshots.made(job.key).expect("it was made");

    let mut store = Store::new();
    assert!(
        store
            .registry
            .mark_destroyed(SOURCE, PeerId(peer(SOURCE).id), PREPARED)
            .is_some()
    );
    let outcome = store.commit();
    assert!(outcome.waits.is_some_and(|wait| wait.is_gone), "{:?}", outcome.waits);
    store.snapshots.receive(job.key, file);
    let install = ApplyTask::Install {
        key: job.key,
        region: job.region.clone(),
    };
    let outcome = run(&mut store.target, install);
    assert_eq!(written(&outcome), Err(KvError::Deadline), "the outcome is unknown");
    assert_eq!(store.target.region(), &job.region);
    assert!(store.holds("x"));
}

#[test]
fn prepared_source_rejects_changes_until_rollback() {
    let mut store = Store::new();
    assert!(done(&store.prepare()).is_ok());
    let rejected = written(&apply(&mut store.source, put(2, "x")));
    assert_eq!(rejected, Err(KvError::Merging { region: SOURCE }));
    let from_before = written(&apply(&mut store.source, put(1, "x")));
    assert!(matches!(from_before, Err(KvError::EpochNotMatch { .. })));
    let one = SplitOne {
        key: "x".into(),
        region_id: 7,
        peer_ids: vec![70],
    };
    for change in [
        split::encode(epoch(2), vec![one]),
        merge::encode_prepare(epoch(2), region(TARGET, "", "m")),
        merge::encode_abort(epoch(2)),
    ] {
        assert!(matches!(
            done(&apply(&mut store.source, change)),
            Err(AdminError::Rejected { .. })
        ));
    }
    let joins = ConfOne {
        kind: ConfKind::AddLearner as i32,
        peer: Some(Peer::default()),
    };
    let (context, _) = crate::command::encode_conf_change(epoch(2), vec![joins]);
    let entry = Committed {
        changes_conf: true,
        context: context.into(),
        ..next(&store.source, Vec::new())
    };
    let outcome = run(&mut store.source, ApplyTask::Entries(vec![entry]));
    assert!(matches!(done(&outcome), Err(AdminError::Rejected { .. })));
    assert!(!store.holds("x"));

    assert!(done(&apply(&mut store.source, merge::encode_rollback(epoch(2)))).is_ok());
    assert_eq!(merging_of(&state(&store.engine, SOURCE)), None);
    assert!(written(&apply(&mut store.source, put(3, "x"))).is_ok());
    let again = done(&apply(&mut store.source, merge::encode_rollback(epoch(3))));
    assert!(matches!(again, Err(AdminError::Rejected { .. })), "no merge is prepared");
}

#[test]
fn commit_is_rejected_after_target_epoch_changes() {
    let mut store = Store::new();
    assert!(done(&store.prepare()).is_ok());
    let aborted = apply(&mut store.target, merge::encode_abort(epoch(1)));
    assert_eq!((done(&aborted), aborted.leaves), (Ok(()), vec![SOURCE]));
    let late = store.commit();
    assert!(matches!(done(&late), Err(AdminError::Region(KvError::EpochNotMatch { .. }))));
    assert_eq!((late.merged, late.waits), (vec![], None));
    assert_eq!(state(&store.engine, SOURCE).state(), region_state::State::Merging);
}

#[test]
fn prepare_after_abort_reports_the_abort() {
    let mut store = Store::new();
    assert!(done(&apply(&mut store.target, merge::encode_abort(epoch(1)))).is_ok());
    let applied = store.prepare().applied.expect("it was applied");
    let [Change::Merge(merge)] = &applied.changes[..] else {
        panic!("{:?}", applied.changes)
    };
    assert!(
        matches!(merge.step, MergeStep::Prepared { left: true, .. }),
        "{:?}",
        merge.step
    );
}
