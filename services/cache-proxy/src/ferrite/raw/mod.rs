//! Strings as raw records, one for each key. A pool uses this layout with `ferrite-layout = "raw"`.
//!
//! A read-modify-write is a compare-and-swap. Concurrent updates of one key within this process share one compare-and-swap
//! (`keys`), so only separate proxies can conflict and retry.

mod keys;
mod redis;
mod scan;
mod string;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{ByteSize, MonoTime, WallTime};
use bytes::Bytes;
use chassis::cluster::Cluster;
use client::{Api, RawClient};
use redis_model::Error::{Contended, Rejected, ReplyTooLarge, Undetermined};
use tokio::sync::oneshot::{self, error::TryRecvError};

use self::keys::{KeyRef, Plan, Update};
pub use self::redis::serves;
pub(super) use self::redis::{Call, run};
use super::{Backend, Change, Error, Item, Outcome};

/// An update that conflicts with other proxies fails only after this many attempts, and only after `timeout-request`.
const ATTEMPTS_MIN: usize = 100;
/// Keys in one batch read. This is also the most that the client sends in one request.
const READ_KEYS_MAX: usize = 1024;
/// Data in a batch of pipelined reads. The commands of a larger batch run one at a time.
const BATCH_BYTES_MAX: ByteSize = ByteSize(16 << 20);

/// The state of a pool that all threads share.
#[derive(Default)]
pub struct Shared {
    cursors: scan::Cursors,
    keys: keys::KeyTable,
}

/// Returns the error for something that needs transactions.
pub fn unsupported(what: &str) -> Error {
    Error::Command(format!(
        "ERR {what} is not supported on a Ferrite pool that stores raw records: it requires ferrite-layout = \"auto\" and a \
         cluster with api-version v1 or v2"
    ))
}

/// One thread's connection to the cluster.
pub struct Store {
    cluster: Cluster,
    /// The PD addresses, which identify the cluster in the key table.
    cluster_name: Arc<str>,
    timeout: Duration,
    prefix: Vec<u8>,
    reply_max: ByteSize,
    shared: Arc<Shared>,
}

impl Store {
    /// Creates a store that connects on first use.
    pub fn new(backend: &Backend) -> Store {
        let settings = &backend.settings;
        Store {
            cluster_name: settings.endpoints.join(",").into(),
            cluster: Cluster::new(settings.endpoints.clone(), settings.client_options(Api::V1)),
            timeout: settings.timeout,
            prefix: settings.prefix.to_vec(),
            reply_max: settings.reply_max,
            shared: Arc::clone(&backend.raw),
        }
    }

    async fn client(&self) -> Result<&RawClient, Error> {
        Ok(self.cluster.client().await?)
    }

    /// Returns the live item of each key. Fails if their data exceeds `bytes_max`, where a repeated key counts each time.
    pub(super) async fn read(&self, keys: &[Bytes], bytes_max: ByteSize) -> Result<Vec<Option<Item>>, Error> {
        let keys: Vec<Bytes> = keys.iter().map(|key| self.stored_key(key)).collect();
        let repeats = repeats(keys.iter().cloned());
        let (mut live, mut bytes) = (BTreeMap::new(), 0usize);
        self.visit(repeats.keys(), |key, item, now| {
            if item.is_live(now) {
                bytes = bytes.saturating_add(item.data.len() * repeats.get(&key).unwrap_or(&0));
                live.insert(key, item);
            }
            if bytes > bytes_max.as_usize() {
                Err(ReplyTooLarge(bytes_max.as_usize()).into())
            } else {
                Ok(())
            }
        })
        .await?;
        Ok(keys.iter().map(|key| live.get(key).cloned()).collect())
    }

    /// Reads the keys of pipelined commands, and returns the items of a prefix of them.
    ///
    /// A batch reads its regions in no particular order, so `GET ready; GET data` could see a new `ready` and an old `data`. The
    /// batch is therefore read twice. Equal values are taken as the state between the two reads, and the result ends before the
    /// first difference. This misses only a key that changes and changes back in between.
    pub(super) async fn read_in_order(&self, keys: &[Bytes]) -> Result<Vec<Option<Item>>, Error> {
        let bytes_max = self.reply_max.min(BATCH_BYTES_MAX);
        let mut items = self.read(keys, bytes_max).await?;
        if keys.iter().any(|key| Some(key) != keys.first()) {
            let again = self.read(keys, bytes_max).await?;
            items.truncate(items.iter().zip(&again).take_while(|(first, second)| first == second).count());
        }
        Ok(items)
    }

