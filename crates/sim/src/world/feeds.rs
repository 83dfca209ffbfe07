//! The consumers of change feeds: one for transactional keys and one for raw keys, each over the whole key space.
//!
//! A consumer subscribes on any store that believes that it leads a region. It reads its streams at random times, drops them,
//! and resumes from its resolved timestamps. Streams are ordered and reliable, so they bypass the simulated network. [`check`]
//! compares what it has received with the stores' data. A leader that was replaced must also resolve no timestamp that it gets
//! afterwards, whether or not its successor happens to write.

mod check;

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use base::{MonoTime, RegionId, Ts};
use engine::kv::{self, Range, region_range};
use proto::cdcpb::change_data_request::{KvApi, Request, Resolve};
use proto::cdcpb::event::{Event as Payload, LogType};
use proto::cdcpb::{self, ChangeDataEvent, ChangeDataRequest, Extensions, ResolvedTs};
use proto::kvrpcpb::ExtraOp;
use proto::metapb::Region;

use self::check::Replay;
use super::faults::Fault;
use super::{Event, Failure, Input, World};
use crate::network::Node;
use crate::rng::Rng;
use crate::store::{FeedStream, Timer};

const POLL_INTERVAL_MEAN: Duration = Duration::from_millis(60);
/// While faults are injected, the share of polls after which a consumer pauses, and of those before which a stream breaks.
const PAUSE_SHARE: f64 = 0.02;
const PAUSE_MEAN: Duration = Duration::from_secs(1);
const DISCONNECT_SHARE: f64 = 0.02;
/// The same for a stream with an idle set, which must often last until a hibernated leader has been replaced.
const IDLE_DISCONNECT_SHARE: f64 = 0.004;
/// The share of polls after which a consumer asks for the timestamp of its newest change.
const AWAIT_SHARE: f64 = 0.3;
/// The share of those requests that accept the idle set. Until then, a stream gets lists of regions.
const ACCEPT_SHARE: f64 = 0.3;
/// In runs with partitions, the share of an idle set's messages after which its store is cut off from the others, and for how long.
const ISOLATE_SHARE: f64 = 0.1;
const ISOLATION: Duration = Duration::from_secs(4);

pub(super) struct Consumer {
    is_raw: bool,
    rng: Rng,
    /// They partition the key space.
    spans: Vec<Span>,
    /// By store, with the store's incarnation.
    streams: BTreeMap<u64, (u64, FeedStream)>,
    next_request_id: u64,
    replay: Replay,
    /// The highest timestamp that any store has received from PD.
    issued: Ts,
    next_isolation: MonoTime,
}

/// Keys that share a subscription.
#[derive(Clone)]
struct Span {
    range: Range,
    /// The checkpoint of its first successful subscription. Nothing is known about earlier changes.
    since: Ts,
    resolved: Ts,
    /// Whether it has ever been initialized. Until then, a raw range may not have opted in.
    has_started: bool,
    subscription: Option<Subscription>,
}

#[derive(Clone)]
struct Subscription {
    store: u64,
    region: Region,
    request_id: u64,
    is_initialized: bool,
    /// Whether it is in its stream's idle set.
    is_idle: bool,
    /// The limit on its resolved timestamps, once a later leader has committed an entry.
    replaced_at: Option<Ts>,
}

impl Subscription {
    /// Joins or leaves the idle set as the message says. Returns true if its timestamp applies.
    fn on_resolved(&mut self, resolved: &ResolvedTs) -> bool {
        let id = &self.region.id;
        let Some(change) = &resolved.idle_set else {
            let is_named = resolved.regions.contains(id);
            self.is_idle &= !is_named;
            return is_named;
        };
        self.is_idle = change.joined.contains(id) || (self.is_idle && !change.left.contains(id));
        self.is_idle
    }
}

impl Consumer {
    fn resolved(&self) -> Ts {
        self.spans
            .iter()
            .map(|span| span.resolved)
            .min()
            .expect("spans cover the key space")
    }

