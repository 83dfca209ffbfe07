//! The async layer between the protocols and the store. It runs blocking work on the blocking pool and quick work inline, and
//! looks up local misses in the tiers.

pub(crate) mod decoder;
mod download;

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, TimeSpan};
use blob_store::{FRAME, Key, Presence, SHARED_SPACE, SpaceId, Spool, Store, Upload, Used};
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::decoder::{Zstd, is_zstd};
pub use self::download::Download;
use crate::config::Config;
use crate::error::Error;
use crate::metrics;
use crate::tier::{Conflict, Fetched, Id, OwnedId, Purge, Purged, Tiers};

/// Bytes buffered before a blocking thread hashes and compresses them. A whole frame keeps thread switches rare.
const BATCH: usize = FRAME;
/// Above this many uploads, batches are smaller and incomplete frames are spilled to disk between batches. This costs a few
/// percent of speed, and 1,000 uploads then use the memory of 200.
const BUSY_UPLOADS: i64 = 128;
const BATCH_WHEN_BUSY: usize = 32 << 10;
/// An upload is spilled to disk if its client sends nothing for this long.
const SPILL_DELAY: Duration = Duration::from_millis(50);
/// Complete uploads up to this size are stored inline. That takes about 50 µs, less than a thread switch.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// Up to this many lookups run inline; more go to a blocking thread.
const INLINE_LOOKUPS_MAX: usize = 64;
/// How many compressed uploads are decoded while they arrive. Each holds a window of up to 8 MiB for as long as its client takes.
/// Other uploads are spooled to disk until a decoder is free or they are complete.
const DECODERS: usize = 32;
/// How many complete uploads are decoded concurrently. These decoders never wait for a client, so a slow one cannot block others.
const DECODERS_AT_END: usize = 32;
/// Concurrent tier fetches for one request.
const PREFETCHES: usize = 16;
/// Time limit for a prefetch, well below Bazel's default timeout of 60 s. Fetches in flight continue in the background.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// The SHA-256 and BLAKE3 digests of the empty blob. Clients assume that it exists and never upload it.
const EMPTY_SHA256: Key = Key([
    0xe3, 0xb0, 0xc4, 0x42, 0x98, 0xfc, 0x1c, 0x14, 0x9a, 0xfb, 0xf4, 0xc8, 0x99, 0x6f, 0xb9, 0x24, 0x27, 0xae, 0x41, 0xe4, 0x64,
    0x9b, 0x93, 0x4c, 0xa4, 0x95, 0x99, 0x1b, 0x78, 0x52, 0xb8, 0x55,
]);

const EMPTY_BLAKE3: Key = Key([
    0xaf, 0x13, 0x49, 0xb9, 0xf5, 0xf9, 0xa1, 0xa6, 0xa0, 0x40, 0x4d, 0xea, 0x36, 0xdc, 0xc9, 0x49, 0x9b, 0xcb, 0x25, 0xc9, 0xad,
    0xc1, 0x12, 0xb7, 0xcc, 0x9a, 0x93, 0xca, 0xe4, 0x1f, 0x32, 0x62,
]);

/// Returns true for a digest of the empty blob, which is served without the store and so even when the disk is full.
pub fn is_empty_digest(key: &Key) -> bool {
    matches!(*key, EMPTY_SHA256 | EMPTY_BLAKE3)
}

/// The encoding of an upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coding {
    Identity,
    Zstd,
}

/// The store, its tiers and its concurrency limits.
#[derive(Clone)]
pub struct Cache {
    pub store: Store,
    uploads: Arc<Semaphore>,
    decoders: Arc<Semaphore>,
    decoders_at_end: Arc<Semaphore>,
    pub tiers: Arc<Tiers>,
    blob_max: u64,
    /// Commits wait for fsync, so they must not run inline.
    is_synced: bool,
    pub pace: Pace,
}

/// Limits on how slowly a client may send.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    pub idle: TimeSpan,
    rate_min: u64,
}

