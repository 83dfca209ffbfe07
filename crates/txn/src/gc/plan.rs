//! Chooses the parts of a region that GC reads, from the engine's [summaries](engine::summary).
//!
//! # Problem
//!
//! A slice's summary shows the garbage within that slice. But a version can also hide one in another slice, and almost all slices
//! overlap. A summary also stays the same after GC has deleted its garbage.
//!
//! # Rule
//!
//! A *suspect* is a slice with garbage, or the overlap of two slices of which one has later timestamps than the other.
//!
//! - A suspect is *urgent* if compactions cannot be left with it: it may have a delete, a hidden long value, or dense garbage. GC
//!   always reads it. Where it lies over much older data, GC looks up only its keys.
//! - GC reads the other suspects once they may amount to a quarter of the region.
//! - A search *settles* the SSTs of its snapshot up to its safe point. Later searches ignore what is settled.
//!
//! # Why it is safe
//!
//! An SST never changes, and a suspect is settled only if all its SSTs were in one search. So it does not matter how a record has
//! arrived or how old its timestamp is: after an ingestion or a Raft snapshot, it is in a memtable or in a new SST. Each replica
//! plans from its own files, and a new leader starts with nothing settled.
//!
//! # Example
//!
//! ```text
//! safe point 60
//! newer run:   [c..n: 50 to 70]
//! older run:   [a..f: 10 to 20] [g..p: 10 to 30, long values] [q..z: 10 to 40, a delete at 40]
//! ```
//!
//! GC scans `q..z`, and looks up the keys in `g..n` that have a record from 50 to 60. It leaves `c..f` to compactions. At the
//! safe point 70, it looks up only the keys in `g..n` that have a record above 60.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Ts, codec, runtime};
use bytes::Bytes;
use engine::kv::Range;
use engine::summary::{Slice, Summary};

use super::SafePoints;
use crate::key::Key;

/// Garbage is left to compactions while it is less than one in this many records.
pub(super) const DEFERRED_RATIO: u64 = 4;
/// A lookup costs more than a scan of this many records.
const RECORDS_PER_LOOKUP: u64 = 4;

/// Whole keys to read.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Part {
    pub range: Range,
    /// Selects the keys with a record above this timestamp, and only their urgent garbage. Zero asks for a scan.
    pub above: Ts,
}

/// What the finished searches of one region have covered.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Searched {
    range: Range,
    urgent: Settled,
    all: Settled,
    /// The region has nothing to collect until the safe point reaches this timestamp or the region is written to.
    due: Ts,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct Settled {
    ssts: BTreeSet<u64>,
    up_to: Ts,
}

struct Suspect {
    range: Range,
    /// The indexes of the slices with the newer and with the older records. They may be equal.
    slices: [usize; 2],
    /// The timestamps of the records that can make garbage, inclusive.
    first: Ts,
    last: Ts,
    is_urgent: bool,
}

/// The slices of a region, which are sorted by their start, and their suspects.
struct Survey {
    slices: Vec<Slice>,
    /// For each slice, the pairs in the slices of older sources that it overlaps.
    pairs_beneath: Vec<u64>,
    suspects: Vec<Suspect>,
}

impl Searched {
    /// Returns true if a region that nobody has written to needs another search.
    pub fn is_due(&self, safe_points: &SafePoints) -> bool {
        safe_points.of_range(&self.range.start, &self.range.end) >= self.due
    }

    /// Returns the parts of `range` to read, in order, and counts them as searched.
    pub fn plan(&mut self, range: Range, slices: Vec<Slice>, safe_points: &SafePoints) -> VecDeque<Part> {
        let (lowest, highest) = safe_points.bounds(&range.start, &range.end);
        let survey = Survey::of(slices);
        let is_thorough = survey.may_have_much_garbage(&self.all, highest);
        let parts = survey.unsettled(if is_thorough { &self.all } else { &self.urgent }, highest);
        let parts = parts.filter(|(suspect, _)| is_thorough || suspect.is_urgent);
        let parts = Vec::from_iter(parts.map(|(suspect, above)| Part {
            range: suspect.range.clone(),
            above: if is_thorough || survey.is_dense(suspect) {
                Ts(0)
            } else {
                above
            },
        }));
        if parts.iter().any(|part| part.above.is_some()) {
            runtime::reach("gc_looked_up_newer_keys");
        }
        self.urgent = Settled {
            ssts: survey.slices.iter().filter_map(|slice| slice.sst).collect(),
            up_to: lowest,
        };
        if is_thorough {
            self.all = self.urgent.clone();
        }
        let later = survey.suspects.iter().filter(|suspect| suspect.last > lowest);
        self.due = later
            .map(|suspect| suspect.first.max(Ts(lowest.0 + 1)))
            .fold(Ts::MAX, Ts::min);
        self.range = range;
        disjoint(&parts)
    }
}

impl Survey {
    fn of(slices: Vec<Slice>) -> Survey {
        let mut slices = of_whole_keys(slices);
        slices.sort_by(|a, b| a.start.cmp(&b.start));
        let (mut pairs_beneath, mut suspects) = (vec![0; slices.len()], Vec::new());
        for (one, slice) in slices.iter().enumerate() {
            suspects.extend(Suspect::within(one, slice));
            let overlap = |other: usize| Some((other, range_of(slice).intersection(&range_of(&slices[other]))?));
            for (other, range) in (one + 1..slices.len()).map_while(overlap) {
                for [a, b] in [[one, other], [other, one]] {
                    suspects.extend(Suspect::between(&slices, [a, b], &range));
                    if slices[a].source < slices[b].source {
                        pairs_beneath[a] += slices[b].summary.pairs();
                    }
                }
            }
        }
        Survey {
            slices,
            pairs_beneath,
            suspects,
        }
    }

