//! Copies of the busiest ranges of a large sorted set's score index.
//!
//! Each change of a score leaves a tombstone in the index. On a leaderboard they collect between the best players, where most
//! reads go. They are too scattered for gaps, and the set is too large to rewrite. A *page* is one record with all the entries of
//! a range. A scan reads it instead of that range, so it passes no tombstones. The *directory* lists the pages.
//!
//! A commit rewrites the pages whose ranges it changes. It also samples its tombstones: a sample adds to the *weight* of its page,
//! or starts a new page. A full directory forgets its lightest page, which costs only time, because the index stays complete.
//!
//! Pages count only while the head has [`HAS_PAGES`] and a valid rank index.

use bytes::Bytes;

use super::ranks::{HAS_PAGES, RankChanges, index_span};
use super::{after, at};
use crate::codec::{Decoder, put_bytes, put_number};
use crate::context::Context;
use crate::error::{Failure, Outcome};
use crate::layout::{Direction, Span, Stamp, hash};
use crate::value::Value;

const DIRECTORY: &[u8] = b"a";
/// The unit tests fill the directory with smaller sets.
const PAGES_MAX: u8 = if cfg!(test) { 8 } else { 64 };
/// The entries of a new page. One that reaches twice as many is split.
const PAGE_ENTRIES: usize = 128;
/// A page that one commit fills beyond this is forgotten.
const SPLIT_ENTRIES_MAX: usize = 8 * PAGE_ENTRIES;
/// A range with a longer entry or bound has no page.
const ENTRY_BYTES_MAX: usize = 256;
const TOMBSTONES_PER_SAMPLE: u32 = 256;
/// The most samples of one commit.
const SAMPLES_MAX: usize = 16;

/// An item of the directory. The items are disjoint and in ascending order.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Page {
    span: Span,
    /// Names the record. The slot of a forgotten page is used again, so records need no deletion.
    slot: Option<u8>,
    weight: u64,
}

/// A page during a commit, with its entries if they must be written.
type Draft = (Page, Option<Vec<Bytes>>);

impl Page {
    /// Puts the entries into the transaction's cache, below its own writes.
    pub(super) fn load(&self, cx: &mut Context<'_>, id: Stamp) -> Outcome<()> {
        let layout = cx.layout();
        let record = cx.records.get(&layout.element(id, &self.subkey()))?;
        let entries = record
            .and_then(|record| Decoder(record).all(Decoder::bytes))
            .ok_or_else(corrupt)?;
        let pairs = entries.iter().map(|entry| (layout.element(id, entry), Bytes::new()));
        cx.records.fill(layout.element_span(id, &self.span), pairs);
        Ok(())
    }

    fn subkey(&self) -> Bytes {
        [DIRECTORY, &[self.slot.expect("a stored page has a slot")]].concat().into()
    }

    /// Divides the page as its `entries` require. Leaves out the parts that a page cannot hold.
    fn split(mut self, entries: &[Bytes]) -> Vec<Draft> {
        let count = (entries.len() / PAGE_ENTRIES).max(1);
        let mut drafts = Vec::new();
        for part in 0..count {
            let (first, end) = (part * entries.len() / count, (part + 1) * entries.len() / count);
            let bound = entries.get(end).unwrap_or(&self.span.end).clone();
            let span = Span::new(std::mem::replace(&mut self.span.start, bound.clone()), bound);
            let own = &entries[first..end];
            if own
                .iter()
                .chain([&span.start, &span.end])
                .all(|entry| entry.len() <= ENTRY_BYTES_MAX)
            {
                let (slot, weight) = (self.slot.take(), self.weight / count as u64);
                drafts.push((Page { span, slot, weight }, Some(own.to_vec())));
            }
        }
        drafts
    }
}

impl Value {
    /// Returns the subkey of the directory, if the value is a sorted set with valid pages.
    pub fn page_directory(&self) -> Option<Bytes> {
        (self.is_ranked() && self.numbers[HAS_PAGES] != 0).then_some(Bytes::from_static(DIRECTORY))
    }

    /// Applies the transaction's changes to the pages.
    pub fn update_pages(&mut self, cx: &mut Context<'_>, changes: &RankChanges) -> Outcome<()> {
        if !self.is_ranked() || changes.is_empty() {
            return Ok(());
        }
        let stored = self.pages(cx)?;
        let has_changed = |page: &Page| changes.range::<Bytes, _>(&page.span.start..&page.span.end).next().is_some();
        self.prefetch(cx, stored.iter().filter(|page| has_changed(page)).map(Page::subkey))?;
        let mut pages = stored.clone();
        let is_sample = |(entry, change): &(&Bytes, &i64)| **change <= 0 && hash(entry).is_multiple_of(TOMBSTONES_PER_SAMPLE);
        let samples: Vec<_> = changes.iter().filter(is_sample).collect();
        for (tombstone, _) in samples.iter().step_by(samples.len() / SAMPLES_MAX + 1) {
            self.add_sample(cx, &mut pages, tombstone)?;
        }
        // These reads use the stored pages, so nothing is written before they end.
        let mut drafts = Vec::new();
        for page in pages {
            if !has_changed(&page) {
                drafts.push((page, None));
                continue;
            }
            let entries = self.subkeys(cx, &page.span, Direction::Forward, SPLIT_ENTRIES_MAX + 1)?;
            if entries.len() <= SPLIT_ENTRIES_MAX {
                drafts.extend(page.split(&entries));
            }
        }
        shrink(&mut drafts);
        self.store_pages(cx, drafts, &stored)
    }

