//! Scripted cases for the state machine. `model` runs it against random histories.

mod idle;
mod model;

use proto::metapb;

use super::*;
use crate::watch::{Change, ChangeKind};

const STORE: StoreId = StoreId(1);
const START: Ts = Ts(10);

fn region(id: u64, version: u64, store: StoreId) -> Arc<Region> {
    let peer = metapb::Peer {
        id,
        store_id: store.0,
        ..Default::default()
    };
    let meta = metapb::Region {
        id,
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
        peers: vec![peer],
        ..Default::default()
    };
    Arc::new(Region::new(meta, None).expect("it has a peer"))
}

fn put(key: &'static str, ts: u64) -> Change {
    Change {
        value: "value".into(),
        start_ts: Ts(ts - 1),
        ..Change::new(ChangeKind::Put, key.into(), Ts(ts))
    }
}

fn delete_range(start: &'static str, end: &'static str, ts: u64) -> Change {
    Change {
        end_key: end.into(),
        ..Change::new(ChangeKind::DeleteRange, start.into(), Ts(ts))
    }
}

fn prewrite(change: &Change, generation: u64) -> Row {
    let commit_ts = Ts(0);
    let change = Change {
        commit_ts,
        ..change.clone()
    };
    Row::Prewrite { change, generation }
}

/// Returns the commit of a long value, or a rollback.
fn outcome(change: &Change, is_committed: bool) -> Row {
    outcome_with(change, is_committed.then(|| with_value(change, "")))
}

fn outcome_with(change: &Change, commit: Option<Change>) -> Row {
    Row::Outcome(Outcome {
        key: change.key.clone(),
        start_ts: change.start_ts,
        commit,
    })
}

fn with_value(change: &Change, value: &'static str) -> Change {
    Change {
        value: value.into(),
        ..change.clone()
    }
}

/// Returns options whose buffer holds this many changes of [`put`].
fn buffer_for(changes: usize) -> WatchOptions {
    WatchOptions {
        buffer_bytes_max: changes * put("a", 11).size(),
        ..Default::default()
    }
}

/// One watch of `a..z`, whose regions are all on one store.
struct Script {
    machine: Machine,
    watch: WatchId,
    now: MonoTime,
}

impl Script {
    fn new(options: WatchOptions) -> Script {
        let (mut machine, now) = (Machine::default(), MonoTime(0));
        let watch = machine.open(now, ("a".."z").into(), START, WatchOptions { spill: false, ..options });
        Script { machine, watch, now }
    }

    /// Answers the pending lookup with a region that ends at `end`, and returns the registration.
    fn locate(&mut self, region_id: u64, end: &'static str) -> Request {
        let span = self.machine.effects.iter().rev().find_map(|effect| match effect {
            Effect::Locate { span, .. } if self.machine.has_span(*span) && self.machine.region_of(*span).is_none() => Some(*span),
            _ => None,
        });
        let span = span.expect("a span is being located");
        self.machine
            .on_located(self.now, span, region(region_id, 1, STORE), &end.into());
        match self.machine.effects.pop() {
            Some(Effect::Register(request)) => request,
            other => panic!("expected a registration, not {other:?}"),
        }
    }

    /// Like [`Script::locate`], and ends the incremental scan.
    fn register(&mut self, region_id: u64, end: &'static str) -> SpanId {
        let span = self.locate(region_id, end).span;
        self.rows(span, [Row::Initialized]);
        span
    }

    fn rows(&mut self, span: SpanId, rows: impl IntoIterator<Item = Row>) {
        self.machine.on_rows(span, rows.into_iter().collect(), Ts(0));
    }

    fn commit(&mut self, span: SpanId, changes: &[&Change]) {
        self.rows(span, changes.iter().map(|change| Row::Committed((*change).clone())));
    }

    fn resolve(&mut self, regions: &[u64], ts: u64) {
        self.machine.on_regions_resolved(self.now, STORE, regions, Ts(ts));
    }

    fn pass(&mut self, seconds: u64) {
        self.now = self.now + Duration::from_secs(seconds);
        self.machine.on_tick(self.now);
    }

    fn take(&mut self) -> Option<Result<ChangeBatch, WatchError>> {
        self.machine.take(self.now, self.watch)
    }

    #[track_caller]
    fn must_deliver(&mut self, changes: &[&Change], checkpoint: u64) {
        let batch = self.take().expect("a batch is ready").expect("the watch has not failed");
        assert_eq!(Vec::from_iter(&batch.changes), changes);
        assert_eq!(batch.checkpoint, Ts(checkpoint));
    }
}