    /// Counts the keys that have a live item. A repeated key counts each time.
    async fn count(&self, keys: &[Bytes]) -> Result<usize, Error> {
        let repeats = repeats(keys.iter().map(|key| self.stored_key(key)));
        let mut count = 0;
        self.visit(repeats.keys(), |key, item, now| {
            if item.is_live(now) {
                count += repeats.get(&key).unwrap_or(&0);
            }
            Ok(())
        })
        .await?;
        Ok(count)
    }

    /// Writes items without reading the old ones. If a key repeats, its last item wins.
    pub(super) async fn put<'a>(&self, items: impl IntoIterator<Item = (&'a Bytes, Item)>) -> Result<(), Error> {
        let client = self.client().await?;
        let mut pairs = BTreeMap::new();
        for (key, item) in items {
            pairs.insert(self.stored_key(key), item.encode());
        }
        let refs: Vec<_> = pairs.keys().map(|key| self.key_ref(key)).collect();
        let _guards = self.lock_all(refs.iter().map(|key| key.state.lock.read())).await?;
        if pairs.len() == 1
            && let Some((key, value)) = pairs.pop_first()
        {
            return Ok(client.put(key, value).await?);
        }
        Ok(client.batch_put(pairs).await?)
    }

    /// Deletes keys with a batch read and a batch delete, and returns how many were live.
    ///
    /// The locks make the count exact within this process. Two proxies that delete the same key at once can both count it.
    async fn delete(&self, keys: &[Bytes]) -> Result<usize, Error> {
        let client = self.client().await?;
        let keys: BTreeSet<Bytes> = keys.iter().map(|key| self.stored_key(key)).collect();
        let refs: Vec<_> = keys.iter().map(|key| self.key_ref(key)).collect();
        let _guards = self.lock_all(refs.iter().map(|key| key.state.lock.write())).await?;
        let (mut stored, mut live) = (Vec::new(), 0);
        self.visit(&keys, |key, item, now| {
            // The returned key is a slice of the response and would keep its values in memory.
            stored.push(Bytes::copy_from_slice(&key));
            live += usize::from(item.is_live(now));
            Ok(())
        })
        .await?;
        if !stored.is_empty() {
            client.batch_delete(stored).await?;
        }
        Ok(live)
    }

    /// Deletes every key under the prefix.
    pub(super) async fn clear(&self) -> Result<(), Error> {
        if self.prefix.is_empty() {
            return Err(
                "ERR flushing would delete every key in the cluster: set ferrite-prefix in the pool's configuration".into(),
            );
        }
        let range = client::KeyRange::prefix(self.prefix.clone());
        Ok(self.client().await?.delete_range(range).await?)
    }

    /// Applies `plan` to a key atomically and returns its reply.
    ///
    /// The future may be applying other clients' updates. If it is dropped, they fail with an unknown outcome.
    pub(super) async fn update(&self, key: &[u8], plan: Plan) -> Result<Vec<u8>, Error> {
        let key = self.stored_key(key);
        let key_ref = self.key_ref(&key);
        let (sender, mut reply) = oneshot::channel();
        key_ref.state.updates.lock().push(Update { plan, reply: sender });
        let _guard = tokio::select! {
            biased;
            result = &mut reply => return result.unwrap_or(Err(Undetermined.into())),
            guard = key_ref.state.lock.write() => guard,
        };
        // The previous holder may have replied between the two polls above.
        match reply.try_recv() {
            Ok(result) => return result,
            Err(TryRecvError::Closed) => return Err(Undetermined.into()),
            Err(TryRecvError::Empty) => {}
        }
        let updates = std::mem::take(&mut *key_ref.state.updates.lock());
        self.apply(&key, updates).await;
        reply.await.unwrap_or(Err(Undetermined.into()))
    }

    /// Applies queued updates in order and sends their replies.
    async fn apply(&self, key: &Bytes, updates: Vec<Update>) {
        let mut groups = vec![updates];
        while let Some(mut group) = groups.pop() {
            let results = match self.swap(key, &group).await {
                Ok(results) => results,
                // One update that makes the value too large must not fail the others.
                Err(Error::Cluster(Rejected(_))) if group.len() > 1 => {
                    let later = group.split_off(group.len() / 2);
                    groups.extend([later, group]);
                    continue;
                }
                Err(error) => vec![Err(error); group.len()],
            };
            for (update, result) in group.into_iter().zip(results) {
                // The receiver is gone if its thread has stopped.
                drop(update.reply.send(result));
            }
        }
    }

    /// Applies `updates` with one compare-and-swap and returns the result of each.
    async fn swap(&self, key: &Bytes, updates: &[Update]) -> Result<Vec<Result<Vec<u8>, Error>>, Error> {
        let client = self.client().await?;
        let deadline = MonoTime::now() + self.timeout;
        let mut stored = client.get(key.clone()).await?;
        let mut attempts = 0;
        while attempts < ATTEMPTS_MIN || MonoTime::now() < deadline {
            let old = stored.as_ref().and_then(Item::decode);
            let mut new = old.clone();
            let now = WallTime::now().0;
            let results = updates.iter().map(|update| run_plan(&update.plan, &mut new, now)).collect();
            if new == old {
                return Ok(results);
            }
            let new = new.as_ref().map(Item::encode);
            let swap = client.compare_and_swap(key.clone(), stored, new).await?;
            if swap.done {
                return Ok(results);
            }
            stored = swap.previous;
            attempts += 1;
        }
        Err(Contended.into())
    }

    /// Calls `found` with the key, the item and the time for each stored item, including expired ones.
    async fn visit<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a Bytes>,
        mut found: impl FnMut(Bytes, Item, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let client = self.client().await?;
        let keys: Vec<Bytes> = keys.into_iter().cloned().collect();
        let mut batches: Vec<&[Bytes]> = keys.chunks(READ_KEYS_MAX).collect();
        while let Some(batch) = batches.pop() {
            let pairs = match batch {
                [key] => Vec::from_iter(client.get(key.clone()).await?.map(|value| (key.clone(), value))),
                _ => match client.batch_get(batch.iter().cloned()).await.map_err(Error::from) {
                    Ok(pairs) => pairs,
                    // The values may exceed the size limit of one response.
                    Err(Error::Cluster(Rejected(_))) => {
                        batches.extend(batch.chunks(batch.len().div_ceil(2)));
                        continue;
                    }
                    Err(error) => return Err(error),
                },
            };
            let now = WallTime::now().0;
            for (key, value) in pairs {
                if let Some(item) = Item::decode(&value) {
                    found(key, item, now)?;
                }
            }
        }
        Ok(())
    }

    /// Acquires `locks` in order, within the request timeout.
    async fn lock_all<F: Future>(&self, locks: impl Iterator<Item = F>) -> Result<Vec<F::Output>, Error> {
        let deadline = tokio::time::Instant::now() + self.timeout;
        let mut guards = Vec::new();
        for lock in locks {
            // Without `unconstrained`, a free lock could yield to the scheduler and then miss the deadline.
            let guard = tokio::time::timeout_at(deadline, tokio::task::unconstrained(lock)).await;
            guards.push(guard.map_err(|_elapsed| Contended)?);
        }
        Ok(guards)
    }

    fn key_ref(&self, stored_key: &Bytes) -> KeyRef<'_> {
        self.shared.keys.get(&self.cluster_name, stored_key)
    }

    fn stored_key(&self, key: &[u8]) -> Bytes {
        [&self.prefix, key].concat().into()
    }
}

/// Counts how often each key occurs.
fn repeats(keys: impl Iterator<Item = Bytes>) -> BTreeMap<Bytes, usize> {
    let mut repeats = BTreeMap::new();
    keys.for_each(|key| *repeats.entry(key).or_default() += 1);
    repeats
}

/// Applies `plan` to `item`, which may have expired, and returns the reply.
fn run_plan(plan: &Plan, item: &mut Option<Item>, now: u64) -> Result<Vec<u8>, Error> {
    let outcome = plan(item.as_ref().filter(|item| item.is_live(now)), now)?;
    match outcome.change {
        Change::None => {}
        Change::Put(new) => *item = Some(new).filter(|new| new.is_live(now)),
        Change::Delete => *item = None,
    }
    Ok(outcome.reply)
}
