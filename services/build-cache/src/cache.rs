//! Between the protocols and the store: what may block goes to the blocking pool, what is quick stays where it is; what is not here is
//! looked for in the tiers.

mod decoder;

use std::sync::Arc;
use std::time::Duration;

use base::{MonoTime, Span};
use blob_store::{Blob, FRAME, Key, Presence, SpaceId, Spool, Store, Upload, Used};
use bytes::Bytes;
use futures::StreamExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::decoder::{Zstd, is_zstd};
use crate::config::Config;
use crate::error::Error;
use crate::metrics;
use crate::tier::{Id, OwnedId, Tiers};

/// Bytes gathered before a blocking thread hashes and compresses them: a frame, so that few hops between threads are needed.
const BATCH: usize = FRAME;
/// With more uploads than this, each gathers less, and holds nothing between two batches: what is no whole frame yet waits on disk. That
/// costs a few percent, and a thousand uploads then hold what two hundred would.
const CROWD: i64 = 128;
const BATCH_IN_CROWD: usize = 32 << 10;
/// A client that sends nothing for this long has the memory of its upload taken until it does.
const PAUSE: Duration = Duration::from_millis(50);
/// Whole uploads up to this are handled on the spot: about 50 µs, less than a thread's hop and wake-up are worth.
const QUICK: usize = 16 << 10;
/// Blobs looked up on the spot; more go to a blocking thread.
const LOOKUPS_QUICK: usize = 64;
/// Compressed uploads that are decoded while they come in, each with a window of up to 8 MiB for as long as its client takes. Others wait on disk
/// as they come, until one of these ends or they are whole.
const DECODERS: usize = 32;
/// Whole ones that are decoded at once. No client is waited for meanwhile, so that none holds up another.
const DECODERS_AT_END: usize = 32;
/// Concurrent tier fetches for one request.
const PREFETCHES: usize = 16;
/// Time limit for a prefetch, well below Bazel's default timeout of 60 s. Fetches in flight continue in the background.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// The SHA-256 and the BLAKE3 of nothing: clients take them for granted, and never send them.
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

/// How a body comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coding {
    Identity,
    Zstd,
}

/// The store and what bounds its use.
#[derive(Clone)]
pub struct Cache {
    pub store: Store,
    uploads: Arc<Semaphore>,
    decoders: Arc<Semaphore>,
    decoders_at_end: Arc<Semaphore>,
    pub tiers: Arc<Tiers>,
    blob_max: u64,
    /// Waiting for the disk on the spot would hold a worker.
    is_synced: bool,
    pub pace: Pace,
}

/// How slow a client may be.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    pub idle: Span,
    rate_min: u64,
}

impl Pace {
    /// Waits for the next part of a body that began at `start` and brought `got` bytes so far.
    pub async fn next<T>(&self, start: MonoTime, got: u64, part: impl Future<Output = T>) -> Result<T, Error> {
        self.check(start, got)?;
        self.wait(part).await
    }

