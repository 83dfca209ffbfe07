//! [`FeedState`]: what a region stores about its history besides its pairs.
//!
//! It lists the raw ranges that are [journaled](super::journal), the [`breaks`] in its history, and the [`claims`] of jobs. A
//! region without any stores nothing, unless its keys have [expiries](super::expiries). [`STORE`] has the breaks that were
//! recorded without Raft.

use base::{RegionId, Ts};
use bytes::Bytes;
use prost::Message;
use proto::ferrite_raft::break_update::Action;
use proto::ferrite_raft::range_event::Kind;
use proto::ferrite_raft::{self as wire, BreakUpdate, Cause, Claim, Holder, JournaledRange, RangeEvent, SetJournal};

use super::claims::Target;
use super::{Modify, Range, breaks, claims, journal};
use crate::{Batch, Cf, Error, Result, Snapshot, keys};

/// Takes the place of a region ID for the breaks that the store has recorded by itself. Raft snapshots pass them on.
pub const STORE: RegionId = RegionId(0);
/// Takes the place of a region ID for the breaks of a stopped store, which get their timestamp at its next start.
pub const UNDATED: RegionId = RegionId(u64::MAX);

/// A command that changes a region's state.
#[derive(Clone, Debug)]
pub enum Change {
    Journal(SetJournal),
    Breaks(BreakUpdate),
}

/// How far a state reflects a [`BreakUpdate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Needed,
    Done,
    /// A later job has taken a part of the range over, or has finished on it.
    Superseded,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct FeedState(wire::FeedState);

impl FeedState {
    pub fn read(snapshot: &dyn Snapshot, region: RegionId) -> Result<FeedState> {
        FeedState::decode(&snapshot.get(Cf::Local, &keys::feed_state(region))?.unwrap_or_default())
    }

    /// Reads a region's state together with the store's breaks in its range.
    pub fn read_with_store_events(snapshot: &dyn Snapshot, region: RegionId, range: &Range) -> Result<FeedState> {
        let mut state = FeedState::read(snapshot, region)?;
        state.absorb(FeedState::read(snapshot, STORE)?.clipped(range));
        Ok(state)
    }

    pub fn write(&self, region: RegionId, batch: &mut Batch) {
        if self.is_empty() {
            batch.delete(Cf::Local, keys::feed_state(region));
        } else {
            batch.put(Cf::Local, keys::feed_state(region), self.encode());
        }
    }

    pub fn encode(&self) -> Bytes {
        self.0.encode_to_vec().into()
    }

    /// Copies the keys, so that the state pins no block of the engine.
    pub fn decode(bytes: &[u8]) -> Result<FeedState> {
        let mut state = wire::FeedState::decode(bytes).map_err(|error| Error::Corrupt {
            what: format!("feed state of a region: {error}"),
        })?;
        state.events.iter_mut().for_each(breaks::infer_cause);
        Ok(FeedState(state))
    }

    pub fn is_empty(&self) -> bool {
        self.0.journaled.is_empty() && self.0.events.is_empty() && self.claim_count() == 0 && !self.0.has_expiries
    }

    /// Returns true if the region, or one that it came from, has ever had a transactional put with an expiry.
    pub fn has_expiries(&self) -> bool {
        self.0.has_expiries
    }

    pub fn set_has_expiries(&mut self) {
        self.0.has_expiries = true;
    }

    /// Returns the parts of a range of transactional keys that no job has closed, in order.
    pub fn unclaimed(&self, range: &Range) -> Vec<Range> {
        let of_txn = self.0.restores.iter().chain(&self.0.closed).filter(|claim| !claim.raw);
        claims::uncovered(range, of_txn.map(claims::range_of))
    }

    /// Returns the journaled ranges, in order.
    pub fn journaled(&self) -> &[JournaledRange] {
        &self.0.journaled
    }

    /// Returns the breaks that have ended, from old to new.
    pub fn events(&self) -> &[RangeEvent] {
        &self.0.events
    }

    /// Returns the breaks that have ended, and then the open ones.
    pub fn breaks(&self) -> impl Iterator<Item = RangeEvent> {
        let of_restores = self.0.closed.iter().filter(|claim| claims::is_restore(claim));
        let open = of_restores
            .chain(&self.0.restores)
            .map(|claim| breaks::of_restore(claim, None));
        self.0.events.iter().cloned().chain(open)
    }

