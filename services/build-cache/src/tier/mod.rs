//! Tiers: stores that several cache servers share, either an object store (`object`) or a Ferrite cluster (`ferrite`).
//!
//! A local miss is fetched from the tiers ([`Tiers::fetch`]), and a new blob is sent to them at once or from a queue
//! ([`Tiers::stored`]). Tiers are optional: one that is down, slow or corrupt only causes misses. `lane` limits the use of each
//! tier.
//!
//! Invariants:
//!
//! - No response completes before the blob has matched its digest, or its checksum for a named entry. Normally the blob is stored
//!   locally first. If that is impossible, it is relayed ([`Tiers::relay`]).
//! - An outage of a tier drops no queued blob.
//! - A purge succeeds only if every tier has confirmed it. No tier then returns a blob that any server received earlier, however
//!   late its send arrives (`purge`). The other servers of a tier remove their own copies (`purge_log`, `object_log`).
//! - A write-once entry never replaces the tier's value, however long it was queued.
//! - Every queue and every wait is bounded.
//! - Named entries are separate for each instance.

mod ferrite;
mod lane;
mod object;
mod object_log;
mod purge;
mod purge_log;
mod queue;
mod reads;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use blob_store::{Blob, Content, Form, Key, Store};
use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

pub use ferrite::{Ferrite, read_record};
pub use lane::{Limits, Relay, TierStats};
pub use object::Objects;
pub use purge::{Purge, Purged, TierPurged};

use crate::config::{Config, TierMode};
use lane::{Lane, spawn_until};
use object_log::ObjectLog;
use purge_log::PurgeLog;
use reads::Flights;

/// How long a request for a named entry waits for the tiers to answer. sccache reads and writes one while it starts, and fails
/// the build if that takes 10 s.
const ANSWER_MAX: Duration = Duration::from_secs(4);
/// How long the start waits for a tier's directory, which may hang.
const START_CHECK_MAX: Duration = Duration::from_secs(1);

/// Identifies a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Id<'a> {
    pub key: Key,
    pub content: Content,
    /// Named entries are separate for each instance, while content is shared.
    pub instance: &'a str,
}

/// An owned [`Id`].
#[derive(Clone, Debug)]
pub struct OwnedId {
    pub key: Key,
    pub content: Content,
    pub instance: Box<str>,
}

impl Id<'_> {
    pub fn to_owned(self) -> OwnedId {
        OwnedId {
            key: self.key,
            content: self.content,
            instance: self.instance.into(),
        }
    }
}

impl OwnedId {
    pub fn as_id(&self) -> Id<'_> {
        Id {
            key: self.key,
            content: self.content,
            instance: &self.instance,
        }
    }
}

/// What a send does if the tier has another value under the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Conflict {
    #[default]
    Replace,
    /// Keep the tier's value. The blob is a copy from a farther tier, and may be older.
    Keep,
    /// Keep the tier's value, and remove the local one. The entry is write-once.
    Yield,
}

/// The conditions of a send. They stay with a blob while it is queued.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Terms {
    /// When this server received the blob, in Unix milliseconds, or 0 if that is unknown. A later purge cancels the send.
    pub received_ms: u64,
    pub conflict: Conflict,
}

impl Terms {
    /// Returns the terms of a blob that was just received.
    pub fn now(conflict: Conflict) -> Terms {
        Terms {
            received_ms: base::WallTime::now().0,
            conflict,
        }
    }

    /// Returns the terms of one send that stands for this one and a `later` one.
    fn merged(self, later: Terms) -> Terms {
        Terms {
            received_ms: self.received_ms.max(later.received_ms),
            conflict: match later.conflict {
                Conflict::Keep => self.conflict,
                Conflict::Replace | Conflict::Yield => later.conflict,
            },
        }
    }

    /// Returns true if another value in the tier must stay. Content has only one value for each key.
    fn keeps_existing(self, id: Id<'_>) -> bool {
        id.content == Content::Named && self.conflict != Conflict::Replace
    }
}

