//! Reads a key range of a cluster in chunks.

use std::time::Duration;

use backup::Progress;
use base::{Ts, WallTime};
use bytes::Bytes;
use client::{KeyRange, ScanOptions, Ttl};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt};

use super::cuts::Cuts;
use super::{Chunk, Client, Context, Dataset, Error, Notice, Notify, Record, Result, Totals};
use crate::gc_hold::{GcHold, is_denial};

/// TiKV's raw scans return no TTLs. Each key then takes one more request.
const TTL_REQUESTS_IN_FLIGHT: usize = 256;

/// Whether to read the TTL of each raw key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TtlPolicy {
    Keep,
    Drop,
}

pub(crate) struct Source<'a> {
    pub cluster: &'a Dataset,
    /// The snapshot of transactional data. Raw reads ignore it.
    pub ts: Ts,
    /// Whether to request the TTLs of raw keys. Transactional keys always come with their expiry.
    pub reads_ttl: bool,
}

impl Source<'_> {
    /// Reads the cluster as of now.
    pub async fn new(cluster: &Dataset, policy: Option<TtlPolicy>) -> Result<Source<'_>> {
        Ok(Source {
            cluster,
            reads_ttl: reads_ttl(cluster.supports_ttl().await?, policy)?,
            ts: cluster.pd().timestamp().await?,
        })
    }

    /// Runs `work` while GC spares the snapshot, and fails if GC has passed it. The hold lasts until [`Source::release`], or for
    /// `ttl` after the work.
    pub async fn protect<T>(&self, job: &str, ttl: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
        let work = Box::pin(work);
        let Some(hold) = self.gc_hold(job) else { return work.await };
        match hold.set(self.ts, ttl).await {
            // A tenant without a keyspace may not hold GC. The stores reject its reads once GC has passed the snapshot.
            Err(error) if is_denial(&error) && self.cluster.keyspace_id.is_none() => return work.await,
            Err(backup::Error::Collected(reason)) => return Err(Error::SnapshotCollected { reason }),
            held => held.context("set a service safe point")?,
        }
        hold.during(self.ts, ttl, work).await.map_err(|error| match error {
            Error::Job(backup::Error::Collected(reason)) => Error::SnapshotCollected { reason },
            other => other,
        })
    }

    pub async fn release(&self, job: &str) {
        if let Some(hold) = self.gc_hold(job) {
            hold.release_or_expire().await;
        }
    }

    /// Raw data has no snapshot.
    fn gc_hold(&self, job: &str) -> Option<GcHold<'_>> {
        let name = format!("ferrite-{job}-{}", self.ts.0);
        self.cluster.is_txn().then(|| self.cluster.gc_hold(name))
    }

    /// The records have no `ttl`.
    pub fn scan(&self, range: KeyRange) -> BoxStream<'static, Result<Record, client::Error>> {
        let options = ScanOptions::default();
        match &self.cluster.client {
            Client::Raw(client) => {
                let pairs = client.scan(range, options);
                pairs.map_ok(|(key, value)| Record::new(key, value)).boxed()
            }
            Client::Txn(client) => {
                let entries = client.snapshot(self.ts).scan_entries(range, options);
                entries.map_ok(Record::from).boxed()
            }
        }
    }

    /// Returns the time by which the snapshot's transactional keys have expired.
    pub async fn time(&self) -> Result<WallTime, client::Error> {
        Ok(self.cluster.expiry_clock().await?.time_of(self.ts))
    }

    /// Returns the TTL of a raw key that a scan returned, or `None` if the key has disappeared since.
    pub async fn ttl(&self, key: &Bytes) -> Result<Option<Ttl>, client::Error> {
        match &self.cluster.client {
            Client::Raw(client) if self.reads_ttl => client.ttl(key.clone()).await,
            _ => Ok(Some(Ttl::Forever)),
        }
    }

    /// Passes the records of `range` to `write`, in key order and in chunks that are not empty. Reports its
    /// progress if there is a `notify`.
    pub async fn copy(
        &self,
        notify: Option<Notify<'_>>,
        range: KeyRange,
        mut write: impl AsyncFnMut(&[Record]) -> Result<()>,
    ) -> Result<Totals> {
        let mut progress = match notify {
            Some(notify) => Some(RangeProgress::start("copy", self.cluster, &range, notify).await?),
            None => None,
        };
        let (pairs, lacks_ttls) = match &self.cluster.client {
            Client::Raw(client) if self.reads_ttl && !self.cluster.pd().is_tikv() => {
                let pairs = client.scan_with_ttls(range);
                (
                    pairs
                        .map_ok(|((key, value), ttl)| with_ttl(Record::new(key, value), ttl))
                        .boxed(),
                    false,
                )
            }
            _ => (self.scan(range), self.reads_ttl),
        };
        let (mut pairs, mut totals) = (pairs.fuse(), Totals::default());
        let mut chunk = self.read_chunk(&mut pairs, lacks_ttls).await?;
        while let Some(last) = chunk.records.last() {
            let (written, next) = futures::join!(write(&chunk.records), self.read_chunk(&mut pairs, lacks_ttls));
            written?;
            totals.add(&chunk);
            if let Some(progress) = &mut progress {
                progress.advance(&last.key, chunk.bytes);
            }
            chunk = next?;
        }
        if let Some(progress) = progress {
            progress.finish();
        }
        Ok(totals)
    }

    /// Returns an empty chunk only at the end of the scan.
    async fn read_chunk(
        &self,
        pairs: &mut (impl Stream<Item = Result<Record, client::Error>> + Unpin),
        lacks_ttls: bool,
    ) -> Result<Chunk> {
        loop {
            let mut chunk = Chunk::default();
            while !chunk.is_full()
                && let Some(record) = pairs.try_next().await?
            {
                chunk.push(record);
            }
            if chunk.records.iter().any(|record| record.expires_at.is_some()) {
                let now = self.time().await?.seconds();
                let left = |ms: u64| Duration::from_secs(ms.div_ceil(1000).saturating_sub(now).max(1));
                chunk
                    .records
                    .iter_mut()
                    .for_each(|record| record.ttl = record.expires_at.ms().map(left));
            }
            if !lacks_ttls || chunk.records.is_empty() {
                return Ok(chunk);
            }
            let live = self.add_ttls(chunk).await?;
            if !live.records.is_empty() {
                return Ok(live);
            }
        }
    }

    async fn add_ttls(&self, chunk: Chunk) -> Result<Chunk> {
        let requests = futures::stream::iter(chunk.records).map(|record| async { (self.ttl(&record.key).await, record) });
        let (mut responses, mut live) = (requests.buffered(TTL_REQUESTS_IN_FLIGHT), Chunk::default());
        while let Some((ttl, record)) = responses.next().await {
            if let Some(ttl) = ttl? {
                live.push(with_ttl(record, ttl));
            }
        }
        Ok(live)
    }
}

