//! A [`Run`] is a sorted sequence of [`Extent`]s, each of which is a key range of one SST.
//!
//! Narrowing an extent deletes keys without rewriting the file. Range deletions and the steps of a compaction both rely on that.
//!
//! The bottom run of a large store has tens of thousands of extents, and every commit changes a few of them. The extents are
//! therefore kept in chunks, and a changed run shares all other chunks with its predecessor.

use std::ops::Range;
use std::sync::Arc;

use super::sst::Sst;
use crate::span::Span;

/// A chunk has at most this many extents, and at least half as many unless it is the only one.
const CHUNK_EXTENTS_MAX: usize = 128;

/// The part of an SST that is still in use.
#[derive(Clone)]
pub struct Extent {
    pub sst: Arc<Sst>,
    pub span: Span,
    /// Includes the values in blob files. Estimated if the extent is narrower than the file.
    pub bytes: u64,
}

impl Extent {
    pub fn whole(sst: Arc<Sst>) -> Extent {
        Extent {
            span: sst.span.clone(),
            bytes: sst.bytes,
            sst,
        }
    }

    pub fn narrow(&self, span: &Span) -> Extent {
        let span = self.span.intersection(span);
        Extent {
            sst: self.sst.clone(),
            bytes: (self.sst.bytes as f64 * self.sst.span.share_of(&span)) as u64,
            span,
        }
    }

    pub fn is_whole(&self) -> bool {
        self.span == self.sst.span
    }

    /// The parts of the extent in which corruption was found, each with the SST or blob file that has it.
    pub fn corruptions(&self) -> impl Iterator<Item = (&Sst, Span)> {
        let lost = (self.sst.files()).flat_map(|file| file.corrupt_spans().into_iter().map(move |span| (file, span)));
        let within = lost.map(move |(file, span)| (file, span.intersection(&self.span)));
        within.filter(|(_, span)| !span.is_empty())
    }

    pub fn corrupt_spans(&self) -> impl Iterator<Item = Span> {
        self.corruptions().map(|(_, span)| span)
    }

    /// Scales a count over the whole file to this extent.
    pub fn scale(&self, count: u64) -> u64 {
        (u128::from(count) * u128::from(self.bytes) / u128::from(self.sst.bytes)) as u64
    }
}

/// Disjoint extents in key order. Never empty, and cheap to clone.
#[derive(Clone)]
pub struct Run {
    chunks: Arc<[Chunk]>,
    pub bytes: u64,
    /// The lowest [`Sst::suffix_min`].
    pub suffix_min: u64,
}

#[derive(Clone)]
struct Chunk {
    /// The index of the first extent in the run.
    first: usize,
    extents: Arc<[Extent]>,
    bytes: u64,
    suffix_min: u64,
}

impl Run {
    /// Returns `None` without extents. Panics unless they are sorted and disjoint.
    pub fn new(extents: Vec<Extent>) -> Option<Run> {
        Run::join(&[], extents, &[])
    }

    /// Returns the run with `new` in place of the extents at `indexes`, as [`Run::new`] does.
    pub fn splice(&self, indexes: Range<usize>, new: impl IntoIterator<Item = Extent>) -> Option<Run> {
        // Rebuild one more chunk on each side, so that no chunk stays short.
        let first = self.chunk_of(indexes.start).saturating_sub(1);
        let end = self.chunks.len().min(self.chunk_of(indexes.end) + 2);
        let offset = self.chunks[first].first;
        let rebuilt = self.chunks[first..end].iter().flat_map(|chunk| chunk.extents.iter());
        let mut extents: Vec<_> = rebuilt.cloned().collect();
        extents.splice(indexes.start - offset..indexes.end - offset, new);
        Run::join(&self.chunks[..first], extents, &self.chunks[end..])
    }

