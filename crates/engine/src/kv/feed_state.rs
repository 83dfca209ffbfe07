//! [`FeedState`]: what change feeds need to know about a region besides its pairs.
//!
//! It lists the raw ranges that are [journaled](super::journal), and the range deletions and ingestions, which leave no record
//! per key. A region without either stores nothing. [`STORE`] has the ranges that were destroyed without Raft.

use base::{RegionId, Ts};
use bytes::Bytes;
use prost::Message;
use proto::ferrite_raft::range_event::Kind;
use proto::ferrite_raft::{self as wire, JournaledRange, RangeEvent};

use super::{Modify, Range, journal};
use crate::{Batch, Cf, Error, Result, Snapshot, keys};

/// Takes the place of a region ID for the events that concern the whole store.
pub const STORE: RegionId = RegionId(0);

/// Beyond this size, the oldest events are replaced by a [`Kind::Forgotten`] that covers them.
const EVENT_BYTES_MAX: usize = 128 << 10;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct FeedState(wire::FeedState);

impl FeedState {
    pub fn read(snapshot: &dyn Snapshot, region: RegionId) -> Result<FeedState> {
        FeedState::decode(&snapshot.get(Cf::Local, &keys::feed_state(region))?.unwrap_or_default())
    }

    /// Reads a region's state together with the store's events in its range.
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
        wire::FeedState::decode(bytes).map(FeedState).map_err(|error| Error::Corrupt {
            what: format!("feed state of a region: {error}"),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.0.journaled.is_empty() && self.0.events.is_empty()
    }

    /// Returns the journaled ranges, in order.
    pub fn journaled(&self) -> &[JournaledRange] {
        &self.0.journaled
    }

    /// Returns the events, from old to new.
    pub fn events(&self) -> &[RangeEvent] {
        &self.0.events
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

    /// Returns the part that concerns `range`, for a split.
    pub fn clipped(&self, range: &Range) -> FeedState {
        let clip = |event: &RangeEvent| {
            let Range { start, end } = range_of(event).intersection(range)?;
            Some(RangeEvent { start, end, ..*event })
        };
        FeedState(wire::FeedState {
            journaled: self.journaled_parts(range).collect(),
            events: self.0.events.iter().filter_map(clip).collect(),
        })
    }

    /// Adds another state, for a merge. The journaled ranges of the two must not overlap.
    pub fn absorb(&mut self, other: FeedState) {
        self.0.journaled.extend(other.0.journaled);
        self.0.events.extend(other.0.events);
        self.normalize();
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

    /// Sorts both lists, joins what splits have cut, and limits the size of the events.
    fn normalize(&mut self) {
        let wire::FeedState { journaled, events } = &mut self.0;
        journaled.sort_by(|left, right| left.start.cmp(&right.start));
        journaled.dedup_by(|next, kept| {
            let continues = kept.end == next.start && kept.since_ts == next.since_ts;
            if continues {
                kept.end = next.end.clone();
            }
            continues
        });
        let identity = |event: &RangeEvent| (event.ts, event.raw, event.kind);
        events.sort_by(|left, right| (identity(left), &left.start).cmp(&(identity(right), &right.start)));
        events.dedup_by(|next, kept| {
            let continues = identity(kept) == identity(next) && (kept.end.is_empty() || next.start <= kept.end);
            if continues {
                kept.end = range_of(kept).hull(&range_of(next)).end;
            }
            continues
        });
        let mut bytes: usize = events.iter().map(Message::encoded_len).sum();
        let is_excess = |event: &&RangeEvent| {
            let is_over = bytes > EVENT_BYTES_MAX;
            bytes -= event.encoded_len();
            is_over
        };
        let excess = events.iter().take_while(is_excess).count();
        let forgotten = [false, true].map(|raw| {
            let of_kind = events[..excess].iter().filter(move |event| event.raw == raw);
            let range = of_kind.clone().map(range_of).reduce(|all, next| all.hull(&next))?;
            Some(event(Kind::Forgotten, raw, &range, Ts(of_kind.map(|event| event.ts).max()?)))
        });
        events.splice(..excess, forgotten.into_iter().flatten());
        events.sort_by_key(|event| event.ts);
    }
}

/// Creates an event with copies of the keys.
pub fn event(kind: Kind, raw: bool, range: &Range, ts: Ts) -> RangeEvent {
    RangeEvent {
        kind: kind.into(),
        raw,
        start: Bytes::copy_from_slice(&range.start),
        end: Bytes::copy_from_slice(&range.end),
        ts: ts.0,
    }
}

pub fn range_of(event: &RangeEvent) -> Range {
    Range::new(&event.start, &event.end)
}

fn journaled(range: &Range, since_ts: u64) -> JournaledRange {
    JournaledRange {
        start: range.start.clone(),
        end: range.end.clone(),
        since_ts,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> Range {
        Range::new(&start.into(), &end.into())
    }

    #[test]
    fn a_range_is_journaled_since_its_last_part_opted_in() {
        let mut state = FeedState::default();
        state.enable_journal(&range("b", "d"), Ts(10));
        assert_eq!(state.journaled_since(&range("a", "c")), None);
        state.enable_journal(&range("a", ""), Ts::MAX);
        assert!(state.journals_key(b"a") && state.journaled_since(&range("a", "c")).is_none());
        state.enable_journal(&range("a", ""), Ts(20));
        assert_eq!(state.journaled_since(&range("b", "c")), Some(Ts(10)));
        assert_eq!(state.journaled_since(&range("c", "")), Some(Ts(20)));
        state.disable_journal(&range("c", "e"));
        let journals = |key: &str| state.journals_key(key.as_bytes());
        assert_eq!(
            ["", "a", "b", "c", "d", "e"].map(journals),
            [false, true, true, false, false, true]
        );
        assert!(state.journals_part_of(&range("c", "f")) && !state.journals_part_of(&range("c", "e")));
    }

    #[test]
    fn a_merge_restores_the_state_from_before_a_split() {
        let mut state = FeedState::default();
        state.enable_journal(&range("b", ""), Ts(10));
        state.record(event(Kind::Delete, false, &range("a", "x"), Ts(20)));
        state.record(event(Kind::Ingest, true, &range("x", "y"), Ts(15)));
        let (left, mut right) = (state.clipped(&range("", "m")), state.clipped(&range("m", "")));
        assert_eq!(left.events(), [event(Kind::Delete, false, &range("a", "m"), Ts(20))]);
        right.absorb(left);
        assert_eq!(FeedState::decode(&right.encode()).expect("own encoding"), state);
    }

    #[test]
    fn dropped_events_are_covered_by_one_marker() {
        let mut state = FeedState::default();
        let of = |number: u8| Range::new(&vec![number; 1000].into(), &vec![number; 1001].into());
        (1..=200).for_each(|number| state.record(event(Kind::Delete, false, &of(number), Ts(number.into()))));
        assert!(state.encode().len() < EVENT_BYTES_MAX + 4096);
        let (marker, kept) = state.events().split_first().expect("has events");
        assert_eq!((marker.kind(), marker.ts), (Kind::Forgotten, 200 - kept.len() as u64));
        assert_eq!(range_of(marker), of(1).hull(&of(marker.ts as u8)));
        assert!(kept.iter().all(|event| event.kind() == Kind::Delete));
    }
}
