//! The raw API: single keys and ranges, without transactions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use proto::kvrpcpb;

use crate::cache::Region;
use crate::call::Call;
use crate::keys::{KeyRange, Mode, Pair, min_end};
use crate::pd::Pd;
use crate::request::{Effect, Request};
use crate::route::Router;
use crate::scan::{self, Cursor, Page, Pages, ScanOptions, is_empty};
use crate::watch::{Change, ChangeKind, Closer, HubSlot, Puts, Source};
use crate::{ClientOptions, Error, Metrics, ReadFrom, Watch, WatchError, WatchOptions};

/// A client of the raw key-value API. Clones share connections and the region cache.
///
/// The deadline applies to each call, and to each page of a scan. All clients see the writes to a key in the same order.
/// Batches are not atomic.
#[derive(Clone)]
pub struct RawClient {
    router: Arc<Router>,
    /// The time limit for each call.
    deadline: Duration,
    /// The replicas that serve gets and scans.
    from: ReadFrom,
    watches: Arc<HubSlot>,
    closer: Closer,
}

/// Outcome of [`RawClient::compare_and_swap`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Swap {
    /// True if the value matched and was replaced.
    pub done: bool,
    /// The value before the call, whether or not it matched.
    pub previous: Option<Bytes>,
}

/// A key's remaining time to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    Forever,
    /// Whole seconds.
    Left(Duration),
}

/// A checksum of the pairs in a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The XOR of each pair's CRC-64.
    pub crc64_xor: u64,
    pub pairs: u64,
    /// The total size of keys and values, including the four-byte key prefix in API V2.
    pub bytes: u64,
}

impl RawClient {
    /// Connects through any of the placement driver's `endpoints`, `host:port` or `http://host:port`.
    pub async fn connect(endpoints: &[impl AsRef<str>], options: ClientOptions) -> Result<RawClient, Error> {
        Ok(RawClient {
            deadline: options.deadline,
            from: ReadFrom::Leader,
            watches: Arc::default(),
            closer: Closer::default(),
            router: Arc::new(Router::connect(endpoints, options, Mode::Raw).await?),
        })
    }

    /// Connects to all keyspaces of API V2, for a standby. Keys include their prefix.
    #[doc(hidden)]
    pub async fn connect_to_all_keyspaces(endpoints: &[impl AsRef<str>], options: ClientOptions) -> Result<RawClient, Error> {
        let mut client = RawClient::connect(endpoints, options).await?;
        let router = Arc::get_mut(&mut client.router).expect("it is new");
        router.form = crate::keys::KeyForm::Prefixed(b'r');
        Ok(client)
    }

    /// Returns a clone with a different deadline.
    pub fn with_deadline(&self, deadline: Duration) -> RawClient {
        RawClient {
            deadline,
            closer: self.closer.derive(),
            ..self.clone()
        }
    }

    /// Returns a clone that spreads gets and scans over all replicas. Follower reads are as fresh as leader reads, but add a
    /// round trip from the follower to the leader.
    pub fn with_replica_reads(&self) -> RawClient {
        RawClient {
            from: ReadFrom::Replica,
            closer: self.closer.derive(),
            ..self.clone()
        }
    }

    /// Loads up to `regions_max` regions of a range into the region cache and returns their number.
    pub async fn warm_up(&self, range: impl Into<KeyRange>, regions_max: usize) -> Result<usize, Error> {
        self.router.warm_up(&mut self.begin(), range.into(), regions_max).await
    }

    /// Returns request, latency, retry and region cache metrics.
    pub fn metrics(&self) -> Metrics {
        self.router.pd.metrics()
    }

    /// The placement driver of the cluster.
    pub fn pd(&self) -> &Pd {
        &self.router.pd
    }

    /// Encodes `key` as a region boundary.
    pub fn border(&self, key: impl Into<Bytes>) -> Bytes {
        self.router.form.boundary(&self.router.form.wire(key.into()))
    }

