//! A Ferrite cluster as a tier. Each blob has an index record. A small body is stored in the record, a larger one in chunks.
//!
//! BASE is `PREFIX cas/`, `PREFIX cas-blake3/` or `PREFIX named/<hash of the instance>/`. The keys are:
//!
//! - `BASE i/<32-byte key>`: the record. It is a [`Head`], followed either by 0 and the body, or by 1, a 16-byte upload ID and
//!   the chunk count (4 bytes, big-endian).
//! - `BASE d/<upload ID><chunk number, 4 bytes, big-endian>`: a chunk of [`CHUNK`] bytes. The last one may be shorter.
//!
//! Chunks are written before their record and removed after it. `sweep` removes the chunks that a crash leaves in between.

mod sweep;

use base::WallTime;
use blob_store::{Content, Key};
use bytes::{BufMut as _, Bytes, BytesMut};
use chassis::cluster::Cluster;
use client::{KeyRange, RawClient};
use futures::{StreamExt as _, TryStreamExt as _};
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::{Body, Error, Found, Head, Id, Tier, Ttl};
use crate::config::FerriteConfig;

/// The size of a chunk.
const CHUNK: usize = 1 << 20;
/// Bodies up to this size are stored in the record. Larger ones would slow down every lookup.
const INLINE_MAX: u64 = 16 << 10;
/// The number of chunks that are read concurrently.
const READ_AHEAD: usize = 2;
/// The number of records in one batch read.
const LOOKUPS: usize = 256;
/// Attempts to write a record that other servers change concurrently.
const CAS_ATTEMPTS_MAX: u32 = 4;

const INLINE: u8 = 0;
const CHUNKED: u8 = 1;

/// A key prefix in a cluster that cache servers share.
pub struct Ferrite {
    cluster: Cluster,
    prefix: String,
    ttl: Ttl,
    blob_max: u64,
}

/// The location of a record's body.
#[derive(Debug, PartialEq, Eq)]
enum BodyLocation {
    Inline(Bytes),
    Chunks { upload: [u8; 16], count: u32 },
}

impl Ferrite {
    pub fn new(config: &FerriteConfig) -> Ferrite {
        Ferrite {
            cluster: config.access().cluster(config.timeout.0),
            prefix: config.prefix.clone(),
            ttl: Ttl(config.ttl.0),
            blob_max: config.blob_max.0,
        }
    }

    async fn client(&self) -> Result<&RawClient, Error> {
        Ok(self.cluster.client().await?)
    }

    fn base(&self, content: Content, instance: &str) -> String {
        let prefix = &self.prefix;
        match content {
            Content::Sha256 => format!("{prefix}cas/"),
            Content::Blake3 => format!("{prefix}cas-blake3/"),
            Content::Named => format!("{prefix}named/{}/", &Key::sha256(instance.as_bytes()).to_string()[..16]),
        }
    }

    fn record_key(&self, id: Id<'_>) -> Bytes {
        let mut key = self.base(id.content, id.instance).into_bytes();
        key.extend(b"i/");
        key.extend(id.key.0);
        key.into()
    }

    fn chunk_keys(&self, id: Id<'_>, upload: [u8; 16], count: u32) -> impl Iterator<Item = Bytes> + Send + use<> {
        let mut start = self.base(id.content, id.instance).into_bytes();
        start.extend(b"d/");
        start.extend(upload);
        (0..count).map(move |number| {
            let mut key = start.clone();
            key.extend(number.to_be_bytes());
            key.into()
        })
    }

    async fn set(&self, key: Bytes, value: Bytes) -> Result<(), Error> {
        let client = self.client().await?;
        if self.ttl.0.is_zero() {
            client.put(key, value).await?
        } else {
            client.put_with_ttl(key, value, self.ttl.0).await?
        }
        Ok(())
    }

    /// Writes the chunks of a body under the ID `upload`, and returns their number.
    async fn put_chunks(&self, id: Id<'_>, upload: [u8; 16], head: Head, mut body: Body) -> Result<u32, Error> {
        let count = u32::try_from(head.stored.div_ceil(CHUNK as u64)).map_err(|_| Error::TooLarge)?;
        let mut keys = self.chunk_keys(id, upload, count);
        let mut pending = BytesMut::with_capacity(CHUNK);
        while let Some(bytes) = body.try_next().await? {
            let mut bytes = &bytes[..];
            while !bytes.is_empty() {
                let (now, later) = bytes.split_at(bytes.len().min(CHUNK - pending.len()));
                pending.put_slice(now);
                bytes = later;
                if pending.len() == CHUNK {
                    let key = keys
                        .next()
                        .ok_or(Error::Corrupt("the body is longer than its header states"))?;
                    self.set(key, pending.split().freeze()).await?;
                    pending.reserve(CHUNK);
                }
            }
        }
        if !pending.is_empty() {
            let key = keys
                .next()
                .ok_or(Error::Corrupt("the body is longer than its header states"))?;
            self.set(key, pending.freeze()).await?;
        }
        match keys.next() {
            None => Ok(count),
            Some(_) => Err(Error::Corrupt("the body is shorter than its header states")),
        }
    }