impl Pace {
    /// Waits for the next part of a body that began at `start` and has delivered `received` bytes.
    pub async fn next<T>(&self, start: MonoTime, received: u64, part: impl Future<Output = T>) -> Result<T, Error> {
        self.check(start, received)?;
        self.wait(part).await
    }

    fn check(&self, start: MonoTime, received: u64) -> Result<(), Error> {
        let elapsed = MonoTime::now().since(start);
        if elapsed > self.idle.0 && received < elapsed.as_secs() * self.rate_min {
            Err(Error::Slow)
        } else {
            Ok(())
        }
    }

    async fn wait<T>(&self, part: impl Future<Output = T>) -> Result<T, Error> {
        tokio::time::timeout(self.idle.0, part).await.map_err(|_| Error::Slow)
    }
}

impl Cache {
    pub fn new(store: Store, tiers: Arc<Tiers>, config: &Config) -> Cache {
        Cache {
            store,
            tiers,
            uploads: Arc::new(Semaphore::new(config.server.uploads_max)),
            decoders: Arc::new(Semaphore::new(DECODERS)),
            decoders_at_end: Arc::new(Semaphore::new(DECODERS_AT_END)),
            blob_max: config.store.blob_max.0,
            is_synced: config.store.sync == crate::config::Sync::Always,
            pace: Pace {
                idle: config.server.idle,
                rate_min: config.server.upload_rate_min.0,
            },
        }
    }

    /// Returns the maximum size of a blob.
    pub fn blob_max(&self) -> u64 {
        self.blob_max
    }

    /// Opens a blob and records the use. On a local miss, fetches it from a tier, or relays it if it cannot be stored.
    pub async fn open(&self, id: Id<'_>) -> Result<Option<Download>, Error> {
        match self.open_local(id).await? {
            None if !self.tiers.is_empty() => Box::pin(self.open_shared(id)).await,
            found => Ok(found),
        }
    }

    async fn open_shared(&self, id: Id<'_>) -> Result<Option<Download>, Error> {
        if self.store.check_writable().is_ok() {
            if self.tiers.fetch(self, id).await == Fetched::Missing {
                return Ok(None);
            }
            // Even a blob that was stored may have been evicted again.
            if let Some(found) = self.open_local(id).await? {
                return Ok(Some(found));
            }
        }
        let relay = self.tiers.relay(id, self.blob_max).await;
        Ok(relay.map(|relay| Download::Relayed(Box::new(relay))))
    }

    async fn open_local(&self, id: Id<'_>) -> Result<Option<Download>, Error> {
        let key = &id.key;
        let blob = match self.store.peek(key) {
            Presence::Absent => None,
            Presence::Present(_) => self.store.get(key)?,
            Presence::Suspect => {
                let (store, key) = (self.store.clone(), *key);
                blocking(move || store.get(&key)).await?
            }
        };
        let Some(blob) = blob else { return Ok(None) };
        self.tiers.used(id, blob.used_before());
        Ok(Some(Download::Stored(Arc::new(blob))))
    }

    /// Returns the length of each blob, or `None` if neither this server nor a tier has it. Renews the local ones.
    pub async fn renew(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let mut found = self.local_lens(ids).await?;
        if self.tiers.is_empty() || found.iter().all(Option::is_some) {
            return Ok(found);
        }
        let open: Vec<usize> = (0..ids.len()).filter(|at| found[*at].is_none()).collect();
        let missing_ids: Vec<Id<'_>> = open.iter().map(|at| ids[*at]).collect();
        for (at, len) in open.into_iter().zip(self.tiers.has(&missing_ids).await) {
            found[at] = len;
        }
        Ok(found)
    }