    /// Returns all claims. Those that a job has made below cluster level 7 lack its ID.
    pub fn claims(&self) -> Vec<Claim> {
        let of_restores = self.0.restores.iter().cloned().map(as_restore);
        self.0.closed.iter().cloned().chain(of_restores).collect()
    }

    /// Returns the claims that every release checks writes against, and of which an entry has the digest.
    pub fn fences(&self) -> &[Claim] {
        &self.0.closed
    }

    pub fn claim_count(&self) -> usize {
        self.0.restores.len() + self.0.closed.len()
    }

    /// Returns the timestamp from which no break prevents a read.
    pub fn readable_from(&self) -> Ts {
        let of_reads = self
            .breaks()
            .filter(|event| !event.raw && breaks::affects_reads(event.cause()));
        Ts(of_reads.map(|event| event.ts).max().unwrap_or(0))
    }

    /// Returns the break that prevents a transactional read of `ranges` at `ts`.
    ///
    /// A feed's consumer reads an ingested range at the ingestion's own timestamp. That is always allowed, because its feed
    /// reports the later breaks too.
    pub fn break_for_read(&self, ranges: &[Range], ts: Ts) -> Option<RangeEvent> {
        let is_own = |event: &RangeEvent| event.ts == ts.0 && event.kind() == Kind::Ingest && !event.raw;
        if self.0.events.iter().any(is_own) {
            return None;
        }
        self.find_break(ranges, |event| breaks::prevents_read(event, ts))
    }

    /// Returns the break that an incremental backup of transactional `ranges` would miss.
    pub fn break_for_increment(&self, ranges: &[Range], base_ts: Ts) -> Option<RangeEvent> {
        self.find_break(ranges, |event| breaks::prevents_increment(event, base_ts))
    }

    /// Returns true if the change is a raw write that touches a journaled range.
    pub fn journals(&self, change: &Modify) -> bool {
        match change {
            Modify::Put { cf, key, .. } | Modify::Delete { cf, key } => *cf == journal::SOURCE_CF && self.journals_key(key),
            Modify::DeleteRange { cf, start, end } => *cf == journal::SOURCE_CF && self.journals_part_of(&Range::new(start, end)),
        }
    }

    fn journals_key(&self, key: &[u8]) -> bool {
        let after = self.0.journaled.partition_point(|range| *range.start <= *key);
        let candidate = self.0.journaled[..after].last();
        candidate.is_some_and(|range| range.end.is_empty() || *key < *range.end)
    }

    pub fn journals_part_of(&self, range: &Range) -> bool {
        self.journaled_parts(range).next().is_some()
    }

    /// Returns the timestamp above which the journal has every write of `range`, or `None` if a part is not journaled.
    pub fn journaled_since(&self, range: &Range) -> Option<Ts> {
        let since = self.journaled_parts(range).map(|part| Ts(part.since_ts)).max();
        since.filter(|since| *since != Ts::MAX && self.gaps(range).is_empty())
    }

    /// Journals `range` above `ts`. The parts that have a timestamp keep it. [`Ts::MAX`] journals the writes, but leaves the
    /// timestamp to a later call.
    pub fn enable_journal(&mut self, range: &Range, ts: Ts) {
        let undated: Vec<_> = self.journaled_parts(range).filter(|part| part.since_ts == u64::MAX).collect();
        undated
            .iter()
            .for_each(|part| self.disable_journal(&Range::new(&part.start, &part.end)));
        let gaps = self.gaps(range);
        self.0.journaled.extend(gaps.iter().map(|gap| journaled(gap, ts.0)));
        self.normalize();
    }

    pub fn disable_journal(&mut self, range: &Range) {
        let rest = |old: &JournaledRange| {
            let (parts, since_ts) = (Range::new(&old.start, &old.end).without(range), old.since_ts);
            parts.into_iter().map(move |part| journaled(&part, since_ts))
        };
        self.0.journaled = self.0.journaled.iter().flat_map(rest).collect();
    }

    pub fn record(&mut self, event: RangeEvent) {
        self.0.events.push(event);
        self.normalize();
    }

