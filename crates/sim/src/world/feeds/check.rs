//! Checks a consumer's events against the data of the stores.
//!
//! - No change arrives at or below a resolved timestamp, or outside its subscription.
//! - At each resolved timestamp, replaying the events gives what a snapshot read gives.
//! - The consumer has every version that the store has, and no other. Each old value is the previous version.
//!
//! Raw keys have no snapshot reads. Their replayed value must be the current one, unless the journal has a later write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{RegionId, Ts, WallTime, codec};
use bytes::Bytes;
use engine::kv::{FeedState, Range, RegionSnapshot, RegionView, breaks, journal, region_range};
use engine::{Cf, Snapshot};
use proto::cdcpb::event::Row;
use proto::cdcpb::event::row::OpType;
use proto::metapb::Region;
use storage::ApiVersion;
use storage::raw::api;
use txn::mvcc::{self, Isolation, ReadOptions};
use txn::{Key, Lock, Write};

use super::Span;
use crate::world::World;

/// The changes that a consumer has received.
pub(super) struct Replay {
    is_raw: bool,
    api: ApiVersion,
    /// By region key and timestamp.
    versions: BTreeMap<Bytes, BTreeMap<Ts, Row>>,
    /// Each range event, and whether it is a deletion.
    events: Vec<(Range, Ts, bool)>,
    pub newest: Ts,
}

/// The data of a region's leader.
pub(super) struct LeaderSnapshot {
    engine: Arc<dyn Snapshot>,
    view: RegionView,
}

/// The timestamps of the puts and deletes of each region key.
type Timestamps = BTreeMap<Bytes, BTreeSet<Ts>>;

impl Replay {
    pub fn new(is_raw: bool, api: ApiVersion) -> Replay {
        Replay {
            is_raw,
            api,
            versions: BTreeMap::new(),
            events: Vec::new(),
            newest: Ts(0),
        }
    }

    pub fn on_row(&mut self, span: &Span, row: Row) -> Result<(), String> {
        let (key, ts) = (self.region_key(&row.key), Ts(row.commit_ts));
        if ts <= span.resolved {
            return Err(format!("{row:?} arrived after the resolved timestamp {}", span.resolved));
        }
        self.newest = self.newest.max(ts);
        if let op @ (OpType::DeleteRange | OpType::Ingest) = row.op_type() {
            let end = if row.end_key.is_empty() {
                Bytes::new()
            } else {
                self.region_key(&row.end_key)
            };
            self.events.push((Range { start: key, end }, ts, op == OpType::DeleteRange));
            return Ok(());
        }
        if !span.range.contains(&key) {
            return Err(format!("{row:?} is outside {:?}", span.range));
        }
        // After a range deletion, an ingestion can create the same version with another value. No transaction commits at its start.
        let is_ingested = !self.is_raw && row.start_ts == row.commit_ts;
        match self.versions.entry(key).or_default().insert(ts, row.clone()) {
            Some(first) if !is_ingested && (first.op_type, &first.value) != (row.op_type, &row.value) => {
                Err(format!("{first:?} is now {row:?}"))
            }
            _ => Ok(()),
        }
    }

