//! Storage in a Ferrite or TiKV cluster, through `client`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use base::{MonoTime, Ts, WallTime};
use bytes::Bytes;
use client::{ClientOptions, ErrorCode, Hint, Isolation, KeyRange, RawClient, ScanOptions, Snapshot, TxnClient, TxnOptions};
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::OnceCell;

use super::gather::Gatherer;
use super::{Pair, RecordMap, Storage, Transaction, stalls};
use crate::clock::{Clock, Reading};
use crate::error::{Abort, Error};
use crate::layout::{Direction, Span, successor};

/// A scan returns early when it has read this much.
const SCAN_BYTES_MAX: usize = 4 << 20;
/// Concurrent requests that delete raw records.
const RAW_REMOVALS_MAX: usize = 64;
/// Concurrent scans of the ranges that a commit validates.
const VALIDATED_SCANS_MAX: usize = 32;

/// Clients that connect on first use, on the runtime of the first caller.
pub(crate) struct Clients {
    endpoints: Vec<String>,
    options: ClientOptions,
    txn: OnceCell<TxnClient>,
    raw: OnceCell<RawClient>,
    gatherer: Gatherer,
}

/// Clients with a runtime of their own, so that threads can block on them.
pub(crate) struct Cluster {
    clients: Clients,
    clock: Clock,
    handle: Handle,
    /// `None` only while the cluster is dropped.
    runtime: Option<Runtime>,
}

struct ClusterTransaction {
    handle: Handle,
    client: TxnClient,
    /// `None` after the commit.
    inner: Option<client::Transaction>,
    id: u64,
    isolation: Isolation,
    /// The records that a pessimistic transaction locked at its start.
    locked: RecordMap,
    /// The records that were read at its start, until they are asked for.
    read_ahead: RecordMap,
    /// A pessimistic transaction takes its snapshot after its locks, so that elements match the heads that it has locked.
    snapshot: Option<Snapshot>,
    /// The average size of the records that the last scan returned.
    record_bytes: usize,
}

impl Clients {
    pub fn new(endpoints: Vec<String>, options: ClientOptions) -> Clients {
        Clients {
            endpoints,
            options,
            txn: OnceCell::new(),
            raw: OnceCell::new(),
            gatherer: Gatherer::default(),
        }
    }

    /// Reads the latest version of one record, without a timestamp from PD.
    pub async fn latest(&self, key: Bytes) -> Result<Option<Bytes>, Abort> {
        let (client, read) = (self.txn().await?, self.gatherer.begin());
        let batch_get = || {
            let snapshot = client.snapshot(Ts::MAX);
            move |keys: Vec<Bytes>| async move { snapshot.batch_get(keys).await.ok() }
        };
        match read.try_shared(&key, batch_get).await {
            Some(value) => Ok(value),
            // Boxed, so that it does not enlarge the future of every read.
            None => Ok(Box::pin(client.snapshot(Ts::MAX).get(key)).await?),
        }
    }

    /// Takes a timestamp and reads one record at it, as every transaction does.
    pub async fn probe(&self, key: Bytes) -> Result<(), Abort> {
        let client = self.txn().await?;
        client.snapshot(client.timestamp().await?).get(key).await?;
        Ok(())
    }

    async fn txn(&self) -> Result<&TxnClient, client::Error> {
        let connect = || Box::pin(TxnClient::connect(&self.endpoints, self.options.clone()));
        self.txn.get_or_try_init(connect).await
    }

    async fn raw(&self) -> Result<&RawClient, client::Error> {
        let connect = || Box::pin(RawClient::connect(&self.endpoints, self.options.clone()));
        self.raw.get_or_try_init(connect).await
    }
}

