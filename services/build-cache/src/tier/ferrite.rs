//! A Ferrite cluster as a tier. Each blob has an index record. A small body is stored in the record, a larger one in chunks.
//!
//! BASE is `PREFIX cas/`, `PREFIX cas-blake3/` or `PREFIX named/<hash of the instance>/`. The keys are:
//!
//! - `BASE i/<32-byte key>`: the record. It is a [`Head`], followed either by 0 and the body, or by 1, a 16-byte upload ID and
//!   the chunk count (4 bytes, big-endian).
//! - `BASE d/<upload ID><chunk number, 4 bytes, big-endian>`: a chunk of [`CHUNK`] bytes. The last one may be shorter.
//! - `PREFIX purged/key/<32-byte key>` and `PREFIX purged/instance/<hash of the instance>`: the time of the latest purge, in Unix
//!   milliseconds (8 bytes, big-endian).
//! - `PREFIX purged/log/<entry>`: an entry of the purge log. It has no TTL, because a server may keep a blob forever.
//!
//! Chunks are written before their record (`send`) and removed after it. `sweep` removes the chunks that a crash leaves in
//! between.

mod send;
mod sweep;

use std::collections::{BTreeMap, BTreeSet};

use base::WallTime;
use blob_store::{Content, Key};
use bytes::Bytes;
use chassis::cluster::Cluster;
use client::{KeyRange, RawClient, ScanOptions};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use parking_lot::Mutex;

use super::purge::{purge_record, purge_time};
use super::{Body, Error, Found, Head, Id, Purge, Terms, Tier, Ttl, instance_hash};
use crate::config::FerriteConfig;

/// The size of a chunk.
const CHUNK: usize = 1 << 20;
/// The number of chunks that are read concurrently.
const READ_AHEAD: usize = 2;
/// The number of records in one batch read.
const LOOKUPS: usize = 256;

const INLINE: u8 = 0;
const CHUNKED: u8 = 1;

