//! One transaction's view of element records: its own writes over a cache of what it has read.
//!
//! The commands of a batch often read the same place, such as the front of a queue. The cache remembers which ranges it holds
//! completely, and scans read ahead, so that fifty pops cost a few requests.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::error::Abort;
use crate::layout::{Direction, Span};
use crate::storage::{Pair, RecordMap, Transaction};

/// The cache forgets its reads when they exceed this size.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// The approximate memory of a cached record in addition to its key and value.
pub(crate) const RECORD_OVERHEAD: usize = 96;
/// The number of records that a scan reads at least. It doubles with each scan of a transaction.
const READ_AHEAD: std::ops::RangeInclusive<usize> = 2..=64;

struct Record {
    value: Option<Bytes>,
    is_dirty: bool,
}

pub(crate) struct Records {
    /// `None` for a read that has only the head of its key.
    transaction: Option<Box<dyn Transaction>>,
    records: BTreeMap<Bytes, Record>,
    /// The ends of disjoint ranges, by their starts. `records` has every record that exists in them.
    complete: BTreeMap<Bytes, Bytes>,
    /// Ranges that are empty in the cluster, because they belong to collections that this transaction created.
    created: Vec<Span>,
    cached_bytes: usize,
    read_ahead: usize,
}

impl Record {
    fn len(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl Records {
    pub fn new(transaction: Option<Box<dyn Transaction>>) -> Records {
        Records {
            transaction,
            records: BTreeMap::new(),
            complete: BTreeMap::new(),
            created: Vec::new(),
            cached_bytes: 0,
            read_ahead: *READ_AHEAD.start(),
        }
    }

    /// Returns the transaction, whose reads see neither the cache nor the writes.
    pub fn transaction(&mut self) -> Result<&mut Box<dyn Transaction>, Abort> {
        self.transaction.as_mut().ok_or(Abort::NeedsTransaction)
    }

    /// Reads those of `keys` that are not cached, in one round trip.
    pub fn prefetch(&mut self, mut keys: Vec<Bytes>) -> Result<(), Abort> {
        self.trim();
        keys.retain(|key| !self.records.contains_key(key) && self.complete_around(key).is_none());
        if keys.is_empty() {
            return Ok(());
        }
        for (key, value) in self.transaction()?.get(keys.clone())? {
            self.cache(key, Some(value));
        }
        keys.into_iter().for_each(|key| self.cache(key, None));
        Ok(())
    }

    pub fn get(&mut self, key: &Bytes) -> Result<Option<Bytes>, Abort> {
        if !self.records.contains_key(key) {
            self.prefetch(vec![key.clone()])?;
        }
        Ok(self.records.get(key).and_then(|record| record.value.clone()))
    }

    /// Returns the size of a record's value, or `None` if reading it would take a request. A missing record has size 0.
    pub fn loaded_len(&self, key: &Bytes) -> Option<usize> {
        let cached = self.records.get(key).map(Record::len);
        cached.or_else(|| self.complete_around(key).map(|_| 0))
    }

    /// Returns the size of what the commit would write for `key`, if anything.
    pub fn written_len(&self, key: &Bytes) -> Option<usize> {
        let written = self.records.get(key).filter(|record| record.is_dirty);
        written.map(|record| key.len() + record.len())
    }

    /// Writes a record, or deletes it if `value` is `None`. Returns its new [`Records::written_len`].
    pub fn set(&mut self, key: Bytes, value: Option<Bytes>) -> Option<usize> {
        // A record that never reached the cluster needs no tombstone.
        if value.is_none() && self.created.iter().any(|span| span.contains(&key)) {
            self.records.remove(&key);
            return None;
        }
        let record = Record { value, is_dirty: true };
        let len = key.len() + record.len();
        self.records.insert(key, record);
        Some(len)
    }

    /// Reads the given number of records from the start of each span that is not cached, in one round trip.
    pub fn prefetch_spans(&mut self, mut spans: Vec<(Span, usize)>) -> Result<(), Abort> {
        self.trim();
        spans.retain(|(span, _)| !span.is_empty() && !self.is_complete(span));
        let pages = self.transaction()?.scan_each(&spans)?;
        for ((span, _), page) in spans.iter().zip(pages) {
            self.cache_page(span, Direction::Forward, page);
        }
        Ok(())
    }

    /// Returns true if a scan of `span` takes no request.
    pub fn is_complete(&self, span: &Span) -> bool {
        self.complete_around(&span.start).is_some_and(|known| span.end <= known.end)
    }

    /// Declares that `pairs` are all the records in `span`, apart from this transaction's writes.
    pub fn fill(&mut self, span: Span, pairs: impl IntoIterator<Item = Pair>) {
        pairs.into_iter().for_each(|(key, value)| self.cache(key, Some(value)));
        self.mark_complete(span);
    }

    /// Declares that the cluster has no record in `span`.
    pub fn create(&mut self, span: Span) {
        self.created.push(span.clone());
        self.mark_complete(span);
    }

    /// Forgets the writes in `span`.
    pub fn discard(&mut self, span: Span) {
        self.records.extract_if(span.start..span.end, |_, _| true).for_each(drop);
    }

    /// Returns up to `limit` records from one end of `span`, and removes the range that they cover from it. The result can be
    /// empty although `span` is not yet.
    pub fn next_page(&mut self, span: &mut Span, direction: Direction, limit: usize) -> Result<Vec<Pair>, Abort> {
        self.trim();
        let known = match self.complete_at(span, direction) {
            Some(known) => known,
            None => self.fetch(span, direction, limit)?,
        };
        let range = self.records.range(known.start.clone()..known.end.clone());
        let live = range.filter_map(|(key, record)| Some((key.clone(), record.value.clone()?)));
        let page: Vec<Pair> = match direction {
            Direction::Forward => live.take(limit).collect(),
            Direction::Backward => live.rev().take(limit).collect(),
        };
        match (page.last(), direction) {
            (Some((last, _)), _) if page.len() == limit => span.advance(last, direction),
            (_, Direction::Forward) => span.start = known.end,
            (_, Direction::Backward) => span.end = known.start,
        }
        Ok(page)
    }

    /// Returns the keys that were written or deleted.
    pub fn written(&self) -> impl Iterator<Item = &Bytes> {
        self.records.iter().filter(|(_, record)| record.is_dirty).map(|(key, _)| key)
    }

    /// Commits these writes together with `writes`.
    pub fn commit(self, reads: RecordMap, mut writes: RecordMap) -> Result<(), Abort> {
        let dirty = self.records.into_iter().filter(|(_, record)| record.is_dirty);
        for (key, record) in dirty {
            writes.entry(key).or_insert(record.value);
        }
        self.transaction.ok_or(Abort::NeedsTransaction)?.commit(reads, writes)
    }

    /// Reads one end of `span` into the cache, and returns the part that is now complete.
    fn fetch(&mut self, span: &Span, direction: Direction, limit: usize) -> Result<Span, Abort> {
        let limit = limit.max(self.read_ahead);
        self.read_ahead = (self.read_ahead * 2).min(*READ_AHEAD.end());
        let page = self.transaction()?.scan(span, direction, limit)?;
        Ok(self.cache_page(span, direction, page))
    }

    /// Caches the result of a scan, and returns the part of `span` that it covers.
    fn cache_page(&mut self, span: &Span, direction: Direction, (pairs, is_complete): (Vec<Pair>, bool)) -> Span {
        let mut known = span.clone();
        if let Some((last, _)) = pairs.last().filter(|_| !is_complete) {
            match direction {
                Direction::Forward => known.end = crate::layout::successor(last),
                Direction::Backward => known.start = last.clone(),
            }
        }
        self.fill(known.clone(), pairs);
        known
    }

    fn cache(&mut self, key: Bytes, value: Option<Bytes>) {
        let bytes = RECORD_OVERHEAD + key.len() + value.as_ref().map_or(0, Bytes::len);
        self.records.entry(key).or_insert_with(|| {
            self.cached_bytes += bytes;
            Record { value, is_dirty: false }
        });
    }

    fn trim(&mut self) {
        if self.cached_bytes > CACHE_BYTES_MAX {
            self.records.retain(|_, record| record.is_dirty);
            self.complete = self
                .created
                .iter()
                .map(|span| (span.start.clone(), span.end.clone()))
                .collect();
            self.cached_bytes = 0;
        }
    }

    fn complete_around(&self, key: &Bytes) -> Option<Span> {
        let (start, end) = self.complete.range::<Bytes, _>(..=key).next_back()?;
        (key < end).then(|| Span::new(start.clone(), end.clone()))
    }

    /// Returns the complete part of `span` at which a scan starts, if there is one.
    fn complete_at(&self, span: &Span, direction: Direction) -> Option<Span> {
        let known = match direction {
            Direction::Forward => self.complete_around(&span.start)?,
            Direction::Backward => {
                let (start, end) = self.complete.range::<Bytes, _>(..&span.end).next_back()?;
                (span.end <= *end).then(|| Span::new(start.clone(), end.clone()))?
            }
        };
        Some(known.intersect(span))
    }

    fn mark_complete(&mut self, mut span: Span) {
        while let Some((start, end)) = self
            .complete
            .range::<Bytes, _>((Bound::Unbounded, Bound::Included(&span.end)))
            .next_back()
            && *end >= span.start
        {
            let start = start.clone();
            span = Span::new((&start).min(&span.start).clone(), end.max(&span.end).clone());
            self.complete.remove(&start);
        }
        self.complete.insert(span.start, span.end);
    }
}
