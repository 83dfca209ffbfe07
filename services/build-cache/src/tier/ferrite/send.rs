//! Writes a blob to the cluster.
//!
//! An attempt that fails or is cancelled leaves its [`Upload`] in memory. The next attempt resumes it, or deletes its chunks
//! before it writes others. A slow cluster therefore gets the blob eventually, and holds one partial copy of it at most.
//!
//! A purge writes its time and then deletes. A send reads that time before and after it writes the record. Either the purge
//! deletes the record, or the send sees the purge and deletes the record itself. If it fails to, reads ignore the record.

use base::WallTime;
use blob_store::Content;
use bytes::{BufMut as _, Bytes, BytesMut};
use client::Swap;
use futures::TryStreamExt as _;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::{CHUNK, CHUNKED, Ferrite, INLINE, decode, references, sweep};
use crate::tier::purge::begin_send;
use crate::tier::{Body, Error, Head, Id, Terms, Tier as _};

/// Bodies up to this size are stored in the record. Larger ones would slow down every lookup.
const INLINE_MAX: u64 = 16 << 10;
/// Attempts to write a record that other servers change concurrently.
const CAS_ATTEMPTS_MAX: u32 = 4;
/// The maximum number of unfinished uploads that are remembered. The chunks of others are left to the sweep or the TTL.
const UNFINISHED_MAX: usize = 10_000;
/// An older upload starts again, because its first chunks must neither expire nor be swept. The shortest TTL is twice as long.
const RESUME_SECONDS_MAX: u64 = 30 * 60;

/// The chunks of one body.
#[derive(Clone, Copy, Debug)]
pub(super) struct Upload {
    id: [u8; 16],
    /// Its time is that of the first attempt, so the record is as old as its oldest chunk.
    head: Head,
    count: u32,
    /// The number of leading chunks that are known to exist.
    written: u32,
    /// The latest purge before the first attempt. A later one may have deleted chunks.
    purged_ms: Option<u64>,
}

impl Upload {
    fn new(id: Id<'_>, head: Head, purged_ms: Option<u64>) -> Result<Upload, Error> {
        Ok(Upload {
            id: sweep::upload_id(&id.key, WallTime::now().seconds(), rand::make_rng::<SmallRng>().random()),
            head,
            count: u32::try_from(head.stored.div_ceil(CHUNK as u64)).map_err(|_| Error::TooLarge)?,
            written: 0,
            purged_ms,
        })
    }

    fn is_resumable(&self, head: Head, purged_ms: Option<u64>) -> bool {
        let is_same_body = self.head.has_content_of(&head) && (self.head.form, self.head.stored) == (head.form, head.stored);
        is_same_body && self.purged_ms == purged_ms && self.head.age() < RESUME_SECONDS_MAX
    }

    fn record(&self) -> Bytes {
        let mut record = BytesMut::from(&self.head.encode()[..]);
        record.put_u8(CHUNKED);
        record.put_slice(&self.id);
        record.put_u32(self.count);
        record.freeze()
    }
}

/// Owns the unfinished upload of a blob, and hands it back to the tier when it is dropped.
pub(super) struct Attempt<'a> {
    tier: &'a Ferrite,
    id: Id<'a>,
    upload: Option<Upload>,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let Some(upload) = self.upload else { return };
        let mut unfinished = self.tier.unfinished.lock();
        if unfinished.len() >= UNFINISHED_MAX {
            unfinished.pop_first();
        }
        unfinished.insert(self.id.key, upload);
    }
}

impl Attempt<'_> {
    /// Deletes the chunks of the upload, unless a write with an unknown outcome has made the record reference them.
    pub(super) async fn discard(&mut self) -> Result<(), Error> {
        let Some(upload) = &mut self.upload else { return Ok(()) };
        upload.written = 0;
        let client = self.tier.client().await?;
        let record = client.get(self.tier.record_key(self.id)).await?;
        if !record.is_some_and(|record| references(&record, &upload.id)) {
            let chunks = self.tier.chunk_keys(self.id, upload.id, upload.count);
            client.batch_delete(chunks).await?;
        }
        self.upload = None;
        Ok(())
    }

    /// Writes the chunks of a body, if it needs any, and returns its record.
    async fn write_body(&mut self, head: Head, purged_ms: Option<u64>, body: Body) -> Result<Bytes, Error> {
        if !self.upload.is_some_and(|upload| upload.is_resumable(head, purged_ms)) {
            self.discard().await?;
        }
        if head.stored <= INLINE_MAX {
            return inline_record(head, body).await;
        }
        let upload = self.upload.get_or_insert(Upload::new(self.id, head, purged_ms)?);
        self.tier.put_chunks(self.id, upload, body).await?;
        // Once a record may reference the chunks, another server may delete them.
        upload.written = 0;
        Ok(upload.record())
    }
}

impl Ferrite {
    /// Takes over what earlier attempts to send a blob have left.
    pub(super) fn attempt<'a>(&'a self, id: Id<'a>) -> Attempt<'a> {
        let upload = self.unfinished.lock().remove(&id.key);
        Attempt { tier: self, id, upload }
    }

