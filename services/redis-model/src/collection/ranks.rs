//! The rank index of a large sorted set: a tree of counts over its score index. RFC 30 explains the design.
//!
//! The score index is divided into *buckets* of consecutive entries. A node lists the lower bound and the number of entries of
//! each child, which is a bucket or another node. A rank is the sum of the counts to the left of one path, plus a scan of one
//! bucket:
//!
//! ```text
//! root     [..: 300]              [s40: 250]
//! nodes    [..: 170] [s15: 130]   [..: 120] [s70: 130]      rank of s75 = 300 + 120 + the entries in s70..s75
//! ```
//!
//! Commands only note their changes, and queries add those to the stored counts. The commit updates each node once. A bucket of
//! any size is valid, so a set gets its index as one bucket, and each commit splits off a bounded part of it.
//!
//! The head repeats the stamp for which the index is valid. A set whose index is [stale](crate::migrate) is treated like one
//! without an index.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::at;
use crate::codec::{Decoder, put_bytes, put_number};
use crate::context::Context;
use crate::error::{Failure, Outcome};
use crate::layout::{Direction, Span, Stamp};
use crate::storage::Pair;
use crate::value::{Kind, Value};

/// A set gets an index when it has this many members.
const MEMBERS_MIN: u64 = 1024;
/// A bucket with more than twice this many entries is split into buckets of this size. Neighbors that fit in it are merged.
const BUCKET_ENTRIES: u64 = 128;
const CHILDREN_MAX: usize = 64;
/// No valid tree is deeper.
const DEPTH_MAX: u8 = 16;
/// The entries that a commit reads to split a bucket, in addition to one for each of its own changes.
const SPLIT_ENTRIES: u64 = 2048;
const ROOT: u64 = 0;
/// A position in the last bucket. No score starts with these bytes.
const AFTER_ALL_SCORES: &[u8] = b"s\xff\xff";

/// The index in [`Value::numbers`] of the ID of the next node. It is 0 if the set has no nodes. The valid stamp comes before it.
const NEXT_NODE: usize = 2;
/// The index of a number that is 1 while the last bucket is too large.
const IS_UNFINISHED: usize = 3;
/// The index of a number that is 1 if the set has valid [pages](super::pages).
pub(super) const HAS_PAGES: usize = 4;

/// What a transaction has added (1) to a score index or removed (-1) from it, by folded subkey.
pub(crate) type RankChanges = BTreeMap<Bytes, i64>;

/// A node or a bucket.
struct Part {
    span: Span,
    count: u64,
    /// `None` for a bucket.
    node: Option<u64>,
    depth: u8,
}

/// The work of one commit on one index.
struct Update<'a> {
    zset: &'a mut Value,
    changes: RankChanges,
    /// The most entries that the split of one bucket reads.
    budget: u64,
}

/// Returns the subkeys of the score index.
pub(crate) fn index_span() -> Span {
    Span::new("s", "t")
}

impl Value {
    /// Returns true if the collection can have nodes, valid or not. Removing all members leaves those behind.
    pub fn has_rank_nodes(&self) -> bool {
        self.kind == Kind::SortedSet && self.numbers[NEXT_NODE] != 0
    }

    /// Sets the stamp for a write. A valid rank index stays valid.
    pub fn restamp(&mut self, stamp: Stamp) {
        if self.is_ranked() {
            self.numbers[..NEXT_NODE].copy_from_slice(&stamp_numbers(stamp));
        }
        self.stamp = stamp;
    }

    /// Returns the subkey of the root, if the set has a valid index.
    pub fn rank_root(&self) -> Option<Bytes> {
        self.is_ranked().then(|| node_subkey(ROOT))
    }

    /// Notes that an entry was added to the score index (1) or removed from it (-1).
    pub fn note_rank_change(&self, cx: &mut Context<'_>, subkey: &[u8], change: i64) {
        if let Some(id) = self.external_id() {
            *cx.rank_changes.entry(id).or_default().entry(at(subkey)).or_default() += change;
        }
    }

    /// Returns the number of entries in a part of the score index.
    pub fn count_scores(&self, cx: &mut Context<'_>, span: &Span) -> Outcome<u64> {
        self.count_within(cx, &self.root(), span)
    }