/// A key prefix in a cluster that cache servers share.
pub struct Ferrite {
    cluster: Cluster,
    prefix: String,
    ttl: Ttl,
    blob_max: u64,
    /// The uploads whose last attempt failed, by the blob's key.
    unfinished: Mutex<BTreeMap<Key, send::Upload>>,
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
            unfinished: Mutex::default(),
        }
    }

    pub(super) async fn append_purge(&self, entry: &str) -> Result<(), Error> {
        Ok(self.client().await?.put(self.log_key(entry), "1").await?)
    }

    /// Returns the entries of the purge log that do not sort before `from`, in order.
    pub(super) async fn purges_from(&self, from: &str) -> Result<BoxStream<'static, Result<String, Error>>, Error> {
        let log = KeyRange::prefix(self.log_key(""));
        let (range, skip) = (KeyRange::new(&self.log_key(from), &log.end), log.start.len());
        let pairs = self.client().await?.scan(range, ScanOptions::default());
        let entries = pairs.map(move |pair| Ok::<_, Error>(String::from_utf8_lossy(&pair?.0[skip..]).into_owned()));
        Ok(entries.boxed())
    }

    fn log_key(&self, entry: &str) -> Bytes {
        format!("{}purged/log/{entry}", self.prefix).into()
    }

    async fn client(&self) -> Result<&RawClient, Error> {
        Ok(self.cluster.client().await?)
    }

    fn base(&self, content: Content, instance: &str) -> String {
        let prefix = &self.prefix;
        match content {
            Content::Sha256 => format!("{prefix}cas/"),
            Content::Blake3 => format!("{prefix}cas-blake3/"),
            Content::Named => format!("{prefix}named/{}/", instance_hash(instance)),
        }
    }

    fn record_key(&self, id: Id<'_>) -> Bytes {
        let mut key = self.base(id.content, id.instance).into_bytes();
        key.extend(b"i/");
        key.extend(id.key.0);
        key.into()
    }

    fn purge_key(&self, what: Purge<'_>) -> Bytes {
        let prefix = &self.prefix;
        match what {
            Purge::Blob(id) => [prefix.as_bytes(), b"purged/key/", &id.key.0].concat().into(),
            Purge::Instance(instance) => format!("{prefix}purged/instance/{}", instance_hash(instance)).into(),
        }
    }

    fn purge_keys(&self, id: Id<'_>) -> Vec<Bytes> {
        Purge::covering(id).map(|what| self.purge_key(what)).collect()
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

    /// Returns the record of each blob, unless it is purged, with one request.
    async fn live_records(&self, ids: &[Id<'_>]) -> Result<Vec<Option<Bytes>>, Error> {
        let mut keys = BTreeSet::new();
        for id in ids {
            keys.insert(self.record_key(*id));
            keys.extend(self.purge_keys(*id));
        }
        let found: BTreeMap<Bytes, Bytes> = self.client().await?.batch_get(keys).await?.into_iter().collect();
        let live = |id: &Id<'_>| {
            let purged_ms = self
                .purge_keys(*id)
                .iter()
                .filter_map(|key| purge_time(found.get(key)?))
                .max();
            let record = found.get(&self.record_key(*id));
            record
                .filter(|record| Head::decode(record).ok().is_none_or(|head| head.is_after(purged_ms)))
                .cloned()
        };
        Ok(ids.iter().map(live).collect())
    }

    async fn remove_chunks(&self, id: Id<'_>, record: &[u8]) -> Result<(), Error> {
        if let Ok((_, BodyLocation::Chunks { upload, count })) = decode(&Bytes::copy_from_slice(record)) {
            self.client().await?.batch_delete(self.chunk_keys(id, upload, count)).await?;
        }
        Ok(())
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
        let Some(record) = self.live_records(&[id]).await?.remove(0) else {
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
        let mut found = Vec::with_capacity(ids.len());
        for part in ids.chunks(LOOKUPS) {
            for record in self.live_records(part).await? {
                let head = record.and_then(|record| Head::decode(&record).ok());
                found.push(head.filter(|head| self.ttl.has_time_left(head)).map(|head| head.len));
            }
        }
        Ok(found)
    }

    /// Each request has its own deadline, so a send continues for as long as the cluster accepts its chunks.
    async fn put(&self, id: Id<'_>, terms: Terms, head: Head, body: Body) -> Result<(), Error> {
        self.send(id, terms, head, body).await
    }

    async fn abandon(&self, id: Id<'_>) -> Result<(), Error> {
        self.attempt(id).discard().await
    }

    async fn record_purge(&self, what: Purge<'_>) -> Result<(), Error> {
        // A plain write that arrives late would lower the time.
        let (now_ms, mut current) = (WallTime::now().0, None::<Bytes>);
        while current.as_deref().and_then(purge_time) < Some(now_ms) {
            let swap = self.swap(self.purge_key(what), current, purge_record(now_ms)).await?;
            if swap.done {
                break;
            }
            current = swap.previous;
        }
        Ok(())
    }

    async fn purged_ms(&self, id: Id<'_>) -> Result<Option<u64>, Error> {
        let purges = self.client().await?.batch_get(self.purge_keys(id)).await?;
        Ok(purges.iter().filter_map(|(_, value)| purge_time(value)).max())
    }

    async fn remove(&self, id: Id<'_>) -> Result<bool, Error> {
        let client = self.client().await?;
        let key = self.record_key(id);
        let Some(record) = client.get(key.clone()).await? else {
            return Ok(false);
        };
        client.delete(key).await?;
        self.remove_chunks(id, &record).await.map(|()| true)
    }

    async fn remove_instance(&self, instance: &str) -> Result<bool, Error> {
        let (client, range) = (self.client().await?, KeyRange::prefix(self.base(Content::Named, instance)));
        let options = ScanOptions {
            limit: 1,
            keys_only: true,
            ..ScanOptions::default()
        };
        let first = client.scan(range.clone(), options).next().await.transpose()?;
        client.delete_range(range).await?;
        Ok(first.is_some())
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

/// Returns true if the body of `record` is stored under the ID `upload`.
fn references(record: &Bytes, upload: &[u8; 16]) -> bool {
    matches!(decode(record), Ok((_, BodyLocation::Chunks { upload: named, .. })) if named == *upload)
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

    #[test]
    fn the_purge_records_of_release_0_4_0_are_found() {
        let tier = Ferrite::new(&FerriteConfig {
            prefix: "p/".into(),
            ..FerriteConfig::default()
        });
        let id = Id {
            key: Key([b'k'; 32]),
            content: Content::Named,
            instance: "ci/main",
        };
        assert_eq!(tier.purge_key(Purge::Blob(id)), format!("p/purged/key/{}", "k".repeat(32)));
        assert_eq!(
            tier.purge_key(Purge::Instance("ci/main")),
            "p/purged/instance/d1638ee2e401d968"
        );
        assert_eq!(tier.log_key("entry"), "p/purged/log/entry");
        assert_eq!(purge_time(b"\0\0\x01\xa0\0\0\0\x02"), Some(0x1a0_0000_0002));
    }
}
