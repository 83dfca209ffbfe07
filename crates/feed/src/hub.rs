//! [`Hub`]: the state machine of a store's feeds. It owns the streams, their subscriptions and the observed regions.
//!
//! `subscribe` starts and ends subscriptions, `deliver` sends them the applied batches, and `resolve` their resolved timestamps.
//! `idle` resolves the regions that do not change, `stream` knows what each consumer was sent, and `invariants` checks the state
//! after each step.

mod deliver;
mod idle;
mod invariants;
mod resolve;
mod stream;
mod subscribe;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{MonoTime, RegionId, StoreId, Ts, WallTime};
use engine::Engine;
use engine::kv::{self, AppliedBatch, Tap};
use proto::ferrite_feed::Feed;
use proto::ferrite_raft::RangeEvent;
use proto::kvrpcpb::LockInfo;
use proto::metapb::Region;
use txn::gc::SafePoint;
use txn::resolved_ts::MinCommitTsCache;

pub use self::idle::{Pass, Passed};
use self::stream::Stream;
use crate::index::RangeIndex;
use crate::locks::Locks;
use crate::{Charge, Chunk, Dialect, Error, Limits, Outbox, Quota, RawFormat, Registration, Scan, metrics};

/// The bounds of the time between a stream's resolved timestamps. The upper one is the default.
const RESOLVE_INTERVAL_MIN: Duration = Duration::from_millis(20);
const RESOLVE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The limit on the length of [`Hub::list`].
const LISTED_MAX: usize = 1000;
/// The most events, changes of a batch, and streams and regions of a quick step.
const QUICK_ITEMS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// Never reused, unlike a client's request ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubscriptionId(u64);

/// A region that this store leads, and the term in which it has applied an entry.
#[derive(Clone, Debug)]
pub struct Leadership {
    pub region: Arc<Region>,
    pub term: u64,
}

impl Leadership {
    /// Returns the term and the version of the range. Neither decreases.
    pub fn key(&self) -> (u64, u64) {
        (self.term, self.region.region_epoch.unwrap_or_default().version)
    }
}

/// A region whose leadership the shell must confirm. It must answer each with one [`Check`].
#[derive(Clone, Debug)]
pub struct Target {
    pub leadership: Leadership,
    /// A pass could not confirm it, so the answer must not be [`Check::Hibernating`].
    pub needs_read: bool,
    /// The timestamp that a consumer waits for, or zero. The shell should wait briefly for the writes in flight below it.
    pub awaited: Ts,
    /// Distinguishes the periods in which the region was observed.
    observation: u64,
}

impl Target {
    pub fn region(&self) -> RegionId {
        RegionId(self.leadership.region.id)
    }
}

/// The result of confirming a [`Target`].
#[derive(Clone, Debug)]
pub enum Check {
    Confirmed(Limits),
    /// The leader hibernates with these members, so a [`Pass`] must confirm it.
    Hibernating(Arc<Region>),
    /// The leadership has ended, or the range has changed.
    Lost(kv::Error),
    /// The next round tries again.
    Inconclusive,
}

pub enum Event {
    Opened {
        stream: StreamId,
        client: String,
        dialect: Dialect,
        outbox: Arc<Outbox>,
    },
    Closed(StreamId),
    Register {
        stream: StreamId,
        registration: Registration,
        leadership: Result<Leadership, Error>,
    },
    /// Ends a request's subscription to one region, or to all if `region` is zero.
    Deregister {
        stream: StreamId,
        request_id: u64,
        region: RegionId,
    },
    /// The consumer waits for this resolved timestamp in these regions, or in all if it names none.
    Awaits {
        stream: StreamId,
        ts: Ts,
        regions: Vec<RegionId>,
    },
    /// The consumer keeps track of the stream's idle set from now on.
    AcceptsIdleSet(StreamId),
    Applied(AppliedBatch),
    /// See [`kv::Observer::on_reset`].
    Reset(RegionId),
    /// Batches of the region were dropped, because the hub is behind.
    Overflowed(RegionId),
    /// This store has recorded a break without Raft.
    StoreBreak(RangeEvent),
    Scanned {
        subscription: SubscriptionId,
        chunk: Result<Chunk, Error>,
    },
    Checked(Vec<(Target, Check)>),
    /// `None` if the TSO did not respond.
    Passed(Option<Passed>),
    /// Ends the streams whose consumers have read nothing of their backlog since the previous such event.
    Sweep,
    /// Releases memory that was counted for earlier events.
    Release(Charge),
}