    /// Like [`Value::slice`] for a part of the score index, but does not read most of the entries that it skips.
    pub fn slice_scores(
        &self,
        cx: &mut Context<'_>,
        span: &Span,
        direction: Direction,
        offset: usize,
        limit: usize,
    ) -> Outcome<Vec<Pair>> {
        if !self.is_ranked() || offset as u64 <= BUCKET_ENTRIES {
            return self.slice(cx, span, direction, offset, limit);
        }
        let Span { start, end } = index_span();
        let passed = match direction {
            Direction::Forward => Span::new(start, span.start.clone()),
            Direction::Backward => Span::new(span.end.clone(), end),
        };
        let rank = self.count_scores(cx, &passed)?.saturating_add(offset as u64);
        match self.find_bucket(cx, direction, rank)? {
            None => Ok(Vec::new()),
            // The span starts inside that bucket.
            Some((_, skip)) if skip >= offset as u64 => self.slice(cx, span, direction, offset, limit),
            Some((bucket, skip)) => {
                let rest = match direction {
                    Direction::Forward => Span::new(bucket.start, span.end.clone()),
                    Direction::Backward => Span::new(span.start.clone(), bucket.end),
                };
                self.slice(cx, &rest, direction, skip as usize, limit)
            }
        }
    }

    /// Returns true if the commit of a write to this value must call [`Value::update_ranks`].
    pub fn needs_ranks(&self) -> bool {
        self.is_ranked() || (self.kind == Kind::SortedSet && self.len >= MEMBERS_MIN && self.external_id().is_some())
    }

    /// Applies the transaction's changes to the index, or starts one. `is_new` is true if the transaction wrote all elements.
    pub fn update_ranks(&mut self, cx: &mut Context<'_>, mut changes: RankChanges, is_new: bool) -> Outcome<()> {
        let (root, is_ranked) = (self.root(), self.is_ranked());
        let budget = if is_new {
            u64::MAX
        } else {
            changes.len() as u64 + SPLIT_ENTRIES
        };
        if self.numbers[IS_UNFINISHED] != 0 {
            changes.insert(Bytes::from_static(AFTER_ALL_SCORES), 0);
        }
        if is_ranked && changes.is_empty() {
            return Ok(());
        }
        let [time, counter] = stamp_numbers(self.stamp);
        let next_node = if is_ranked { self.numbers[NEXT_NODE] } else { ROOT + 1 };
        self.numbers = [time, counter, next_node, 0, self.page_directory().is_some().into()];
        let mut update = Update {
            zset: self,
            changes,
            budget,
        };
        let children = if is_ranked {
            update.children(cx, &root)?
        } else {
            update.split_bucket(cx, root)?
        };
        update.store_root(cx, children)
    }

    /// Returns the subkeys that a copy of the collection needs. The copy of a sorted set gets a new index.
    pub(super) fn content_span(&self) -> Span {
        match self.kind {
            Kind::SortedSet => Span::new("c", index_span().end),
            _ => super::everything(),
        }
    }

    /// Notes that the value has a new body, which has no nodes.
    pub(super) fn forget_ranks(&mut self) {
        if self.kind == Kind::SortedSet {
            self.numbers = [0; 5];
        }
    }

    pub(super) fn is_ranked(&self) -> bool {
        self.has_rank_nodes() && self.external_id().is_some() && self.numbers[..NEXT_NODE] == stamp_numbers(self.stamp)
    }

    /// A set without a valid index is one bucket.
    fn root(&self) -> Part {
        Part {
            span: index_span(),
            count: self.len,
            node: self.is_ranked().then_some(ROOT),
            depth: 0,
        }
    }

    fn count_within(&self, cx: &mut Context<'_>, part: &Part, span: &Span) -> Outcome<u64> {
        let common = part.span.intersect(span);
        if common.is_empty() {
            Ok(0)
        } else if common == part.span {
            Ok(part.count)
        } else if part.node.is_none() {
            self.count(cx, &common)
        } else {
            let children = self.current_children(cx, part)?;
            children.iter().map(|child| self.count_within(cx, child, span)).sum()
        }
    }