    async fn remove_chunks(&self, id: Id<'_>, record: &[u8]) -> Result<(), Error> {
        if let Ok((_, BodyLocation::Chunks { upload, count })) = decode(&Bytes::copy_from_slice(record)) {
            self.client().await?.batch_delete(self.chunk_keys(id, upload, count)).await?;
        }
        Ok(())
    }

    /// Replaces the current record and removes its chunks. Returns false if `record` was not written, for example because another
    /// server stored the same content first.
    ///
    /// With a TTL, old chunks of the same content are left to expire, because they may still be read. Without one,
    /// compare-and-swap orders concurrent writers, so that no chunks leak.
    async fn replace(&self, id: Id<'_>, current: Option<Bytes>, record: Bytes) -> Result<bool, Error> {
        let key = self.record_key(id);
        if !self.ttl.0.is_zero() {
            // Unreferenced chunks expire.
            self.set(key, record).await?;
            if let (Content::Named, Some(old)) = (id.content, current) {
                self.remove_chunks(id, &old).await?;
            }
            return Ok(true);
        }
        let mut expected = current;
        for _ in 0..CAS_ATTEMPTS_MAX {
            let swap = self
                .client()
                .await?
                .compare_and_swap(key.clone(), expected.clone(), Some(record.clone()))
                .await?;
            if swap.done {
                if let Some(old) = expected {
                    self.remove_chunks(id, &old).await?;
                }
                return Ok(true);
            }
            if id.content != Content::Named && swap.previous.is_some() {
                return Ok(false);
            }
            expected = swap.previous;
        }
        Ok(false)
    }
}

#[tonic::async_trait]
impl Tier for Ferrite {
    fn kind(&self) -> &'static str {
        "ferrite"
    }

    fn location(&self) -> String {
        format!("{} {}", self.cluster.endpoints().join(","), self.prefix)
    }

    async fn get(&self, id: Id<'_>) -> Result<Option<Found>, Error> {
        let client = self.client().await?;
        let Some(record) = client.get(self.record_key(id)).await? else {
            return Ok(None);
        };
        let (head, location) = decode(&record)?;
        let body = match location {
            BodyLocation::Inline(body) => futures::stream::iter([Ok(body)]).boxed(),
            BodyLocation::Chunks { upload, count } => {
                let (client, key) = (client.clone(), self.record_key(id));
                let chunks = futures::stream::iter(self.chunk_keys(id, upload, count)).map(move |chunk| {
                    let (client, key, record) = (client.clone(), key.clone(), record.clone());
                    async move {
                        match client.get(chunk).await? {
                            Some(bytes) => Ok(bytes),
                            // Another server may have replaced the record and removed its chunks.
                            None if client.get(key).await? == Some(record) => Err(Error::Corrupt("a chunk is missing")),
                            None => Err(Error::Changed),
                        }
                    }
                });
                chunks.buffered(READ_AHEAD).boxed()
            }
        };
        Ok(Some(Found {
            is_old: self.ttl.is_old(&head),
            head,
            body,
        }))
    }

    async fn has(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error> {
        let client = self.client().await?;
        let mut found = Vec::with_capacity(ids.len());
        for part in ids.chunks(LOOKUPS) {
            let keys: Vec<Bytes> = part.iter().map(|id| self.record_key(*id)).collect();
            let pairs: std::collections::BTreeMap<Bytes, Bytes> = client
                .batch_get(keys.clone())
                .await?
                .into_iter()
                .map(|pair| (pair.0, pair.1))
                .collect();
            for key in keys {
                let head = pairs.get(&key).and_then(|record| Head::decode(record).ok());
                found.push(head.filter(|head| self.ttl.has_time_left(head)).map(|head| head.len));
            }
        }
        Ok(found)
    }

    async fn put(&self, id: Id<'_>, head: Head, mut body: Body) -> Result<(), Error> {
        if head.stored > self.blob_max {
            return Err(Error::TooLarge);
        }
        let current = self.client().await?.get(self.record_key(id)).await?;
        let is_stored = current.as_ref().is_some_and(|record| {
            let existing = decode(record).map(|(head, _)| head);
            existing.is_ok_and(|existing| existing.len == head.len && existing.check == head.check && !self.ttl.is_old(&existing))
        });
        if is_stored {
            return Ok(());
        }
        let mut record = BytesMut::from(&head.encode()[..]);
        if head.stored <= INLINE_MAX {
            record.put_u8(INLINE);
            while let Some(bytes) = body.try_next().await? {
                record.put_slice(&bytes);
            }
            if record.len() as u64 != Head::LEN as u64 + 1 + head.stored {
                return Err(Error::Corrupt("the body length differs from its header"));
            }
            self.replace(id, current, record.freeze()).await?;
            return Ok(());
        }
        let upload = sweep::upload_id(&id.key, WallTime::now().seconds(), SmallRng::from_os_rng().random());
        let written = self.put_chunks(id, upload, head, body).await;
        let replaced = match &written {
            Ok(count) => {
                record.put_u8(CHUNKED);
                record.put_slice(&upload);
                record.put_u32(*count);
                self.replace(id, current, record.freeze()).await
            }
            Err(_) => Ok(false),
        };
        if !matches!(replaced, Ok(true) | Err(Error::Ferrite(client::Error::Undetermined { .. }))) {
            let count = u32::try_from(head.stored.div_ceil(CHUNK as u64)).unwrap_or(u32::MAX);
            let _best_effort = self.client().await?.batch_delete(self.chunk_keys(id, upload, count)).await;
        }
        written?;
        replaced.map(drop)
    }

    async fn remove(&self, id: Id<'_>) -> Result<(), Error> {
        let client = self.client().await?;
        let key = self.record_key(id);
        let Some(record) = client.get(key.clone()).await? else {
            return Ok(());
        };
        client.delete(key).await?;
        self.remove_chunks(id, &record).await
    }

    async fn remove_instance(&self, instance: &str) -> Result<(), Error> {
        let start = self.base(Content::Named, instance).into_bytes();
        let mut end = start.clone();
        // The base ends with a slash, so incrementing that byte gives the end of the range.
        if let Some(last) = end.last_mut() {
            *last += 1;
        }
        let range = KeyRange {
            start: start.into(),
            end: end.into(),
        };
        Ok(self.client().await?.delete_range(range).await?)
    }

    async fn sweep(&self) -> Result<u64, Error> {
        if self.ttl.0.is_zero() {
            self.sweep_older(sweep::AGE).await
        } else {
            // Unreferenced chunks expire.
            Ok(0)
        }
    }
}

