//! Runs watches against a model cluster with random splits, merges, moves, broken streams and slow consumers. Each watch must
//! deliver exactly the log of its range.

use std::collections::VecDeque;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

use super::*;
use crate::keys::min_end;

const KEYS: u8 = 16;
const STORES: u64 = 3;
const TXN_KEYS_MAX: usize = 4;

enum Message {
    Rows(SpanId, Vec<Row>),
    Error(SpanId),
    Resolved(Vec<u64>, Ts),
}

/// A registration that a store serves.
struct Served {
    request: Request,
    /// The rest of the incremental scan, in reverse order.
    scan: Vec<Row>,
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
            progress_interval: Duration::ZERO,
            ..buffer_for(self.random.random_range(if may_split { 1 } else { TXN_KEYS_MAX }..30))
        };
        self.consumers.push(Consumer {
            id: self.machine.open(self.now, range.clone(), START, options),
            range,
            may_split,
            delivered: Vec::new(),
            checkpoint: START,
        });
    }

    fn send(&mut self, store: StoreId, message: Message) {
        self.streams.get_mut(&store).expect("a store").push_back(message);
    }

    fn commit(&mut self) {
        self.ts = Ts(self.ts.0 + self.random.random_range(2..1 << 20));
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
                let prewrites = changes.clone().map(|change| prewrite(change, 0));
                prewrites.chain(changes.map(|change| outcome(change, true))).collect()
            } else {
                Vec::from_iter(changes.cloned().map(Row::Committed))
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
        let regions = regions.map(|region| region.meta.id).collect();
        self.send(store, Message::Resolved(regions, self.ts));
    }

    fn receive(&mut self) {
        let store = self.store();
        for _ in 0..self.random.random_range(1..60) {
            match self.streams.get_mut(&store).and_then(VecDeque::pop_front) {
                Some(Message::Rows(span, rows)) => self.machine.on_rows(span, rows, Ts(0)),
                Some(Message::Error(span)) => self.machine.retry(span),
                Some(Message::Resolved(regions, ts)) => self.machine.on_regions_resolved(self.now, store, &regions, ts),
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
        consumer.checkpoint = batch.checkpoint;
        let expected = Vec::from_iter(self.log.iter().filter(|change| contains(&consumer.range, &change.key)));
        let complete = expected.partition_point(|change| change.commit_ts <= batch.checkpoint);
        let delivered = Vec::from_iter(&consumer.delivered);
        assert!(expected.starts_with(&delivered), "a gap, a duplicate or a wrong order");
        assert!(delivered.len() >= complete, "the checkpoint is ahead of the changes");
        assert!(consumer.may_split || delivered.len() == complete, "a transaction was split");
    }

    fn run_effects(&mut self) {
        for effect in self.machine.take_effects() {
            match effect {
                Effect::Locate { span, range, .. } => self.lookups.push((span, range.start)),
                Effect::Register(request) => {
                    let is_served = |change: &&Change| {
                        let is_in_time =
                            (request.checkpoint.0 + 1..=request.end_ts.unwrap_or(Ts::MAX).0).contains(&change.commit_ts.0);
                        is_in_time && contains(&request.range, &change.key)
                    };
                    let mut scan = Vec::from_iter(self.log.iter().filter(is_served).cloned().map(Row::Committed));
                    scan.shuffle(&mut self.random);
                    scan.insert(0, Row::Initialized);
                    self.served.insert(request.span, Served { request, scan });
                }
                Effect::Deregister { span, .. } => drop(self.served.remove(&span)),
                Effect::Resolve(..) | Effect::Check(_) | Effect::Wake(_) => {}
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
        match self.random.random_range(if has_faults { 0 } else { 22 }..100) {
            0..18 => self.commit(),
            18..21 => self.change_regions(),
            21 => self.break_stream(),
            22..35 => self.advance_scans(),
            35..50 => self.resolve(),
            50..75 => self.receive(),
            75..88 => self.locate(),
            _ => self.consume(),
        }
        self.run_effects();
        self.check_invariants();
    }
}

#[test]
fn watches_deliver_exactly_the_log() {
    for seed in 0..60 {
        println!("seed {seed}");
        let mut model = Model::new(seed);
        for _ in 0..3 {
            model.open();
            (0..120).for_each(|_| model.step(true));
        }
        let mut steps = 0;
        while model.consumers.iter().any(|consumer| consumer.checkpoint < model.ts) {
            model.step(false);
            steps += 1;
            assert!(steps < 200_000, "the watches do not catch up");
        }
        for consumer in &model.consumers {
            model.machine.close(consumer.id);
        }
        model.run_effects();
        let machine = &model.machine;
        assert!(model.served.is_empty(), "a registration was left on a store");
        assert!(machine.spans.is_empty() && machine.feeds.is_empty() && machine.active.is_empty() && machine.timers.is_empty());
    }
}
