//! Keeps the region's [`FeedState`]: the applier journals raw writes, records breaks in history, and enforces the claims of jobs.
//!
//! A write to a journaled range must carry a timestamp. A leader that did not know of the range has proposed it without one.
//! Every replica then rejects the entry, and the writer retries. The same happens to a write that was checked against other
//! claims than the region has now.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::expiry::Expiry;
use base::{RegionId, Ts};
use bytes::Bytes;
use engine::kv::{AppliedBatch, Error as KvError, FeedState, Modify, Range, breaks, claims, expiries, journal, region_range};
use engine::staging::Loaded;
use engine::{Batch, Cf};
use proto::ferrite_raft::break_update::Action;
use proto::ferrite_raft::{BreakUpdate, Cause, Command, Holder, RangeEvent, SetJournal, Stamp};
use proto::metapb::RegionEpoch;

use super::Applier;
use crate::space::Need;
use crate::{Error, Result, region};

/// What one entry adds to the journal and to the region's breaks.
#[derive(Default)]
pub(super) struct FeedRecords {
    /// By key and timestamp. If a request repeats a key, only its last value is a change.
    entries: BTreeMap<(Bytes, Ts), Option<Bytes>>,
    events: Vec<RangeEvent>,
}

/// The [`expiries`] of a batch.
#[derive(Default)]
pub(super) struct Expiring {
    horizon: Expiry,
    keys: Vec<(Bytes, Expiry)>,
}

impl Applier {
    /// Reads the region's state from the engine.
    pub(crate) fn load_feed_state(&mut self) -> Result<()> {
        self.feed_state = Arc::new(self.read_feed_state(self.region_id())?);
        self.registry.tap().publish(self.region_id(), &self.feed_state);
        self.forget_expiries();
        self.notify_sweep();
        Ok(())
    }

    /// Notes the expiry of a commit record in the batch, if it has one.
    pub(super) fn note_record(&mut self, versioned_key: &Bytes, record: &[u8]) {
        let expires_at = expiries::of_record(record);
        if expires_at.is_some() {
            self.set_has_expiries();
            let key = versioned_key.slice(..versioned_key.len().saturating_sub(size_of::<Ts>()));
            self.expiring.keys.push((key, expires_at));
        }
    }

    /// Notes the earliest expiry of ingested files.
    pub(super) fn note_ingested_expiry(&mut self, expires_at: Expiry) {
        if expires_at.is_some() {
            self.set_has_expiries();
            self.expiring.horizon = self.expiring.horizon.min(expires_at);
        }
    }

    fn set_has_expiries(&mut self) {
        if !self.feed_state.has_expiries() {
            self.change_feed_state(FeedState::set_has_expiries);
        }
    }

    /// Makes the sweep search the region after the next batch, if it can have expired keys.
    fn forget_expiries(&mut self) {
        if self.feed_state.has_expiries() {
            self.expiring.horizon = expiries::UNKNOWN;
        }
    }

    /// Publishes the expiries of the batch that has just been written.
    pub(super) fn notify_sweep(&mut self) {
        let Expiring { horizon, keys } = std::mem::take(&mut self.expiring);
        let expiries = self.registry.tap().expiries();
        if horizon.is_some() {
            expiries.lower_horizon(self.region_id(), horizon);
        }
        for (key, expires_at) in keys {
            expiries.list(self.region_id(), &key, expires_at);
        }
    }

    /// Fails if the claims have changed since the leader checked the entry's writes against them.
    pub(super) fn check_fences(&self, entry: &Command) -> std::result::Result<(), KvError> {
        let is_current = entry.checked_fences == claims::digest(self.feed_state.fences());
        let reason = "a job has just closed or opened keys of the region";
        is_current.then_some(()).ok_or(KvError::Busy { reason })
    }

