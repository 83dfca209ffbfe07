//! Drives a hub over an engine in memory, as the appliers and the shell would.

mod history;
mod idle;

use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use engine::kv::{FeedState, Range, breaks, journal, memory};
use engine::{Batch, Cf, MemEngine, keys};
use prost::Message;
use proto::cdcpb::event::row::OpType;
use proto::cdcpb::event::{Event as Payload, LogType};
use proto::ferrite_raft::{ApplyState, Cause, RegionState};
use txn::{Key, Lock, LockKind, Write, WriteKind};

use super::*;

const REGION: RegionId = RegionId(1);
const STREAM: StreamId = StreamId(1);
const FERRITE: Dialect = Dialect {
    has_extensions: true,
    is_multiplexed: false,
    resolves_per_subscription: false,
    closes_on_error: false,
};

struct Fixture {
    hub: Hub,
    outbox: Arc<Outbox>,
    now: MonoTime,
    index: u64,
    scans: Vec<ScanJob>,
    checks: Vec<Target>,
    passes: Vec<Pass>,
    stalled: Vec<LockInfo>,
}

impl Fixture {
    fn new(dialect: Dialect) -> Fixture {
        let (engine, quota, mut batch) = (Arc::new(MemEngine::new()), Quota::new(1 << 20), Batch::new());
        let state = RegionState {
            region: Some(memory::region(REGION.0, b"", b"")),
            ..RegionState::default()
        };
        batch.put(Cf::Local, keys::region_state(REGION), state.encode_to_vec());
        engine.write(batch).expect("memory");
        let mut fixture = Fixture {
            outbox: Outbox::new(quota.clone()),
            hub: Hub::new(Parts {
                store: StoreId(1),
                engine,
                tap: Arc::default(),
                quota,
                safe_point: SafePoint::default(),
                min_commit_ts: Arc::default(),
                raw_format: RawFormat {
                    encodes_keys: false,
                    decode_value: Arc::new(|stored| Some((stored, 0))),
                },
            }),
            now: MonoTime(0),
            index: 0,
            scans: Vec::new(),
            checks: Vec::new(),
            passes: Vec::new(),
            stalled: Vec::new(),
        };
        fixture.step(Event::Opened {
            stream: STREAM,
            client: "client".to_owned(),
            dialect,
            outbox: fixture.outbox.clone(),
        });
        fixture
    }

    fn step(&mut self, event: Event) {
        let fx = self.hub.step(self.now, [event]);
        self.scans.extend(fx.scans);
        self.checks.extend(fx.checks);
        self.passes.extend(fx.pass);
        self.stalled.extend(fx.stalled);
    }

    /// Writes a batch, and returns the event that reports it.
    fn write(&mut self, events: Vec<RangeEvent>, fill: impl FnOnce(&mut Batch)) -> Event {
        let (mut batch, engine) = (Batch::new(), &self.hub.parts.engine);
        fill(&mut batch);
        self.index += 1;
        let applied = ApplyState {
            applied_index: self.index,
            applied_term: 1,
            ..ApplyState::default()
        };
        batch.put(Cf::Local, keys::apply_state(REGION), applied.encode_to_vec());
        engine.write(batch.clone()).expect("memory");
        Event::Applied(AppliedBatch {
            region: REGION,
            index: self.index,
            batch,
            events,
            snapshot: engine.snapshot(),
        })
    }

    fn apply(&mut self, fill: impl FnOnce(&mut Batch)) {
        let applied = self.write(Vec::new(), fill);
        self.step(applied);
    }

    fn change_state(&mut self, events: Vec<RangeEvent>, change: impl FnOnce(&mut FeedState)) {
        let mut state = FeedState::read(&*self.hub.parts.engine.snapshot(), REGION).expect("memory");
        change(&mut state);
        events.iter().for_each(|event| state.record(event.clone()));
        let applied = self.write(events, |batch| state.write(REGION, batch));
        self.step(applied);
    }

    fn register(&mut self, registration: Registration) {
        let region = Arc::new(memory::region(REGION.0, b"", b""));
        self.step(Event::Register {
            stream: STREAM,
            registration,
            leadership: Ok(Leadership { region, term: 1 }),
        });
    }