fn with_ttl(record: Record, ttl: Ttl) -> Record {
    let ttl = match ttl {
        Ttl::Forever => None,
        Ttl::Left(ttl) => Some(ttl),
    };
    Record { ttl, ..record }
}

/// Decides whether to request TTLs. Probing is not an option: TiKV panics on a TTL request unless TTLs are enabled.
fn reads_ttl(is_supported: Option<bool>, policy: Option<TtlPolicy>) -> Result<bool> {
    match (is_supported, policy) {
        (Some(false), _) | (_, Some(TtlPolicy::Drop)) => Ok(false),
        (Some(true), _) | (_, Some(TtlPolicy::Keep)) => Ok(true),
        (None, None) => Err(Error::UnknownTtlSupport),
    }
}

/// The progress of a scan, estimated from the number of regions that it has passed.
pub(crate) struct RangeProgress<'a> {
    cluster: &'a Dataset,
    cuts: Cuts,
    progress: Progress,
    notify: Notify<'a>,
}

impl<'a> RangeProgress<'a> {
    pub async fn start(
        phase: &'static str,
        cluster: &'a Dataset,
        range: &KeyRange,
        notify: Notify<'a>,
    ) -> Result<RangeProgress<'a>> {
        Ok(RangeProgress::new(phase, cluster, Cuts::read(cluster, range).await?, notify))
    }

    pub fn new(phase: &'static str, cluster: &'a Dataset, cuts: Cuts, notify: Notify<'a>) -> RangeProgress<'a> {
        // A single region gives no estimate, so only the size and the rate are shown.
        let regions = if cuts.regions() == 1 { 0 } else { cuts.regions() };
        let progress = Progress {
            total: regions,
            ..Progress::phase(phase)
        };
        let started = RangeProgress {
            cluster,
            cuts,
            progress,
            notify,
        };
        started.report();
        started
    }

    pub fn advance(&mut self, key: &Bytes, bytes: usize) {
        self.progress.bytes += bytes as u64;
        self.progress.done = self.cuts.regions_before(key);
        self.report();
    }

    pub fn finish(mut self) {
        self.progress.done = self.progress.total;
        self.report();
    }

    fn report(&self) {
        let (is_txn, progress) = (self.cluster.is_txn(), self.progress);
        (self.notify)(Notice::Scanning { is_txn, progress });
    }
}

impl Drop for RangeProgress<'_> {
    fn drop(&mut self) {
        let is_txn = self.cluster.is_txn();
        (self.notify)(Notice::ScanEnded { is_txn });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_ttl_support_requires_a_choice() {
        assert!(reads_ttl(None, None).is_err());
        assert!(reads_ttl(None, Some(TtlPolicy::Keep)).unwrap());
        assert!(!reads_ttl(None, Some(TtlPolicy::Drop)).unwrap());
        assert!(!reads_ttl(Some(false), Some(TtlPolicy::Keep)).unwrap());
    }
}
