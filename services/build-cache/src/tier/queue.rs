//! The deduplicated queue of blobs to send to a tier, with a log file that survives a crash.
//!
//! The log has one record for each blob that enters the queue and one for each that leaves it. It is read at startup and
//! rewritten when most records are obsolete. It is not fsynced: a blob lost in a power failure is sent when it is uploaded again.
//!
//! A blob's [`Terms`] are a record of their own, just before the blob's.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use blob_store::{Content, Key};

use super::{Conflict, Id, OwnedId, Purge, Terms};

/// The number of obsolete records that triggers a rewrite of the log.
const OBSOLETE_MAX: usize = 4096;
/// The length of a record's checksum.
const CHECKSUM_LEN: usize = 4;
/// The length of a record without its instance name: operation, content kind, key, instance length and checksum.
const FIXED_LEN: usize = 1 + 1 + 32 + 2 + CHECKSUM_LEN;

/// A blob is dropped after this many failures that an outage does not explain.
const REJECTIONS_MAX: u8 = 8;

const ADDED: u8 = b'+';
const REMOVED: u8 = b'-';
const LOCATION: u8 = b'@';
const TERMS: u8 = b'=';
/// The number of records that add a blob.
const RECORDS_PER_BLOB: usize = 2;

/// A queued blob.
pub(super) struct Job {
    pub id: OwnedId,
    /// Set when the job is taken. Until then, the queue has the current ones.
    pub terms: Terms,
    rejections: u8,
    /// [`Queue::successes`] when this blob last failed.
    successes_at_failure: Option<u64>,
}

impl Job {
    fn new(id: OwnedId) -> Job {
        Job {
            id,
            terms: Terms::default(),
            rejections: 0,
            successes_at_failure: None,
        }
    }
}

/// The outcome of an attempt to send a blob.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sent {
    Done,
    /// The blob is no longer stored locally, or the tier will never accept it.
    Impossible,
    TierFailed,
    /// The local blob could not be read.
    ReadFailed,
}

/// Blobs to send.
#[derive(Default)]
pub(super) struct Queue {
    waiting: VecDeque<Job>,
    /// The terms of each waiting job.
    queued: BTreeMap<Key, Terms>,
    /// Blobs that are being sent. Those taken from the queue have their terms.
    busy: BTreeMap<Key, (OwnedId, Option<Terms>)>,
    /// The number of blobs that the tier has accepted.
    successes: u64,
    log: Option<Log>,
}

impl Queue {
    /// Restores at most `max` blobs from the log at `path`, if it belongs to the tier at `location`. Log errors only cause a
    /// warning, because the queue works without persistence until [`Queue::repair_log`] succeeds.
    pub fn open(path: &Path, location: &str, max: usize) -> Queue {
        let mut queue = Queue::default();
        for (id, terms) in read(path, location).unwrap_or_default().into_iter().take(max) {
            queue.queued.insert(id.key, terms);
            queue.waiting.push_back(Job::new(id));
        }
        queue.log = Some(Log {
            file: None,
            path: path.to_owned(),
            location: location.to_owned(),
            records: 0,
        });
        if let Err(error) = queue.rewrite_log() {
            warn_not_persisted(path, &error);
        }
        queue
    }

    /// Writes the log again if a write to it has failed.
    pub fn repair_log(&mut self) {
        if self.log.as_ref().is_some_and(|log| log.file.is_none()) && self.rewrite_log().is_ok() {
            tracing::info!("the write-back queue is persisted again");
        }
    }

    /// Returns the number of blobs that are queued or being sent.
    pub fn len(&self) -> usize {
        self.waiting.len() + self.busy.len()
    }

    /// Returns the number of queued blobs.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Queues a blob. Returns false if it was already queued, in which case the terms are merged.
    pub fn push(&mut self, id: Id<'_>, terms: Terms) -> bool {
        let earlier = self.queued.get(&id.key).copied();
        let terms = earlier.map_or(terms, |earlier| earlier.merged(terms));
        self.queued.insert(id.key, terms);
        if earlier.is_none() {
            self.waiting.push_back(Job::new(id.to_owned()));
        }
        if earlier != Some(terms) {
            self.append_log(&encode_added(id, terms), RECORDS_PER_BLOB);
        }
        earlier.is_none()
    }

    /// Takes the next job whose key is not being sent, so that the latest value wins.
    pub fn take(&mut self) -> Option<Job> {
        let at = self.waiting.iter().position(|job| !self.is_busy(&job.id.key))?;
        let mut job = self.waiting.remove(at)?;
        job.terms = self.queued.remove(&job.id.key).expect("a waiting job has terms");
        self.busy.insert(job.id.key, (job.id.clone(), Some(job.terms)));
        Some(job)
    }

