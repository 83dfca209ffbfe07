//! A compaction [`Job`], and how it is split into pieces.
//!
//! A *piece* is a job that is limited to a key range. A compaction treats each key on its own, so the pieces of a job can run in
//! any order or at the same time, and a job can be abandoned after any of them.

use bytes::Bytes;

use super::run::Extent;
use super::version::{Family, Position};
use crate::Cf;
use crate::span::Span;

/// A compaction: it merges the given span of each input run into the target run.
#[derive(Clone, Debug)]
pub struct Job {
    pub cf: Cf,
    pub kind: Kind,
    /// Newest first, and never empty. Includes the target, if that overlaps the other inputs.
    pub inputs: Vec<(Position, Span)>,
    pub target: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A level is too large.
    Merge,
    /// A level is too large, and the input overlaps nothing in the next one. Only the manifest changes.
    Move,
    /// Frees the space of deleted data. It yields to the other kinds between its pieces.
    Reclaim,
}

impl Job {
    /// Panics unless the job keeps the order of writes: the merge prefers earlier inputs, and data only moves to older runs.
    pub fn assert_invariants(&self) {
        let positions = || self.inputs.iter().map(|(position, _)| *position);
        assert!(
            positions().is_sorted_by(|a, b| a < b),
            "the inputs must be distinct runs, newest first"
        );
        assert!(
            positions().all(|position| position <= self.target),
            "the target must not be newer than an input"
        );
    }

    /// The range in which the job reads and writes.
    pub fn span(&self) -> Span {
        let spans = self.inputs.iter().map(|(_, span)| span.clone());
        spans.reduce(|a, b| a.hull(&b)).expect("a job has inputs")
    }

    /// The newest input.
    pub fn source(&self) -> Position {
        self.inputs[0].0
    }

    /// Returns true if the jobs must not run at the same time. A job owns its span in every run from its source to its target,
    /// because it moves data past the runs in between.
    pub fn conflicts_with(&self, other: &Job) -> bool {
        self.cf == other.cf
            && self.source() <= other.target
            && other.source() <= self.target
            && self.span().overlaps(&other.span())
    }

    /// Returns the first piece and the rest of the job. Either is `None` if `family` has no input for it.
    ///
    /// The piece ends with an input file, once whole files add up to `piece_bytes`. It also reads a part of at most one more
    /// file in each run. A short rest is added to the piece.
    pub fn split(&self, family: &Family, piece_bytes: u64) -> (Option<Job>, Option<Job>) {
        let Span { start, end } = self.span();
        let cut = self.first_cut(family, piece_bytes).unwrap_or_else(|| end.clone());
        let piece = Span { start, end: cut.clone() };
        (self.within(family, &piece), self.within(family, &Span { start: cut, end }))
    }

    /// Returns true for a piece of a merge that would only rewrite the target.
    pub fn is_redundant(&self) -> bool {
        self.kind == Kind::Merge && self.source() == self.target
    }

    /// Replaces the inputs within `done`, except for the `skipped` ranges, by `outputs`. Returns the bytes of those inputs.
    pub fn apply(&self, family: &mut Family, done: &Span, skipped: &[Span], outputs: impl IntoIterator<Item = Extent>) -> u64 {
        let mut bytes = 0;
        for (position, span) in &self.inputs {
            for part in span.intersection(done).without_all(skipped) {
                bytes += family.remove(*position, &part).iter().map(|extent| extent.bytes).sum::<u64>();
            }
        }
        family.insert(self.target, outputs);
        bytes
    }

    /// Moves the inputs to the target without rewriting them.
    pub fn apply_move(&self, family: &mut Family) {
        for (position, span) in &self.inputs {
            let extents = family.remove(*position, span);
            family.insert(self.target, extents);
        }
    }

    fn first_cut(&self, family: &Family, piece_bytes: u64) -> Option<Bytes> {
        let (mut files, bytes_max) = (Vec::new(), piece_bytes + piece_bytes / 2);
        for (position, span) in &self.inputs {
            let mut bytes = 0;
            for extent in family.run(*position).into_iter().flat_map(|run| run.overlapping(span)) {
                let extent = extent.narrow(span);
                bytes += extent.bytes;
                files.push((extent.span.end, extent.bytes));
                if bytes > bytes_max {
                    break;
                }
            }
        }
        if files.iter().map(|(_, bytes)| bytes).sum::<u64>() <= bytes_max {
            return None;
        }
        files.sort();
        let mut total = 0;
        files.into_iter().find_map(|(end, bytes)| {
            total += bytes;
            (total >= piece_bytes).then_some(end)
        })
    }

    fn within(&self, family: &Family, part: &Span) -> Option<Job> {
        let trim =
            |(position, span): &(Position, Span)| Some((*position, family.run(*position)?.trim(&span.intersection(part))?));
        let inputs: Vec<_> = self.inputs.iter().filter_map(trim).collect();
        (!inputs.is_empty()).then_some(Job { inputs, ..*self })
    }
}