    pub(super) async fn send(&self, id: Id<'_>, terms: Terms, mut head: Head, body: Body) -> Result<(), Error> {
        if head.stored > self.blob_max {
            return Err(Error::TooLarge);
        }
        let mut attempt = self.attempt(id);
        let purged_ms = begin_send(self, id, terms, &mut head).await?;
        let current = self.record(id).await?;
        let existing = current.as_ref().and_then(|record| decode(record).ok()).map(|(head, _)| head);
        let is_purged = existing.is_some_and(|existing| !existing.is_after(purged_ms));
        let existing = existing.filter(|_| !is_purged);
        let same = existing.filter(|existing| existing.has_content_of(&head));
        // Content that is present despite a purge was uploaded again, and may be renewed.
        if terms.is_cancelled_by(purged_ms) && (id.content == Content::Named || same.is_none()) {
            if is_purged {
                // An earlier attempt may have written it, and then failed to read the purge.
                self.remove(id).await?;
            }
            return Err(Error::Purged);
        }
        if same.is_some_and(|same| !self.ttl.is_old(&same)) {
            return attempt.discard().await;
        }
        let keeps_existing = terms.keeps_existing(id);
        if keeps_existing && existing.is_some() && same.is_none() {
            return Err(Error::Exists);
        }
        let record = attempt.write_body(head, purged_ms, body).await?;
        if !self.replace(id, keeps_existing, current, record).await? {
            attempt.discard().await?;
            return if keeps_existing { Err(Error::Exists) } else { Ok(()) };
        }
        attempt.upload = None;
        if self.purged_ms(id).await? > purged_ms {
            self.remove(id).await?;
            return Err(Error::Purged);
        }
        Ok(())
    }

    async fn record(&self, id: Id<'_>) -> Result<Option<Bytes>, Error> {
        Ok(self.client().await?.get(self.record_key(id)).await?)
    }

    /// Writes the chunks of a body that are still missing.
    async fn put_chunks(&self, id: Id<'_>, upload: &mut Upload, mut body: Body) -> Result<(), Error> {
        let mut rest = Bytes::new();
        let mut left = upload.head.stored;
        for (key, number) in self.chunk_keys(id, upload.id, upload.count).zip(1u32..) {
            let len = left.min(CHUNK as u64) as usize;
            left -= len as u64;
            let mut chunk = BytesMut::with_capacity(len);
            while chunk.len() < len {
                if rest.is_empty() {
                    let next = body.try_next().await?;
                    rest = next.ok_or(Error::Corrupt("the body is shorter than its header states"))?;
                }
                let piece = rest.split_to(rest.len().min(len - chunk.len()));
                chunk.put_slice(&piece);
            }
            if number > upload.written {
                self.set(key, chunk.freeze()).await?;
                upload.written = number;
            }
        }
        while rest.is_empty() {
            let Some(bytes) = body.try_next().await? else { return Ok(()) };
            rest = bytes;
        }
        Err(Error::Corrupt("the body is longer than its header states"))
    }

    /// Replaces the current record and removes its chunks. Returns false if `record` was not written, because another server
    /// stored the same content first, or a value that must be kept.
    ///
    /// With a TTL, old chunks of the same content are left to expire, because they may still be read. Without one,
    /// compare-and-swap orders concurrent writers, so that no chunks leak.
    async fn replace(&self, id: Id<'_>, keeps_existing: bool, current: Option<Bytes>, record: Bytes) -> Result<bool, Error> {
        let key = self.record_key(id);
        if !self.ttl.0.is_zero() && !keeps_existing {
            // Unreferenced chunks expire.
            self.set(key, record).await?;
            if let (Content::Named, Some(old)) = (id.content, current) {
                self.remove_chunks(id, &old).await?;
            }
            return Ok(true);
        }
        let mut expected = current;
        for _ in 0..CAS_ATTEMPTS_MAX {
            let swap = self.swap(key.clone(), expected.clone(), record.clone()).await?;
            if swap.done {
                if let Some(old) = expected {
                    self.remove_chunks(id, &old).await?;
                }
                return Ok(true);
            }
            if (keeps_existing || id.content != Content::Named) && swap.previous.is_some() {
                return Ok(false);
            }
            expected = swap.previous;
        }
        Ok(false)
    }

    pub(super) async fn swap(&self, key: Bytes, expected: Option<Bytes>, record: Bytes) -> Result<Swap, Error> {
        let client = self.client().await?;
        Ok(if self.ttl.0.is_zero() {
            client.compare_and_swap(key, expected, Some(record)).await?
        } else {
            client.compare_and_swap_with_ttl(key, expected, record, self.ttl.0).await?
        })
    }
}

async fn inline_record(head: Head, mut body: Body) -> Result<Bytes, Error> {
    let mut record = BytesMut::from(&head.encode()[..]);
    record.put_u8(INLINE);
    while let Some(bytes) = body.try_next().await? {
        record.put_slice(&bytes);
    }
    if record.len() as u64 != Head::LEN as u64 + 1 + head.stored {
        return Err(Error::Corrupt("the body length differs from its header"));
    }
    Ok(record.freeze())
}