/// Decodes a record for the fuzzer. Returns its header and the length of an inline body.
#[doc(hidden)]
pub fn read_record(record: &[u8]) -> Result<(Head, Option<usize>), Error> {
    let (head, location) = decode(&Bytes::copy_from_slice(record))?;
    Ok(match location {
        BodyLocation::Inline(body) => (head, Some(body.len())),
        BodyLocation::Chunks { .. } => (head, None),
    })
}

fn decode(record: &Bytes) -> Result<(Head, BodyLocation), Error> {
    let head = Head::decode(record)?;
    let rest = record.slice(Head::LEN..);
    let location = match rest.first() {
        Some(&INLINE) if rest.len() as u64 - 1 == head.stored => BodyLocation::Inline(rest.slice(1..)),
        Some(&CHUNKED) if rest.len() == 21 => {
            let count = u32::from_be_bytes(rest[17..].try_into().expect("four bytes"));
            if u64::from(count) != head.stored.div_ceil(CHUNK as u64) {
                return Err(Error::Corrupt("the chunk count does not match the length"));
            }
            BodyLocation::Chunks {
                upload: rest[1..17].try_into().expect("sixteen bytes"),
                count,
            }
        }
        _ => return Err(Error::Corrupt("invalid blob record")),
    };
    Ok((head, location))
}

#[cfg(test)]
mod tests {
    use super::*;
    use blob_store::Form;

    fn head(stored: u64) -> Head {
        Head {
            form: Form::Zstd,
            len: stored * 3,
            stored,
            check: 7,
            written: 1,
        }
    }

    #[test]
    fn decodes_valid_records_and_rejects_others() {
        let mut inline = head(3).encode().to_vec();
        inline.extend(b"\0abc");
        let (_, location) = decode(&inline.clone().into()).expect("a record");
        assert_eq!(location, BodyLocation::Inline(Bytes::from_static(b"abc")));
        inline.push(b'd');
        assert!(decode(&inline.into()).is_err());

        let mut chunked = head(3 << 20).encode().to_vec();
        chunked.push(CHUNKED);
        chunked.extend([9; 16]);
        chunked.extend(3u32.to_be_bytes());
        let (_, location) = decode(&chunked.clone().into()).expect("a record");
        assert_eq!(
            location,
            BodyLocation::Chunks {
                upload: [9; 16],
                count: 3
            }
        );
        for (at, value) in [(Head::LEN, 2), (Head::LEN + 20, 4)] {
            let mut wrong = chunked.clone();
            wrong[at] = value;
            assert!(decode(&wrong.into()).is_err(), "byte {at}");
        }
    }
}