    /// Returns the suspects that may have new garbage at `safe_point`, each with a timestamp below the records that make it.
    fn unsettled(&self, settled: &Settled, safe_point: Ts) -> impl Iterator<Item = (&Suspect, Ts)> {
        self.suspects.iter().filter_map(move |suspect| {
            let is_known = |&index: &usize| self.slices[index].sst.is_some_and(|id| settled.ssts.contains(&id));
            let mut above = Ts(suspect.first.0.saturating_sub(1));
            if suspect.slices.iter().all(is_known) {
                above = above.max(settled.up_to);
            }
            (above < suspect.last.min(safe_point)).then_some((suspect, above))
        })
    }

    fn may_have_much_garbage(&self, settled: &Settled, safe_point: Ts) -> bool {
        let mut records = vec![0; self.slices.len()];
        for (suspect, _) in self.unsettled(settled, safe_point) {
            let [a, b] = suspect.slices.map(|index| (self.slices[index].source, index));
            // Whichever version is newer, each pair of the upper slice accounts for at most one record of garbage.
            let (_, upper) = a.min(b);
            let summary = &self.slices[upper].summary;
            let bound = if a.0 == b.0 { summary.garbage } else { summary.pairs() };
            records[upper] = bound.max(records[upper]);
        }
        let total = Summary::of(&self.slices);
        records.iter().sum::<u64>() * DEFERRED_RATIO >= total.pairs().saturating_sub(total.tombstones)
    }

    /// Returns true if a scan of the suspect is cheaper than lookups of its newer keys.
    fn is_dense(&self, suspect: &Suspect) -> bool {
        let [newer, _] = suspect.slices;
        self.pairs_beneath[newer] <= self.slices[newer].summary.pairs() * RECORDS_PER_LOOKUP
    }
}

impl Suspect {
    fn within(index: usize, slice: &Slice) -> impl Iterator<Item = Suspect> {
        let summary = &slice.summary;
        let is_dense = summary.garbage * DEFERRED_RATIO >= summary.pairs();
        let kinds = [(summary.garbage_at, is_dense), (summary.urgent_at, true)].into_iter();
        kinds
            .filter(|(first, _)| *first != Ts::MAX)
            .map(move |(first, is_urgent)| Suspect {
                range: range_of(slice),
                slices: [index; 2],
                first,
                last: summary.ts_max.max(first),
                is_urgent,
            })
    }

    /// Returns the suspect in which a version of the first slice hides one of the second, if their timestamps allow that.
    fn between(slices: &[Slice], indexes: [usize; 2], range: &Range) -> Option<Suspect> {
        let [newer, older] = indexes.map(|index| &slices[index]);
        let mut first = newer.summary.ts_min.max(Ts(older.summary.ts_min.0.saturating_add(1)));
        if is_same_file(newer, older) {
            first = first.max(older.summary.garbage_at);
        }
        (first <= newer.summary.ts_max).then(|| Suspect {
            range: range.clone(),
            slices: indexes,
            first,
            last: newer.summary.ts_max,
            is_urgent: older.summary.has_long_values,
        })
    }
}

fn range_of(slice: &Slice) -> Range {
    Range::new(&slice.start, &slice.end)
}

/// A memtable counts as a file.
fn is_same_file(a: &Slice, b: &Slice) -> bool {
    (a.source, a.sst) == (b.source, b.sst)
}

/// Widens the slices to all versions of their keys. Joins those of a key with many versions, which would all overlap.
fn of_whole_keys(mut slices: Vec<Slice>) -> Vec<Slice> {
    let key_within = |bound: &Bytes| {
        let len = codec::encoded_prefix_len(bound).filter(|len| *len < bound.len())?;
        Some(bound.slice(..len))
    };
    for slice in &mut slices {
        if let Some(key) = key_within(&slice.start) {
            slice.start = key;
        }
        if let Some(key) = key_within(&slice.end) {
            slice.end = Key::from_encoded(key).versions_end();
        }
    }
    slices.dedup_by(|next, kept| {
        let continues = is_same_file(kept, next) && kept.end == next.end;
        if continues {
            kept.summary.add(&next.summary);
        }
        continues
    });
    slices
}

/// Sorts the parts and removes their overlaps, where the lowest timestamp wins.
fn disjoint(parts: &[Part]) -> VecDeque<Part> {
    let ends = parts.iter().map(|part| &part.range.end).filter(|end| !end.is_empty());
    let bounds = parts.iter().map(|part| &part.range.start).chain(ends);
    // Each timestamp holds up to the next bound. The maximum marks a gap.
    let mut steps = BTreeMap::from_iter(bounds.map(|bound| (bound.clone(), Ts::MAX)));
    for Part { range, above } in parts {
        let covered = steps
            .range_mut(range.start.clone()..)
            .take_while(|(bound, _)| range.ends_after(bound));
        covered.for_each(|(_, lowest)| *lowest = (*above).min(*lowest));
    }
    let mut steps = Vec::from_iter(steps);
    // The lookups of one slice would otherwise take a cursor for each slice beneath it.
    for gap in 1..steps.len().saturating_sub(1) {
        let before = steps[gap - 1].1;
        if steps[gap].1 == Ts::MAX && before.is_some() && before == steps[gap + 1].1 {
            steps[gap].1 = before;
        }
    }
    steps.dedup_by_key(|(_, above)| *above);
    let ends = steps.iter().skip(1).map(|(bound, _)| bound.clone()).chain([Bytes::new()]);
    let parts = steps.iter().zip(ends).map(|((start, above), end)| Part {
        range: Range::new(start, &end),
        above: *above,
    });
    parts.filter(|part| part.above != Ts::MAX).collect()
}