    /// Like [`Cache::renew`], but first copies missing blobs from the tiers. A blob counts as present if it is then on the local
    /// disk, or if a tier has it and the store cannot take it. Copying stops at the first miss.
    pub async fn prefetch(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let found = self.local_lens(ids).await?;
        let missing: Vec<usize> = (0..ids.len()).filter(|at| found[*at].is_none()).collect();
        if self.tiers.is_empty() || missing.is_empty() {
            return Ok(found);
        }
        let fetch_all = async {
            if self.store.check_writable().is_err() {
                let lens = self.renew(ids).await?.into_iter();
                return Ok(Some(lens.map(|len| len.filter(|len| *len <= self.blob_max)).collect()));
            }
            let mut not_stored = vec![None; ids.len()];
            let fetches = futures::stream::iter(missing).map(|at| async move { (at, self.tiers.fetch(self, ids[at]).await) });
            let mut fetches = fetches.buffer_unordered(PREFETCHES);
            while let Some((at, fetched)) = fetches.next().await {
                match fetched {
                    Fetched::Stored => {}
                    Fetched::NotStored(len) => not_stored[at] = Some(len),
                    Fetched::Missing => return Ok(None),
                }
            }
            let lens = self.local_lens(ids).await?.into_iter().zip(not_stored);
            Ok::<_, Error>(Some(lens.map(|(local, shared)| local.or(shared)).collect()))
        };
        let fetched = tokio::time::timeout(PREFETCH_TIMEOUT, fetch_all).await;
        Ok(fetched.unwrap_or(Ok(None))?.unwrap_or(found))
    }

    async fn local_lens(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let local = self.renew_local(ids.iter().map(|id| id.key).collect()).await?;
        for (id, used) in ids.iter().zip(&local) {
            if let Some(used) = used {
                self.tiers.used(*id, used.before);
            }
        }
        Ok(local.into_iter().map(|used| used.map(|used| used.len)).collect())
    }

    /// Like [`Cache::renew`], but ignores the tiers.
    pub async fn renew_local(&self, keys: Vec<Key>) -> Result<Vec<Option<Used>>, Error> {
        let is_inline = keys.len() <= INLINE_LOOKUPS_MAX && keys.iter().all(|key| self.store.peek(key) != Presence::Suspect);
        let store = self.store.clone();
        let renew = move || -> Result<_, blob_store::Error> {
            let one = |key: &Key| match store.renew(key) {
                // This use time keeps it from being sent to a tier.
                Ok(None) if is_empty_digest(key) => Ok(Some(Used {
                    len: 0,
                    before: u32::MAX,
                })),
                other => other,
            };
            keys.iter().map(one).collect()
        };
        Ok(if is_inline { renew()? } else { blocking(renew).await? })
    }

    /// Waits until the stored blobs are as durable as an acknowledged upload.
    pub async fn settle(&self) -> Result<(), Error> {
        let store = self.store.clone();
        blocking(move || store.settle()).await
    }

    /// Removes a blob locally and from the tiers. Returns true if any of them had it. After an error, a tier may still
    /// have it.
    pub async fn remove(&self, id: Id<'_>) -> Result<bool, Error> {
        Ok(self.purge(Purge::Blob(id)).await?.has_found())
    }