    /// Like [`FeedState::record`], but sorts only once.
    pub fn record_all(&mut self, events: &[RangeEvent]) {
        if !events.is_empty() {
            self.0.events.extend_from_slice(events);
            self.normalize();
        }
    }

    /// Drops the breaks that end at or below the GC safe point. Each replica does so by itself, so applying an entry must not
    /// depend on breaks that have ended.
    pub fn drop_collected(&mut self, safe_point: Ts) {
        self.0.events.retain(|event| event.ts > safe_point.0);
    }

    /// Decides whether the leader proposes an update, whose range must be within the region.
    pub fn progress_of(&self, update: &BreakUpdate) -> Progress {
        let (target, owner) = (claims::target_of(update.raw, &update.start, &update.end), update.owner);
        let later = |cause: Cause| {
            let is_later = |event: &&RangeEvent| event.raw == update.raw && event.cause() == cause && event.ts > owner;
            let parts = self.0.events.iter().filter(is_later);
            Vec::from_iter(parts.filter_map(|event| breaks::range_of(event).intersection(&target.range)))
        };
        let ending = if is_of_restore(update) {
            Cause::Restore
        } else {
            Cause::Promotion
        };
        let is_done = match update.action() {
            _ if self.has_later_owner(update) => return Progress::Superseded,
            Action::Close | Action::OpenRestore | Action::Fence if !later(ending).is_empty() => return Progress::Superseded,
            Action::Close | Action::OpenRestore | Action::Fence => claims::is_owned(&self.claims_of(update), &target, owner),
            Action::Open | Action::EndRestore | Action::Unfence => self.claims_of(update).is_empty(),
            Action::Record => claims::uncovered(&target.range, later(update.cause())).is_empty(),
            Action::Unknown => true,
        };
        if is_done { Progress::Done } else { Progress::Needed }
    }

    /// Applies an update with the timestamp `ts`, and returns the breaks that it has opened or ended.
    pub fn update(&mut self, update: &BreakUpdate, ts: Ts) -> Vec<RangeEvent> {
        if self.has_later_owner(update) {
            return Vec::new();
        }
        let target = claims::target_of(update.raw, &update.start, &update.end);
        let changed = match update.action() {
            Action::Close | Action::OpenRestore | Action::Fence => self.close(update, &target, ts),
            Action::Open | Action::EndRestore | Action::Unfence => {
                let ended = self
                    .release(&target, is_of_restore(update))
                    .into_iter()
                    .filter(claims::is_restore);
                Vec::from_iter(ended.map(|claim| breaks::of_restore(&claim, Some(ts))))
            }
            Action::Record => vec![breaks::new(update.cause(), target.raw, &target.range, ts)],
            Action::Unknown => Vec::new(),
        };
        self.0.events.extend(changed.iter().filter(|event| !event.is_open).cloned());
        self.normalize();
        changed
    }

    /// Returns the part that concerns `range`, for a split.
    pub fn clipped(&self, range: &Range) -> FeedState {
        let clip = |all: &[Claim]| Vec::from_iter(all.iter().filter_map(|claim| claims::clip(claim, range)));
        FeedState(wire::FeedState {
            journaled: self.journaled_parts(range).collect(),
            events: self.0.events.iter().filter_map(|event| breaks::clip(event, range)).collect(),
            restores: clip(&self.0.restores),
            closed: clip(&self.0.closed),
            has_expiries: self.0.has_expiries,
        })
    }

    /// Adds another state, for a merge. The journaled ranges and the claims of the two must not overlap.
    pub fn absorb(&mut self, other: FeedState) {
        self.0.journaled.extend(other.0.journaled);
        self.0.events.extend(other.0.events);
        self.0.restores.extend(other.0.restores);
        self.0.closed.extend(other.0.closed);
        self.0.has_expiries |= other.0.has_expiries;
        self.normalize();
    }

    fn find_break(&self, ranges: &[Range], prevents: impl Fn(&RangeEvent) -> bool) -> Option<RangeEvent> {
        let overlaps = |event: &RangeEvent| {
            let broken = breaks::range_of(event);
            ranges.iter().any(|range| range.intersection(&broken).is_some())
        };
        let found = self.breaks().filter(|event| !event.raw && prevents(event) && overlaps(event));
        found.max_by_key(breaks::rank)
    }