    /// Marks a blob as being sent. Returns false if it already is.
    pub fn hold(&mut self, id: Id<'_>) -> bool {
        let is_free = !self.is_busy(&id.key);
        if is_free {
            self.busy.insert(id.key, (id.to_owned(), None));
        }
        is_free
    }

    /// Marks a key as no longer being sent.
    pub fn release(&mut self, key: &Key) {
        self.busy.remove(key);
    }

    /// Returns the keys that are being sent and that a purge covers.
    pub fn busy(&self, what: Purge<'_>) -> Vec<Key> {
        let covered = self.busy.values().filter(|(id, _)| what.covers(id.as_id()));
        covered.map(|(id, _)| id.key).collect()
    }

    pub fn is_busy(&self, key: &Key) -> bool {
        self.busy.contains_key(key)
    }

    /// Records that the tier has accepted a blob.
    pub fn count_success(&mut self) {
        self.successes += 1;
    }

    /// Finishes an attempt, and queues a failed job again. Returns true if the blob is dropped without having been sent.
    ///
    /// A failure of the tier counts against the blob only if the tier has accepted another blob since this one last failed. An
    /// outage of any length therefore drops nothing, while a blob that the tier always rejects does not stay forever.
    pub fn finish(&mut self, mut job: Job, outcome: Sent) -> bool {
        let is_dropped = match outcome {
            Sent::Done => {
                self.count_success();
                self.done(&job);
                return false;
            }
            Sent::Impossible => true,
            Sent::TierFailed | Sent::ReadFailed => {
                let before = job.successes_at_failure.replace(self.successes);
                let is_blob_at_fault =
                    matches!(outcome, Sent::ReadFailed) || before.is_some_and(|before| before < self.successes);
                job.rejections += u8::from(is_blob_at_fault);
                job.rejections >= REJECTIONS_MAX
            }
        };
        if is_dropped {
            self.done(&job);
        } else {
            self.requeue(job);
        }
        is_dropped
    }

    /// Finishes a job that was sent or abandoned.
    fn done(&mut self, job: &Job) {
        self.release(&job.id.key);
        self.log_removal(job.id.as_id());
    }

    /// Queues a failed job again. Returns false if a newer value is already queued.
    fn requeue(&mut self, job: Job) -> bool {
        self.release(&job.id.key);
        let later = self.queued.get(&job.id.key).copied();
        let terms = later.map_or(job.terms, |later| job.terms.merged(later));
        self.queued.insert(job.id.key, terms);
        if later.is_none() {
            self.waiting.push_back(job);
        }
        later.is_none()
    }

    /// Removes a blob from the queue.
    pub fn cancel(&mut self, id: Id<'_>) {
        if self.queued.remove(&id.key).is_some() {
            self.waiting.retain(|job| job.id.key != id.key);
            self.log_removal(id);
        }
    }

    /// Removes all blobs of an instance from the queue.
    pub fn cancel_instance(&mut self, instance: &str) {
        let (cancelled, remaining): (VecDeque<Job>, VecDeque<Job>) =
            self.waiting.drain(..).partition(|job| *job.id.instance == *instance);
        self.waiting = remaining;
        for job in cancelled {
            self.queued.remove(&job.id.key);
            self.log_removal(job.id.as_id());
        }
    }

    fn log_removal(&mut self, id: Id<'_>) {
        // A newer value of the same blob may be queued.
        if !self.queued.contains_key(&id.key) {
            self.append_log(&encode(REMOVED, id), 1);
        }
    }

    fn append_log(&mut self, bytes: &[u8], records: usize) {
        let Some(log) = &mut self.log else { return };
        let Some(file) = &mut log.file else { return };
        log.records += records;
        let mut result = file.write_all(bytes);
        if result.is_err() || log.records > OBSOLETE_MAX + 2 * RECORDS_PER_BLOB * (self.waiting.len() + self.busy.len()) {
            result = self.rewrite_log();
        }
        if let (Err(error), Some(log)) = (result, &self.log) {
            warn_not_persisted(&log.path, &error);
        }
    }

    fn rewrite_log(&mut self) -> io::Result<()> {
        let Some(log) = &mut self.log else { return Ok(()) };
        // Keep the sends in flight, which may still fail.
        let busy = self.busy.values().filter_map(|(id, terms)| Some((id.as_id(), (*terms)?)));
        let queued = &self.queued;
        log.rewrite(busy.chain(self.waiting.iter().map(|job| (job.id.as_id(), queued[&job.id.key]))))
    }
}

fn warn_not_persisted(path: &Path, error: &io::Error) {
    tracing::warn!(path = %path.display(), %error, "failed to persist the write-back queue; retrying in the background");
}

struct Log {
    /// `None` while the file is out of date after a failed write.
    file: Option<File>,
    path: PathBuf,
    location: String,
    records: usize,
}