    /// Returns the records for an entry's changes, or fails if one lacks its timestamp.
    pub(super) fn feed_records(&self, changes: &[Modify], stamps: &[Stamp]) -> std::result::Result<FeedRecords, KvError> {
        let mut records = FeedRecords::default();
        if stamps.is_empty() && self.feed_state.journaled().is_empty() {
            return Ok(records);
        }
        let mut stamps = stamps.iter().peekable();
        for (position, change) in (0..).zip(changes) {
            while stamps.next_if(|stamp| stamp.end <= position).is_some() {}
            let ts = stamps
                .peek()
                .filter(|stamp| stamp.start <= position)
                .map(|stamp| Ts(stamp.ts));
            let required_ts = || {
                let reason = "the range has just opted in to change feeds";
                ts.ok_or(KvError::Busy { reason })
            };
            match change {
                Modify::DeleteRange {
                    cf: Cf::Lock,
                    start,
                    end,
                } => {
                    let event = |(range, ts)| breaks::new(Cause::RangeDeletion, false, &range, ts);
                    records.events.extend(self.clip(start, end).zip(ts).map(event));
                }
                _ if !self.feed_state.journals(change) => {}
                Modify::DeleteRange { start, end, .. } => {
                    let ts = required_ts()?;
                    let event = |range| breaks::new(Cause::RangeDeletion, true, &range, ts);
                    records.events.extend(self.clip(start, end).map(event));
                }
                Modify::Put { key, value, .. } => records.add_entry(key, required_ts()?, Some(value)),
                Modify::Delete { key, .. } => records.add_entry(key, required_ts()?, None),
            }
        }
        Ok(records)
    }

    /// Returns the records for an ingestion at `ts`, given the range of each file's commit records.
    pub(super) fn txn_ingestion_records(&self, ranges: Vec<Option<Range>>, commit_ts_min: Ts, ts: Ts) -> FeedRecords {
        let range = ranges.into_iter().flatten().reduce(|all, next| all.hull(&next));
        FeedRecords::of(range.filter(|_| ts.is_some()).map(|range| RangeEvent {
            from_ts: commit_ts_min.0,
            ..breaks::new(breaks::cause_of_ingestion(&range), false, &range, ts)
        }))
    }

    /// Returns the records for the raw pairs of an ingestion at `ts`.
    pub(super) fn raw_ingestion_records(&self, files: &[Loaded], ts: Ts) -> FeedRecords {
        let ranges = files.iter().filter_map(|file| file.raw_range.clone());
        let range = ranges.reduce(|all, next| all.hull(&next));
        let range = range.filter(|range| ts.is_some() && self.feed_state.journals_part_of(range));
        FeedRecords::of(range.map(|range| breaks::new(Cause::Ingestion, true, &range, ts)))
    }

    /// Stores the breaks of an entry before it changes their ranges. A read whose snapshot lacks deleted versions, or has
    /// ingested ones, must find the reason there.
    pub(super) fn announce_breaks(&mut self, records: &FeedRecords) -> Result<()> {
        if records.events.is_empty() {
            return Ok(());
        }
        if !self.batch.is_empty() {
            self.write_batch()?;
        }
        let (mut state, mut batch) = (FeedState::clone(&self.feed_state), Batch::new());
        records.events.iter().for_each(|event| state.record(event.clone()));
        state.write(self.region_id(), &mut batch);
        self.registry.tap().publish(self.region_id(), &Arc::new(state));
        // On a full disk, the deletion may be what frees space.
        let written = self.space.retry(Need::Urgent, || self.engine.write(batch.clone()));
        written.map_err(|source| Error::Engine { act: "write", source })
    }

    /// Adds records to the batch. It must next be written with the index of their entry.
    pub(super) fn put_feed_records(&mut self, records: FeedRecords) {
        for ((key, ts), value) in records.entries {
            let (key, value) = journal::Entry { key, ts, value }.encode();
            self.put_bytes += (key.len() + value.len()) as u64;
            self.put_keys += 1;
            self.batch.put(journal::CF, key, value);
        }
        if !records.events.is_empty() {
            self.change_feed_state(|state| records.events.iter().for_each(|event| state.record(event.clone())));
            self.range_events.extend(records.events);
        }
    }

    pub(super) fn apply_set_journal(
        &mut self,
        epoch: RegionEpoch,
        change: &SetJournal,
    ) -> Result<std::result::Result<(), KvError>> {
        if let Err(error) = self.check_may_change_state(epoch) {
            return Ok(Err(error));
        }
        match self.clip(&change.start, &change.end) {
            Some(range) if change.enable => self.change_feed_state(|state| state.enable_journal(&range, Ts(change.ts))),
            Some(range) => {
                self.change_feed_state(|state| state.disable_journal(&range));
                self.is_feed_reset = true;
                // No scan may find the range journaled once its entries are gone. A crash repeats the entry.
                self.write_batch()?;
                let cleared = self.space.retry(Need::Urgent, || journal::clear(&*self.engine, &range));
                cleared.map_err(|source| Error::Engine {
                    act: "clear a range of",
                    source,
                })?;
            }
            None => {}
        }
        Ok(Ok(()))
    }