    fn finish_scans(&mut self) {
        while let Some(mut job) = self.scans.pop() {
            let (subscription, chunk) = (job.subscription, job.scan.next_chunk());
            if chunk.as_ref().is_ok_and(|chunk| !chunk.is_last) {
                self.scans.push(job);
            }
            self.step(Event::Scanned { subscription, chunk });
        }
    }

    fn subscribe(&mut self, registration: Registration) -> Vec<String> {
        self.register(registration);
        self.finish_scans();
        self.received()
    }

    /// Lets `pause` pass, confirms the due regions at `now`, and returns what the consumer receives.
    fn resolve_after(&mut self, pause: Duration, now: Ts) -> Vec<String> {
        self.now = self.now + pause;
        self.step(Event::Checked(Vec::new()));
        let confirmed = Check::Confirmed(Limits { now, txn: now, raw: now });
        let checks = std::mem::take(&mut self.checks);
        self.step(Event::Checked(
            checks.into_iter().map(|target| (target, confirmed.clone())).collect(),
        ));
        self.received()
    }

    fn resolve(&mut self, now: u64) -> Vec<String> {
        self.resolve_after(RESOLVE_INTERVAL_MAX, Ts(now))
    }

    /// Describes each queued row, error and resolved timestamp, after its request ID.
    fn received(&self) -> Vec<String> {
        let mut lines = Vec::new();
        while let Poll::Ready(next) = self.outbox.poll_next(&Context::from_waker(Waker::noop())) {
            let Ok(message) = next else {
                return [lines, vec!["closed".to_owned()]].concat();
            };
            let kind = |raw| if raw { "raw " } else { "" };
            lines.extend((message.resolved_ts).map(|all| format!("{} {}resolved {}", all.request_id, kind(all.raw), all.ts)));
            for event in message.events {
                let described = describe(event.event.expect("has a payload"));
                lines.extend(described.iter().map(|line| format!("{} {line}", event.request_id)));
            }
        }
        lines
    }
}

fn describe(payload: Payload) -> Vec<String> {
    let text = |bytes: &Bytes| String::from_utf8_lossy(&bytes[..bytes.len().min(3)]).into_owned();
    let row = |row: &proto::cdcpb::event::Row| {
        let old = if row.has_old_value {
            format!(" was {}", text(&row.old_value))
        } else {
            String::new()
        };
        match (row.r#type(), row.op_type()) {
            (LogType::Initialized, _) => "initialized".to_owned(),
            (_, OpType::Put) => format!("{}={}@{}{old}", text(&row.key), text(&row.value), row.commit_ts),
            (_, OpType::Delete) => format!("delete {}@{}{old}", text(&row.key), row.commit_ts),
            (_, op @ (OpType::Break | OpType::BreakOpened)) => format!("{op:?} {:?}@{}", row.cause(), row.commit_ts),
            (_, op) => {
                let erased = if row.start_ts < row.commit_ts { " with a gap" } else { "" };
                format!("{op:?} {}..{}@{}{erased}", text(&row.key), text(&row.end_key), row.commit_ts)
            }
        }
    };
    match payload {
        Payload::Entries(rows) => rows.entries.iter().map(row).collect(),
        Payload::ResolvedTs(ts) => vec![format!("own resolved {ts}")],
        Payload::Error(error) => {
            let kinds = [
                error
                    .checkpoint_too_old
                    .map(|old| format!("too old, oldest {}", old.oldest_ts)),
                error.congested.map(|_| "congested".to_owned()),
                error.server_is_busy.map(|_| "busy".to_owned()),
                error.raw_feed_disabled.map(|_| "disabled".to_owned()),
                error.epoch_not_match.map(|_| "epoch".to_owned()),
                error.duplicate_request.map(|_| "duplicate".to_owned()),
            ];
            vec![kinds.into_iter().flatten().next().unwrap_or(error.message)]
        }
    }
}

fn from(request_id: u64, checkpoint: u64) -> Registration {
    Registration {
        region: REGION,
        request_id,
        checkpoint: Ts(checkpoint),
        end_ts: Ts::MAX,
        ..Registration::default()
    }
}

