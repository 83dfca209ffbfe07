//! Compares the histories of two Raft logs, to find a *fork*: two logs that have committed different entries at one index.
//!
//! # Problem
//!
//! A node whose disk was rolled back can help to elect a leader that lacks committed entries. The entries themselves often cannot
//! show that. They may be compacted, and a forgotten vote can give two leaders the same term.
//!
//! # Rule
//!
//! Each leader notes a [`TermStart`]: its first index, the term before, and a random number. Its followers copy the starts, and
//! keep the latest in their [`Lineage`]. The starts that lead back from a log's last entry are its [`Branch`]. Two branches share
//! all entries up to the earlier end of their newest common term, and none after it.
//!
//! # Why there are no false alarms
//!
//! A start is a fact about its term, and holds for every log with an entry of that term. Truncation, snapshots and crashes
//! therefore cannot make a lineage wrong. A missing start only ends a branch early, and [`shared`] then returns bounds.
//!
//! # Example
//!
//! Log A has committed entries 6 to 30 in term 6. Log B continues term 6 with term 7 at index 11, so they share 10 entries. That
//! is a fork once B has committed entry 11, or leads A.

mod guard;

use std::ops::RangeInclusive;

pub use proto::ferrite_raft::{Branch, Lineage, TermStart};

pub use self::guard::ForkGuard;
use super::LogPosition;

/// The starts that a lineage keeps. Each takes 32 bytes of memory.
pub const STARTS_MAX: usize = 32;

/// The entries of one term in a branch.
#[derive(Clone, Copy)]
struct Span {
    term: u64,
    last_index: u64,
    /// Unknown for the oldest span.
    leader_run: Option<u64>,
}

/// Returns true if a fork keeps the owner of `lineage` out of Raft.
pub fn is_forked(lineage: &Lineage) -> bool {
    lineage.contradicted_in > 0 || lineage.is_stopped
}

/// Returns `lineage` for an owner that continues after a fork.
pub fn released(lineage: &Lineage) -> Lineage {
    Lineage {
        starts: lineage.starts.clone(),
        ..Lineage::default()
    }
}

/// Returns the branch of the log that ends at `last`.
pub fn branch(lineage: &Lineage, last: LogPosition, commit: u64) -> Branch {
    let (mut starts, mut term) = (Vec::new(), last.term);
    for start in &lineage.starts {
        if start.term == term {
            starts.push(*start);
            term = start.previous_term;
        }
    }
    Branch {
        last_index: last.index,
        last_term: last.term,
        commit,
        starts,
    }
}

/// Returns the bounds of the last index up to which two logs are equal.
pub fn shared(a: &Branch, b: &Branch) -> RangeInclusive<u64> {
    let is_common = |(a, b): &(Span, Span)| a.term == b.term && !a.is_rival_of(b);
    if let Some((a, b)) = pairs(a, b).find(is_common) {
        let index = a.last_index.min(b.last_index);
        return index..=index;
    }
    // One branch reaches further back, and lacks the oldest term of the other.
    let oldest = |branch| spans(branch).last().expect("a branch has a span");
    let (lacking, deeper) = std::cmp::max_by_key((oldest(a), b), (oldest(b), a), |(span, _)| span.term);
    let before = spans(deeper).find(|span| span.term < lacking.term);
    0..=before.map_or(0, |span| span.last_index.min(lacking.last_index.saturating_sub(1)))
}

/// Returns true if no correct run of Raft can produce both logs.
pub fn contradict(a: &Branch, b: &Branch) -> bool {
    a.commit.min(b.commit) > *shared(a, b).end() || pairs(a, b).any(|(a, b)| a.is_rival_of(&b))
}

impl Span {
    /// Returns true if the two had different leaders in one term.
    fn is_rival_of(&self, other: &Span) -> bool {
        self.term == other.term && self.leader_run.zip(other.leader_run).is_some_and(|(a, b)| a != b)
    }
}

/// Returns the spans of a branch, the newest first.
fn spans(branch: &Branch) -> impl Iterator<Item = Span> {
    let starts = &branch.starts[..branch.starts.len().min(STARTS_MAX)];
    let earlier = starts
        .iter()
        .map(|start| (start.previous_term, start.index.saturating_sub(1)));
    let ends = std::iter::once((branch.last_term, branch.last_index)).chain(earlier);
    ends.enumerate().map(move |(at, (term, last_index))| Span {
        term,
        last_index,
        leader_run: starts.get(at).map(|start| start.leader_run),
    })
}

fn pairs(a: &Branch, b: &Branch) -> impl Iterator<Item = (Span, Span)> {
    spans(a).flat_map(move |a| spans(b).map(move |b| (a, b)))
}

#[cfg(test)]
mod tests;