    /// Like [`Cache::remove`], for any purge.
    pub async fn purge(&self, what: Purge<'_>) -> Result<Purged, Error> {
        let mut local = purge_store(&self.store, what).await?;
        let tiers = self.tiers.purge(what).await?;
        // A concurrent read may have fetched some from a tier again.
        local += purge_store(&self.store, what).await?;
        if !tiers.is_empty() {
            // An upload in the millisecond of the purge would count as earlier.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(Purged { local, tiers })
    }

    /// Starts an upload, or fails if too many are in flight. `len` is the uncompressed length, if known.
    pub fn upload(&self, id: Id<'_>, len: Option<u64>, coding: Coding) -> Result<Incoming, Error> {
        if len.is_some_and(|len| len > self.blob_max) {
            return Err(blob_store::Error::TooLarge { max: self.blob_max }.into());
        }
        let space = self.store.space(id.instance)?;
        let permit = self.uploads.clone().try_acquire_owned().map_err(|_| Error::Busy)?;
        metrics::UPLOADS.inc();
        let params = UploadParams {
            id: id.to_owned(),
            space,
            len,
            len_max: self.blob_max,
            copy_check: None,
            is_write_once: false,
        };
        Ok(Incoming {
            cache: self.clone(),
            params,
            upload: None,
            compressed: (coding == Coding::Zstd)
                .then(|| Compressed::Spooled(len.map_or_else(|| self.store.spool(), |len| self.store.spool_for(len)))),
            pending: Vec::new(),
            pending_bytes: 0,
            received: 0,
            is_broken: false,
            _permit: permit,
        })
    }

    /// Like [`Cache::upload`], for an entry that must not be replaced. Fails with [`Error::Exists`], now or when the upload
    /// finishes, if another upload came first.
    pub async fn upload_once(&self, id: Id<'_>, len: Option<u64>, coding: Coding) -> Result<Incoming, Error> {
        if self.renew(&[id]).await?[0].is_some() {
            return Err(Error::Exists);
        }
        let mut incoming = self.upload(id, len, coding)?;
        incoming.params.is_write_once = true;
        Ok(incoming)
    }

    /// Starts copying a blob with this length and checksum from a tier. The copy never replaces a local blob.
    pub fn copy(&self, id: Id<'_>, len: u64, check: u64, coding: Coding) -> Result<Incoming, Error> {
        let mut incoming = self.upload(id, Some(len), coding)?;
        incoming.params.copy_check = Some(check);
        Ok(incoming)
    }

    /// Stores bytes that are already in memory.
    pub async fn put(&self, id: Id<'_>, bytes: Bytes, coding: Coding) -> Result<u64, Error> {
        let len = (coding == Coding::Identity).then_some(bytes.len() as u64);
        let mut incoming = self.upload(id, len, coding)?;
        incoming.write(bytes).await?;
        incoming.finish().await
    }

    /// Reads a whole blob. Returns `None` if it is missing or larger than `max` bytes.
    pub async fn read(&self, id: Id<'_>, max: u64) -> Result<Option<Bytes>, Error> {
        if is_empty_digest(&id.key) {
            return Ok(Some(Bytes::new()));
        }
        let Some(blob) = self.open(id).await?.filter(|blob| blob.content_len() <= max) else {
            return Ok(None);
        };
        blob.read_whole().await
    }
}

/// Removes local blobs, and returns their number. An instance also takes the shared space with it, which instances use when space
/// IDs run out.
pub(crate) async fn purge_store(store: &Store, what: Purge<'_>) -> Result<u64, Error> {
    let (key, spaces) = match what {
        Purge::Blob(id) => (Some(id.key), [None; 2]),
        Purge::Instance(name) => (None, [name, SHARED_SPACE].map(|name| store.find_space(name))),
    };
    let store = store.clone();
    blocking(move || store.purge(key, &Vec::from_iter(spaces.into_iter().flatten()))).await
}

/// Runs `work` on a blocking thread. Each request has at most one such task, so the connection and stream limits bound the queue.
pub async fn blocking<T: Send + 'static, E: Into<Error> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Error> {
    metrics::BLOCKING.inc();
    let done = tokio::task::spawn_blocking(work).await;
    metrics::BLOCKING.dec();
    done.expect("a panic ends the process").map_err(Into::into)
}

struct UploadParams {
    id: OwnedId,
    space: SpaceId,
    len: Option<u64>,
    len_max: u64,
    /// Checksum of a copy from a tier.
    copy_check: Option<u64>,
    is_write_once: bool,
}

impl UploadParams {
    fn upload(&self, store: &Store) -> Upload {
        let mut upload = store.upload(self.id.key, self.id.content, self.space, self.len, self.len_max);
        if let Some(check) = self.copy_check {
            upload.set_check(check);
            upload.set_keeps_existing(true);
        }
        upload
    }
}