fn encoded(start: &str, end: &str) -> Range {
    Range::new(
        Key::from_user(start.as_bytes()).encoded(),
        Key::from_user(end.as_bytes()).encoded(),
    )
}

fn lock(key: &'static str, start_ts: Ts) -> impl FnOnce(&mut Batch) {
    put_lock(key, Lock::new(LockKind::Put, "primary".into(), start_ts, 3000))
}

fn put_lock(key: &'static str, lock: Lock) -> impl FnOnce(&mut Batch) {
    move |batch| {
        batch.put(
            Cf::Lock,
            keys::data_key(Key::from_user(key.as_bytes()).encoded()),
            lock.encode(),
        )
    }
}

fn record(key: &'static str, ts: u64, write: Write) -> impl FnOnce(&mut Batch) {
    move |batch| {
        let key = Key::from_user(key.as_bytes());
        batch.put(Cf::Write, keys::data_key(&key.at(Ts(ts))), write.encode());
        batch.delete(Cf::Lock, keys::data_key(key.encoded()));
    }
}

/// Commits the transaction `commit_ts - 1`.
fn commit(key: &'static str, value: Option<&str>, commit_ts: u64) -> impl FnOnce(&mut Batch) {
    let (start_ts, value) = (Ts(commit_ts - 1), value.map(|value| Bytes::from(value.to_owned())));
    let kind = if value.is_some() { WriteKind::Put } else { WriteKind::Delete };
    let long = value.clone().filter(|value| value.len() > txn::SHORT_VALUE_MAX);
    move |batch| {
        record(key, commit_ts, Write::new(kind, start_ts, value.filter(|_| long.is_none())))(batch);
        if let Some(long) = long {
            batch.put(
                Cf::Default,
                keys::data_key(&Key::from_user(key.as_bytes()).at(start_ts)),
                long,
            );
        }
    }
}

fn raw_put(key: &'static str, ts: u64) -> impl FnOnce(&mut Batch) {
    let (key, ts, value) = (key.into(), Ts(ts), Some("v".into()));
    let (key, value) = journal::Entry { key, ts, value }.encode();
    move |batch| batch.put(journal::CF, key, value)
}

#[test]
fn the_scan_and_the_live_batches_send_each_version_once() {
    let mut fixture = Fixture::new(FERRITE);
    fixture.apply(commit("a", Some("1"), 3));
    fixture.apply(commit("a", Some(&"2".repeat(300)), 8));
    fixture.apply(record("a", 9, Write::rollback(Ts(9), false)));
    assert_eq!(fixture.subscribe(from(1, 10)), ["1 initialized"]);
    let late = fixture.write(Vec::new(), commit("a", None, 12));
    fixture.register(Registration {
        needs_old_values: true,
        ..from(2, 3)
    });
    fixture.step(late);
    fixture.apply(commit("a", Some(""), 14));
    fixture.apply(commit("a", Some(&"3".repeat(300)), 16));
    fixture.finish_scans();
    let live = ["1 delete a@12", "1 a=@14", "2 a=@14", "1 a=333@16", "2 a=333@16 was "];
    let scanned = ["2 delete a@12 was 222", "2 a=222@8 was 1", "2 initialized"];
    assert_eq!(fixture.received(), [&live[..], &scanned].concat());
}

#[test]
fn a_subscription_receives_only_its_keys_and_timestamps() {
    let mut fixture = Fixture::new(FERRITE);
    let narrow = |request_id| Registration {
        range: encoded("b", "c"),
        end_ts: Ts(20),
        ..from(request_id, 10)
    };
    fixture.subscribe(narrow(1));
    for (key, ts) in [("a", 15), ("b", 10), ("b", 20), ("b", 21), ("c", 15)] {
        fixture.apply(commit(key, Some("v"), ts));
    }
    assert_eq!(fixture.subscribe(narrow(2)), ["1 b=v@20", "2 b=v@20", "2 initialized"]);
    assert_eq!(fixture.subscribe(narrow(2)), ["2 duplicate"]);
}

