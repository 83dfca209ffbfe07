//! A [`Table`] holds disjoint dead ranges of one kind.
//!
//! Ranges that touch form a *chain*. They are not simply joined, because the result would hold only for the newest snapshot and
//! the highest floor among them. A consumer that is one commit behind another would then step over the whole history of its
//! queue. A chain instead keeps a few ranges whose ages grow geometrically, so that a reader loses only the part that is about as
//! old as it is.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use super::Moment;
use crate::span::Span;

/// The ranges of a chain after a scan has added to it.
pub const CHAIN_RANGES_MAX: usize = 6;
/// The memory of a range, in addition to its bounds.
const RANGE_BYTES: usize = 192;

/// The alignment keeps its lock out of the cache lines that every writer reads.
#[derive(Default)]
#[repr(align(128))]
pub struct Table {
    /// Snapshots of an earlier generation lack a change that no memtable shows, and must not record.
    pub generation_min: u64,
    by_start: BTreeMap<Bytes, Range>,
    /// The stretches that scans are checking, at most one per thread, and the number of the last one.
    claims: Vec<(u64, Span)>,
    last_claim: u64,
    bytes: usize,
    /// The number of stretches so far. It is the clock for the ages of ranges.
    recorded: u64,
    /// The start of the last range that was evicted.
    hand: Bytes,
}

struct Range {
    end: Bytes,
    origin: Origin,
    /// Set by scans, and cleared by eviction, which removes the range if it finds it cleared.
    is_used: AtomicBool,
}

/// The stretches that a range was made of.
#[derive(Clone, Copy)]
struct Origin {
    /// The newest snapshot and the highest floor.
    since: Moment,
    floor: u64,
    /// The lowest and the highest number.
    first: u64,
    last: u64,
}

impl Origin {
    fn holds_for(self, reader: Moment, ts: u64) -> bool {
        self.since.seqno <= reader.seqno && self.since.generation <= reader.generation && self.floor <= ts
    }

    fn join(self, other: Origin) -> Origin {
        Origin {
            since: Moment {
                seqno: self.since.seqno.max(other.since.seqno),
                generation: self.since.generation.max(other.since.generation),
            },
            floor: self.floor.max(other.floor),
            first: self.first.min(other.first),
            last: self.last.max(other.last),
        }
    }

    /// The age of the oldest stretch divided by that of the newest, in thousandths.
    fn spread(self, now: u64) -> u64 {
        1000 * (now - self.first + 1) / (now - self.last + 1)
    }
}

impl Table {
    pub fn is_empty(&self) -> bool {
        self.by_start.is_empty() && self.claims.is_empty()
    }

    /// Returns true if a range or a claim has `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.next_to(key, true).is_some() || self.claims.iter().any(|(_, span)| span.contains(key))
    }

    /// Announces a stretch that may be recorded, and returns the number of that claim.
    pub fn claim(&mut self, span: Span) -> u64 {
        self.last_claim += 1;
        self.claims.push((self.last_claim, span));
        self.last_claim
    }

    /// Ends a claim. Returns false if a part of its stretch was cut out meanwhile.
    pub fn release(&mut self, claim: u64) -> bool {
        let index = self.claims.iter().position(|(number, _)| *number == claim);
        index.map(|index| self.claims.swap_remove(index)).is_some()
    }

    /// Returns the far bound of the ranges that follow `bound` in a direction and hold for a reader.
    pub fn skip(&self, bound: &[u8], forward: bool, reader: Moment, ts: u64) -> Option<Bytes> {
        let mut target = None;
        for (start, range) in self.chain(bound, forward) {
            if !range.origin.holds_for(reader, ts) {
                break;
            }
            range.is_used.store(true, Relaxed);
            target = Some(if forward { &range.end } else { start });
        }
        target.cloned()
    }

    /// Adds a stretch, in place of what was known about its keys.
    pub fn record(&mut self, span: Span, since: Moment, floor: u64) {
        self.recorded += 1;
        let origin = Origin {
            since,
            floor,
            first: self.recorded,
            last: self.recorded,
        };
        self.remove(&span);
        let before = self.chain(&span.start, false).last();
        let chain_start = before.map_or(&span.start, |(start, _)| start).clone();
        self.insert(span, origin, true);
        while let Some([start, next]) = self.pair_to_join(&chain_start) {
            let (lower, Range { end, origin, .. }) = (self.take(&start), self.take(&next));
            self.insert(Span { start, end }, lower.origin.join(origin), true);
        }
    }

    /// Cuts `span` out of the ranges, and cancels the claims that overlap it.
    pub fn remove(&mut self, span: &Span) {
        self.claims.retain(|(_, claimed)| !claimed.overlaps(span));
        while let Some((start, range)) = self.by_start.range::<[u8], _>((Unbounded, Excluded(&*span.end))).next_back()
            && range.end > span.start
            && !span.is_empty()
        {
            let start = start.clone();
            let Range { end, origin, is_used } = self.take(&start);
            let (whole, is_used) = (Span { start, end }, is_used.into_inner());
            whole.without(span).for_each(|part| self.insert(part, origin, is_used));
        }
    }

    /// Evicts ranges by the clock algorithm.
    pub fn shrink_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max {
            let ahead = self.by_start.range::<[u8], _>((Excluded(&*self.hand), Unbounded));
            let mut ranges = ahead.chain(self.by_start.iter().cycle());
            let unused = ranges.find(|(_, range)| !range.is_used.swap(false, Relaxed));
            let start = unused.expect("only ranges count bytes").0.clone();
            self.take(&start);
            self.hand = start;
        }
    }

    /// Removes the ranges that no scan has used since the previous call.
    pub fn remove_unused(&mut self) {
        self.by_start.retain(|_, range| range.is_used.swap(false, Relaxed));
        self.bytes = self.by_start.iter().map(|(start, range)| bytes_of(start, &range.end)).sum();
    }

    /// Returns the starts of the two neighbours with the most similar ages, if the chain at `start` is too long.
    fn pair_to_join(&self, start: &[u8]) -> Option<[Bytes; 2]> {
        let chain: Vec<_> = self.chain(start, true).collect();
        if chain.len() <= CHAIN_RANGES_MAX {
            return None;
        }
        let pair = (chain.windows(2)).min_by_key(|pair| pair[0].1.origin.join(pair[1].1.origin).spread(self.recorded))?;
        Some([pair[0].0.clone(), pair[1].0.clone()])
    }

    /// The ranges that follow `bound` in a direction, as long as they touch.
    fn chain<'a>(&'a self, bound: &[u8], forward: bool) -> impl Iterator<Item = (&'a Bytes, &'a Range)> + use<'a> {
        std::iter::successors(self.next_to(bound, forward), move |&(start, range)| {
            let bound: &Bytes = if forward { &range.end } else { start };
            self.next_to(bound, forward)
        })
    }

    /// Returns the range that has the keys from `bound` on, or those just below it.
    fn next_to(&self, bound: &[u8], forward: bool) -> Option<(&Bytes, &Range)> {
        let starts = (Unbounded, if forward { Included(bound) } else { Excluded(bound) });
        let (start, range) = self.by_start.range::<[u8], _>(starts).next_back()?;
        let end: &[u8] = &range.end;
        (if forward { bound < end } else { bound <= end }).then_some((start, range))
    }

    fn insert(&mut self, Span { start, end }: Span, origin: Origin, is_used: bool) {
        self.bytes += bytes_of(&start, &end);
        let is_used = AtomicBool::new(is_used);
        let previous = self.by_start.insert(start, Range { end, origin, is_used });
        assert!(previous.is_none(), "dead ranges must be disjoint");
    }

    fn take(&mut self, start: &[u8]) -> Range {
        let range = self.by_start.remove(start).expect("the caller has found the range");
        self.bytes -= bytes_of(start, &range.end);
        range
    }
}