/// An error of a tier. A client sees at most [`Error::Interrupted`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("timed out")]
    Slow,
    /// The blob exceeds the tier's size limit.
    #[error("too large for this tier")]
    TooLarge,
    /// The tier has another value, which the [`Terms`] keep.
    #[error("the tier already has the entry")]
    Exists,
    /// The blob was purged after this server received it.
    #[error("the blob was purged")]
    Purged,
    /// The tier's data differs from what was sent.
    #[error("{0}")]
    Corrupt(&'static str),
    /// The blob was replaced during the read.
    #[error("the blob was replaced during the read")]
    Changed,
    /// A relay failed after its response had started. The cause has been recorded.
    #[error("the transfer from the shared tier failed")]
    Interrupted,
    /// This server failed to read or store the blob. The tier is not at fault.
    #[error("local store")]
    Local(#[source] crate::error::Error),
    #[error("object store")]
    Object(#[from] object_store::Error),
    #[error("ferrite cluster")]
    Ferrite(#[from] client::Error),
}

/// How long a tier keeps a blob. Zero means forever.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ttl(pub Duration);

impl Ttl {
    /// Returns true if more than an eighth of the TTL is left. A client that is told that a blob exists will want to use it.
    fn has_time_left(self, head: &Head) -> bool {
        self.0.is_zero() || head.age() < self.0.as_secs() / 8 * 7
    }

    /// Returns true if half of the TTL has passed, so that the blob should be resent.
    fn is_old(self, head: &Head) -> bool {
        !self.0.is_zero() && head.age() >= self.0.as_secs() / 2
    }

    /// Returns true if this is the first use in the current quarter of the TTL. A blob in constant use is thus checked twice
    /// while it is old. `before` is the previous use in Unix seconds. The quarters are offset by key to spread the load.
    fn is_due(self, key: &Key, before: u32) -> bool {
        let quarter = self.0.as_secs() / 4;
        let begin = quarter * u64::from(key.0[0]) / 256;
        let number = |seconds: u64| (seconds + begin) / quarter;
        quarter > 0 && number(u64::from(before)) < number(base::WallTime::now().seconds())
    }
}

/// A blob's body in transit to or from a tier: its stored bytes without the seek table.
pub type Body = BoxStream<'static, Result<Bytes, Error>>;

/// A blob found in a tier.
pub struct Found {
    pub head: Head,
    pub body: Body,
    /// The blob expires soon and should be resent.
    pub is_old: bool,
}

/// A store that several servers share. Implementations have no queue of their own, and their futures may be cancelled at any
/// await.
#[tonic::async_trait]
pub trait Tier: Send + Sync {
    /// Returns the label for metrics.
    fn kind(&self) -> &'static str;
    /// Returns a readable address without secrets.
    fn location(&self) -> String;
    /// Returns the blob, if it exists and was sent after its latest purge.
    async fn get(&self, id: Id<'_>) -> Result<Option<Found>, Error>;
    /// Returns the content length of each blob that [`Tier::get`] would return, unless it is about to expire.
    async fn has(&self, ids: &[Id<'_>]) -> Result<Vec<Option<u64>>, Error>;
    /// Stores a blob. It has no deadline, and fails when it stops making progress. After a failure, the caller either repeats the
    /// call or calls [`Tier::abandon`].
    async fn put(&self, id: Id<'_>, terms: Terms, head: Head, body: Body) -> Result<(), Error>;
    /// Removes what failed calls of [`Tier::put`] have left.
    async fn abandon(&self, _id: Id<'_>) -> Result<(), Error> {
        Ok(())
    }
    /// Fails if a miss proves nothing, because the tier may be on a share that is not mounted.
    async fn check_present(&self) -> Result<(), Error> {
        Ok(())
    }
    /// Raises the recorded time of a purge to the present.
    async fn record_purge(&self, what: Purge<'_>) -> Result<(), Error>;
    /// Returns the time of the latest recorded purge that covers a blob.
    async fn purged_ms(&self, id: Id<'_>) -> Result<Option<u64>, Error>;
    /// Removes a blob, and returns true if it existed.
    async fn remove(&self, id: Id<'_>) -> Result<bool, Error>;
    /// Removes all named entries of an instance, and returns true if there were any.
    async fn remove_instance(&self, instance: &str) -> Result<bool, Error>;
    /// Removes the uploads that crashed servers abandoned, and returns their number.
    async fn sweep(&self) -> Result<u64, Error> {
        Ok(0)
    }
}

/// The header before a body. All numbers are little-endian: magic (4 bytes), form (1), reserved (3), content length (8), body
/// length (8), XXH3-64 of the content (8), Unix seconds (8).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    pub form: Form,
    pub len: u64,
    pub stored: u64,
    pub check: u64,
    /// When the send began. It read the recorded purges after that.
    pub written: u64,
}

impl Head {
    pub const LEN: usize = 40;
    const MAGIC: [u8; 4] = *b"FBC1";

    fn age(&self) -> u64 {
        base::WallTime::now().seconds().saturating_sub(self.written)
    }

    fn has_content_of(&self, other: &Head) -> bool {
        self.len == other.len && self.check == other.check
    }

    fn of(blob: &Blob) -> Head {
        let stored = match blob.form() {
            Form::Raw => blob.len(),
            Form::Zstd => blob.zstd_len(),
        };
        Head {
            form: blob.form(),
            len: blob.len(),
            stored,
            check: blob.checksum(),
            written: base::WallTime::now().seconds(),
        }
    }

    pub fn encode(&self) -> [u8; Head::LEN] {
        let mut bytes = [0; Head::LEN];
        bytes[..4].copy_from_slice(&Head::MAGIC);
        bytes[4] = u8::from(self.form == Form::Zstd);
        for (at, number) in [self.len, self.stored, self.check, self.written].into_iter().enumerate() {
            bytes[8 + 8 * at..16 + 8 * at].copy_from_slice(&number.to_le_bytes());
        }
        bytes
    }

    /// Decodes the header at the start of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Head, Error> {
        let bytes: &[u8; Head::LEN] = bytes
            .get(..Head::LEN)
            .and_then(|bytes| bytes.try_into().ok())
            .ok_or(Error::Corrupt("the header is truncated"))?;
        let number = |at: usize| {
            let part = bytes[8 + 8 * at..16 + 8 * at].try_into().expect("eight bytes");
            u64::from_le_bytes(part)
        };
        let form = match (bytes[..4] == Head::MAGIC, &bytes[4..8]) {
            (true, [0, 0, 0, 0]) => Form::Raw,
            (true, [1, 0, 0, 0]) => Form::Zstd,
            _ => return Err(Error::Corrupt("not written by a build cache")),
        };
        let head = Head {
            form,
            len: number(0),
            stored: number(1),
            check: number(2),
            written: number(3),
        };
        if form == Form::Raw && head.len != head.stored {
            Err(Error::Corrupt("the header has inconsistent lengths"))
        } else {
            Ok(head)
        }
    }
}

/// The outcome of copying a blob from the tiers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetched {
    Stored,
    /// A tier has the blob, with this length, but the local store cannot take it.
    NotStored(u64),
    Missing,
}

/// The tiers of one server, nearest first.
#[derive(Default)]
pub struct Tiers {
    lanes: Vec<Arc<Lane>>,
    /// Fetches in flight, so that concurrent requests share one.
    flights: Mutex<Flights>,
    /// `None` without a cluster.
    purge_log: Option<Arc<PurgeLog>>,
    /// `None` without an object store.
    object_log: Option<Arc<ObjectLog>>,
}

impl Tiers {
    /// Starts the configured tiers, which send their queues until `stop` is cancelled. Waits briefly for them to report
    /// the purges that this server has missed.
    pub async fn start(config: &Config, store: &Store, stop: &CancellationToken) -> anyhow::Result<Arc<Tiers>> {
        let mut tiers: Vec<(Arc<dyn Tier>, Limits)> = Vec::new();
        let folder = config.store.data_dir.join("tiers");
        blob_store::private::restrict(&folder).context("restrict the data directories")?;
        let (mut purge_log, mut objects) = (None, None);
        if !config.ferrite.endpoints.is_empty() {
            let (tier, limits) = (Arc::new(Ferrite::new(&config.ferrite)), config.ferrite.limits());
            let is_writable = limits.mode != TierMode::Read;
            purge_log = Some(Arc::new(PurgeLog::open(tier.clone(), is_writable, store.clone(), &folder)));
            tiers.push((tier, limits));
        }
        if !config.upstream.url.is_empty() {
            let tier = Arc::new(Objects::new(&config.upstream)?.with_mount_check(folder.join("objects.directory")));
            objects = Some(tier.clone());
            tiers.push((tier, config.upstream.limits()));
        }
        if let Some(log) = &purge_log {
            // This precedes the senders, so that they find the purged blobs gone.
            let _retried_later = tokio::time::timeout(ANSWER_MAX, log.catch_up(&Tiers::default())).await;
        }
        let mut lanes: Vec<Arc<Lane>> = Vec::new();
        for (tier, limits) in tiers {
            // Only a cluster precedes another tier.
            let cluster = lanes.first().cloned();
            lanes.push(Lane::start(tier, limits, cluster, store.clone(), &folder, stop)?);
        }
        for lane in &lanes {
            // A server that has seen a directory notices when its share is unmounted.
            let _checked_again_later = tokio::time::timeout(START_CHECK_MAX, lane.check_present()).await;
        }
        let object_log = objects
            .zip(lanes.last().cloned())
            .map(|(objects, lane)| Arc::new(ObjectLog::open(objects, lane, store.clone(), &folder)));
        let tiers = Arc::new(Tiers {
            lanes,
            flights: Mutex::default(),
            purge_log,
            object_log,
        });
        if let Some(log) = tiers.purge_log.clone() {
            let tiers = tiers.clone();
            spawn_until(
                stop,
                async move { purge_log::follow("ferrite", || log.catch_up(&tiers)).await },
            );
        }
        if let Some(log) = tiers.object_log.clone() {
            let _retried_later = tokio::time::timeout(ANSWER_MAX, log.catch_up(&tiers)).await;
            let tiers = tiers.clone();
            spawn_until(
                stop,
                async move { purge_log::follow("objects", || log.catch_up(&tiers)).await },
            );
        }
        Ok(tiers)
    }

    pub fn is_empty(&self) -> bool {
        self.lanes.is_empty()
    }

    /// Sends or queues a newly stored blob, depending on each tier's mode. Returns when the upload may be acknowledged.
    pub async fn stored(&self, id: Id<'_>, conflict: Conflict) {
        let terms = Terms::now(conflict);
        futures::future::join_all(self.lanes.iter().map(|lane| lane.stored(id, terms))).await;
    }

    /// Records the use of a local blob that was last used at `before`. Tiers where it would expire get it again, because no
    /// client will upload it.
    pub fn used(&self, id: Id<'_>, before: u32) {
        for lane in &self.lanes {
            lane.used(id, before);
        }
    }

    /// Waits up to `wait` for the queues to empty. Returns the number of blobs left.
    pub async fn drain(&self, wait: Duration) -> usize {
        let all = async {
            for lane in &self.lanes {
                lane.drained().await;
            }
        };
        let _in_time = tokio::time::timeout(wait, all).await;
        self.lanes.iter().map(|lane| lane.stats().queued).sum()
    }

    /// Returns the statistics of each tier.
    pub fn stats(&self) -> Vec<TierStats> {
        self.lanes.iter().map(|lane| lane.stats()).collect()
    }
}

/// Returns a name for an instance that is valid in any key or path.
fn instance_hash(instance: &str) -> String {
    Key::sha256(instance.as_bytes()).to_string()[..16].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiring_blobs_are_resent_and_not_reported() {
        let ttl = Ttl(Duration::from_secs(800));
        let now = base::WallTime::now().seconds();
        let aged = |seconds| Head {
            form: Form::Raw,
            len: 1,
            stored: 1,
            check: 7,
            written: now - seconds,
        };
        assert!(ttl.has_time_left(&aged(10)) && !ttl.is_old(&aged(10)));
        assert!(ttl.has_time_left(&aged(500)) && ttl.is_old(&aged(500)));
        assert!(!ttl.has_time_left(&aged(790)));
        for first in 0..=255 {
            let due = |ttl: Ttl, before| ttl.is_due(&Key([first; 32]), before);
            assert!(due(ttl, now as u32 - 200) && !due(ttl, u32::MAX));
            assert!(!due(Ttl::default(), 0), "it stays for good");
        }
    }

    #[test]
    fn header_round_trips_and_rejects_corruption() {
        let head = Head {
            form: Form::Zstd,
            len: 70_000,
            stored: 900,
            check: u64::MAX - 1,
            written: 1_700_000_000,
        };
        let bytes = head.encode();
        assert_eq!(Head::decode(&bytes).expect("a head"), head);
        for at in 0..8 {
            let mut wrong = bytes;
            wrong[at] ^= 0x40;
            assert!(Head::decode(&wrong).is_err(), "byte {at}");
        }
        assert!(Head::decode(&bytes[..39]).is_err());
        let raw = Head { form: Form::Raw, ..head };
        assert!(Head::decode(&raw.encode()).is_err(), "raw is as long as its content");
    }
}
