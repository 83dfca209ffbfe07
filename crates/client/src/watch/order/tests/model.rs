//! Runs watches against a model cluster with random splits, merges, moves, broken streams, slow consumers and failing disks.
//! Each watch must deliver exactly the log of its range.
//!
//! The stores send rows as Ferrite does, and as TiKV does: in two phases, without generations, and with an empty row for a key
//! that was locked but not written. Their regions join and leave idle sets at random.

use std::collections::VecDeque;

use proto::cdcpb::IdleSetChange;
use proto::cdcpb::event::{LogType, Row as WireRow};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::keys::min_end;
use crate::watch::wire;

const KEYS: u8 = 16;
const STORES: u64 = 3;
const TXN_KEYS_MAX: usize = 4;
/// A commit row has a value up to this length.
const SHORT_VALUE_MAX: usize = 2;
/// What a flush can write. `None` deletes.
const VALUES: [Option<&str>; 6] = [None, Some(""), Some("s1"), Some("s2"), Some("long1"), Some("long2")];

enum Message {
    Rows(SpanId, Vec<WireRow>),
    Error(SpanId),
    Resolved(Vec<u64>, Ts),
    IdleSet(IdleSetChange, Ts),
}

/// A registration that a store serves.
struct Served {
    request: Request,
    /// The rest of the incremental scan, in reverse order.
    scan: Vec<WireRow>,
}

struct Consumer {
    id: WatchId,
    range: KeyRange,
    may_split: bool,
    delivered: Vec<Change>,
    checkpoint: Ts,
}

struct Model {
    random: SmallRng,
    machine: Machine,
    now: MonoTime,
    ts: Ts,
    log: Vec<Change>,
    /// By start key.
    regions: BTreeMap<Bytes, Arc<Region>>,
    last_region_id: u64,
    served: BTreeMap<SpanId, Served>,
    streams: BTreeMap<StoreId, VecDeque<Message>>,
    lookups: Vec<(SpanId, Bytes)>,
    consumers: Vec<Consumer>,
    /// The locks of the pipelined transaction in flight.
    flushed: BTreeMap<Bytes, Change>,
    disk: Disk,
    /// The number of changes that the scans have read.
    scanned: usize,
}

/// The temporary files of all watches.
#[derive(Default)]
struct Disk {
    jobs: VecDeque<(WatchId, SpillJob)>,
    chunks: BTreeMap<(WatchId, ChunkId), Chunk>,
    changes_max: Option<usize>,
    /// The number of changes that were written.
    written: usize,
}

impl Disk {
    fn run(&mut self, watch: WatchId, job: SpillJob, fails: bool) -> Spilled {
        match job {
            SpillJob::Write { released, chunks } => {
                for id in released {
                    self.chunks.remove(&(watch, id));
                }
                let changes: usize = self.chunks.values().chain(&chunks).map(|chunk| chunk.changes.len()).sum();
                if !chunks.is_empty() && (fails || self.changes_max.is_some_and(|max| changes > max)) {
                    return Spilled::NotWritten(chunks);
                }
                for chunk in chunks {
                    self.written += chunk.changes.len();
                    assert!(self.chunks.insert((watch, chunk.id), chunk).is_none());
                }
                Spilled::Written
            }
            SpillJob::Read(_) if fails => Spilled::NotRead,
            SpillJob::Read(ids) => {
                let take = |id| self.chunks.remove(&(watch, id)).expect("the chunk was written");
                Spilled::Read(ids.into_iter().map(take).collect())
            }
        }
    }
}

fn prewrite_row(change: &Change) -> WireRow {
    WireRow {
        r#type: LogType::Prewrite.into(),
        commit_ts: 0,
        ..wire::committed(change)
    }
}

fn commit_row(change: &Change) -> WireRow {
    let is_short = change.value.len() <= SHORT_VALUE_MAX;
    WireRow {
        r#type: LogType::Commit.into(),
        value: if is_short { change.value.clone() } else { Bytes::new() },
        ..wire::committed(change)
    }
}

fn contains(range: &KeyRange, key: &Bytes) -> bool {
    range.start <= key && (range.end.is_empty() || *key < range.end)
}

impl Model {
    fn new(seed: u64) -> Model {
        Model {
            random: SmallRng::seed_from_u64(seed),
            machine: Machine::default(),
            now: MonoTime(0),
            ts: START,
            log: Vec::new(),
            regions: [(Bytes::new(), region(1, 1, STORE))].into(),
            last_region_id: 1,
            served: BTreeMap::new(),
            streams: (1..=STORES).map(|id| (StoreId(id), VecDeque::new())).collect(),
            lookups: Vec::new(),
            consumers: Vec::new(),
            flushed: BTreeMap::new(),
            disk: Disk::default(),
            scanned: 0,
        }
    }