    /// Gives `target` to the update's owner. Returns the breaks of the restores that begin or end with that.
    fn close(&mut self, update: &BreakUpdate, target: &Target, ts: Ts) -> Vec<RangeEvent> {
        let is_restore = is_of_restore(update);
        let (taken, mut changed) = (self.release(target, is_restore), Vec::new());
        if update.action() == Action::Close {
            let ended = self.release(target, !is_restore).into_iter().filter(claims::is_restore);
            changed.extend(ended.map(|claim| breaks::of_restore(&claim, Some(ts))));
        }
        let new = Claim {
            raw: target.raw,
            start: target.range.start.clone(),
            end: target.range.end.clone(),
            owner: update.owner,
            since_ts: ts.0,
            holder: update.holder,
            job: update.job.clone(),
        };
        let list = match update.action() {
            Action::OpenRestore => &mut self.0.restores,
            _ => &mut self.0.closed,
        };
        let added = claims::acquire(list, &new, &taken);
        changed.extend(
            added
                .iter()
                .filter(|_| is_restore)
                .map(|claim| breaks::of_restore(claim, None)),
        );
        changed
    }

    /// Removes and returns the claims of restores in `target`, or those of the other jobs.
    fn release(&mut self, target: &Target, of_restores: bool) -> Vec<Claim> {
        let mut released = claims::release(&mut self.0.closed, target);
        let others = released.extract_if(.., |claim| claims::is_restore(claim) != of_restores);
        self.0.closed.extend(others);
        if of_restores {
            released.extend(claims::release(&mut self.0.restores, target).into_iter().map(as_restore));
        }
        released
    }

    /// Returns the claims that an update would replace or remove.
    fn claims_of(&self, update: &BreakUpdate) -> Vec<Claim> {
        let mut found = claims::within(&self.claims(), &claims::target_of(update.raw, &update.start, &update.end));
        found.retain(|claim| match update.action() {
            Action::Close => true,
            Action::Record | Action::Unknown => false,
            _ => claims::is_restore(claim) == is_of_restore(update),
        });
        found
    }

    fn has_later_owner(&self, update: &BreakUpdate) -> bool {
        self.claims_of(update).iter().any(|claim| claim.owner > update.owner)
    }

    fn journaled_parts(&self, range: &Range) -> impl Iterator<Item = JournaledRange> {
        let part = |old: &JournaledRange| {
            Some(journaled(
                &Range::new(&old.start, &old.end).intersection(range)?,
                old.since_ts,
            ))
        };
        self.0.journaled.iter().filter_map(part)
    }

    /// Returns the parts of `range` that are not journaled.
    fn gaps(&self, range: &Range) -> Vec<Range> {
        let mut gaps = vec![range.clone()];
        for part in self.journaled_parts(range) {
            let last = gaps.pop().expect("journaled ranges are disjoint and ascend");
            gaps.extend(last.without(&Range::new(&part.start, &part.end)));
        }
        gaps
    }

    /// Sorts the lists, joins what splits have cut, and limits the size of the breaks.
    fn normalize(&mut self) {
        let journaled = &mut self.0.journaled;
        journaled.sort_by(|left, right| left.start.cmp(&right.start));
        journaled.dedup_by(|next, kept| {
            let continues = kept.end == next.start && kept.since_ts == next.since_ts;
            if continues {
                kept.end = next.end.clone();
            }
            continues
        });
        breaks::normalize(&mut self.0.events);
        claims::normalize(&mut self.0.restores);
        claims::normalize(&mut self.0.closed);
    }
}

fn as_restore(mut claim: Claim) -> Claim {
    claim.set_holder(Holder::Restore);
    claim
}

/// Returns true if the update concerns a restore's claim, and not that of a standby or a switchover.
fn is_of_restore(update: &BreakUpdate) -> bool {
    matches!(update.action(), Action::OpenRestore | Action::EndRestore) || update.holder() == Holder::Restore
}

fn journaled(range: &Range, since_ts: u64) -> JournaledRange {
    JournaledRange {
        start: range.start.clone(),
        end: range.end.clone(),
        since_ts,
    }
}

#[cfg(test)]
mod tests;