#[test]
fn omitted_sources_are_left_out_live_and_in_the_scan() {
    let mut fixture = Fixture::new(FERRITE);
    let filtered = |request_id| Registration {
        omitted_sources: 0xff,
        ..from(request_id, 10)
    };
    fixture.subscribe(filtered(1));
    for (key, txn_source) in [("a", 1), ("b", 1 << 8)] {
        let write = Write::new(WriteKind::Put, Ts(14), Some("v".into()));
        fixture.apply(record(key, 15, Write { txn_source, ..write }));
    }
    assert_eq!(fixture.subscribe(filtered(2)), ["1 b=v@15", "2 b=v@15", "2 initialized"]);
    assert_eq!(fixture.subscribe(from(3, 10)), ["3 a=v@15", "3 b=v@15", "3 initialized"]);
}

#[test]
fn locks_hold_the_resolved_ts_until_they_are_released_or_pushed() {
    let (mut fixture, at) = (Fixture::new(FERRITE), |ms| Ts::compose(ms, 0));
    fixture.apply(lock("a", Ts(10)));
    fixture.subscribe(from(1, 5));
    fixture.apply(lock("b", Ts(20)));
    assert_eq!(fixture.resolve(100), ["0 resolved 9"]);
    fixture.apply(commit("a", Some("v"), 11));
    assert_eq!(fixture.resolve(110), ["1 a=v@11", "0 resolved 19"]);
    assert!(fixture.stalled.is_empty());
    assert!(fixture.resolve(at(600).0).is_empty());
    assert_eq!(
        (&fixture.stalled[0].key[..], fixture.stalled[0].lock_version),
        (&b"b"[..], 20)
    );
    fixture.hub.parts.min_commit_ts.raise(Ts(20), at(700));
    assert_eq!(fixture.resolve(at(800).0), [format!("0 resolved {}", at(700).0 - 1)]);
    fixture.apply(lock("c", Ts(15)));
    assert!(fixture.resolve(at(900).0).is_empty(), "a late prewrite does not lower it");
}

#[test]
fn a_transaction_does_not_advance_another_with_the_same_start_ts() {
    let mut fixture = Fixture::new(FERRITE);
    fixture.subscribe(from(1, 5));
    let mut pushed = Lock::new(LockKind::Put, "b".into(), Ts(10), 3000);
    pushed.min_commit_ts = Ts(50);
    fixture.apply(lock("a", Ts(10)));
    fixture.apply(put_lock("b", pushed));
    (fixture.hub.parts.min_commit_ts).raise_with_primary(Ts(10), "b".into(), Ts(60));
    assert_eq!(fixture.resolve(100), ["0 resolved 9"]);
    fixture.resolve(Ts::compose(600, 0).0);
    let stalled = Vec::from_iter(fixture.stalled.iter().map(|lock| &lock.primary_lock[..]));
    assert_eq!(stalled, [&b"b"[..], b"primary"]);
    fixture.apply(commit("a", None, 11));
    assert_eq!(fixture.resolve(Ts::compose(700, 0).0), ["1 delete a@11", "0 resolved 59"]);
}

#[test]
fn only_a_waiting_consumer_is_resolved_at_the_fast_pace() {
    let mut fixture = Fixture::new(FERRITE);
    (1..=100).for_each(|request_id| drop(fixture.subscribe(from(request_id, 5))));
    assert_eq!(fixture.resolve(10), ["0 resolved 10"], "one message serves all subscriptions");
    fixture.resolve(15);
    assert!(fixture.resolve_after(RESOLVE_INTERVAL_MIN, Ts(20)).is_empty());
    let (stream, ts) = (STREAM, Ts(40));
    fixture.step(Event::Awaits {
        stream,
        ts,
        regions: Vec::new(),
    });
    assert_eq!(fixture.resolve_after(RESOLVE_INTERVAL_MIN, Ts(30)), ["0 resolved 30"]);
    assert_eq!(fixture.resolve_after(RESOLVE_INTERVAL_MIN, Ts(40)), ["0 resolved 40"]);
    assert!(fixture.resolve_after(RESOLVE_INTERVAL_MIN, Ts(50)).is_empty());
}