    fn key(&mut self) -> Bytes {
        vec![self.random.random_range(0..KEYS)].into()
    }

    fn store(&mut self) -> StoreId {
        StoreId(self.random.random_range(1..=STORES))
    }

    fn open(&mut self) {
        let (start, end) = (self.key(), self.key());
        let end = if end > start { end } else { Bytes::new() };
        let range = KeyRange { start, end };
        let may_split = self.random.random_bool(0.5);
        let options = WatchOptions {
            split_transactions: may_split,
            ..buffer_for(self.random.random_range(if may_split { 1 } else { TXN_KEYS_MAX }..30))
        };
        let may_spill = self.random.random_bool(0.6);
        self.open_with(range, options, may_spill);
    }

    fn open_with(&mut self, range: KeyRange, mut options: WatchOptions, may_spill: bool) {
        options.progress_interval = Duration::ZERO;
        let may_split = options.split_transactions;
        self.consumers.push(Consumer {
            id: self.machine.open(
                self.now,
                range.clone(),
                START,
                WatchOptions {
                    spill: may_spill,
                    ..options
                },
            ),
            range,
            may_split,
            delivered: Vec::new(),
            checkpoint: START,
        });
    }

    fn send(&mut self, store: StoreId, message: Message) {
        self.streams.get_mut(&store).expect("a store").push_back(message);
    }

    fn advance_ts(&mut self) {
        self.ts = Ts(self.ts.0 + self.random.random_range(2..1 << 20));
    }

    /// Sends a row to the registrations of a key.
    fn publish(&mut self, key: &Bytes, row: &WireRow) {
        for Served { request, .. } in self.served.values().filter(|served| contains(&served.request.range, key)) {
            let stream = self.streams.get_mut(&request.region.store()).expect("a store");
            stream.push_back(Message::Rows(request.span, vec![row.clone()]));
        }
    }

    /// Writes one of a few keys in the pipelined transaction, so that most are written more than once.
    fn flush(&mut self) {
        self.advance_ts();
        let key = Bytes::from(vec![self.random.random_range(0..TXN_KEYS_MAX as u8) * 5]);
        let value = VALUES[self.random.random_range(0..VALUES.len())];
        let kind = if value.is_some() {
            ChangeKind::Put
        } else {
            ChangeKind::Delete
        };
        let change = Change {
            value: value.unwrap_or_default().into(),
            start_ts: self.flushed.values().next().map_or(self.ts, |lock| lock.start_ts),
            ..Change::new(kind, key.clone(), Ts(0))
        };
        self.publish(&key, &prewrite_row(&change));
        self.flushed.insert(key, change);
    }

    /// Commits the pipelined transaction, with one more key that it has only locked.
    fn commit_flushed(&mut self) {
        self.advance_ts();
        let (locked, commit_ts) = (self.key(), self.ts);
        self.publish(&locked, &WireRow::default());
        for (key, lock) in std::mem::take(&mut self.flushed) {
            let change = Change {
                commit_ts,
                value_ts: commit_ts,
                ..lock
            };
            self.publish(&key, &commit_row(&change));
            self.log.push(change);
        }
    }

    fn commit(&mut self) {
        self.advance_ts();
        let keys: BTreeSet<_> = (0..self.random.random_range(1..=TXN_KEYS_MAX)).map(|_| self.key()).collect();
        let changes = keys.into_iter().map(|key| Change {
            key,
            ..put("", self.ts.0)
        });
        let changes = Vec::from_iter(changes);
        let is_two_phase = self.random.random_bool(0.5);
        for served in self.served.values() {
            let request = &served.request;
            let is_served = |change: &&Change| {
                contains(&request.range, &change.key) && request.end_ts.is_none_or(|end_ts| change.commit_ts <= end_ts)
            };
            let changes = changes.iter().filter(is_served);
            let rows = if is_two_phase {
                Vec::from_iter(changes.clone().map(prewrite_row).chain(changes.map(commit_row)))
            } else {
                Vec::from_iter(changes.map(wire::committed))
            };
            let stream = self.streams.get_mut(&request.region.store()).expect("a store");
            stream.extend(rows.into_iter().map(|row| Message::Rows(request.span, vec![row])));
        }
        self.log.extend(changes);
    }

