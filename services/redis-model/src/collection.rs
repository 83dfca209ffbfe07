//! The elements of a value: an ordered map from subkeys to bytes, on which every data type is built.
//!
//! A small map is part of its head, so it costs one read and one write. It *spills* into element records when it grows. Callers
//! see no difference. They change a [`Value`] through these methods, keep its `len`, and then pass it to [`Context::save`].

mod pages;
pub(crate) mod ranks;

use std::sync::Arc;

use bytes::Bytes;

use crate::codec::{Decoder, put_bytes};
use crate::context::Context;
use crate::error::{Failure, Outcome};
use crate::invariants::change_gaps;
use crate::layout::{Direction, FOLD_BYTES, Span, Stamp, fold, successor};
use crate::storage::Pair;
use crate::value::{Body, External, Kind, Value};

const INLINE_ELEMENTS_MAX: usize = 128;
/// Below [`FOLD_BYTES`], so that inline subkeys are never folded.
const INLINE_BYTES_MAX: usize = 2048;
/// The size of an element with its subkey. The cluster limits one write to 8 MiB.
pub(crate) const ELEMENT_BYTES_MAX: usize = 7 << 20;
/// The number of records in one page of a scan.
const PAGE_RECORDS_MAX: usize = 2048;
/// After this many removals, the empty range around the last one is measured and becomes a gap.
const REMOVALS_PER_GAP: u64 = 128;
/// A collection moves to a new ID, and leaves its tombstones behind, if they outnumber its elements by this factor.
const REBUILD_RATIO: u64 = 16;
const REBUILD_REMOVALS_MIN: u64 = 1024;
const REBUILD_LEN_MAX: u64 = 4096;
/// The same for a set. `SPOP` scatters tombstones, and every later draw passes them.
const REBUILD_SET_LEN_MAX: u64 = 64 << 10;
const REBUILD_BYTES_MAX: usize = 4 << 20;

/// Returns the range of all subkeys. Each starts with a letter.
pub(crate) fn everything() -> Span {
    Span::new(&b"\0"[..], &b"\xff"[..])
}

/// Returns the bound at which a range that includes `subkey` starts.
pub(crate) fn at(subkey: &[u8]) -> Bytes {
    fold(subkey).into_owned().into()
}

/// Returns the bound at which a range that includes `subkey` ends.
pub(crate) fn after(subkey: &[u8]) -> Bytes {
    successor(&fold(subkey))
}

impl Value {
    pub fn is_inline(&self) -> bool {
        matches!(self.body, Body::Inline(_))
    }

    pub fn get(&self, cx: &mut Context<'_>, subkey: &[u8]) -> Outcome<Option<Bytes>> {
        let Body::External(external) = &self.body else {
            return Ok(self
                .inline()
                .iter()
                .find(|(key, _)| key == subkey)
                .map(|(_, value)| value.clone()));
        };
        let key = cx.layout().element(external.id, &fold(subkey));
        match cx.records.get(&key)? {
            Some(record) if subkey.len() > FOLD_BYTES => Ok(Some(unfold(record)?.1)),
            record => Ok(record),
        }
    }

    /// Reads several elements in one round trip, so that [`Value::get`] finds them in the cache.
    pub fn prefetch(&self, cx: &mut Context<'_>, subkeys: impl IntoIterator<Item = Bytes>) -> Outcome<()> {
        let keys = self.record_keys(cx, subkeys);
        Ok(cx.records.prefetch(keys)?)
    }

    /// Returns the keys of the records that hold these elements. An inline collection has none.
    pub fn record_keys(&self, cx: &Context<'_>, subkeys: impl IntoIterator<Item = Bytes>) -> Vec<Bytes> {
        let Some(id) = self.external_id() else { return Vec::new() };
        subkeys
            .into_iter()
            .map(|subkey| cx.layout().element(id, &fold(&subkey)))
            .collect()
    }

    /// Inserts or replaces an element.
    pub fn put(&mut self, cx: &mut Context<'_>, subkey: Bytes, value: Bytes) -> Outcome<()> {
        if let Body::External(external) = &mut self.body {
            let folded = fold(&subkey);
            change_gaps(&mut external.gaps, Some(&folded), |gaps| gaps.on_insert(&folded));
            return put_record(cx, external.id, &subkey, value);
        }
        let pairs = self.inline_mut();
        match pairs.iter_mut().find(|(key, _)| *key == subkey) {
            Some(pair) => pair.1 = value,
            None => pairs.push((subkey, value)),
        }
        if pairs.len() > INLINE_ELEMENTS_MAX || pairs.iter().map(size).sum::<usize>() > INLINE_BYTES_MAX {
            let pairs = std::mem::take(pairs);
            self.spill(cx, pairs)?;
        }
        Ok(())
    }