    /// Compares a span at its resolved timestamp. GC may have removed versions up to `collected`.
    pub fn compare(&self, span: &Span, leader: &LeaderSnapshot, collected: Ts) -> Result<(), String> {
        let (resolved, none) = (span.resolved, BTreeMap::new());
        let mut stored = leader.timestamps(&span.range, self.is_raw);
        let received_keys = self.versions.keys().filter(|key| span.range.contains(key));
        received_keys.for_each(|key| _ = stored.entry(key.clone()).or_default());
        let state = FeedState::read(&*leader.engine, RegionId(leader.view.region().id)).expect("reads do not fail");
        let later_events = state
            .events()
            .iter()
            .filter(|event| event.raw == self.is_raw && event.ts > resolved.0);
        let overwritten: Vec<Range> = later_events.map(breaks::range_of).collect();
        for (key, stored) in stored
            .iter()
            .filter(|(key, _)| !overwritten.iter().any(|range| range.contains(key)))
        {
            let received = self.versions.get(key).unwrap_or(&none);
            let floor = self.last_event(key, resolved).0.max(span.since).max(collected);
            let is_compared = |ts: &&Ts| floor < **ts && **ts <= resolved;
            let [own, its] = [
                Vec::from_iter(received.keys().filter(is_compared)),
                Vec::from_iter(stored.iter().filter(is_compared)),
            ];
            if own != its {
                return Err(format!(
                    "{key:?} has the versions {its:?} up to {resolved}, but the feed sent {own:?}"
                ));
            }
            if let Some(row) = own.last().map(|ts| &received[*ts]).filter(|_| !self.is_raw) {
                let expires_at = leader.get(key, Ts(row.commit_ts)).map(|found| found.expires_at);
                if (row.expire_ts_unix_secs, row.expire_ts_unix_ms) != expires_at.unwrap_or_default().to_wire() {
                    return Err(format!("the expiry of {row:?} should be {expires_at:?}"));
                }
            }
            for row in own.into_iter().map(|ts| &received[ts]).filter(|_| !self.is_raw) {
                let sent = row.has_old_value.then_some(&row.old_value);
                if let Some(before) = self
                    .value_at(span, key, Ts(row.commit_ts - 1))
                    .filter(|before| *before != sent)
                {
                    return Err(format!("the old value of {row:?} should be {before:?}"));
                }
            }
            let is_readable = !self.is_raw || stored.last().is_none_or(|newest| *newest <= resolved);
            if let Some(replayed) = self.value_at(span, key, resolved).filter(|_| is_readable) {
                let read = self.read(leader, key, resolved);
                if replayed != read.as_ref() {
                    return Err(format!(
                        "{key:?} reads {read:?} at {resolved}, but the feed replays to {replayed:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the replayed value of a key, or `None` if the events do not determine it.
    fn value_at(&self, span: &Span, key: &Bytes, ts: Ts) -> Option<Option<&Bytes>> {
        let (event_ts, is_deleted) = self.last_event(key, ts);
        let newest = self.versions.get(key).and_then(|versions| versions.range(..=ts).next_back());
        match newest.filter(|(version_ts, _)| **version_ts > event_ts.max(span.since)) {
            Some((_, row)) => Some((row.op_type() == OpType::Put).then_some(&row.value)),
            None => (is_deleted && event_ts >= span.since).then_some(None),
        }
    }

    /// Returns the last range event of a key up to `ts`. A cluster starts as if everything had been deleted at zero.
    fn last_event(&self, key: &[u8], ts: Ts) -> (Ts, bool) {
        let events = self.events.iter().filter(|(range, at, _)| *at <= ts && range.contains(key));
        events
            .map(|(_, at, is_deleted)| (*at, *is_deleted))
            .max()
            .unwrap_or((Ts(0), true))
    }

    fn read(&self, leader: &LeaderSnapshot, key: &Bytes, ts: Ts) -> Option<Bytes> {
        if self.is_raw {
            let stored = leader.view.get(journal::SOURCE_CF, key).expect("reads do not fail")?;
            return api::decode_value(self.api, stored, WallTime(0))
                .expect("well-formed")
                .map(|value| value.user);
        }
        leader.get(key, ts).map(|found| found.value)
    }

    fn region_key(&self, key: &Bytes) -> Bytes {
        if self.is_raw && self.api != ApiVersion::V2 {
            key.clone()
        } else {
            codec::encode_bytes(key).into()
        }
    }
}

impl LeaderSnapshot {
    /// Reads a transactional key. As in a feed, an expired value stays until the sweep deletes it.
    fn get(&self, key: &Bytes, ts: Ts) -> Option<mvcc::Found> {
        let options = ReadOptions {
            isolation: Isolation::ReadCommitted,
            ..ReadOptions::snapshot(ts)
        };
        mvcc::get(&self.view, &Key::from_encoded(key.clone()), &options).expect("reads do not fail")
    }

    fn timestamps(&self, range: &Range, is_raw: bool) -> Timestamps {
        let (start, end) = journal::engine_range(range);
        let cursor = if is_raw {
            self.engine.cursor(journal::CF, &start, &end)
        } else {
            self.view.cursor(Cf::Write, &range.start, &range.end)
        };
        let (mut cursor, mut all) = (cursor.expect("reads do not fail"), Timestamps::new());
        while let Some((key, value)) = cursor.next().expect("reads do not fail") {
            if is_raw {
                let entry = journal::Entry::decode(&key, &value).expect("well-formed");
                all.entry(entry.key).or_default().insert(entry.ts);
            } else if Write::decode(&value).expect("well-formed").is_version() {
                let (key, ts) = Key::split(&key).expect("well-formed");
                all.entry(key.encoded().clone()).or_default().insert(ts);
            }
        }
        all
    }

    /// Returns the lowest `start_ts` of the region's locks.
    fn oldest_lock(&self) -> Option<Ts> {
        let mut cursor = self.view.cursor(Cf::Lock, b"", b"").expect("reads do not fail");
        let locks = std::iter::from_fn(|| cursor.next().expect("reads do not fail"));
        locks
            .map(|(_, lock)| Lock::decode(&lock).expect("well-formed").start_ts)
            .min()
    }
}

impl World {
    /// Returns a store's data if it still leads this version of the region, and has no corrupt file or half-loaded ingestion.
    pub(super) fn leader_snapshot(&self, store: u64, region: &Region) -> Option<LeaderSnapshot> {
        let (id, running) = (
            RegionId(region.id),
            self.running(store).filter(|running| !running.data().may_be_corrupt)?,
        );
        let (peer, version) = (running.peer(id)?, |region| raftstore::region::epoch(region).version);
        let may_be_loading = self.options.ingests && running.applied(id) < peer.committed_index();
        if !peer.is_leader() || version(running.region(id)?) != version(region) || may_be_loading {
            return None;
        }
        let engine = running.data().engine.snapshot();
        let view = RegionView::new(engine.clone(), Arc::new(region.clone()), 0);
        Some(LeaderSnapshot { engine, view })
    }

    /// Returns the timestamp that feeds must reach: that of the newest change, unless an abandoned lock is older.
    pub fn feed_goal(&self) -> Ts {
        let (mut newest, mut limit) = (Ts(0), Ts::MAX);
        for (store, peer) in self.region_ids().into_iter().filter_map(|region| self.leader(region)) {
            let Some(leader) = self.leader_snapshot(store, peer.region()) else {
                return Ts(1);
            };
            let all = [false, true].map(|is_raw| leader.timestamps(&region_range(peer.region()), is_raw));
            newest = all
                .iter()
                .flat_map(Timestamps::values)
                .flatten()
                .copied()
                .fold(newest, Ts::max);
            limit = leader.oldest_lock().map_or(limit, |start_ts| limit.min(Ts(start_ts.0 - 1)));
        }
        newest.min(limit)
    }
}

/// Returns the coverage site of a row.
pub(super) fn site_of(row: &Row, is_raw: bool, is_live: bool) -> &'static str {
    match (row.op_type(), is_raw, is_live) {
        (OpType::DeleteRange | OpType::Ingest, _, false) => "feed_range_event_replayed",
        (OpType::DeleteRange, ..) => "feed_range_deleted",
        (OpType::Ingest, ..) => "feed_ingested",
        (_, false, false) => "feed_commit_scanned",
        (_, false, true) => "feed_commit_live",
        (_, true, false) => "feed_raw_write_scanned",
        (_, true, true) => "feed_raw_write_live",
    }
}