/// An incremental scan that the shell must run, and report with [`Event::Scanned`].
pub struct ScanJob {
    pub stream: StreamId,
    pub subscription: SubscriptionId,
    pub scan: Scan,
    pub outbox: Arc<Outbox>,
    is_alive: Weak<()>,
}

impl ScanJob {
    /// Returns true if the subscription has ended.
    pub fn is_cancelled(&self) -> bool {
        self.is_alive.strong_count() == 0
    }
}

/// The work that the shell must do after a step.
#[must_use]
#[derive(Default)]
pub struct Effects {
    pub scans: Vec<ScanJob>,
    pub checks: Vec<Target>,
    pub pass: Option<Pass>,
    /// A lock of each transaction that holds a resolved timestamp back.
    pub stalled: Vec<LockInfo>,
    /// When to step again, even without events.
    pub wake_at: Option<MonoTime>,
    /// True if no consumer minds a short pause before the next step.
    pub may_pause: bool,
}

/// The dependencies of a hub.
pub struct Parts {
    pub store: StoreId,
    pub engine: Arc<dyn Engine>,
    pub tap: Arc<Tap>,
    pub quota: Arc<Quota>,
    pub safe_point: SafePoint,
    pub min_commit_ts: Arc<MinCommitTsCache>,
    pub raw_format: RawFormat,
}

pub struct Hub {
    parts: Parts,
    streams: BTreeMap<StreamId, Stream>,
    subscriptions: BTreeMap<SubscriptionId, Subscription>,
    regions: BTreeMap<RegionId, Observed>,
    next_id: u64,
    /// How many of the streams are [eager](Stream::is_eager).
    eager_streams: usize,
    rounds: resolve::Rounds,
    idle: idle::Idle,
}

struct Subscription {
    stream: StreamId,
    /// Its range is within the region.
    subscribed: Arc<Registration>,
    /// The log index up to which its scan covers the changes.
    scanned_index: u64,
    /// Keeps the scan running. `None` once it is complete.
    scanning: Option<Arc<()>>,
}

/// A region with at least one subscription. Its term and range do not change.
struct Observed {
    target: Target,
    /// The log index that `locks` reflects.
    applied: u64,
    locks: Locks,
    subscriptions: BTreeSet<SubscriptionId>,
    /// Of `subscriptions`. Built when a change needs it.
    index: Option<RangeIndex<SubscriptionId>>,
    /// While the region is idle, the timestamp that it shares can be above these.
    resolved_txn: Ts,
    resolved_raw: Ts,
    /// The streams that get the result of the next check.
    due: BTreeSet<StreamId>,
    /// The resolved timestamps that streams wait for.
    awaited: BTreeMap<StreamId, Ts>,
    /// True if the check in progress, or the last one, began before an event that an eager stream waits for.
    has_news: bool,
    is_checking: bool,
}

impl Observed {
    fn is_of(&self, target: &Target) -> bool {
        self.target.observation == target.observation
    }

    /// Returns true if a change can get a timestamp that the TSO has already issued, without being in flight.
    fn is_held_back(&self) -> bool {
        self.locks.count_by_key() > 0 || self.target.leadership.region.is_in_flashback
    }
}

impl Hub {
    pub fn new(parts: Parts) -> Hub {
        Hub {
            idle: idle::Idle::new(parts.store),
            parts,
            streams: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            regions: BTreeMap::new(),
            next_id: 0,
            eager_streams: 0,
            rounds: resolve::Rounds::default(),
        }
    }