    /// Returns the value of `key`, or `None` if it does not exist.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        let key = self.router.form.wire(key.into());
        let response = self
            .router
            .single(
                &mut self.begin(),
                &key,
                kvrpcpb::RawGetRequest {
                    context: Some(self.from.context().into()),
                    key: key.clone(),
                    ..Default::default()
                },
            )
            .await?;
        Ok((!response.not_found).then_some(response.value))
    }

    /// Sets `key` to `value`.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<(), Error> {
        self.put_seconds(key.into(), value.into(), 0).await
    }

    /// Sets `key` to `value` with a TTL, rounded up to whole seconds. Requires API V1TTL or V2.
    pub async fn put_with_ttl(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) -> Result<(), Error> {
        self.put_seconds(key.into(), value.into(), whole_seconds(ttl)).await
    }

    async fn put_seconds(&self, key: Bytes, value: Bytes, ttl: u64) -> Result<(), Error> {
        let key = self.router.form.wire(key);
        let request = kvrpcpb::RawPutRequest {
            key: key.clone(),
            value,
            ttl,
            ..Default::default()
        };
        self.router.single(&mut self.begin(), &key, request).await.map(drop)
    }

    /// Deletes `key` if it exists.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<(), Error> {
        let key = self.router.form.wire(key.into());
        let request = kvrpcpb::RawDeleteRequest {
            key: key.clone(),
            ..Default::default()
        };
        self.router.single(&mut self.begin(), &key, request).await.map(drop)
    }

    /// Returns the pairs that exist, in key order.
    pub async fn batch_get(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<Vec<Pair>, Error> {
        let make = |keys: &[Bytes]| kvrpcpb::RawBatchGetRequest {
            context: Some(self.from.context().into()),
            keys: keys.to_vec(),
            ..Default::default()
        };
        let mut call = self.begin();
        let keys = self.wire_keys(keys);
        let responses = self.router.many(&mut call, keys, |key| (key, key.len()), make).await?;
        let mut pairs = self
            .router
            .user_pairs(responses.into_iter().flat_map(|(_, response)| response.pairs))?;
        pairs.sort();
        pairs.dedup_by(|a, b| a.0 == b.0);
        Ok(pairs)
    }

    /// Sets all `pairs`. If a key repeats, its last value wins.
    pub async fn batch_put(&self, pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>) -> Result<(), Error> {
        self.batch_put_seconds(pairs, Vec::new()).await
    }

    /// Sets all `pairs` with a TTL, rounded up to whole seconds. Requires API V1TTL or V2.
    pub async fn batch_put_with_ttl(
        &self,
        pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
        ttl: Duration,
    ) -> Result<(), Error> {
        self.batch_put_seconds(pairs, vec![whole_seconds(ttl)]).await
    }

    /// Sets each key to its value with its own TTL, rounded up to whole seconds. If a key repeats, its last entry wins. A TTL
    /// other than `None` requires API V1TTL or V2.
    pub async fn batch_put_with_ttls(
        &self,
        entries: impl IntoIterator<Item = (Bytes, Bytes, Option<Duration>)>,
    ) -> Result<(), Error> {
        type Entry = (Bytes, (Bytes, u64));
        let mut last = BTreeMap::new();
        for (key, value, ttl) in entries {
            last.insert(self.router.form.wire(key), (value, ttl.map_or(0, whole_seconds)));
        }
        let pair = |(key, (value, _)): &Entry| kvrpcpb::KvPair {
            key: key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        let make = |entries: &[Entry]| kvrpcpb::RawBatchPutRequest {
            pairs: entries.iter().map(pair).collect(),
            ttls: entries.iter().map(|(_, (_, ttl))| *ttl).collect(),
            ..Default::default()
        };
        let (mut call, entries) = (self.begin(), Vec::from_iter(last));
        self.router
            .many(&mut call, entries, |(key, (value, _))| (key, key.len() + value.len()), make)
            .await
            .map(drop)
    }

    async fn batch_put_seconds(
        &self,
        pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
        ttls: Vec<u64>,
    ) -> Result<(), Error> {
        let form = &self.router.form;
        let wire = pairs.into_iter().map(|(key, value)| (form.wire(key.into()), value.into()));
        // Keep only the last value of each key. Batches run concurrently, so an earlier value could otherwise be applied last.
        let last: BTreeMap<Bytes, Bytes> = wire.collect();
        let pairs = last
            .into_iter()
            .map(|(key, value)| kvrpcpb::KvPair {
                key,
                value,
                ..Default::default()
            })
            .collect();
        let size = |pair: &kvrpcpb::KvPair| pair.key.len() + pair.value.len();
        let make = |pairs: &[kvrpcpb::KvPair]| kvrpcpb::RawBatchPutRequest {
            pairs: pairs.to_vec(),
            ttls: ttls.clone(),
            // Older TiKV stores read this one.
            ttl: ttls.first().copied().unwrap_or(0),
            ..Default::default()
        };
        let mut call = self.begin();
        self.router
            .many(&mut call, pairs, |pair| (&pair.key, size(pair)), make)
            .await
            .map(drop)
    }

    /// Deletes all `keys` that exist.
    pub async fn batch_delete(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Result<(), Error> {
        let make = |keys: &[Bytes]| kvrpcpb::RawBatchDeleteRequest {
            keys: keys.to_vec(),
            ..Default::default()
        };
        self.router
            .many(&mut self.begin(), self.wire_keys(keys), |key| (key, key.len()), make)
            .await
            .map(drop)
    }

    /// Sets `key` to `new` if its value equals `expected`. In both arguments, `None` means that the key is absent.
    ///
    /// The call is atomic with respect to other compare-and-swaps of the key, and to writes that the store serializes with
    /// them. It is never retried after an unknown outcome. TiKV cannot delete a key this way, which gives
    /// [`Error::Refused`].
    pub async fn compare_and_swap(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<Swap, Error> {
        self.swap_seconds(key.into(), expected, new, 0).await
    }

    /// Like [`RawClient::compare_and_swap`], and gives the new value a TTL, rounded up to whole seconds. Requires API V1TTL or
    /// V2.
    pub async fn compare_and_swap_with_ttl(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        new: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Swap, Error> {
        self.swap_seconds(key.into(), expected, Some(new.into()), whole_seconds(ttl))
            .await
    }

    async fn swap_seconds(&self, key: Bytes, expected: Option<Bytes>, new: Option<Bytes>, ttl: u64) -> Result<Swap, Error> {
        let key = self.router.form.wire(key);
        let mut call = self.begin();
        // TiKV ignores `delete`, and would store an empty value.
        call.for_ferrite = new.is_none();
        let request = kvrpcpb::RawCasRequest {
            key: key.clone(),
            delete: new.is_none(),
            value: new.unwrap_or_default(),
            previous_not_exist: expected.is_none(),
            previous_value: expected.unwrap_or_default(),
            ttl,
            ..Default::default()
        };
        let response = self.router.single(&mut call, &key, request).await?;
        Ok(Swap {
            done: response.succeed,
            previous: (!response.previous_not_exist).then_some(response.previous_value),
        })
    }

    /// Returns the remaining TTL of `key`, or `None` if it does not exist.
    pub async fn ttl(&self, key: impl Into<Bytes>) -> Result<Option<Ttl>, Error> {
        let key = self.router.form.wire(key.into());
        let response = self
            .router
            .single(
                &mut self.begin(),
                &key,
                kvrpcpb::RawGetKeyTtlRequest {
                    key: key.clone(),
                    ..Default::default()
                },
            )
            .await?;
        Ok((!response.not_found).then(|| ttl_of(response.ttl)))
    }

    /// Streams the pairs of a range in order. The scan is not a snapshot: each page sees the writes that completed before it
    /// was read.
    pub fn scan(&self, range: impl Into<KeyRange>, options: ScanOptions) -> BoxStream<'static, Result<Pair, Error>> {
        let cursor = Cursor::new(self.router.form.wire_range(range.into()), options);
        scan::pairs(self.clone(), cursor)
    }

    /// Like [`RawClient::scan`], with each pair's TTL. TiKV reports [`Ttl::Forever`] for all of them.
    #[doc(hidden)]
    pub fn scan_with_ttls(&self, range: KeyRange) -> BoxStream<'static, Result<(Pair, Ttl), Error>> {
        let cursor = Cursor::new(self.router.form.wire_range(range), ScanOptions::default());
        scan::pairs(self.clone(), cursor)
    }

    /// Deletes a range one region at a time. A failure after part of it was deleted is [`Error::Undetermined`].
    pub async fn delete_range(&self, range: impl Into<KeyRange>) -> Result<(), Error> {
        let make = |part: KeyRange| kvrpcpb::RawDeleteRangeRequest {
            start_key: part.start,
            end_key: part.end,
            ..Default::default()
        };
        self.each_region(range.into(), make, drop).await
    }

    /// Computes a checksum of the pairs in a range.
    pub async fn checksum(&self, range: impl Into<KeyRange>) -> Result<Checksum, Error> {
        let make = |part: KeyRange| kvrpcpb::RawChecksumRequest {
            algorithm: kvrpcpb::ChecksumAlgorithm::Crc64Xor.into(),
            ranges: vec![kvrpcpb::KeyRange {
                start_key: part.start,
                end_key: part.end,
            }],
            ..Default::default()
        };
        let mut sum = Checksum::default();
        let add = |response: kvrpcpb::RawChecksumResponse| {
            sum.crc64_xor ^= response.checksum;
            sum.pairs += response.total_kvs;
            sum.bytes += response.total_bytes;
        };
        self.each_region(range.into(), make, add).await?;
        Ok(sum)
    }

    /// Watches a range for changes. `ferrite ctl feed enable` must have been run for it. See [`Watch`] for the guarantees.
    pub async fn watch(&self, range: impl Into<KeyRange>, options: WatchOptions) -> Result<Watch, WatchError> {
        Watch::open(Arc::new(self.clone()), self.deadline, range.into(), options).await
    }

    /// Ends the watches of this client, and drops it. Other clones stay usable, and the connections close with the last of them.
    /// On a handle from a `with_` method, this ends only that handle's watches.
    pub fn close(self) {
        self.closer.close();
    }

    /// For Ferrite's own tools: declares the watches of this client and its clones to be those of `follower`. Breaks in
    /// history then do not end them, so the caller must handle `Watch::breaks` after each batch.
    #[doc(hidden)]
    pub fn watch_as(&self, follower: proto::cdcpb::Follower) {
        *self.watches.follower.lock() = follower;
    }

    /// For Ferrite's own tools: the requests of this client and its clones yield to others in a busy store.
    #[doc(hidden)]
    pub fn set_low_priority(&self) {
        self.router.is_background.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// For Ferrite's own tools: lets this client and its clones read `range` although a switchover has fenced it. Returns the time
    /// of its last state, or `None` if the keys are a primary. Fails for a standby, whose raw keys have no snapshot.
    #[doc(hidden)]
    pub async fn accept_stale(&self, range: KeyRange) -> Result<Option<base::WallTime>, Error> {
        let (_, time) = self.router.recovery_point(&mut self.router.begin(), true, range).await?;
        if time.is_some() {
            self.read_recovery_points();
        }
        Ok(time)
    }

    /// For Ferrite's own tools: standbys and fenced clusters serve all reads of this client and its clones.
    #[doc(hidden)]
    pub fn read_recovery_points(&self) {
        (self.router.reads_recovery_points).store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// For Ferrite's own tools: this client and its clones use the keys that `owner` has closed, and write no others. Zero makes
    /// them ordinary clients again.
    #[doc(hidden)]
    pub fn set_fence_token(&self, owner: Ts) {
        self.router.fence_token.store(owner.0, std::sync::atomic::Ordering::Relaxed);
    }

    /// Sends a range request to each region in turn, clipped to that region.
    async fn each_region<R: Request>(
        &self,
        range: KeyRange,
        make: impl Fn(KeyRange) -> R,
        mut take: impl FnMut(R::Response),
    ) -> Result<(), Error> {
        let range = self.router.form.wire_range(range);
        let mut call = self.begin();
        let mut rest = range.clone();
        while !is_empty(&rest) {
            let region = self
                .router
                .first_region(&mut call, &self.router.form.boundaries(&rest))
                .await?;
            let part = KeyRange {
                start: rest.start.clone(),
                end: min_end(&rest.end, &self.router.wire_of_boundary(region.end())?),
            };
            let request = make(part.clone());
            let effect = request.effect();
            let Some(response) = self.router.one_try(&mut call, &region, request).await? else {
                continue;
            };
            take(response);
            if part.end == range.end {
                break;
            }
            // A later failure leaves this part applied.
            if effect == Effect::Write {
                call.on_undetermined();
            }
            rest.start = part.end;
        }
        Ok(())
    }

    fn begin(&self) -> Call {
        Call::begin(self.deadline, &self.router.jitter)
    }

    fn wire_keys(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> Vec<Bytes> {
        keys.into_iter().map(|key| self.router.form.wire(key.into())).collect()
    }

    async fn scan_page(&self, cursor: &mut Cursor, ferrite_need_ttl: bool) -> Result<Vec<kvrpcpb::KvPair>, Error> {
        let mut call = self.begin();
        let make = |page: Page| kvrpcpb::RawScanRequest {
            context: Some(self.from.context().into()),
            start_key: page.start_key,
            end_key: page.end_key,
            limit: page.limit as u32,
            key_only: page.options.keys_only,
            reverse: page.options.reverse,
            ferrite_need_ttl,
            ferrite_page_bytes: page.bytes,
            ..Default::default()
        };
        let Some((part, response)) = cursor.ask(&self.router, &mut call, make).await? else {
            return Ok(Vec::new());
        };
        // A store reports an oversized page as an error in a pair. The cursor must then stay, so that the page is read again.
        if response.kvs.iter().all(|pair| pair.error.is_none()) {
            cursor.advance(part, &response.kvs, true);
        }
        Ok(response.kvs)
    }
}

impl Pages for RawClient {
    async fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<Pair>, Error> {
        self.router.user_pairs(self.scan_page(cursor, false).await?)
    }
}

impl Pages<(Pair, Ttl)> for RawClient {
    async fn next_page(&self, cursor: &mut Cursor) -> Result<Vec<(Pair, Ttl)>, Error> {
        let pairs = self.scan_page(cursor, true).await?;
        let ttls = Vec::from_iter(pairs.iter().map(|pair| ttl_of(pair.ferrite_expires_at)));
        Ok(self.router.user_pairs(pairs)?.into_iter().zip(ttls).collect())
    }
}

fn ttl_of(seconds: u64) -> Ttl {
    match seconds {
        0 => Ttl::Forever,
        _ => Ttl::Left(Duration::from_secs(seconds)),
    }
}

/// Rounds a TTL up to whole seconds. The minimum is one, because zero means no expiry.
fn whole_seconds(ttl: Duration) -> u64 {
    ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0 || ttl.is_zero())
}

impl Source for RawClient {
    fn router(&self) -> &Router {
        &self.router
    }

    fn watches(&self) -> &HubSlot {
        &self.watches
    }

    fn closer(&self) -> &Closer {
        &self.closer
    }

    fn is_raw(&self) -> bool {
        true
    }

    fn puts(&self, range: KeyRange, ts: Ts) -> Puts {
        let put = move |(key, value)| Change {
            value,
            ..Change::new(ChangeKind::Put, key, ts)
        };
        self.scan(range, ScanOptions::default()).map_ok(put).boxed()
    }

    fn resolve_old_locks<'a>(&'a self, _region: &'a Region) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(std::future::ready(Ok(())))
    }
}