#[test]
fn transaction_waits_for_its_slowest_region() {
    let mut script = Script::new(WatchOptions::default());
    let (left, right) = (script.register(1, "m"), script.register(2, ""));
    let (a, x, b) = (put("a", 20), put("x", 20), put("b", 30));
    script.commit(left, &[&b, &a]);
    script.resolve(&[1], 40);
    assert!(script.take().is_none());
    script.commit(right, &[&x]);
    script.resolve(&[2], 25);
    script.must_deliver(&[&a, &x], 25);
    script.resolve(&[2], 50);
    script.must_deliver(&[&b], 40);
}

#[test]
fn resolved_timestamp_applies_only_after_the_scan() {
    let mut script = Script::new(WatchOptions::default());
    let span = script.locate(1, "").span;
    let (early, late) = (put("a", 15), put("b", 20));
    script.commit(span, &[&late]);
    script.resolve(&[1], 30);
    script.machine.on_span_resolved(script.now, span, Ts(30));
    script.rows(span, [Row::Committed(early.clone()), Row::Initialized]);
    assert!(script.take().is_none());
    script.machine.on_span_resolved(script.now, span, Ts(30));
    script.must_deliver(&[&early, &late], 30);
}

#[test]
fn split_resumes_from_the_resolved_timestamp_without_duplicates() {
    let mut script = Script::new(WatchOptions::default());
    let whole = script.register(1, "");
    let change = put("x", 30);
    script.resolve(&[1], 20);
    script.commit(whole, &[&change]);
    script.machine.retry(whole);
    let (left, right) = (script.locate(1, "m"), script.locate(2, ""));
    assert_eq!((left.range, left.checkpoint), (("a".."m").into(), Ts(20)));
    assert_eq!((right.range, right.checkpoint), (("m".."z").into(), Ts(20)));
    script.commit(whole, &[&put("b", 31)]);
    script.rows(left.span, [Row::Initialized]);
    script.rows(right.span, [Row::Committed(change.clone()), Row::Initialized]);
    script.resolve(&[1, 2], 40);
    script.must_deliver(&[&change], 40);
}

#[test]
fn merge_joins_the_spans() {
    let mut script = Script::new(WatchOptions::default());
    let (left, right) = (script.register(1, "m"), script.register(2, ""));
    script.resolve(&[1], 20);
    script.resolve(&[2], 30);
    script.machine.retry(left);
    script.machine.retry(right);
    assert_eq!(script.locate(3, "").checkpoint, Ts(30));
    let joined = script.locate(3, "");
    assert_eq!((joined.range, joined.checkpoint), (("a".."z").into(), Ts(20)));
    assert_eq!(script.machine.spans_on(STORE), [joined.span]);
}

#[test]
fn range_event_is_clipped_joined_and_follows_the_keys() {
    let mut script = Script::new(WatchOptions::default());
    let (left, right) = (script.register(1, "m"), script.register(2, ""));
    let key = put("x", 20);
    script.commit(left, &[&delete_range("", "m", 20), &put("0", 20)]);
    script.commit(right, &[&delete_range("m", "", 20), &key]);
    script.resolve(&[1, 2], 20);
    script.must_deliver(&[&key, &delete_range("a", "z", 20)], 20);
}

#[test]
fn erased_changes_are_an_error_unless_they_may_be_skipped() {
    let deletion = delete_range("b", "x", 20);
    for skip_erased in [false, true] {
        let mut script = Script::new(WatchOptions {
            skip_erased,
            ..Default::default()
        });
        let span = script.locate(1, "").span;
        script.rows(
            span,
            [Row::Erasure(deletion.clone()), Row::Committed(put("a", 15)), Row::Initialized],
        );
        script.resolve(&[1], 30);
        match script.take().expect("a batch or an error") {
            Ok(batch) => assert!(skip_erased && batch.changes == [put("a", 15), deletion.clone()], "{batch:?}"),
            Err(error) => assert!(!skip_erased && matches!(error, WatchError::HistoryErased { commit_ts: Ts(20) })),
        }
    }
}