    /// Returns the bucket of the entry with this rank in `direction`, and the entry's rank within it.
    fn find_bucket(&self, cx: &mut Context<'_>, direction: Direction, mut rank: u64) -> Outcome<Option<(Span, u64)>> {
        let mut part = self.root();
        while part.node.is_some() {
            let mut children = self.current_children(cx, &part)?;
            if direction == Direction::Backward {
                children.reverse();
            }
            let found = children.into_iter().find(|child| {
                let is_inside = rank < child.count;
                rank -= if is_inside { 0 } else { child.count };
                is_inside
            });
            let Some(child) = found else { return Ok(None) };
            part = child;
        }
        Ok(Some((part.span, rank)))
    }

    /// Returns the children of a node, with the transaction's changes in their counts.
    fn current_children(&self, cx: &mut Context<'_>, node: &Part) -> Outcome<Vec<Part>> {
        let mut children = self.stored_children(cx, node)?;
        if let Some(changes) = self.external_id().and_then(|id| cx.rank_changes.get(&id)) {
            children.iter_mut().try_for_each(|child| child.apply(changes))?;
        }
        Ok(children)
    }

    fn stored_children(&self, cx: &mut Context<'_>, node: &Part) -> Outcome<Vec<Part>> {
        let id = node.node.filter(|_| node.depth < DEPTH_MAX).ok_or_else(corrupt)?;
        let record = self.get(cx, &node_subkey(id))?;
        record.and_then(|record| node.decode_children(record)).ok_or_else(corrupt)
    }
}

impl Part {
    fn changes<'a>(&self, changes: &'a RankChanges) -> std::collections::btree_map::Range<'a, Bytes, i64> {
        changes.range(self.span.start.clone()..self.span.end.clone())
    }

    fn apply(&mut self, changes: &RankChanges) -> Outcome<()> {
        let change: i64 = self.changes(changes).map(|(_, change)| change).sum();
        self.count = self.count.checked_add_signed(change).ok_or_else(corrupt)?;
        Ok(())
    }

    /// The first child starts where its node does, whatever bound is stored. It thereby inherits the range of removed neighbors.
    fn decode_children(&self, record: Bytes) -> Option<Vec<Part>> {
        let stored = Decoder(record).all(|input| Some((input.bytes()?, input.number()?, input.number()?)))?;
        let mut children = Vec::with_capacity(stored.len());
        for (index, (start, count, node)) in stored.iter().enumerate() {
            let start = if index == 0 { &self.span.start } else { start };
            let end = stored.get(index + 1).map_or(&self.span.end, |(next, ..)| next);
            children.push(Part {
                span: Some(Span::new(start.clone(), end.clone())).filter(|span| !span.is_empty())?,
                count: *count,
                node: Some(*node).filter(|node| *node != ROOT),
                depth: self.depth + 1,
            });
        }
        (!children.is_empty()).then_some(children)
    }
}