/// An upload in progress. It buffers at most one batch, and dropping it discards everything.
pub struct Incoming {
    cache: Cache,
    params: UploadParams,
    upload: Option<Box<Upload>>,
    compressed: Option<Compressed>,
    pending: Vec<Bytes>,
    pending_bytes: usize,
    received: u64,
    /// A batch is on a blocking thread or has failed, so the upload cannot continue.
    is_broken: bool,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Incoming {
    fn drop(&mut self) {
        metrics::UPLOADS.dec();
    }
}

impl Incoming {
    /// Returns the number of body bytes received so far.
    pub fn received(&self) -> u64 {
        self.received
    }

    pub fn is_compressed(&self) -> bool {
        self.compressed.is_some()
    }

    /// Returns true if the upload can continue after an interruption. A compressed upload cannot, because clients resume at an
    /// uncompressed offset with a new zstd stream.
    pub fn is_resumable(&self) -> bool {
        !self.is_broken && self.compressed.is_none()
    }

    /// Like [`Pace::next`], but releases memory while the client pauses.
    pub async fn next<T>(&mut self, start: MonoTime, received: u64, part: impl Future<Output = T>) -> Result<T, Error> {
        let pace = self.cache.pace;
        pace.check(start, received)?;
        let mut part = std::pin::pin!(part);
        if let Ok(part) = tokio::time::timeout(SPILL_DELAY, part.as_mut()).await {
            return Ok(part);
        }
        self.spill().await?;
        pace.wait(part).await
    }

    /// Spills buffered data to disk if the blob is large enough to become a file.
    async fn spill(&mut self) -> Result<(), Error> {
        let is_large = self.upload.is_some() || self.pending_bytes > INLINE_BYTES_MAX;
        // Uploads with a decoder are bounded by `DECODERS`.
        if matches!(self.compressed, Some(Compressed::Decoding(_))) || !is_large {
            return Ok(());
        }
        self.write_batch(true).await
    }

    /// Appends bytes of the body.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        if bytes.is_empty() {
            return Ok(()); // empty pieces would accumulate without filling a batch
        }
        self.received += bytes.len() as u64;
        let max = self.params.len.unwrap_or(self.params.len_max);
        let max_sent = match self.compressed {
            None => max,
            // Incompressible data grows by 1/256, and by more if the client ends its frames early.
            Some(_) => max.saturating_add(max / 16 + BATCH as u64),
        };
        if self.received > max_sent {
            self.is_broken = true;
            return Err(blob_store::Error::TooLarge { max }.into());
        }
        self.pending_bytes += bytes.len();
        self.pending.push(bytes);
        let is_busy = metrics::UPLOADS.get() > BUSY_UPLOADS;
        let batch = if is_busy { BATCH_WHEN_BUSY } else { BATCH };
        if self.pending_bytes >= batch {
            self.write_batch(is_busy).await
        } else {
            Ok(())
        }
    }

    /// If `spills` is true, also releases as much memory as possible until the next batch.
    async fn write_batch(&mut self, spills: bool) -> Result<(), Error> {
        self.is_broken = true;
        let mut batch = self.take_batch();
        if let Some(Compressed::Spooled(spool)) = &batch.compressed {
            if spool.is_empty() && !is_zstd(&batch.pieces) {
                return Err(Error::Compression); // before spooling it evicts other blobs
            }
            if !spills && let Ok(permit) = self.cache.decoders.clone().try_acquire_owned() {
                batch = batch.decode(permit).await?;
            }
        }
        let write = move || {
            batch.write()?;
            if spills && batch.compressed.is_none() {
                batch.upload.park()?;
            }
            Ok::<_, Error>((batch.upload, batch.compressed))
        };
        let (upload, compressed) = blocking(write).await?;
        (self.upload, self.compressed) = (Some(upload), compressed);
        self.is_broken = false;
        Ok(())
    }

    fn take_batch(&mut self) -> Batch {
        self.pending_bytes = 0;
        Batch {
            upload: self
                .upload
                .take()
                .unwrap_or_else(|| Box::new(self.params.upload(&self.cache.store))),
            compressed: self.compressed.take(),
            pieces: std::mem::take(&mut self.pending),
        }
    }

    /// Publishes the blob locally and to the tiers, and returns its length.
    pub async fn finish(mut self) -> Result<u64, Error> {
        if self.cache.tiers.is_empty() {
            return self.publish().await;
        }
        // Use a separate task, so that the blob reaches the tiers even if the client disconnects.
        let finish = async move {
            let len = self.publish().await?;
            let conflict = if self.params.is_write_once {
                Conflict::Yield
            } else {
                Conflict::Replace
            };
            self.cache.tiers.stored(self.params.id.as_id(), conflict).await;
            Ok(len)
        };
        tokio::spawn(finish).await.expect("a panic ends the process")
    }

    /// Publishes a copy from a tier, only locally.
    pub async fn finish_local(mut self) -> Result<u64, Error> {
        self.publish().await
    }

    async fn publish(&mut self) -> Result<u64, Error> {
        let is_inline =
            self.upload.is_none() && self.compressed.is_none() && self.pending_bytes <= INLINE_BYTES_MAX && !self.cache.is_synced;
        if is_inline {
            match self.publish_inline() {
                Err(Error::Store(error)) if error.is_full() => {} // retry on a blocking thread, which can wait for space
                other => return other,
            }
        }
        let mut batch = self.take_batch();
        if let Some(Compressed::Spooled(_)) = batch.compressed {
            let permit = self.cache.decoders_at_end.clone().acquire_owned().await;
            batch = batch.decode(permit.expect("the semaphore is never closed")).await?;
        }
        let is_write_once = self.params.is_write_once;
        blocking(move || commit(batch.finish()?, is_write_once)).await
    }

    fn publish_inline(&self) -> Result<u64, Error> {
        let mut upload = self.params.upload(&self.cache.store);
        upload.set_nonblocking(true);
        self.pending.iter().try_for_each(|piece| upload.write(piece))?;
        commit(upload, self.params.is_write_once)
    }
}