#[test]
fn a_deletion_that_arrived_live_may_be_replayed_after_a_merge() {
    for (right_start, has_gap) in [("m", false), ("n", true)] {
        let mut script = Script::new(WatchOptions::default());
        let (left, right) = (script.register(1, "m"), script.register(2, ""));
        let (erased, whole) = (put("c", 15), delete_range("b", "x", 20));
        script.commit(left, &[&erased, &delete_range("b", "m", 20)]);
        script.commit(right, &[&delete_range(right_start, "x", 20)]);
        script.machine.retry(left);
        script.machine.retry(right);
        script.locate(3, "");
        let joined = script.locate(3, "").span;
        script.rows(joined, [Row::Erasure(whole.clone()), Row::Initialized]);
        script.resolve(&[3], 30);
        if has_gap {
            assert!(matches!(script.take(), Some(Err(WatchError::HistoryErased { .. }))));
        } else {
            script.must_deliver(&[&erased, &whole], 30);
        }
    }
}

#[test]
fn prewrites_are_matched_as_tikv_sends_them() {
    let mut script = Script::new(WatchOptions::default());
    let span = script.locate(1, "").span;
    let (raced, pipelined, aborted) = (put("a", 20), put("b", 30), put("c", 40));
    // A heartbeat and the commit overtake the scan's prewrite.
    script.rows(
        span,
        [
            prewrite(&with_value(&raced, ""), 0),
            outcome_with(&raced, Some(raced.clone())),
        ],
    );
    script.rows(span, [prewrite(&raced, 0), Row::Initialized]);
    script.rows(span, [prewrite(&pipelined, 2), prewrite(&with_value(&pipelined, "older"), 1)]);
    script.rows(span, [prewrite(&with_value(&pipelined, ""), 2), outcome(&pipelined, true)]);
    script.rows(span, [prewrite(&aborted, 0), outcome(&aborted, false)]);
    script.resolve(&[1], 50);
    script.must_deliver(&[&raced, &pipelined], 50);
    assert_eq!(script.machine.watch(script.watch).pending_bytes, 0);
}

#[test]
fn without_generations_the_last_flush_wins_or_the_change_is_fetched_again() {
    let mut script = Script::new(WatchOptions::default());
    let span = script.locate(1, "").span;
    let (written, overwritten, overtaken) = (put("a", 20), put("b", 20), put("c", 30));
    let deleted = Change {
        kind: ChangeKind::Delete,
        ..with_value(&written, "")
    };
    // The scan's prewrite follows that of a later flush.
    let stale = with_value(&overtaken, "older");
    script.rows(span, [prewrite(&overtaken, 0), prewrite(&stale, 0), Row::Initialized]);
    for change in [&written, &with_value(&overwritten, "older"), &deleted, &overwritten] {
        script.rows(span, [prewrite(change, 0)]);
    }
    script.rows(span, [&deleted, &overwritten, &overtaken].map(|change| outcome(change, true)));
    script.resolve(&[1], 40);
    script.must_deliver(&[&deleted, &overwritten], 29);
    assert_eq!(script.locate(1, "").checkpoint, Ts(29));
}

#[test]
fn commit_of_a_dropped_prewrite_is_fetched_again() {
    let mut script = Script::new(buffer_for(1));
    let span = script.register(1, "");
    let (kept, dropped) = (put("a", 30), put("b", 20));
    script.rows(span, [prewrite(&dropped, 0), prewrite(&put("c", 20), 0), prewrite(&kept, 0)]);
    script.rows(span, [outcome(&dropped, true), outcome(&kept, true)]);
    script.resolve(&[1], 40);
    assert!(script.take().is_none());
    assert_eq!(script.locate(1, "").checkpoint, Ts(19));
}

#[test]
fn overflow_pauses_the_feed_until_the_consumer_catches_up() {
    let mut script = Script::new(buffer_for(2));
    let span = script.register(1, "");
    let changes = [put("a", 20), put("b", 30), put("c", 40)];
    script.commit(span, &[&changes[2], &changes[0], &changes[1]]);
    script.resolve(&[1], 50);
    assert_eq!(script.machine.spans_on(STORE), []);
    script.must_deliver(&[&changes[0], &changes[1]], 39);
    let request = script.locate(1, "");
    assert_eq!((request.checkpoint, request.end_ts), (Ts(39), None));
    script.rows(request.span, [Row::Committed(changes[2].clone()), Row::Initialized]);
    script.resolve(&[1], 60);
    script.must_deliver(&[&changes[2]], 60);
}

#[test]
fn long_backlog_is_fetched_in_windows() {
    let at = |millis| Ts::compose(millis, 0).0;
    let mut script = Script::new(buffer_for(1));
    let span = script.register(1, "");
    script.commit(span, &[&put("a", at(5)), &put("b", at(10))]);
    script.resolve(&[1], at(1000));
    script.must_deliver(&[&put("a", at(5))], at(10) - 1);
    let end_ts = script.locate(1, "").end_ts.expect("the pass has a window");
    assert_eq!(end_ts.physical_ms(), 29);
}