    fn check(&self, start: MonoTime, got: u64) -> Result<(), Error> {
        let lasted = MonoTime::now().since(start);
        match lasted > self.idle.0 && got < lasted.as_secs() * self.rate_min {
            true => Err(Error::Slow),
            false => Ok(()),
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

    /// Largest blob.
    pub fn blob_max(&self) -> u64 {
        self.blob_max
    }

    /// The blob for reading, and notes the use. From a tier, if it is not here.
    pub async fn open(&self, id: Id<'_>) -> Result<Option<Arc<Blob>>, Error> {
        let found = match self.open_here(&id.key).await? {
            None if Box::pin(self.tiers.fetch(self, id)).await => self.open_here(&id.key).await?,
            found => found,
        };
        if let Some(blob) = &found {
            self.tiers.used(id, blob.used_before());
        }
        Ok(found)
    }

    async fn open_here(&self, key: &Key) -> Result<Option<Arc<Blob>>, Error> {
        let blob = match self.store.peek(key) {
            Presence::Absent => None,
            Presence::Present(_) => self.store.get(key)?,
            Presence::Suspect => {
                let (store, key) = (self.store.clone(), *key);
                blocking(move || store.get(&key)).await?
            }
        };
        Ok(blob.map(Arc::new))
    }

    /// Length of each blob, `None` where neither this server nor a tier has it; all that are here are renewed.
    pub async fn renew(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let mut found = self.local_lens(ids).await?;
        if self.tiers.is_empty() || found.iter().all(Option::is_some) {
            return Ok(found);
        }
        let open: Vec<usize> = (0..ids.len()).filter(|at| found[*at].is_none()).collect();
        let asked: Vec<Id<'_>> = open.iter().map(|at| ids[*at]).collect();
        for (at, len) in open.into_iter().zip(self.tiers.has(&asked).await) {
            found[at] = len;
        }
        Ok(found)
    }

    /// Like [`Cache::renew`], but first copies missing blobs from the tiers, and reports only what is then on the local disk.
    /// Copying stops at the first miss.
    pub async fn prefetch(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let found = self.local_lens(ids).await?;
        let missing: Vec<usize> = (0..ids.len()).filter(|at| found[*at].is_none()).collect();
        if self.tiers.is_empty() || missing.is_empty() {
            return Ok(found);
        }
        let fetches = futures::stream::iter(missing).map(|at| self.tiers.fetch(self, ids[at]));
        let all = fetches.buffer_unordered(PREFETCHES).all(std::future::ready);
        match tokio::time::timeout(PREFETCH_TIMEOUT, all).await {
            Ok(true) => self.local_lens(ids).await,
            Ok(false) | Err(_) => Ok(found),
        }
    }

    async fn local_lens(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let here = self.renew_here(ids.iter().map(|id| id.key).collect()).await?;
        for (id, used) in ids.iter().zip(&here) {
            if let Some(used) = used {
                self.tiers.used(*id, used.before);
            }
        }
        Ok(here.into_iter().map(|used| used.map(|used| used.len)).collect())
    }

    /// As [`Cache::renew`], of this server alone.
    pub async fn renew_here(&self, keys: Vec<Key>) -> Result<Vec<Option<Used>>, Error> {
        let is_quick = keys.len() <= LOOKUPS_QUICK && keys.iter().all(|key| self.store.peek(key) != Presence::Suspect);
        let store = self.store.clone();
        let renew = move || -> Result<_, blob_store::Error> {
            let one = |key: &Key| match store.renew(key) {
                // No tier need hear of it.
                Ok(None) if is_empty_digest(key) => Ok(Some(Used {
                    len: 0,
                    before: u32::MAX,
                })),
                other => other,
            };
            keys.iter().map(one).collect()
        };
        Ok(if is_quick { renew()? } else { blocking(renew).await? })
    }

    /// Returns once what is here is as safe as an upload that was answered.
    pub async fn settle(&self) -> Result<(), Error> {
        let store = self.store.clone();
        blocking(move || store.settle()).await
    }

    /// Removes a blob, here and from the tiers; whether it was here.
    pub async fn remove(&self, id: Id<'_>) -> Result<bool, Error> {
        let was_here = self.store.remove(&id.key)?;
        self.tiers.remove(id).await;
        // Who asked meanwhile may have brought it back from there.
        Ok(self.store.remove(&id.key)? || was_here)
    }

    /// Begins an upload, or refuses when too many run. `len`: of the content, not of the body, where known.
    pub fn upload(&self, id: Id<'_>, len: Option<u64>, coding: Coding) -> Result<Incoming, Error> {
        if len.is_some_and(|len| len > self.blob_max) {
            return Err(blob_store::Error::TooLarge { max: self.blob_max }.into());
        }
        let space = self.store.space(id.instance)?;
        let permit = self.uploads.clone().try_acquire_owned().map_err(|_| Error::Busy)?;
        metrics::UPLOADS.inc();
        let begin = Begin {
            id: id.to_owned(),
            space,
            len,
            len_max: self.blob_max,
            copy_check: None,
            is_write_once: false,
        };
        Ok(Incoming {
            cache: self.clone(),
            begin,
            upload: None,
            packed: (coding == Coding::Zstd).then(|| Packed::Waiting(self.store.spool())),
            pending: Vec::new(),
            pending_bytes: 0,
            received: 0,
            is_torn: false,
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
        incoming.begin.is_write_once = true;
        Ok(incoming)
    }

    /// Begins to take a copy that a tier has, of content with this length and checksum. What is here by the end of it stays.
    pub fn copy(&self, id: Id<'_>, len: u64, check: u64, coding: Coding) -> Result<Incoming, Error> {
        let mut incoming = self.upload(id, Some(len), coding)?;
        incoming.begin.copy_check = Some(check);
        Ok(incoming)
    }

    /// Stores bytes that are in memory already.
    pub async fn put(&self, id: Id<'_>, bytes: Bytes, coding: Coding) -> Result<u64, Error> {
        let len = (coding == Coding::Identity).then_some(bytes.len() as u64);
        let mut incoming = self.upload(id, len, coding)?;
        incoming.write(bytes).await?;
        incoming.finish().await
    }

    /// All content of a blob of at most `max` bytes; `None` if it is absent or larger.
    pub async fn read(&self, id: Id<'_>, max: u64) -> Result<Option<Bytes>, Error> {
        if is_empty_digest(&id.key) {
            return Ok(Some(Bytes::new()));
        }
        let Some(blob) = self.open(id).await?.filter(|blob| blob.len() <= max) else {
            return Ok(None);
        };
        Ok(Some(read_whole(blob).await?))
    }
}

/// All content of a blob that is known to be small.
pub async fn read_whole(blob: Arc<Blob>) -> Result<Bytes, Error> {
    let mut cursor = blob.range(0, u64::MAX);
    match cursor.next(false)? {
        blob_store::Step::Data(piece) if piece.len() as u64 == blob.len() => Ok(piece),
        blob_store::Step::End => Ok(Bytes::new()),
        _ => {
            drop(cursor);
            let read = move || {
                let mut cursor = blob.range(0, u64::MAX);
                let mut all = Vec::with_capacity(blob.len() as usize);
                while let blob_store::Step::Data(piece) = cursor.next(true)? {
                    all.extend_from_slice(&piece);
                }
                Ok::<_, blob_store::Error>(Bytes::from(all))
            };
            blocking(read).await
        }
    }
}

/// Runs `work` on a blocking thread. At most one per request is under way, so connections and streams bound how many wait.
pub async fn blocking<T: Send + 'static, E: Into<Error> + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Error> {
    metrics::BLOCKING.inc();
    let done = tokio::task::spawn_blocking(work).await;
    metrics::BLOCKING.dec();
    done.expect("a panic ends the process").map_err(Into::into)
}

struct Begin {
    id: OwnedId,
    space: SpaceId,
    len: Option<u64>,
    len_max: u64,
    /// Checksum of a copy from a tier.
    copy_check: Option<u64>,
    is_write_once: bool,
}

impl Begin {
    fn upload(&self, store: &Store) -> Upload {
        let mut upload = store.upload(self.id.key, self.id.content, self.space, self.len, self.len_max);
        if let Some(check) = self.copy_check {
            upload.set_check(check);
            upload.set_keeps_existing(true);
        }
        upload
    }
}

/// A blob that comes in. Holds at most one batch; dropped, it leaves nothing.
pub struct Incoming {
    cache: Cache,
    begin: Begin,
    upload: Option<Box<Upload>>,
    packed: Option<Packed>,
    pending: Vec<Bytes>,
    pending_bytes: usize,
    received: u64,
    /// A batch is with a blocking thread, or failed there: nothing can follow.
    is_torn: bool,
    _permit: OwnedSemaphorePermit,
}

impl Drop for Incoming {
    fn drop(&mut self) {
        metrics::UPLOADS.dec();
    }
}

impl Incoming {
    /// Bytes of the body so far.
    pub fn received(&self) -> u64 {
        self.received
    }

    pub fn is_compressed(&self) -> bool {
        self.packed.is_some()
    }

    /// Whether more bytes may follow once it broke off. A compressed upload begins anew: clients go on at a place in the content, with a stream of
    /// its own.
    pub fn can_go_on(&self) -> bool {
        !self.is_torn && self.packed.is_none()
    }

    /// Waits for the next part of the body, as [`Pace::next`]; holds little while the client pauses.
    pub async fn next<T>(&mut self, start: MonoTime, got: u64, part: impl Future<Output = T>) -> Result<T, Error> {
        let pace = self.cache.pace;
        pace.check(start, got)?;
        let mut part = std::pin::pin!(part);
        if let Ok(part) = tokio::time::timeout(PAUSE, part.as_mut()).await {
            return Ok(part);
        }
        self.park().await?;
        pace.wait(part).await
    }

    /// Puts what is held in memory to disk, for a blob that will be a file.
    async fn park(&mut self) -> Result<(), Error> {
        let is_large = self.upload.is_some() || self.pending_bytes > QUICK;
        // What is decoded has a bound of its own.
        if matches!(self.packed, Some(Packed::Decoding(_))) || !is_large {
            return Ok(());
        }
        self.write_batch(true).await
    }

    /// Takes the next bytes of the body.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        if bytes.is_empty() {
            return Ok(()); // no batch would ever be full of them
        }
        self.received += bytes.len() as u64;
        let max = self.begin.len.unwrap_or(self.begin.len_max);
        let max_sent = match self.packed {
            None => max,
            // What does not shrink grows by 1/256, and by more where a client ends its frames early.
            Some(_) => max.saturating_add(max / 16 + BATCH as u64),
        };
        if self.received > max_sent {
            self.is_torn = true;
            return Err(blob_store::Error::TooLarge { max }.into());
        }
        self.pending_bytes += bytes.len();
        self.pending.push(bytes);
        let is_crowded = metrics::UPLOADS.get() > CROWD;
        let batch = if is_crowded { BATCH_IN_CROWD } else { BATCH };
        match self.pending_bytes >= batch {
            true => self.write_batch(is_crowded).await,
            false => Ok(()),
        }
    }

    /// `parks`: and holds as little as can be until the next.
    async fn write_batch(&mut self, parks: bool) -> Result<(), Error> {
        self.is_torn = true;
        let mut taken = self.take();
        if let Some(Packed::Waiting(spool)) = &taken.packed {
            if spool.is_empty() && !is_zstd(&taken.pieces) {
                return Err(Error::Compression); // before it takes the room of others
            }
            if !parks && let Ok(permit) = self.cache.decoders.clone().try_acquire_owned() {
                taken = taken.decode(permit).await?;
            }
        }
        let write = move || {
            taken.write()?;
            if parks && taken.packed.is_none() {
                taken.upload.park()?;
            }
            Ok::<_, Error>((taken.upload, taken.packed))
        };
        let (upload, packed) = blocking(write).await?;
        (self.upload, self.packed) = (Some(upload), packed);
        self.is_torn = false;
        Ok(())
    }

    fn take(&mut self) -> Batch {
        self.pending_bytes = 0;
        Batch {
            upload: self
                .upload
                .take()
                .unwrap_or_else(|| Box::new(self.begin.upload(&self.cache.store))),
            packed: self.packed.take(),
            pieces: std::mem::take(&mut self.pending),
        }
    }

    /// Publishes the blob, here and in the tiers. Its length.
    pub async fn finish(mut self) -> Result<u64, Error> {
        if self.cache.tiers.is_empty() {
            return self.publish().await;
        }
        // On a task of its own: the client may go away, and the blob would be here and never get to the tiers.
        let finish = async move {
            let len = self.publish().await?;
            self.cache.tiers.stored(self.begin.id.as_id()).await;
            Ok(len)
        };
        tokio::spawn(finish).await.expect("a panic ends the process")
    }

    /// Publishes a copy, here alone.
    pub async fn keep(mut self) -> Result<u64, Error> {
        self.publish().await
    }

    async fn publish(&mut self) -> Result<u64, Error> {
        let is_quick = self.upload.is_none() && self.packed.is_none() && self.pending_bytes <= QUICK && !self.cache.is_synced;
        if is_quick {
            match self.publish_at_once() {
                Err(Error::Store(blob_store::Error::Full)) => {} // wait for room where waiting is allowed
                other => return other,
            }
        }
        let mut taken = self.take();
        if let Some(Packed::Waiting(_)) = taken.packed {
            let permit = self.cache.decoders_at_end.clone().acquire_owned().await;
            taken = taken.decode(permit.expect("the semaphore is never closed")).await?;
        }
        let is_write_once = self.begin.is_write_once;
        blocking(move || commit(taken.finish()?, is_write_once)).await
    }

    fn publish_at_once(&self) -> Result<u64, Error> {
        let mut upload = self.begin.upload(&self.cache.store);
        upload.set_impatient(true);
        self.pending.iter().try_for_each(|piece| upload.write(piece))?;
        commit(upload, self.begin.is_write_once)
    }
}

fn commit(upload: Upload, is_write_once: bool) -> Result<u64, Error> {
    match is_write_once {
        true => upload.commit_if_absent()?.ok_or(Error::Exists),
        false => Ok(upload.commit()?),
    }
}

/// What goes to a blocking thread.
struct Batch {
    upload: Box<Upload>,
    packed: Option<Packed>,
    pieces: Vec<Bytes>,
}

impl Batch {
    /// Has a decoder take what waits on disk for one, each piece in a turn of its own: others wait for the threads too.
    async fn decode(mut self, permit: OwnedSemaphorePermit) -> Result<Batch, Error> {
        let decoder = Packed::Decoding(Zstd::new(permit)?);
        let Some(Packed::Waiting(mut spool)) = self.packed.replace(decoder) else {
            return Ok(self);
        };
        while !spool.is_empty() {
            let turn = move || {
                self.write_piece(&spool.take()?)?;
                Ok::<_, Error>((self, spool))
            };
            (self, spool) = blocking(turn).await?;
        }
        Ok(self)
    }

    fn write(&mut self) -> Result<(), Error> {
        let pieces = std::mem::take(&mut self.pieces);
        pieces.iter().try_for_each(|piece| self.write_piece(piece))
    }

    fn write_piece(&mut self, piece: &[u8]) -> Result<(), Error> {
        match &mut self.packed {
            None => Ok(self.upload.write(piece)?),
            Some(Packed::Decoding(decoder)) => decoder.write(piece, &mut self.upload),
            Some(Packed::Waiting(spool)) => Ok(spool.write(piece)?),
        }
    }

    /// Writes the remaining pieces and returns the upload, ready to commit.
    fn finish(mut self) -> Result<Upload, Error> {
        self.write()?;
        match &self.packed {
            // A body that breaks off within a frame, or is none at all.
            Some(Packed::Decoding(decoder)) if !decoder.is_complete() => Err(Error::Compression),
            _ => Ok(*self.upload),
        }
    }
}

/// A body that comes compressed.
enum Packed {
    /// Kept as it comes, until there is a decoder for it.
    Waiting(Spool),
    Decoding(Zstd),
}

#[cfg(test)]
mod tests;