    fn disconnect(&mut self, store: u64) {
        self.streams.remove(&store);
        for span in &mut self.spans {
            span.subscription.take_if(|subscription| subscription.store == store);
        }
    }
}

impl World {
    pub(super) fn add_feed_consumers(&mut self) {
        let has_raw_keys = !self.is_transactional() || !self.options.tables.rows.is_empty();
        let kinds = [(false, self.is_transactional()), (true, has_raw_keys)];
        for (is_raw, _) in kinds.into_iter().filter(|(_, has_keys)| *has_keys && self.options.feeds) {
            let consumer = self.consumers.len();
            self.queue.push(self.queue.now(), Event::PollFeed { consumer });
            self.pins.hold_for_feeds(Ts(0));
            self.consumers.push(Consumer {
                is_raw,
                rng: Rng::stream(self.seed, &format!("consumer{consumer}")),
                spans: vec![Span {
                    range: Range::default(),
                    since: Ts(0),
                    resolved: Ts(0),
                    has_started: false,
                    subscription: None,
                }],
                streams: BTreeMap::new(),
                next_request_id: 0,
                replay: Replay::new(is_raw, self.options.api),
                issued: Ts(0),
                next_isolation: MonoTime(0),
            });
        }
    }

    /// Returns the timestamp up to which all consumers have received and checked every change.
    pub fn feeds_resolved(&self) -> Ts {
        self.consumers.iter().map(Consumer::resolved).fold(Ts::MAX, Ts::min)
    }

    /// Notes the subscriptions for which `store` receives `ts` too late to resolve it.
    pub(super) fn before_store_timestamp(&mut self, store: u64, ts: Ts) {
        let mut consumers = std::mem::take(&mut self.consumers);
        for consumer in &mut consumers {
            let subscriptions = consumer.spans.iter_mut().filter_map(|span| span.subscription.as_mut());
            for own in subscriptions.filter(|own| own.store == store && own.is_initialized && own.replaced_at.is_none()) {
                let region = RegionId(own.region.id);
                let peers = self
                    .running(store)
                    .and_then(|running| running.peer(region))
                    .zip(self.leader(region));
                if peers.is_some_and(|(old, (_, new))| new.applied().term > old.term()) {
                    own.replaced_at = Some(consumer.issued);
                    self.counts.add("feed_leader_replaced_unnoticed");
                }
            }
            consumer.issued = consumer.issued.max(ts);
        }
        self.consumers = consumers;
    }

    pub(super) fn poll_feed(&mut self, index: usize) -> Result<(), Failure> {
        let mut consumer = self.consumers.remove(index);
        let received = self.receive(&mut consumer);
        self.subscribe(&mut consumer);
        if consumer.rng.chance(AWAIT_SHARE) {
            let request = ChangeDataRequest {
                request: Some(Request::Resolve(Resolve {
                    accepts_idle_set: consumer.rng.chance(ACCEPT_SHARE),
                    ts: consumer.replay.newest.0,
                    regions: Vec::new(),
                })),
                extensions: Some(Extensions::default()),
                ..ChangeDataRequest::default()
            };
            (consumer.streams.values()).for_each(|(_, stream)| drop(stream.requests.unbounded_send(request.clone())));
        }
        let pauses = self.chaos && consumer.rng.chance(PAUSE_SHARE);
        let after = consumer.rng.exponential(if pauses { PAUSE_MEAN } else { POLL_INTERVAL_MEAN });
        self.queue.push(self.queue.now() + after, Event::PollFeed { consumer: index });
        self.consumers.insert(index, consumer);
        self.pins.hold_for_feeds(self.feeds_resolved());
        received.map_err(|what| Failure::Feed { what })?;
        (self.store_ids().into_iter()).try_for_each(|store| self.store_input(store, Input::Timer(Timer::Tasks)))
    }