impl Cluster {
    pub fn new(clients: Clients) -> io::Result<Cluster> {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("redis-io").enable_all().build()?;
        Ok(Cluster {
            clients,
            clock: Clock::default(),
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    fn run<T>(&self, work: impl Future<Output = Result<T, client::Error>>) -> Result<T, Abort> {
        Ok(wait(&self.handle, work)?)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // The last owner can be a task, which must not wait for a runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Storage for Cluster {
    fn begin(&self, locks: &BTreeSet<Bytes>, isolation: Isolation, first_keys: &[Bytes]) -> Result<Box<dyn Transaction>, Abort> {
        if !self.clock.is_set() {
            self.set_clock()?;
        }
        self.run(async {
            let client = self.clients.txn().await?.with_isolation(isolation);
            let options = TxnOptions {
                pessimistic: !locks.is_empty(),
                // Every command of a transaction arrived before its start timestamp was taken. Any commit timestamp above
                // that therefore respects real time, and a second one from PD is unnecessary.
                causal: true,
                ..TxnOptions::default()
            };
            let (mut inner, mut read_ahead) = (client.begin(options.clone()), RecordMap::new());
            // A serializable transaction would validate these reads.
            if locks.is_empty() && isolation == Isolation::Snapshot && !first_keys.is_empty() {
                match inner.batch_get(first_keys.iter().cloned()).await {
                    Ok(found) => {
                        let absent = first_keys.iter().map(|key| (key.clone(), None));
                        read_ahead = absent
                            .chain(found.into_iter().map(|(key, value)| (key, Some(value))))
                            .collect();
                    }
                    Err(error) if may_be_too_large(&error) => inner = client.begin(options),
                    Err(error) => return Err(error),
                }
            }
            let mut locked: RecordMap = locks.iter().map(|key| (key.clone(), None)).collect();
            if !locks.is_empty() {
                let found = inner.batch_get_for_update(locks.iter().cloned()).await?;
                locked.extend(found.into_iter().map(|(key, value)| (key, Some(value))));
            }
            let start_ts = inner.start_ts().await?;
            Ok(Box::new(ClusterTransaction {
                handle: self.handle.clone(),
                snapshot: locks.is_empty().then(|| client.snapshot(start_ts)),
                client,
                inner: Some(inner),
                id: start_ts.0,
                isolation,
                locked,
                read_ahead,
                record_bytes: 0,
            }) as Box<dyn Transaction>)
        })
    }

    fn clock(&self) -> &Clock {
        &self.clock
    }

    fn set_clock(&self) -> Result<(), Abort> {
        let reading = self.run(async {
            let pd = self.clients.txn().await?.pd();
            let asked = MonoTime::now();
            let ts = pd.timestamp().await?;
            let (answered, local) = (MonoTime::now(), WallTime::now());
            // Only a later map has all the jumps before the timestamp.
            let time = pd.clock_map().await?.time_of(ts);
            Ok(Reading {
                time,
                asked,
                answered,
                local,
            })
        })?;
        self.clock.set(reading);
        Ok(())
    }

    fn latest(&self, keys: Vec<Bytes>) -> Result<Vec<Pair>, Abort> {
        self.run(async {
            let snapshot = self.clients.txn().await?.snapshot(Ts::MAX);
            get_in_parts(&keys, async |keys| snapshot.batch_get(keys).await).await
        })
    }

    fn raw_scan(&self, range: KeyRange, limit: usize) -> Result<(Vec<Pair>, bool), Abort> {
        let options = ScanOptions {
            limit,
            ..ScanOptions::default()
        };
        self.run(async { read_page(self.clients.raw().await?.scan(range, options), limit).await })
    }

    fn raw_remove(&self, records: Vec<Pair>) -> Result<(), Abort> {
        self.run(async {
            let client = self.clients.raw().await?;
            let remove = |(key, value): Pair| async move {
                match client.compare_and_swap(key.clone(), Some(value), None).await {
                    // TiKV cannot delete conditionally.
                    Err(client::Error::Refused { .. }) => client.delete(key).await,
                    swap => swap.map(drop),
                }
            };
            stream::iter(records)
                .map(Ok)
                .try_for_each_concurrent(RAW_REMOVALS_MAX, remove)
                .await
        })
    }
}

impl ClusterTransaction {
    fn snapshot(&mut self) -> Result<Snapshot, client::Error> {
        if let Some(snapshot) = &self.snapshot {
            return Ok(snapshot.clone());
        }
        let ts = wait(&self.handle, self.client.timestamp())?;
        Ok(self.snapshot.insert(self.client.snapshot(ts)).clone())
    }

    fn read_page(&mut self, span: &Span, options: ScanOptions) -> Result<(Vec<Pair>, bool), client::Error> {
        let pairs = self.snapshot()?.scan(span.start.clone()..span.end.clone(), options);
        wait(&self.handle, read_page(pairs, options.limit))
    }

    /// Returns the parts of `spans` around the locked records that were written between the start timestamp and their locks.
    ///
    /// The client validates a range since the start timestamp, so such a record would fail every attempt that has waited for its
    /// lock. It needs no validation: the snapshot is later than the lock, and the lock lasts until the commit.
    async fn around_late_writes(&self, spans: Vec<Span>) -> Result<Vec<Span>, client::Error> {
        let (start, mut parts) = (self.client.snapshot(Ts(self.id)), Vec::new());
        for mut span in spans {
            let locked = self.locked.range(span.start.clone()..span.end.clone());
            let keys = Vec::from_iter(locked.clone().map(|(key, _)| key.clone()));
            if !keys.is_empty() {
                let earlier = BTreeMap::from_iter(get_in_parts(&keys, async |keys| start.batch_get(keys).await).await?);
                for (key, _) in locked.filter(|(key, value)| earlier.get(*key) != value.as_ref()) {
                    parts.push(Span::new(std::mem::replace(&mut span.start, successor(key)), key.clone()));
                }
            }
            parts.push(span);
        }
        parts.retain(|part| !part.is_empty());
        Ok(parts)
    }

    /// Locks what a pessimistic transaction has not locked yet, and checks that what it read there is still current.
    async fn lock_rest(&self, inner: &mut client::Transaction, reads: &RecordMap, writes: &RecordMap) -> Result<(), Abort> {
        let rest = reads
            .keys()
            .chain(writes.keys())
            .filter(|key| !self.locked.contains_key(*key));
        let rest: BTreeSet<Bytes> = rest.cloned().collect();
        if !rest.iter().any(|key| reads.contains_key(key)) {
            return Ok(inner.lock_keys(rest).await?);
        }
        let found = inner.batch_get_for_update(rest.iter().cloned()).await?;
        let found: BTreeMap<Bytes, Bytes> = found.into_iter().collect();
        let has_changed = |key: &Bytes| reads.get(key).is_some_and(|read| read.as_ref() != found.get(key));
        rest.into_iter()
            .find(has_changed)
            .map_or(Ok(()), |key| Err(Abort::Conflict(Some(key))))
    }
}

impl Transaction for ClusterTransaction {
    fn id(&self) -> u64 {
        self.id
    }

    fn is_serializable(&self) -> bool {
        self.isolation == Isolation::Serializable
    }

    fn get(&mut self, mut keys: Vec<Bytes>) -> Result<Vec<Pair>, Abort> {
        let mut pairs = Vec::new();
        keys.retain(|key| {
            let Some(known) = self.locked.get(key).cloned().or_else(|| self.read_ahead.remove(key)) else {
                return true;
            };
            pairs.extend(known.map(|value| (key.clone(), value)));
            false
        });
        if !keys.is_empty() {
            let snapshot = self.snapshot()?;
            let read = get_in_parts(&keys, async |keys| snapshot.batch_get(keys).await);
            pairs.extend(wait(&self.handle, read)?);
        }
        Ok(pairs)
    }

    fn scan(&mut self, span: &Span, direction: Direction, limit: usize) -> Result<(Vec<Pair>, bool), Abort> {
        let options = ScanOptions {
            // The client does not know the size of the records before its first request.
            limit: limit.min(SCAN_BYTES_MAX.div_ceil(self.record_bytes.max(1))),
            reverse: direction == Direction::Backward,
            keys_only: false,
        };
        let (pairs, is_complete) = self.read_page(span, options)?;
        let bytes: usize = pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
        self.record_bytes = bytes / pairs.len().max(1);
        Ok((pairs, is_complete))
    }

    fn scan_each(&mut self, spans: &[(Span, usize)]) -> Result<Vec<(Vec<Pair>, bool)>, Abort> {
        let snapshot = self.snapshot()?;
        let scans = spans.iter().map(|(span, limit)| {
            let options = ScanOptions {
                limit: *limit,
                ..ScanOptions::default()
            };
            read_page(snapshot.scan(span.start.clone()..span.end.clone(), options), *limit)
        });
        Ok(wait(&self.handle, futures::future::try_join_all(scans))?)
    }

    fn scan_keys(&mut self, span: &Span, limit: usize) -> Result<(Vec<Pair>, bool), Abort> {
        let options = ScanOptions {
            limit,
            reverse: false,
            keys_only: true,
        };
        Ok(self.read_page(span, options)?)
    }

    fn validate(&mut self, spans: Vec<Span>) -> Result<(), Abort> {
        assert!(self.is_serializable(), "only a serializable transaction validates ranges");
        let (snapshot, start_ts) = (&self.snapshot()?, Ts(self.id));
        let inner = self.inner.as_ref().expect("the transaction has not committed");
        let options = ScanOptions {
            keys_only: true,
            ..ScanOptions::default()
        };
        let scan = |span: Span| async move {
            // The client validates the scans that went through its transaction.
            let records = count(inner.scan(span.start.clone()..span.end.clone(), options)).await?;
            // A later snapshot can have a record that exists neither at the start nor at the commit.
            if snapshot.ts() != start_ts && count(snapshot.scan(span.start..span.end, options)).await? != records {
                return Err(Abort::Conflict(None));
            }
            Ok(())
        };
        wait(&self.handle, async {
            let parts = stream::iter(self.around_late_writes(spans).await?);
            parts.map(Ok).try_for_each_concurrent(VALIDATED_SCANS_MAX, scan).await
        })
    }

    fn allow_almost_full(&mut self) {
        self.inner.iter_mut().for_each(client::Transaction::allow_almost_full);
    }

    fn commit(mut self: Box<Self>, reads: RecordMap, writes: RecordMap) -> Result<(), Abort> {
        let (is_pessimistic, is_read_only) = (!self.locked.is_empty(), writes.is_empty());
        // A pessimistic transaction commits even without writes, because only that proves that it kept its locks.
        if is_read_only && !is_pessimistic {
            return Ok(());
        }
        let mut inner = self.inner.take().expect("a transaction commits once");
        let outcome = wait(&self.handle, async {
            if is_pessimistic {
                self.lock_rest(&mut inner, &reads, &writes).await?;
            } else {
                inner
                    .lock_keys(reads.into_keys().filter(|key| !writes.contains_key(key)))
                    .await?;
            }
            for (key, value) in writes {
                match value {
                    Some(value) => inner.put(key, value).await?,
                    None => inner.delete(key).await?,
                }
            }
            inner.commit().await?;
            Ok(())
        });
        match outcome {
            Err(Abort::Failed(Error::Undetermined)) if is_read_only => Err(Abort::Conflict(None)),
            outcome => outcome,
        }
    }
}

impl Drop for ClusterTransaction {
    fn drop(&mut self) {
        // The client releases locks in a task.
        let _runtime = self.handle.enter();
        self.inner = None;
    }
}

fn wait<T>(handle: &Handle, request: impl Future<Output = T>) -> T {
    stalls::measure(|| handle.block_on(request))
}

/// Reads `keys` with `get`, in smaller parts if their values exceed the size limit of one response.
async fn get_in_parts(
    keys: &[Bytes],
    get: impl AsyncFn(Vec<Bytes>) -> Result<Vec<Pair>, client::Error>,
) -> Result<Vec<Pair>, client::Error> {
    let (mut parts, mut pairs) = (vec![keys], Vec::new());
    while let Some(part) = parts.pop() {
        match get(part.to_vec()).await {
            Ok(found) => pairs.extend(found),
            Err(error) if part.len() > 1 && may_be_too_large(&error) => {
                parts.extend(part.chunks(part.len().div_ceil(2)));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(pairs)
}

fn may_be_too_large(error: &client::Error) -> bool {
    matches!(error.hint(), Hint::Refused | Hint::RetryTransaction)
}

async fn count(pairs: BoxStream<'static, Result<Pair, client::Error>>) -> Result<usize, client::Error> {
    pairs.try_fold(0, async |count, _| Ok(count + 1)).await
}

/// Reads up to `limit` pairs. After [`SCAN_BYTES_MAX`], it takes only those that have already arrived.
async fn read_page(
    mut stream: BoxStream<'static, Result<Pair, client::Error>>,
    limit: usize,
) -> Result<(Vec<Pair>, bool), client::Error> {
    let (mut pairs, mut bytes) = (Vec::new(), 0);
    while pairs.len() < limit {
        let next = match stream.try_next().now_or_never() {
            Some(next) => next,
            None if bytes < SCAN_BYTES_MAX => stream.try_next().await,
            None => break,
        };
        let Some((key, value)) = next? else {
            return Ok((pairs, true));
        };
        bytes += key.len() + value.len();
        pairs.push((key, value));
    }
    Ok((pairs, false))
}

impl From<client::Error> for Abort {
    fn from(error: client::Error) -> Abort {
        let text = || base::log::chain(&error).to_string();
        match (&error, error.hint()) {
            (_, Hint::Undetermined) => Error::Undetermined.into(),
            _ if error.last_code() == Some(ErrorCode::NoTransactions) => Error::NoTransactions.into(),
            _ if error.last_code() == Some(ErrorCode::StoreFailure) => Error::Unavailable(text()).into(),
            _ if error.code() == ErrorCode::Closed => Error::Closed(text()).into(),
            _ if error.code() == ErrorCode::NoGrant => Error::Rejected(text()).into(),
            (client::Error::WriteConflict { key, .. } | client::Error::Deadlock { key, .. }, _) => {
                Abort::Conflict(Some(key.clone()))
            }
            // The lock of a proxy that crashed can outlast the deadline of one call.
            (client::Error::DeadlineExceeded { last: Some(last), .. }, _) if matches!(**last, client::Error::Locked { .. }) => {
                Abort::Conflict(None)
            }
            (_, Hint::RetryTransaction) => Abort::Conflict(None),
            (_, Hint::Refused) => Error::Rejected(text()).into(),
            (_, Hint::Retry | Hint::Configuration) => Error::Unavailable(text()).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_error_names_its_cause() {
        let full = client::Error::Region {
            region: 2,
            message: "the store's disk is full".into(),
        };
        let timed_out = client::Error::DeadlineExceeded {
            deadline: Duration::from_secs(2),
            attempts: 7,
            last: Some(full.into()),
        };
        let text = "timed out after 2s and 7 attempts: region 2: the store's disk is full";
        assert_eq!(Abort::from(timed_out), Error::Unavailable(text.into()).into());
    }

    #[test]
    fn a_failure_of_the_store_is_not_retried_as_a_conflict() {
        let failed = client::Error::Aborted {
            start_ts: Ts(1),
            code: ErrorCode::StoreFailure,
            message: "storage engine failed".into(),
        };
        assert!(matches!(Abort::from(failed), Abort::Failed(Error::Unavailable(_))));
    }

    #[tokio::test]
    async fn a_page_keeps_all_pairs_that_have_arrived() {
        let pair = || Ok((Bytes::new(), Bytes::from(vec![0; 1 << 20])));
        let arrived = stream::repeat_with(pair).take(10).chain(stream::pending());
        let (pairs, is_complete) = read_page(arrived.boxed(), 100).await.expect("reads");
        assert_eq!((pairs.len(), is_complete), (10, false));
    }
}