impl Log {
    /// Replaces the log with one that contains these blobs.
    fn rewrite<'a>(&mut self, waiting: impl Iterator<Item = (Id<'a>, Terms)>) -> io::Result<()> {
        self.file = None;
        if let Some(folder) = self.path.parent() {
            blob_store::private::create_dir(folder)?;
        }
        let new = self.path.with_extension("new");
        let mut file = File::create(&new)?;
        let mut bytes = encode(LOCATION, location_id(&self.location));
        self.records = 1;
        for (id, terms) in waiting {
            bytes.extend(encode_added(id, terms));
            self.records += RECORDS_PER_BLOB;
        }
        let written = file.write_all(&bytes).and_then(|()| fs::rename(&new, &self.path));
        written.inspect_err(|_| _ = fs::remove_file(&new))?;
        self.file = Some(file);
        Ok(())
    }
}

/// Identifies the tier that a log belongs to, so that it is not replayed to another one.
fn location_id(location: &str) -> Id<'static> {
    Id {
        key: Key::sha256(location.as_bytes()),
        content: Content::Named,
        instance: "",
    }
}

/// Encodes the records that add a blob. The terms take the place of a key: the time (8 bytes, little-endian), the conflict rule
/// (1) and zeros.
fn encode_added(id: Id<'_>, terms: Terms) -> Vec<u8> {
    let mut key = Key([0; 32]);
    key.0[..8].copy_from_slice(&terms.received_ms.to_le_bytes());
    key.0[8] = match terms.conflict {
        Conflict::Replace => 0,
        Conflict::Keep => 1,
        Conflict::Yield => 2,
    };
    [encode(TERMS, Id { key, instance: "", ..id }), encode(ADDED, id)].concat()
}

fn decode_terms(key: &Key) -> Terms {
    Terms {
        received_ms: u64::from_le_bytes(key.0[..8].try_into().expect("eight bytes")),
        conflict: match key.0[8] {
            0 => Conflict::Replace,
            2 => Conflict::Yield,
            _ => Conflict::Keep,
        },
    }
}

fn encode(op: u8, id: Id<'_>) -> Vec<u8> {
    // Real instance names are far shorter than this limit.
    let instance = id.instance.as_bytes();
    let instance = instance.get(..instance.len().min(usize::from(u16::MAX))).unwrap_or_default();
    let mut bytes = Vec::with_capacity(FIXED_LEN + instance.len());
    bytes.push(op);
    bytes.push(match id.content {
        Content::Sha256 => 0,
        Content::Blake3 => 1,
        Content::Named => 2,
    });
    bytes.extend(id.key.0);
    bytes.extend((instance.len() as u16).to_le_bytes());
    bytes.extend(instance);
    let sum = Key::sha256(&bytes).0;
    bytes.extend(&sum[..CHECKSUM_LEN]);
    bytes
}

/// Decodes the first record in `bytes`. Returns `None` if it is truncated or corrupt.
fn decode(bytes: &[u8]) -> Option<(u8, OwnedId, usize)> {
    let (&[op, content], rest) = bytes.split_first_chunk::<2>()?;
    let (key, rest) = rest.split_first_chunk::<32>()?;
    let (len, rest) = rest.split_first_chunk::<2>()?;
    let (instance, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
    let sum = rest.first_chunk::<CHECKSUM_LEN>()?;
    let end = FIXED_LEN - CHECKSUM_LEN + instance.len();
    if Key::sha256(bytes.get(..end)?).0.first_chunk::<CHECKSUM_LEN>()? != sum {
        return None;
    }
    let id = OwnedId {
        key: Key(*key),
        content: match content {
            0 => Content::Sha256,
            1 => Content::Blake3,
            2 => Content::Named,
            _ => return None,
        },
        instance: std::str::from_utf8(instance).ok()?.into(),
    };
    Some((op, id, end + CHECKSUM_LEN))
}

/// Returns the blobs that were still queued, oldest first, or `None` if there is no log for this location. Records after a
/// corrupt one are lost.
fn read(path: &Path, location: &str) -> Option<Vec<(OwnedId, Terms)>> {
    let bytes = fs::read(path).ok()?;
    let (op, id, mut at) = decode(&bytes)?;
    if op != LOCATION || id.key != location_id(location).key {
        return None;
    }
    let mut waiting: BTreeMap<Key, (usize, (OwnedId, Terms))> = BTreeMap::new();
    let mut terms = Terms::default();
    while let Some((op, id, len)) = decode(bytes.get(at..)?) {
        match op {
            TERMS => terms = decode_terms(&id.key),
            ADDED => _ = waiting.insert(id.key, (at, (id, std::mem::take(&mut terms)))),
            _ => _ = waiting.remove(&id.key),
        }
        at += len;
    }
    let mut waiting: Vec<_> = waiting.into_values().collect();
    waiting.sort_by_key(|(at, _)| *at);
    Some(waiting.into_iter().map(|(_, blob)| blob).collect())
}

#[cfg(test)]
mod tests;
