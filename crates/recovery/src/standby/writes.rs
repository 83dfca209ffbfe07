//! [`Writes`]: puts and deletes for the target, from a feed or from the difference between two ranges.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use client::KeyRange;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};

use crate::lease::Lease;
use crate::transfer::cuts::Cuts;
use crate::transfer::source::{RangeProgress, Source};
use crate::transfer::{CHUNK_BYTES_MAX, CHUNK_RECORDS_MAX, Client, Dataset, Notify, Record, Result, target};

/// A copy reads this many slices at once, so that the distance to the source does not set its speed. Each holds two chunks and
/// two pages, or about 10 MiB.
const SLICES_AT_ONCE: usize = 8;

/// A buffer in which the last write of a key wins. It is written whenever it is full.
pub struct Writes<'a> {
    to: &'a Dataset,
    lease: Option<&'a Lease<'a>>,
    /// `None` is a delete.
    pending: BTreeMap<Bytes, Option<Record>>,
    bytes: usize,
}

/// The target's pairs in a range, with one pair of lookahead.
struct Existing {
    pairs: BoxStream<'static, Result<Record, client::Error>>,
    head: Option<Record>,
}

impl<'a> Writes<'a> {
    pub fn new(to: &'a Dataset, lease: Option<&'a Lease<'a>>) -> Writes<'a> {
        Writes {
            to,
            lease,
            pending: BTreeMap::new(),
            bytes: 0,
        }
    }

    pub async fn put(&mut self, record: Record) -> Result<()> {
        self.add(record.key.clone(), Some(record)).await
    }

    pub async fn delete(&mut self, key: Bytes) -> Result<()> {
        self.add(key, None).await
    }

    pub async fn flush(&mut self) -> Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let (mut puts, mut deletes) = (Vec::new(), Vec::new());
        for (key, record) in std::mem::take(&mut self.pending) {
            match record {
                Some(record) => puts.push(record),
                None => deletes.push(key),
            }
        }
        self.bytes = 0;
        target::write_fenced(self.to, self.lease, &puts, deletes).await
    }

    /// Deletes a range. Transactional keys are deleted one by one, which keeps their history.
    pub async fn clear(&mut self, range: KeyRange) -> Result<()> {
        self.flush().await?;
        if let Client::Raw(client) = &self.to.client {
            return target::within_lease(self.lease, client.delete_range(range)).await;
        }
        let mut existing = Existing::scan(self.to, range).await?;
        self.delete_before(&mut existing, None).await?;
        self.flush().await
    }

    /// Makes a range equal to the source's, and writes only what differs. Calls `on_progress` with a key below which it is done.
    /// Nothing that was read from the source is written before `check` has passed.
    pub async fn copy(
        &mut self,
        source: &Source<'_>,
        range: KeyRange,
        notify: Option<Notify<'_>>,
        check: impl AsyncFn() -> Result<()>,
        on_progress: impl Fn(&Bytes),
    ) -> Result<()> {
        self.flush().await?;
        let cuts = Cuts::read(source.cluster, &range).await?;
        let slices = cuts.slices();
        let progress = RefCell::new(notify.map(|notify| RangeProgress::new("copy", source.cluster, cuts, notify)));
        // How far each unfinished slice has come.
        let positions = RefCell::new(BTreeMap::from_iter(
            slices.iter().map(|slice| slice.start.clone()).enumerate(),
        ));
        let report = |bytes: usize| {
            let Some(key) = positions.borrow().values().next().cloned() else {
                return;
            };
            on_progress(&key);
            if let Some(progress) = progress.borrow_mut().as_mut() {
                progress.advance(&key, bytes);
            }
        };
        let (to, lease) = (self.to, self.lease);
        let copy_slice = async |index: usize, slice: KeyRange| {
            let on_chunk = |last: &Bytes, bytes: usize| {
                positions.borrow_mut().insert(index, last.clone());
                report(bytes);
            };
            Writes::new(to, lease).copy_slice(source, slice, &check, on_chunk).await?;
            positions.borrow_mut().remove(&index);
            report(0);
            Result::<()>::Ok(())
        };
        let copies = stream::iter(slices)
            .enumerate()
            .map(|(index, slice)| copy_slice(index, slice));
        copies.buffer_unordered(SLICES_AT_ONCE).try_collect::<()>().await?;
        if let Some(progress) = progress.take() {
            progress.finish();
        }
        Ok(())
    }

    /// Calls `on_chunk` with the last key and the size of each chunk that is done.
    async fn copy_slice(
        &mut self,
        source: &Source<'_>,
        range: KeyRange,
        check: impl AsyncFn() -> Result<()>,
        on_chunk: impl Fn(&Bytes, usize),
    ) -> Result<()> {
        let mut existing = Existing::scan(self.to, range.clone()).await?;
        // The target's scan does not show raw TTLs, so equal values prove nothing if there can be any.
        let compares = !source.reads_ttl;
        let write = async |records: &[Record]| {
            check().await?;
            for record in records {
                self.delete_before(&mut existing, Some(&record.key)).await?;
                let old = existing.next_if(|key| *key == record.key).await?;
                let is_equal = |old: Record| old.value == record.value && old.expires_at == record.expires_at;
                if !(compares && old.is_some_and(is_equal)) {
                    self.put(record.clone()).await?;
                }
            }
            self.flush().await?;
            if let Some(last) = records.last() {
                on_chunk(&last.key, records.iter().map(Record::size).sum());
            }
            Ok(())
        };
        source.copy(None, range, write).await?;
        check().await?;
        self.delete_before(&mut existing, None).await?;
        self.flush().await
    }

    async fn delete_before(&mut self, existing: &mut Existing, end: Option<&Bytes>) -> Result<()> {
        while let Some(Record { key, .. }) = existing.next_if(|key| end.is_none_or(|end| key < end)).await? {
            self.delete(key).await?;
        }
        Ok(())
    }

    async fn add(&mut self, key: Bytes, record: Option<Record>) -> Result<()> {
        self.bytes += record.as_ref().map_or(key.len(), Record::size);
        self.pending.insert(key, record);
        if self.bytes >= CHUNK_BYTES_MAX || self.pending.len() >= CHUNK_RECORDS_MAX {
            self.flush().await?;
        }
        Ok(())
    }
}

impl Existing {
    async fn scan(cluster: &Dataset, range: KeyRange) -> Result<Existing> {
        let now = Source {
            cluster,
            ts: cluster.pd().timestamp().await?,
            reads_ttl: false,
        };
        let mut pairs = now.scan(range).fuse().boxed();
        let head = pairs.try_next().await?;
        Ok(Existing { pairs, head })
    }

    async fn next_if(&mut self, accept: impl Fn(&Bytes) -> bool) -> Result<Option<Record>> {
        let taken = self.head.take_if(|record| accept(&record.key));
        if taken.is_some() {
            self.head = self.pairs.try_next().await?;
        }
        Ok(taken)
    }
}