fn commit(upload: Upload, is_write_once: bool) -> Result<u64, Error> {
    if is_write_once {
        upload.commit_if_absent()?.ok_or(Error::Exists)
    } else {
        Ok(upload.commit()?)
    }
}

/// The state that moves to a blocking thread.
struct Batch {
    upload: Box<Upload>,
    compressed: Option<Compressed>,
    pieces: Vec<Bytes>,
}

impl Batch {
    /// Starts decoding and feeds it the spooled data. Each piece is a separate blocking task, so that other requests get a turn.
    async fn decode(mut self, permit: OwnedSemaphorePermit) -> Result<Batch, Error> {
        let decoder = Compressed::Decoding(Zstd::new(permit)?);
        let Some(Compressed::Spooled(mut spool)) = self.compressed.replace(decoder) else {
            return Ok(self);
        };
        while !spool.is_empty() {
            let step = move || {
                self.write_piece(&spool.take()?)?;
                Ok::<_, Error>((self, spool))
            };
            (self, spool) = blocking(step).await?;
        }
        Ok(self)
    }

    fn write(&mut self) -> Result<(), Error> {
        let pieces = std::mem::take(&mut self.pieces);
        pieces.iter().try_for_each(|piece| self.write_piece(piece))
    }

    fn write_piece(&mut self, piece: &[u8]) -> Result<(), Error> {
        match &mut self.compressed {
            None => Ok(self.upload.write(piece)?),
            Some(Compressed::Decoding(decoder)) => decoder.write(piece, &mut self.upload),
            Some(Compressed::Spooled(spool)) => Ok(spool.write(piece)?),
        }
    }

    /// Writes the remaining pieces and returns the upload, ready to commit.
    fn finish(mut self) -> Result<Upload, Error> {
        self.write()?;
        match &self.compressed {
            // The body is empty or ends within a frame.
            Some(Compressed::Decoding(decoder)) if !decoder.is_complete() => Err(Error::Compression),
            _ => Ok(*self.upload),
        }
    }
}

/// The state of a compressed upload.
enum Compressed {
    /// Spooled to disk until a decoder is free.
    Spooled(Spool),
    Decoding(Zstd),
}

#[cfg(test)]
mod tests;