    fn receive(&mut self, consumer: &mut Consumer) -> Result<(), String> {
        for store in consumer.streams.keys().copied().collect::<Vec<_>>() {
            let (incarnation, stream) = &consumer.streams[&store];
            let outbox = stream.outbox.clone();
            let is_broken = self.running(store).is_none() || self.stores[&store].incarnation != *incarnation;
            let mut subscriptions = consumer.spans.iter().filter_map(|span| span.subscription.as_ref());
            let has_idle_set = subscriptions.any(|own| own.store == store && own.is_idle);
            let share = if has_idle_set {
                IDLE_DISCONNECT_SHARE
            } else {
                DISCONNECT_SHARE
            };
            if is_broken || (self.chaos && consumer.rng.chance(share)) {
                consumer.disconnect(store);
                continue;
            }
            while let Poll::Ready(message) = outbox.poll_next(&Context::from_waker(Waker::noop())) {
                self.on_feed_message(consumer, store, message?)?;
            }
        }
        Ok(())
    }

    fn on_feed_message(&mut self, consumer: &mut Consumer, store: u64, message: ChangeDataEvent) -> Result<(), String> {
        if let Some(resolved) = message.resolved_ts {
            if resolved.idle_set.is_some() {
                self.maybe_isolate(consumer, store);
            }
            return self.on_resolved(consumer, store, &resolved);
        }
        for event in message.events {
            let is_its = |span: &&mut Span| (span.subscription.as_ref()).is_some_and(|own| own.request_id == event.request_id);
            let span = consumer
                .spans
                .iter_mut()
                .find(is_its)
                .ok_or("an event follows the end of its subscription")?;
            let rows = match event.event {
                Some(Payload::Entries(rows)) => rows.entries,
                Some(Payload::Error(error)) => {
                    self.on_feed_error(span, consumer.is_raw, &error)?;
                    continue;
                }
                other => return Err(format!("unexpected event {other:?}")),
            };
            for row in rows {
                let subscription = span.subscription.as_mut().expect("found by it");
                if row.r#type() == LogType::Initialized {
                    (subscription.is_initialized, span.has_started) = (true, true);
                } else {
                    self.counts
                        .add(check::site_of(&row, consumer.is_raw, subscription.is_initialized));
                    consumer.replay.on_row(span, row)?;
                }
            }
        }
        Ok(())
    }

    /// Lets the other stores replace the hibernated leaders of a store that still reaches PD and its consumers. Random partitions
    /// rarely do that.
    fn maybe_isolate(&mut self, consumer: &mut Consumer, store: u64) {
        let (now, has_partitions) = (self.queue.now(), self.chaos && self.options.partitions.is_some());
        if has_partitions && now >= consumer.next_isolation && consumer.rng.chance(ISOLATE_SHARE) {
            let others = Vec::from_iter(self.stores.keys().filter(|id| **id != store).map(|id| Node::Store(*id)));
            self.network.cut_both_ways(&[Node::Store(store)], &others);
            self.trace
                .note(now, format_args!("partition of store{store}, which has an idle set"));
            self.queue.push(now + ISOLATION, Event::Fault(Fault::Reconnect { all: true }));
            consumer.next_isolation = now + 2 * ISOLATION;
        }
    }

    fn on_feed_error(&mut self, span: &mut Span, is_raw: bool, error: &cdcpb::Error) -> Result<(), String> {
        let Subscription { store, region, .. } = span.subscription.take().expect("the span has a subscription");
        let is_opting_in = is_raw && !span.has_started;
        if let Some(too_old) = error.checkpoint_too_old.filter(|_| is_opting_in) {
            (span.since, span.resolved) = (Ts(too_old.oldest_ts), Ts(too_old.oldest_ts));
        } else if error.raw_feed_disabled.is_some() && is_opting_in {
            let ctx = kv::Context {
                region: RegionId(region.id),
                epoch: region.region_epoch.unwrap_or_default(),
                ..kv::Context::default()
            };
            let (now, running) = (self.now(), self.running_mut(store).expect("its stream is open"));
            running.enable_raw_feed(now, ctx, span.range.clone());
        } else if error.congested.is_some() {
            self.counts.add("feed_congested");
        } else if error.not_leader.is_some() || error.epoch_not_match.is_some() || error.region_not_found.is_some() {
            self.counts.add("feed_region_error");
        } else if error.server_is_busy.is_none() {
            return Err(format!("{:?} of region {} failed: {}", span.range, region.id, error.message));
        }
        Ok(())
    }

    fn on_resolved(&mut self, consumer: &mut Consumer, store: u64, resolved: &ResolvedTs) -> Result<(), String> {
        let ts = Ts(resolved.ts);
        for span in &mut consumer.spans {
            let Some(subscription) = span
                .subscription
                .as_mut()
                .filter(|own| own.store == store && own.is_initialized)
            else {
                continue;
            };
            let was_idle = subscription.is_idle;
            let applies = subscription.on_resolved(resolved);
            match (was_idle, subscription.is_idle) {
                (true, true) => self.counts.add("feed_stayed_in_idle_set"),
                (true, false) => self.counts.add("feed_left_idle_set"),
                (false, _) => {}
            }
            if !applies || ts <= span.resolved {
                continue;
            }
            if let Some(limit) = subscription.replaced_at.filter(|limit| ts > *limit) {
                let region = subscription.region.id;
                return Err(format!(
                    "store {store} resolved region {region} up to {ts}, but was replaced at {limit}"
                ));
            }
            span.resolved = ts;
            if let Some(snapshot) = self.leader_snapshot(store, &subscription.region) {
                self.counts.add("feed_checked");
                consumer.replay.compare(span, &snapshot, self.pins.collected())?;
            }
        }
        Ok(())
    }

    /// Subscribes to the first region of each span that has no subscription, and makes the rest a span of its own.
    fn subscribe(&mut self, consumer: &mut Consumer) {
        for at in 0..consumer.spans.len() {
            if consumer.spans[at].subscription.is_some() {
                continue;
            }
            let span = consumer.spans[at].clone();
            let leaders = self.leaders_of(&span.range.start);
            if leaders.is_empty() {
                continue;
            }
            let (store, region) = consumer.rng.pick(&leaders).clone();
            let range = span
                .range
                .intersection(&region_range(&region))
                .expect("the region has the span's start");
            let rest = span.range.without(&range).into_iter();
            consumer.spans.extend(rest.map(|range| Span { range, ..span.clone() }));
            consumer.next_request_id += 1;
            let request = ChangeDataRequest {
                region_id: region.id,
                region_epoch: region.region_epoch,
                checkpoint_ts: span.resolved.0,
                start_key: range.start.clone(),
                end_key: range.end.clone(),
                request_id: consumer.next_request_id,
                extra_op: ExtraOp::ReadOldValue.into(),
                kv_api: if consumer.is_raw { KvApi::RawKv } else { KvApi::TxnKv }.into(),
                extensions: Some(Extensions {
                    resolve_interval_ms: *consumer.rng.pick(&[100, 300, 1000]),
                    ..Extensions::default()
                }),
                ..ChangeDataRequest::default()
            };
            let incarnation = self.stores[&store].incarnation;
            let open = || (incarnation, self.running_mut(store).expect("it leads a region").open_feed());
            drop(
                consumer
                    .streams
                    .entry(store)
                    .or_insert_with(open)
                    .1
                    .requests
                    .unbounded_send(request),
            );
            let subscription = Some(Subscription {
                store,
                region,
                request_id: consumer.next_request_id,
                is_initialized: false,
                is_idle: false,
                replaced_at: None,
            });
            consumer.spans[at] = Span {
                range,
                subscription,
                ..span
            };
        }
    }

    /// Returns the stores that believe that they lead the region of `key`, each with its view of the region.
    fn leaders_of(&self, key: &[u8]) -> Vec<(u64, Region)> {
        let running = self.stores.keys().filter_map(|store| Some((*store, self.running(*store)?)));
        let peers = running.flat_map(|(store, running)| running.peers().map(move |peer| (store, peer)));
        let leaders = peers.filter(|(_, peer)| peer.is_leader() && kv::view::contains(peer.region(), key));
        leaders.map(|(store, peer)| (store, (**peer.region()).clone())).collect()
    }
}