    /// Divides ascending `parts` of the subkeys so that each lies within one page, or outside all of them.
    pub(super) fn divide_at_pages(&self, cx: &mut Context<'_>, parts: Vec<Span>) -> Outcome<Vec<(Span, Option<Page>)>> {
        let reads_index = parts.last().is_some_and(|last| last.end > index_span().start);
        let pages = if reads_index { self.pages(cx)? } else { Vec::new() };
        let mut divided = Vec::with_capacity(parts.len());
        for mut rest in parts {
            for page in &pages {
                let common = page.span.intersect(&rest);
                if !common.is_empty() {
                    let start = std::mem::replace(&mut rest.start, common.end.clone());
                    divided.extend([(Span::new(start, common.start.clone()), None), (common, Some(page.clone()))]);
                }
            }
            divided.push((rest, None));
        }
        Ok(divided)
    }

    fn pages(&self, cx: &mut Context<'_>) -> Outcome<Vec<Page>> {
        let Some(subkey) = self.page_directory() else {
            return Ok(Vec::new());
        };
        let decode = |input: &mut Decoder| {
            Some(Page {
                span: Some(Span::new(input.bytes()?, input.bytes()?)).filter(|span| !span.is_empty())?,
                slot: Some(input.number()?.try_into().ok()?),
                weight: input.number()?,
            })
        };
        self.get(cx, &subkey)?
            .and_then(|record| Decoder(record).all(decode))
            .ok_or_else(corrupt)
    }

    /// Adds to the weight of the page around `tombstone`, which is new if there was none.
    fn add_sample(&self, cx: &mut Context<'_>, pages: &mut Vec<Page>, tombstone: &Bytes) -> Outcome<()> {
        const SIDE: usize = PAGE_ENTRIES / 2;
        let index = pages.partition_point(|page| page.span.end <= *tombstone);
        if let Some(page) = pages.get_mut(index).filter(|page| page.span.contains(tombstone)) {
            page.weight = page.weight.saturating_add(1);
            return Ok(());
        }
        let Span { start, end } = index_span();
        let below = self.subkeys(
            cx,
            &Span::new(start.clone(), tombstone.clone()),
            Direction::Backward,
            SIDE + 1,
        )?;
        let above = self.subkeys(cx, &Span::new(tombstone.clone(), end.clone()), Direction::Forward, SIDE + 1)?;
        // The tombstones at the end of a queue form a gap, which is cheaper to keep.
        if below.is_empty() || above.is_empty() {
            return Ok(());
        }
        let free = Span::new(
            pages[..index].last().map_or(&start, |page| &page.span.end).clone(),
            pages.get(index).map_or(&end, |page| &page.span.start).clone(),
        );
        let around = Span::new(
            below.get(SIDE).map_or(start, |entry| after(entry)),
            above.get(SIDE).map_or(end, |entry| at(entry)),
        );
        // A page that displaces another inherits its weight. Otherwise it could never displace one that was busy long ago.
        let displaced = pages
            .iter()
            .map(|page| page.weight)
            .min()
            .filter(|_| pages.len() >= PAGES_MAX.into());
        let (span, weight) = (around.intersect(&free), displaced.unwrap_or(0).saturating_add(1));
        pages.insert(
            index,
            Page {
                span,
                slot: None,
                weight,
            },
        );
        Ok(())
    }

    /// Returns up to `limit` subkeys from one end of `span`.
    fn subkeys(&self, cx: &mut Context<'_>, span: &Span, direction: Direction, limit: usize) -> Outcome<Vec<Bytes>> {
        let mut entries = Vec::new();
        self.visit(cx, span, direction, limit, |_, (subkey, _)| {
            entries.push(subkey);
            Ok(entries.len() < limit)
        })?;
        Ok(entries)
    }

    fn store_pages(&mut self, cx: &mut Context<'_>, mut drafts: Vec<Draft>, stored: &[Page]) -> Outcome<()> {
        let used: Vec<u8> = drafts.iter().filter_map(|(page, _)| page.slot).collect();
        let mut free = (0..PAGES_MAX).filter(|slot| !used.contains(slot));
        let mut directory = Vec::new();
        for (page, entries) in &mut drafts {
            let slot = *page
                .slot
                .get_or_insert_with(|| free.next().expect("there are as many slots as pages"));
            put_bytes(&mut directory, &page.span.start);
            put_bytes(&mut directory, &page.span.end);
            put_number(&mut directory, slot.into());
            put_number(&mut directory, page.weight);
            if let Some(entries) = entries {
                let mut record = Vec::new();
                entries.iter().for_each(|entry| put_bytes(&mut record, entry));
                self.put(cx, page.subkey(), record.into())?;
            }
        }
        self.numbers[HAS_PAGES] = u64::from(!drafts.is_empty());
        if drafts.iter().map(|(page, _)| page).ne(stored) {
            self.put(cx, Bytes::from_static(DIRECTORY), directory.into())?;
        }
        Ok(())
    }
}

/// Gives the range of each emptied page to a neighbor that it touches, and forgets the lightest pages if too many are left.
fn shrink(drafts: &mut Vec<Draft>) {
    let is_empty = |draft: &Draft| draft.1.as_ref().is_some_and(Vec::is_empty);
    drafts.dedup_by(|next, kept| {
        let merges = kept.0.span.end == next.0.span.start && (is_empty(kept) || is_empty(next));
        if merges {
            let span = Span::new(kept.0.span.start.clone(), next.0.span.end.clone());
            if is_empty(kept) {
                std::mem::swap(kept, next);
            }
            (kept.0.span, kept.0.weight) = (span, kept.0.weight.saturating_add(next.0.weight));
        }
        merges
    });
    while drafts.len() > PAGES_MAX.into()
        && let Some(lightest) = (0..drafts.len()).min_by_key(|index| drafts[*index].0.weight)
    {
        drafts.remove(lightest);
    }
}

fn corrupt() -> Failure {
    Failure::corrupt("page of a sorted set")
}