#[test]
fn tikv_clients_get_their_own_forms() {
    let run = |dialect: Dialect| {
        let mut fixture = Fixture::new(dialect);
        fixture.subscribe(from(1, 5));
        fixture.subscribe(from(2, 5));
        fixture.change_state(vec![breaks::new(Cause::Ingestion, false, &Range::default(), Ts(7))], |_| {});
        let resolved = fixture.resolve(10);
        fixture.step(Event::Reset(REGION));
        [resolved, fixture.received()].concat()
    };
    let multiplexed = Dialect {
        is_multiplexed: true,
        ..Dialect::default()
    };
    assert_eq!(run(multiplexed), ["1 resolved 10", "2 resolved 10", "1 epoch", "2 epoch"]);
    let old = Dialect::of(&Default::default(), false);
    assert_eq!(run(old), ["1 own resolved 10", "2 own resolved 10", "1 epoch", "closed"]);
}

#[test]
fn a_slow_consumer_is_congested_and_can_resume() {
    let (mut fixture, value) = (Fixture::new(FERRITE), "v".repeat(10_000));
    fixture.subscribe(from(1, 1));
    (10..200).for_each(|ts| fixture.apply(commit("a", Some(&value), ts)));
    assert!(fixture.hub.parts.quota.used() < 300 << 10);
    assert_eq!(fixture.received().last().expect("has rows"), "1 congested");
    assert_eq!((fixture.hub.parts.quota.used(), fixture.hub.regions.len()), (0, 0));
    assert_eq!(fixture.subscribe(from(1, 1)).len(), 190 + 1);
}

#[test]
fn a_consumer_that_stops_reading_loses_its_stream_and_frees_the_memory() {
    let (mut fixture, value) = (Fixture::new(FERRITE), "v".repeat(100_000));
    fixture.subscribe(from(1, 1));
    fixture.apply(commit("a", Some(&value), 10));
    fixture.step(Event::Sweep);
    assert_eq!(fixture.received(), ["1 a=vvv@10"]);
    fixture.apply(commit("a", Some(&value), 20));
    fixture.step(Event::Sweep);
    assert_eq!(fixture.hub.subscriptions.len(), 1, "it has read since the previous sweep");
    fixture.step(Event::Sweep);
    assert_eq!((fixture.hub.parts.quota.used(), fixture.hub.subscriptions.len()), (0, 0));
    assert_eq!(fixture.received(), ["closed"]);
}

#[test]
fn too_many_locks_end_the_subscriptions_and_free_their_memory() {
    let mut fixture = Fixture::new(FERRITE);
    fixture.subscribe(from(1, 1));
    let stored = Lock::new(LockKind::Put, "primary".into(), Ts(5), 3000).encode();
    let key = |number: u32| keys::data_key(Key::from_user(&number.to_be_bytes()).encoded());
    fixture.apply(|batch| (0..20_000).for_each(|number| batch.put(Cf::Lock, key(number), stored.clone())));
    assert_eq!(fixture.received(), ["1 congested"]);
    assert_eq!(fixture.hub.parts.quota.used(), 0);
}

#[test]
fn missing_history_is_an_error() {
    let mut fixture = Fixture::new(FERRITE);
    fixture.hub.parts.safe_point.raise(Ts(10));
    assert_eq!(fixture.subscribe(from(1, 9)), ["1 too old, oldest 10"]);
    fixture.change_state(vec![breaks::new(Cause::Forgotten, false, &encoded("a", "b"), Ts(20))], |_| {});
    assert_eq!(fixture.subscribe(from(1, 9)), ["1 too old, oldest 20"]);
    assert_eq!(fixture.subscribe(from(1, 19)), ["1 too old, oldest 20"]);
    assert_eq!(fixture.subscribe(from(1, 20)), ["1 initialized"]);
    assert_eq!(fixture.resolve(50), ["0 resolved 50"]);
    let rewritten = Write {
        overlapped_rollback: true,
        ..Write::new(WriteKind::Delete, Ts(29), None)
    };
    fixture.apply(record("a", 30, rewritten));
    assert!(fixture.received().is_empty(), "a rollback rewrote an old commit record");
    fixture.apply(commit("a", None, 40));
    assert_eq!(fixture.received(), ["1 too old, oldest 50"]);
}