#[test]
fn oversized_transaction_fails_unless_it_may_be_split() {
    let changes = [put("a", 11), put("b", 11), put("c", 11)];
    let mut script = Script::new(buffer_for(2));
    let span = script.register(1, "");
    script.commit(span, &Vec::from_iter(&changes));
    let failure = script.take();
    assert!(
        matches!(failure, Some(Err(WatchError::TransactionTooLarge { commit_ts: Ts(11), .. }))),
        "{failure:?}"
    );

    let mut script = Script::new(WatchOptions {
        split_transactions: true,
        ..buffer_for(2)
    });
    for (expected, checkpoint) in [(&changes[..2], 10), (&changes[2..], 20)] {
        let span = script.register(1, "");
        script.commit(span, &Vec::from_iter(&changes));
        script.resolve(&[1], 20);
        script.must_deliver(&Vec::from_iter(expected), checkpoint);
    }
}

#[test]
fn checkpoint_below_the_safe_point_is_an_error() {
    let mut script = Script::new(WatchOptions::default());
    let span = script.locate(1, "").span;
    let rows = vec![Row::Committed(put("a", 20)), Row::Initialized];
    script.machine.on_rows(span, rows, Ts(11));
    script.resolve(&[1], 30);
    let failure = script.take();
    assert!(
        matches!(failure, Some(Err(WatchError::CheckpointTooOld { oldest: Ts(11), .. }))),
        "{failure:?}"
    );
}

#[test]
fn idle_watch_is_inactive_until_progress_is_due() {
    let mut script = Script::new(WatchOptions::default());
    script.register(1, "");
    script.machine.take_effects();
    script.resolve(&[1], 20);
    assert!(script.machine.active.is_empty() && script.machine.effects.is_empty());
    assert!(script.take().is_none());
    script.pass(5);
    script.must_deliver(&[], 20);
    script.pass(5);
    assert!(script.take().is_none(), "the checkpoint has not moved");
}

#[test]
fn buffered_changes_request_one_resolved_timestamp_at_a_time() {
    let mut script = Script::new(WatchOptions::default());
    let span = script.register(1, "");
    script.commit(span, &[&put("a", 20)]);
    script.commit(span, &[&put("a", 30)]);
    script.commit(span, &[&put("a", 40)]);
    script.resolve(&[1], 25);
    let requests = script.machine.take_effects().into_iter().filter_map(|effect| match effect {
        Effect::Resolve { store: STORE, ts, .. } => Some(ts.0),
        _ => None,
    });
    assert_eq!(Vec::from_iter(requests), [20, 40]);
}

#[test]
fn stalled_region_is_checked_and_follows_its_leader() {
    let mut script = Script::new(WatchOptions::default());
    let span = script.register(1, "");
    for (seconds, has_moved) in [(3, false), (1, true)] {
        script.machine.take_effects();
        script.pass(seconds);
        script.pass(0);
        let effects = script.machine.take_effects();
        let [Effect::Check(region)] = &effects[..] else {
            panic!("expected one check, not {effects:?}");
        };
        script.machine.on_checked(script.now, region, has_moved);
        assert_eq!(script.machine.has_span(span), !has_moved);
    }
    assert_eq!(script.locate(1, "").checkpoint, START);
}

#[test]
fn a_batch_ends_at_a_break_and_no_checkpoint_passes_it() {
    let mut script = Script::new(WatchOptions::default());
    let span = script.register(1, "");
    let restore = |ts, has_ended| Break {
        ts: Ts(ts),
        has_ended,
        key: "m".into(),
        end_key: Bytes::new(),
        cause: proto::ferrite_raft::Cause::Restore,
        from_ts: Ts(0),
    };
    let (before, during) = (put("a", 20), put("x", 40));
    script.commit(span, &[&before, &during]);
    script.rows(
        span,
        [restore(50, true), restore(30, false), restore(30, false)].map(Row::Break),
    );
    script.resolve(&[1], 60);
    for (change, ts, has_ended) in [(&before, 30, false), (&during, 50, true)] {
        script.must_deliver(&[change], ts);
        let clipped = Break {
            end_key: "z".into(),
            ..restore(ts, has_ended)
        };
        assert_eq!(script.machine.take_breaks(script.watch), [clipped]);
    }
    assert!(script.take().is_none());
    script.rows(span, [Row::Break(restore(70, false))]);
    script.resolve(&[1], 80);
    script.must_deliver(&[], 70);
}