fn bytes_of(start: &[u8], end: &[u8]) -> usize {
    start.len() + end.len() + RANGE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u64) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    fn at(seqno: u64) -> Moment {
        Moment { seqno, generation: 0 }
    }

    /// Records the keys of `numbers`, as found at `time` with that floor.
    fn record(table: &mut Table, numbers: std::ops::Range<u64>, time: u64) {
        table.record(Span::new(&key(numbers.start), &key(numbers.end)), at(time), time);
    }

    #[test]
    fn a_reader_that_is_behind_loses_only_recent_ranges() {
        let mut table = Table::default();
        for time in 0..2_000 {
            record(&mut table, time..time + 1, time);
            assert!(table.by_start.len() <= CHAIN_RANGES_MAX);
            assert_eq!(table.skip(&key(0), true, at(time), time), Some(key(time + 1)));
            assert_eq!(table.skip(&key(time + 1), false, at(time), time), Some(key(0)));
            for lag in [1, 5].into_iter().filter(|_| time >= 1_000) {
                for (seqno, ts) in [(time - lag, time), (time, time - lag)] {
                    let target = table.skip(&key(0), true, at(seqno), ts).unwrap();
                    assert!((key(time - 50 * lag)..=key(time - lag + 1)).contains(&target), "at {time}");
                }
            }
        }
    }

    #[test]
    fn a_cut_leaves_both_sides() {
        let mut table = Table::default();
        record(&mut table, 10..20, 1);
        table.remove(&Span::new(&key(14), &key(16)));
        let skip = |number, forward| table.skip(&key(number), forward, at(1), 1);
        assert_eq!(
            [10, 14, 16, 20].map(|at| skip(at, true)),
            [Some(key(14)), None, Some(key(20)), None]
        );
        assert_eq!(
            [10, 14, 16, 20].map(|at| skip(at, false)),
            [None, Some(key(10)), None, Some(key(16))]
        );
    }

    #[test]
    fn eviction_bounds_the_memory_and_keeps_a_range_that_is_used() {
        let (mut table, range_bytes) = (Table::default(), bytes_of(&key(0), &key(0)));
        record(&mut table, 0..1, 1);
        for number in 1..1_000 {
            assert!(table.skip(&key(0), true, at(1), 1).is_some(), "after {number}");
            record(&mut table, 2 * number..2 * number + 1, 1);
            if number == 50 {
                table.remove_unused();
            }
            table.shrink_to(100 * range_bytes);
            assert!(table.by_start.len() <= 100);
        }
        table.remove_unused();
        table.remove_unused();
        assert_eq!((table.is_empty(), table.bytes), (true, 0));
    }
}