    /// Splits, merges or moves a region, which ends the registrations of the regions that it replaces.
    fn change_regions(&mut self) {
        let (key, store) = (self.key(), self.store());
        let (start, _) = self.regions.range(..key.clone()).next_back().expect("regions cover all keys");
        let mut starts = vec![start.clone()];
        if self.regions.remove(&key).is_none() && self.random.random_bool(0.5) {
            starts.push(key);
        }
        for start in starts {
            self.last_region_id += 1;
            self.regions.insert(start, region(self.last_region_id, 1, store));
        }
        let spans = Vec::from_iter(self.served.keys().copied());
        spans.into_iter().for_each(|span| self.end_if_stale(span));
    }

    fn end_if_stale(&mut self, span: SpanId) {
        let region = self.served[&span].request.region.clone();
        if !self.regions.values().any(|current| current.id() == region.id()) {
            self.served.remove(&span);
            self.send(region.store(), Message::Error(span));
        }
    }

    fn break_stream(&mut self) {
        let store = self.store();
        self.streams.insert(store, VecDeque::new());
        self.served.retain(|_, served| served.request.region.store() != store);
        self.machine
            .spans_on(store)
            .into_iter()
            .for_each(|span| self.machine.retry(span));
    }

    fn advance_scans(&mut self) {
        for served in self.served.values_mut() {
            let rest = served.scan.len().saturating_sub(self.random.random_range(0..40));
            let rows = served.scan.drain(rest..).rev().collect();
            let stream = self.streams.get_mut(&served.request.region.store()).expect("a store");
            stream.push_back(Message::Rows(served.request.span, rows));
        }
    }

    fn resolve(&mut self) {
        let store = self.store();
        let regions = self.regions.values().filter(|region| region.store() == store);
        let (mut named, mut change) = (Vec::new(), IdleSetChange::default());
        for region in regions {
            match self.random.random_range(0..8) {
                0..4 => named.push(region.meta.id),
                4..6 => change.joined.push(region.meta.id),
                6 => change.left.push(region.meta.id),
                _ => {}
            }
        }
        self.send(store, Message::Resolved(named, self.ts));
        self.send(store, Message::IdleSet(change, self.ts));
    }

    fn receive(&mut self) {
        let store = self.store();
        for _ in 0..self.random.random_range(1..60) {
            if self.machine.is_spilling() {
                break;
            }
            match self.streams.get_mut(&store).and_then(VecDeque::pop_front) {
                Some(Message::Rows(span, rows)) => self.machine.on_rows(span, wire::rows(&rows).expect("valid rows"), Ts(0)),
                Some(Message::Error(span)) => self.machine.retry(span),
                Some(Message::Resolved(regions, ts)) => self.machine.on_regions_resolved(self.now, store, &regions, ts),
                Some(Message::IdleSet(change, ts)) => self.machine.on_idle_set_resolved(self.now, store, &change, ts),
                None => break,
            }
        }
    }

    fn locate(&mut self) {
        self.lookups.shuffle(&mut self.random);
        for (span, key) in self.lookups.split_off(self.lookups.len() / 2) {
            let (start, region) = self.regions.range(..=key).next_back().expect("regions cover all keys");
            let end = self.regions.keys().find(|next| *next > start).cloned().unwrap_or_default();
            self.machine.on_located(self.now, span, region.clone(), &end);
        }
    }

    fn consume(&mut self) {
        let at = self.random.random_range(0..self.consumers.len());
        let consumer = &mut self.consumers[at];
        let Some(batch) = self.machine.take(self.now, consumer.id) else {
            return;
        };
        let batch = batch.expect("no watch fails");
        consumer.delivered.extend(batch.changes);
        consumer.checkpoint = batch.checkpoint.ts;
        let expected = Vec::from_iter(self.log.iter().filter(|change| contains(&consumer.range, &change.key)));
        let complete = expected.partition_point(|change| change.commit_ts <= batch.checkpoint.ts);
        let delivered = Vec::from_iter(&consumer.delivered);
        assert!(expected.starts_with(&delivered), "a gap, a duplicate or a wrong order");
        assert!(delivered.len() >= complete, "the checkpoint is ahead of the changes");
        assert!(consumer.may_split || delivered.len() == complete, "a transaction was split");
    }

    fn run_spill_job(&mut self, has_faults: bool) {
        let Some((watch, job)) = self.disk.jobs.pop_front() else {
            return;
        };
        let fails = has_faults && self.random.random_bool(0.1);
        let result = self.disk.run(watch, job, fails);
        self.machine.on_spilled(watch, result);
    }

