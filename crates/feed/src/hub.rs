//! [`Hub`]: the state machine of a store's feeds. It owns the streams, their subscriptions and the observed regions.
//!
//! `subscribe` starts and ends subscriptions, `deliver` sends them the applied batches, and `resolve` their resolved timestamps.
//! `invariants` checks the state after each step.

mod deliver;
mod invariants;
mod resolve;
mod subscribe;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{MonoTime, RegionId, Ts, WallTime};
use engine::Engine;
use engine::kv::{self, AppliedBatch, Tap};
use proto::ferrite_feed::Feed;
use proto::ferrite_raft::RangeEvent;
use proto::kvrpcpb::LockInfo;
use proto::metapb::Region;
use txn::gc::SafePoint;
use txn::resolved_ts::MinCommitTsCache;

use crate::index::RangeIndex;
use crate::locks::Locks;
use crate::{Charge, Chunk, Dialect, Error, Outbox, Quota, RawFormat, Registration, Scan, metrics};

/// The bounds of the time between a stream's resolved timestamps. The upper one is the default.
const RESOLVE_INTERVAL_MIN: Duration = Duration::from_millis(20);
const RESOLVE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The limit on the length of [`Hub::list`].
const LISTED_MAX: usize = 1000;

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
    /// Distinguishes the periods in which the region was observed.
    observation: u64,
}

/// The result of confirming a [`Target`].
#[derive(Clone, Debug)]
pub enum Check {
    Confirmed(Limits),
    /// The leadership has ended, or the range has changed.
    Lost(kv::Error),
    /// The next round tries again.
    Inconclusive,
}

/// A TSO timestamp at which a region had no newer leader, and that timestamp lowered below the writes that were in flight.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub now: Ts,
    pub txn: Ts,
    pub raw: Ts,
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
    /// The consumer waits for this resolved timestamp.
    Awaits {
        stream: StreamId,
        ts: Ts,
    },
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
    /// A lock of each transaction that holds a resolved timestamp back.
    pub stalled: Vec<LockInfo>,
    /// When to step again, even without events.
    pub wake_at: Option<MonoTime>,
}

/// The dependencies of a hub.
pub struct Parts {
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
    rounds: resolve::Rounds,
}

struct Stream {
    client: String,
    dialect: Dialect,
    outbox: Arc<Outbox>,
    /// By request ID and region.
    subscriptions: BTreeMap<(u64, RegionId), SubscriptionId>,
    /// By region, and by whether they are raw.
    groups: BTreeMap<(RegionId, bool), Group>,
    resolve_interval: Duration,
    next_resolve: MonoTime,
    /// The highest resolved timestamp that the consumer has asked for, and whether a group may be below it.
    awaited: Ts,
    is_waiting: bool,
}

/// The initialized subscriptions of a stream that share a resolved timestamp. Never empty.
#[derive(Default)]
struct Group {
    request_ids: BTreeSet<u64>,
    /// The last resolved timestamp that all of them were sent.
    sent: Ts,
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
    resolved_txn: Ts,
    resolved_raw: Ts,
    /// The streams that get the result of the next check.
    due: BTreeSet<StreamId>,
    is_checking: bool,
}

impl Hub {
    pub fn new(parts: Parts) -> Hub {
        Hub {
            parts,
            streams: BTreeMap::new(),
            subscriptions: BTreeMap::new(),
            regions: BTreeMap::new(),
            next_id: 0,
            rounds: resolve::Rounds::default(),
        }
    }

    /// Processes events in order. It reads the engine, so it may block on the disk.
    pub fn step(&mut self, now: MonoTime, events: impl IntoIterator<Item = Event>) -> Effects {
        let mut fx = Effects::default();
        for event in events {
            self.on_event(now, event, &mut fx);
        }
        self.maybe_start_round(now, &mut fx);
        self.check_invariants(&fx);
        metrics::STREAMS.set(self.streams.len() as i64);
        metrics::SUBSCRIPTIONS.set(self.subscriptions.len() as i64);
        metrics::MEMORY.set(self.parts.quota.used() as i64);
        fx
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
            let group = stream.groups.get(&(subscribed.region, subscribed.is_raw));
            let sent = group.filter(|_| subscription.scanning.is_none()).map(|group| group.sent);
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
            Event::Awaits { stream, ts } => self.on_awaits(now, stream, ts),
            Event::Applied(applied) => self.on_applied(&applied),
            Event::Reset(region) => self.fail_region(region, &Error::region_changed()),
            Event::Overflowed(region) => self.fail_region(region, &Error::Congested),
            Event::StoreBreak(event) => self.on_store_break(&event),
            Event::Scanned { subscription, chunk } => self.on_scanned(now, subscription, chunk),
            Event::Checked(checks) => self.on_checked(checks, fx),
            Event::Sweep => self.on_sweep(),
            Event::Release(charge) => drop(charge),
        }
    }

    fn next_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }
}