#[test]
fn range_events_are_sent_live_and_to_later_subscriptions() {
    let mut fixture = Fixture::new(FERRITE);
    let narrow = |request_id, checkpoint| Registration {
        range: encoded("c", "x"),
        ..from(request_id, checkpoint)
    };
    fixture.apply(lock("b", Ts(6)));
    fixture.subscribe(narrow(1, 5));
    fixture.change_state(
        vec![breaks::new(Cause::RangeDeletion, false, &encoded("a", "e"), Ts(10))],
        |_| {},
    );
    fixture.change_state(vec![breaks::new(Cause::Ingestion, false, &encoded("f", "z"), Ts(20))], |_| {});
    assert_eq!(
        fixture.resolve(30),
        ["1 DeleteRange c..e@10", "1 Ingest f..x@20", "0 resolved 30"]
    );
    assert_eq!(fixture.subscribe(narrow(2, 10)), ["2 Ingest f..x@20", "2 initialized"]);
}

#[test]
fn a_range_deletion_reports_that_it_may_have_erased_changes() {
    let mut fixture = Fixture::new(FERRITE);
    let narrow = |request_id, start, end| Registration {
        range: encoded(start, end),
        ..from(request_id, 5)
    };
    fixture.subscribe(narrow(1, "a", "c"));
    fixture.subscribe(narrow(2, "c", "e"));
    // Its transaction may have committed at the primary key.
    fixture.apply(lock("d", Ts(6)));
    let deletion = breaks::new(Cause::RangeDeletion, false, &encoded("a", "e"), Ts(10));
    fixture.change_state(vec![deletion], |_| {});
    assert_eq!(
        fixture.received(),
        ["1 DeleteRange a..c@10", "2 DeleteRange c..e@10 with a gap"]
    );
    let ends_earlier = Registration {
        end_ts: Ts(8),
        ..narrow(3, "a", "c")
    };
    assert_eq!(
        fixture.subscribe(ends_earlier),
        ["3 DeleteRange a..c@10 with a gap", "3 initialized"]
    );
}

#[test]
fn a_lock_that_follows_a_range_deletion_in_its_batch_holds_the_resolved_ts() {
    let mut fixture = Fixture::new(FERRITE);
    fixture.subscribe(from(1, 5));
    let deletion = breaks::new(Cause::RangeDeletion, false, &encoded("a", "e"), Ts(10));
    let applied = fixture.write(vec![deletion], lock("b", Ts(20)));
    fixture.step(applied);
    assert_eq!(fixture.resolve(30), ["1 DeleteRange a..e@10", "0 resolved 19"]);
}

#[test]
fn raw_subscriptions_need_the_journal_and_ignore_locks() {
    let mut fixture = Fixture::new(FERRITE);
    let raw = |checkpoint| Registration {
        is_raw: true,
        range: Range::new(&"a".into(), &"c".into()),
        ..from(1, checkpoint)
    };
    assert_eq!(fixture.subscribe(raw(10)), ["1 disabled"]);
    fixture.change_state(Vec::new(), |state| state.enable_journal(&Range::default(), Ts(10)));
    assert_eq!(fixture.subscribe(raw(9)), ["1 too old, oldest 10"]);
    fixture.apply(raw_put("a", 11));
    assert_eq!(fixture.subscribe(raw(10)), ["1 a=v@11", "1 initialized"]);
    fixture.apply(lock("b", Ts(12)));
    fixture.apply(commit("a", Some("txn"), 13));
    fixture.apply(raw_put("b", 14));
    fixture.apply(raw_put("c", 15));
    assert_eq!(fixture.resolve(20), ["1 b=v@14", "0 raw resolved 20"]);
}

#[test]
fn the_list_shows_each_feed_until_its_stream_closes() {
    let mut fixture = Fixture::new(FERRITE);
    fixture.subscribe(from(1, 5));
    fixture.resolve(Ts::compose(1000, 0).0);
    fixture.register(Registration {
        name: "slow".to_owned(),
        ..from(2, 5)
    });
    let listed = fixture.hub.list(WallTime(1200));
    let listed: Vec<_> = listed
        .iter()
        .map(|feed| (&feed.name[..], feed.scanning, feed.lag_ms))
        .collect();
    assert_eq!(listed, [("slow", 1, 1200), ("", 0, 200)]);
    fixture.step(Event::Closed(STREAM));
    assert!(fixture.hub.list(WallTime(1200)).is_empty() && fixture.scans[0].is_cancelled());
}