    /// Applies an update with the timestamp `ts`. The leader has clipped its range to the region.
    pub(super) fn apply_break_update(
        &mut self,
        epoch: RegionEpoch,
        update: &BreakUpdate,
        ts: Ts,
    ) -> std::result::Result<(), KvError> {
        self.check_may_change_state(epoch)?;
        let mut changed = Vec::new();
        self.change_feed_state(|state| changed = state.update(update, ts));
        self.range_events.extend(changed);
        // The subscriptions register again, and only those of followers pass the claim. A restore's break ends the others.
        let closes_without_break = update.action() == Action::Close && update.holder() != Holder::Restore;
        self.is_feed_reset |= closes_without_break;
        // The sweep has ignored the keys of a claim that ends here.
        self.forget_expiries();
        Ok(())
    }

    /// Adds the states of a split's new regions, and the remaining state of this one, to the batch.
    pub(super) fn split_feed_state<'a>(
        &mut self,
        kept: &proto::metapb::Region,
        created: impl Iterator<Item = &'a proto::metapb::Region>,
    ) {
        if self.feed_state.is_empty() {
            return;
        }
        if self.feed_state.claim_count() > 0 {
            self.registry
                .tap()
                .on_split(self.region_id(), region::epoch(&self.region).version);
        }
        for child in created {
            let state = self.feed_state.clipped(&region_range(child));
            state.write(RegionId(child.id), &mut self.batch);
        }
        self.change_feed_state(|state| *state = state.clipped(&region_range(kept)));
    }

    /// Moves the state of a merge source to this region, in the batch.
    pub(super) fn merge_feed_state(&mut self, source: RegionId) -> Result<()> {
        let absorbed = self.read_feed_state(source)?;
        if !absorbed.is_empty() {
            FeedState::default().write(source, &mut self.batch);
            self.registry.tap().publish(source, &Arc::default());
            self.change_feed_state(|state| state.absorb(absorbed));
            self.forget_expiries();
        }
        Ok(())
    }

    /// Passes a batch that has just been written to the region's observer, if it has one.
    pub(super) fn notify_observer(&mut self, batch: Batch) {
        let (region, events) = (self.region_id(), std::mem::take(&mut self.range_events));
        let is_reset = std::mem::take(&mut self.is_feed_reset);
        match self.registry.tap().observer_of(region) {
            Some(observer) if is_reset => observer.on_reset(region),
            Some(observer) => observer.on_batch(AppliedBatch {
                region,
                index: self.applied.index,
                batch,
                events,
                snapshot: self.engine.snapshot(),
            }),
            None => {}
        }
    }

    fn check_may_change_state(&self, epoch: RegionEpoch) -> std::result::Result<(), KvError> {
        if epoch.version != region::epoch(&self.region).version {
            return Err(self.epoch_not_match());
        }
        let region = self.region_id();
        self.merging.is_none().then_some(()).ok_or(KvError::Merging { region })
    }

    fn change_feed_state(&mut self, change: impl FnOnce(&mut FeedState)) {
        let state = Arc::make_mut(&mut self.feed_state);
        change(state);
        state.drop_collected(self.registry.tap().collected());
        self.feed_state.write(self.region_id(), &mut self.batch);
        self.registry.tap().publish(self.region_id(), &self.feed_state);
    }

    fn read_feed_state(&self, region: RegionId) -> Result<FeedState> {
        FeedState::read(&*self.engine.snapshot(), region).map_err(|source| Error::Engine { act: "read", source })
    }

    fn clip(&self, start: &Bytes, end: &Bytes) -> Option<Range> {
        Range::new(start, end).intersection(&region_range(&self.region))
    }
}

impl FeedRecords {
    fn of(event: Option<RangeEvent>) -> FeedRecords {
        FeedRecords {
            entries: BTreeMap::new(),
            events: Vec::from_iter(event),
        }
    }

    fn add_entry(&mut self, key: &Bytes, ts: Ts, value: Option<&Bytes>) {
        self.entries.insert((key.clone(), ts), value.cloned());
    }
}

#[cfg(test)]
mod tests;