    /// Removes an element that exists.
    pub fn remove(&mut self, cx: &mut Context<'_>, subkey: &[u8]) -> Outcome<()> {
        if let Body::External(external) = &mut self.body {
            external.removed += 1;
            change_gaps(&mut external.gaps, None, |gaps| gaps.on_remove(&fold(subkey)));
            if external.removed.is_multiple_of(REMOVALS_PER_GAP) {
                cx.note_removal(external.id, at(subkey));
            }
        }
        self.remove_unscanned(cx, subkey)
    }

    /// Like [`Value::remove`], for an element whose tombstone needs no gap, because frequent scans do not pass it.
    pub fn remove_unscanned(&mut self, cx: &mut Context<'_>, subkey: &[u8]) -> Outcome<()> {
        match self.external_id() {
            Some(id) => cx.write_record(cx.layout().element(id, &fold(subkey)), None)?,
            None => self.inline_mut().retain(|(key, _)| key != subkey),
        }
        Ok(())
    }

    /// Calls `visit` for the elements of `span` in order, until it returns false. `expected` is about how many it will take.
    pub fn visit(
        &self,
        cx: &mut Context<'_>,
        span: &Span,
        direction: Direction,
        expected: usize,
        mut visit: impl FnMut(&mut Context<'_>, Pair) -> Outcome<bool>,
    ) -> Outcome<()> {
        let Body::External(external) = &self.body else {
            let mut pairs: Vec<&Pair> = self.inline().iter().filter(|(key, _)| span.contains(key)).collect();
            pairs.sort_by(|a, b| a.0.cmp(&b.0));
            if direction == Direction::Backward {
                pairs.reverse();
            }
            for pair in pairs {
                if !visit(cx, pair.clone())? {
                    break;
                }
            }
            return Ok(());
        };
        let mut parts = self.divide_at_pages(cx, external.gaps.subtract_from(span))?;
        if direction == Direction::Backward {
            parts.reverse();
        }
        let (layout, mut seen) = (cx.layout(), 0);
        for (part, page) in parts {
            let mut rest = layout.element_span(external.id, &part);
            if let Some(page) = page.filter(|_| !cx.records.is_complete(&rest)) {
                page.load(cx, external.id)?;
            }
            while !rest.is_empty() {
                // If the caller takes more than expected, the pages double.
                let limit = if seen < expected { expected - seen } else { seen };
                for (key, record) in cx.records.next_page(&mut rest, direction, limit.clamp(1, PAGE_RECORDS_MAX))? {
                    seen += 1;
                    let subkey = layout.parse_element(&key);
                    let pair = if subkey.len() > FOLD_BYTES {
                        unfold(record)?
                    } else {
                        (subkey, record)
                    };
                    if !visit(cx, pair)? {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns up to `limit` elements of `span`, after skipping `offset`. Fails if they are larger than a reply may be.
    pub fn slice(
        &self,
        cx: &mut Context<'_>,
        span: &Span,
        direction: Direction,
        offset: usize,
        limit: usize,
    ) -> Outcome<Vec<Pair>> {
        let (mut pairs, mut skip, mut bytes) = (Vec::new(), offset, 0);
        if limit > 0 {
            self.visit(cx, span, direction, offset.saturating_add(limit), |cx, pair| {
                if skip > 0 {
                    skip -= 1;
                    return Ok(true);
                }
                bytes += size(&pair);
                cx.check_reply_size(bytes)?;
                pairs.push(pair);
                Ok(pairs.len() < limit)
            })?;
        }
        Ok(pairs)
    }

    /// Returns all elements of `span` in ascending order.
    pub fn range(&self, cx: &mut Context<'_>, span: &Span) -> Outcome<Vec<Pair>> {
        self.slice(cx, span, Direction::Forward, 0, usize::MAX)
    }

    /// Returns all elements of `span`. Those of a small collection are in the order of their insertion, as in Redis.
    pub fn unordered(&self, cx: &mut Context<'_>, span: &Span) -> Outcome<Vec<Pair>> {
        if self.is_inline() {
            return Ok(self.inline().iter().filter(|(key, _)| span.contains(key)).cloned().collect());
        }
        self.range(cx, span)
    }

    /// Returns the element at one end of `span`.
    pub fn first(&self, cx: &mut Context<'_>, span: &Span, direction: Direction) -> Outcome<Option<Pair>> {
        Ok(self.slice(cx, span, direction, 0, 1)?.pop())
    }

    pub fn count(&self, cx: &mut Context<'_>, span: &Span) -> Outcome<u64> {
        let mut count = 0;
        self.visit(cx, span, Direction::Forward, usize::MAX, |_, _| {
            count += 1;
            Ok(true)
        })?;
        Ok(count)
    }

    /// Returns a copy that shares no records with this value.
    pub fn duplicate(&self, cx: &mut Context<'_>) -> Outcome<Value> {
        let mut copy = self.clone();
        if self.external_id().is_some() {
            let id = copy.spill(cx, Vec::new())?;
            let content = self.content_span();
            self.visit(cx, &content, Direction::Forward, usize::MAX, |cx, (subkey, value)| {
                put_record(cx, id, &subkey, value).map(|()| true)
            })?;
        }
        Ok(copy)
    }

    /// Replaces the body with `pairs`, stored as element records under a new ID.
    pub fn spill(&mut self, cx: &mut Context<'_>, pairs: Vec<Pair>) -> Outcome<Stamp> {
        let id = cx.create_collection()?;
        self.forget_ranks();
        self.body = Body::External(External {
            id,
            ..External::default()
        });
        for (subkey, value) in pairs {
            put_record(cx, id, &subkey, value)?;
        }
        Ok(id)
    }

    /// Keeps scans fast after many removals, one of which was at the folded subkey `removed`.
    pub fn avoid_tombstones(&mut self, cx: &mut Context<'_>, removed: Bytes) -> Outcome<()> {
        if self.rebuild(cx)? {
            return Ok(());
        }
        let Span { start, end } = everything();
        let below = self.first(cx, &Span::new(start.clone(), removed.clone()), Direction::Backward)?;
        let above = self.first(cx, &Span::new(removed, end.clone()), Direction::Forward)?;
        if let Body::External(external) = &mut self.body {
            let start = below.map_or(start, |(subkey, _)| after(&subkey));
            let gap = Span::new(start, above.map_or(end, |(subkey, _)| at(&subkey)));
            change_gaps(&mut external.gaps, None, |gaps| gaps.add(gap));
        }
        Ok(())
    }

    /// Returns the parts of `span` that can contain elements, in ascending order.
    pub fn occupied(&self, span: &Span) -> Vec<Span> {
        match &self.body {
            Body::External(external) => external.gaps.subtract_from(span),
            Body::Bytes(_) | Body::Inline(_) => vec![span.clone()],
        }
    }

    /// Rewrites a small collection that consists mostly of tombstones. Gaps cannot cover those if they are scattered.
    fn rebuild(&mut self, cx: &mut Context<'_>) -> Outcome<bool> {
        let Body::External(External { removed, .. }) = self.body else {
            return Ok(false);
        };
        let len_max = if self.kind == Kind::Set {
            REBUILD_SET_LEN_MAX
        } else {
            REBUILD_LEN_MAX
        };
        // A member of a sorted set has two elements.
        let elements_max = 2 * len_max as usize;
        if self.len > len_max || removed < REBUILD_REMOVALS_MIN.max(self.len * REBUILD_RATIO) {
            return Ok(false);
        }
        let (mut pairs, mut bytes, mut fits) = (Vec::new(), 0, true);
        self.visit(cx, &self.content_span(), Direction::Forward, elements_max, |_, pair| {
            bytes += size(&pair);
            pairs.push(pair);
            fits = pairs.len() <= elements_max && bytes <= REBUILD_BYTES_MAX;
            Ok(fits)
        })?;
        if !fits {
            // Try again after as many removals.
            if let Body::External(external) = &mut self.body {
                external.removed = 0;
            }
        } else if pairs.len() <= INLINE_ELEMENTS_MAX / 2 && bytes <= INLINE_BYTES_MAX / 2 {
            self.body = Body::Inline(Arc::new(pairs));
            self.forget_ranks();
        } else {
            self.spill(cx, pairs)?;
        }
        Ok(fits)
    }

    fn inline(&self) -> &[Pair] {
        match &self.body {
            Body::Inline(pairs) => pairs,
            Body::Bytes(_) | Body::External(_) => unreachable!("only a small collection has inline elements"),
        }
    }

    fn inline_mut(&mut self) -> &mut Vec<Pair> {
        match &mut self.body {
            Body::Inline(pairs) => Arc::make_mut(pairs),
            Body::Bytes(_) | Body::External(_) => unreachable!("only a small collection has inline elements"),
        }
    }
}

fn size((subkey, value): &Pair) -> usize {
    subkey.len() + value.len()
}

/// Writes an element record. If its subkey is folded, the value starts with the whole subkey.
fn put_record(cx: &mut Context<'_>, id: Stamp, subkey: &[u8], mut value: Bytes) -> Outcome<()> {
    let bytes = subkey.len() + value.len();
    if bytes > ELEMENT_BYTES_MAX {
        let text = format!("ERR an element of {bytes} bytes exceeds the limit of {ELEMENT_BYTES_MAX}: nothing was written");
        return Err(Failure::Discard(text.into()));
    }
    if subkey.len() > FOLD_BYTES {
        let mut record = Vec::with_capacity(bytes + 4);
        put_bytes(&mut record, subkey);
        record.extend_from_slice(&value);
        value = record.into();
    }
    cx.write_record(cx.layout().element(id, &fold(subkey)), Some(value))
}

fn unfold(record: Bytes) -> Outcome<Pair> {
    let mut input = Decoder(record);
    let subkey = input.bytes().ok_or_else(|| Failure::corrupt("element"))?;
    Ok((subkey, input.0))
}