    /// Returns true if the extents are sorted and disjoint.
    pub fn is_ordered<'a>(extents: impl IntoIterator<Item = &'a Extent>) -> bool {
        extents.into_iter().is_sorted_by(|a, b| a.span.end <= b.span.start)
    }

    pub fn count(&self) -> usize {
        let last = &self.chunks[self.chunks.len() - 1];
        last.first + last.extents.len()
    }

    pub fn get(&self, index: usize) -> Option<&Extent> {
        let chunk = &self.chunks[self.chunk_of(index)];
        chunk.extents.get(index - chunk.first)
    }

    pub fn extents(&self) -> impl Iterator<Item = &Extent> {
        self.chunks.iter().flat_map(|chunk| chunk.extents.iter())
    }

    pub fn slice(&self, indexes: Range<usize>) -> impl DoubleEndedIterator<Item = &Extent> + Clone {
        indexes.map(|index| self.get(index).expect("the index is within the run"))
    }

    pub fn span(&self) -> Span {
        self.span_of(0..self.count()).expect("a run is never empty")
    }

    /// From the start of the first of these extents to the end of the last.
    pub fn span_of(&self, indexes: Range<usize>) -> Option<Span> {
        let extents = self.slice(indexes);
        Some(extents.clone().next()?.span.hull(&extents.clone().next_back()?.span))
    }

    /// Returns `span` without the parts before the first and after the last extent that it overlaps.
    pub fn trim(&self, span: &Span) -> Option<Span> {
        Some(self.span_of(self.locate(span))?.intersection(span))
    }

    /// The indexes of the extents that overlap `span`. If there are none, the empty range is where `span` would be inserted.
    pub fn locate(&self, span: &Span) -> Range<usize> {
        let first = self.partition_point(|extent| extent.span.end <= span.start);
        // Most spans end within one extent.
        match self.get(first) {
            Some(extent) if !extent.span.overlaps(span) => first..first,
            Some(extent) if span.end <= extent.span.end => first..first + 1,
            _ => first..self.partition_point(|extent| extent.span.start < span.end).max(first),
        }
    }

    pub fn overlapping<'a>(&'a self, span: &Span) -> impl DoubleEndedIterator<Item = &'a Extent> + Clone + use<'a> {
        self.slice(self.locate(span))
    }

    pub fn overlaps(&self, span: &Span) -> bool {
        !self.locate(span).is_empty()
    }

    pub fn find(&self, key: &[u8]) -> Option<&Extent> {
        let index = self.partition_point(|extent| *extent.span.end <= *key);
        self.get(index).filter(|extent| *extent.span.start <= *key)
    }

    #[inline]
    fn partition_point(&self, is_before: impl Fn(&Extent) -> bool) -> usize {
        let chunk = &self.chunks[self.chunks[1..].partition_point(|chunk| is_before(&chunk.extents[0]))];
        chunk.first + chunk.extents.partition_point(is_before)
    }

    /// The last chunk also stands for the indexes after it.
    #[inline]
    fn chunk_of(&self, index: usize) -> usize {
        self.chunks[1..].partition_point(|chunk| chunk.first <= index)
    }

    fn join(before: &[Chunk], extents: Vec<Extent>, after: &[Chunk]) -> Option<Run> {
        assert!(Run::is_ordered(&extents), "the extents of a run must be sorted and disjoint");
        let (mut chunks, mut rest) = (before.to_vec(), extents.into_iter());
        for parts in (1..=rest.len().div_ceil(CHUNK_EXTENTS_MAX)).rev() {
            let count = rest.len() / parts;
            let extents: Arc<[Extent]> = rest.by_ref().take(count).collect();
            chunks.push(Chunk {
                first: 0,
                bytes: extents.iter().map(|extent| extent.bytes).sum(),
                suffix_min: extents.iter().map(|extent| extent.sst.suffix_min).fold(u64::MAX, u64::min),
                extents,
            });
        }
        chunks.extend_from_slice(after);
        let (mut count, mut bytes) = (0, 0);
        for chunk in &mut chunks {
            chunk.first = count;
            count += chunk.extents.len();
            bytes += chunk.bytes;
        }
        (count > 0).then(|| Run {
            suffix_min: chunks.iter().map(|chunk| chunk.suffix_min).fold(u64::MAX, u64::min),
            chunks: chunks.into(),
            bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::Cf;
    use crate::lsm::made_up::{MadeUp, span};
    use crate::lsm::version::{BOTTOM, Position, Version};

    #[test]
    fn chunked_run_matches_a_sorted_list() {
        let (ssts, rng) = (MadeUp::new(), &mut SmallRng::seed_from_u64(1));
        let (mut version, position, mut model) = (Version::default(), Position::of_level(BOTTOM), Vec::<Span>::new());
        let family = &mut version[Cf::Default];
        for _ in 0..300 {
            let (start, count) = (rng.random_range(0..20_000), 1 << rng.random_range(0..10));
            let changed = span(start..start + 4 * count);
            family.remove(position, &changed);
            model = model.iter().flat_map(|span| span.without(&changed)).collect();
            if rng.random_bool(0.7) {
                let new = (0..count).map(|number| span(start + 4 * number..start + 4 * number + 3));
                family.insert(position, new.clone().map(|span| Extent::whole(ssts.sst(span, 30))));
                model.extend(new);
                model.sort_by(|a, b| a.start.cmp(&b.start));
            }
            let Some(run) = family.run(position) else { continue };
            assert!(run.extents().map(|extent| &extent.span).eq(&model));
            assert_eq!(run.bytes, run.extents().map(|extent| extent.bytes).sum::<u64>());
            assert!(run.chunks.len() <= 1 + 2 * run.count() / CHUNK_EXTENTS_MAX);
            let start = rng.random_range(0..20_000);
            let probe = span(start..start + rng.random_range(0..3_000) / rng.random_range(1..1_000));
            let expected = model.iter().filter(|span| span.overlaps(&probe));
            assert!(run.overlapping(&probe).map(|extent| &extent.span).eq(expected));
            let expected = model.iter().find(|span| span.contains(&probe.start));
            assert_eq!(run.find(&probe.start).map(|extent| &extent.span), expected);
        }
        assert!(model.len() > 10 * CHUNK_EXTENTS_MAX, "{}", model.len());
    }
}