    /// Processes events in order. It reads the engine, so it may block on the disk.
    pub fn step(&mut self, now: MonoTime, events: impl IntoIterator<Item = Event>) -> Effects {
        let mut fx = Effects::default();
        for event in events {
            fx.may_pause |= matches!(event, Event::Applied(_));
            self.on_event(now, event, &mut fx);
        }
        fx.may_pause &= self.eager_streams == 0;
        // A later event may have ended the observation that an earlier one wanted checked.
        (fx.checks).retain(|target| self.regions.get(&target.region()).is_some_and(|it| it.is_of(target)));
        self.maybe_start_round(now, &mut fx);
        self.check_invariants(&fx);
        metrics::STREAMS.set(self.streams.len() as i64);
        metrics::SUBSCRIPTIONS.set(self.subscriptions.len() as i64);
        metrics::IDLE_REGIONS.set(self.idle.regions.count() as i64);
        metrics::CHECKS.inc_by(fx.checks.len() as u64);
        metrics::MEMORY.set(self.parts.quota.used() as i64);
        fx
    }

    /// Returns true if a step with these events is short, and reads at most what has just been written.
    pub fn is_quick(&self, events: &[Event]) -> bool {
        let is_quick = |event: &Event| match event {
            Event::Awaits { .. } | Event::AcceptsIdleSet(_) | Event::Release(_) | Event::Checked(_) | Event::Passed(_) => true,
            Event::Applied(applied) => self.is_quick_to_deliver(applied),
            _ => false,
        };
        self.streams.len() + self.regions.len() <= QUICK_ITEMS_MAX
            && events.len() <= QUICK_ITEMS_MAX
            && events.iter().all(is_quick)
    }

    /// Lists the feeds, those with the most lag first.
    pub fn list(&self, now: WallTime) -> Vec<Feed> {
        let mut feeds: BTreeMap<(StreamId, &str, bool), Feed> = BTreeMap::new();
        for subscription in self.subscriptions.values() {
            let (stream, subscribed) = (&self.streams[&subscription.stream], &subscription.subscribed);
            let key = (subscription.stream, &subscribed.name[..], subscribed.is_raw);
            let feed = feeds.entry(key).or_insert_with(|| Feed {
                stream_id: subscription.stream.0,
                name: subscribed.name.clone(),
                client: stream.client.clone(),
                resolved_ts: u64::MAX,
                queued_bytes: stream.outbox.bytes() as u64,
                raw: subscribed.is_raw,
                ..Feed::default()
            });
            let sent = (subscription.scanning.is_none()).then(|| stream.sent_to((subscribed.region, subscribed.is_raw)));
            feed.subscriptions += 1;
            feed.scanning += u64::from(subscription.scanning.is_some());
            feed.resolved_ts = feed.resolved_ts.min(subscribed.checkpoint.max(sent.unwrap_or_default()).0);
            feed.lag_ms = now.0.saturating_sub(Ts(feed.resolved_ts).physical_ms());
        }
        let mut feeds: Vec<Feed> = feeds.into_values().collect();
        feeds.sort_by_key(|feed| feed.resolved_ts);
        feeds.truncate(LISTED_MAX);
        feeds
    }

    /// Ends all streams after their queued messages.
    pub fn close_streams(&self, reason: &str) {
        self.streams.values().for_each(|stream| stream.outbox.close(reason));
    }

    fn on_event(&mut self, now: MonoTime, event: Event, fx: &mut Effects) {
        match event {
            Event::Opened {
                stream,
                client,
                dialect,
                outbox,
            } => self.on_opened(stream, client, dialect, outbox),
            Event::Closed(stream) => self.on_closed(stream),
            Event::Register {
                stream,
                registration,
                leadership,
            } => self.on_register(now, stream, registration, leadership, fx),
            Event::Deregister {
                stream,
                request_id,
                region,
            } => self.on_deregister(stream, request_id, region),
            Event::Awaits { stream, ts, regions } => self.on_awaits(stream, ts, &regions),
            Event::AcceptsIdleSet(stream) => self.on_accepts_idle_set(stream),
            Event::Applied(applied) => self.on_applied(&applied),
            Event::Reset(region) => self.fail_region(region, &Error::region_changed()),
            Event::Overflowed(region) => self.fail_region(region, &Error::Congested),
            Event::StoreBreak(event) => self.on_store_break(&event),
            Event::Scanned { subscription, chunk } => self.on_scanned(subscription, chunk),
            Event::Checked(checks) => self.on_checked(checks, fx),
            Event::Passed(passed) => self.on_passed(now, passed, fx),
            Event::Sweep => self.on_sweep(),
            Event::Release(charge) => drop(charge),
        }
    }

    fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }
}