    fn register(&mut self, request: Request) {
        let is_read = |change: &&Change| change.commit_ts > request.checkpoint && contains(&request.range, &change.key);
        let read = Vec::from_iter(self.log.iter().filter(is_read));
        self.scanned += read.len();
        let end_ts = request.end_ts.unwrap_or(Ts::MAX);
        let committed = read.into_iter().filter(|change| change.commit_ts <= end_ts);
        let locks = self.flushed.values().filter(|lock| contains(&request.range, &lock.key));
        let mut scan = Vec::from_iter(committed.map(wire::committed).chain(locks.map(prewrite_row)));
        scan.shuffle(&mut self.random);
        let initialized = WireRow {
            r#type: LogType::Initialized.into(),
            ..WireRow::default()
        };
        scan.insert(0, initialized);
        self.served.insert(request.span, Served { request, scan });
    }

    fn run_effects(&mut self) {
        for effect in self.machine.take_effects() {
            match effect {
                Effect::Locate { span, range, .. } => self.lookups.push((span, range.start)),
                Effect::Register(request) => self.register(request),
                Effect::Spill(watch, job) => self.disk.jobs.push_back((watch, job)),
                Effect::Deregister { span, .. } => drop(self.served.remove(&span)),
                Effect::Resolve { .. } | Effect::Check(_) | Effect::Wake(_) => {}
            }
        }
    }

    fn check_invariants(&self) {
        for watch in self.machine.watches.values() {
            assert!(watch.pending_bytes <= watch.options.buffer_bytes_max);
            let mut ranges = watch.spans.values().map(|id| self.machine.spans[id].range.clone());
            let Some(mut covered) = ranges.next() else { continue };
            for range in ranges {
                assert_eq!(covered.end, range.start, "the spans have a gap or overlap");
                assert_eq!(min_end(&covered.end, &range.end), covered.end);
                covered.end = range.end;
            }
            assert_eq!(covered, watch.range);
        }
    }

    fn step(&mut self, has_faults: bool) {
        match self.random.random_range(if has_faults { 0 } else { 40 }..140) {
            0..18 => self.commit(),
            18..33 => self.flush(),
            33..36 => self.commit_flushed(),
            36..39 => self.change_regions(),
            39 => self.break_stream(),
            40..53 => self.advance_scans(),
            53..68 => self.resolve(),
            68..93 => self.receive(),
            93..106 => self.locate(),
            106..128 => self.run_spill_job(has_faults),
            _ => self.consume(),
        }
        self.run_effects();
        self.check_invariants();
    }

    fn must_catch_up(&mut self) {
        let mut steps = 0;
        while self.consumers.iter().any(|consumer| consumer.checkpoint < self.ts) {
            self.step(false);
            steps += 1;
            assert!(steps < 400_000, "the watches do not catch up");
        }
    }
}

#[test]
fn watches_deliver_exactly_the_log() {
    for seed in 0..60 {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        model.disk.changes_max = [None, Some(0), Some(30)][seed as usize % 3];
        for _ in 0..3 {
            model.open();
            (0..160).for_each(|_| model.step(true));
        }
        model.must_catch_up();
        for consumer in &model.consumers {
            model.machine.close(consumer.id);
        }
        model.run_effects();
        let machine = &model.machine;
        assert!(model.served.is_empty(), "a registration was left on a store");
        assert!(machine.spans.is_empty() && machine.feeds.is_empty() && machine.active.is_empty() && machine.timers.is_empty());
        assert!(machine.timed_feeds.is_empty());
    }
}

/// Returns how often each change of a backlog of about 20 buffers is scanned, and how often it is written to the file.
fn costs_of_a_backlog(may_spill: bool, disk_changes_max: Option<usize>) -> (f64, f64) {
    let mut model = Model::new(1);
    model.disk.changes_max = disk_changes_max;
    (0..8).for_each(|_| model.change_regions());
    (0..1000).for_each(|_| model.commit());
    model.open_with(KeyRange::from(..), buffer_for(128), may_spill);
    model.must_catch_up();
    let changes = model.log.len() as f64;
    (model.scanned as f64 / changes, model.disk.written as f64 / changes)
}

#[test]
fn with_a_file_a_backlog_is_scanned_once() {
    let (without_file, _) = costs_of_a_backlog(false, None);
    assert!(without_file > 5.0, "{without_file}");
    let (scans, writes) = costs_of_a_backlog(true, None);
    assert!(scans == 1.0 && writes < 3.0, "{scans} scans, {writes} writes");
    let (on_small_disk, _) = costs_of_a_backlog(true, Some(1200));
    assert!(on_small_disk < without_file, "{on_small_disk}");
}