impl Update<'_> {
    /// Updates everything below a node, and returns its new children.
    fn children(&mut self, cx: &mut Context<'_>, node: &Part) -> Outcome<Vec<Part>> {
        let stored = self.zset.stored_children(cx, node)?;
        let changed = stored.iter().filter(|child| self.has_changed(child));
        self.zset
            .prefetch(cx, changed.filter_map(|child| child.node).map(node_subkey))?;
        let mut children = Vec::with_capacity(stored.len());
        for mut child in stored {
            if !self.has_changed(&child) {
                children.push(child);
            } else if let Some(id) = child.node {
                let below = self.children(cx, &child)?;
                children.extend(self.store_divided(cx, id, &below)?);
            } else {
                child.apply(&self.changes)?;
                children.extend(self.split_bucket(cx, child)?);
            }
        }
        children.retain(|child| child.count > 0);
        children.dedup_by(|next, previous| {
            let merges = next.node.is_none() && previous.count + next.count <= BUCKET_ENTRIES;
            if merges {
                (previous.count, previous.span.end) = (previous.count + next.count, next.span.end.clone());
            }
            merges
        });
        Ok(children)
    }

    fn has_changed(&self, part: &Part) -> bool {
        part.changes(&self.changes).next().is_some()
    }

    /// Cuts buckets of the normal size off the front of one that is too large, as far as the budget allows.
    fn split_bucket(&mut self, cx: &mut Context<'_>, mut rest: Part) -> Outcome<Vec<Part>> {
        let cuts = if rest.count > 2 * BUCKET_ENTRIES {
            (rest.count / BUCKET_ENTRIES - 1).min(self.budget / BUCKET_ENTRIES)
        } else {
            0
        };
        let (mut buckets, mut seen, mut previous) = (Vec::new(), 0u64, Bytes::new());
        if cuts > 0 {
            let (span, last) = (rest.span.clone(), cuts * BUCKET_ENTRIES);
            self.zset
                .visit(cx, &span, Direction::Forward, last as usize + 1, |_, (subkey, _)| {
                    if seen > 0 && seen.is_multiple_of(BUCKET_ENTRIES) {
                        let bound = shortest_bound(&at(&previous), &at(&subkey));
                        buckets.push(Part {
                            span: Span::new(std::mem::replace(&mut rest.span.start, bound.clone()), bound),
                            count: BUCKET_ENTRIES,
                            node: None,
                            depth: rest.depth,
                        });
                        rest.count -= BUCKET_ENTRIES;
                    }
                    (seen, previous) = (seen + 1, subkey);
                    Ok(seen <= last)
                })?;
        }
        self.zset.numbers[IS_UNFINISHED] |= u64::from(rest.count > 2 * BUCKET_ENTRIES);
        buckets.push(rest);
        Ok(buckets)
    }

    /// Stores `children` in the node `id`, and in as many new nodes as they need. Returns those nodes.
    fn store_divided(&mut self, cx: &mut Context<'_>, id: u64, children: &[Part]) -> Outcome<Vec<Part>> {
        if children.is_empty() {
            return self.zset.remove_unscanned(cx, &node_subkey(id)).map(|()| Vec::new());
        }
        let mut nodes = Vec::new();
        for group in children.chunks(children.len().div_ceil(children.len().div_ceil(CHILDREN_MAX))) {
            let id = if nodes.is_empty() { id } else { self.new_node() };
            self.store(cx, id, group)?;
            nodes.push(Part {
                span: Span::new(group[0].span.start.clone(), group[group.len() - 1].span.end.clone()),
                count: group.iter().map(|child| child.count).sum(),
                node: Some(id),
                depth: 0,
            });
        }
        Ok(nodes)
    }

    /// Stores the root, and removes or adds the levels below it that its children call for.
    fn store_root(&mut self, cx: &mut Context<'_>, mut children: Vec<Part>) -> Outcome<()> {
        if children.iter().map(|child| child.count).sum::<u64>() != self.zset.len {
            return Err(corrupt());
        }
        while let [only] = &children[..]
            && let Some(id) = only.node
        {
            children = self.zset.stored_children(cx, only)?;
            self.zset.remove_unscanned(cx, &node_subkey(id))?;
        }
        while children.len() > CHILDREN_MAX {
            let id = self.new_node();
            children = self.store_divided(cx, id, &children)?;
        }
        self.store(cx, ROOT, &children)
    }

    fn store(&mut self, cx: &mut Context<'_>, id: u64, children: &[Part]) -> Outcome<()> {
        let mut record = Vec::new();
        for child in children {
            put_bytes(&mut record, &child.span.start);
            put_number(&mut record, child.count);
            put_number(&mut record, child.node.unwrap_or(ROOT));
        }
        self.zset.put(cx, node_subkey(id), record.into())
    }

    fn new_node(&mut self) -> u64 {
        self.zset.numbers[NEXT_NODE] += 1;
        self.zset.numbers[NEXT_NODE] - 1
    }
}

fn node_subkey(id: u64) -> Bytes {
    [&b"b"[..], &id.to_be_bytes()].concat().into()
}

fn stamp_numbers(stamp: Stamp) -> [u64; 2] {
    let (time, counter) = stamp.0.split_at(size_of::<u64>());
    [time, counter].map(|bytes| bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
}

/// Returns the shortest prefix of `next` that is above `previous`.
fn shortest_bound(previous: &[u8], next: &[u8]) -> Bytes {
    let common = previous.iter().zip(next).take_while(|(a, b)| a == b).count();
    next.iter().take(common + 1).copied().collect()
}

fn corrupt() -> Failure {
    Failure::corrupt("rank index")
}
